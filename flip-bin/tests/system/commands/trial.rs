//! A trial beside the real keepalived: flip does no harm, and one takes over from the other without
//! an outage.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::keepalived::{Keepalived, Spec};
use flip_tests::lab::vip;
use flip_tests::probe::{Holders, Probe, wait_held};
use flip_tests::until::until;
use serde_json::json;

use crate::support::run::{Daemons, Outcome};
use crate::support::{TIMEOUT, flip};

/// How often a client asks.
const EACH: Duration = Duration::from_millis(2);
/// The longest pause between two answers that does not count, because the machine may be busy.
const NOTHING: Duration = Duration::from_millis(50);
/// The same for an IPv6 address, which keepalived deletes when it starts, and flip puts back; and
/// for every address on the way back to keepalived.
const HARDLY: Duration = Duration::from_millis(300);
/// keepalived takes an address three seconds after its start, and has to keep it for five.
const ELECTED: Duration = Duration::from_secs(8);

/// How long two tools are watched for a fight, in which an address moves twice a second.
const WATCHED: Duration = Duration::from_secs(10);
/// How often a host may take an address in that time: keepalived chooses a host once.
const CHOSEN: usize = 4;

fn command(cluster: &Cluster, n: usize, args: &[&str]) -> Command {
    let mut command = Command::new(flip());
    command.args(args).arg("--socket").arg(cluster.socket(n));
    command
}

/// keepalived on three hosts, and flip in a trial beside it.
struct Trial {
    cluster: Cluster,
    keepalived: Keepalived,
}

impl Trial {
    fn start(spec: &Spec) -> Self {
        let ours = ClusterSpec { ip6: spec.ip6, ..ClusterSpec::new(3, spec.vips, "fast") };
        let mut config = ours.config();
        config["cluster"]["system"]["ip"]["trial"] = json!(true);
        config["mature"] = json!(0);
        let mut cluster = Cluster::prepare(ours, flip()).unwrap();
        cluster.set_config(&config).unwrap();
        let mut keepalived = Keepalived::start(cluster.lab(), spec).unwrap();
        // Without preemption, chance decides between hosts that start together, and nothing shows
        // when it has. So one host is the first.
        let later = if spec.stays { 1..3 } else { 0..0 };
        later.clone().for_each(|n| keepalived.kill(n).unwrap());
        keepalived.wait_settled(TIMEOUT).unwrap();
        later.for_each(|n| keepalived.restart(n).unwrap());
        (0..3).for_each(|n| cluster.restart(n).unwrap());
        let trial = Self { cluster, keepalived };
        trial.wait_watched();
        trial
    }

    /// Waits until flip knows which host has each address.
    fn wait_watched(&self) {
        let known = |status: &flip_core::status::Status| {
            status.live == 3 && status.items.iter().all(|item| item.trial && item.outside_on.len() == 1)
        };
        self.cluster.wait_all(&[0, 1, 2], TIMEOUT, |statuses| statuses.values().all(known)).unwrap();
    }

    fn hosts(&self) -> Vec<BTreeSet<usize>> {
        let addresses = self.keepalived.addresses().into_iter();
        addresses.map(|ip| self.cluster.real_holders(ip).unwrap()).collect()
    }

    fn logs(&self) -> String {
        (0..3).map(|n| format!("--- h{n}\n{}{}", self.cluster.log(n), self.keepalived.log(n))).collect()
    }

    /// Starts a command that waits for the operator, and returns it when it says so.
    fn ask(&self, args: &[&str]) -> Asking {
        let mut child =
            command(&self.cluster, 0, args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut said = String::new();
        while !said.contains("Waiting") {
            match lines.next() {
                Some(line) => said += &(line.unwrap() + "\n"),
                None => panic!("{said}{}", Outcome::from(child.wait_with_output().unwrap()).text()),
            }
        }
        Asking { child, said }
    }

    fn probes(&self) -> Vec<(IpAddr, Probe)> {
        let addresses = self.keepalived.addresses().into_iter();
        let probes: Vec<_> =
            addresses.map(|ip| (ip, Probe::start(self.cluster.lab(), ip, EACH).unwrap())).collect();
        probes.iter().for_each(|(_, probe)| probe.wait_answered(TIMEOUT).unwrap());
        probes
    }
}

struct Asking {
    child: Child,
    said: String,
}

impl Asking {
    fn end(self) -> String {
        let output = Outcome::from(self.child.wait_with_output().unwrap()).ok();
        self.said + &output.text()
    }
}

/// Returns the longest time without an answer since a moment, for each address.
fn outages(probes: Vec<(IpAddr, Probe)>, since: Instant) -> Vec<(IpAddr, Duration)> {
    probes.into_iter().map(|(ip, probe)| (ip, probe.stop().unwrap().outage_since(since))).collect()
}

/// keepalived, flip, and keepalived again: with these settings, no client notices anything.
fn there_and_back(spec: &Spec) {
    let mut trial = Trial::start(spec);
    let before = trial.hosts();
    let probes = trial.probes();
    let begun = Instant::now();
    let end = trial.ask(&["trial", "end"]);
    assert!(end.said.contains("sudo systemctl disable --now keepalived"), "{}", end.said);
    assert!(end.said.contains("h0, h1, h2"), "{}", end.said);
    (0..3).for_each(|n| trial.keepalived.term(n).unwrap());
    (0..3).for_each(|n| assert!(trial.keepalived.wait_exit(n, TIMEOUT).unwrap().success()));
    let said = end.end();
    trial.cluster.wait_healthy(TIMEOUT).unwrap();
    assert_eq!(trial.hosts(), before, "each address stays where it is\n{said}");
    let to_flip = outages(probes, begun);
    println!("to flip {to_flip:?}");

    let probes = trial.probes();
    let begun = Instant::now();
    let begin = trial.ask(&["trial", "begin"]);
    assert!(begin.said.contains("sudo systemctl enable --now keepalived"), "{}", begin.said);
    let started = Instant::now();
    (0..3).for_each(|n| trial.keepalived.restart(n).unwrap());
    let said = begin.end();
    assert!(started.elapsed() >= ELECTED, "flip did not wait for the end of the election\n{said}");
    trial.wait_watched();
    for (ip, hosts) in trial.keepalived.addresses().into_iter().zip(&before) {
        // Without preemption, the host whose keepalived starts first has it.
        let is_right = |now: &BTreeSet<usize>| if spec.stays { now.len() == 1 } else { now == hosts };
        wait_held(trial.cluster.lab(), ip, TIMEOUT, is_right).unwrap_or_else(|e| panic!("{e}\n{said}"));
    }
    let back = outages(probes, begun);
    println!("back {back:?}");
    let is_hidden = to_flip.iter().all(|(ip, outage)| *outage <= if ip.is_ipv4() { NOTHING } else { HARDLY })
        && back.iter().all(|(_, outage)| *outage <= HARDLY);
    assert!(is_hidden, "to flip {to_flip:?}, back {back:?}\n{}", trial.logs());
}

/// Two addresses with different homes. The hosts start one after the other, so their priorities are
/// far apart: if two become master at the same moment, the loser's gratuitous ARP may come last,
/// and keepalived corrects that only five seconds later.
fn two_homes() -> Spec {
    Spec { vips: 2, priority_step: 100, ..Spec::default() }
}

#[test]
#[ignore = "interop"]
fn nobody_notices_a_change_of_tools() {
    there_and_back(&two_homes());
}

#[test]
#[ignore = "interop"]
fn nobody_notices_a_change_with_the_prefix_of_the_network() {
    let spec = Spec { prefix: Some([24, 64]), ..two_homes() };
    there_and_back(&spec);
}

#[test]
#[ignore = "interop"]
fn nobody_notices_a_change_of_ipv6_addresses() {
    let spec = Spec { ip6: true, priority: 100, stays: true, unicast: true, ..Spec::default() };
    there_and_back(&spec);
}

/// The operator is interrupted, and stops keepalived on one host after the other. The address
/// visits the other hosts meanwhile.
#[test]
#[ignore = "interop"]
fn a_change_can_take_its_time() {
    let spec = Spec { priority: 150, unicast: true, ..Spec::default() };
    let mut trial = Trial::start(&spec);
    trial.cluster.term(2).unwrap();
    trial.cluster.wait_exit(2, TIMEOUT).unwrap();
    trial
        .cluster
        .flip(0, &["trial", "end"])
        .exits(1)
        .says("no changes were made, because flip is stopped on h2");
    trial.cluster.restart(2).unwrap();
    trial.wait_watched();

    let probes = trial.probes();
    let begun = Instant::now();
    let mut interrupted = trial.ask(&["trial", "end"]);
    interrupted.child.kill().unwrap();
    interrupted.child.wait().unwrap();
    // A daemon that is restarted leaves its copy where it is.
    trial.cluster.term(0).unwrap();
    trial.cluster.wait_exit(0, TIMEOUT).unwrap();
    trial.cluster.restart(0).unwrap();
    trial.cluster.wait_all(&[0, 1, 2], TIMEOUT, |all| all.values().all(|status| status.live == 3)).unwrap();
    let end = trial.ask(&["trial", "end"]);
    for n in 0..3 {
        trial.keepalived.term(n).unwrap();
        assert!(trial.keepalived.wait_exit(n, TIMEOUT).unwrap().success());
    }
    let said = end.end();
    trial.cluster.wait_healthy(TIMEOUT).unwrap();
    let outages = outages(probes, begun);
    println!("one after the other: {outages:?}");
    assert!(outages.iter().all(|(_, outage)| *outage <= NOTHING), "{outages:?}\n{said}{}", trial.logs());
    trial.cluster.flip(0, &["trial", "end"]).says("no trial is in progress");

    // keepalived comes back in the same way, and each of them takes the address from the last.
    let begin = trial.ask(&["trial", "begin"]);
    for n in [2, 1, 0] {
        trial.keepalived.restart(n).unwrap();
        let is_there = |held: &BTreeSet<usize>| held.contains(&n);
        wait_held(trial.cluster.lab(), vip(0), TIMEOUT, is_there)
            .unwrap_or_else(|e| panic!("{e}{}", trial.logs()));
    }
    let said = begin.end();
    trial.wait_watched();
    let is_home = |held: &BTreeSet<usize>| *held == BTreeSet::from([0]);
    wait_held(trial.cluster.lab(), vip(0), TIMEOUT, is_home)
        .unwrap_or_else(|e| panic!("{e}{said}{}", trial.logs()));
}

/// Both tools start together and hold the same addresses, as after a power cut in the middle of a
/// change. Whichever comes first, an address does not go to and fro.
fn side_by_side(spec: &Spec) {
    let ours = ClusterSpec { ip6: spec.ip6, ..ClusterSpec::new(3, spec.vips, "fast") };
    let mut cluster = Cluster::prepare(ours, flip()).unwrap();
    let keepalived = Keepalived::start(cluster.lab(), spec).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());
    // Outside a trial, a holder keeps its address beside keepalived's copy, so it may stay on two hosts.
    let has_chosen = || (0..spec.vips).all(|n| keepalived.log(n).contains("Entering MASTER STATE"));
    until("keepalived's choice", TIMEOUT, || keepalived.log(0), has_chosen);

    // Nothing says that no change will come.
    let (holders, begun) = (Holders::start(cluster.lab()).unwrap(), Instant::now());
    std::thread::sleep(WATCHED);
    let (seen, now) = (holders.stop().unwrap(), Instant::now());
    let moves: Vec<_> = keepalived.addresses().into_iter().map(|ip| seen.taken_in(ip, begun, now)).collect();
    let logs: String = (0..3).map(|n| cluster.log(n) + &keepalived.log(n)).collect();
    println!("{moves:?} changes in {WATCHED:?}");
    assert!(moves.iter().all(|moves| *moves <= CHOSEN), "{moves:?}\n{logs}");
}

#[test]
#[ignore = "interop"]
fn two_tools_do_not_fight() {
    side_by_side(&Spec { vips: 2, prefix: Some([24, 64]), ..Spec::default() });
}

#[test]
#[ignore = "interop"]
fn two_tools_do_not_fight_over_single_addresses() {
    side_by_side(&Spec { ip6: true, ..Spec::default() });
}

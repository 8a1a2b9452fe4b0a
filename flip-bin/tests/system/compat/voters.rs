//! The voters change in this version and in a release, with upgrades and the way back in between.

use crate::support::run::Run;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use flip_core::config::IsolationPolicy;
use flip_core::status::Status;
use flip_tests::cluster::{Cluster, ClusterSpec, name};
use flip_tests::probe::{Answers, Probe};
use flip_tests::until::until_ok;

use super::{TIMEOUT, flip, released};

const HOSTS: usize = 4;

/// Restarts the servers with a program, one at a time.
fn restart_all(cluster: &mut Cluster, program: &Path, order: [usize; HOSTS]) {
    cluster.use_binary(program).unwrap();
    for n in order {
        cluster.term(n).unwrap();
        cluster.wait_exit(n, TIMEOUT).unwrap();
        cluster.restart(n).unwrap();
        cluster.wait_healthy(TIMEOUT).unwrap();
    }
}

/// Gives a server a vote or takes it.
fn set_vote(cluster: &Cluster, program: &Path, server: usize, votes: bool) {
    // A release refuses the change for ten seconds after a start.
    until_ok("a change of the voters", TIMEOUT, || {
        let mut command = Command::new(program);
        command.args(["server", "set", &name(server), &format!("votes={votes}"), "--socket"]);
        command.arg(cluster.socket(0)).run().result()
    });
}

/// Waits until all servers are healthy and have these voters.
fn wait_for_voters(cluster: &Cluster, expected: &[usize]) {
    let expected: Vec<_> = expected.iter().copied().map(name).collect();
    let agrees = |status: &Status| {
        let voters = status.members.iter().filter(|member| member.votes).map(|member| &member.id);
        status.healthy() && voters.eq(&expected)
    };
    cluster.wait_all(&cluster.live(), TIMEOUT, |all| all.values().all(agrees)).unwrap();
}

/// Waits until all servers have stored a voter set with these names. The status does not say whether
/// the voters come from a set or from the config, and the file `voters` has names only in a set.
fn wait_for_agreement(cluster: &Cluster, voters: &[usize]) {
    for n in 0..HOSTS {
        let path = cluster.socket(n).with_file_name(name(n)).join("voters");
        until_ok(&format!("a voter set in {}", path.display()), TIMEOUT, || {
            let file = std::fs::read(&path).map_err(|error| error.to_string())?;
            let text = String::from_utf8_lossy(&file);
            if voters.iter().all(|voter| text.contains(&name(*voter))) { Ok(()) } else { Err(cluster.log(n)) }
        });
    }
}

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn voters_change_after_an_upgrade_and_after_going_back_without_two_holders() {
    let released = released();
    let spec = ClusterSpec {
        isolated: Some(IsolationPolicy::Drop),
        lease: Some(Duration::from_secs(3)),
        ..ClusterSpec::new(HOSTS, 2, "balanced")
    };
    let addresses = spec.addresses();
    let mut cluster = Cluster::start(spec, &released).unwrap();
    wait_for_voters(&cluster, &[0, 1, 2, 3]);
    let answers = Answers::start(cluster.lab(), &addresses).unwrap();
    let probe = |address: &_| Probe::start(cluster.lab(), *address, Duration::from_millis(5)).unwrap();
    let probes: Vec<_> = addresses.iter().map(probe).collect();
    probes.iter().for_each(|probe| probe.wait_answered(TIMEOUT).unwrap());
    let began = Instant::now();

    restart_all(&mut cluster, flip(), [0, 1, 2, 3]);
    wait_for_agreement(&cluster, &[0, 1, 2, 3]);
    set_vote(&cluster, flip(), 3, false);
    wait_for_voters(&cluster, &[0, 1, 2]);

    restart_all(&mut cluster, &released, [2, 0, 3, 1]);
    wait_for_voters(&cluster, &[0, 1, 2]);
    set_vote(&cluster, &released, 3, true);
    wait_for_voters(&cluster, &[0, 1, 2, 3]);
    set_vote(&cluster, &released, 1, false);
    wait_for_voters(&cluster, &[0, 2, 3]);

    // Neither the earlier voter set nor the earlier `votes=false` may come back.
    restart_all(&mut cluster, flip(), [3, 1, 0, 2]);
    wait_for_agreement(&cluster, &[0, 2, 3]);
    wait_for_voters(&cluster, &[0, 2, 3]);

    let (answers, end) = (answers.stop().unwrap(), Instant::now());
    for probe in probes {
        let report = probe.stop().unwrap();
        let address = report.vip();
        let (lost, sent, gap) = (report.lost(), report.sent(), report.outage_since(began));
        println!("{address}: {lost} of {sent} datagrams lost, longest gap {gap:.0?}");
        assert!(answers.contested(address, began, end).is_empty(), "{:?}", answers.timeline(address));
        assert_eq!(report.repeated(), 0, "two hosts answered one datagram to {address}");
        assert!(report.answered_by(began, end).len() > 3, "{address} moves whenever its holder restarts");
    }
}

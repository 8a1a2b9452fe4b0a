//! `flip-bench trial`: flip watches keepalived through ten failures, and then has the same ones
//! itself. Also the cost of a trial, and its false alarms on a machine whose load changes.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use flip_core::internal::outages::{OutageDurations, OutageReport};
use serde_json::json;

use crate::busy::BusyLoops;
use crate::cluster::{Cluster, ClusterSpec};
use crate::keepalived::{Keepalived, Spec};
use crate::lab::{Lab, Scratch, Who, vip};
use crate::probe::{Outage, Probe, wait_held};

const HOSTS: usize = 3;
const VIPS: usize = 2;
const LIMIT: Duration = Duration::from_secs(90);
/// How often the client asks each address.
const EACH: Duration = Duration::from_millis(2);
/// A shorter outage of the client does not count: some datagrams in a row may be lost.
const SHORT: Duration = Duration::from_millis(150);
/// The time after each failure, in which old entries of neighbours are corrected.
const REST: Duration = Duration::from_secs(8);
/// How long the traffic is counted.
const COUNTED: Duration = Duration::from_secs(20);

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// How often keepalived advertises, one trial each.
    pub adverts: Vec<Duration>,
    /// The profile of flip.
    pub profile: String,
    /// How long a trial without any failure is watched, while the load of the machine changes.
    pub watched: Duration,
}

/// A failure of host 0, or of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Stopped,
    Killed,
    Hung,
    PowerOff,
    Unplugged,
    CutOff,
    Apart,
    Silent,
    Deleted,
    Loss,
}

/// The failures, with how they are described and how long each lasts.
const FAULTS: [(Fault, &str, Duration); 10] = [
    (Fault::Stopped, "the daemon is stopped for 8 s", Duration::from_secs(8)),
    (Fault::Killed, "the daemon is killed, and back after 8 s", Duration::from_secs(8)),
    (Fault::Hung, "the daemon hangs for 8 s", Duration::from_secs(8)),
    (Fault::PowerOff, "the power is off for 10 s", Duration::from_secs(10)),
    (Fault::Unplugged, "the cable is out for 8 s", Duration::from_secs(8)),
    (Fault::CutOff, "it is cut off for 8 s", Duration::from_secs(8)),
    (Fault::Apart, "it and another server do not hear each other for 8 s", Duration::from_secs(8)),
    (Fault::Silent, "it is silent for 0.4 s", Duration::from_millis(400)),
    (Fault::Deleted, "somebody deletes its address", Duration::from_secs(1)),
    (Fault::Loss, "40 % of all packets are lost for 20 s", Duration::from_secs(20)),
];

/// Three hosts with flip, or with keepalived and flip in a trial.
struct Subject {
    cluster: Cluster,
    keepalived: Option<Keepalived>,
}

impl Subject {
    fn start(advert: Option<Duration>, profile: &str, flip: &Path) -> anyhow::Result<Self> {
        let spec = ClusterSpec::new(HOSTS, VIPS, profile);
        let mut config = spec.config();
        // Each failure ends a server, and one that fails repeatedly has to wait longer every time.
        config["mature"] = json!(0);
        config["cluster"]["system"]["ip"]["trial"] = json!(advert.is_some());
        let cluster = Cluster::prepare(spec, flip)?;
        cluster.set_config(&config)?;
        let start =
            |advert| Keepalived::start(cluster.lab(), &Spec { advert, vips: VIPS, ..Spec::default() });
        let keepalived = advert.map(start).transpose()?;
        let subject = Self { cluster, keepalived };
        Ok(subject)
    }

    fn start_flip(&mut self) -> anyhow::Result<()> {
        (0..HOSTS).try_for_each(|n| self.cluster.restart(n))?;
        self.wait_home()
    }

    fn lab(&self) -> &Lab {
        self.cluster.lab()
    }

    /// Waits until each address is at home, and all daemons see each other.
    fn wait_home(&self) -> anyhow::Result<()> {
        let all: Vec<_> = (0..HOSTS).collect();
        self.cluster.wait_all(&all, LIMIT, |all| {
            all.values().all(|status| status.live == HOSTS && status.summary.starts_with("healthy"))
        })?;
        for k in 0..VIPS {
            wait_held(self.lab(), vip(k), LIMIT, |hosts| *hosts == BTreeSet::from([k]))?;
        }
        Ok(())
    }

    /// Causes a failure, and ends it. In a trial, the daemons of both tools fail together.
    fn fail(&mut self, fault: Fault, lasts: Duration, flip: &Path) -> anyhow::Result<()> {
        match fault {
            Fault::Stopped => {
                // flip's own end would say nothing of keepalived's.
                match &mut self.keepalived {
                    Some(keepalived) => keepalived.term(0)?,
                    None => self.cluster.term(0)?,
                }
                thread::sleep(lasts);
                match &mut self.keepalived {
                    Some(keepalived) => keepalived.restart(0)?,
                    None => self.cluster.restart(0)?,
                }
            }
            Fault::Killed | Fault::PowerOff => {
                let is_off = fault == Fault::PowerOff;
                if is_off {
                    self.lab().cut(0)?;
                }
                self.cluster.kill(0)?;
                if let Some(keepalived) = &mut self.keepalived {
                    keepalived.kill(0)?;
                }
                if is_off {
                    // Nobody can reach it, but a host without power has no addresses.
                    (0..VIPS).for_each(|k| drop(self.lab().delete_address(Who::Host(0), vip(k))));
                }
                thread::sleep(lasts);
                self.lab().heal()?;
                if is_off {
                    // The host of a lab does not boot, so the daemon gets a clock that begins anew.
                    let scratch = Scratch::new()?;
                    let text = format!(
                        "#!/bin/sh\nup=$(cut -d. -f1 /proc/uptime)\nexec unshare --time --boottime -$((up - 5)) \
                         --fork --kill-child '{}' \"$@\"\n",
                        flip.display()
                    );
                    let booted = scratch.write("flip", &text)?;
                    std::fs::set_permissions(&booted, std::fs::Permissions::from_mode(0o755))?;
                    self.cluster.use_binary(&booted)?;
                    self.cluster.restart(0)?;
                    self.cluster.wait_all(&[0], LIMIT, |_| true)?;
                    self.cluster.use_binary(flip)?;
                } else {
                    self.cluster.restart(0)?;
                }
                if let Some(keepalived) = &mut self.keepalived {
                    keepalived.restart(0)?;
                }
            }
            Fault::Hung => {
                self.cluster.stop(0)?;
                if let Some(keepalived) = &self.keepalived {
                    keepalived.stop(0)?;
                }
                thread::sleep(lasts);
                self.cluster.cont(0)?;
                if let Some(keepalived) = &self.keepalived {
                    keepalived.cont(0)?;
                }
            }
            Fault::Unplugged => {
                self.lab().unplug(0)?;
                thread::sleep(lasts);
                self.lab().plug(0)?;
            }
            Fault::CutOff | Fault::Silent => {
                self.lab().cut(0)?;
                thread::sleep(lasts);
                self.lab().heal()?;
            }
            Fault::Apart => {
                self.lab().cut_one_way(Who::Host(0), Who::Host(1))?;
                self.lab().cut_one_way(Who::Host(1), Who::Host(0))?;
                thread::sleep(lasts);
                self.lab().heal()?;
            }
            Fault::Deleted => {
                self.lab().delete_address(Who::Host(0), vip(0))?;
                thread::sleep(lasts);
            }
            Fault::Loss => {
                self.lab().loss(40)?;
                thread::sleep(lasts);
                self.lab().loss(0)?;
            }
        }
        Ok(())
    }

    /// Goes through all failures. Returns for each what a client missed of both addresses and, in a
    /// trial, what `flip outages` says of it.
    fn suffer(&mut self, flip: &Path) -> anyhow::Result<Vec<(Duration, [OutageDurations; 2])>> {
        let mut missed = Vec::new();
        for (fault, _, lasts) in FAULTS {
            let probes = (0..VIPS).map(|k| Probe::start(self.lab(), vip(k), EACH));
            let probes: Vec<_> = probes.collect::<anyhow::Result<_>>()?;
            probes.iter().try_for_each(|probe| probe.wait_answered(LIMIT))?;
            let begun = Instant::now();
            self.fail(fault, lasts, flip).with_context(|| format!("{fault:?}"))?;
            thread::sleep(REST);
            let mut sum = Duration::ZERO;
            for probe in probes {
                let outages = probe.stop()?.outages(begun, Instant::now());
                let lengths = outages.iter().map(Outage::length);
                sum += lengths.filter(|length| *length >= SHORT).sum::<Duration>();
            }
            self.wait_home().with_context(|| format!("after {fault:?}"))?;
            let report = self.report(flip, begun.elapsed())?;
            let mut times = [OutageDurations::default(); 2];
            for outage in &report.outages {
                for (all, one) in times.iter_mut().zip([outage.had, outage.flip.unwrap_or_default()]) {
                    all.nobody_ms += one.nobody_ms;
                    all.two_ms += one.two_ms;
                }
            }
            missed.push((sum, times));
        }
        Ok(missed)
    }

    /// Returns the report of `flip outages` about the last seconds.
    fn report(&self, flip: &Path, span: Duration) -> anyhow::Result<OutageReport> {
        let mut command = Command::new(flip);
        command.args(["outages", "--json", "--since", &format!("{}s", span.as_secs() + 1), "--socket"]);
        let out = command.arg(self.cluster.socket(2)).output()?;
        ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        Ok(serde_json::from_slice(&out.stdout)?)
    }

    /// Returns the packets that a host sends and receives in a second.
    fn packets(&self) -> anyhow::Result<f64> {
        let count = || self.lab().traffic(Who::Host(2)).map(|all| all.packets_in + all.packets_out);
        let before = count()?;
        thread::sleep(COUNTED);
        Ok((count()? - before) as f64 / COUNTED.as_secs_f64())
    }
}

/// Returns the seconds without an answer, and those on two servers if there are any.
fn cell(times: OutageDurations) -> String {
    let seconds = |ms: u64| format!("{:.1}", ms as f64 / 1000.0);
    match times.two_ms {
        0 => seconds(times.nobody_ms),
        two => format!("{} (two {})", seconds(times.nobody_ms), seconds(two)),
    }
}

/// Measures, and prints Markdown.
///
/// # Errors
/// When a lab cannot be built, or does not settle.
pub fn run(options: &Options, flip: &Path) -> anyhow::Result<()> {
    println!("Seconds that a client misses two addresses, both together; flip `{}`.\n", options.profile);
    println!(
        "| host 0 has one of them | keepalived | as the trial saw it | flip, as foretold | flip, measured |"
    );
    println!("| --- | ---: | ---: | ---: | ---: |");
    let mut ours = Subject::start(None, &options.profile, flip)?;
    ours.start_flip()?;
    let ours = ours.suffer(flip)?;
    for advert in &options.adverts {
        let mut trial = Subject::start(Some(*advert), &options.profile, flip)?;
        trial.keepalived.as_ref().context("it was asked for")?.wait_settled(LIMIT)?;
        let without = trial.packets()?;
        trial.start_flip()?;
        let with = trial.packets()?;
        let theirs = trial.suffer(flip)?;
        println!("| **keepalived, {} ms** | | | | |", advert.as_millis());
        for (((_, what, _), (missed, [had, foretold])), (measured, [ours, _])) in
            FAULTS.iter().zip(&theirs).zip(&ours)
        {
            println!(
                "| {what} | {:.1} | {} | {} | {} |",
                missed.as_secs_f64(),
                cell(*had),
                cell(*foretold),
                cell(OutageDurations { nobody_ms: measured.as_millis() as u64, ..*ours })
            );
        }
        println!("\nPackets a second at one server: {without:.1} before the trial, {with:.1} in it.\n");
    }
    let mut trial = Subject::start(options.adverts.first().copied(), &options.profile, flip)?;
    trial.start_flip()?;
    let begun = Instant::now();
    let end = begun + options.watched;
    let mut busy = 0;
    while Instant::now() < end {
        let loops = BusyLoops::start(busy % 4);
        thread::sleep(Duration::from_secs(15).min(end.saturating_duration_since(Instant::now())));
        drop(loops);
        busy += 1;
    }
    let seen = trial.report(flip, begun.elapsed())?.outages;
    println!("False outages in {:?} with 0 to 3 busy loops beside it: {}", options.watched, seen.len());
    seen.iter().for_each(|outage| println!("  {outage:?}"));
    Ok(())
}

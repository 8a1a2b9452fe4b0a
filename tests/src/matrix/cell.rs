//! Does one run of one cell: with a fresh cluster and one fault, and watches the holders until
//! everything is as before.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use flip_core::config::IsolationPolicy;
use flip_core::status::MemberState;

use super::{Fault, Settings, VIPS};
use crate::cluster::Cluster;
use crate::lab::{Who, vip};
use crate::probe::{Answers, Holders, HoldersReport, Span, wait_held};

/// How long a cluster is left alone before the fault, and watched after it.
const REST: Duration = Duration::from_millis(500);

/// The results of one run, from the fault to the end of the recovery. An address counts for each
/// host whose kernel has it; with `drop`, for each host that answers at it.
#[derive(Clone, Debug)]
pub struct Run {
    /// The duration of the fault.
    pub lasted: Duration,
    /// The longest time in which an address was on two hosts or more.
    pub two: Duration,
    /// The longest time in which an address was on no host.
    pub none: Duration,
    /// The time from the fault until the owner's kernel had lost the address, if that was during
    /// the fault.
    pub fence: Option<Duration>,
    /// The time from the fault until the first of the other servers declared the owner down.
    pub detected: Option<Duration>,
    /// How often a host took an address.
    pub taken: usize,
}

/// Starts a cluster, causes the fault, ends it, and waits until every address is at home again.
///
/// # Errors
/// When a lab cannot be built, or the cluster does not become healthy before or after the fault.
pub fn run(policy: IsolationPolicy, fault: Fault, settings: &Settings, flip: &Path) -> anyhow::Result<Run> {
    let mut cluster = Cluster::start(settings.spec(policy), flip)?;
    wait_home(&cluster, settings.limit)?;
    thread::sleep(REST);
    let holders = Holders::start(cluster.lab())?;
    let addresses: Vec<_> = (0..VIPS).map(vip).collect();
    let answers = Answers::start(cluster.lab(), &addresses)?;
    let verdicts = Verdicts::start(&cluster)?;
    let from = Instant::now();
    begin(&mut cluster, fault)?;
    thread::sleep(settings.lasts(policy, fault).saturating_sub(from.elapsed()));
    let until = Instant::now();
    end(&mut cluster, fault)?;
    wait_home(&cluster, settings.limit)?;
    thread::sleep(REST);
    // A fence silences addresses that the kernel still has for a moment.
    let (held, answered) = (holders.stop()?, answers.stop()?);
    let held = if policy == IsolationPolicy::Drop { answered } else { held };
    let over = held.observed().to;
    let longest = |spans: fn(&HoldersReport, std::net::IpAddr, Instant, Instant) -> Vec<Span>| {
        let all = (0..VIPS).flat_map(|k| spans(&held, vip(k), from, over));
        all.map(|span| span.length()).max().unwrap_or_default()
    };
    let gone = held.timeline(vip(0)).into_iter().find(|(at, hosts)| *at >= from && !hosts.contains(&0));
    Ok(Run {
        lasted: until - from,
        two: longest(HoldersReport::contested),
        none: longest(HoldersReport::unheld),
        fence: gone.filter(|(at, _)| *at < until).map(|(at, _)| at - from),
        detected: verdicts.stop().map(|at| at.saturating_duration_since(from)),
        taken: (0..VIPS).map(|k| held.taken_in(vip(k), from, over)).sum(),
    })
}

/// Waits until the cluster is healthy, and every address is on its own host only.
fn wait_home(cluster: &Cluster, limit: Duration) -> anyhow::Result<()> {
    cluster.wait_healthy(limit)?;
    for k in 0..VIPS {
        wait_held(cluster.lab(), vip(k), limit, |hosts| *hosts == BTreeSet::from([k]))?;
    }
    Ok(())
}

fn begin(cluster: &mut Cluster, fault: Fault) -> anyhow::Result<()> {
    let hosts = cluster.lab().hosts();
    match fault {
        Fault::HostCut => {
            // A suspended daemon is silent at once and repairs nothing. A killed one would have its
            // kernel report the closed port before the cut.
            cluster.stop(0)?;
            let left = cluster.lab().addresses(Who::Host(0))?;
            for ip in cluster.spec().addresses().into_iter().filter(|ip| left.contains(ip)) {
                cluster.lab().delete_address(Who::Host(0), ip)?;
            }
            cluster.lab().cut(0)?;
            cluster.kill(0)?;
        }
        Fault::Sigkill => cluster.kill(0)?,
        Fault::Sigstop => cluster.stop(0)?,
        Fault::Isolated => cluster.lab().cut(0)?,
        Fault::Deaf => cluster.lab().deafen(0)?,
        Fault::Mute => {
            let others = (1..hosts).map(Who::Host).chain([Who::Client]);
            others.into_iter().try_for_each(|to| cluster.lab().cut_one_way(Who::Host(0), to))?;
        }
        Fault::Split => {
            let mut groups = vec![Vec::new(); 3];
            (0..hosts).for_each(|host| groups[host * 3 / hosts].push(host));
            let groups: Vec<&[usize]> = groups.iter().map(Vec::as_slice).collect();
            cluster.lab().partition(&groups, 0)?;
        }
        Fault::Loss => cluster.lab().loss(30)?,
    }
    Ok(())
}

fn end(cluster: &mut Cluster, fault: Fault) -> anyhow::Result<()> {
    match fault {
        Fault::HostCut => {
            cluster.restart(0)?;
            cluster.lab().heal()
        }
        Fault::Sigkill => cluster.restart(0),
        Fault::Sigstop => cluster.cont(0),
        Fault::Isolated | Fault::Deaf | Fault::Mute | Fault::Split | Fault::Loss => cluster.lab().heal(),
    }
}

/// Records when the other daemons declare the owner down.
struct Verdicts {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Option<Instant>>>,
}

impl Verdicts {
    fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let mut threads = Vec::new();
        for n in 1..cluster.lab().hosts() {
            let mut watch = cluster.watch(n)?;
            let stop = Arc::clone(&stop);
            threads.push(thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let status = watch.next_within(Duration::from_millis(50)).ok()?;
                    if status.is_some_and(|status| status.members[0].state == MemberState::Down) {
                        return Some(Instant::now());
                    }
                }
                None
            }));
        }
        Ok(Self { stop, threads })
    }

    /// Returns the time of the first verdict.
    fn stop(self) -> Option<Instant> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).min()
    }
}

//! `flip-bench matrix`: measures how long an address has two holders and how long none, by policy
//! and fault, with real daemons on real kernels.
//!
//! A holder is a host whose kernel has the address, whether other hosts can reach it or not. In
//! this strict reading, an owner that is cut off counts for as long as it keeps its address. The
//! milliseconds of a planned move count as well, in which the old holder waits for the new one, if
//! the policy is not `drop`. With `drop`, a holder is a host that answers at the address: the fence
//! silences it before the kernel removes the address.

mod cell;
mod table;

use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use flip_core::config::IsolationPolicy;

use crate::cluster::ClusterSpec;
pub use cell::{Run, run};

/// The number of virtual addresses of every lab. `vip(0)` is at home on host 0, which has the
/// faults.
pub const VIPS: usize = 2;
/// The longest delay with which the kernel removes an address (docs/internals/guarantees.md, A2).
pub const LATENESS: Duration = Duration::from_millis(1250);

/// A fault of host 0, the owner of `vip(0)`, or of all hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The host loses its power: it is silent, and its kernel is gone with its addresses.
    HostCut,
    /// The daemon gets SIGKILL, and starts again only when the fault ends.
    Sigkill,
    /// The daemon gets SIGSTOP, and SIGCONT when the fault ends.
    Sigstop,
    /// The host can neither send nor receive, but its daemon and its kernel go on.
    Isolated,
    /// The host can send, but receives nothing.
    Deaf,
    /// The host receives, but cannot send.
    Mute,
    /// All hosts are in three groups that cannot reach each other, and none of them is a quorum.
    Split,
    /// Three tenths of all datagrams are lost.
    Loss,
}

impl Fault {
    /// All faults, with their names on the command line.
    pub const ALL: [(&'static str, Self); 8] = [
        ("host-cut", Self::HostCut),
        ("sigkill", Self::Sigkill),
        ("sigstop", Self::Sigstop),
        ("isolated", Self::Isolated),
        ("deaf", Self::Deaf),
        ("mute", Self::Mute),
        ("split", Self::Split),
        ("loss", Self::Loss),
    ];

    /// Returns the name of the fault on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        Self::ALL.iter().find(|(_, each)| *each == self).map_or("?", |(name, _)| name)
    }

    /// Describes the fault for the table.
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            Self::HostCut => "the owner's host loses its power",
            Self::Sigkill => "SIGKILL for the owner's daemon",
            Self::Sigstop => "SIGSTOP for the owner's daemon, later SIGCONT",
            Self::Isolated => "the owner is isolated",
            Self::Deaf => "one-way cut: the owner hears nobody",
            Self::Mute => "one-way cut: nobody hears the owner",
            Self::Split => "split into three, no quorum anywhere",
            Self::Loss => "30 % of all datagrams lost",
        }
    }
}

/// The settings of the measured clusters.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of servers. All may hold addresses.
    pub hosts: usize,
    /// The profile of flip.
    pub profile: String,
    /// `lease`, if the policy is `drop`.
    pub lease: Duration,
    /// `on_daemon_death`, with other policies.
    pub orphan: Duration,
    /// How long a fault lasts.
    pub hold: Duration,
    /// How long datagrams are lost.
    pub loss: Duration,
    /// The limit until a cluster is healthy, before and after the fault.
    pub limit: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let seconds = Duration::from_secs;
        Self {
            hosts: 5,
            profile: "balanced".to_owned(),
            lease: flip_core::config::Profile::Balanced.timing(5).lease(),
            orphan: flip_core::config::DEFAULT_ORPHAN_TTL,
            hold: seconds(10),
            loss: seconds(60),
            limit: seconds(90),
        }
    }
}

impl Settings {
    fn spec(&self, policy: IsolationPolicy) -> ClusterSpec {
        let dropped = policy == IsolationPolicy::Drop;
        ClusterSpec {
            isolated: Some(policy),
            lease: dropped.then_some(self.lease),
            orphan: (!dropped).then_some(self.orphan),
            ..ClusterSpec::new(self.hosts, VIPS, &self.profile)
        }
    }

    /// Returns how long this fault lasts under this policy: it includes the expiry of an orphan.
    #[must_use]
    pub fn lasts(&self, policy: IsolationPolicy, fault: Fault) -> Duration {
        match fault {
            Fault::Loss => self.loss,
            Fault::Sigkill if policy != IsolationPolicy::Drop => {
                self.hold.max(self.orphan + LATENESS + Duration::from_secs(2))
            }
            Fault::HostCut
            | Fault::Sigkill
            | Fault::Sigstop
            | Fault::Isolated
            | Fault::Deaf
            | Fault::Mute
            | Fault::Split => self.hold,
        }
    }

    /// Returns the time within which a daemon that is killed or suspended loses an address with
    /// `drop`. The fence ends a short lease. Under a long one, rule R5 gives whole seconds, and the
    /// kernel adds its delay.
    #[must_use]
    pub fn fence(&self) -> Duration {
        match self.lease.saturating_sub(LATENESS).as_secs() {
            0 => self.lease,
            seconds => Duration::from_secs(seconds) + LATENESS,
        }
    }
}

/// Runs some cells, several labs at a time. The results are in the order of the cells.
///
/// # Errors
/// The first error of a run.
pub fn run_all(
    cells: &[(IsolationPolicy, Fault)],
    settings: &Settings,
    flip: &Path,
    at_once: usize,
) -> anyhow::Result<Vec<Run>> {
    let next = Mutex::new(0);
    let runs = Mutex::new(Vec::new());
    let work = || {
        loop {
            let n = {
                let mut next = next.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                *next += 1;
                *next - 1
            };
            let Some(&(policy, fault)) = cells.get(n) else { return };
            let result = run(policy, fault, settings, flip)
                .with_context(|| format!("measuring {} with {policy:?}", fault.name()));
            runs.lock().unwrap_or_else(std::sync::PoisonError::into_inner).push((n, result));
        }
    };
    thread::scope(|scope| {
        for _ in 0..at_once.max(1) {
            scope.spawn(work);
        }
    });
    let mut runs = runs.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    runs.sort_by_key(|(n, _)| *n);
    runs.into_iter().map(|(_, run)| run).collect()
}

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// The settings of the clusters.
    pub settings: Settings,
    /// The number of runs of each cell.
    pub runs: usize,
    /// The number of runs of a cell at the same time, each in a lab of its own.
    pub at_once: usize,
    /// The policies.
    pub policies: Vec<IsolationPolicy>,
    /// The faults.
    pub faults: Vec<Fault>,
    /// Prints JSON instead of Markdown.
    pub json: bool,
}

/// Measures, and prints a Markdown table row by row, or one JSON object at the end.
///
/// # Errors
/// When a lab cannot be built, a cluster does not recover from a fault, or an address with `drop`
/// had two holders.
pub fn bench(options: &Options, flip: &Path) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    if !options.json {
        table::head(options);
    }
    for &fault in &options.faults {
        for &policy in &options.policies {
            let cells = vec![(policy, fault); options.runs];
            let row = table::Row {
                policy,
                fault,
                runs: run_all(&cells, &options.settings, flip, options.at_once)?,
            };
            if !options.json {
                row.print();
            }
            rows.push(row);
        }
    }
    if options.json {
        println!("{:#}", table::json(options, &rows));
    }
    let dropped = rows.iter().filter(|row| row.policy == IsolationPolicy::Drop);
    for row in dropped {
        let two = row.runs.iter().map(|run| run.two).max().unwrap_or_default();
        anyhow::ensure!(
            two.is_zero(),
            "{}: an address with `drop` had two holders for {two:?}",
            row.fault.describe()
        );
    }
    Ok(())
}

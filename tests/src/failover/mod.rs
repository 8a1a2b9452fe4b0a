//! `flip-bench failover`: measures the outages of a client when hosts die, daemons end, datagrams
//! are lost and partitions heal.

mod measure;
mod subject;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;

use crate::spread::Spread;
use measure::Figures;
pub use subject::{Kind, Subject};

/// A measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum What {
    /// A host is cut off; measures the time until the client gets answers again.
    HostCut,
    /// The holder's daemon is asked to end.
    Sigterm,
    /// The holder's daemon is killed. Its host stays up and keeps the address.
    Sigkill,
    /// The holder's host can send, but receives nothing.
    Deaf,
    /// A fifth of the datagrams between the hosts is lost.
    Loss20,
    /// Two fifths of them are lost.
    Loss40,
    /// The same loss begins on a link that has lost nothing so far. Each run has new daemons.
    LossOnset,
    /// A partition has healed in which the client was with the two hosts that had a quorum.
    Heal,
    /// A partition has healed in which the client was with the host that was alone, so that it
    /// could not reach one of the addresses.
    HealMinority,
    /// Three busy loops use all processors.
    Busy,
    /// Nothing happens.
    Idle,
}

impl What {
    /// All measurements, with their names on the command line.
    pub const ALL: [(&'static str, Self); 11] = [
        ("host-cut", Self::HostCut),
        ("sigterm", Self::Sigterm),
        ("sigkill", Self::Sigkill),
        ("deaf", Self::Deaf),
        ("loss20", Self::Loss20),
        ("loss40", Self::Loss40),
        ("loss-onset", Self::LossOnset),
        ("heal", Self::Heal),
        ("heal-minority", Self::HealMinority),
        ("busy", Self::Busy),
        ("idle", Self::Idle),
    ];

    /// Returns the setting that keepalived's manual offers for this fault. For a dead host, that is
    /// the interval of the advertisements, which each row has.
    const fn keepalived_setting(self) -> Option<&'static str> {
        match self {
            Self::Loss20 | Self::Loss40 | Self::LossOnset => Some("vrrp_down_timer_adverts 6"),
            Self::Heal | Self::HealMinority => Some("vrrp_higher_prio_send_advert true"),
            Self::HostCut | Self::Sigterm | Self::Sigkill | Self::Deaf | Self::Busy | Self::Idle => None,
        }
    }
}

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of runs.
    pub runs: usize,
    /// The programs to measure, with their timings.
    pub kinds: Vec<Kind>,
    /// The measurements.
    pub what: Vec<What>,
    /// How long lossy and healed networks are watched.
    pub span: Duration,
}

/// Measures and prints a Markdown table, row by row.
///
/// # Errors
/// When a lab cannot be built, or a cluster does not settle.
pub fn run(options: &Options, flip: &Path) -> anyhow::Result<()> {
    println!(
        "Median (least to greatest) of {} runs, milliseconds. Three hosts, two addresses.\n",
        options.runs
    );
    println!("| what | subject | client's longest outage | times that a host took an address | remark |");
    println!("| --- | --- | --- | --- | --- |");
    for what in &options.what {
        let tuned = options.kinds.iter().filter_map(|kind| match (kind, what.keepalived_setting()) {
            (&Kind::Keepalived { advert, .. }, Some(setting)) => Some(Kind::Keepalived { advert, setting }),
            _ => None,
        });
        let kinds: Vec<_> = options.kinds.iter().cloned().chain(tuned).collect();

        for kind in &kinds {
            let figures = measure::measure(*what, kind, options, flip)
                .with_context(|| format!("measuring {what:?} of {kind}"))?;
            print(*what, kind, &figures);
        }
    }
    Ok(())
}

fn print(what: What, kind: &Kind, figures: &Figures) {
    let name = What::ALL.iter().find(|(_, each)| *each == what).map_or("?", |(name, _)| name);
    let outage = Spread::of_millis(&figures.outages);
    let moves = figures
        .moves
        .as_ref()
        .map_or_else(|| "-".to_owned(), |moves| Spread::new(moves.clone(), 0).to_string());
    println!("| {name} | {kind} | {outage} | {moves} | {} |", figures.remark);
}

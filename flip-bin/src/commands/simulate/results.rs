//! Collects the results of `flip simulate`, and formats them as a table or as JSON.
//!
//! Each run (one kind of fault, one random seed) gives one sample for each item. A sample has the
//! item's longest time without a holder (`longest_none`), its longest time with two holders or more
//! (`longest_two`), and how often a server became its holder (`arrivals`). A row of the report has
//! the worst and the median of the samples of one item and one kind of fault.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::iter::repeat;
use std::time::Duration;

use flip_core::config::{Config, IsolationPolicy, SystemKind};
use flip_core::sim::{ItemTally, SimOutcome};
use serde::Serialize;

pub struct SimulationResults<'a> {
    config: &'a Config,
    /// The kinds of faults in the order of the command line; for each item, one sample per seed.
    samples_by_fault: Vec<(String, Vec<Vec<ItemTally>>)>,
    /// The first violation that was found for each guarantee and kind of fault.
    violations: BTreeMap<String, String>,
}

/// Returns whether the fault affected the item. Many faults hit other servers.
fn is_affected(sample: &ItemTally) -> bool {
    sample.arrivals > 0 || !sample.longest_none.is_zero() || !sample.longest_two.is_zero()
}

/// The worst and the median of some figures.
#[derive(Serialize)]
struct WorstAndMedian {
    worst: u64,
    median: u64,
}

#[derive(Serialize)]
struct SimulationRow<'a> {
    fault: &'a str,
    system: &'a str,
    item: &'a str,
    isolated: &'static str,
    /// The number of runs in which the fault affected the item. The other figures are about these
    /// runs.
    touched: usize,
    without_holder_ms: WorstAndMedian,
    /// None if all servers of the item hold it at the same time.
    two_holders_ms: Option<WorstAndMedian>,
    moves: WorstAndMedian,
}

#[derive(Serialize)]
struct SimulationReport<'a> {
    rows: Vec<SimulationRow<'a>>,
    broken_promises: &'a BTreeMap<String, String>,
}

impl<'a> SimulationResults<'a> {
    pub fn new(config: &'a Config) -> Self {
        Self { config, samples_by_fault: Vec::new(), violations: BTreeMap::new() }
    }

    pub fn add(&mut self, kind: &str, outcome: &SimOutcome) {
        if self.samples_by_fault.last().is_none_or(|(last, _)| last != kind) {
            self.samples_by_fault.push((kind.to_owned(), vec![Vec::new(); self.config.item_count()]));
        }
        if let Some((_, samples)) = self.samples_by_fault.last_mut() {
            for (of_item, tally) in samples.iter_mut().zip(&outcome.tallies) {
                of_item.push(tally.clone());
            }
        }
        if let Some(first) = outcome.violations.first() {
            let entry = self.violations.entry(format!("{} ({kind})", first.promise));
            entry.or_insert_with(|| first.what.clone());
        }
    }

    /// Returns whether a guarantee of the config was violated.
    pub fn has_violations(&self) -> bool {
        !self.violations.is_empty()
    }

    fn rows(&self) -> Vec<SimulationRow<'_>> {
        let mut rows = Vec::new();
        for (kind, samples) in &self.samples_by_fault {
            let items = self.config.systems.iter().flat_map(|system| repeat(system).zip(&system.items));
            for ((system, item), samples) in items.zip(samples) {
                let policy =
                    IsolationPolicy::NAMES.iter().find(|(_, policy)| *policy == item.policy.isolated);
                let has_one_holder = system.kind != SystemKind::Replicate;
                let touched: Vec<_> = samples.iter().filter(|sample| is_affected(sample)).collect();

                rows.push(SimulationRow {
                    fault: kind,
                    system: &system.name,
                    item: &item.name,
                    isolated: policy.map_or("keep", |(name, _)| *name),
                    touched: touched.len(),
                    without_holder_ms: worst_and_median(&touched, |sample| millis(sample.longest_none)),
                    two_holders_ms: has_one_holder
                        .then(|| worst_and_median(&touched, |sample| millis(sample.longest_two))),
                    moves: worst_and_median(&touched, |sample| sample.arrivals),
                });
            }
        }
        rows
    }

    pub fn json(&self) -> serde_json::Result<String> {
        serde_json::to_string(&SimulationReport { rows: self.rows(), broken_promises: &self.violations })
    }

    pub fn table(&self, seeds: u64) -> String {
        let rows = self.rows();
        let item_width = rows.iter().map(|row| row.system.len() + 1 + row.item.len()).fold(4, usize::max);

        let mut text = format!(
            "fault       {:<item_width$}  isolated  touched           no holder, s         two holders, s          moves\n",
            "item"
        );
        text += &" ".repeat(item_width + 37);
        text += "worst      median      worst      median   worst median\n";

        let seconds = |ms: u64| format!("{:.3}", ms as f64 / 1000.0);
        for row in &rows {
            let name = format!("{}/{}", row.system, row.item);
            let none = &row.without_holder_ms;
            let two = row.two_holders_ms.as_ref();
            let two = two.map_or(["-".into(), "-".into()], |two| [seconds(two.worst), seconds(two.median)]);
            let _ = writeln!(
                text,
                "{:<10}  {name:<item_width$}  {:<8}  {:>7}  {:>9}  {:>10}  {:>9}  {:>10}  {:>6}  {:>5}",
                row.fault,
                row.isolated,
                row.touched,
                seconds(none.worst),
                seconds(none.median),
                two[0],
                two[1],
                row.moves.worst,
                row.moves.median,
            );
        }

        let _ = write!(
            text,
            "{seeds} simulated runs per kind of fault; each row counts only the runs that affected its item"
        );
        for (promise, what) in &self.violations {
            let _ = write!(text, "\nviolated guarantee {promise}: {what}");
        }
        text
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn worst_and_median(samples: &[&ItemTally], figure: fn(&ItemTally) -> u64) -> WorstAndMedian {
    let mut sorted: Vec<_> = samples.iter().copied().map(figure).collect();
    sorted.sort_unstable();
    WorstAndMedian {
        worst: sorted.last().copied().unwrap_or(0),
        median: sorted.get(sorted.len() / 2).copied().unwrap_or(0),
    }
}

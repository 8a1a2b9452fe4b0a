//! The third step of an outage report: joins the intervals in which one item had a problem into
//! outages. A failover often has several such intervals, for example one without a holder and then
//! one with two, and the operator sees them as one event.

use super::classify::{OutageInterval, OutageKind, OutageView};
use super::{Outage, OutageDurations};

/// Intervals of an item with a shorter gap are merged into one outage.
const OUTAGE_MERGE_WINDOW_MS: u64 = 5_000;

/// An outage whose causes (`Outage::saw`) are still to be filled in.
pub(super) struct MergedOutage {
    pub(super) outage: Outage,
    /// The end of its last interval, in milliseconds since 1970.
    pub(super) to_ms: u64,
}

/// Merges the intervals of an item, which are sorted by their start. `is_trial` is true if another
/// tool manages the item, so that each outage also has the durations that flip would have caused.
pub(super) fn merge_into_outages(
    item: &str,
    is_trial: bool,
    intervals: &[OutageInterval],
) -> Vec<MergedOutage> {
    let mut outages: Vec<MergedOutage> = Vec::new();
    // Unknown times are no outages. The caller lists them separately.
    for interval in intervals.iter().filter(|interval| interval.kind != OutageKind::Unknown) {
        match outages.last_mut() {
            Some(last) if interval.from <= last.to_ms + OUTAGE_MERGE_WINDOW_MS => last.add(interval),
            _ => outages.push(MergedOutage::new(item, is_trial, interval)),
        }
    }
    outages
}

impl MergedOutage {
    fn new(item: &str, is_trial: bool, first: &OutageInterval) -> Self {
        let outage = Outage {
            item: item.to_owned(),
            from_ms: first.from,
            had: OutageDurations::default(),
            flip: is_trial.then(OutageDurations::default),
            saw: Vec::new(),
        };

        let mut merged = Self { outage, to_ms: first.to };
        merged.add(first);
        merged
    }

    fn add(&mut self, interval: &OutageInterval) {
        self.to_ms = self.to_ms.max(interval.to);

        let durations = match interval.view {
            OutageView::Actual => &mut self.outage.had,
            OutageView::WithFlip => self.outage.flip.get_or_insert_default(),
        };
        let length = interval.to - interval.from;
        match interval.kind {
            OutageKind::Unreachable => durations.nobody_ms += length,
            OutageKind::HeldTwice => durations.two_ms += length,
            OutageKind::PartlyReachable => durations.partly_ms += length,
            OutageKind::Unknown => {}
        }
    }
}

//! Decides when a new voter set is *settled*, so that leases and edits no longer need a majority of
//! the former set as well (rule V6 in the parent module). `node::voters` passes the reports of the
//! voters in. A set is settled when both of these hold:
//!
//! 1. No lease of the former set is left. A former voter that has stored the new set grants nothing
//!    more under the former set, and reports when its last grant ends. That time must have passed
//!    for a quorum of the former voters.
//! 2. No edit that the former set has acknowledged can be lost. A quorum of the new voters must
//!    have *caught up*: fetched the catalogs of a quorum of the former voters, after these had
//!    stored the new set.
//!
//! Each report names the reporter's disk, because a voter that has lost its disk does not count
//! towards a majority.

use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet, is_quorum};

/// One server's knowledge of how far the change to one set has come.
#[derive(Debug, Default)]
pub(crate) struct Settlement {
    reports: SortedMap<String, StoreReport>,
    /// The servers that have fetched the catalogs of a quorum of the former voters.
    caught_up: SortedMap<String, DiskId>,
}

/// A server's report that it has stored the new set.
#[derive(Debug)]
struct StoreReport {
    disk: DiskId,
    received: Time,
    promises_end: Time,
    /// True if this server has fetched everything that the reporter's catalog had at the time of
    /// the report.
    is_fetched: bool,
}

impl Settlement {
    /// Records that a server has stored the set. Its first report counts, because after a restart
    /// it reports a later `promises_end` than necessary. A report from another disk replaces the
    /// first one, unless the catalog of the first disk has been fetched.
    pub(crate) fn on_stored(&mut self, name: &str, disk: DiskId, promises_end: Time, now: Time) {
        let report = StoreReport { disk, received: now, promises_end, is_fetched: false };
        if self.reports.get(name).is_none_or(|known| known.disk != disk && !known.is_fetched) {
            self.reports.insert(name.to_owned(), report);
        }
    }

    pub(crate) fn on_caught_up(&mut self, name: &str, disk: DiskId) {
        self.caught_up.entry(name.to_owned()).or_insert(disk);
    }

    /// Marks the catalogs that this server has fetched. `is_fetched` gets the name of a reporter,
    /// and the time of its report.
    pub(crate) fn mark_fetched(&mut self, mut is_fetched: impl FnMut(&str, Time) -> bool) {
        for (name, report) in self.reports.iter_mut() {
            report.is_fetched = report.is_fetched || is_fetched(name, report.received);
        }
    }

    /// Returns whether this server has fetched the catalogs of a quorum of the former voters.
    pub(crate) fn is_caught_up(&self, set: &VoterSet) -> bool {
        self.has_quorum_of_reports(set, |report| report.is_fetched)
    }

    pub(crate) fn is_settled(&self, set: &VoterSet, now: Time) -> bool {
        self.has_quorum_of_reports(set, |report| report.promises_end <= now)
            && is_quorum(&set.voters, |name| self.caught_up.get(name).copied())
    }

    fn has_quorum_of_reports(&self, set: &VoterSet, counts: impl Fn(&StoreReport) -> bool) -> bool {
        let Some(former) = &set.former else { return true };
        is_quorum(former, |name| {
            let report = self.reports.get(name)?;
            counts(report).then_some(report.disk)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::voter_set::tests::{disk, set, voters};

    #[test]
    fn a_set_settles_after_the_promises_of_a_quorum_and_with_their_catalogs() {
        let (set, at) = (set("abc").successor(voters("abd")), Time::from_millis);
        let mut settlement = Settlement::default();
        settlement.on_caught_up("a", disk('a'));
        settlement.on_caught_up("d", disk('d'));
        settlement.on_stored("a", disk('a'), at(1000), at(0));
        settlement.on_stored("d", disk('d'), at(0), at(0));
        assert!(!settlement.is_settled(&set, at(9000)), "one former voter is no quorum");
        settlement.on_stored("c", disk('c'), at(4000), at(0));
        assert!(!settlement.is_settled(&set, at(3999)), "c may still be bound");
        assert!(settlement.is_settled(&set, at(4000)));

        settlement.caught_up.remove("d");
        settlement.on_caught_up("c", disk('c'));
        assert!(!settlement.is_settled(&set, at(4000)), "only one of the new voters has the catalogs");

        settlement.mark_fetched(|name, _| name != "c");
        assert!(!settlement.is_caught_up(&set));
        settlement.mark_fetched(|name, _| name == "c");
        assert!(settlement.is_caught_up(&set));
    }
}

//! The items that the operator has added and removed, as far as it was told.

use std::collections::{BTreeMap, BTreeSet};

use super::checkers::{Checker, Violation};

/// What the exit codes of commands say about an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expectation {
    /// A command is running.
    Pending,
    Present,
    Absent,
    /// The last command has failed, and may have taken effect anyway.
    Unknown,
}

/// Each item is added once, so one that is there after its removal has returned.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    items: BTreeMap<String, Expectation>,
    added: usize,
}

impl Ledger {
    /// Returns a new name, whose addition begins.
    pub(super) fn begin_addition(&mut self) -> String {
        self.added += 1;
        let name = format!("n{}", self.added);
        self.items.insert(name.clone(), Expectation::Pending);
        name
    }

    pub(super) fn end_addition(&mut self, name: String, is_acknowledged: bool) {
        self.items.insert(name, if is_acknowledged { Expectation::Present } else { Expectation::Unknown });
    }

    /// Returns the items that may be there, and that no command is at work on.
    pub(super) fn removable(&self) -> Vec<String> {
        let may_be_there = |expected| matches!(expected, Expectation::Present | Expectation::Unknown);
        self.items
            .iter()
            .filter(|(_, expected)| may_be_there(**expected))
            .map(|(name, _)| name.clone())
            .collect()
    }

    pub(super) fn begin_removal(&mut self, name: String) {
        self.items.insert(name, Expectation::Pending);
    }

    pub(super) fn end_removal(&mut self, name: String, is_acknowledged: bool) {
        self.items.insert(name, if is_acknowledged { Expectation::Absent } else { Expectation::Unknown });
    }

    /// Compares the ledger with the items on which all servers agree, and forgets the failed commands
    /// whose items are not there.
    pub(super) fn audit(&mut self, found: &BTreeSet<&str>) -> Vec<Violation> {
        self.items
            .retain(|name, expected| *expected != Expectation::Unknown || found.contains(name.as_str()));
        let judge =
            |(name, expected): (&String, &Expectation)| match (expected, found.contains(name.as_str())) {
                (Expectation::Present, false) => Some(
                    Checker::LostEdit
                        .violation(format!("item {name} is gone after an acknowledged addition")),
                ),
                (Expectation::Absent, true) => Some(
                    Checker::ReturnedEntry
                        .violation(format!("item {name} is there after an acknowledged removal")),
                ),
                _ => None,
            };
        self.items.iter().filter_map(judge).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_acknowledged_command_binds_the_cluster() {
        // Is the addition acknowledged, is a removal acknowledged, is the item there, who objects.
        let table = [
            (true, None, true, None),
            (true, None, false, Some(Checker::LostEdit)),
            (false, None, true, None),
            (false, None, false, None),
            (true, Some(true), false, None),
            (true, Some(true), true, Some(Checker::ReturnedEntry)),
            (false, Some(true), true, Some(Checker::ReturnedEntry)),
            (true, Some(false), true, None),
            (true, Some(false), false, None),
        ];
        for (addition, removal, is_there, expected) in table {
            let mut ledger = Ledger::default();
            let name = ledger.begin_addition();
            ledger.end_addition(name.clone(), addition);
            if let Some(removal) = removal {
                ledger.end_removal(name.clone(), removal);
            }
            let found = ledger.audit(&is_there.then_some(name.as_str()).into_iter().collect());
            assert_eq!(
                found.first().map(|found| found.checker),
                expected,
                "{addition} {removal:?} {is_there}"
            );
        }
    }
}

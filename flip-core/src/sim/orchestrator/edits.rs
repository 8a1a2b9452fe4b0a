//! Adds and removes items, and checks that each acknowledged edit stays.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::Orchestrator;
use crate::catalog::{Catalog, CatalogKey, Edit};
use crate::embedded::item_names;
use crate::io::Command;
use crate::node::Node;
use crate::sim::fleet::files::SYSTEM;

/// How long somebody waits for the answer to an edit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct EditJudge {
    last_request: u64,
    /// The edits without an answer so far, by request.
    requested: BTreeMap<u64, (String, ItemEdit)>,
    /// By item, its last edit if that was acknowledged.
    acknowledged: BTreeMap<String, ItemEdit>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ItemEdit {
    Addition,
    Removal,
}

impl ItemEdit {
    fn is_in(self, catalog: &Catalog, item: &str) -> bool {
        let key = CatalogKey::Item(SYSTEM.into(), item.into());
        match self {
            Self::Addition => catalog.value(&key).is_some(),
            Self::Removal => catalog.value(&key).is_none() && catalog.removal_time(&key).is_some(),
        }
    }
}

impl EditJudge {
    pub(super) const fn new_request(&mut self) -> u64 {
        self.last_request += 1;
        self.last_request
    }

    pub(super) fn on_response(&mut self, request: u64, is_acknowledged: bool) {
        self.acknowledged.extend(self.requested.remove(&request).filter(|_| is_acknowledged));
    }
}

impl Orchestrator {
    pub(super) fn add_item(&mut self, at: usize) {
        let item = format!("item{}", self.edits.last_request + 1);
        self.edit_item(at, item, ItemEdit::Addition);
    }

    /// Removes an item that was added, if there is one.
    pub(super) fn remove_item(&mut self, at: usize) {
        let added = self.edits.acknowledged.iter().filter(|(_, edit)| **edit == ItemEdit::Addition);
        let Some(item) = added.map(|(item, _)| item.clone()).choose(&mut self.fleet.rng) else { return };

        // A removal that fails may take effect all the same.
        self.edits.acknowledged.remove(&item);
        self.edit_item(at, item, ItemEdit::Removal);
    }

    /// Makes edits on one of these machines, if the operator keeps editing during faults.
    pub(super) fn edit_meanwhile(&mut self, machines: &[usize]) {
        if !self.conditions.keeps_editing {
            return;
        }

        let mut ready = machines.to_vec();
        ready.retain(|at| self.fleet.machines[*at].is_ready());
        let Some(&at) = ready.choose(&mut self.fleet.rng) else { return };
        if self.fleet.rng.random() {
            self.remove_item(at);
        }
        self.add_item(at);
    }

    fn edit_item(&mut self, at: usize, item: String, kind: ItemEdit) {
        let edit = match kind {
            ItemEdit::Addition => {
                Edit::SetItem { system: SYSTEM.into(), value: item.clone().into(), new: true }
            }
            ItemEdit::Removal => Edit::RemoveItem { system: SYSTEM.into(), item: item.clone() },
        };

        let request = self.edits.new_request();
        self.edits.requested.insert(request, (item, kind));
        self.command(at, request, Command::from_edits(vec![edit], false));
        self.run_until(ANSWER_TIMEOUT, |orchestrator| !orchestrator.edits.requested.contains_key(&request));
    }

    /// Stops expecting the edits of which the last copy is gone.
    pub(super) fn excuse_lost_edits(&mut self) {
        let acknowledged = &mut self.edits.acknowledged;
        if acknowledged.is_empty() {
            return;
        }

        let machines = &self.fleet.machines;
        let on_disk: Vec<_> = machines.iter().filter_map(|machine| machine.disk.catalog()).collect();
        let in_memory = machines.iter().filter_map(|machine| machine.node.as_ref().and_then(Node::catalog));
        let catalogs: Vec<_> = in_memory.chain(&on_disk).collect();

        let before = acknowledged.len();
        acknowledged.retain(|item, edit| catalogs.iter().any(|catalog| edit.is_in(catalog, item)));
        if acknowledged.len() < before {
            self.fleet.excuses.insert("A7 (an edit was lost with its last copy)");
        }
    }

    pub(super) fn excuse_absent_edits(&mut self) {
        if self.available_edits().count() < self.edits.acknowledged.len() {
            self.fleet.excuses.insert("all copies of an edit were on stopped or forced-out machines");
        }
    }

    /// Returns the acknowledged edits, but for those whose copies are all on machines that are
    /// stopped, or that an operator has removed by force.
    fn available_edits(&self) -> impl Iterator<Item = (&str, ItemEdit)> {
        let machines = &self.fleet.machines;
        self.edits.acknowledged.iter().map(|(item, edit)| (item.as_str(), *edit)).filter(
            move |(item, edit)| {
                let is_away = |at: &usize| machines[*at].is_gone || self.forced_out.contains(at);
                let present = (0..machines.len()).filter(|at| !self.forced_out.contains(at));

                let mut running = present.filter_map(|at| machines[at].node.as_ref()?.catalog());
                let mut away =
                    (0..machines.len()).filter(is_away).filter_map(|at| machines[at].disk.catalog());
                running.any(|catalog| edit.is_in(catalog, item))
                    || !away.any(|catalog| edit.is_in(&catalog, item))
            },
        )
    }

    pub(super) fn added_items(&self) -> impl Iterator<Item = &str> {
        self.available_edits().filter(|(_, edit)| *edit == ItemEdit::Addition).map(|(item, _)| item)
    }

    pub(super) fn missing_edit(&self) -> Option<String> {
        let edits: Vec<_> = self.available_edits().collect();
        self.members().find_map(|machine| {
            let present = item_names(machine.node.as_ref()?.config(), SYSTEM);
            edits.iter().find_map(|(item, edit)| match (edit, present.contains(item)) {
                (ItemEdit::Addition, false) => Some(format!("{} lacks {item}", machine.name)),
                (ItemEdit::Removal, true) => Some(format!("{} has the removed {item}", machine.name)),
                _ => None,
            })
        })
    }
}

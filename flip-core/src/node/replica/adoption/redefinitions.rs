//! Keeps the old definition of an address up until the new one works on this host.
//!
//! A redefined item is normally released at once, and comes up again in its new form. But a change
//! can pass its precheck and still not work here: another server could hold the address, this one
//! was silent, or the operator has overridden the refusal. So the holder of an address first has the
//! driver inspect the new definition:
//!
//! ```text
//!  redefined ──▶ kept ──(no problem)──▶ released, and brought up anew
//!                 │ ▲
//!       (problem) ▼ │ (each second)
//!               kept, and unfit ──(a server that is fit has taken it)──▶ released
//! ```
//!
//! That is only for addresses that may be on two servers for a moment: without a lease.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{Config, IsolationPolicy};
use crate::interface::{HostInspection, HostProblem};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::inquiry::Inspection;

const INSPECTION_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(in crate::node::replica) struct Redefinitions {
    /// The items whose definition in the wanted config has passed the inspection.
    proven: BTreeSet<ItemId>,
    /// None while an inspection runs, or no item is kept.
    next_inspection: Option<Time>,
    is_inspecting: bool,
}

impl Redefinitions {
    pub(in crate::node::replica) const fn due(&self) -> Option<Time> {
        self.next_inspection
    }

    pub(super) fn on_new_config(&mut self) {
        self.proven.clear();
    }
}

impl ReplicaManager {
    /// Decides which of the outdated items stay for now.
    pub(super) fn keep_old_definitions(&mut self, base: &mut LowerLayers, items: &mut Items) {
        let outdated = items.table.outdated.iter().filter_map(|id| base.cx.find_item(*id));
        let kept: BTreeSet<_> = outdated.filter(|at| self.may_keep(base, items, *at)).collect();

        let redefinitions = &mut self.adoption.redefinitions;
        redefinitions.next_inspection =
            (!kept.is_empty() && !redefinitions.is_inspecting).then_some(base.cx.now);
        items.keep_outdated(base, &kept);
    }

    fn may_keep(&self, base: &LowerLayers, items: &Items, at: ItemRef) -> bool {
        // Retired items come last, so the others have the same position in both configs.
        let (running, wanted) = (&base.cx.config, &self.adoption.wanted);
        let (old, new) = (running.item_at(at), wanted.item_at(at));
        let is_exclusive = [old, new].iter().any(|it| it.policy.isolated == IsolationPolicy::Drop);

        // A system gets new hooks only after all of its items have been released.
        let system = &wanted.systems[at.system];
        let is_plain_address =
            old.ip.is_some() && !system.trial && running.systems[at.system].is_same_for_hooks(system);

        let is_up = items.table.local_state(at) == ItemState::Active || items.is_kept_outdated(base, at);
        self.replica.inquiries.inspects_host
            && is_plain_address
            && !is_exclusive
            && is_up
            && !self.adoption.redefinitions.proven.contains(&old.id)
    }

    pub(in crate::node::replica) fn inspect_redefinitions(&mut self, base: &mut LowerLayers, items: &Items) {
        let redefinitions = &mut self.adoption.redefinitions;
        if redefinitions.next_inspection.take_if(|due| *due <= base.cx.now).is_none() {
            return;
        }

        let kept: Vec<_> = items.kept_outdated(base).collect();
        if !kept.is_empty() {
            redefinitions.is_inspecting = true;
            let config = Arc::clone(&self.adoption.wanted);
            let purpose = Inspection::Redefinitions(Arc::clone(&config));
            // No address is probed: another server may have taken the new definition already.
            let inspection =
                HostInspection { config, items: kept, checks: Vec::new(), addresses: Vec::new() };
            self.replica.inquiries.inspect_host(&mut base.cx, inspection, purpose);
        }
    }

    pub(in crate::node::replica) fn on_redefinitions_inspected(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        inspected: &Arc<Config>,
        problems: Vec<HostProblem>,
    ) {
        let redefinitions = &mut self.adoption.redefinitions;
        redefinitions.is_inspecting = false;
        if !Arc::ptr_eq(inspected, &self.adoption.wanted) {
            redefinitions.next_inspection = Some(base.cx.now);
            return;
        }

        let fatal = problems.into_iter().filter(|problem| problem.is_fatal);
        let mut reasons: SortedMap<_, _> = fatal.map(|problem| (problem.item, problem.reason)).collect();
        let (broken, working): (BTreeSet<_>, BTreeSet<_>) =
            items.kept_outdated(base).partition(|at| reasons.contains_key(at));

        redefinitions.proven.extend(working.iter().map(|at| base.cx.item_id(*at)));
        redefinitions.next_inspection = (!broken.is_empty()).then(|| base.cx.now + INSPECTION_INTERVAL);
        items.keep_outdated(base, &broken);
        for at in broken {
            items.on_broken_redefinition(base, at, &reasons.remove(&at).unwrap_or_default());
        }
    }
}

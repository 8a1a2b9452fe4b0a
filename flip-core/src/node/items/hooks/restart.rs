//! Restarts an item that is here: on an operator's request, or because its group of resources has a
//! new definition. The request waits for the item's next step.

#[cfg(test)]
mod tests;

use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::io::HookAction;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::Restart;

impl Items {
    pub(crate) fn request_restart(
        &mut self,
        base: &LowerLayers,
        at: ItemRef,
        restart: Restart,
    ) -> Result<String, String> {
        let (name, me) = (&base.cx.config.item_at(at).name, &base.cx.config.my().id);
        if self.table.local_state(at) != ItemState::Active {
            return Err(format!("{name} is not active on {me}"));
        }
        // Without a quorum, the item could go down, but not come back.
        if !base.members.has_quorum {
            return Err(format!("{me} has no quorum, so it could not start {name} again"));
        }

        self.schedule_restart(at, restart);
        Ok(format!("restarting {name} on {me}"))
    }

    /// Returns whether a group of resources may take a new definition without being released.
    pub(crate) fn may_redefine_in_place(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        keeps_addresses: bool,
    ) -> bool {
        let is_up = match self.table.local_state(at) {
            ItemState::Active => true,
            // A running hook may be about to add the old addresses.
            ItemState::Acquiring => keeps_addresses,
            _ => false,
        };
        is_up && !self.table.outdated.contains(&base.cx.item_id(at))
    }

    /// Follows a change of the config, in which these items were redefined in place.
    pub(crate) fn on_redefined(&mut self, base: &mut LowerLayers, redefined: &[ItemId]) {
        for at in redefined.iter().filter_map(|id| base.cx.find_item(*id)) {
            let has_to_wait = base.leases.claims_ended_definition(&base.cx, at)
                || self.former.awaited_by(base.cx.item_id(at)).is_some();
            // The edit may be the remedy for a resource that keeps failing.
            let hooks = &mut self.table.item_mut(at).hooks;
            hooks.failures = 0;
            hooks.not_before = None;
            self.schedule_restart(at, if has_to_wait { Restart::StopObsolete } else { Restart::InPlace });
        }
        self.lift_bans_of_changed_items(base);
    }

    /// Lets the claims follow a config that has changed these definitions, where that stops nothing.
    pub(crate) fn on_definitions_changed(&mut self, base: &mut LowerLayers, changed: &[ItemId]) {
        for id in changed {
            let Some(at) = base.cx.find_item(*id) else { continue };
            if !base.leases.claims_ended_definition(&base.cx, at) || self.table.outdated.contains(id) {
                continue;
            }

            let item = self.table.item(at);
            match item.state {
                ItemState::Standby | ItemState::Failing => {
                    self.cancel_acquisition(base, at);
                    self.table.schedule(at);
                }
                ItemState::Acquiring | ItemState::Active if !item.hooks.has_obsolete_resources() => {
                    base.leases.claim_current_definition(&mut base.cx, at, false);
                }
                _ => {}
            }
        }
    }

    /// Calls the `alive` hook that only stops the resources which an edit has taken from a group.
    pub(crate) fn stop_obsolete_resources(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.table.item_mut(at).reason = Reason::Redefined;
        self.set_state(base, at, ItemState::Acquiring, Reason::Redefined);
        self.call_hook(base, at, HookAction::Alive, Reason::Removed);

        self.table.item_mut(at).hooks.is_stopping_obsolete = true;
        self.schedule_restart(at, Restart::InPlace);
    }

    /// Handles the success of that hook. The item stays `Acquiring` until the rest has started.
    pub(super) fn on_obsolete_resources_stopped(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let id = base.cx.item_id(at);
        let hooks = &mut self.table.item_mut(at).hooks;
        (hooks.failures, hooks.error) = (0, None);

        // A further edit may have come meanwhile.
        if !hooks.has_obsolete_resources() && !self.table.outdated.contains(&id) {
            base.leases.claim_current_definition(&mut base.cx, at, true);
        }
        // Servers that go by the reports take `Acquiring` for a stop that goes on.
        if self.former.awaited_by(id).is_some() {
            self.set_state(base, at, ItemState::Active, Reason::HookDone);
        }
    }

    pub(super) fn schedule_restart(&mut self, at: ItemRef, restart: Restart) {
        let pending = &mut self.table.item_mut(at).hooks.restart;
        *pending = Some(restart).max(*pending);
        self.table.schedule(at);
    }

    /// Begins the pending restart of an active item.
    pub(super) fn begin_restart(&mut self, base: &mut LowerLayers, at: ItemRef, restart: Restart) {
        if !base.leases.lease_allows_acquiring(&base.cx, &base.members, at, base.cx.now) {
            return base.retry_step_later(at);
        }

        // The service goes on as it is, instead of stopping for a start that has to wait.
        if self.copy_blocker(base, at, base.cx.now).is_some() {
            return self.wait_for_probes(base, at);
        }

        // A changed address is missing, which is no drift.
        self.table.item_mut(at).holding.missing = false;
        match restart {
            // The end of the wait schedules the next step.
            Restart::InPlace if self.former.awaited_by(base.cx.item_id(at)).is_some() => {}
            Restart::InPlace if base.leases.awaits_clearance(&base.cx, at) => {}
            Restart::InPlace => self.start_transition(base, at, HookAction::Alive, Reason::Redefined),
            Restart::StopObsolete => self.stop_obsolete_resources(base, at),
            Restart::Whole => self.start_transition(base, at, HookAction::Down, Reason::Redefined),
        }
    }
}

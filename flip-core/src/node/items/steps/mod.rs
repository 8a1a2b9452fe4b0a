//! The item loop, which reconciles the items on this server with what is demanded of them. The node
//! runs it (`Items::step_all`) at the end of every input.
//!
//! A *step* is one pass of an item's state machine: `demand.rs` says what is wanted, and
//! `actions.rs` acts on it, usually by starting a hook. `turns.rs` chooses the items for a step. A
//! *sweep* gives many items a step, and with many items it is spread over several inputs.
//!
//! When a hook ends, the newest decision counts. Items that may come up have their step before
//! those that may go down, so that a takeover loses no time.

mod actions;
mod demand;
pub(crate) mod next;
mod pending_changes;
mod sweeps;
mod turns;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::table::queue::HookPriority;

impl Items {
    /// Takes all steps that are due, publishes the facts that they change, and calls `post` hooks.
    /// A leaving node sends its leave message when it has released its items.
    pub(crate) fn step_all(&mut self, base: &mut LowerLayers) {
        // Placement may be put off (`Assignment::is_pending`) while more servers may be declared
        // down in a moment. But the first steps after the start need one.
        let is_starting = !self.table.is_startup_done;
        if self.assignment.is_pending() && is_starting {
            self.compute_placement(base);
        }
        // Whether any host has a copy of an item outside of flip is looked up once here, because
        // very many steps may follow.
        self.host.update_any_external_copy_known(base);
        self.table.queue.begin_turn(base.cx.now);

        // Steps change facts, and new facts may make more steps due.
        loop {
            if self.has_due_items(base) {
                // Without a quorum, the items that may be taken anyway are placed over the servers
                // that this node can reach.
                self.place_over_reachable(base);
                self.step_due_items(base);
                // The start is over once a sweep has ended while there was a quorum.
                self.table.is_startup_done |= base.members.has_quorum && self.table.queue.is_sweep_done();
            }
            self.publish_changed_facts(base);
            if !self.has_due_items(base) {
                break;
            }
        }

        self.handover_requests.send_handover_requests(base);
        self.schedule_next_batch(base);
        self.call_post_hooks(base);

        if base.members.leaving.is_some() && self.is_ready_to_leave(base) {
            base.members.start_leave(&mut base.cx);
        }
    }

    /// Takes the next step of an item: starts a hook, changes its state, or lets it wait.
    pub(crate) fn step(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let demand = self.try_step(base, at);
        if demand.is_some_and(|demand| self.is_at_rest(base, at, demand)) {
            self.table.unsettled.remove(&at);
        } else {
            self.table.unsettled.insert(at);
        }
    }

    /// Returns the demand on which the item has acted; none if it has to wait.
    fn try_step(&mut self, base: &mut LowerLayers, at: ItemRef) -> Option<ItemDemand> {
        // These two come first, because they also apply while a hook runs or the item pauses. The
        // first shortens the pause of a failed item that no other server can take. The second asks
        // the item's script periodically whether the item is still here.
        self.shorten_cool_down(base, at);
        self.observe_if_due(base, at);
        if self.table.item(at).hooks.running.is_some() {
            if let Some(deadline) = self.enforce_down_limit(base, at) {
                base.cx.timers.set_earlier(NodeTimer::Item(at), deadline);
            }
            return None;
        }

        // An `alive` hook that has asked to be called again later has paused the item. That pause
        // ends if the item no longer belongs here.
        self.cancel_deferred_alive(base, at);
        if let Some(end) = self.pause_end(base, at) {
            base.cx.timers.set_earlier(NodeTimer::Item(at), end);
            return None;
        }
        // A system runs only a few hooks at once (`parallel`). An item whose lease has ended cannot
        // wait.
        if !self.has_free_hook_slot(base, at.system) && !self.is_here_without_lease(base, at, base.cx.now) {
            let priority = HookPriority::of(self.table.item(at).state);
            self.table.queue.wait_for_slot(at, priority);
            return None;
        }
        // The wait is over. If the item does not start now, each check of its lease gives it a
        // step.
        if self.table.item(at).state == ItemState::Standby {
            base.leases.detach(base.cx.item_index.at(at));
        }

        // The demand depends on these.
        self.fitness.relax_if_harmful(base, &mut self.table, &self.assignment, at);
        self.update_ban_waiver(base, at);

        let demand = self.demand(base, at);
        // Each of these waits counts only the time for which its demand has lasted without a break.
        if let Some(item) = self.table.item_mut_if_allocated(at) {
            item.acquisition.stranded_since.take_if(|_| demand != ItemDemand::Stranded);
            item.holding.awaits_successor_since.take_if(|_| demand != ItemDemand::AwaitsSuccessor);
        }
        self.run_next_action(base, at, demand);
        Some(demand)
    }

    /// Returns the end of the pause before an item's next hook; none if it need not wait.
    fn pause_end(&self, base: &LowerLayers, at: ItemRef) -> Option<Time> {
        let item = self.table.item(at);
        let end = item.hooks.not_before.filter(|end| *end > base.cx.now)?;

        // When the lease has ended, the pause after a failed `alive` hook is over: what the hook
        // left half done has to go.
        let has_lost_lease = matches!(item.state, ItemState::Active | ItemState::Acquiring)
            && self.is_here_without_lease(base, at, base.cx.now);
        if has_lost_lease || self.leaves_last_server(base, at) { None } else { Some(end) }
    }

    /// Returns whether an item has to be released at once, because its lease has ended.
    pub(crate) fn is_here_without_lease(&self, base: &LowerLayers, at: ItemRef, now: Time) -> bool {
        let is_here = !matches!(self.table.item(at).state, ItemState::Standby | ItemState::Failing);
        is_here && base.needs_lease(at) && !base.may_hold(at, now)
    }
}

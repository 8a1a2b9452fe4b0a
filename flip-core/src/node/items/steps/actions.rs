//! Carries out the action that the decision table (`next.rs`) chooses for an item. `Items::step`
//! calls `Items::run_next_action` while no hook runs on the item.
//!
//! An action starts a hook, changes the item's state, or arranges a wait. A *stray* item is present
//! on this host although flip has not brought it up.

use crate::base::coverage::reached;
use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::io::HookAction;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::moves::acquisition::AcquireBlocker;
use crate::node::items::moves::duplicate_holders::DuplicateResolution;
use crate::node::items::steps::next::{NextStep, next};

impl Items {
    /// Carries out the action that [`next`] chooses for an item.
    pub(super) fn run_next_action(&mut self, base: &mut LowerLayers, at: ItemRef, demand: ItemDemand) {
        match next(self.situation(base, at), demand) {
            NextStep::NoChange => {}
            NextStep::CancelAcquisition => self.cancel_acquisition(base, at),
            NextStep::Run(action, reason) => {
                if matches!(demand, ItemDemand::Gone(_)) {
                    reached!("config: an item was removed");
                }
                self.start_transition(base, at, action, reason);
            }
            NextStep::RunForPlacement(action) => {
                let has_failed = self.table.item(at).hooks.failures > 0;
                let reason = match action {
                    _ if has_failed => Reason::HookFailed,
                    HookAction::Down => self.departure_cause(base, at),
                    HookAction::Alive | HookAction::Announce => {
                        self.arrival_cause(base, at, base.cx.config.me)
                    }
                };
                self.start_transition(base, at, action, reason);
            }
            NextStep::RetryDown => self.call_hook(base, at, HookAction::Down, Reason::HookFailed),
            NextStep::Become(to, reason) => {
                if to == ItemState::Failing {
                    self.cancel_acquisition(base, at);
                }
                self.set_state(base, at, to, reason);
            }
            NextStep::Recover => self.set_state(base, at, ItemState::Standby, self.recovery_cause(at)),
            NextStep::Acquire => self.acquire(base, at),
            NextStep::Inherit => self.acquire_if_inherited(base, at),
            NextStep::ClaimLease => base.leases.request_lease(&mut base.cx, at),
            NextStep::Keep => {
                self.table.item_mut(at).holding.assigned_elsewhere_since = None;
                self.announce_against_external_copy(base, at);
                self.keep(base, at);
            }
            NextStep::KeepUnannounced => self.keep_unannounced(base, at),
            NextStep::ProbeForOtherHolder => self.verify_sole_holder(base, at),
            NextStep::AwaitSuccessor => self.wait_for_successor(base, at),
            NextStep::HandOver => self.hand_over(base, at),
            NextStep::ShutDown => self.release_for_shutdown(base, at),
        }
    }

    /// Brings an item here that belongs here, or waits until its preconditions are met.
    fn acquire(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.item(at);
        if item.state == ItemState::Acquiring && item.hooks.has_obsolete_resources() {
            return self.stop_obsolete_resources(base, at);
        }

        if let Some(blocker) = self.acquire_blocker(base, at, base.cx.now) {
            // With these two blockers, the present holder runs another config and keeps the item,
            // perhaps for long. A stray copy on this host would be a duplicate for all that time,
            // so it is taken down.
            let is_kept = matches!(
                blocker,
                AcquireBlocker::KeptWithoutQuorum(_) | AcquireBlocker::KeptByOtherConfig(_)
            );
            if is_kept && self.table.item(at).drift.stray {
                return self.start_transition(base, at, HookAction::Down, Reason::Drift);
            }
            if base.needs_lease(at) && blocker != AcquireBlocker::Notify {
                // Only one server at a time can have the item's lease, so the present holder is
                // asked to release the item first.
                self.handover_requests.request_handover(base, &mut self.table, at);
            }
            return self.wait_to_acquire(base, at, blocker);
        }

        debug_assert!(
            base.leases.lease_allows_holding(&base.cx, at, base.cx.now),
            "R3: an item that needs a lease is not taken without one"
        );
        self.report_taken_anyway(base, at);

        let item = self.table.item(at);
        let reason = match item.state {
            // The `alive` hook has asked to be called again later (`flip.later`).
            ItemState::Acquiring if item.hooks.deferred_since.is_some() => item.reason,
            ItemState::Acquiring if item.hooks.restart.is_some() => Reason::Redefined,
            // No hook runs during a step. So if the item is still `Acquiring`, its last `alive`
            // hook has failed, and this call is a retry.
            ItemState::Acquiring => Reason::HookFailed,
            _ => self.arrival_cause(base, at, base.cx.config.me),
        };
        self.start_transition(base, at, HookAction::Alive, reason);
    }

    /// Handles an item that is assigned only to servers with another config, and that none of them
    /// has taken. After a delay, this server may take it in their place (`config_skew.rs`).
    fn acquire_if_inherited(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.try_inherit(base, at) {
            self.acquire(base, at);
        } else if self.table.item(at).drift.stray {
            self.start_transition(base, at, HookAction::Down, Reason::Drift);
        } else {
            self.cancel_acquisition(base, at);
        }
    }

    /// Releases an item that is assigned elsewhere, or keeps it until its successor is ready.
    fn hand_over(&mut self, base: &mut LowerLayers, at: ItemRef) {
        match self.release_blocker(base, at, base.cx.now) {
            None => self.start_transition(base, at, HookAction::Down, self.departure_cause(base, at)),
            Some(blocker) => {
                self.wait_to_release(base, at, blocker);
                self.keep(base, at);
            }
        }
    }

    /// Keeps an active item on this server, and repairs or announces it if necessary. The item is
    /// released instead if it was given up, or if another server holds it too and this server has
    /// to yield.
    fn keep(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.table.item(at).hooks.giving_up {
            return self.start_transition(base, at, HookAction::Down, Reason::HookFailed);
        }
        // A lease already guarantees that nobody else has the item.
        if base.needs_lease(at) {
            return self.repair_and_announce(base, at);
        }

        let is_assigned_here = self.assignment.is_assigned_here(base, at);
        if self.resolve_duplicate_holders(base, at) == DuplicateResolution::Yield {
            // A server yields an item that is assigned to it only to a holder with another config,
            // so the configs are the reason in that case too.
            let by_config = is_assigned_here || self.assignment.is_stranded_by_skew(base, at);
            let reason = if by_config { Reason::OtherConfig } else { self.departure_cause(base, at) };
            self.start_transition(base, at, HookAction::Down, reason);
        } else if !is_assigned_here && self.successor_announces_now(base, at) {
            // The item stays until the handover is complete, but must not draw clients back from
            // its successor.
            self.stop_announcing(base, at);
            self.repair(base, at);
        } else {
            self.repair_and_announce(base, at);
        }
    }

    fn repair_and_announce(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.repair(base, at);
        self.announce_if_due(base, at);
    }
}

//! The reconciliation loop of the items, such as addresses and jobs. The node runs it
//! (`Items::step_all`) at the end of every input.
//!
//! A *step* compares the state of one item on this server with what is demanded of the item, and
//! carries out the action that [`next`] chooses: it starts a hook (`alive` brings the item up,
//! `down` releases it), changes the state, or arranges a wait. Terms:
//!
//! - *Placement* computes which server should hold each item.
//! - A *sweep* gives every item a step. With many items, it is spread over several inputs.
//! - *Facts* are what a server publishes about itself, such as the items that it holds.
//! - A *stray* item is present on this host although flip has not brought it up.
//! - An item is *stranded* if placement assigns it only to servers that run another config.
//!
//! Three flags of the item table say how current the placement is:
//!
//! - `stale`: placement was never computed, or is deliberately put off because more servers may be
//!   declared down in a moment. A timer ends that delay.
//! - `placement_dirty`: this node's own state has changed in a way that affects placement.
//! - `placed`: the start is over, because a sweep has ended while there was a quorum.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{OnExit, SystemKind};
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::acquisition::TakeWait;
use crate::node::items::base::LowerLayers;
use crate::node::items::next::{ItemDemand, NextStep, next};
use crate::wire::message::facts_fit;

impl Items {
    /// Publishes the facts if they have changed. With many items or servers, that waits until one
    /// publication can have many changes.
    fn publish_changed_facts(&mut self, base: &mut LowerLayers) {
        if !self.table.facts_dirty {
            return;
        }
        let next = self.table.facts_published_at.map(|at| at + facts_interval(base));
        if let Some(next) = next.filter(|next| *next > base.cx.now) {
            return base.cx.timers.set_earlier(NodeTimer::PublishFacts, next);
        }

        self.table.facts_dirty = false;
        self.table.facts_published_at = Some(base.cx.now);
        self.publish_facts(base);

        // The other servers compute placement anew when they receive these facts, so this node does
        // too. If `stale` is set, a computation is scheduled already.
        if std::mem::take(&mut self.table.placement_dirty) && !self.table.stale {
            self.request_placement(base);
        }
    }

    /// Takes all steps that are due, publishes the facts that they change, and calls `post` hooks.
    /// A leaving node sends its leave message when it has released its items.
    pub(crate) fn step_all(&mut self, base: &mut LowerLayers) {
        // During the start, placement is not put off: the first steps need one.
        if self.table.stale && !self.table.placed {
            self.compute_placement(base);
        }
        self.update_host_item_relevance(base);
        self.table.queue.begin_turn(base.cx.now);

        // Steps change facts, and new facts may make more steps due.
        loop {
            if self.has_due_items(base) {
                self.place_over_reachable(base);
                self.step_due_items(base);
                self.schedule_inheritance(base);
                self.table.placed |= base.members.has_quorum && self.table.queue.is_sweep_done();
            }
            self.publish_changed_facts(base);
            if !self.has_due_items(base) {
                break;
            }
        }

        self.send_handover_requests(base);
        self.schedule_next_batch(base);
        self.call_post_hooks(base);

        if base.members.leaving.is_some() && self.is_ready_to_leave(base) {
            base.members.start_leave(&mut base.cx);
        }
    }

    /// Returns whether a leaving node is done with its items: no hook runs, and each item is
    /// released, is meant to stay on the host, or has a hook that failed `fall` times.
    fn is_ready_to_leave(&self, base: &LowerLayers) -> bool {
        if !self.table.hooks.is_empty() || !self.table.post_hooks.is_idle() {
            return false;
        }

        self.table.not_in_standby.iter().copied().all(|at| {
            let item = self.table.at(at);
            let hooks = &base.cx.config.systems[at.system].hooks;
            item.state == ItemState::Failing
                || hooks.on_exit == OnExit::Keep
                || self.outlives_node(base, at)
                || item.hooks.failures >= hooks.fall
        })
    }

    /// Takes the next step of an item: starts a hook, changes its state, or lets it wait.
    pub(crate) fn step(&mut self, base: &mut LowerLayers, at: ItemRef) {
        // These two come first, because they also apply while a hook runs or the item pauses.
        self.shorten_cool_down(base, at);
        self.monitor(base, at);
        if self.table.at(at).hooks.running.is_some() {
            return;
        }

        self.cancel_deferred_alive(base, at);
        if let Some(end) = self.pause_end(base, at) {
            base.cx.timers.set_earlier(NodeTimer::Item(at), end);
            return;
        }
        // A system runs only `parallel` hooks at once. An item whose lease has ended cannot wait.
        if !self.has_slot(base, at.system) && !self.is_urgent(base, at, base.cx.now) {
            let is_release = is_release_likely(self.table.at(at).state);
            self.table.queue.wait_for_slot(at, is_release);
            return;
        }

        // Some waits for health checks depend on whether another server can hold the item. They are
        // updated first, because the demand depends on them.
        if self.health.has_checks {
            self.end_hold_down(base, at);
            self.waive_inconclusive_checks(base, at);
            self.end_waiver(base, at);
            self.update_preflight_waiver(base, at);
        }

        let demand = self.demand(base, at);
        // The wait before a stranded item is inherited has to be unbroken.
        if demand != ItemDemand::Unclaimed
            && let Some(item) = self.table.touched_mut(at)
        {
            item.acquisition.stranded_since = None;
        }
        self.meet_demand(base, at, demand);
    }

    /// Returns the end of the pause before an item's next hook; none if it need not wait.
    fn pause_end(&self, base: &LowerLayers, at: ItemRef) -> Option<Time> {
        let item = self.table.at(at);
        let end = item.hooks.not_before.filter(|end| *end > base.cx.now)?;

        // When the lease has ended, the pause after a failed `alive` hook is over: what the hook
        // left half done has to go.
        let has_lost_lease = matches!(item.state, ItemState::Active | ItemState::Acquiring)
            && self.is_urgent(base, at, base.cx.now);
        if has_lost_lease { None } else { Some(end) }
    }

    /// Carries out the step that [`next`] chooses for an item.
    fn meet_demand(&mut self, base: &mut LowerLayers, at: ItemRef, demand: ItemDemand) {
        match next(self.situation(base, at), demand) {
            NextStep::Stay => {}
            NextStep::Forget => self.cancel_acquisition(base, at),
            NextStep::Run(action, reason) => {
                if matches!(demand, ItemDemand::Gone(_)) {
                    reached!("config: an item was removed");
                }
                self.start_transition(base, at, action, reason);
            }
            NextStep::Place(action) => {
                let has_failed = self.table.at(at).hooks.failures > 0;
                let reason = if has_failed { Reason::HookFailed } else { self.placement_reason(base, at) };
                self.start_transition(base, at, action, reason);
            }
            NextStep::RunAgain => self.call_hook(base, at, HookAction::Down, Reason::HookFailed),
            NextStep::Become(to, reason) => {
                if to == ItemState::Failing {
                    self.cancel_acquisition(base, at);
                }
                self.set_state(base, at, to, reason.unwrap_or_else(|| self.recovery_reason(base, at)));
            }
            NextStep::Take => self.take(base, at),
            NextStep::Inherit => {
                if self.try_inherit(base, at) {
                    self.take(base, at);
                } else if self.table.at(at).drift.stray {
                    self.start_transition(base, at, HookAction::Down, Reason::Drift);
                } else {
                    self.cancel_acquisition(base, at);
                }
            }
            NextStep::Claim => base.leases.request_lease(&mut base.cx, at),
            NextStep::Keep => {
                self.table.at_mut(at).holding.unwanted_since = None;
                self.keep(base, at);
            }
            NextStep::KeepSilent => self.keep_unannounced(base, at),
            NextStep::FindOut => self.verify_sole_holder(base, at),
            NextStep::HandOver => match self.release_wait(base, at, base.cx.now) {
                None => self.start_transition(base, at, HookAction::Down, self.placement_reason(base, at)),
                Some(wait) => {
                    self.wait_to_release(base, at, wait);
                    self.keep(base, at);
                }
            },
            NextStep::ShutDown => self.shut_down(base, at),
        }
    }

    /// Brings an item here that belongs here, or waits until its preconditions are met.
    fn take(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if let Some(wait) = self.take_wait(base, at, base.cx.now) {
            // With these two waits, the present holder runs another config and keeps the item,
            // perhaps for long. A stray copy on this host would be a duplicate for all that time,
            // so it is taken down.
            let is_kept = matches!(wait, TakeWait::Holder(_) | TakeWait::OtherConfig(_));
            if is_kept && self.table.at(at).drift.stray {
                return self.start_transition(base, at, HookAction::Down, Reason::Drift);
            }
            if base.needs_lease(at) {
                self.request_handover(base, at);
            }
            return self.wait_to_take(base, at, wait);
        }

        debug_assert!(
            base.leases.is_leased(&base.cx, at, base.cx.now),
            "R3: an item that needs a lease is not taken without one"
        );
        self.report_taken_anyway(base, at);

        let item = self.table.at(at);
        let reason = match item.state {
            // The `alive` hook has asked to be called again later (`flip.later`).
            ItemState::Acquiring if item.hooks.deferred_since.is_some() => item.reason,
            // No hook runs during a step. So if the item is still `Acquiring`, its last `alive`
            // hook has failed, and this call is a retry.
            ItemState::Acquiring => Reason::HookFailed,
            _ => self.placement_reason(base, at),
        };
        self.start_transition(base, at, HookAction::Alive, reason);
    }

    /// Keeps an active item on this server, and repairs or announces it if necessary. The item is
    /// released instead if it was given up (`exhausted`), or if another server holds it too and
    /// this server has to yield.
    fn keep(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if self.table.at(at).hooks.exhausted {
            return self.start_transition(base, at, HookAction::Down, Reason::HookFailed);
        }
        // A lease already guarantees that nobody else has the item.
        if base.needs_lease(at) {
            return self.maintain(base, at);
        }

        let wanted = self.assigned_holders(base, at).contains(&base.cx.config.me);
        if self.resolve_duplicate_holders(base, at) {
            // A server yields an item that is assigned to it only to a holder with another config,
            // so the configs are the reason in that case too.
            let by_config = wanted || self.is_stranded_by_skew(base, at);
            let reason = if by_config { Reason::OtherConfig } else { self.placement_reason(base, at) };
            self.start_transition(base, at, HookAction::Down, reason);
        } else if !wanted && self.is_successor_announced(base, at) {
            // The item stays until the handover is complete, but must not draw clients back from
            // its successor.
            self.stop_announcing(base, at);
            self.repair(base, at);
        } else {
            self.maintain(base, at);
        }
    }

    /// Releases an item because this node leaves. If a successor is about to take the item, the
    /// release waits until the successor holds it, for at most `HANDOVER_TIMEOUT`.
    fn shut_down(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let since = base.members.leaving.as_ref().map_or(base.cx.now, |leaving| leaving.since);
        let may_wait = self.item_state(at).0 == ItemState::Active
            && base.cx.now.since(since) < limits::HANDOVER_TIMEOUT
            && !base.needs_lease(at)
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && base.members.has_quorum
            && self.may_have_successor(base, at);
        if may_wait && let Some(wait) = self.release_wait(base, at, base.cx.now) {
            self.wait_to_release(base, at, wait);
            // The item stays for the wait, unless another server holds it too and this server has
            // to yield. In that case it is released below.
            if !self.resolve_duplicate_holders(base, at) {
                return self.stop_announcing(base, at);
            }
        }

        // The node stops trying after `fall` failures (see `is_ready_to_leave`). Earlier failures
        // of the `alive` hook must not use up the attempts of the `down` hook.
        self.table.at_mut(at).hooks.failures = 0;
        self.start_transition(base, at, HookAction::Down, Reason::Shutdown);
    }
}

/// Returns the shortest pause between two publications of facts.
fn facts_interval(base: &LowerLayers) -> Duration {
    let items = base.cx.item_index.len();
    let for_servers = base.members.broadcast_interval(&base.cx);
    if facts_fit(items) {
        return for_servers;
    }

    // The list of items may not fit into a datagram. Publishing it is also costly for a receiver of
    // an older release, which then takes a step of every item.
    let for_items = limits::PER_ITEM_FACTS_INTERVAL * u32::try_from(items).unwrap_or(u32::MAX);
    limits::MIN_LONG_FACTS_INTERVAL.max(for_items).max(for_servers)
}

/// Returns whether the next step of an item in this state is more likely to take it down.
pub(crate) const fn is_release_likely(state: ItemState) -> bool {
    match state {
        ItemState::Standby | ItemState::Acquiring | ItemState::Failing => false,
        ItemState::Active | ItemState::Releasing | ItemState::Unclean => true,
    }
}

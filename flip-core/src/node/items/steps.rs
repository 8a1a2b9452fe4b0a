//! The steps of the items. Each one brings what is here closer to what is wanted here.

use crate::base::coverage::reached;
use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::config::{Isolated, OnExit, SystemKind};
use crate::io::HookAction;
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::node::items::next::{Demand, NextStep, next};
use crate::node::items::taking::TakeWait;

impl Items {
    /// Returns whether changed facts may be stated now. Facts that fit into a datagram are stated
    /// at once. Longer ones are fetched over TCP, so they wait until they can contain many changes.
    pub(crate) fn may_state(&mut self, base: &mut Base) -> bool {
        let items = base.cx.row.len();
        // Every server that hears them takes a step of each item.
        let pause = limits::FACTS_PAUSE * u32::try_from(items).unwrap_or(u32::MAX);
        let next = self.table.stated.map(|at| at + limits::LONG_FACTS_PAUSE.max(pause));
        match next {
            Some(next) if next > base.cx.now && !crate::wire::message::facts_fit(items) => {
                base.cx.timers.set_earlier(Timer::State, next);
                false
            }
            _ => true,
        }
    }

    /// Takes all steps that are due, states the facts that they change, and calls `post` hooks. A
    /// leaving node says goodbye when it has released its items.
    pub(crate) fn step_all(&mut self, base: &mut Base) {
        if self.table.stale && !self.table.placed {
            self.compute_placement(base);
        }
        self.look_at_hosts(base);
        while self.has_due_items(base) {
            self.place_in_reach(base);
            self.step_due_items(base);
            self.table.placed |= base.members.has_quorum && self.table.queue.has_looked();
            if self.table.unstated && self.may_state(base) {
                self.table.unstated = false;
                self.table.stated = Some(base.cx.now);
                self.state_facts(base);
                // This node places `Failing` items elsewhere, as do all that hear its facts.
                if std::mem::take(&mut self.table.misplaced) && !self.table.stale {
                    self.compute_placement(base);
                }
            }
        }
        self.plan_next_steps(base);
        self.call_post_hooks(base);
        if base.members.leaving.is_some() && self.table.hooks.is_empty() && self.table.posts.is_silent() {
            let released = self.table.refs().all(|at| {
                let item = self.table.at(at);
                let hooks = &base.cx.config.systems[at.system].hooks;
                matches!(item.state, ItemState::Standby | ItemState::Failing)
                    || hooks.on_exit == OnExit::Keep
                    || self.outlives_node(base, at)
                    || item.hooks.failures >= hooks.fall
            });
            if released {
                base.members.begin_goodbye(&mut base.cx);
            }
        }
    }

    /// Takes the next step of an item: starts a hook, changes its state, or lets it wait.
    pub(crate) fn step(&mut self, base: &mut Base, at: ItemRef) {
        self.shorten_pause(base, at);
        let item = self.table.at(at);
        if item.hooks.running.is_some() {
            return;
        }
        let (state, failures) = (item.state, item.hooks.failures);
        // When the lease has ended, the pause after a failed `alive` hook is over: what the hook
        // left half done has to go.
        let unheld = || {
            matches!(state, ItemState::Active | ItemState::Acquiring) && self.is_urgent(base, at, base.cx.now)
        };
        if let Some(end) = item.hooks.not_before.filter(|end| *end > base.cx.now && !unheld()) {
            return base.cx.timers.set_earlier(Timer::Item(at), end);
        }
        if !self.has_slot(base, at.system) && !self.is_urgent(base, at, base.cx.now) {
            self.table.queue.wait(at, lets_go(state));
            return;
        }
        if self.health.any() {
            self.end_damping(base, at);
            self.go_without_waiting(base, at);
        }
        let demand = self.demand(base, at);
        if demand != Demand::Unclaimed {
            *self.table.left_out(at) = None;
        }
        match next(self.situation(base, at), demand) {
            NextStep::Stay => {}
            NextStep::Forget => self.forget_wish(base, at),
            NextStep::Run(action, reason) => {
                if matches!(demand, Demand::Gone(_)) {
                    reached!("adopt: an item goes");
                }
                self.start(base, at, action, reason);
            }
            NextStep::Place(action) => {
                let reason = if failures > 0 { Reason::HookFailed } else { self.why(base, at) };
                self.start(base, at, action, reason);
            }
            NextStep::RunAgain => self.call(base, at, HookAction::Down, Reason::HookFailed),
            NextStep::Become(to, reason) => {
                if to == ItemState::Failing {
                    self.forget_wish(base, at);
                }
                self.change(base, at, to, reason.unwrap_or_else(|| self.recovery(base, at)));
            }
            NextStep::Take => self.take(base, at),
            NextStep::Inherit if self.inherits(base, at) => self.take(base, at),
            NextStep::Inherit if self.table.at(at).found.stray => {
                self.start(base, at, HookAction::Down, Reason::Drift);
            }
            NextStep::Inherit => self.forget_wish(base, at),
            NextStep::Claim => base.leases.want_lease(&mut base.cx, at),
            NextStep::Keep => {
                self.table.at_mut(at).here.unwanted = None;
                self.keep(base, at);
            }
            NextStep::KeepSilent => self.keep_silent(base, at),
            NextStep::FindOut => self.find_out(base, at),
            NextStep::HandOver => match self.release_wait(base, at, base.cx.now) {
                None => self.start(base, at, HookAction::Down, self.why(base, at)),
                Some(wait) => {
                    self.wait_to_release(base, at, wait);
                    self.keep(base, at);
                }
            },
            NextStep::ShutDown => self.shut_down(base, at),
        }
    }

    /// Brings an item here that belongs here, or waits for what speaks against that.
    fn take(&mut self, base: &mut Base, at: ItemRef) {
        if let Some(wait) = self.take_wait(base, at, base.cx.now) {
            let is_kept = matches!(wait, TakeWait::Holder(_) | TakeWait::OtherConfig(_));
            if is_kept && self.table.at(at).found.stray {
                return self.start(base, at, HookAction::Down, Reason::Drift);
            }
            return self.wait_to_take(base, at, wait);
        }
        self.report_taken_anyway(base, at);
        let retried = self.item_state(at).0 == ItemState::Acquiring;
        let reason = if retried { Reason::HookFailed } else { self.why(base, at) };
        self.start(base, at, HookAction::Alive, reason);
    }

    /// Keeps an item here, unless another server has it too and this one has to let go.
    fn keep(&mut self, base: &mut Base, at: ItemRef) {
        let wanted = self.holders_now(base, at).contains(&base.cx.config.me);
        if base.cx.isolated(at) == Isolated::Drop {
            return self.stay(base, at);
        }
        if self.settle_rivalry(base, at) {
            let by_config = wanted || self.is_left_out(base, at);
            let reason = if by_config { Reason::OtherConfig } else { self.why(base, at) };
            self.start(base, at, HookAction::Down, reason);
        } else if !wanted && self.is_successor_announced(base, at) {
            self.stop_announcing(base, at);
            self.repair(base, at);
        } else {
            self.stay(base, at);
        }
    }

    /// Releases an item because this node leaves. If a server is about to take the item, it stays
    /// until that one has it, but not for long.
    fn shut_down(&mut self, base: &mut Base, at: ItemRef) {
        let since = base.members.leaving.as_ref().map_or(base.cx.now, |leaving| leaving.since);
        let may_wait = self.item_state(at).0 == ItemState::Active
            && base.cx.now.since(since) < limits::HANDOVER
            && base.cx.isolated(at) != Isolated::Drop
            && base.cx.config.systems[at.system].kind == SystemKind::Shard
            && base.members.has_quorum
            && self.may_have_successor(base, at);
        if may_wait && let Some(wait) = self.release_wait(base, at, base.cx.now) {
            self.wait_to_release(base, at, wait);
            if !self.settle_rivalry(base, at) {
                return self.stop_announcing(base, at);
            }
        }
        self.table.at_mut(at).hooks.failures = 0;
        self.start(base, at, HookAction::Down, Reason::Shutdown);
    }
}

/// Returns whether the next step of an item in this state is more likely to take it down.
pub(crate) const fn lets_go(state: ItemState) -> bool {
    match state {
        ItemState::Standby | ItemState::Acquiring | ItemState::Failing => false,
        ItemState::Active | ItemState::Releasing | ItemState::Unclean => true,
    }
}

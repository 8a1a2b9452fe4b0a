//! Gives up an item that keeps failing on this server, so that another server takes it.
//!
//! ```text
//!  Active ──▶ `giving_up` is set ──▶ `down` hook ──▶ Failing ──── cool-down ────▶ Standby
//! ```
//!
//! The *cool-down* is the time for which the item stays `Failing`. A service stays so for
//! longer (`bans`). The usual reasons to give an
//! item up are these:
//!
//! - The item's hooks have failed (`hooks`).
//! - Its *handler*, the task that a program which embeds flip runs for the item, resigns.
//! - The command that `flip run` runs for the item keeps failing.
//!
//! An item without a lease does not wait for its `down` hook, which may fail for the same reason.
//! This server counts as unfit for it meanwhile, so another one takes it at once.
//!
//! `give_up_count` says how many times in a row the item has become `Failing` here. The row ends if
//! `FLAP_WINDOW` passes after a cool-down without a further failure. The cool-down doubles with
//! each time, because the only way to test a server is to give it the item, which interrupts the
//! service. So does the shortened cool-down of an item that no other server can take.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::{RUN_HANDLERS, SystemKind};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::table::ItemTable;
use crate::node::items::table::local_item::CommandFailures;

/// The most times that the cool-down doubles for an item that keeps failing here.
const MAX_COOL_DOWN_DOUBLINGS: u32 = 4;

impl FitnessTracker {
    /// Follows the start of the `down` hook of an item that is given up.
    pub(crate) fn on_giving_up(&mut self, base: &LowerLayers, table: &mut ItemTable, at: ItemRef) {
        let item = table.item(at);
        // A foreign host that uses the address says nothing against this server.
        let has_successor =
            base.cx.config.systems[at.system].kind == SystemKind::Shard && item.reason != Reason::Conflict;
        if has_successor && !base.needs_lease(at) && !self.given_up.contains_key(&at) {
            self.given_up.insert(at, item.hooks.error.clone().unwrap_or_default());
            table.own_change_affects_placement = true;
        }
    }

    /// Follows the end of an item's release.
    pub(crate) fn on_released(&mut self, table: &mut ItemTable, at: ItemRef) {
        table.own_change_affects_placement |= self.given_up.remove(&at).is_some();
    }

    /// Returns the error of a hook for the status. That of `down` must not hide why the item goes.
    pub(crate) fn describe_hook_error(&self, at: ItemRef, error: &str) -> String {
        self.given_up
            .get(&at)
            .map_or_else(|| error.to_owned(), |why| format!("{why}; `down` fails too: {error}"))
    }
}

impl Items {
    /// Gives up an item at its handler's wish. That is no failure, so the cool-down is the shortest
    /// one.
    pub(crate) fn on_resigned(&mut self, at: ItemRef) {
        let item = self.table.item_mut(at);
        // A handler can also resign while its item is `Acquiring`: in the pause after a failure
        // during its warm-up.
        if !matches!(item.state, ItemState::Acquiring | ItemState::Active) {
            return;
        }

        item.hooks.error = Some("the handler has resigned".into());
        item.hooks.giving_up = true;
        item.hooks.has_resigned = true;
        item.hooks.give_up_count = 0;
        self.table.schedule(at);
    }

    /// Handles a command of `flip run` that has failed right after its start. That counts only for
    /// a *job*, an item that exists to decide where the command runs. An address stays, because its
    /// clients do not depend on the command.
    pub(crate) fn on_command_failed(&mut self, base: &LowerLayers, at: ItemRef, why: String, now: Time) {
        if base.cx.config.systems[at.system].alive == RUN_HANDLERS.0 {
            self.on_task_failed(base, at, why, now);
        }
    }

    /// Counts a failure of the work that an item stands for, and gives the item up when the count
    /// reaches `fall`. The count begins anew after `DRIFT_WINDOW` without a failure.
    pub(crate) fn on_task_failed(&mut self, base: &LowerLayers, at: ItemRef, why: String, now: Time) {
        let fall = self.fitness.max_failures(base, at);
        let item = self.table.item_mut(at);
        let recent = item
            .hooks
            .command_failures
            .take()
            .filter(|failures| now.since(failures.last_at) < limits::DRIFT_WINDOW);

        let failures = recent.map_or(0, |failures| failures.count) + 1;
        if failures < fall {
            item.hooks.command_failures = Some(CommandFailures { count: failures, last_at: now });
        } else if item.state == ItemState::Active {
            item.hooks.error = Some(why);
            item.hooks.giving_up = true;
            self.table.schedule(at);
        }
    }

    /// Makes an item `Failing` that was given up here, once its `down` hook has succeeded. The item
    /// goes elsewhere for a while.
    pub(crate) fn enter_failing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        self.set_state(base, at, ItemState::Failing, Reason::HookFailed);
        self.fitness.schedule_probation_check(base);

        // A foreign host that uses the address says nothing against this server.
        let item = self.table.item(at);
        if item.reason != Reason::Conflict {
            self.table.bans.impose(&mut base.cx, at, item.hooks.error.clone().unwrap_or_default());
        }

        let now = base.cx.now;
        let trial_cool_down = self.fitness.trial_cool_down(base, &self.table, at);
        let hooks = &mut self.table.item_mut(at).hooks;
        let is_relapse = hooks.cool_down_end.is_some_and(|end| now.since(end) < limits::FLAP_WINDOW);
        let earlier = if is_relapse { hooks.give_up_count } else { 0 };
        hooks.give_up_count = earlier.saturating_add(1);

        let cool_down = base.cx.config.systems[at.system].hooks.cool_down;
        let pause = trial_cool_down.unwrap_or(cool_down * 2u32.pow(earlier.min(MAX_COOL_DOWN_DOUBLINGS)));
        hooks.cool_down_end = Some(now + pause);
        self.delay_next_hook(base, at, pause);
    }

    /// Shortens the cool-down of a `Failing` item if placement finds no other server for it. The
    /// cool-down is meant to leave the item to another server. Without one, this server tries again
    /// soon, and each time a little later.
    pub(crate) fn shorten_cool_down(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.item(at);
        // After a conflict, the foreign host may still have the address.
        if item.state != ItemState::Failing || item.reason == Reason::Conflict {
            return;
        }

        let Some(not_before) = item.hooks.not_before else { return };
        let pause =
            limits::SOLE_CANDIDATE_BACKOFF * 2u32.pow(item.hooks.give_up_count.saturating_sub(1).min(12));
        let until = item.since + pause.min(base.cx.config.systems[at.system].hooks.cool_down);

        let may_take = self.may_be_taken(base, at);
        // `not_before` is the present end of the cool-down. It stays if it is earlier anyway, if
        // the lack of a quorum forbids taking the item, or if placement has found a server for it.
        if until >= not_before || !may_take || !self.assignment.assigned_holders(base, at).is_empty() {
            return;
        }

        self.table.item_mut(at).hooks.not_before = Some(until);
        base.cx.timers.set_earlier(NodeTimer::Item(at), until);
    }
}

#[cfg(test)]
mod tests {
    use crate::base::event::{ItemState, Reason};
    use crate::config::IsolationPolicy;
    use crate::interface::Input;
    use crate::io::HookAction;
    use crate::testing::cluster::{ITEM, SECOND, TestCluster};

    /// Returns a cluster a minute after the holder's service has died so that both hooks fail.
    fn with_dead_service(isolated: IsolationPolicy) -> TestCluster {
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].items.edit(0).checks.clear();
            config.systems[0].items.edit(0).policy.isolated = isolated;
        });
        cluster.run_until(|cluster| cluster.holders() == [0]);

        cluster.broken_assumption = Some("the down hook fails");
        (cluster.effects.broken, cluster.effects.is_down_broken) = (Some(0), true);
        cluster.feed(0, Input::Observed { item: ITEM, present: false });
        cluster.run(60 * SECOND);
        cluster
    }

    #[test]
    fn an_item_without_a_lease_does_not_wait_for_a_down_hook_that_fails() {
        let mut cluster = with_dead_service(IsolationPolicy::Keep);
        assert_eq!(cluster.holders(), [1]);
        let start = cluster.effects.hooks.iter().find(|(at, ..)| *at == 1).expect("b has started it");
        assert_eq!((start.1, start.3), (HookAction::Alive, Reason::HookFailed));

        // The cool-down begins only when the next try of `down` has succeeded.
        cluster.effects.broken = None;
        cluster.run(crate::base::limits::MAX_HOOK_BACKOFF);
        cluster.run_until(|cluster| cluster.state(0) == ItemState::Active);
    }

    #[test]
    fn an_item_with_a_lease_waits_for_it() {
        let cluster = with_dead_service(IsolationPolicy::Drop);
        assert_eq!(cluster.states(), [ItemState::Unclean, ItemState::Standby, ItemState::Standby]);
    }
}

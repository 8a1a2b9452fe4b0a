//! Delays a failback while the item's `notify` program runs on the server to which it returns.
//!
//! `notify` is a program of the operator, which the driver runs when an item changes its state.
//! After a release, it may still be turning the service into a replica. That says nothing against
//! the server, so placement does not know of it, and no other kind of move waits.

use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::table::ItemTable;

/// The items whose `notify` program is running here, each with the time at which it times out.
#[derive(Debug, Default)]
pub(super) struct NotifyRuns(SortedMap<ItemRef, Time>);

impl NotifyRuns {
    pub(super) fn reindex(&mut self, to: &IndexMap) {
        to.map_of_items(&mut self.0);
    }

    pub(super) fn items(&self) -> impl Iterator<Item = ItemRef> {
        self.0.keys().copied()
    }

    pub(super) fn is_running(&self, at: ItemRef) -> bool {
        self.0.contains_key(&at)
    }
}

impl FitnessTracker {
    /// Notes that the program of an item in standby runs, for at most the timeout of a hook.
    pub(crate) fn begin_notify_wait(&mut self, base: &mut LowerLayers, table: &mut ItemTable, at: ItemRef) {
        let system = &base.cx.config.systems[at.system];
        // In a trial, another failover tool manages the items, and flip only observes them.
        let has_notify = system.items[at.item].notify.is_some() && !system.trial;
        if !has_notify || table.local_state(at) != ItemState::Standby {
            return;
        }

        let deadline = base.cx.now + system.hook_timeout(&base.cx.config.timing);
        base.cx.timers.set_earlier(NodeTimer::NotifyTimeout, deadline);
        table.facts_dirty |= self.notify.0.insert(at, deadline).is_none();
    }

    pub(crate) fn end_notify_wait(&mut self, table: &mut ItemTable, at: ItemRef) {
        if self.notify.0.remove(&at).is_some() {
            table.facts_dirty = true;
            table.schedule(at);
        }
    }

    /// Stops waiting for the programs that have timed out.
    pub(crate) fn expire_notify_waits(&mut self, base: &mut LowerLayers, table: &mut ItemTable) {
        let expired = self.notify.0.iter().filter(|(_, deadline)| **deadline <= base.cx.now);
        for at in Vec::from_iter(expired.map(|(at, _)| *at)) {
            self.end_notify_wait(table, at);
        }
        base.cx.timers.set_or_cancel(NodeTimer::NotifyTimeout, self.notify.0.values().min().copied());
    }
}

impl Items {
    /// Returns whether the move of an item from `holder` to `successor` waits for the program.
    pub(crate) fn awaits_notify(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        holder: usize,
        successor: usize,
    ) -> bool {
        let is_running = if successor == base.cx.config.me {
            self.fitness.notify.is_running(at)
        } else {
            base.gossip.fitness_report(&base.members, successor).is_some_and(|report| report.runs_notify(at))
        };
        is_running
            && base.members.has_quorum
            && self.reason_to_leave(base, at, base.cx.hash_of(holder)) == Reason::Failback
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::base::event::ItemState;
    use crate::config::{Config, Executable, IsolationPolicy, WhenAllFail};
    use crate::interface::Input;
    use crate::report::why::WaitReason;
    use crate::testing::cluster::{CheckAnswer, ITEM, MS, SECOND, TestCluster};

    fn started(change: fn(&mut Config)) -> TestCluster {
        let mut cluster = TestCluster::fixed_config("abc", |config| {
            let program = Executable { path: "/notify".to_owned(), args: Vec::new() };
            config.systems[0].items.edit(0).notify = Some(Arc::new(program));
            config.timing.mature = SECOND;
            config.timing.hook_timeout = 20 * SECOND;
            change(config);
        });
        cluster.run(8 * SECOND);
        assert_eq!(cluster.holders(), [0]);
        cluster
    }

    fn set_running(cluster: &mut TestCluster, at: usize, runs: bool) {
        let item = cluster[at].parts.base.cx.item_id(ITEM);
        cluster.feed(at, Input::Preparing { item, runs });
    }

    fn set_link(cluster: &mut TestCluster, at: usize, trouble: Option<&str>) {
        cluster.feed(at, Input::Usable { item: ITEM, trouble: trouble.map(str::to_owned) });
    }

    /// A database that becomes a replica of the new holder must not get the clients back before.
    #[test]
    fn only_a_failback_waits_for_the_program_and_only_until_its_timeout() {
        let kinds: [fn(&mut Config); 2] =
            [|_| {}, |config| config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop];
        for (kind, exits) in kinds.into_iter().flat_map(|kind| [(kind, true), (kind, false)]) {
            let mut cluster = started(kind);
            (1..3).for_each(|at| set_running(&mut cluster, at, true));
            set_link(&mut cluster, 0, Some("eth0 has no carrier"));
            cluster.run(SECOND);
            assert_eq!(cluster.holders(), [1]);

            set_link(&mut cluster, 0, None);
            cluster.run(10 * SECOND);
            assert_eq!(cluster.holders(), [1]);
            let why = cluster[2].explain("0", cluster.now).unwrap();
            assert!(why.waits.contains(&WaitReason::Notify { server: "a".into() }), "{why:?}");

            if exits {
                set_running(&mut cluster, 0, false);
            }
            cluster.run(if exits { MS(500) } else { 11 * SECOND });
            assert_eq!(cluster.holders(), [0]);
        }
    }

    #[test]
    fn a_running_program_is_no_failed_check() {
        let mut cluster = started(|config| {
            let item = &mut *config.systems[0].items.edit(0);
            item.checks.extend_from_within(..1);
            item.policy.when_all_fail = WhenAllFail::Keep;
        });
        cluster.effects.check_answers.fill(CheckAnswer::FirstFails);
        cluster.run(6 * SECOND);
        assert_eq!(cluster.states(), [ItemState::Active, ItemState::Failing, ItemState::Failing]);

        cluster.effects.check_answers[0] = CheckAnswer::Sick;
        cluster.run(6 * SECOND);
        assert_eq!(cluster.holders(), [1]);
    }
}

//! Decides which version of a system gets holders while one system replaces another, as in a
//! rolling update that changes the number of shards. A version's *members* are the live servers
//! that take part in it. This node takes no item of a system that waits for another version.
//!
//! The version that has holders keeps them as long as it has members. If no version has holders,
//! the earliest one that has members begins. So a rolling update switches when its last old member
//! leaves, and so does a rollback. A member on which all items have long been failing does not
//! count: its entry may be that of an earlier process, which a full disk keeps it from replacing.
//!
//! Nodes may disagree for a moment. That is safe, because a voter grants leases for only one
//! version at a time.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// How long a later version waits for a member that fails all items of an earlier one. A process
/// fails them for a moment after its start, until it has declared its systems.
const FAILING_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

impl Items {
    /// Finds the systems that wait for another version, and looks again later if any might.
    pub(crate) fn choose_versions(&mut self, base: &mut LowerLayers) {
        let mut waiting = BTreeSet::new();
        let mut has_versions = false;
        for system in base.cx.config.versioned_systems() {
            let other_versions = base.cx.config.other_versions(system);
            has_versions |= !other_versions.is_empty();
            if !other_versions.is_empty()
                && members_of(base, system).next().is_some()
                && self.must_wait_for_other_version(base, system, &other_versions)
            {
                waiting.insert(system);
            }
        }

        if waiting != self.assignment.waiting_versions {
            self.assignment.waiting_versions = waiting;
            self.table.schedule_all();
            // The readiness of a program that embeds flip depends on this, so it counts as a
            // change.
            base.gossip.revision += 1;
        }

        let next = base.cx.now + base.cx.config.timing.probe_interval;
        base.cx.timers.set_or_cancel(NodeTimer::Versions, has_versions.then_some(next));
    }

    fn must_wait_for_other_version(
        &self,
        base: &LowerLayers,
        system: usize,
        other_versions: &[usize],
    ) -> bool {
        if self.has_holders(base, system) {
            return false;
        }

        let earlier = base.cx.config.earlier_versions(system);
        other_versions.iter().any(|other| self.has_holders(base, *other))
            || earlier.iter().any(|earlier| self.may_get_holders(base, *earlier))
    }

    fn may_get_holders(&self, base: &LowerLayers, system: usize) -> bool {
        let item_count = base.cx.config.systems[system].items.len();
        let fails_all = |server: usize| {
            item_count > 0
                && (0..item_count).all(|item| self.has_long_failed(base, server, ItemRef { system, item }))
        };
        members_of(base, system).any(|server| !fails_all(server))
    }

    fn has_long_failed(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let state = if server == cx.config.me {
            Some(self.table.item_state(at))
        } else {
            gossip.published_state(members, server, cx.item_id(at))
        };
        state.is_some_and(|(state, since)| {
            state == ItemState::Failing && cx.now.since(since) >= FAILING_MEMBER_TIMEOUT
        })
    }

    fn has_holders(&self, base: &LowerLayers, system: usize) -> bool {
        let LowerLayers { cx, members, gossip, .. } = base;
        let mut own = self.table.not_in_standby.iter().filter(|at| at.system == system);
        if own.any(|at| is_held(self.table.local_state(*at))) {
            return true;
        }

        cx.config.systems[system].items.iter().any(|item| {
            let reporters = gossip.other_reporters(cx, item.id).filter(|server| members.view.is_up(*server));
            let mut states = reporters.filter_map(|server| gossip.published_state(members, server, item.id));
            states.any(|(state, _)| is_held(state))
        })
    }
}

const fn is_held(state: ItemState) -> bool {
    matches!(state, ItemState::Acquiring | ItemState::Active | ItemState::Releasing)
}

fn members_of(base: &LowerLayers, system: usize) -> impl Iterator<Item = usize> {
    (0..base.cx.config.servers.len()).filter(move |server| {
        base.cx.config.takes_part(*server, system) && base.members.view.is_live(*server)
    })
}

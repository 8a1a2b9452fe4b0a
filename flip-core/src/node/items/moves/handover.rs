//! Planned moves, on the side of the present holder. The *successor* is the server to which the
//! item is now assigned. There are two orders:
//!
//! - Make before break, for most items: the holder keeps the item until the successor reports that
//!   it holds the item too.
//! - Break before make, for items that must never be on two servers: those with a lease. The holder
//!   releases the item as soon as a successor is ready.
//!
//! For an item that is active here and assigned elsewhere, each step asks `Items::release_blocker`.
//! It then releases the item, or calls `Items::wait_to_release`.
//!
//! An item is *stranded* if it is assigned only to servers that run another config. After a stall,
//! this node's knowledge may be outdated.

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::assignment::Assignment;
use crate::node::items::base::LowerLayers;
use crate::node::items::moves::handover_requests::HandoverRequestStatus;
use crate::placement;

/// Why a holder does not yet release an item that is assigned elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseBlocker {
    /// There is no quorum, or no successor that could take it.
    NoQuorumOrSuccessor,
    /// No successor reports yet that it has the item.
    SuccessorNotActive,
    /// The successor has not asked for the item yet.
    NoHandoverRequest,
    /// The item fails back, and its `notify` program is still running on the successor.
    Notify,
    /// This successor has not answered since the last stall.
    SuccessorPong(usize),
    /// All successors run another config.
    SuccessorsRunOtherConfig,
    /// These successors have not advertised their config.
    UnknownSuccessorConfigs(Vec<usize>),
    /// The voters have changed, and grant no successor a lease yet.
    VoterSetChange { until: Time },
    /// Some clients may not have heard of the successor yet.
    LingerForClients { until: Time },
}

/// A successor that reports the item as active. The earliest one sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ConfirmedSuccessor {
    active_since: Time,
    server: usize,
}

impl Items {
    /// Returns why this node may not yet release an item that is assigned elsewhere; none if it may
    /// release the item now. A replicated item needs no successor.
    pub(crate) fn release_blocker(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<ReleaseBlocker> {
        let spec = &base.cx.config.systems[at.system];
        let mut successors = self.assignment.assigned_holders(base, at).iter();
        if spec.kind == SystemKind::Replicate || self.yields_to_anti_affinity(base, at) {
            None
        } else if successors.any(|successor| self.awaits_notify(base, at, base.cx.config.me, *successor)) {
            Some(ReleaseBlocker::Notify)
        } else if base.needs_lease(at) {
            self.leased_release_blocker(base, at, now)
        } else {
            self.make_before_break_blocker(base, at, now)
        }
    }

    /// Returns the blocker of an item that needs a lease. It is released before its successor takes
    /// it, but only if the successor is ready and can get the lease now.
    fn leased_release_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<ReleaseBlocker> {
        let has_successor = base.members.has_quorum
            && self.assignment.has_successor_up(base, at)
            && self.fitness.has_fit_successor(base, &self.assignment, at);
        if !has_successor {
            return Some(ReleaseBlocker::NoQuorumOrSuccessor);
        }

        // The successor's request proves that it is claiming the lease, so the item will not be
        // left without a holder. No request is awaited if this node must release all its items.
        let successor_blocker = match self.handover_request_status(base, at, now) {
            HandoverRequestStatus::Received => None,
            HandoverRequestStatus::Awaited => {
                self.successor_config_blocker(base, at).or(Some(ReleaseBlocker::NoHandoverRequest))
            }
            HandoverRequestStatus::NotAwaited => self.successor_config_blocker(base, at),
        };
        if successor_blocker.is_some() {
            return successor_blocker;
        }

        let until = base.leases.no_new_grants_until();
        (now < until).then_some(ReleaseBlocker::VoterSetChange { until })
    }

    /// Any other item stays until a successor reports that it holds it, and a moment longer, to
    /// answer clients that have not heard of the successor yet.
    fn make_before_break_blocker(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<ReleaseBlocker> {
        let Some(ConfirmedSuccessor { active_since, server: successor }) = self.confirmed_successor(base, at)
        else {
            return Some(ReleaseBlocker::SuccessorNotActive);
        };
        // After a stall, the successor's report may be outdated, so the successor has to answer a
        // ping first.
        //
        // A successor that does not answer this node at all is exempt. `confirmed_successor` has
        // accepted it only because other voters report that they hear it. A stall discards such
        // reports, so the present ones are newer than the stall.
        if base.members.is_responsive(successor) && !base.members.answers_since_stall(successor) {
            return Some(ReleaseBlocker::SuccessorPong(successor));
        }

        // The wait begins no earlier than the item was assigned elsewhere. The successor's report
        // may be older, from a move in the opposite direction, and it may be about to release the
        // item.
        let item = self.table.item(at);
        let mut since = active_since.max(item.holding.assigned_elsewhere_since.unwrap_or(now));

        // A client follows the last announcement that it has received, which may be this node's.
        // The successor repeats its announcement a moment later, so the wait is extended to cover
        // that repetition.
        if let Some(announced) = item.announcement.last_sent {
            since = since.max(announced + limits::HANDOVER_LINGER_PERIOD / 2);
        }

        let until = since + limits::HANDOVER_LINGER_PERIOD;
        (now < until).then_some(ReleaseBlocker::LingerForClients { until })
    }

    /// Blocks the release until some successor is known to run this node's config; none if one is.
    /// A successor with another config might not take the released item. A holder that must release
    /// all its items (it is drained, inactive or leaving) waits only until the configs are known.
    fn successor_config_blocker(&self, base: &LowerLayers, at: ItemRef) -> Option<ReleaseBlocker> {
        let me = base.cx.config.me;
        let successors: Vec<_> = self
            .assignment
            .assigned_holders(base, at)
            .iter()
            .copied()
            .filter(|server| *server != me)
            .collect();

        let is_known = |server: &usize| base.members.is_config_known(*server);
        if successors.iter().any(|server| is_known(server) && !base.members.has_other_config(*server)) {
            return None;
        }
        if successors.iter().all(is_known) {
            let must_release = base.gossip.must_release_all(&base.cx, &base.members, me);
            return (!must_release).then_some(ReleaseBlocker::SuccessorsRunOtherConfig);
        }
        Some(ReleaseBlocker::UnknownSuccessorConfigs(successors))
    }

    /// Returns whether an item has to leave although it has no other place, because of an
    /// anti-affinity with an item that is assigned here.
    pub(crate) fn yields_to_anti_affinity(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let items = &base.cx.config.systems[at.system].items;
        base.members.has_quorum
            && self.assignment.assigned_holders(base, at).is_empty()
            && placement::conflicts_of(items, at.item).into_iter().any(|item| {
                self.assignment.assigned_holders(base, ItemRef { item, ..at }).contains(&base.cx.config.me)
            })
    }

    /// Sends the request that can end a holder's wait, and schedules the next step of the item.
    pub(crate) fn wait_to_release(&mut self, base: &mut LowerLayers, at: ItemRef, blocker: ReleaseBlocker) {
        // `make_before_break_blocker` counts its wait from this time.
        if !base.needs_lease(at) {
            self.table.item_mut(at).holding.assigned_elsewhere_since.get_or_insert(base.cx.now);
        }

        match blocker {
            ReleaseBlocker::NoQuorumOrSuccessor | ReleaseBlocker::NoHandoverRequest => {}
            // A silent successor may answer again in a moment, which causes no step of the item.
            ReleaseBlocker::SuccessorNotActive | ReleaseBlocker::Notify => base.retry_step_later(at),
            ReleaseBlocker::SuccessorPong(successor) => {
                base.members.ping_successor(&mut base.cx, at, successor)
            }
            ReleaseBlocker::SuccessorsRunOtherConfig => self.assignment.poll_successor_configs(base, at),
            ReleaseBlocker::UnknownSuccessorConfigs(successors) => {
                // A pong names the config of its sender. `Time::ZERO` means that any recent ping
                // will do, such as one that was sent for another item.
                for server in successors {
                    base.members.ping_holder(&mut base.cx, at, server, Time::ZERO);
                }
            }
            ReleaseBlocker::VoterSetChange { until } | ReleaseBlocker::LingerForClients { until } => {
                base.cx.timers.set_earlier(NodeTimer::Item(at), until)
            }
        }
    }

    /// Returns the successor that has reported the item as active for the longest time. The report
    /// of a silent server does not count, because it may be outdated. If this node is drained, it
    /// is enough that other voters hear the successor.
    fn confirmed_successor(&self, base: &LowerLayers, at: ItemRef) -> Option<ConfirmedSuccessor> {
        let LowerLayers { cx, members, gossip, .. } = base;
        let is_drained = gossip.is_drained(cx, cx.config.me);

        self.possible_successors(base, at)
            .into_iter()
            .filter(|server| {
                members.is_up_and_responsive(*server)
                    || (is_drained && members.is_heard_indirectly(cx, *server, cx.now))
            })
            .filter_map(|server| {
                let (state, since) = gossip.published_state(members, server, cx.item_id(at))?;
                (state == ItemState::Active).then_some(ConfirmedSuccessor { active_since: since, server })
            })
            .min()
    }

    /// Returns the servers to which this one may leave an item.
    fn possible_successors(&self, base: &LowerLayers, at: ItemRef) -> Vec<usize> {
        if !self.assignment.is_stranded_by_skew(base, at) {
            return self.assignment.assigned_holders(base, at).to_vec();
        }

        // If the item belongs only to servers with another config, any holder can be the successor.
        // Two holders must not leave it to each other, so the one with the lower id keeps it.
        let LowerLayers { cx, members, gossip, .. } = base;
        let must_release = gossip.must_release_all(cx, members, cx.config.me);
        cx.others()
            .filter(|other| !gossip.must_release_all(cx, members, *other))
            .filter(|other| must_release || cx.config.servers[*other].short < cx.config.my().short)
            .collect()
    }

    /// Returns whether another server may take an item. Unlike in `has_successor_up`, the assigned
    /// server may be one that was not heard yet: if a quorum declares it down, the item goes to the
    /// next server.
    pub(crate) fn has_successor_up_or_unknown(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let mut assigned = self.assignment.assigned_holders(base, at).iter();
        assigned.any(|server| *server != base.cx.config.me && base.members.view.is_live(*server))
    }

    /// Returns whether another server announces the item from now on, so that this node has to
    /// stop. That is the assigned server or, for a stranded item, any server that has taken the
    /// item.
    pub(crate) fn successor_announces_now(&self, base: &LowerLayers, at: ItemRef) -> bool {
        if self.assignment.is_stranded_by_skew(base, at) {
            self.confirmed_successor(base, at).is_some()
        } else {
            self.assignment.has_successor_up(base, at)
        }
    }
}

impl Assignment {
    /// Returns whether another server to which an item belongs is up.
    pub(crate) fn has_successor_up(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let mut assigned = self.assigned_holders(base, at).iter();
        assigned.any(|server| *server != base.cx.config.me && base.members.view.is_up(*server))
    }
}

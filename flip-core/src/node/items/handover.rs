//! Planned moves (rule K3, make before break): the holder keeps an item until its successor, the
//! server to which placement now assigns the item, reports that it holds it. [`ReleaseWait`] lists
//! what the holder may have to wait for.
//!
//! The step of an item that is active here and assigned elsewhere calls `Items::release_wait`,
//! and then either releases the item or calls `Items::wait_to_release`. Two kinds of items must
//! never be on two servers, so they are released *before* the successor takes them, as soon as a
//! successor is ready: items with a lease, and items with `first` (commands that run a service).
//!
//! An item is *stranded* if it is assigned only to servers that run another config. A *stall* is a
//! pause of this node's own event loop, after which its knowledge may be outdated.

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::interface::Effect;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::handover_requests::HandoverRequest;
use crate::placement::{self, HolderList};

impl Items {
    /// Stops the announcements of an item that another server is about to take. If this node
    /// announced it after the new holder, clients would come back to this host.
    pub(crate) fn stop_announcing(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.at_mut(at);
        if !item.announcement.stopped {
            item.announcement.stopped = true;
            base.cx.emit(Effect::StopAnnouncing { item: at });
        }
    }

    /// Remembers the former servers of items that belong here after a change of placement.
    pub(crate) fn note_previous_owners(&mut self, base: &LowerLayers, system: usize, before: &[HolderList]) {
        let me = base.cx.config.me;
        for (item, before) in before.iter().enumerate() {
            let at = ItemRef { system, item };
            let is_here = self.table.holders(at).contains(&me);
            if is_here != before.contains(&me) {
                // The item comes or goes, so its step does not wait for the next pass over all
                // items.
                self.table.schedule(at);
            }

            if !is_here {
                if let Some(item) = self.table.touched_mut(at) {
                    item.previous_owner = None;
                }
            } else if !before.contains(&me)
                && let Some(former) = before.first()
            {
                self.table.at_mut(at).previous_owner = Some(base.cx.hash_of(*former));
            }
        }
    }

    /// Returns whether an item belongs here because the server to which it belonged before is gone.
    pub(crate) fn is_inherited(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let Some(former) = self.table.at(at).previous_owner else { return false };
        base.cx.server_with(former).is_none_or(|server| !base.members.view.is_live(server))
    }

    /// Returns whether another server to which an item belongs is up.
    pub(crate) fn has_successor_up(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let mut assigned = self.assigned_holders(base, at).iter();
        assigned.any(|server| *server != base.cx.config.me && base.members.view.is_up(*server))
    }

    /// Returns whether another server may take an item. Unlike in `has_successor_up`, the assigned
    /// server may be one that was not heard yet: if a quorum declares it down, the item goes to the
    /// next server.
    pub(crate) fn may_have_successor(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let mut assigned = self.assigned_holders(base, at).iter();
        assigned.any(|server| *server != base.cx.config.me && base.members.view.is_live(*server))
    }

    /// Returns whether another server announces the item from now on, so that this node has to
    /// stop. That is the assigned server or, for a stranded item, any server that has taken the
    /// item.
    pub(crate) fn is_successor_announced(&self, base: &LowerLayers, at: ItemRef) -> bool {
        if self.is_stranded_by_skew(base, at) {
            self.confirmed_successor(base, at).is_some()
        } else {
            self.has_successor_up(base, at)
        }
    }

    /// Returns what a holder waits for before it releases an item that belongs elsewhere; none if
    /// it may release the item now. A replicated item needs no successor.
    pub(crate) fn release_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<ReleaseWait> {
        let spec = &base.cx.config.systems[at.system];
        if spec.kind == SystemKind::Replicate || self.yields_to_anti_affinity(base, at) {
            None
        } else if base.needs_lease(at) {
            self.leased_release_wait(base, at, now)
        } else if !spec.items[at.item].first.is_empty() {
            self.service_release_wait(base, at)
        } else {
            self.overlapping_release_wait(base, at, now)
        }
    }

    /// Returns the wait for an item that needs a lease. It is released before its successor takes
    /// it, but only if the successor is ready and can get the lease now.
    fn leased_release_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<ReleaseWait> {
        let has_successor =
            base.members.has_quorum && self.has_successor_up(base, at) && self.has_fit_successor(base, at);
        if !has_successor {
            return Some(ReleaseWait::Quorum);
        }

        let successor_wait = match self.handover_request(base, at, now) {
            HandoverRequest::Received => None,
            HandoverRequest::Awaited => self.successor_config_wait(base, at).or(Some(ReleaseWait::Request)),
            HandoverRequest::NotAwaited => self.successor_config_wait(base, at),
        };
        if successor_wait.is_some() {
            return successor_wait;
        }

        let until = base.leases.no_new_grants_until();
        (now < until).then_some(ReleaseWait::VoterSetChange { until })
    }

    /// Returns the wait for an item with `first`. It is released before its successor takes it,
    /// because its service must not run twice.
    fn service_release_wait(&self, base: &LowerLayers, at: ItemRef) -> Option<ReleaseWait> {
        let has_successor = self.may_be_taken(base, at) && self.has_successor_up(base, at);
        if !has_successor {
            return Some(ReleaseWait::Quorum);
        }
        self.successor_config_wait(base, at)
    }

    /// Any other item stays until a successor reports that it holds it (rule K3), and a moment
    /// longer, to answer clients that have not heard of the successor yet.
    fn overlapping_release_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<ReleaseWait> {
        let Some((taken_at, successor)) = self.confirmed_successor(base, at) else {
            return Some(ReleaseWait::Successor);
        };
        // After a stall, the successor's report may be outdated, so the successor has to answer a
        // ping. A silent successor is exempt. It counts only because other voters hear it, and
        // their reports are newer than the stall, which has discarded all earlier ones.
        if base.members.is_responsive(successor) && !base.members.answers_since_stall(successor) {
            return Some(ReleaseWait::SuccessorPong(successor));
        }

        // The wait begins no earlier than the item was assigned elsewhere. The successor's report
        // may be older, from a move in the opposite direction, and it may be about to release the
        // item.
        let item = self.table.at(at);
        let mut since = taken_at.max(item.holding.unwanted_since.unwrap_or(now));

        // Clients may have received an announcement of this node after the successor's first one.
        // The successor sends the second one a moment later.
        if let Some(announced) = item.announcement.last_sent {
            since = since.max(announced + limits::HANDOVER_LINGER_PERIOD / 2);
        }

        let until = since + limits::HANDOVER_LINGER_PERIOD;
        (now < until).then_some(ReleaseWait::Clients { until })
    }

    /// Returns the wait until some successor is known to run this node's config; none if one is. By
    /// another config, the successor might not take the released item. A holder that must release
    /// all its items waits only until the configs are known.
    fn successor_config_wait(&self, base: &LowerLayers, at: ItemRef) -> Option<ReleaseWait> {
        let me = base.cx.config.me;
        let successors: Vec<_> =
            self.assigned_holders(base, at).iter().copied().filter(|server| *server != me).collect();

        let is_known = |server: &usize| base.members.is_config_known(*server);
        if successors.iter().any(|server| is_known(server) && !base.members.has_other_config(*server)) {
            return None;
        }
        if successors.iter().all(is_known) {
            let must_release = base.gossip.must_release_all(&base.cx, &base.members, me);
            return (!must_release).then_some(ReleaseWait::OtherConfig);
        }
        Some(ReleaseWait::SuccessorConfigs(successors))
    }

    /// Sends the request that can end a holder's wait, and schedules the next step of the item.
    pub(crate) fn wait_to_release(&mut self, base: &mut LowerLayers, at: ItemRef, wait: ReleaseWait) {
        if !base.needs_lease(at) {
            self.table.at_mut(at).holding.unwanted_since.get_or_insert(base.cx.now);
        }

        match wait {
            ReleaseWait::Quorum | ReleaseWait::Request => {}
            // A silent successor may answer again in a moment, which causes no step of the item.
            ReleaseWait::Successor => base.retry_step_later(at),
            ReleaseWait::SuccessorPong(successor) => base.members.ping_successor(&mut base.cx, at, successor),
            ReleaseWait::OtherConfig => self.poll_successor_configs(base, at),
            ReleaseWait::SuccessorConfigs(successors) => {
                for server in successors {
                    base.members.ping_holder(&mut base.cx, at, server, Time::ZERO);
                }
            }
            ReleaseWait::VoterSetChange { until } | ReleaseWait::Clients { until } => {
                base.cx.timers.set_earlier(NodeTimer::Item(at), until)
            }
        }
    }

    /// Returns whether an item has to leave although it has no other place, because of an
    /// anti-affinity with an item that is assigned here.
    pub(crate) fn yields_to_anti_affinity(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let items = &base.cx.config.systems[at.system].items;
        base.members.has_quorum
            && self.assigned_holders(base, at).is_empty()
            && placement::apart_from(items, at.item)
                .into_iter()
                .any(|item| self.assigned_holders(base, ItemRef { item, ..at }).contains(&base.cx.config.me))
    }

    /// Returns the earliest time since which a successor has reported the item as active, and that
    /// successor. The report of a silent server does not count, because it may be outdated. If this
    /// node is drained, it is enough that other voters hear the successor.
    pub(crate) fn confirmed_successor(&self, base: &LowerLayers, at: ItemRef) -> Option<(Time, usize)> {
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
                (state == ItemState::Active).then_some((since, server))
            })
            .min()
    }

    /// Returns the servers to which this one may leave an item.
    fn possible_successors(&self, base: &LowerLayers, at: ItemRef) -> Vec<usize> {
        if !self.is_stranded_by_skew(base, at) {
            return self.assigned_holders(base, at).to_vec();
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

    /// Returns a server that may have an item although no server is known to have it.
    pub(crate) fn possible_holder(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<usize> {
        if base.gossip.missing.0.is_empty() {
            return None;
        }
        // If the item came here because its former server is gone, no other server has taken it.
        if self.is_inherited(base, at) || base.gossip.other_holder(&base.cx, &base.members, at).is_some() {
            return None;
        }

        base.gossip.missing.0.keys().copied().find(|server| {
            base.cx.config.takes_part(*server, at.system)
                && base.gossip.has_stale_facts(&base.cx, &base.members, *server, now)
        })
    }
}

/// Why a holder does not yet release an item that is assigned elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReleaseWait {
    /// There is no quorum, or no successor that could take it.
    Quorum,
    /// No successor reports yet that it has the item.
    Successor,
    /// The successor has not asked for the item yet.
    Request,
    /// This successor has not answered since the last stall.
    SuccessorPong(usize),
    /// All successors run another config.
    OtherConfig,
    /// These successors have not advertised their config.
    SuccessorConfigs(Vec<usize>),
    /// The voters have changed, and grant no successor a lease yet.
    VoterSetChange { until: Time },
    /// Some clients may not have heard of the successor yet.
    Clients { until: Time },
}

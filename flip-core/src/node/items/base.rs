//! The layers of a node on which the item state machine builds, bundled so that they can be
//! borrowed separately from [`Items`](super::Items).
//!
//! `cx` has the config, the clock, the timers and the outputs. `members` knows which servers are
//! up, `gossip` what they have published about their items, and `leases` which items a majority of
//! the voters has granted to this node.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::config::{IsolationPolicy, SystemKind};
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::leases::NodeLeases;
use crate::node::membership::Membership;

/// The context, the membership, the gossip and the leases, on which the items and the catalog
/// build.
pub(crate) struct LowerLayers {
    pub(crate) cx: Ctx,
    pub(crate) members: Membership,
    pub(crate) gossip: Gossip,
    pub(crate) leases: NodeLeases,
}

impl LowerLayers {
    /// Returns whether an item may only be held under a lease (`"isolated": "drop"`).
    pub(crate) fn needs_lease(&self, at: ItemRef) -> bool {
        self.cx.isolation_policy(at) == IsolationPolicy::Drop
    }

    /// Returns the state that a server has published for an item since its daemon last started.
    pub(crate) fn published_state(&self, server: usize, at: ItemRef) -> Option<ItemState> {
        self.gossip.published_state(&self.members, server, self.cx.item_id(at)).map(|(state, _)| state)
    }

    /// Returns the other servers that may have published a state for an item. For all the rest,
    /// [`Self::published_state`] is none.
    pub(crate) fn other_reporters(&self, at: ItemRef) -> impl Iterator<Item = usize> {
        self.gossip.other_reporters(&self.cx, self.cx.item_id(at))
    }

    /// Returns whether an item may be here now: it needs no lease, or has one, or has only just
    /// begun to need one after a config change.
    pub(crate) fn may_hold(&self, at: ItemRef, now: Time) -> bool {
        let Self { cx, members, gossip, leases } = self;
        leases.lease_allows_holding(cx, at, now) || leases.awaits_first_lease(cx, members, gossip, at, now)
    }

    /// Returns whether the renewals of a server are its heartbeat. A server without leases sends
    /// none.
    pub(crate) fn has_heartbeat(&self, server: usize) -> bool {
        let facts = self.gossip.current_facts(&self.members, server);
        let is_leased = |id: ItemId| self.cx.find_item(id).is_none_or(|at| self.needs_lease(at));

        // Beside a heartbeat, only a replicated item can lack a lease. Without any, the lookups are
        // skipped: they would cost an idle member a third more processor time.
        let has_replicas = self.cx.config.systems.iter().any(|system| system.kind == SystemKind::Replicate);
        self.leases.has_heartbeat
            && facts.is_some_and(|facts| {
                if has_replicas {
                    facts.held.iter().any(|(id, _)| is_leased(*id))
                } else {
                    !facts.held.is_empty()
                }
            })
    }

    /// Slows the probes of the SWIM layer down to one in a lease while all members have a
    /// heartbeat.
    pub(crate) fn pace_swim_probes(&mut self) {
        if self.members.swim.poll_timeout().is_none_or(|due| self.cx.now < due) {
            return;
        }

        let mut up = (0..self.cx.config.servers.len()).filter(|server| self.members.view.is_up(*server));
        let have_all = self.leases.has_heartbeat && up.all(|server| self.has_heartbeat(server));
        self.members.swim.set_min_probe_period(if have_all { self.cx.config.lease } else { Duration::ZERO });
    }

    /// Sets a timer to run the state machine of a waiting item again after the retry interval.
    pub(crate) fn retry_step_later(&mut self, at: ItemRef) {
        self.cx.timers.set_earlier(NodeTimer::Item(at), self.cx.now + self.cx.item_retry_interval());
    }

    /// Returns the voters that can act as a *balancer*. Programs that embed flip add items at
    /// runtime, and a balancer spreads these over the servers: it writes a home server for each
    /// item to the catalog.
    pub(crate) fn balancers(&self) -> impl Iterator<Item = usize> {
        let Self { cx, members, gossip, .. } = self;
        cx.config.voters.iter().copied().filter(|voter| {
            let is_up = *voter == cx.config.me || members.view.is_up(*voter);
            is_up && !gossip.is_departing(cx, members, *voter)
        })
    }

    /// Returns whether some voter is one of [`Self::balancers`], or may still come up as one.
    pub(crate) fn expects_balancer(&self) -> bool {
        self.balancers().next().is_some()
            || self
                .cx
                .other_voters()
                .any(|voter| !self.members.is_gone(voter) && !self.members.view.is_up(voter))
    }

    /// Ends the handling of one input of the node, such as a datagram or a timer, and sends the
    /// messages that the input has caused.
    ///
    /// Before that, the leases get their turn. A renewal that is nearly due joins each outgoing
    /// ping, which saves a datagram. The other calls show the leases what the input may have
    /// changed in the membership: whether the cluster is slow, which servers are up, and
    /// whether all voters run this node's config.
    pub(crate) fn flush(&mut self) {
        for to in self.cx.channel.outbox.take_pinged() {
            self.leases.piggyback_renewal(&mut self.cx, &self.members, to);
        }
        self.leases.adapt_length(&mut self.cx, &self.members);
        self.leases.wake_on_membership_change(&mut self.cx, &self.members);
        self.leases.update_config_confirmed(&self.cx, &self.members);
        self.cx.flush();
    }
}

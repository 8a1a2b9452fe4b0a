//! Chooses which absent servers get a *greeting*, a ping that finds out whether a server is back.
//! `discover_peers` calls `draw_servers_to_greet` for each round.
//!
//! A server that is down or was never seen is due in every round. A server that has *left* (stopped
//! in order) is seldom greeted, because it greets the members itself when it returns.
//!
//! The exception is a *founder*, one of the servers that started the cluster. If it returns without
//! its state dir, it may know none of the present members. It has to be greeted within its
//! *quarantine*, the time after its start in which it grants no leases (rule R4). Founders come
//! first in the config. So a few members, the *greeters*, keep greeting the first few servers, and
//! the traffic does not grow with the size of the cluster.
//!
//! This file also decides when a server has been away for so long that `forget_after` removes it.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::rules::view::Liveness;
use crate::wire::message::{Hello, Message};

/// Number of servers at the start of the config that count as founders.
const FOUNDERS: usize = 5;
/// Number of members that greet seeds, and founders that have left.
const GREETERS: usize = 3;
/// In one of this many rounds, a node greets one of the other servers that have left.
const ROUNDS_PER_RARE_GREETING: u32 = 15;
/// How long a node waits for news of absent servers after it was stalled or without a quorum.
const CATCH_UP_DELAY: Duration = Duration::from_secs(10);

impl Membership {
    /// Returns whether a server has been down or stopped for `forget_after`, as far as this node
    /// has seen since its start. No server is overdue while the cluster is frozen.
    pub(crate) fn is_overdue(&self, cx: &Ctx, server: usize) -> bool {
        let Some(forget_after) = cx.config.forget_after else { return false };
        if cx.config.frozen.is_some() || !self.is_gone(server) {
            return false;
        }

        // The server may have returned while this node was stalled or without a quorum.
        let Some(quorum_since) = self.quorum_since else { return false };
        let in_touch_since = self.last_stall.map_or(quorum_since, |stall| stall.max(quorum_since));
        let has_caught_up = cx.now.since(in_touch_since) >= forget_after.min(CATCH_UP_DELAY);

        has_caught_up && cx.now.since(self.view.get(server).since) >= forget_after
    }

    pub(crate) fn has_left(&self, server: usize) -> bool {
        self.view.get(server).life == Liveness::Left
    }

    /// Returns the servers to greet in this round. A node without a quorum greets all that are not
    /// up, because its view may be outdated.
    pub(super) fn draw_servers_to_greet(&self, cx: &mut Ctx) -> Vec<usize> {
        let greets_founders = self.is_greeter(cx);
        let missing = cx.others().filter(|server| !self.view.is_up(*server));
        let (mut due, rare): (Vec<_>, Vec<_>) = missing.partition(|&server| {
            !self.has_left(server) || self.removal.is_isolated() || (greets_founders && server < FOUNDERS)
        });

        if !rare.is_empty()
            && cx.rng.random_ratio(1, ROUNDS_PER_RARE_GREETING)
            && let Some(server) = rare.choose(&mut cx.rng)
        {
            due.push(*server);
        }
        due
    }

    /// Returns whether this node is a greeter: fewer than `GREETERS` servers before it in the
    /// config are up and answer.
    pub(crate) fn is_greeter(&self, cx: &Ctx) -> bool {
        let earlier = (0..cx.config.me).filter(|server| self.is_up_and_responsive(*server));
        earlier.take(GREETERS).count() < GREETERS
    }

    /// Pings a server that is not up. A founder that has lost its state may answer only with as
    /// many bytes as it got. So an empty hello pads the datagram to the length of the founder's
    /// request for the catalog (the cluster's config).
    pub(super) fn greet(&mut self, cx: &mut Ctx, server: usize) {
        self.ping(cx, server, PingPurpose::Probe);
        if server < FOUNDERS && cx.channel.sessions.is_live(server) {
            let hello = Hello { challenge: [0; 8], proof: [0; 8], wire: cx.channel.seals.newest() };
            cx.send(server, &Message::Hello(hello));
        }
    }
}

//! Greetings to servers that are not up. Those that left in order are seldom greeted: one that
//! returns greets the members itself.
//!
//! Only a founder that returns without its state dir may know none of them, and has to be greeted
//! within its quarantine (rule R4). Founders come first in the config. So a few members keep
//! greeting the first few servers, and the traffic does not grow with the size of the cluster.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::base::limits;
use crate::interface::NodeOutput;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::rules::view::Liveness;
use crate::wire::message::{Hello, Message};

/// Number of servers at the start of the config that count as founders.
const FOUNDERS: usize = 5;
/// Number of members that greet founders that have left.
const FOUNDER_GREETERS: usize = 3;
/// In one of this many rounds, a node greets one of the other servers that have left.
const ROUNDS_PER_RARE_GREETING: u32 = 15;
/// How long a node waits for news of absent servers after it was stalled or without a quorum.
const CATCH_UP_DELAY: Duration = Duration::from_secs(10);

impl Membership {
    /// Returns whether a server has been down or stopped for `forget_after`, as far as this node has
    /// seen since its start. None is while the cluster is frozen.
    pub(crate) fn is_overdue(&self, cx: &Ctx, server: usize) -> bool {
        let Some(after) = cx.config.forget_after.filter(|_| cx.config.frozen.is_none()) else { return false };
        let in_touch_since = self.quorum_since.and(self.quorum_since.max(self.last_stall));
        self.is_gone(server)
            && cx.now.since(self.view.get(server).since) >= after
            && in_touch_since.is_some_and(|since| cx.now.since(since) >= after.min(CATCH_UP_DELAY))
    }

    pub(crate) fn has_left(&self, server: usize) -> bool {
        self.view.get(server).life == Liveness::Left
    }

    /// Returns the servers to greet in this round. A node without a quorum greets all that are not
    /// up, because its view may be outdated.
    pub(super) fn draw_servers_to_greet(&self, cx: &mut Ctx) -> Vec<usize> {
        let earlier = (0..cx.config.me).filter(|server| self.is_up_and_responsive(*server));
        let greets_founders = earlier.take(FOUNDER_GREETERS).count() < FOUNDER_GREETERS;
        let is_due = |server: &usize| {
            !self.has_left(*server) || self.removal.is_isolated() || greets_founders && *server < FOUNDERS
        };
        let (mut due, rare): (Vec<_>, Vec<_>) =
            cx.others().filter(|server| !self.view.is_up(*server)).partition(is_due);
        if !rare.is_empty() && cx.rng.random_ratio(1, ROUNDS_PER_RARE_GREETING) {
            due.extend(rare.choose(&mut cx.rng));
        }
        due
    }

    /// Tells a sole seed that is not up where the cluster is, by an empty datagram. If it has lost its
    /// state, it would otherwise found a second one.
    pub(crate) fn send_seed_beacon(&self, cx: &mut Ctx) {
        let Some(seed) = cx.channel.addresses.sole_seed else { return };
        cx.timers.set(NodeTimer::SeedBeacon, cx.now + limits::SEED_BEACON_INTERVAL);

        let is_up =
            cx.others().any(|server| cx.config.servers[server].addr == seed && self.view.is_up(server));
        if cx.is_voter() && !is_up {
            cx.emit(NodeOutput::Datagram { to: seed, data: Vec::new() });
        }
    }

    /// Pings a server that is not up. A founder may answer only with as many bytes as it got, so a
    /// hello pads its datagram to the length of a request for the catalog.
    pub(super) fn greet(&mut self, cx: &mut Ctx, server: usize) {
        self.ping(cx, server, PingPurpose::Probe);
        if server < FOUNDERS && cx.channel.sessions.is_live(server) {
            let hello = Hello { challenge: [0; 8], proof: [0; 8], wire: cx.channel.seals.newest() };
            cx.send(server, &Message::Hello(hello));
        }
    }
}

//! Looks for the servers that are not up. The timer `NodeTimer::Greet` calls `discover_peers`,
//! which sends one round of *greetings*: pings that find out whether a server is back.
//!
//! A server that is down or was never seen is due in every round. A server that has *left* (stopped
//! in order) is seldom greeted, because it greets the members itself when it returns.
//!
//! The exception is a founder. If it returns without its state dir, it may know none of the present
//! members. It has to be greeted within the time after its start in which it grants no leases.
//! Founders come first in the config. So a few members, the *greeters*, keep greeting the first few
//! servers, and the traffic does not grow with the size of the cluster.

use std::time::Duration;

use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::base::coverage::reached;
use crate::base::limits;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::rules::loss::PingPurpose;
use crate::wire::message::{Hello, Message};

/// Largest number of greetings in one round. One ping introduces two servers to each other. So if a
/// large cluster starts all at once, several small rounds need half as many pings as one round to
/// everybody.
const MAX_GREETINGS_PER_ROUND: usize = 32;

/// The pause after the first round of greetings. It doubles with each further round.
pub(super) const INITIAL_DISCOVERY_INTERVAL: Duration = Duration::from_millis(50);

/// The shortest pause between two rounds in a large cluster that is established.
const LARGE_CLUSTER_GREETING_BACKOFF: Duration = Duration::from_millis(500);

/// Number of servers at the start of the config that count as founders.
const FOUNDERS: usize = 5;

/// Number of members that greet the founders that have left. Other modules use the same members to
/// contact the seeds.
const GREETERS: usize = 3;

/// In one of this many rounds, a node greets one of the other servers that have left.
const ROUNDS_PER_RARE_GREETING: u32 = 15;

impl Membership {
    /// Sends greetings to servers that are not up, indefinitely and with exponential backoff.
    pub(crate) fn discover_peers(&mut self, cx: &mut Ctx) {
        if self.leaving.is_some() {
            return;
        }

        self.ask_whether_removed(cx);

        let mut missing = if self.view.all_up() { Vec::new() } else { self.choose_servers_to_greet(cx) };

        // Many missing servers are probably starting, and a flood of pings would slow them down. So
        // `backoff` is a lower bound for the pause until the next round, even if
        // `schedule_discovery` resets the doubling interval. It is longer while a large cluster is
        // overloaded.
        let backoff = mass_join_delay(cx, missing.len()).min(limits::MAX_GREETING_BACKOFF);
        let backoff = backoff.max(self.min_greeting_backoff(cx)) * self.overload_factor(cx);
        self.discovery_interval = self.discovery_interval.max(backoff);
        self.earliest_discovery = cx.now + backoff;

        missing.shuffle(&mut cx.rng);
        missing.truncate(MAX_GREETINGS_PER_ROUND);
        for server in &missing {
            self.greet(cx, *server);
        }

        // A server may also be at another address than the one that was just pinged, such as its
        // configured one. Those addresses are tried for the missing servers, and for each server
        // that still counts as up, but has a case and does not answer.
        missing.extend(
            self.cases.keys().filter(|server| self.view.is_up(**server) && self.is_unreachable(**server)),
        );
        if !missing.is_empty() {
            cx.greet_other_addresses(&missing);
        }

        let jitter = cx.rng.random_range(0.8..1.2);
        cx.timers.set(NodeTimer::Greet, cx.now + self.discovery_interval.mul_f64(jitter));
        self.discovery_interval = (self.discovery_interval * 2).min(limits::MAX_GREETING_BACKOFF);
    }

    /// Asks the voters whether they have removed this server, which would explain their silence.
    fn ask_whether_removed(&mut self, cx: &mut Ctx) {
        // A node that is *isolated* (it sees no quorum, or no other server) asks all voters. It
        // does not ask in the round at its very start, when nobody could be heard yet. Otherwise,
        // once its startup is over, it asks only the silent voters: servers that were removed
        // together may be a quorum by their outdated config.
        if self.removal.is_isolated() && cx.now > cx.started {
            self.query_removal(cx);
        } else if self.startup_until(cx, cx.now).is_none() && (!self.view.all_up() || self.is_removed()) {
            self.query_silent_voters(cx);
        }
    }

    /// Returns the servers to greet in this round. A node without a quorum greets all that are not
    /// up, because its view may be outdated.
    fn choose_servers_to_greet(&self, cx: &mut Ctx) -> Vec<usize> {
        let greets_founders = self.is_greeter(cx);
        let missing = cx.others().filter(|server| !self.view.is_up(*server));
        let (mut due, rarely_due): (Vec<_>, Vec<_>) = missing.partition(|&server| {
            !self.has_left(server) || self.removal.is_isolated() || (greets_founders && server < FOUNDERS)
        });

        if !rarely_due.is_empty()
            && cx.rng.random_ratio(1, ROUNDS_PER_RARE_GREETING)
            && let Some(server) = rarely_due.choose(&mut cx.rng)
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

    /// Returns the shortest pause between two rounds of greetings. In a large cluster, a server
    /// that starts greets all others, so they need not greet it often.
    fn min_greeting_backoff(&self, cx: &Ctx) -> Duration {
        let is_established = cx.is_large_cluster() && self.ever_had_quorum && !self.is_in_startup_grace(cx);
        if !is_established || self.view.all_up() {
            return Duration::ZERO;
        }
        reached!("scale: greetings backed off");
        LARGE_CLUSTER_GREETING_BACKOFF
    }

    /// Pings a server that is not up.
    ///
    /// A founder that has lost its state has to reply with a request for the catalog, but may send
    /// only as many bytes as it has received. So an empty `Hello` is added as padding, which makes
    /// the datagram as long as that request.
    fn greet(&mut self, cx: &mut Ctx, server: usize) {
        self.ping(cx, server, PingPurpose::Probe);
        if server < FOUNDERS && cx.channel.sessions.is_live(server) {
            let hello = Hello { challenge: Hello::NONE, proof: Hello::NONE, wire: cx.channel.seals.newest() };
            cx.send(server, &Message::Hello(hello));
        }
    }

    /// Schedules a round of greetings because something has changed: at once, unless many servers
    /// were missing in the last round.
    pub(crate) fn schedule_discovery(&mut self, cx: &mut Ctx) {
        self.discovery_interval = INITIAL_DISCOVERY_INTERVAL;
        cx.timers.set(NodeTimer::Greet, cx.now.max(self.earliest_discovery));
    }
}

/// Returns how much longer so many servers may take to come up if they join at once. They all ask
/// the same few members, and each has to shake hands with all others.
pub(super) fn mass_join_delay(cx: &Ctx, servers: usize) -> Duration {
    Duration::from_millis(40) * servers.saturating_sub(cx.scale.small_cluster) as u32
}

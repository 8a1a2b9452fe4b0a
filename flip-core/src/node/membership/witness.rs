//! Pings the *witness*: an optional address outside of the cluster, whose answers show that this
//! node's own network works. It is used in three ways:
//!
//! - While this node has a case about a server, it pings the witness too. It votes the server down
//!   only if the witness has answered.
//! - With `quorum: 1`, a node would see a quorum even when it is cut off. So while it hears no
//!   other voter, it polls the witness, and has a quorum only as long as the witness answers.
//! - While all is well, it pings the witness now and then. So the status tells of a silent one
//!   before a failover needs it.

use std::net::IpAddr;
use std::time::Duration;

use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::interface::Effect;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;

/// The time between two pings while all is well, and while the last one has no answer.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After so many of those pings without an answer, the witness is *silent*. Loss does not do that.
const SILENT_AFTER_PINGS: u32 = 15;

/// The state of the pings to the witness.
#[derive(Debug, Default)]
pub(crate) struct WitnessPings {
    /// The witness that is watched; none if this node's vote does not depend on one.
    watched: Option<IpAddr>,
    /// How many pings of the watch have been sent since the last answer.
    unanswered: u32,
    /// When the watch has sent its last ping.
    last_watch_ping: Time,
    last_nonce: u16,
    /// The nonce and the send time of the newest pings.
    in_flight: std::collections::VecDeque<(u16, Time)>,
    /// The send time of the newest ping that the witness has answered.
    last_answered: Option<Time>,
    /// When another voter was last in contact.
    last_voter_contact: Option<Time>,
    /// True while the witness is pinged repeatedly, because no other voter is in contact.
    polling: bool,
}

impl WitnessPings {
    /// Number of pings whose answers are still accepted.
    const MAX_IN_FLIGHT: usize = 64;

    /// Handles an answer of the witness.
    pub(crate) fn on_pong(&mut self, nonce: u16) {
        if let Some((_, sent)) = self.in_flight.iter().find(|(sent_nonce, _)| *sent_nonce == nonce) {
            self.last_answered = self.last_answered.max(Some(*sent));
            self.unanswered = 0;
        }
    }

    /// Returns the witness if it is silent.
    pub(crate) fn silent(&self) -> Option<IpAddr> {
        self.watched.filter(|_| self.unanswered > SILENT_AFTER_PINGS)
    }
}

impl Membership {
    /// Pings the witness, if there is one.
    pub(crate) fn ping_witness(&mut self, cx: &mut Ctx) {
        if cx.config.witness.is_none() {
            return;
        }

        self.witness.last_nonce = self.witness.last_nonce.wrapping_add(1);
        let nonce = self.witness.last_nonce;
        self.witness.in_flight.push_back((nonce, cx.now));
        if self.witness.in_flight.len() > WitnessPings::MAX_IN_FLIGHT {
            self.witness.in_flight.pop_front();
        }
        cx.emit(Effect::PingWitness { nonce });
    }

    /// Returns whether the witness answered a ping that was sent at `since` or later. Without a
    /// witness, this is always true.
    pub(crate) fn witness_answered(&self, cx: &Ctx, since: Time) -> bool {
        cx.config.witness.is_none() || self.witness.last_answered.is_some_and(|sent| sent >= since)
    }

    /// Returns whether this node's own network works, as far as it can tell: another voter is in
    /// contact, the witness answered recently, or no witness is needed. `contacts` is the number of
    /// other voters that answer. This also starts and stops the polling of the witness.
    pub(crate) fn update_connectivity(&mut self, cx: &mut Ctx, contacts: usize) -> bool {
        let to_watch = cx.config.witness.filter(|_| cx.is_voter() && cx.config.voters.len() > 1);
        if self.witness.watched != to_watch {
            (self.witness.watched, self.witness.unanswered) = (to_watch, 0);
            self.watch_witness(cx);
        }

        if contacts > 0 {
            self.witness.last_voter_contact = Some(cx.now);
            self.witness.polling = false;
            return true;
        }
        if !self.needs_witness(cx) {
            return true;
        }

        if !self.witness.polling {
            self.witness.polling = true;
            self.poll_witness(cx);
        }
        let last = self.witness.last_voter_contact.max(self.witness.last_answered);
        last.is_some_and(|at| cx.now.since(at) <= cx.startup_grace())
    }

    /// Returns whether only the witness can show that this node is not cut off.
    pub(crate) fn needs_witness(&self, cx: &Ctx) -> bool {
        cx.config.witness.is_some() && cx.config.voters.len() > 1 && quorum::has_contact(0, cx.config.quorum)
    }

    /// Pings the witness if that is due, and looks for the answer a moment later.
    pub(crate) fn watch_witness(&mut self, cx: &mut Ctx) {
        if self.witness.watched.is_none() {
            return;
        }

        let due = self.witness.last_watch_ping + WATCH_INTERVAL;
        let is_answered = self.witness.unanswered == 0 && self.witness.last_answered.is_some();
        if is_answered && cx.now < due {
            return cx.timers.set(NodeTimer::WitnessWatch, due);
        }

        self.witness.unanswered = self.witness.unanswered.saturating_add(1);
        self.witness.last_watch_ping = cx.now;
        self.ping_witness(cx);
        cx.timers.set(NodeTimer::WitnessWatch, cx.now + RETRY_INTERVAL);
    }

    /// Pings the witness repeatedly, as long as no other voter is in contact.
    pub(crate) fn poll_witness(&mut self, cx: &mut Ctx) {
        if self.witness.polling {
            self.ping_witness(cx);
            let pause = cx.config.timing.probe_interval.max(limits::MIN_WITNESS_PING_INTERVAL);
            cx.timers.set(NodeTimer::Witness, cx.now + pause);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster::{SECOND, TestCluster};

    fn pair() -> TestCluster {
        let mut cluster = TestCluster::fixed_config("ab", |config| {
            (config.quorum, config.witness) = (1, Some([10, 0, 0, 9].into()));
        });
        cluster.run(10 * SECOND);
        cluster
    }

    #[test]
    fn a_node_that_reaches_neither_another_voter_nor_the_witness_has_no_quorum() {
        let mut cluster = pair();
        cluster.freeze(1);
        for answers in [false, true, false] {
            cluster.effects.without_witness = if answers { [].into() } else { [0].into() };
            cluster.run(if answers { 2 * SECOND } else { 20 * SECOND });

            assert_eq!(cluster[0].has_quorum(), answers);
            assert_ne!(cluster.hints(0).iter().any(|hint| hint.contains("the witness 10.0.0.9")), answers);
        }
    }

    #[test]
    fn both_servers_tell_of_a_silent_witness_while_all_is_well() {
        let cases = [(0, "a cannot vote (its"), (1, "0 is on a, and cannot fail over (b: its")];
        for (at, beginning) in cases {
            let mut cluster = pair();
            cluster.effects.without_witness.insert(at);
            cluster.run(26 * SECOND);
            for node in cluster.nodes() {
                let expected = format!("degraded: {beginning} witness 10.0.0.9 does not answer pings)");
                assert_eq!(node.status(cluster.now).summary, expected);
            }

            cluster.effects.without_witness.clear();
            cluster.run(2 * SECOND);
            assert!(cluster.nodes().all(|node| node.status(cluster.now).healthy()));
        }
    }
}

//! Pings the *witness*: an optional address outside of the cluster, whose answers show that this
//! node's own network works. It is used in two ways:
//!
//! - While this node has a case about a server, it pings the witness too. It votes the server down
//!   only if the witness has answered.
//! - With `quorum: 1`, a node would see a quorum even when it is cut off. So while it hears no
//!   other voter, it polls the witness, and has a quorum only as long as the witness answers.

use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::interface::Effect;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;

/// The state of the pings to the witness.
#[derive(Debug, Default)]
pub(crate) struct WitnessPings {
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
        }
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
    use crate::node::Node;
    use std::sync::Arc;
    use std::time::Duration;

    use super::*;
    use crate::io::Input;
    use crate::io::Output;
    use crate::node::Start;
    use crate::testing;

    /// With `quorum: 1`, a server that starts and hears neither the other one nor the witness has
    /// no quorum.
    #[test]
    fn a_node_that_reaches_neither_another_voter_nor_the_witness_has_no_quorum() {
        let mut config = testing::config("ab", "a");
        (config.quorum, config.witness) = (1, Some([10, 0, 0, 9].into()));
        let mut now = Time::from_millis(1000);
        let mut node = Node::new(Arc::new(config), Start { generation: 1, seed: [1; 32], keys: None }, now);
        let mut run = |node: &mut Node, seconds: u64, answers: bool| {
            let end = now + Duration::from_secs(seconds);
            while now < end {
                now = node.poll_timeout().map_or(end, |at| at.max(now)).min(end);
                node.handle(Input::Timeout, now);
                let mut asked = Vec::new();
                while let Some(output) = node.poll_output() {
                    if let Output::PingWitness { nonce } = output {
                        asked.push(nonce);
                    }
                }
                for nonce in asked.into_iter().filter(|_| answers) {
                    node.handle(Input::WitnessAnswered { nonce }, now);
                    while node.poll_output().is_some() {}
                }
            }
            (
                node.has_quorum(),
                node.status(now).hints.iter().any(|hint| hint.contains("the witness 10.0.0.9")),
            )
        };
        assert_eq!(run(&mut node, 20, false), (false, true));
        assert_eq!(run(&mut node, 2, true), (true, false), "it is alone, and not cut off");
        assert_eq!(run(&mut node, 20, false), (false, true), "the witness is silent again");
    }
}

//! The acceptor's side of bootstrapping a cluster: answers the requests of the other seeds, which
//! choose the founders by single-decree Paxos.
//!
//! A proposer first sends a *query*, which only asks for the state of each seed, and then the
//! prepare and the accept of Paxos. All three have the form of a `SeedMessage`, and all get the
//! same answer: this server's present *vote*, which is the ballot that it has promised and the
//! founders that it has accepted. The proposer sees from that vote whether its request has
//! succeeded.

use rand::RngExt;

use super::Bootstrap;
use crate::base::codec;
use crate::config::Config;
use crate::wire::bootstrap::{SeedMessage, SeedVote};
use crate::wire::greeting::{Greeting, GreetingReply};
use crate::wire::join::JoinDirection::{Answer, Question};
use crate::wire::join::{JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal};

impl<'a> Bootstrap<'a> {
    /// Handles a request of another server. Returns `(response, vote to store)`, or none if the
    /// frame is invalid. The vote is empty unless this server has just voted. It must be on the
    /// disk before this or any later response leaves.
    pub fn serve(&mut self, frame: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let mut vote_to_store = Vec::new();
        if let Some(refusal) = self.refuse_request_for_member(frame) {
            return Some((refusal, vote_to_store));
        }

        let SeedMessage { nonce, session, vote, .. } = SeedMessage::open(&self.file.config, Question, frame)?;
        if self.may_vote_for(&vote, session) {
            self.own_state.vote.promised = vote.promised;
            // A prepare has no founders, and leaves the accepted ones as they are.
            if vote.accepted.is_some() {
                self.own_state.vote.accepted = vote.accepted;
            }
            codec::encode(&self.own_state.vote, &mut vote_to_store);
        }

        let response = SeedMessage { nonce, ..self.own_state.clone() };
        Some((response.seal(&self.file.config, Answer, self.rng.random()), vote_to_store))
    }

    /// Answers a request to join, or a greeting by which a server looks for its cluster. Both are
    /// for members, and this server is none yet. Returns none for any other frame.
    fn refuse_request_for_member(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let Config { key, cluster_id, .. } = &self.file.config;

        if let Some((_, JoinRequestFrame { attempt, .. })) = open([key], cluster_id, Question, frame) {
            let said = JoinResponse::Refused { why: "it has not joined a cluster yet".into(), again: true };
            let response = JoinResponseFrame { attempt, said };
            return Some(seal(key, cluster_id, Answer, &response, self.rng.random()));
        }

        let (_, Greeting { nonce, .. }) = Greeting::open([key], cluster_id, frame)?;
        let reply = GreetingReply { nonce, member: None };
        Some(reply.seal(key, cluster_id, self.rng.random()))
    }

    /// Returns whether this server adopts the vote that a proposer asks for.
    fn may_vote_for(&self, requested: &SeedVote, session: u64) -> bool {
        // A request for a vote names the session that the proposer has learned from its query. A
        // query has session 0, and so changes nothing.
        let is_for_this_process = session == self.own_state.session;
        let founders = requested.accepted.as_ref().map(|(_, founders)| founders);
        // This server has withdrawn its vote for the `rejected_founders`, because they are missing.
        // If it voted for them again, seeds that withdraw at different times would keep passing
        // that vote to each other.
        let has_rejected_founders = founders.is_some() && founders == self.rejected_founders.as_ref();

        // A vote must not found a second cluster beside an existing one. So `may_vote` is false if
        // one of the last responses may have come from a member, and `is_listening` is true while a
        // cluster outside of the seeds may still make itself known.
        self.may_vote
            && !self.is_listening
            && is_for_this_process
            && !has_rejected_founders
            && requested.promised >= self.own_state.vote.promised
    }
}

//! The client side of a request to the program that runs a node, such as the daemon. It travels in
//! the frames of the join protocol, so its sender needs the cluster's key, but need not be a
//! member.
//!
//! This module does no I/O. The caller sends [`ProgramQuery::question`] and passes the response to
//! [`ProgramQuery::answer`], until that has a result. The first response is a challenge, which the
//! later requests repeat to prove that they are no replay.

use super::{InvalidResponse, JoinSession};
use crate::config::ClusterKey;
use crate::wire::join::{JoinRequest, JoinResponse};

/// A query to the program that embeds a node, from a holder of the cluster's key. Its sender need
/// not be in the cluster.
#[derive(Debug)]
pub struct ProgramQuery {
    session: JoinSession,
    text: String,
}

/// The next step after a response to a [`ProgramQuery`].
#[derive(Debug, PartialEq, Eq)]
pub enum ProgramQueryStep {
    /// Send the query again at once.
    Ask,
    /// Send it again in a moment.
    Wait,
    /// The program's response.
    Answer(String),
    /// The node does not pass the query on.
    Refused(String),
}

impl ProgramQuery {
    /// Prepares a query. `attempt` must be random.
    #[must_use]
    pub fn new(key: &ClusterKey, cluster_id: &str, text: &str, attempt: [u8; 16]) -> Self {
        Self { session: JoinSession::new(key, cluster_id, attempt), text: text.to_owned() }
    }

    /// Returns the next frame to send. `random` must be fresh.
    #[must_use]
    pub fn question(&self, random: [u8; 24]) -> Vec<u8> {
        self.session.seal(JoinRequest::Ask(self.text.clone()), random)
    }

    /// Processes the frame that came back.
    ///
    /// # Errors
    /// If the frame is not a response to this query.
    pub fn answer(&mut self, frame: &[u8]) -> Result<ProgramQueryStep, InvalidResponse> {
        match self.session.open(frame)? {
            JoinResponse::Challenge(challenge) => {
                self.session.challenge = challenge;
                Ok(ProgramQueryStep::Ask)
            }
            JoinResponse::Wait => Ok(ProgramQueryStep::Wait),
            JoinResponse::Answered(text) => Ok(ProgramQueryStep::Answer(text)),
            JoinResponse::Refused { why, .. } => Ok(ProgramQueryStep::Refused(why)),
            JoinResponse::Entered | JoinResponse::Page(_) | JoinResponse::Unknown { .. } => {
                Err(InvalidResponse)
            }
        }
    }
}

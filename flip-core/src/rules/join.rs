//! The client side of joining: a server that is not in the cluster asks any member to admit it, and
//! gets the catalog. After that it starts like every other server.
//!
//! ```text
//!  request ──► challenge ──► request with it ──► wait ─┐
//!                                     ▲  ▲──────────────┤
//!                    another attempt ─┘                 ├─► refused
//!                                                       └─► admitted ──► page ──► page ──► joined
//! ```
//!
//! It does no I/O. The caller sends [`Joiner::question`] to a member and passes the response to
//! [`Joiner::answer`].

use serde_json::{Map, Value};

use crate::catalog::{Catalog, FileLayer};
use crate::config::{ClusterKey, Config};
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};

/// An attempt to join.
#[derive(Debug)]
pub struct Joiner {
    key: ClusterKey,
    cluster_id: String,
    id: String,
    entry: String,
    attempt: [u8; 16],
    challenge: [u8; 16],
    /// True if the server is in the cluster and only needs the catalog.
    is_member: bool,
    admitted: bool,
    cursor: Option<(u16, Option<crate::catalog::CatalogKey>)>,
    catalog: Catalog,
    /// None before the first page; then true if the catalogs of all senders were complete.
    complete: Option<bool>,
}

/// The next step after a response.
#[derive(Debug)]
pub enum JoinStep {
    /// Send the next request at once.
    Ask,
    /// Repeat the request after a short delay.
    Wait,
    /// The request was refused.
    Refused {
        /// The reason in one line for the operator.
        why: String,
        /// True if a new attempt ([`Joiner::again`]) may succeed after a while.
        again: bool,
    },
    /// The server is in the cluster. It starts with this catalog.
    Joined(Box<Catalog>),
}

/// The frame was not encrypted with the cluster's key, or responds to another request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidResponse;

impl Joiner {
    /// Starts an attempt of a server to join. [`config::JoinConfig`](crate::config::JoinConfig) has
    /// the config and the entry. `attempt` must be random.
    #[must_use]
    pub fn new(config: &Config, entry: &Map<String, Value>, attempt: [u8; 16]) -> Self {
        Self {
            key: config.key.clone(),
            cluster_id: config.cluster_id.clone(),
            id: config.my().id.clone(),
            entry: Value::from(entry.clone()).to_string(),
            attempt,
            challenge: [0; 16],
            is_member: false,
            admitted: false,
            cursor: None,
            catalog: Catalog::default(),
            complete: None,
        }
    }

    /// Starts an attempt of a member to fetch the current catalog. `attempt` must be random.
    #[must_use]
    pub fn of_member(config: &Config, attempt: [u8; 16]) -> Self {
        Self { is_member: true, admitted: true, ..Self::new(config, &Map::new(), attempt) }
    }

    /// Starts again after a refusal or a lost response. `attempt` must be random.
    pub fn again(&mut self, attempt: [u8; 16]) {
        (self.attempt, self.challenge, self.admitted) = (attempt, [0; 16], self.is_member);
        (self.cursor, self.catalog, self.complete) = (None, Catalog::default(), None);
    }

    /// Returns the next frame to send to a member. `random` must be fresh.
    #[must_use]
    pub fn question(&self, random: [u8; 24]) -> Vec<u8> {
        let wish = match self.admitted {
            false => JoinRequest::Enter { id: self.id.clone(), entry: self.entry.clone() },
            true => JoinRequest::Page(self.cursor.clone()),
        };
        let question = JoinRequestFrame { attempt: self.attempt, challenge: self.challenge, wish };
        seal(&self.key, &self.cluster_id, JoinDirection::Question, &question, random)
    }

    /// Processes the frame that a member sent back.
    ///
    /// # Errors
    /// If the frame is not a response to the request. Then nothing has changed.
    pub fn answer(&mut self, frame: &[u8]) -> Result<JoinStep, InvalidResponse> {
        let opened = open::<JoinResponseFrame>([&self.key], &self.cluster_id, JoinDirection::Answer, frame);
        let answer = opened.map(|(_, answer)| answer).filter(|answer| answer.attempt == self.attempt);
        Ok(match answer.ok_or(InvalidResponse)?.said {
            JoinResponse::Challenge(challenge) => {
                self.challenge = challenge;
                JoinStep::Ask
            }
            JoinResponse::Wait => JoinStep::Wait,
            JoinResponse::Refused { why, again } => JoinStep::Refused { why, again },
            JoinResponse::Unknown { .. } | JoinResponse::Answered(_) => return Err(InvalidResponse),
            JoinResponse::Entered => {
                self.admitted = true;
                JoinStep::Ask
            }
            JoinResponse::Page(page) => {
                if page.entries.iter().any(|entry| !Catalog::is_sound(entry)) {
                    return Err(InvalidResponse);
                }
                if let Some((version, text)) = page.file {
                    self.catalog.set_file(FileLayer::from_text(version, &text).ok_or(InvalidResponse)?);
                }
                // Removals that happen during the transfer are remembered by all servers until this
                // one knows them too.
                let first = self.complete.is_none();
                self.complete = Some(self.complete.unwrap_or(true) && page.brief.complete);
                for (key, record) in page.entries {
                    self.catalog.merge_from_snapshot(key, record);
                }
                if first {
                    self.catalog.raise_floor(page.brief.floor);
                }
                self.cursor = page.after;
                if self.cursor.is_some() {
                    return Ok(JoinStep::Ask);
                }
                let mut catalog = std::mem::take(&mut self.catalog);
                catalog.set_complete(self.complete == Some(true));
                JoinStep::Joined(Box::new(catalog))
            }
        })
    }
}

/// A query to the program that embeds a node, from a holder of the cluster's key. Its sender need
/// not be in the cluster.
#[derive(Debug)]
pub struct ProgramQuery {
    key: ClusterKey,
    cluster_id: String,
    attempt: [u8; 16],
    challenge: [u8; 16],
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
        let (key, cluster_id, text) = (key.clone(), cluster_id.to_owned(), text.to_owned());
        Self { key, cluster_id, attempt, challenge: [0; 16], text }
    }

    /// Returns the next frame to send. `random` must be fresh.
    #[must_use]
    pub fn question(&self, random: [u8; 24]) -> Vec<u8> {
        let wish = JoinRequest::Ask(self.text.clone());
        let question = JoinRequestFrame { attempt: self.attempt, challenge: self.challenge, wish };
        seal(&self.key, &self.cluster_id, JoinDirection::Question, &question, random)
    }

    /// Processes the frame that came back.
    ///
    /// # Errors
    /// If the frame is not a response to this query.
    pub fn answer(&mut self, frame: &[u8]) -> Result<ProgramQueryStep, InvalidResponse> {
        let opened = open::<JoinResponseFrame>([&self.key], &self.cluster_id, JoinDirection::Answer, frame);
        let answer = opened.map(|(_, answer)| answer).filter(|answer| answer.attempt == self.attempt);
        match answer.ok_or(InvalidResponse)?.said {
            JoinResponse::Challenge(challenge) => {
                self.challenge = challenge;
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

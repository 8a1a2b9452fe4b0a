//! The client side of joining: a server that is not in the cluster asks any member to admit it, and
//! gets the catalog. After that it starts like every other server.
//!
//! 1. The first request gets a challenge, which all later requests repeat to prove that they are no
//!    replay.
//! 2. The server asks to enter, and repeats that while the member answers `Wait`. After a refusal
//!    it may begin another attempt.
//! 3. Once admitted, it fetches the catalog page by page.
//!
//! This module does no I/O. The caller sends [`Joiner::question`] to a member and passes the
//! response to [`Joiner::answer`].

mod bootstrap;
mod program_query;

use serde_json::{Map, Value};

pub use self::bootstrap::{Bootstrap, BootstrapStep};
pub use self::program_query::{ProgramQuery, ProgramQueryStep};
use crate::catalog::{Catalog, CatalogKey, FileLayer};
use crate::config::{ClusterKey, Config};
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};
use crate::wire::message::CatalogExchange;

/// An attempt to join.
#[derive(Debug)]
pub struct Joiner {
    session: JoinSession,
    id: String,
    /// This server's entry for the cluster's config, as JSON.
    entry: String,
    /// True if the server is in the cluster and only needs the catalog.
    is_member: bool,
    is_admitted: bool,
    /// The bucket and key after which the next page begins; none for the first page.
    cursor: Option<(u16, Option<CatalogKey>)>,
    catalog: Catalog,
    has_first_page: bool,
    /// True if every page so far came from a complete catalog: one that is known to have every
    /// acknowledged edit.
    is_complete: bool,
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
            session: JoinSession::new(&config.key, &config.cluster_id, attempt),
            id: config.my().id.clone(),
            entry: Value::from(entry.clone()).to_string(),
            is_member: false,
            is_admitted: false,
            cursor: None,
            catalog: Catalog::default(),
            has_first_page: false,
            is_complete: true,
        }
    }

    /// Starts an attempt of a member to fetch the current catalog. `attempt` must be random.
    #[must_use]
    pub fn of_member(config: &Config, attempt: [u8; 16]) -> Self {
        Self { is_member: true, is_admitted: true, ..Self::new(config, &Map::new(), attempt) }
    }

    /// Uses another key than that of the config.
    pub(crate) fn with_key(mut self, key: &ClusterKey) -> Self {
        self.session.key = key.clone();
        self
    }

    pub(crate) const fn is_admitted(&self) -> bool {
        self.is_admitted
    }

    /// Starts again after a refusal or a lost response. `attempt` must be random.
    pub fn again(&mut self, attempt: [u8; 16]) {
        self.session.attempt = attempt;
        self.session.challenge = [0; 16];
        self.is_admitted = self.is_member;
        self.cursor = None;
        self.catalog = Catalog::default();
        self.has_first_page = false;
        self.is_complete = true;
    }

    /// Returns the next frame to send to a member. `random` must be fresh.
    #[must_use]
    pub fn question(&self, random: [u8; 24]) -> Vec<u8> {
        let request = if self.is_admitted {
            JoinRequest::Page(self.cursor.clone())
        } else {
            JoinRequest::Enter { id: self.id.clone(), entry: self.entry.clone() }
        };
        self.session.seal(request, random)
    }

    /// Processes the frame that a member sent back.
    ///
    /// # Errors
    /// If the frame is not a response to the request. Then nothing has changed.
    pub fn answer(&mut self, frame: &[u8]) -> Result<JoinStep, InvalidResponse> {
        Ok(match self.session.open(frame)? {
            JoinResponse::Challenge(challenge) => {
                self.session.challenge = challenge;
                JoinStep::Ask
            }
            JoinResponse::Wait => JoinStep::Wait,
            JoinResponse::Refused { why, again } => JoinStep::Refused { why, again },
            // These answer other kinds of requests, which a `Joiner` never sends.
            JoinResponse::Unknown { .. } | JoinResponse::Answered(_) => return Err(InvalidResponse),
            JoinResponse::Entered => {
                self.is_admitted = true;
                JoinStep::Ask
            }
            JoinResponse::Page(page) => self.on_page(page)?,
        })
    }

    /// Adds a page to the catalog. Returns the whole catalog after the last page.
    fn on_page(&mut self, page: CatalogExchange) -> Result<JoinStep, InvalidResponse> {
        // A record is sound if its size and its counters are within their limits.
        if !page.entries.iter().all(Catalog::is_sound) {
            return Err(InvalidResponse);
        }
        // Besides its entries, the catalog has a layer with the cluster's config file.
        if let Some((version, text)) = page.file {
            self.catalog.set_file(FileLayer::from_text(version, &text).ok_or(InvalidResponse)?);
        }

        let is_first_page = !self.has_first_page;
        self.has_first_page = true;
        self.is_complete &= page.brief.complete;
        for (key, record) in page.entries {
            self.catalog.merge_from_snapshot(key, record);
        }
        // Only the first page's floor is adopted. An entry may be removed after its page was sent,
        // and a later floor could make this server miss that removal.
        if is_first_page {
            self.catalog.raise_floor(page.brief.floor);
        }

        self.cursor = page.after;
        if self.cursor.is_some() {
            return Ok(JoinStep::Ask);
        }

        let mut catalog = std::mem::take(&mut self.catalog);
        catalog.set_complete(self.is_complete);
        Ok(JoinStep::Joined(Box::new(catalog)))
    }
}

/// The state that the requests of one attempt share.
#[derive(Debug)]
struct JoinSession {
    key: ClusterKey,
    cluster_id: String,
    /// A random id, which each response repeats.
    attempt: [u8; 16],
    /// The member's challenge; zeros until it has sent one.
    challenge: [u8; 16],
}

impl JoinSession {
    fn new(key: &ClusterKey, cluster_id: &str, attempt: [u8; 16]) -> Self {
        Self { key: key.clone(), cluster_id: cluster_id.to_owned(), attempt, challenge: [0; 16] }
    }

    /// Encrypts a request. `random` is the nonce.
    fn seal(&self, request: JoinRequest, random: [u8; 24]) -> Vec<u8> {
        let frame = JoinRequestFrame { attempt: self.attempt, challenge: self.challenge, wish: request };
        seal(&self.key, &self.cluster_id, JoinDirection::Question, &frame, random)
    }

    /// Decrypts a response, and checks that it belongs to this attempt.
    fn open(&self, frame: &[u8]) -> Result<JoinResponse, InvalidResponse> {
        match open::<JoinResponseFrame>([&self.key], &self.cluster_id, JoinDirection::Answer, frame) {
            Some((_, response)) if response.attempt == self.attempt => Ok(response.said),
            _ => Err(InvalidResponse),
        }
    }
}

//! Finds out whether this server was removed from the cluster while it was down, stopped or cut
//! off. The others then refuse its datagrams, so it would take itself for cut off, and its items
//! would stay on two hosts for ever.
//!
//! So a node without a quorum asks the voters ([`removal_queries`](super::removal_queries)), and
//! this file judges their answers:
//!
//! ```text
//!           sees no quorum, and a voter with a quorum does not know it
//!  member ──────────────────────────────────────────────────────────────▶ removed: holds nothing
//!    ▲                                                                       │
//!    └───────────────── sees a quorum, or a voter knows it ──────────────────┘
//! ```
//!
//! Several servers that were removed at once (`--force`) may be a quorum by their outdated config.
//! So a node with a quorum also asks the voters that are silent. Their word is not enough then,
//! because a voter's own config may be wrong. The voter must show the *proof*: the edit in its
//! catalog that removed this server.
//!
//! A removed server keeps running, because it may have been started before the others got the
//! config that names it. `node::replica::readmission` decides whether it asks to join again.

use std::collections::BTreeSet;

use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::removal_queries::RemovalQuery;

/// The state of the queries whether this server is still in the cluster.
pub(crate) struct RemovalDetector {
    /// The source of the random ids that match answers to queries.
    pub(super) rng: StdRng,
    /// True if this node sees no quorum, or no other server. Only then do answers without a proof
    /// count as a removal.
    isolated: bool,
    pub(super) queries: SortedMap<ServerHash, RemovalQuery>,
    /// When a voter with a quorum last answered that it does not know this server.
    reported_unknown_at: Option<Time>,
    /// When a server last answered that it knows this one.
    reported_known_at: Option<Time>,
    /// The servers that have not learned yet that this server has released items after its removal.
    /// The queries tell them (see `note_release`).
    pub(super) unaware_of_release: BTreeSet<ServerHash>,
    /// True if this server's address has changed, and the cluster has yet to record that. The
    /// queries then ask for the change.
    pub(crate) address_changed: bool,
    /// A server that has shown the edit that removed this one.
    pub(super) proven_by: Option<ServerHash>,
    /// When the proof is fetched again, because the return of this server has not worked; none if
    /// only an operator may add it again.
    proof_expires: Option<Time>,
}

impl RemovalDetector {
    /// Creates the state of a node that has not asked yet. Its random numbers are derived from the
    /// node's `seed`, and do not advance the node's own generator.
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        let seed = blake3::derive_key("flip questions of outsiders v1", seed);
        Self {
            rng: StdRng::from_seed(seed),
            isolated: true,
            queries: SortedMap::new(),
            reported_unknown_at: None,
            reported_known_at: None,
            unaware_of_release: BTreeSet::new(),
            address_changed: false,
            proven_by: None,
            proof_expires: None,
        }
    }

    pub(crate) const fn is_isolated(&self) -> bool {
        self.isolated
    }
}

/// Returns whether `at` is less than [`limits::MEMBERSHIP_RESPONSE_TTL`] ago.
pub(super) fn is_recent(at: Option<Time>, now: Time) -> bool {
    at.is_some_and(|at| now.since(at) < limits::MEMBERSHIP_RESPONSE_TTL)
}

impl Membership {
    /// Returns true while the cluster continues without this server, which then holds nothing.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.proven_by.is_some()
            || (self.removal.isolated && self.removal.reported_unknown_at.is_some())
    }

    /// Like `is_removed`, but a report without a proof counts only while it is recent. The voter
    /// behind an old report may merely have lost the record of this server's join, and may have
    /// died since. This server may then be all that is left of the cluster.
    pub(crate) fn is_removal_confirmed(&self, now: Time) -> bool {
        let is_reported = self.removal.isolated && is_recent(self.removal.reported_unknown_at, now);
        self.removal.proven_by.is_some() || is_reported
    }

    /// Handles the answer of `peer` that its config has this server.
    pub(super) fn on_reported_known(&mut self, cx: &mut Ctx, peer: ServerHash) {
        cx.changes.reachability_changed |= self.is_removed();

        // A server that knows this one accepts its usual reports about items.
        self.removal.unaware_of_release.remove(&peer);
        self.removal.reported_known_at = Some(cx.now);
        self.removal.reported_unknown_at = None;
        // A proof is withdrawn only by the server that has shown it.
        if self.removal.proven_by == Some(peer) {
            self.removal.proven_by = None;
        }
    }

    /// Handles the answer of `peer`, which sees a quorum, that its config does not have this
    /// server.
    pub(super) fn on_reported_unknown(&mut self, cx: &mut Ctx, peer: ServerHash) {
        // Ask `peer` for the proof if there is none yet. Ask also if the request to join again has
        // timed out: `proven_by` may be gone, and a new proof makes `peer` take its place.
        let is_stuck = self.removal.proof_expires.is_some_and(|at| at < cx.now);
        if (self.removal.proven_by.is_none() || is_stuck)
            && let Some(query) = self.removal.queries.get_mut(&peer)
        {
            query.wants_proof = true;
            self.send_removal_query(cx, peer);
        }

        // A single voter may have a wrong config, so its answer is ignored if another server has
        // recently confirmed that it knows this server.
        let recently_known = is_recent(self.removal.reported_known_at, cx.now);
        if !recently_known && self.leaving.is_none() {
            let was_removed = self.is_removed();
            self.removal.reported_unknown_at = Some(cx.now);
            self.report_removal(cx, was_removed);
        }
    }

    /// Records that a server has shown the edit that removed this one. `is_returning` is true if
    /// this server asks to be a member again.
    pub(crate) fn note_removal(&mut self, cx: &mut Ctx, by: ServerHash, is_returning: bool) {
        let was_removed = self.is_removed();
        self.removal.proven_by = Some(by);
        self.removal.proof_expires = is_returning.then_some(cx.now + limits::STREAM_TIMEOUT);
        self.report_removal(cx, was_removed);
    }

    /// Returns the server that has shown the edit that removed this one.
    pub(crate) fn prover_of_removal(&self, cx: &Ctx) -> Option<usize> {
        cx.server_with(self.removal.proven_by?)
    }

    /// Drops all evidence of a removal, because this server was admitted again or has bootstrapped
    /// the cluster anew.
    pub(crate) fn forget_removal(&mut self, cx: &mut Ctx) {
        cx.changes.reachability_changed |= self.is_removed();
        self.removal.proven_by = None;
        self.removal.proof_expires = None;
        self.removal.reported_unknown_at = None;
        self.removal.reported_known_at = Some(cx.now);
    }

    /// Reports that the cluster continues without this server. `was_removed` is true if that was
    /// known before.
    pub(crate) fn report_removal(&mut self, cx: &mut Ctx, was_removed: bool) {
        if self.is_removed() && !was_removed {
            reached!("removal: this server is no longer a cluster member");
            cx.event(Event::Outside);
            cx.changes.reachability_changed = true;
        }
    }

    /// Records whether this node is cut off: it sees no quorum, or no other server.
    pub(crate) fn set_isolated(&mut self, cx: &mut Ctx, isolated: bool) {
        if self.removal.isolated == isolated {
            return;
        }
        self.removal.isolated = isolated;

        // If this node is in contact with a quorum again, the earlier answers are obsolete.
        if !isolated {
            self.removal.reported_unknown_at = None;
            self.removal.reported_known_at = None;
            self.removal.unaware_of_release.clear();
            return;
        }

        // An answer that arrived before the isolation did not count then. It counts from now on
        // unless it has expired, so a removal that follows from it has not been reported yet.
        self.removal.reported_unknown_at.take_if(|at| cx.now.since(*at) > limits::MEMBERSHIP_RESPONSE_TTL);
        let was_removed = false;
        self.report_removal(cx, was_removed);
        self.schedule_discovery(cx);
    }

    /// Tells the other servers that this server has released an item, if it was removed. They
    /// ignore its usual reports about items, but have to announce the item again, because
    /// neighbours on the network still send to this host.
    pub(crate) fn note_release(&mut self, cx: &mut Ctx) {
        if self.is_removed() {
            self.removal.unaware_of_release = cx.others().map(|server| cx.hash_of(server)).collect();
            self.schedule_discovery(cx);
        }
    }
}

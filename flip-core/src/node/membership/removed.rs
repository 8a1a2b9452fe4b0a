//! Finds out whether this server was removed from the cluster while it was down, stopped or cut
//! off. The others then refuse its datagrams, so it would take itself for cut off, and its items
//! would stay on two hosts for ever.
//!
//! So a node without a quorum asks the voters by TCP, in the protocol for servers that want to join
//! ([`crate::wire::join`]):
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
//! *catalog* (the replicated config) that removed this server.
//!
//! A removed server keeps running, because it may have been started before the others got the
//! config that names it. The same queries carry three more requests (see `next_request`):
//!
//! - Tell the others that this server has released items, so that they announce those again.
//! - Let this server join again, if `forget_after` has removed it for being away too long, or if
//!   the others have lost its join. The request has its *entry*, its part of `servers` as JSON.
//! - Change this server's address in the config, if the others know it but send to an old address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, CatalogKey};
use crate::config::VOTES;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};
use crate::wire::message::{CatalogExchange, Leave};

/// The state of the queries whether this server is still in the cluster.
pub(crate) struct RemovalDetector {
    rng: StdRng,
    /// True if this node sees no quorum, or no other server.
    isolated: bool,
    queries: BTreeMap<ServerHash, RemovalQuery>,
    /// When a voter with a quorum last answered that it does not know this server.
    reported_unknown_at: Option<Time>,
    /// When a server last answered that it knows this one.
    reported_known_at: Option<Time>,
    /// Servers that have not learned yet that this one released items.
    release_unreported: BTreeSet<ServerHash>,
    /// True if this server had another address before it started.
    pub(crate) address_changed: bool,
    /// A server that has shown the edit that removed this one.
    proven_by: Option<ServerHash>,
    /// The entry with which this server asks `proven_by` to let it in again.
    pub(crate) rejoin_entry: Option<String>,
    /// Until when this server waits for `proven_by` to do so, before it may turn to another server.
    rejoin_until: Time,
}

/// The state of the queries to one server.
#[derive(Default)]
struct RemovalQuery {
    /// A random id that the answers repeat. It tells which server an answer is from.
    attempt: [u8; 16],
    /// The server's last challenge, which each query returns to show that it is no replay.
    challenge: [u8; 16],
    /// True if the last query reported that items were released.
    release_reported: bool,
    /// True if the asked server has confirmed that it knows this server. If this server has moved,
    /// the next query then asks to change its address.
    is_known: bool,
    /// True if the next query asks for the edit that removed this server.
    wants_proof: bool,
    /// This server's entry, if the asked server has never had it. The next query then asks to join.
    lost_entry: Option<String>,
    /// When this node asked last while it saw a quorum.
    last_sent: Option<Time>,
}

impl RemovalDetector {
    /// Creates the state of a node that has not asked yet. Its random numbers are derived from the
    /// node's `seed`, and do not advance the node's own generator.
    pub(crate) fn new(seed: &[u8; 32]) -> Self {
        let seed = blake3::derive_key("flip questions of outsiders v1", seed);
        Self {
            rng: StdRng::from_seed(seed),
            isolated: true,
            queries: BTreeMap::new(),
            reported_unknown_at: None,
            reported_known_at: None,
            release_unreported: BTreeSet::new(),
            address_changed: false,
            proven_by: None,
            rejoin_entry: None,
            rejoin_until: Time::ZERO,
        }
    }

    pub(crate) const fn is_isolated(&self) -> bool {
        self.isolated
    }

    /// Returns the next request to `peer`. A query carries one request, so the first that applies
    /// wins: report released items, join again, fetch the proof, change the address, or else just
    /// ask whether `peer` knows this server.
    fn next_request(
        &self,
        cx: &Ctx,
        peer: ServerHash,
        query: &RemovalQuery,
        is_leaving: bool,
    ) -> JoinRequest {
        let id = cx.config.my().id.clone();
        if query.release_reported {
            return JoinRequest::Known { id, let_go: true };
        }

        if !is_leaving {
            if self.proven_by == Some(peer)
                && let Some(entry) = &self.rejoin_entry
            {
                return JoinRequest::Enter { id, entry: entry.clone() };
            }
            if let Some(entry) = &query.lost_entry {
                return JoinRequest::Enter { id, entry: entry.clone() };
            }
        }

        if query.wants_proof {
            let bucket = catalog::bucket(CatalogKey::Server(id).hash());
            JoinRequest::Page(Some((bucket, None)))
        } else if query.is_known && self.address_changed {
            JoinRequest::Enter { id, entry: address_change_entry(cx.local_addr()) }
        } else {
            JoinRequest::Known { id, let_go: false }
        }
    }

    /// Returns when a server was last asked while this node saw a quorum.
    fn last_sent(&self, peer: ServerHash) -> Option<Time> {
        self.queries.get(&peer)?.last_sent
    }

    /// Returns whether a server was never asked while this node saw a quorum, or so long ago that
    /// its response has expired.
    fn is_query_due(&self, peer: ServerHash, now: Time) -> bool {
        !is_recent(self.last_sent(peer), now)
    }
}

/// Returns whether `at` is less than [`limits::MEMBERSHIP_RESPONSE_TTL`] ago.
fn is_recent(at: Option<Time>, now: Time) -> bool {
    at.is_some_and(|at| now.since(at) < limits::MEMBERSHIP_RESPONSE_TTL)
}

/// Returns the entry with which a server asks for a new address. Its value for `votes` is invalid
/// on purpose. The others read only the address of a server that they know. If they have removed
/// the server meanwhile, the invalid value keeps this request from adding it again.
fn address_change_entry(here: SocketAddr) -> String {
    json!({ "ip": here.ip(), "port": here.port(), VOTES: "as before" }).to_string()
}

impl Membership {
    /// Returns true while the cluster continues without this server, which then holds nothing.
    pub(crate) fn is_removed(&self) -> bool {
        self.removal.proven_by.is_some()
            || (self.removal.isolated && self.removal.reported_unknown_at.is_some())
    }

    /// Returns whether the removal is proven, or a voter still reports it. An old report is not
    /// enough: that voter may only have lost this server's join and died since, and this server may
    /// be all that is left of the cluster.
    pub(crate) fn is_removal_confirmed(&self, now: Time) -> bool {
        let is_reported = self.removal.isolated && is_recent(self.removal.reported_unknown_at, now);
        self.removal.proven_by.is_some() || is_reported
    }

    /// Asks the silent voters whether they have removed this server, although it sees a quorum.
    /// Each is asked at most once per `MEMBERSHIP_RESPONSE_TTL`. The voters that have left in order
    /// share one query in that time, and take turns.
    pub(crate) fn query_silent_voters(&mut self, cx: &mut Ctx) {
        let not_up = cx.other_voters().filter(|voter| !self.view.is_up(*voter));
        let (left, mut silent): (Vec<_>, Vec<_>) = not_up.partition(|voter| self.has_left(*voter));
        if left.iter().all(|voter| self.removal.is_query_due(cx.hash_of(*voter), cx.now))
            && let Some(next) =
                left.into_iter().min_by_key(|voter| self.removal.last_sent(cx.hash_of(*voter)))
        {
            silent.push(next);
        }

        let receivers: BTreeSet<_> = silent.into_iter().map(|voter| cx.hash_of(voter)).collect();
        for peer in receivers.into_iter().chain(self.removal.proven_by) {
            if !self.removal.is_query_due(peer, cx.now) {
                continue;
            }
            self.send_removal_query(cx, peer);
            if let Some(query) = self.removal.queries.get_mut(&peer) {
                query.last_sent = Some(cx.now);
            }
        }
    }

    /// Asks the voters if so many of them are silent that this server may have been removed.
    pub(crate) fn suspect_removal(&mut self, cx: &mut Ctx) {
        let heard =
            cx.other_voters().filter(|voter| !self.cases.contains_key(voter) && self.view.is_up(*voter));
        if heard.count() + usize::from(cx.is_voter()) < cx.config.quorum {
            self.query_removal(cx);
        }
    }

    /// Asks the voters whether they know this server. The query also reports that items were
    /// released, if the receiver has not learned that yet.
    pub(crate) fn query_removal(&mut self, cx: &mut Ctx) {
        let mut receivers: BTreeSet<_> = cx.other_voters().map(|voter| cx.hash_of(voter)).collect();
        receivers.extend(&self.removal.release_unreported);
        if cx.config.forget_after.is_some() {
            // All the voters that this node knows may have been replaced.
            if let Some(server) = cx.others().choose(&mut self.removal.rng) {
                receivers.insert(cx.hash_of(server));
            }
            if let Some(prover) = self.removal.proven_by {
                receivers.insert(prover);
            }
        }

        for peer in receivers {
            self.send_removal_query(cx, peer);
        }
    }

    /// Asks one server whether it knows this one.
    pub(crate) fn send_removal_query(&mut self, cx: &mut Ctx, peer: ServerHash) {
        let Some(server) = cx.server_with(peer) else {
            self.removal.release_unreported.remove(&peer);
            // `peer` is gone from this node's config. Only a member gets such changes of the
            // config, so a proof from `peer` that this server was removed is void.
            if self.removal.proven_by == Some(peer) {
                self.removal.proven_by = None;
                cx.changes.reachability_changed = true;
            }
            return;
        };

        let removal = &mut self.removal;
        let query = removal
            .queries
            .entry(peer)
            .or_insert_with(|| RemovalQuery { attempt: removal.rng.random(), ..RemovalQuery::default() });
        query.release_reported = removal.release_unreported.contains(&peer);

        let query = &removal.queries[&peer];
        let request = removal.next_request(cx, peer, query, self.leaving.is_some());
        let frame = JoinRequestFrame { attempt: query.attempt, challenge: query.challenge, wish: request };

        let random = self.removal.rng.random();
        let key = cx.key_for_stranger(random);
        let data = seal(key, &cx.config.cluster_id, JoinDirection::Question, &frame, random);
        cx.open_stream(server, data);
    }

    /// Handles the answer of a server to a removal query. Returns the part of its catalog that
    /// shows whether this server was removed, if it was asked for.
    pub(crate) fn on_removal_response(
        &mut self,
        cx: &mut Ctx,
        frame: &[u8],
    ) -> Option<(ServerHash, CatalogExchange)> {
        let keys = cx.channel.seals.ring().keys();
        let opened = open::<JoinResponseFrame>(keys, &cx.config.cluster_id, JoinDirection::Answer, frame);
        let (_, JoinResponseFrame { attempt, said: response }) = opened?;

        let (&peer, query) = self.removal.queries.iter_mut().find(|(_, query)| query.attempt == attempt)?;
        if !matches!(response, JoinResponse::Challenge(_) | JoinResponse::Wait) {
            query.lost_entry = None;
        }

        match response {
            JoinResponse::Challenge(challenge) => {
                if query.challenge != challenge {
                    // Only a new challenge is answered at once, so that the same one causes no
                    // endless exchange.
                    query.challenge = challenge;
                    self.send_removal_query(cx, peer);
                }
            }
            JoinResponse::Entered => {
                if self.removal.address_changed {
                    // The queries alternate between "do you know me?" and "change my address". A
                    // different request needs a new attempt id.
                    query.attempt = self.removal.rng.random();
                    query.is_known = !query.is_known;
                }
                self.on_reported_known(cx, peer);
            }
            JoinResponse::Unknown { quorum } => {
                if query.release_reported {
                    self.on_release_acknowledged(cx, peer);
                }
                // Only a server that sees a quorum speaks for the cluster.
                if quorum {
                    self.on_reported_unknown(cx, peer);
                }
            }
            JoinResponse::Refused { .. } => {
                query.attempt = self.removal.rng.random();
                query.is_known = false;
            }
            JoinResponse::Page(page) => {
                if query.wants_proof {
                    query.wants_proof = false;
                    return Some((peer, page));
                }
            }
            JoinResponse::Wait | JoinResponse::Answered(_) => {}
        }
        None
    }

    /// Handles the answer of a server that it knows this one.
    fn on_reported_known(&mut self, cx: &mut Ctx, peer: ServerHash) {
        cx.changes.reachability_changed |= self.is_removed();

        self.removal.release_unreported.remove(&peer);
        self.removal.reported_known_at = Some(cx.now);
        self.removal.reported_unknown_at = None;
        if self.removal.proven_by == Some(peer) {
            self.removal.proven_by = None;
        }
    }

    /// Records that a server which does not know this one has learned that its items were released.
    /// That also acknowledges a leave message.
    fn on_release_acknowledged(&mut self, cx: &mut Ctx, peer: ServerHash) {
        self.removal.release_unreported.remove(&peer);
        if let Some(server) = cx.server_with(peer) {
            self.on_leave_ack(cx, server, Leave { generation: cx.generation });
        }
    }

    /// Handles the answer of a server with a quorum that it does not know this one.
    fn on_reported_unknown(&mut self, cx: &mut Ctx, peer: ServerHash) {
        // The server that was asked to let this one in may be gone.
        let is_stuck = self.removal.rejoin_entry.is_some() && self.removal.rejoin_until < cx.now;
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

    /// Records that a server has shown the edit that removed this one.
    pub(crate) fn note_removal(&mut self, cx: &mut Ctx, by: ServerHash) {
        let was_removed = self.is_removed();
        self.removal.proven_by = Some(by);
        if self.removal.rejoin_entry.is_some() {
            // That server may remember the last attempt, and would not repeat its edit.
            self.removal.queries.remove(&by);
            self.removal.rejoin_until = cx.now + 2 * limits::MEMBERSHIP_RESPONSE_TTL;
        }
        self.report_removal(cx, was_removed);
    }

    /// Asks the server `to`, which has never had this server's entry, to let this server in. The
    /// missing entry proves no removal, because `to` may only be behind.
    pub(crate) fn repeat_join(&mut self, cx: &mut Ctx, to: ServerHash, entry: String) {
        let attempt = self.removal.rng.random();
        let query = RemovalQuery { attempt, lost_entry: Some(entry), ..RemovalQuery::default() };
        self.removal.queries.insert(to, query);
        self.send_removal_query(cx, to);
    }

    /// Drops all evidence of a removal, because this server has got a new catalog or has
    /// bootstrapped the cluster anew.
    pub(crate) fn forget_removal(&mut self, cx: &mut Ctx) {
        cx.changes.reachability_changed |= self.is_removed();
        self.removal.proven_by = None;
        self.removal.reported_unknown_at = None;
        self.removal.rejoin_entry = None;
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
    pub(crate) fn note_isolation(&mut self, cx: &mut Ctx, isolated: bool) {
        if self.removal.isolated == isolated {
            return;
        }
        self.removal.isolated = isolated;

        if !isolated {
            self.removal.reported_unknown_at = None;
            self.removal.reported_known_at = None;
            self.removal.release_unreported.clear();
            return;
        }

        self.removal.reported_unknown_at.take_if(|at| cx.now.since(*at) > limits::MEMBERSHIP_RESPONSE_TTL);
        self.report_removal(cx, false);
        self.schedule_discovery(cx);
    }

    /// Tells the other servers that this server has released an item, if it was removed. They
    /// ignore its usual reports about items, but have to announce the item again, because
    /// neighbours on the network still send to this host.
    pub(crate) fn note_release(&mut self, cx: &mut Ctx) {
        if self.is_removed() {
            self.removal.release_unreported = cx.others().map(|server| cx.hash_of(server)).collect();
            self.schedule_discovery(cx);
        }
    }

    /// Repeats by stream that this node releases its items, because servers that do not acknowledge
    /// its leave message may not know it.
    pub(crate) fn report_release(&mut self, cx: &mut Ctx, waiting: &BTreeSet<usize>) {
        let waiting = waiting.iter().map(|server| cx.hash_of(*server));
        self.removal.release_unreported = waiting.collect();
        for peer in self.removal.release_unreported.clone() {
            self.send_removal_query(cx, peer);
        }
    }
}

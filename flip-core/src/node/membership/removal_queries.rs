//! Asks other servers whether they have removed this one from the cluster.
//! [`removed`](super::removed) draws the conclusions from the answers.
//!
//! A removed server's datagrams are refused, so a *query* goes by TCP, in the protocol for servers
//! that want to join ([`crate::wire::join`]). Each query carries the first of these requests that
//! applies (`next_request`):
//!
//! 1. Note that this server has released its items, so that their new holders announce them again.
//! 2. Send the *proof*: the edit in the catalog that removed this server.
//! 3. Change this server's address in the config, because it has moved.
//! 4. Tell whether the config still has this server.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rand::RngExt;
use rand::seq::IteratorRandom;
use serde_json::json;

use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::catalog::{self, CatalogKey};
use crate::config::VOTES;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::removed::{RemovalDetector, is_recent};
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};
use crate::wire::message::{CatalogExchange, Leave};

/// The state of the queries to one server.
#[derive(Default)]
pub(super) struct RemovalQuery {
    /// A random id that the answers repeat. It tells which server an answer is from.
    attempt: [u8; 16],
    /// The server's last challenge, which each query returns to show that it is no replay.
    challenge: [u8; 16],
    /// True if the last query reported that items were released.
    reports_release: bool,
    /// True if the asked server has confirmed that it knows this server. If this server has moved,
    /// the next query then asks to change its address.
    is_known: bool,
    /// True if the next query asks for the edit that removed this server.
    pub(super) wants_proof: bool,
    /// When this node asked last while it saw a quorum.
    last_sent: Option<Time>,
}

impl Membership {
    /// Asks the voters whether they know this server. The query also reports that items were
    /// released, if the receiver has not learned that yet.
    pub(crate) fn query_removal(&mut self, cx: &mut Ctx) {
        let mut receivers: BTreeSet<_> = cx.other_voters().map(|voter| cx.hash_of(voter)).collect();
        receivers.extend(&self.removal.unaware_of_release);
        if cx.config.forget_after.is_some() {
            // With `forget_after`, the cluster removes members that stay away for long, so all the
            // voters that this node knows may have been replaced. Ask other servers too.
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

    /// Asks the voters if so many of them are silent that this server may have been removed.
    pub(crate) fn suspect_removal(&mut self, cx: &mut Ctx) {
        // `cases` has the servers that are suspected of being down.
        let heard =
            cx.other_voters().filter(|voter| !self.cases.contains_key(voter) && self.view.is_up(*voter));
        if heard.count() + usize::from(cx.is_voter()) < cx.config.quorum {
            self.query_removal(cx);
        }
    }

    /// Asks the silent voters whether they have removed this server, although it sees a quorum:
    /// servers that were removed together may be a quorum by their outdated config. Each voter is
    /// asked at most once per `MEMBERSHIP_RESPONSE_TTL`. Of the voters that have announced their
    /// leave, only one is asked in that time, and they take turns.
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

    /// Repeats by TCP that this node releases its items, because servers that do not acknowledge
    /// its leave message may not know it.
    pub(crate) fn report_release_by_stream(&mut self, cx: &mut Ctx, waiting: &BTreeSet<usize>) {
        let waiting = waiting.iter().map(|server| cx.hash_of(*server));
        self.removal.unaware_of_release = waiting.collect();
        for peer in self.removal.unaware_of_release.clone() {
            self.send_removal_query(cx, peer);
        }
    }

    /// Asks one server whether it knows this one.
    pub(crate) fn send_removal_query(&mut self, cx: &mut Ctx, peer: ServerHash) {
        let Some(server) = cx.server_with(peer) else {
            self.removal.unaware_of_release.remove(&peer);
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
        query.reports_release = removal.unaware_of_release.contains(&peer);

        let query = &removal.queries[&peer];
        let request = removal.next_request(cx, query);
        let frame = JoinRequestFrame { attempt: query.attempt, challenge: query.challenge, wish: request };

        let random = self.removal.rng.random();
        let key = cx.key_for_non_member(random);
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

        match response {
            JoinResponse::Challenge(challenge) => {
                if query.challenge != challenge {
                    // Only a new challenge is answered at once, so that the same one causes no
                    // endless exchange.
                    query.challenge = challenge;
                    self.send_removal_query(cx, peer);
                }
            }
            // `Entered` means that `peer` has this server in its config.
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
                if query.reports_release {
                    self.on_release_acknowledged(cx, peer);
                }
                // Only a server that sees a quorum speaks for the cluster.
                if quorum {
                    self.on_reported_unknown(cx, peer);
                }
            }
            JoinResponse::Refused { .. } => {
                // Start a new attempt, and no longer assume that `peer` knows this server.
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

    /// Records that a server which does not know this one has learned that its items were released.
    /// That also acknowledges a leave message.
    fn on_release_acknowledged(&mut self, cx: &mut Ctx, peer: ServerHash) {
        self.removal.unaware_of_release.remove(&peer);
        if let Some(server) = cx.server_with(peer) {
            self.on_leave_ack(cx, server, Leave { generation: cx.generation });
        }
    }
}

impl RemovalDetector {
    /// Returns the next request of a query.
    fn next_request(&self, cx: &Ctx, query: &RemovalQuery) -> JoinRequest {
        let id = cx.config.my().id.clone();
        if query.reports_release {
            return JoinRequest::Known { id, let_go: true };
        }

        if query.wants_proof {
            // The catalog is fetched in pages, sorted by hash bucket. Ask only for the page that
            // begins at the bucket of this server's entry.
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

/// Returns the entry with which a server asks for a new address. Its value for `votes` is invalid
/// on purpose. The others read only the address of a server that they know. If they have removed
/// the server meanwhile, the invalid value keeps this request from adding it again.
fn address_change_entry(here: SocketAddr) -> String {
    json!({ "ip": here.ip(), "port": here.port(), VOTES: "as before" }).to_string()
}

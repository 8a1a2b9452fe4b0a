//! The member's side of joining: a server that has the cluster's key may ask any member to let it
//! in. `rules::join` is the side of the joining server. One *attempt*, which has a random id, takes
//! these steps, each a request that `on_join` answers:
//!
//! 1. The first request gets only a *challenge*, which all later requests must repeat. So a replay
//!    changes nothing. The challenge is derived from a secret of this process, the attempt and the
//!    time, so this node need not remember it.
//! 2. `Enter` makes this member add the server to the catalog (`admission`). The server repeats the
//!    request until a majority has stored that edit.
//! 3. `Page` fetches the catalog, one page at a time.
//!
//! Two other requests use the same frames: `Known` asks whether the sender is still a member, and
//! `Ask` is a query to the program that runs this node.

mod address_changes;
mod admission;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use serde_json::{Map, Value};

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::CatalogKey;
use crate::config::DEFAULT_PORT;
use crate::interface::Output;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};

/// Length of a period. A challenge is valid in the one in which it was made, and in the next.
const CHALLENGE_PERIOD: Duration = Duration::from_secs(30);

/// How long an attempt or a query is remembered. That outlasts the validity of its challenge.
const REQUEST_TTL: Duration = CHALLENGE_PERIOD.saturating_mul(3);

/// Number of attempts, and of queries, that are remembered so that a replay does not repeat them.
const MAX_REMEMBERED_REQUESTS: usize = 1024;

/// The random id that all requests of one attempt have.
type AttemptId = [u8; 16];

/// The attempts to join that this node knows.
#[derive(Default)]
pub(crate) struct JoinTable {
    /// The secret behind the challenges. It is drawn when the first one is needed.
    secret: Option<[u8; 32]>,
    attempts: SortedMap<AttemptId, JoinAttempt>,
    /// The attempts whose server id or address belongs to a member that seems to run, each with its
    /// beginning. `admission` pings that member to see whether it has answered since then.
    contested: SortedMap<AttemptId, Time>,
    queries: SortedMap<AttemptId, PendingProgramQuery>,
    /// Requests that the program has not taken yet, with their ids.
    pub(crate) new_queries: VecDeque<(u64, String)>,
    /// The counter from which queries and the edits of `admission` get their numbers.
    last_id: u64,
}

/// A request to the program that runs this node.
struct PendingProgramQuery {
    since: Time,
    id: u64,
    answer: Option<String>,
}

/// An attempt to join that was refused, or for which an edit was made.
struct JoinAttempt {
    since: Time,
    /// The id and address of the joining server.
    id: String,
    addr: String,
    /// The id with which the edit was submitted, and with which its result comes back.
    requester: Requester,
    /// The result; none while the edit is being made.
    result: Option<Result<(), String>>,
}

impl ReplicaManager {
    /// Answers a frame of a server that is not in the cluster. A frame that no key decrypts gets no
    /// answer.
    pub(crate) fn on_join(&mut self, base: &mut LowerLayers, items: &mut Items, conn: u64, frame: &[u8]) {
        let keys: Vec<_> = base.cx.channel.seals.opening_keys().cloned().collect();
        let opened =
            open::<JoinRequestFrame>(&keys, &base.cx.config.cluster_id, JoinDirection::Question, frame);
        let Some((key, JoinRequestFrame { attempt, challenge, wish: request })) = opened else { return };

        let period = base.cx.now.as_nanos() / CHALLENGE_PERIOD.as_nanos() as u64;
        let valid_challenges =
            [period, period.saturating_sub(1)].map(|period| self.join_challenge(base, attempt, period));

        let response = match request {
            // Without a valid challenge, the request may be a replay.
            _ if !valid_challenges.contains(&challenge) => JoinResponse::Challenge(valid_challenges[0]),
            // Two clusters have met, and this node's cluster has yielded to the other one. This
            // node's catalog is about to be replaced, so it must not be passed on.
            JoinRequest::Enter { .. } | JoinRequest::Page(_) if self.has_yielded() => {
                JoinResponse::Refused { why: "it is joining another cluster".into(), again: true }
            }
            JoinRequest::Enter { id, entry } => self.admit_server(base, attempt, id, &entry),
            JoinRequest::Page(after) => self.page_for_non_member(after),
            JoinRequest::Known { id, let_go } => self.answer_membership_query(base, items, &id, let_go),
            JoinRequest::Ask(text) => self.query_program(base, attempt, text),
        };

        let random = base.cx.rng.random();
        let reply = JoinResponseFrame { attempt, said: response };
        let data = seal(key, &base.cx.config.cluster_id, JoinDirection::Answer, &reply, random);
        base.cx.emit(Output::StreamReply { conn, data });
    }

    /// Returns the challenge for an attempt in this period.
    fn join_challenge(&mut self, base: &mut LowerLayers, attempt: AttemptId, period: u64) -> [u8; 16] {
        let secret = self.joins.secret.get_or_insert_with(|| base.cx.rng.random());
        let hash =
            blake3::Hasher::new_keyed(secret).update(&attempt).update(&period.to_be_bytes()).finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    /// Returns a page of the catalog for a server that is not in the cluster yet.
    pub(crate) fn page_for_non_member(&self, after: Option<(u16, Option<CatalogKey>)>) -> JoinResponse {
        if !self.has_catalog {
            let why = "this server does not accept joins; try another server".into();
            return JoinResponse::Refused { why, again: false };
        }
        JoinResponse::Page(self.replica.page_of_all(after))
    }

    /// Answers a server's query whether the config still names it: `Entered` means yes. If the
    /// server was removed and has just released its items, this node announces its own items to the
    /// network again, because it may be their new holder.
    fn answer_membership_query(
        &mut self,
        base: &LowerLayers,
        items: &mut Items,
        id: &str,
        has_released_items: bool,
    ) -> JoinResponse {
        if self.adoption.wanted.servers.iter().any(|server| server.id == id && !server.retired) {
            return JoinResponse::Entered;
        }

        if has_released_items {
            reached!("removal: a removed server released its items");
            items.reannounce_all(base);
        }
        // The asking server believes that it was removed only if `quorum` is true. So only a node
        // that can speak for the cluster sets it: one that sees a quorum and is not stopping. A
        // lone server that may still find its cluster does not qualify either.
        let quorum =
            base.members.has_quorum && base.members.leaving.is_none() && !self.may_still_find_cluster(base);
        JoinResponse::Unknown { quorum }
    }

    /// Passes a query to the program that runs the node, once, or returns its answer.
    fn query_program(&mut self, base: &mut LowerLayers, attempt: AttemptId, text: String) -> JoinResponse {
        self.joins.queries.retain(|_, query| base.cx.now.since(query.since) <= REQUEST_TTL);
        if let Some(query) = self.joins.queries.get(&attempt) {
            return query.answer.clone().map_or(JoinResponse::Wait, JoinResponse::Answered);
        }

        let unanswered = self.joins.queries.values().filter(|query| query.answer.is_none()).count();
        if unanswered >= limits::MAX_CONCURRENT_JOINS || self.joins.queries.len() >= MAX_REMEMBERED_REQUESTS {
            return JoinResponse::Refused { why: "too many requests at once".into(), again: true };
        }

        self.joins.last_id += 1;
        let id = self.joins.last_id;
        self.joins.queries.insert(attempt, PendingProgramQuery { since: base.cx.now, id, answer: None });
        self.joins.new_queries.push_back((id, text));
        JoinResponse::Wait
    }

    /// Keeps the answer of the program until it is fetched.
    pub(crate) fn on_program_response(&mut self, id: u64, answer: String) {
        if let Some(query) = self.joins.queries.values_mut().find(|query| query.id == id) {
            query.answer = Some(answer);
        }
    }
}

/// Returns whether this node, if it is stopping, should still admit a joining server, although a
/// stopping node normally refuses edits of the catalog. That is so if all other members that are up
/// are stopping too, because then only a joining server could take over their votes.
pub(super) fn needs_successor(base: &LowerLayers) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    let all_stop = members.up_others(cx).into_iter().all(|server| gossip.is_departing(cx, members, server));
    all_stop && may_need_successor(base)
}

/// Like [`needs_successor`], before this node has heard who else stops. That applies only to
/// clusters that remove absent members (`forget_after`), and only until it sends its leave message.
pub(crate) fn may_need_successor(base: &LowerLayers) -> bool {
    let LowerLayers { cx, members, .. } = base;
    let has_said_goodbye = members.leaving.as_ref().is_some_and(|leaving| leaving.unacknowledged.is_some());
    cx.config.forget_after.is_some() && members.has_quorum && !has_said_goodbye
}

/// Returns the address in the entry of a server.
fn entry_address(entry: &Map<String, Value>) -> Option<SocketAddr> {
    let ip: IpAddr = entry.get("ip")?.as_str()?.parse().ok()?;
    let port = match entry.get("port") {
        Some(port) => u16::try_from(port.as_u64()?).ok()?,
        None => DEFAULT_PORT,
    };
    Some(SocketAddr::new(ip, port))
}

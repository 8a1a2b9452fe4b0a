//! The member's side of joining: a server that has the cluster's key may ask any member to let it
//! in. `rules::join` is the side of the joining server. One *attempt*, which has a random id, takes
//! these steps, each a request that `on_join` answers:
//!
//! 1. The first request gets only a *challenge*, which all later requests must repeat. So a replay
//!    changes nothing. The challenge is derived from a secret of this process, the attempt and the
//!    time, so this node need not remember it.
//! 2. `Enter` makes this member add the server to the catalog, the cluster's replicated config. The
//!    server repeats the request until a majority has stored that edit. An attempt makes only one
//!    edit, however often its request is repeated.
//! 3. `Page` fetches the catalog, one page at a time.
//!
//! Two other requests use the same frames: `Known` asks whether the sender is still a member, and
//! `Ask` is a query to the program that runs this node.
//!
//! This file also records the new address of a member that has moved (`record_address_changes`).

mod recovery;
mod rejoin;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use serde_json::{Map, Value};

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, Catalog, CatalogKey, Edit, VOTES};
use crate::config::{Config, DEFAULT_PORT, Server};
use crate::interface::NodeOutput;
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{ReplicaManager, file_merge};
use crate::rules::loss::PingPurpose;
use crate::wire::join::{
    JoinDirection, JoinRequest, JoinRequestFrame, JoinResponse, JoinResponseFrame, open, seal,
};
use crate::wire::message::CatalogExchange;

/// The first requester number for servers that join. Lower numbers belong to the driver.
pub(super) const FIRST_JOIN_REQUESTER: u64 = 1 << 63;

/// The requester of an edit that this node makes for itself. Nobody waits for its answer.
pub(crate) const NO_REQUESTER: u64 = u64::MAX;

/// Length of a period. A challenge is valid in the one in which it was made, and in the next.
const CHALLENGE_PERIOD: Duration = Duration::from_secs(30);

/// How long an attempt or a query is remembered. That outlasts the validity of its challenge.
const REQUEST_TTL: Duration = CHALLENGE_PERIOD.saturating_mul(3);

/// Number of attempts, and of queries, that are remembered so that a replay does not repeat them.
const MAX_REMEMBERED_REQUESTS: usize = 1024;

/// The attempts to join that this node knows.
#[derive(Default)]
pub(crate) struct JoinTable {
    /// The secret behind the challenges. It is drawn when the first one is needed.
    secret: Option<[u8; 32]>,
    attempts: BTreeMap<[u8; 16], JoinProgress>,
    /// The attempts whose id or address belongs to a member that seems to run, each with its
    /// beginning.
    contested: BTreeMap<[u8; 16], Time>,
    queries: BTreeMap<[u8; 16], PendingProgramQuery>,
    /// Requests that the program has not taken yet, with their ids.
    pub(crate) new_queries: VecDeque<(u64, String)>,
    last_id: u64,
    recovery: recovery::Recovery,
    rejoin: rejoin::Rejoin,
}

/// A request to the program that runs this node.
struct PendingProgramQuery {
    since: Time,
    id: u64,
    answer: Option<String>,
}

/// An attempt to join that was refused, or for which an edit was made.
struct JoinProgress {
    since: Time,
    id: String,
    addr: String,
    requester: u64,
    /// The result; none while the edit is being made.
    result: Option<Result<(), String>>,
}

impl ReplicaManager {
    /// Answers a frame of a server that is not in the cluster. A frame that does not open gets no
    /// answer.
    pub(crate) fn on_join(&mut self, base: &mut LowerLayers, items: &mut Items, conn: u64, frame: &[u8]) {
        let keys: Vec<_> = base.cx.channel.seals.opening_keys().cloned().collect();
        let opened =
            open::<JoinRequestFrame>(&keys, &base.cx.config.cluster_id, JoinDirection::Question, frame);
        let Some((key, JoinRequestFrame { attempt, challenge, wish: request })) = opened else { return };

        let epoch = base.cx.now.as_nanos() / CHALLENGE_PERIOD.as_nanos() as u64;
        let valid = [epoch, epoch.saturating_sub(1)].map(|epoch| self.join_challenge(base, attempt, epoch));

        let response = match request {
            // Without a valid challenge, the request may be a replay.
            _ if !valid.contains(&challenge) => JoinResponse::Challenge(valid[0]),
            JoinRequest::Enter { .. } | JoinRequest::Page(_) if self.is_replaced() => {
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
        base.cx.emit(NodeOutput::StreamReply { conn, data });
    }

    /// Passes a query to the program that runs the node, once, or returns its answer.
    fn query_program(&mut self, base: &mut LowerLayers, attempt: [u8; 16], text: String) -> JoinResponse {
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

    /// Returns the challenge for an attempt in this period.
    fn join_challenge(&mut self, base: &mut LowerLayers, attempt: [u8; 16], epoch: u64) -> [u8; 16] {
        let secret = self.joins.secret.get_or_insert_with(|| base.cx.rng.random());
        let hash = blake3::Hasher::new_keyed(secret).update(&attempt).update(&epoch.to_be_bytes()).finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    /// Lets a server into the cluster, or returns how far its attempt has come. In a refusal,
    /// `again` is true if a new attempt may succeed later.
    fn admit_server(
        &mut self,
        base: &mut LowerLayers,
        attempt: [u8; 16],
        id: String,
        entry: &str,
    ) -> JoinResponse {
        self.joins.attempts.retain(|_, progress| {
            progress.result.is_none() || base.cx.now.since(progress.since) <= REQUEST_TTL
        });
        if let Some(progress) = self.joins.attempts.get(&attempt) {
            return match &progress.result {
                None => JoinResponse::Wait,
                Some(Ok(())) => JoinResponse::Entered,
                Some(Err(why)) => JoinResponse::Refused { why: why.clone(), again: true },
            };
        }

        let refused = |why: String, again| JoinResponse::Refused { why, again };
        let Ok(Value::Object(value)) = serde_json::from_str(entry) else {
            return refused("the request has no server entry".into(), false);
        };
        let Some(addr) = entry_address(&value) else {
            return refused("the request has no server address".into(), false);
        };

        if self.awaits_greetings(base) || self.awaits_sign_of_life(base, attempt, &id, addr) {
            return JoinResponse::Wait;
        }

        let servers = &self.adoption.wanted.servers;
        let known = servers.iter().find(|server| server.id == id && !server.retired);
        if let Some(known) = known
            && let Some(response) = answer_known_server(base, known, addr)
        {
            return response;
        }

        let unfinished = self.joins.attempts.values().filter(|attempt| attempt.result.is_none()).count();
        if unfinished >= limits::MAX_CONCURRENT_JOINS || self.joins.attempts.len() >= MAX_REMEMBERED_REQUESTS
        {
            return refused("too many servers are joining at once".into(), true);
        }

        self.joins.last_id += 1;
        let requester = FIRST_JOIN_REQUESTER + self.joins.last_id;
        let mut progress = JoinProgress {
            since: base.cx.now,
            id: id.clone(),
            addr: addr.to_string(),
            requester,
            result: None,
        };

        // Another entry may have this address. If its server has moved, the entry is corrected.
        // Otherwise the joining server replaces that one, or is refused.
        let at_address = servers.iter().find(|server| server.addr == addr && !server.retired);
        let correction = at_address.and_then(|server| correct_address(base, server));
        let previous = if correction.is_none() { at_address } else { None };
        if let Some(previous) = previous
            && let Some(again) = keeps_address(base, previous)
        {
            // The refusal is remembered, or a replay would replace that server once it has left.
            let why = format!("address {addr} is already used by server {}", previous.id);
            progress.result = Some(Err(why.clone()));
            self.joins.attempts.insert(attempt, progress);
            return refused(why, again);
        }

        let mut edits = if known.is_some() {
            // The server has moved, and its other settings stay.
            let change = value.into_iter().filter(|(key, _)| key == "ip" || key == "port").collect();
            vec![Edit::ChangeServer { id: id.clone(), change }]
        } else {
            self.join_edits(base, &id, value, previous)
        };
        if let Some(previous) = previous {
            // If the replaced server votes, the other voters have to agree to its removal.
            edits.push(Edit::RemoveServer { id: previous.id.clone() });
        }
        if let Some(correction) = correction {
            edits.push(correction);
        }

        self.joins.attempts.insert(attempt, progress);
        let command = Command::Edit { edits, local: false, force: false, timeout: limits::PROPOSAL_TTL };
        self.on_edit_command(base, requester, &command);
        JoinResponse::Wait
    }

    /// Returns whether a join has to wait for a *rival*: a member that seems to run, and has either
    /// the id or the address of the joining server. The rival may have died a moment ago. So it is
    /// pinged, and the join is refused for good only if the rival answers after the attempt began.
    fn awaits_sign_of_life(
        &mut self,
        base: &mut LowerLayers,
        attempt: [u8; 16],
        id: &str,
        addr: SocketAddr,
    ) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let by_id = cx.config.servers.with_id(id);
        let by_addr = cx.config.servers.with_addr(addr);
        if by_id == by_addr {
            // The server is new, or has both its id and its address already.
            return false;
        }
        let mut candidates = by_id.into_iter().chain(by_addr);
        // `Some(false)` means that the server seems to be up, and that this is not about to change.
        let rival = candidates
            .find(|server| *server != cx.config.me && members.may_be_up(cx, *server) == Some(false));
        let Some(rival) = rival else { return false };

        let contested = &mut self.joins.contested;
        contested.retain(|_, since| cx.now.since(*since) < CHALLENGE_PERIOD);
        if contested.len() >= MAX_REMEMBERED_REQUESTS {
            return true;
        }

        let since = *contested.entry(attempt).or_insert(cx.now);
        let has_answered = members.last_proven_alive(rival).is_some_and(|at| at >= since);
        if !has_answered {
            members.ping(cx, rival, PingPurpose::Probe);
        }
        !has_answered
    }

    /// Writes the new address of this server or of `server` into the catalog if it has moved, so
    /// that all others use it.
    pub(crate) fn record_address_changes(&mut self, base: &mut LowerLayers, server: usize) {
        let Some(replica) = self.replica.as_ref().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        if !base.members.has_quorum {
            return;
        }

        // Servers may run different config files of one version. With such a conflict, the address
        // is written even if this server's own file has it, because the files of the others may
        // not.
        let here = base.cx.local_addr();
        let has_moved = base.members.removal.address_changed
            && replica.write_error.is_none()
            && (stored_address(&replica.catalog, &base.cx.config.my().id) != Some(here)
                || !replica.catalog.file_conflicts().is_empty());
        let other_address = if base.cx.is_voter() { base.cx.take_address_change(server) } else { None };

        let mut edits = Vec::new();
        if has_moved {
            let me = base.cx.config.me;
            edits.push(log_address_change(&mut base.cx, me, here));
            base.members.removal.address_changed = false;
        }
        if let Some(addr) = other_address {
            edits.push(log_address_change(&mut base.cx, server, addr));
        }

        if !edits.is_empty() {
            let command = Command::Edit { edits, local: true, force: false, timeout: limits::PROPOSAL_TTL };
            self.on_edit_command(base, NO_REQUESTER, &command);
        }
    }

    /// Returns the edits that add a joining server. Unless its entry sets `votes`, it gets a vote
    /// if there are fewer than three voters and the config file does not list them. So servers that
    /// come and go do not cost the others their quorum. If it replaces a voter (`previous`), it
    /// gets that vote, unless spare voters fill the gap anyway.
    fn join_edits(
        &self,
        base: &LowerLayers,
        id: &str,
        mut value: Map<String, Value>,
        previous: Option<&Server>,
    ) -> Vec<Edit> {
        // A request has a single address. If the config file gives this server a host name or
        // several addresses, the file's `ip` is kept.
        let key = CatalogKey::Server(id.into());
        if let Some(replica) = &self.replica
            && let Some(text) = replica.catalog.file().value(&key)
            && let Ok(mut in_file) = serde_json::from_str::<Map<String, Value>>(&text)
            && entry_address(&in_file).is_none()
            && let Some(ip) = in_file.remove("ip")
        {
            value.insert("ip".into(), ip);
        }

        let mut edits = Vec::new();
        if !value.contains_key(VOTES) {
            let listed = self.replica.as_ref().is_some_and(|replica| replica.catalog.file_lists_voters());
            let Config { servers, voters, .. } = &*base.cx.config;
            let replaces_voter =
                previous.is_some_and(|old| voters.iter().any(|at| servers[*at].id == old.id));
            let inherits_vote = replaces_voter && (listed || voters.len() > limits::AUTO_VOTER_TARGET);
            let has_room = voters.len() + self.pending_voters(&base.cx).len() < limits::AUTO_VOTER_TARGET;
            let votes = inherits_vote || (!listed && has_room);
            value.insert(VOTES.into(), votes.into());

            // Mark the server as a spare, which gets a vote when one is needed. Other members may
            // admit servers at the same time, and each may see room for a voter. So where the
            // voters agree on their set, even a server that is to vote is only a spare, and they
            // take as many spares as they need.
            if !listed && !inherits_vote && (!votes || !base.cx.voting.is_legacy()) {
                edits.push(Edit::SetNote { name: catalog::spare_vote_note(id), text: Some("true".into()) });
            }
        }
        edits.insert(0, Edit::SetServer { id: id.to_owned(), value, new: true });
        edits
    }

    /// Records the result of the edit for an attempt to join.
    pub(super) fn on_join_done(
        &mut self,
        base: &mut LowerLayers,
        requester: u64,
        result: Result<String, String>,
    ) {
        let mut attempts = self.joins.attempts.values_mut();
        let Some(attempt) = attempts.find(|attempt| attempt.requester == requester) else { return };

        attempt.result = Some(result.clone().map(drop));
        if let Some(leaving) = &mut base.members.leaving
            && result.is_ok()
        {
            leaving.admitted_at = Some(base.cx.now);
        }

        let by = format!("server {}", attempt.id);
        let from = attempt.addr.clone();
        base.cx.event(Event::Asked { by, from, what: "join".into(), result });
    }

    /// Returns a page of the catalog for a server that is not in the cluster yet.
    pub(crate) fn page_for_non_member(&self, after: Option<(u16, Option<CatalogKey>)>) -> JoinResponse {
        let Some(replica) = &self.replica else {
            let why = "this server does not accept joins; try another server".into();
            return JoinResponse::Refused { why, again: false };
        };
        // Compared with an empty catalog, every record differs.
        JoinResponse::Page(replica.build_page(&CatalogExchange::question(&Catalog::default(), after)))
    }

    /// Answers a server's query whether the config still names it. If it has just released items
    /// (`let_go`), this node announces its own items again.
    fn answer_membership_query(
        &mut self,
        base: &LowerLayers,
        items: &mut Items,
        id: &str,
        let_go: bool,
    ) -> JoinResponse {
        if self.adoption.wanted.servers.iter().any(|server| server.id == id && !server.retired) {
            return JoinResponse::Entered;
        }

        if let_go {
            reached!("removal: a removed server released its items");
            items.reannounce_all(base);
        }
        let quorum =
            base.members.has_quorum && base.members.leaving.is_none() && !self.awaits_greetings(base);
        JoinResponse::Unknown { quorum }
    }
}

/// Returns whether a requester is a server that joins.
pub(super) fn is_join(requester: u64) -> bool {
    (FIRST_JOIN_REQUESTER..file_merge::STARTUP_REQUESTER).contains(&requester)
}

/// Returns whether all members are stopping, so that only a joining server could take over their
/// votes.
pub(super) fn needs_successor(base: &LowerLayers) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    let has_said_goodbye = members.leaving.as_ref().is_some_and(|leaving| leaving.unacknowledged.is_some());
    let all_stop = members.up_others(cx).into_iter().all(|server| gossip.is_departing(cx, members, server));
    cx.config.forget_after.is_some() && members.has_quorum && all_stop && !has_said_goodbye
}

/// Answers a joining server that the config names already, because an operator has added it, or it
/// has lost its state dir. Returns none if the server has moved, so that its entry has to get the
/// new address.
fn answer_known_server(base: &LowerLayers, known: &Server, addr: SocketAddr) -> Option<JoinResponse> {
    let LowerLayers { cx, members, .. } = base;
    let id = &known.id;
    let position = cx.config.servers.with_id(id);

    // A member that rejoins may answer from a new address, which its entry does not have yet.
    let answers_there = position.is_some_and(|at| members.is_up_and_responsive(at) && cx.addr_of(at) == addr);
    if known.addr == addr || answers_there {
        // Without a quorum, only a server that has really been a member is let in. Any other entry
        // may be from an earlier attempt that no majority has stored.
        let was_voter = cx.voting.set().is_some_and(|set| set.involves(id));
        let is_member = position.is_some_and(|at| {
            was_voter || cx.config.voters.contains(&at) || members.view.get(at).generation > 0
        });
        if !members.has_quorum && !is_member {
            return Some(JoinResponse::Refused { why: "this member has no quorum".into(), again: true });
        }
        return Some(JoinResponse::Entered);
    }

    if let Some(again) = position.and_then(|server| members.may_be_up(cx, server)) {
        let at = known.addr;
        let why = format!(
            "server {id} is already running at {at}, so it cannot join from {addr}; stop the running \
             server, or choose another id"
        );
        return Some(JoinResponse::Refused { why, again });
    }

    // With a host name, the others find it where it is, and the name stays in the config.
    known.host.is_some().then_some(JoinResponse::Entered)
}

/// Logs that a server's entry gets a new address, and returns the edit for that.
fn log_address_change(cx: &mut Ctx, server: usize, addr: SocketAddr) -> Edit {
    let id = cx.server_name(server);
    cx.event(Event::Asked {
        by: format!("server {id}"),
        from: addr.to_string(),
        what: "move".into(),
        result: Ok(format!("updated the address of {id} in the config to {addr}")),
    });
    Edit::set_server_address(&id, addr)
}

/// Returns the address that the catalog has for a server; none unless its entry has one IP address.
fn stored_address(catalog: &Catalog, id: &str) -> Option<SocketAddr> {
    let entry = catalog.value(&CatalogKey::Server(id.to_owned()))?;
    entry_address(&serde_json::from_str(&entry).ok()?)
}

/// Returns the edit that corrects the entry of a server which answers from another address. That
/// server normally makes this edit itself, but may be unable to, for example with a full disk.
fn correct_address(base: &LowerLayers, server: &Server) -> Option<Edit> {
    let at = base.cx.config.servers.with_id(&server.id)?;
    let addr = base.cx.addr_of(at);
    let has_moved = addr != server.addr && server.host.is_none() && base.members.is_up_and_responsive(at);
    has_moved.then(|| Edit::set_server_address(&server.id, addr))
}

/// Returns none if a joining server may replace `server` at its address, because a quorum knows
/// that `server` has left or is down. Otherwise returns `Some(again)`, where `again` is true if a
/// later attempt may succeed.
fn keeps_address(base: &LowerLayers, server: &Server) -> Option<bool> {
    let LowerLayers { cx, members, gossip, .. } = base;
    let Some(at) = cx.config.servers.with_id(&server.id) else { return Some(true) };

    // A server with a host name is not replaced, because the name may soon resolve to another
    // address. Nor is a server with an unclean item (its `down` hook failed), which needs an
    // operator.
    let may_go = members.is_gone(at)
        && members.has_quorum
        && server.host.is_none()
        && !gossip.has_unclean_item(cx, at);
    if may_go {
        return None;
    }
    Some(members.may_be_up(cx, at).unwrap_or(true))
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

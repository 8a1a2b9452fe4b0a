//! Decides whether a server that asks to join is let in, and makes the edit that adds it to the
//! catalog. The server repeats its request under one random id, the *attempt*, until a majority has
//! stored that edit. An attempt makes only one edit.
//!
//! The config may know the server's id or its address already:
//!
//! | the id | the address | result |
//! | --- | --- | --- |
//! | is new | is new | the server is added |
//! | is known | is that server's | no edit is needed |
//! | is known | is another one | the entry gets the new address, unless the server still runs |
//! | any | is another server's | that server is replaced if it is gone, else the join fails |
//!
//! A retired server does not count here.

use std::net::SocketAddr;

use serde_json::{Map, Value};

use super::{
    AttemptId, CHALLENGE_PERIOD, JoinAttempt, JoinTable, MAX_REMEMBERED_REQUESTS, REQUEST_TTL, entry_address,
};
use crate::base::event::{Event, JOIN_ACTION};
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, CatalogKey, Edit, VOTES};
use crate::config::{Config, Server};
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::membership::AddressState;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;
use crate::rules::loss::PingPurpose;
use crate::wire::join::JoinResponse;

impl ReplicaManager {
    /// Lets a server into the cluster, or returns how far its attempt has come. `entry` is the JSON
    /// that the server wants to have under `servers` in the config. In a refusal, `again` is true
    /// if a new attempt may succeed later.
    pub(super) fn admit_server(
        &mut self,
        base: &mut LowerLayers,
        attempt: AttemptId,
        id: String,
        entry: &str,
    ) -> JoinResponse {
        if let Some(response) = self.joins.answer_repeated_attempt(attempt, base.cx.now) {
            return response;
        }

        let Ok(Value::Object(settings)) = serde_json::from_str(entry) else {
            return JoinResponse::Refused { why: "the request has no server entry".into(), again: false };
        };
        let Some(addr) = entry_address(&settings) else {
            return JoinResponse::Refused { why: "the request has no server address".into(), again: false };
        };

        // This catalog is not the cluster's, and only an operator can change that. A server that
        // took it would believe that it has rejoined.
        if base.members.is_removed() && !self.may_rejoin(&base.cx) {
            return JoinResponse::Refused { why: "the cluster has removed this member".into(), again: true };
        }

        // A server that is alone, but may be about to find its own cluster, admits nobody yet. Its
        // list of voters would otherwise replace that of the cluster.
        if self.may_still_find_cluster(base) || self.must_wait_for_rival(base, attempt, &id, addr) {
            return JoinResponse::Wait;
        }

        // `wanted` is the newest config, which this node may not be running yet.
        let servers = &self.adoption.wanted.servers;
        let known = servers.iter().find(|server| server.id == id && !server.retired);
        if let Some(known) = known
            && let Some(response) = answer_known_server(base, known, addr)
        {
            return response;
        }

        if self.joins.has_too_many_attempts() {
            return JoinResponse::Refused { why: "too many servers are joining at once".into(), again: true };
        }

        // `on_join_done` finds the attempt by this number when the edit has its result.
        self.joins.last_id += 1;
        let requester = Requester::Join(self.joins.last_id);
        let mut progress = JoinAttempt {
            since: base.cx.now,
            id: id.clone(),
            addr: addr.to_string(),
            requester,
            result: None,
        };

        // Another entry may have this address. If its server has moved, the entry is corrected.
        // Otherwise the joining server replaces that one, or is refused.
        let at_address = servers.iter().find(|server| server.addr == addr && !server.retired);
        let correction = at_address.and_then(|server| address_correction(base, server));
        let replaced = if correction.is_none() { at_address } else { None };
        if let Some(replaced) = replaced
            && let AddressClaim::InUse { may_become_free } = address_claim(base, replaced)
        {
            // The refusal is remembered, or a replay would replace that server once it has left.
            let why = format!("address {addr} is already used by server {}", replaced.id);
            progress.result = Some(Err(why.clone()));
            self.joins.attempts.insert(attempt, progress);
            return JoinResponse::Refused { why, again: may_become_free };
        }

        let mut edits = if known.is_some() {
            // The server has moved, and its other settings stay.
            let change = settings.into_iter().filter(|(key, _)| key == "ip" || key == "port").collect();
            vec![Edit::ChangeServer { id: id.clone(), change }]
        } else {
            self.join_edits(base, &id, settings, replaced)
        };
        // If the replaced server votes, the other voters have to agree to its removal.
        edits.extend(replaced.map(|server| Edit::RemoveServer { id: server.id.clone() }));
        edits.extend(correction);

        self.joins.attempts.insert(attempt, progress);
        let command =
            Command::Edit { edits, local: false, force: false, timeout: limits::INTERNAL_EDIT_TIMEOUT };
        self.on_edit_command(base, requester, &command);
        JoinResponse::Wait
    }

    /// Returns whether a join has to wait for a *rival*: a member that seems to run, and has either
    /// the id or the address of the joining server. The rival may have died a moment ago. So it is
    /// pinged, and the join is refused for good only if the rival answers after the attempt began.
    fn must_wait_for_rival(
        &mut self,
        base: &mut LowerLayers,
        attempt: AttemptId,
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
        let rival = candidates.find(|server| {
            *server != cx.config.me && members.known_address_state(cx, *server) == AddressState::Occupied
        });
        let Some(rival) = rival else { return false };

        // `contested` has the time at which each attempt first met a rival. While that map is full,
        // the join waits, and the server asks again.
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

    /// Returns the edits that add a joining server. Unless its entry sets `votes`, it gets a vote
    /// in two cases only, so that servers that come and go do not cost the others their quorum:
    ///
    /// - There are fewer than three voters, counting the servers that are about to get a vote, and
    ///   the config file does not list the voters.
    /// - It replaces a voter, and no spare would fill that gap. Spares only fill up to three
    ///   voters, and only if the config file does not list the voters.
    fn join_edits(
        &self,
        base: &LowerLayers,
        id: &str,
        mut settings: Map<String, Value>,
        replaced: Option<&Server>,
    ) -> Vec<Edit> {
        // A request has a single address. If the config file gives this server a host name or
        // several addresses, the file's `ip` is kept.
        let key = CatalogKey::Server(id.into());
        if let Some(text) = self.replica.catalog.file().value(&key)
            && let Ok(mut in_file) = serde_json::from_str::<Map<String, Value>>(&text)
            && entry_address(&in_file).is_none()
            && let Some(ip) = in_file.remove("ip")
        {
            settings.insert("ip".into(), ip);
        }

        let mut edits = Vec::new();
        if !settings.contains_key(VOTES) {
            let file_lists_voters = self.replica.catalog.file_lists_voters();
            let Config { servers, voters, .. } = &*base.cx.config;
            let replaces_voter =
                replaced.is_some_and(|old| voters.iter().any(|at| servers[*at].id == old.id));
            let inherits_vote =
                replaces_voter && (file_lists_voters || voters.len() > limits::AUTO_VOTER_TARGET);
            let has_room = voters.len() + self.pending_voters(&base.cx).len() < limits::AUTO_VOTER_TARGET;
            let votes = inherits_vote || (!file_lists_voters && has_room);
            settings.insert(VOTES.into(), votes.into());

            // A server without a vote is marked as a spare. So is a server that has found room for
            // a vote, because other members may admit servers at the same time, and each may see
            // the same room. The voters then agree to promote only as many spares as they need.
            if !file_lists_voters && !inherits_vote && (!votes || base.cx.voting.is_agreed()) {
                edits.push(Edit::SetNote { name: catalog::spare_vote_note(id), text: Some("true".into()) });
            }
        }
        edits.insert(0, Edit::SetServer { id: id.to_owned(), value: settings, new: true });
        edits
    }

    /// Records the result of the edit for an attempt to join.
    pub(in crate::node::replica) fn on_join_done(
        &mut self,
        base: &mut LowerLayers,
        requester: Requester,
        result: Result<String, String>,
    ) {
        let mut attempts = self.joins.attempts.values_mut();
        let Some(attempt) = attempts.find(|attempt| attempt.requester == requester) else { return };

        attempt.result = Some(result.clone().map(drop));

        let by = format!("server {}", attempt.id);
        let from = attempt.addr.clone();
        base.cx.event(Event::Asked { by, from, what: JOIN_ACTION.into(), result });
    }
}

impl JoinTable {
    /// Returns how far an attempt has come; none if it is new. Drops the expired attempts first.
    fn answer_repeated_attempt(&mut self, attempt: AttemptId, now: Time) -> Option<JoinResponse> {
        self.attempts.retain(|_, known| known.result.is_none() || now.since(known.since) <= REQUEST_TTL);

        Some(match &self.attempts.get(&attempt)?.result {
            None => JoinResponse::Wait,
            Some(Ok(())) => JoinResponse::Entered,
            Some(Err(why)) => JoinResponse::Refused { why: why.clone(), again: true },
        })
    }

    fn has_too_many_attempts(&self) -> bool {
        let unfinished = self.attempts.values().filter(|attempt| attempt.result.is_none()).count();
        unfinished >= limits::MAX_CONCURRENT_JOINS || self.attempts.len() >= MAX_REMEMBERED_REQUESTS
    }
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
        // Without a quorum, only a server that has really been a member is let in: it is a voter,
        // or it has been seen running (its `generation` is not zero). Any other entry may be from
        // an earlier attempt that no majority has stored.
        let was_voter = cx.voting.set().is_some_and(|set| set.involves(id));
        let is_member = position.is_some_and(|at| {
            was_voter || cx.config.voters.contains(&at) || members.view.get(at).generation > 0
        });
        if !members.has_quorum && !is_member {
            return Some(JoinResponse::Refused { why: "this member has no quorum".into(), again: true });
        }
        return Some(JoinResponse::Entered);
    }

    let old_address = position.map_or(AddressState::Vacant, |server| members.known_address_state(cx, server));
    if old_address != AddressState::Vacant {
        let at = known.addr;
        let why = format!(
            "server {id} is already running at {at}, so it cannot join from {addr}; stop the running \
             server, or choose another id"
        );
        return Some(JoinResponse::Refused { why, again: old_address == AddressState::Uncertain });
    }

    // With a host name, the others find it where it is, and the name stays in the config.
    known.host.is_some().then_some(JoinResponse::Entered)
}

/// Returns the edit that corrects the entry of a server which answers from another address. That
/// server normally makes this edit itself, but may be unable to, for example with a full disk.
fn address_correction(base: &LowerLayers, server: &Server) -> Option<Edit> {
    let at = base.cx.config.servers.with_id(&server.id)?;
    let addr = base.cx.addr_of(at);
    let has_moved = addr != server.addr && server.host.is_none() && base.members.is_up_and_responsive(at);
    has_moved.then(|| Edit::set_server_address(&server.id, addr))
}

/// Whether a server of the config still needs the address that a joining server wants.
enum AddressClaim {
    /// A quorum knows that the server has left or is down, so the joining server may replace it.
    Abandoned,
    InUse {
        may_become_free: bool,
    },
}

fn address_claim(base: &LowerLayers, server: &Server) -> AddressClaim {
    let LowerLayers { cx, members, gossip, .. } = base;
    let Some(at) = cx.config.servers.with_id(&server.id) else {
        return AddressClaim::InUse { may_become_free: true };
    };

    // A server with a host name is not replaced, because the name may soon resolve to another
    // address. Nor is a server with an unclean item, which needs an operator.
    let is_replaceable = members.is_gone(at)
        && members.has_quorum
        && server.host.is_none()
        && !gossip.has_unclean_item(cx, at);
    if is_replaceable {
        return AddressClaim::Abandoned;
    }
    AddressClaim::InUse { may_become_free: members.known_address_state(cx, at) != AddressState::Occupied }
}

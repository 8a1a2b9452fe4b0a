//! Servers that join: a server that has the cluster's key may ask any member to let it in. The
//! member makes the edit and sends the catalog.
//!
//! A question changes nothing until its sender has returned a challenge. The challenge depends on
//! this process, the attempt and the time, so this node need not remember it. An attempt makes only
//! one edit, however often its question is repeated.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::RngExt;
use serde_json::{Map, Value};

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{self, Catalog, Edit, Key, VOTES};
use crate::config::PORT;
use crate::io::{Command, Output};
use crate::node::cluster::Cluster;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::wire::join::{Answer, Question, Said, Way, Wish, open, seal};
use crate::wire::message::Exchange;

/// The first asker number for servers that join. Lower numbers belong to the driver.
const OWN_ASKERS: u64 = 1 << 63;

/// The asker of an edit that this node makes for itself. Nobody waits for its answer.
pub(crate) const NOBODY: u64 = u64::MAX;

/// Length of a period. A challenge is valid in the one in which it was made, and in the next.
const EPOCH: Duration = Duration::from_secs(30);

/// The attempts to join that this node knows.
#[derive(Default)]
pub(crate) struct Joins {
    /// The secret behind the challenges. It is drawn when the first one is needed.
    secret: Option<[u8; 32]>,
    attempts: BTreeMap<[u8; 16], Attempt>,
    questions: BTreeMap<[u8; 16], Asked>,
    /// Questions that the program has not taken yet, with their ids.
    pub(crate) new_questions: VecDeque<(u64, String)>,
    next: u64,
}

/// A question to the program that runs this node.
struct Asked {
    since: Time,
    id: u64,
    answer: Option<String>,
}

struct Attempt {
    since: Time,
    id: String,
    addr: String,
    asker: u64,
    /// The result; none while the edit is being made.
    end: Option<Result<(), String>>,
}

impl Cluster {
    /// Answers a frame of a server that is not in the cluster. A frame that does not open gets no
    /// answer.
    pub(crate) fn on_join(&mut self, base: &mut Base, items: &mut Items, conn: u64, frame: &[u8]) {
        let ring = base.cx.channel.seals.ring().clone();
        let opened = open::<Question>(ring.keys(), &base.cx.config.cluster_id, Way::Question, frame);
        let Some((key, Question { attempt, challenge, wish })) = opened else { return };
        let epoch = base.cx.now.as_nanos() / EPOCH.as_nanos() as u64;
        let valid = [epoch, epoch.saturating_sub(1)].map(|epoch| self.join_challenge(base, attempt, epoch));
        // Without a valid challenge, the question may be a recording.
        let said = match wish {
            _ if !valid.contains(&challenge) => Said::Challenge(valid[0]),
            Wish::Enter { id, entry } => self.enter(base, attempt, id, &entry),
            Wish::Page(after) => self.page_for_stranger(after),
            Wish::Known { id, let_go } => self.answer_removed(base, items, &id, let_go),
            Wish::Ask(text) => self.ask_program(base, attempt, text),
        };
        let random = base.cx.rng.random();
        let answer = Answer { attempt, said };
        let data = seal(key, &base.cx.config.cluster_id, Way::Answer, &answer, random);
        base.cx.outputs.push_back(Output::StreamReply { conn, data });
    }

    /// Hands a question to the program, once, or returns its answer.
    fn ask_program(&mut self, base: &mut Base, attempt: [u8; 16], text: String) -> Said {
        self.joins.questions.retain(|_, asked| base.cx.now.since(asked.since) <= EPOCH * 3);
        if let Some(asked) = self.joins.questions.get(&attempt) {
            return asked.answer.clone().map_or(Said::Wait, Said::Answered);
        }
        if self.joins.questions.len() >= limits::JOINS {
            return Said::Refused { why: "too many requests at once".into(), again: true };
        }
        self.joins.next += 1;
        let id = self.joins.next;
        self.joins.questions.insert(attempt, Asked { since: base.cx.now, id, answer: None });
        self.joins.new_questions.push_back((id, text));
        Said::Wait
    }

    /// Keeps the answer of the program until it is fetched.
    pub(crate) fn on_answered(&mut self, id: u64, answer: String) {
        if let Some(asked) = self.joins.questions.values_mut().find(|asked| asked.id == id) {
            asked.answer = Some(answer);
        }
    }

    /// Returns the challenge for an attempt in this period.
    pub(crate) fn join_challenge(&mut self, base: &mut Base, attempt: [u8; 16], epoch: u64) -> [u8; 16] {
        let secret = *self.joins.secret.get_or_insert_with(|| base.cx.rng.random());
        let mut hasher = blake3::Hasher::new_keyed(&secret);
        hasher.update(&attempt);
        hasher.update(&epoch.to_be_bytes());
        let hash = hasher.finalize();
        std::array::from_fn(|at| hash.as_bytes()[at])
    }

    /// Lets a server into the cluster, or returns how far its attempt has come.
    pub(crate) fn enter(&mut self, base: &mut Base, attempt: [u8; 16], id: String, entry: &str) -> Said {
        let over = |since: Time| base.cx.now.since(since) > EPOCH * 3;
        self.joins.attempts.retain(|_, attempt| attempt.end.is_none() || !over(attempt.since));
        if let Some(attempt) = self.joins.attempts.get(&attempt) {
            return match &attempt.end {
                None => Said::Wait,
                Some(Ok(())) => Said::Entered,
                Some(Err(why)) => Said::Refused { why: why.clone(), again: true },
            };
        }
        let refused = |why: String, again| Said::Refused { why, again };
        let Ok(Value::Object(value)) = serde_json::from_str(entry) else {
            return refused("the request has no entry of a server".into(), false);
        };
        let Some(addr) = address(&value) else {
            return refused("the request names no address of a server".into(), false);
        };
        let servers = &self.adoption.wanted.servers;
        if let Some(known) = servers.iter().find(|server| server.id == id && !server.retired) {
            // An operator added the server, or it has lost its state dir.
            if known.addr == addr {
                return Said::Entered;
            }
            let running = base.cx.config.servers.with_id(&id);
            if let Some(again) = running.and_then(|server| base.members.may_be_up(&base.cx, server)) {
                let why = format!(
                    "the cluster has a server {id} at {}, and not at {addr}: it is up there, so choose another id, or stop \
                     that one first",
                    known.addr
                );
                return refused(why, again);
            }
            // The others find it where it is, and the host name stays in the config.
            if known.host.is_some() {
                return Said::Entered;
            }
        }
        if let Some(other) = servers.iter().find(|server| server.addr == addr && !server.retired) {
            return refused(format!("server {} of the cluster has the address {addr}", other.id), false);
        }
        if self.joins.attempts.len() >= limits::JOINS {
            return refused("too many servers join at once".into(), true);
        }
        let moves = servers.iter().any(|server| server.id == id && !server.retired);
        self.joins.next += 1;
        let asker = OWN_ASKERS + self.joins.next;
        let edits = if moves {
            // The other settings of the server stay.
            let change = value.into_iter().filter(|(key, _)| key == "ip" || key == "port").collect();
            vec![Edit::ChangeServer { id: id.clone(), change }]
        } else {
            self.entry(base, &id, value)
        };
        let begun = Attempt { since: base.cx.now, id, addr: addr.to_string(), asker, end: None };
        self.joins.attempts.insert(attempt, begun);
        let command = Command::Edit { edits, local: false, force: false, timeout: limits::PROPOSAL_LIFE };
        self.on_edit_command(base, asker, &command, false);
        Said::Wait
    }

    /// Writes into the catalog where this server is, or another one, if it has moved. So all others
    /// look for it there.
    pub(crate) fn follow_move(&mut self, base: &mut Base, server: usize) {
        let Some(replica) = self.replica.as_ref().filter(|replica| replica.catalog.is_complete()) else {
            return;
        };
        if !base.members.has_quorum {
            return;
        }
        let is_at = |server: usize, at: SocketAddr| {
            let entry = replica.catalog.value(&Key::Server(base.cx.config.servers[server].id.clone()));
            entry.and_then(|entry| address(&serde_json::from_str(&entry).ok()?)) == Some(at)
        };
        let (me, here) = (base.cx.config.me, base.cx.here());
        // Files of one version may differ, and each server knows only its own.
        let own = base.members.removal.moved && (!is_at(me, here) || !replica.catalog.others().is_empty());
        let other = if base.cx.is_voter() { base.cx.take_move(server) } else { None };
        let mut edits = Vec::new();
        for (server, at) in own.then_some((me, here)).into_iter().chain(other.map(|at| (server, at))) {
            let id = base.cx.config.servers[server].id.clone();
            let done = format!("the address of {id} in the config is {at} now");
            let (by, from) = (format!("server {id}"), at.to_string());
            base.cx.event(Event::Asked { by, from, what: "move".into(), result: Ok(done) });
            let change = [("ip", Value::from(at.ip().to_string())), ("port", at.port().into())];
            let change = change.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
            edits.push(Edit::ChangeServer { id, change });
        }
        if !edits.is_empty() {
            base.members.removal.moved &= !own;
            let command = Command::Edit { edits, local: true, force: false, timeout: limits::PROPOSAL_LIFE };
            self.on_edit_command(base, NOBODY, &command, false);
        }
    }

    /// Returns the edits that enter a joining server. Unless its file decides whether it votes, it
    /// does so while fewer than three others do and the config file does not list them. So servers
    /// that come and go do not cost the others their quorum.
    pub(crate) fn entry(&self, base: &Base, id: &str, mut value: Map<String, Value>) -> Vec<Edit> {
        let mut edits = Vec::new();
        if !value.contains_key(VOTES) {
            let listed = self.replica.as_ref().is_some_and(|replica| replica.file().lists_voters());
            let voters = self.adoption.wanted.voters.len() + base.cx.newcomers.len();
            let votes = !listed && voters < limits::ENOUGH_VOTERS;
            value.insert(VOTES.into(), votes.into());
            if !listed && !votes {
                edits.push(Edit::SetNote { name: catalog::spare_vote(id), text: Some("true".into()) });
            }
        }
        edits.insert(0, Edit::SetServer { id: id.to_owned(), value, new: true });
        edits
    }

    /// Answers an edit. Each edit gets one answer.
    pub(crate) fn answer_edit(&mut self, base: &mut Base, asker: u64, result: Result<String, String>) {
        if asker >= OWN_ASKERS {
            self.on_join_done(base, asker, result);
        } else {
            base.cx.done(asker, result);
        }
    }

    /// Answers an edit that is in effect but was not stored by a majority in time.
    pub(crate) fn answer_late(&mut self, base: &mut Base, asker: u64, how_far: String) {
        if asker >= OWN_ASKERS {
            self.on_join_done(base, asker, Err(how_far));
        } else {
            base.cx.outputs.push_back(Output::Late { asker, how_far });
        }
    }

    /// Notes the result of the edit for an attempt to join.
    pub(crate) fn on_join_done(&mut self, base: &mut Base, asker: u64, result: Result<String, String>) {
        let Some(attempt) = self.joins.attempts.values_mut().find(|attempt| attempt.asker == asker) else {
            return;
        };
        attempt.end = Some(result.clone().map(drop));
        let (by, from) = (format!("server {}", attempt.id), attempt.addr.clone());
        base.cx.event(Event::Asked { by, from, what: "join".into(), result });
    }

    /// Returns a page of the catalog for a server that is not in the cluster yet.
    pub(crate) fn page_for_stranger(&self, after: Option<(u16, Option<Key>)>) -> Said {
        let Some(replica) = &self.replica else {
            return Said::Refused {
                why: "this server has no catalog to give; ask another".into(),
                again: false,
            };
        };
        // Compared with an empty catalog, every record differs.
        Said::Page(replica.answer(&Exchange::question(&Catalog::default(), after)))
    }

    /// Tells a server whether the config still names it. If it has just released items (`let_go`),
    /// this node announces its own items again.
    pub(crate) fn answer_removed(&mut self, base: &Base, items: &mut Items, id: &str, let_go: bool) -> Said {
        if self.adoption.wanted.servers.iter().any(|server| server.id == id && !server.retired) {
            return Said::Entered;
        }
        if let_go {
            reached!("outside: a stranger let go of items");
            items.reannounce_all(base);
        }
        Said::Unknown { quorum: base.members.has_quorum && base.members.leaving.is_none() }
    }
}

/// Returns the address in the entry of a server.
fn address(entry: &Map<String, Value>) -> Option<SocketAddr> {
    let ip: IpAddr = entry.get("ip")?.as_str()?.parse().ok()?;
    let port = entry.get("port").map_or(Some(PORT), |port| u16::try_from(port.as_u64()?).ok())?;
    Some(SocketAddr::new(ip, port))
}

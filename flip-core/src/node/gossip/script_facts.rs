//! Stores and spreads *script facts*: key-value pairs that the scripts of a server publish for the
//! scripts of other servers. They travel together with the named reasons for which a script has
//! declared its server *inactive*, so that it gets no items.
//!
//! A server always sends all of its script facts (`Message::Told` on the wire), with a sequence
//! number. Only the newest ones of its current generation count. It sends them to all servers at
//! once, and repeats that twice. `sync` repairs what is still lost.

mod sync;

use std::collections::{BTreeMap, BTreeSet};

use crate::base::event::Event;
use crate::base::limits;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::report::status::PROBLEMS_FACT;
use crate::wire::message::{MemberId, Message, ScriptFacts};

/// The form of [`ServerScriptFacts::lacks_quorum`] and [`ServerScriptFacts::silent_witness`] on the
/// wire.
const NO_QUORUM_FACT: &str = "flip/no-quorum";
const SILENT_WITNESS_FACT: &str = "flip/silent-witness";

/// A script's change to this node's facts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ScriptFactUpdate {
    /// A fact; without a value, the fact is removed.
    Fact { key: String, value: Option<String> },
    /// A reason for which this node is inactive, or the end of that reason.
    Active { active: bool, reason: String },
}

/// The newest script facts of all servers.
#[derive(Debug, Default)]
pub(crate) struct ScriptFactStore {
    /// By server. One that has published nothing is not in it.
    servers: BTreeMap<usize, ServerScriptFacts>,
    /// Number of times that this node's own are still to be sent again.
    retransmits_left: u32,
}

/// The script facts of one server.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServerScriptFacts {
    generation: u64,
    seq: u32,
    pub(crate) facts: BTreeMap<String, String>,
    inactive: BTreeSet<String>,
    /// True if it has had no quorum for a while; see `items::fitness::partial_cut`.
    pub(crate) lacks_quorum: bool,
    /// The address of its witness, if that does not answer.
    silent_witness: Option<String>,
}

impl Gossip {
    /// Applies an update to this node's script facts, and sends them to all servers if they
    /// changed. Returns the answer.
    pub(crate) fn apply_script_fact_update(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        update: ScriptFactUpdate,
    ) -> Result<String, String> {
        let name = match &update {
            ScriptFactUpdate::Fact { key, .. } => key,
            ScriptFactUpdate::Active { reason, .. } => reason,
        };
        check_fact_name(name)?;
        let is_daemon_fact = name == PROBLEMS_FACT;

        let mut published = self.own_script_facts(cx);
        let changed = published.apply(update);
        if !changed {
            return Ok("unchanged".to_owned());
        }

        // `PROBLEMS_FACT` comes from the daemon itself, and gives way if a script needs the room.
        if !published.is_within_limits() && !is_daemon_fact {
            published.facts.remove(PROBLEMS_FACT);
        }
        if !published.is_within_limits() {
            return Err(describe_limits());
        }

        self.publish_next_version(cx, members, published);
        Ok("published to all servers".to_owned())
    }

    /// Tells all servers whether this node lacks a quorum.
    pub(crate) fn publish_lack_of_quorum(&mut self, cx: &mut Ctx, members: &Membership, lacks_quorum: bool) {
        self.publish_if_room(cx, members, ServerScriptFacts { lacks_quorum, ..self.own_script_facts(cx) });
    }

    /// Tells all servers if this node's witness has fallen silent, or answers again.
    pub(crate) fn publish_witness_state(&mut self, cx: &mut Ctx, members: &Membership) {
        let silent_witness = members.witness.silent().map(|address| address.to_string());
        let published = self.scripts.servers.get(&cx.config.me).and_then(|own| own.silent_witness.as_ref());
        if silent_witness.as_ref() != published {
            self.publish_if_room(
                cx,
                members,
                ServerScriptFacts { silent_witness, ..self.own_script_facts(cx) },
            );
        }
    }

    /// Returns the witness of a server, if it has published that this does not answer.
    pub(crate) fn silent_witness(&self, members: &Membership, server: usize) -> Option<&str> {
        self.script_facts_of(members, server)?.silent_witness.as_deref()
    }

    /// Publishes a fact of the node itself, unless the scripts have left no room.
    fn publish_if_room(&mut self, cx: &mut Ctx, members: &Membership, mut published: ServerScriptFacts) {
        if !published.is_within_limits() {
            published.facts.remove(PROBLEMS_FACT);
        }
        if published.is_within_limits() {
            self.publish_next_version(cx, members, published);
        }
    }

    /// Returns whether a server has published that it lacks a quorum.
    pub(crate) fn lacks_quorum(&self, members: &Membership, server: usize) -> bool {
        self.script_facts_of(members, server).is_some_and(|published| published.lacks_quorum)
    }

    fn own_script_facts(&self, cx: &Ctx) -> ServerScriptFacts {
        self.scripts.servers.get(&cx.config.me).cloned().unwrap_or_default()
    }

    fn publish_next_version(&mut self, cx: &mut Ctx, members: &Membership, mut published: ServerScriptFacts) {
        published.generation = cx.generation;
        published.seq += 1;
        self.replace_script_facts(cx, members, cx.config.me, published);
        self.publish_script_facts(cx, members);
    }

    /// Sends this node's script facts again, because it has begun another generation.
    pub(crate) fn republish_script_facts(&mut self, cx: &mut Ctx, members: &Membership) {
        if let Some(published) = self.scripts.servers.get_mut(&cx.config.me) {
            published.generation = cx.generation;
            self.publish_script_facts(cx, members);
        }
    }

    /// Sends this node's script facts to all servers now and twice more.
    pub(crate) fn publish_script_facts(&mut self, cx: &mut Ctx, members: &Membership) {
        self.scripts.retransmits_left = 2;
        self.send_script_facts_to_all(cx, members);
    }

    /// Sends this node's script facts to all servers that are up, and schedules the next
    /// repetition.
    pub(crate) fn send_script_facts_to_all(&mut self, cx: &mut Ctx, members: &Membership) {
        for to in members.up_others(cx) {
            self.send_script_facts(cx, to, cx.config.me);
        }

        if self.scripts.retransmits_left > 0 {
            self.scripts.retransmits_left -= 1;
            cx.timers.set(NodeTimer::ScriptFacts, cx.now + limits::BROADCAST_RETRANSMIT_INTERVAL);
        }
    }

    /// Sends the script facts of any server to the server `to`.
    pub(crate) fn send_script_facts(&mut self, cx: &mut Ctx, to: usize, server: usize) {
        let Some(published) = self.scripts.servers.get(&server) else { return };
        let message = ScriptFacts {
            about: MemberId { id: cx.config.servers[server].short.0, generation: published.generation },
            seq: published.seq,
            facts: published.wire_facts().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            inactive: published.inactive.iter().cloned().collect(),
        };
        cx.send(to, &Message::Told(message));
    }

    /// Handles the script facts of another server, which may come from a third one. Ignores them if
    /// they are old or exceed the limits.
    pub(crate) fn on_script_facts(&mut self, cx: &mut Ctx, members: &Membership, message: ScriptFacts) {
        let Some(server) = cx.server_of(message.about).filter(|server| *server != cx.config.me) else {
            return;
        };
        // The first publication has the sequence number 1, and 0 stands for none.
        if message.seq == 0 || !self.scripts.is_older_than(server, message.about.generation, message.seq) {
            return;
        }

        let mut facts = BTreeMap::from_iter(message.facts);
        let published = ServerScriptFacts {
            generation: message.about.generation,
            seq: message.seq,
            lacks_quorum: facts.remove(NO_QUORUM_FACT).is_some(),
            silent_witness: facts.remove(SILENT_WITNESS_FACT),
            facts,
            inactive: message.inactive.into_iter().collect(),
        };
        if published.is_within_limits() {
            self.replace_script_facts(cx, members, server, published);
        }
    }

    /// Replaces the script facts of a server, and reports which reasons for being inactive came or
    /// went.
    fn replace_script_facts(
        &mut self,
        cx: &mut Ctx,
        members: &Membership,
        server: usize,
        published: ServerScriptFacts,
    ) {
        cx.changes.needs_placement |= self.lacks_quorum(members, server) != published.lacks_quorum;

        let before: BTreeSet<_> = self.inactive_reasons(members, server).into_iter().collect();
        debug_assert!(published.is_within_limits(), "stored script facts must fit into a datagram");

        self.scripts.servers.insert(server, published);
        // Callers of `Node` compare these counters to notice a change that causes no event.
        self.revision += 1;
        self.script_revision += 1;

        let after: BTreeSet<_> = self.inactive_reasons(members, server).into_iter().collect();
        for reason in before.symmetric_difference(&after) {
            let inactive = after.contains(reason);
            cx.event(Event::Inactive { server, reason: reason.clone(), inactive });
        }
        cx.changes.needs_placement |= before.is_empty() != after.is_empty();
    }

    /// Returns the facts that the scripts of a server published in its current generation.
    pub(crate) fn script_facts(&self, members: &Membership, server: usize) -> BTreeMap<String, String> {
        self.script_facts_of(members, server).map(|published| published.facts.clone()).unwrap_or_default()
    }

    /// Returns the reasons for which a server is inactive.
    pub(crate) fn inactive_reasons(&self, members: &Membership, server: usize) -> Vec<String> {
        self.script_facts_of(members, server).into_iter().flat_map(|facts| facts.inactive.clone()).collect()
    }

    /// True while a server has published a reason for being inactive.
    pub(crate) fn is_inactive(&self, members: &Membership, server: usize) -> bool {
        self.script_facts_of(members, server).is_some_and(|published| !published.inactive.is_empty())
    }

    /// Returns the script facts of a server's current generation. Those of earlier generations are
    /// void, because their scripts are gone.
    pub(crate) fn script_facts_of(&self, members: &Membership, server: usize) -> Option<&ServerScriptFacts> {
        let current = members.view.get(server).generation;
        self.scripts.servers.get(&server).filter(|published| published.generation == current)
    }
}

impl ScriptFactStore {
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self { servers, retransmits_left: _ } = self;
        to.by_server(servers);
    }

    pub(super) fn forget(&mut self, server: usize) {
        self.servers.remove(&server);
    }

    /// Returns whether the script facts known of a server are older than this version.
    fn is_older_than(&self, server: usize, generation: u64, seq: u32) -> bool {
        self.version_of(server) < (generation, seq)
    }

    /// Returns the generation and the sequence number of a server's script facts; zeros if it has
    /// none.
    fn version_of(&self, server: usize) -> (u64, u32) {
        self.servers.get(&server).map_or((0, 0), |published| (published.generation, published.seq))
    }
}

impl ServerScriptFacts {
    /// Returns the fact with this name.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.facts.get(key).map(String::as_str)
    }

    /// Applies an update. Returns true if it has changed anything.
    fn apply(&mut self, update: ScriptFactUpdate) -> bool {
        match update {
            ScriptFactUpdate::Fact { key, value: Some(value) } => {
                let previous = self.facts.insert(key, value.clone());
                previous != Some(value)
            }
            ScriptFactUpdate::Fact { key, value: None } => self.facts.remove(&key).is_some(),
            ScriptFactUpdate::Active { active: true, reason } => self.inactive.remove(&reason),
            ScriptFactUpdate::Active { active: false, reason } => self.inactive.insert(reason),
        }
    }

    fn wire_facts(&self) -> impl Iterator<Item = (&str, &str)> {
        let facts = self.facts.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let witness = self.silent_witness.as_deref().map(|address| (SILENT_WITNESS_FACT, address));
        facts.chain(self.lacks_quorum.then_some((NO_QUORUM_FACT, ""))).chain(witness)
    }

    /// Returns their approximate size in a datagram.
    fn encoded_size(&self) -> usize {
        let facts = self.wire_facts().map(|(key, value)| key.len() + value.len() + 4);
        facts.chain(self.inactive.iter().map(|reason| reason.len() + 2)).sum()
    }

    /// Returns whether they are within the limits.
    fn is_within_limits(&self) -> bool {
        self.wire_facts().count() <= limits::MAX_SCRIPT_FACTS
            && self.inactive.len() <= limits::MAX_INACTIVE_REASONS
            && self.facts.keys().chain(&self.inactive).all(|name| is_valid_name(name))
            && self.encoded_size() <= limits::MAX_SCRIPT_FACTS_LEN
    }
}

/// Returns whether this can be the name of a fact or a reason. Names are shown, logged and
/// compared, so they are short and have no characters with a special meaning.
fn is_valid_name(name: &str) -> bool {
    (1..=limits::MAX_SCRIPT_FACT_NAME_LEN).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-/ ".contains(&byte))
}

/// Checks the name of a fact or a reason. flip-cluster calls it for the keys of a member's tags,
/// which it publishes as facts.
///
/// # Errors
/// One line that says which names are valid.
pub fn check_fact_name(name: &str) -> Result<(), String> {
    if is_valid_name(name) {
        return Ok(());
    }

    let max = limits::MAX_SCRIPT_FACT_NAME_LEN;
    let shown: String = name.chars().take(max).collect();
    Err(format!("{shown:?} is not a valid name; expected 1 to {max} letters, digits, spaces or . _ - /"))
}

/// Returns whether these facts have valid names, and are within the limits for one server.
#[must_use]
pub fn can_publish_facts(facts: &BTreeMap<String, String>) -> bool {
    ServerScriptFacts { facts: facts.clone(), ..ServerScriptFacts::default() }.is_within_limits()
}

fn describe_limits() -> String {
    format!(
        "a server may publish at most {} facts and {} reasons, {} bytes in total",
        limits::MAX_SCRIPT_FACTS,
        limits::MAX_INACTIVE_REASONS,
        limits::MAX_SCRIPT_FACTS_LEN
    )
}

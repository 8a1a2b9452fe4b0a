//! The context of a node, [`Ctx`]: the time, the config, timers, outputs and the channel to the
//! other servers. Every part of the node gets it as `cx`. A server is named by its position in
//! `config.servers`.
//!
//! Parts ask to be woken with a [`NodeTimer`]. They report changes through [`PendingChanges`] to
//! the part that manages the items.
//!
//! This file mostly stores the fields of `Ctx`, and the other parts keep them current.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;

pub(crate) use crate::node::channel::changes::PendingChanges;
pub(crate) use crate::node::channel::timer::NodeTimer;

use crate::base::event::Event;
use crate::base::id::{ItemId, ItemRef, ServerHash, ShortId};
use crate::base::limits;
use crate::base::scale::Scale;
use crate::base::time::{Time, millis};
use crate::config::{Config, IsolationPolicy, ReleaseMechanism};
use crate::interface::{CommandFailure, Effect, Output, ProgramSystems};
use crate::node::channel::Channel;
use crate::node::channel::config_hashes::ContentHashes;
use crate::node::channel::history::OperatorHistory;
use crate::node::channel::paths::PATH_REPORT_INTERVAL;
use crate::node::channel::voting::ActiveVoters;
use crate::report::counters::Counters;
use crate::rules::lease::ItemIndex;
use crate::rules::lease::definitions::DefinitionHistory;
use crate::rules::timer::Timers;
use crate::wire::message::MemberId;
use crate::wire::seal::PacketSealer;

/// Returns the *digest* of a config, which combines its `voters_hash` and its `content_hash`.
/// Servers compare digests to find out whether they run the same config.
pub(crate) const fn fold_config_digest(voters_hash: u32, content_hash: u64) -> u32 {
    voters_hash ^ (content_hash >> 32) as u32 ^ content_hash as u32
}

/// The context of a node: the time, the config, random numbers, timers, outputs, and the channel to
/// the other servers.
pub(crate) struct Ctx {
    /// The time of the input that is being handled.
    pub(crate) now: Time,
    /// When this node started.
    pub(crate) started: Time,
    /// The milliseconds since 1970 at that time.
    pub(crate) wall_clock_at_start_ms: u64,
    /// The current config. It also has the servers and items of earlier configs that are still
    /// needed, marked as `retired`.
    pub(crate) config: Arc<Config>,
    /// The slot of each item of the config, so that tables about them are vectors.
    pub(crate) item_index: ItemIndex,
    /// The definitions of the items of scripts, in this config and in earlier ones.
    pub(crate) definitions: DefinitionHistory,
    pub(crate) scale: Scale,
    /// True if any item has a health check.
    pub(crate) has_health_checks: bool,
    /// True if each "server" stands for a whole cluster, a site of a federation.
    pub(crate) is_federation: bool,
    /// True in a member of the library that has no state dir.
    pub(crate) is_stateless: bool,
    /// The systems that a member of the library has declared; none in a daemon.
    pub(crate) program_systems: ProgramSystems,
    /// True if no other server can exist, so that there is nobody to wait for after the start.
    pub(crate) is_standalone: bool,
    /// The generation of this node: its incarnation number, which grows at each start and whenever
    /// the others have declared it down.
    pub(crate) generation: u64,
    /// A hash of the servers, the voters and the quorum. Each vote that a server is down carries
    /// this hash, so that the vote is counted against the same voters everywhere.
    pub(crate) voters_hash: u32,
    /// The voter set, if there is one. In that case, `config.voters` is overwritten with the voters
    /// of the set.
    pub(crate) voting: ActiveVoters,
    /// The hashes of everything in the config that must be equal on all servers.
    pub(crate) content_hashes: ContentHashes,
    /// When this node began to work with its config.
    pub(crate) config_changed_at: Time,
    pub(crate) rng: StdRng,
    pub(crate) timers: Timers<NodeTimer>,
    pub(crate) outputs: VecDeque<Output>,
    pub(crate) channel: Channel,
    pub(crate) changes: PendingChanges,
    /// The sequence number of the newest facts that this node has published. Pings carry the number
    /// to the other servers.
    pub(crate) facts_seq: u32,
    /// Recorded for the operator. No rule reads it.
    pub(crate) history: OperatorHistory,
    /// Counted for the operator. No rule reads it.
    pub(crate) counters: Counters,
}

impl Ctx {
    /// Creates the context of a node that starts at `now`.
    pub(crate) fn new(
        config: Arc<Config>,
        generation: u64,
        seals: PacketSealer,
        rng: StdRng,
        scale: Scale,
        now: Time,
    ) -> Self {
        let mut timers = Timers::default();
        timers.set(NodeTimer::PathReport, now + PATH_REPORT_INTERVAL);

        Self {
            now,
            started: now,
            // A driver of the released interface gives no clock, but begins its generation there.
            wall_clock_at_start_ms: generation,
            generation,
            voters_hash: config.voters_hash(),
            voting: ActiveVoters::default(),
            content_hashes: ContentHashes::new(Arc::clone(&config)),
            config_changed_at: now,
            rng,
            timers,
            outputs: VecDeque::new(),
            channel: Channel::new(seals, &config),
            history: OperatorHistory::default(),
            counters: Counters::default(),
            changes: PendingChanges::default(),
            item_index: ItemIndex::new(&config),
            definitions: DefinitionHistory::default(),
            scale,
            // The setup of the node fills in these flags afterwards.
            has_health_checks: false,
            is_federation: false,
            is_stateless: false,
            program_systems: ProgramSystems::default(),
            is_standalone: false,
            facts_seq: 0,
            config,
        }
    }

    /// Returns a random number that differs even between two copies of this process. If a snapshot
    /// of a machine is run twice, both copies draw the same numbers from `rng`. But they do not
    /// draw them in the same nanosecond, so the time is mixed in.
    pub(crate) fn random_number(&mut self) -> u64 {
        rand::Rng::next_u64(&mut self.rng) ^ self.now.as_nanos()
    }

    /// Returns the digest of the config that this node works with.
    pub(crate) const fn config_digest(&self) -> u32 {
        fold_config_digest(self.voters_hash, self.content_hashes.summed())
    }

    /// Returns the time that servers have to show up after a start, before they are suspected.
    pub(crate) fn startup_grace(&self) -> Duration {
        if self.is_standalone {
            return Duration::ZERO;
        }
        (self.config.timing.window() * 3).max(Duration::from_secs(1))
    }

    /// Returns the milliseconds since 1970, by the wall clock at the start and the uptime.
    pub(crate) fn wall_clock_ms(&self) -> u64 {
        self.wall_clock_at_start_ms.saturating_add(millis(self.now.since(self.started)))
    }

    pub(crate) fn wall_clock_seconds(&self) -> u64 {
        self.wall_clock_ms() / 1000
    }

    pub(crate) fn is_large_cluster(&self) -> bool {
        self.config.servers.len() > self.scale.small_cluster
    }

    /// Returns whether a pass over all items takes more than one turn.
    pub(crate) fn has_many_items(&self) -> bool {
        self.item_index.len() > self.scale.items_per_turn
    }

    /// Returns whether the cluster has so many servers or items that flip itself may cause stalls.
    pub(crate) fn can_be_overloaded(&self) -> bool {
        self.is_large_cluster() || self.has_many_items()
    }

    pub(crate) fn is_voter(&self) -> bool {
        self.config.voters.binary_search(&self.config.me).is_ok()
    }

    /// Returns the short id of a server, for a message.
    pub(crate) fn short_of(&self, server: usize) -> ShortId {
        self.config.servers[server].short
    }

    pub(crate) fn hash_of(&self, server: usize) -> ServerHash {
        self.config.servers.hash_at(server)
    }

    pub(crate) fn own_hash(&self) -> ServerHash {
        self.hash_of(self.config.me)
    }

    /// Returns the position of a server, if the config still has it.
    pub(crate) fn server_with(&self, hash: ServerHash) -> Option<usize> {
        self.config.servers.with_hash(hash)
    }

    /// Returns all voters but this server.
    pub(crate) fn other_voters(&self) -> impl Iterator<Item = usize> {
        self.config.voters.iter().copied().filter(|voter| *voter != self.config.me)
    }

    /// Returns all servers but this one.
    pub(crate) fn others(&self) -> impl Iterator<Item = usize> + use<> {
        let me = self.config.me;
        (0..self.config.servers.len()).filter(move |server| *server != me)
    }

    /// Queues an output for the driver.
    pub(crate) fn emit(&mut self, output: impl Into<Output>) {
        self.outputs.push_back(output.into());
    }

    /// Reports an event.
    pub(crate) fn event(&mut self, event: Event) {
        self.emit(Effect::Event(event));
    }

    /// Returns the item with this id.
    pub(crate) fn find_item(&self, item: ItemId) -> Option<ItemRef> {
        self.item_index.find(item).map(|at| self.item_index.item(at))
    }

    /// Answers a command. Each command gets one answer.
    pub(crate) fn complete_command(&mut self, request: u64, result: Result<String, String>) {
        self.emit(Output::Response { request, result: result.map_err(CommandFailure::from) });
    }

    pub(crate) fn has_health_check(&self, at: ItemRef) -> bool {
        self.config.item_checks(at).next().is_some()
    }

    /// Returns how long an item waits for another server's answer before it tries again. The
    /// interval grows with the number of items, because the retries of thousands of items would
    /// otherwise leave no time to handle the answers.
    pub(crate) fn item_retry_interval(&self) -> Duration {
        let items = u32::try_from(self.config.item_count()).unwrap_or(u32::MAX);
        limits::BROADCAST_RETRANSMIT_INTERVAL.max(limits::PER_ITEM_CLEANUP_DELAY * items)
    }

    pub(crate) fn isolation_policy(&self, at: ItemRef) -> IsolationPolicy {
        self.config.item_at(at).policy.isolated
    }

    /// Returns whether the kernel takes the item down by itself when its lease ends.
    pub(crate) fn released_by_kernel(&self, at: ItemRef) -> bool {
        self.config.systems[at.system].release == ReleaseMechanism::Kernel
    }

    /// Returns whether the kernel ends an item, or at least its addresses, after a lifetime.
    pub(crate) fn has_kernel_lifetime(&self, at: ItemRef) -> bool {
        self.released_by_kernel(at) || self.config.item_at(at).ip.is_some()
    }

    /// Returns whether an item can be announced to the neighbours on the network. That is false
    /// only if all its addresses are on the loopback interface.
    pub(crate) fn has_neighbours(&self, at: ItemRef) -> bool {
        self.config.item_at(at).has_neighbours()
    }

    /// Returns whether the config lets no server have an item.
    pub(crate) fn has_no_eligible_server(&self, at: ItemRef) -> bool {
        self.config.is_unplaceable(at)
    }

    /// Returns the ids of all other servers.
    pub(crate) fn other_ids(&self) -> Vec<String> {
        self.others().map(|server| self.config.servers[server].id.clone()).collect()
    }

    pub(crate) fn ids(&self, servers: &[usize]) -> Vec<&str> {
        servers.iter().map(|server| self.config.servers[*server].id.as_str()).collect()
    }

    pub(crate) fn item_id(&self, at: ItemRef) -> ItemId {
        self.config.item_at(at).id
    }

    pub(crate) fn server_of(&self, about: MemberId) -> Option<usize> {
        self.config.server_index(ShortId(about.id))
    }

    /// Returns all items, in listed order.
    pub(crate) fn item_refs(&self) -> impl Iterator<Item = ItemRef> {
        self.config.item_refs()
    }

    /// Returns the items with this name or address, or an error for the operator if there are none.
    pub(crate) fn items_called(&self, name: &str) -> Result<Vec<ItemRef>, String> {
        let found: Vec<_> = self.item_refs().filter(|at| self.config.item_at(*at).is_called(name)).collect();
        if found.is_empty() {
            return Err(format!("there is no item {name}; run `flip status` to list the items"));
        }
        Ok(found)
    }

    pub(crate) fn server_name(&self, server: usize) -> String {
        self.config.servers[server].id.clone()
    }
}

//! Spreads the knowledge that all servers share. All files of this module add methods to `Gossip`.
//!
//! - Facts: `publication` sends them, `item_facts` merges them, `missing` notices gaps, and
//!   `fetching` fills those.
//! - Flags: `flags` stores and spreads them.
//! - *Script facts* are key-value pairs that a server's scripts publish (`script_facts`).
//! - The *key ring* holds the cluster's encryption keys (`keys`).
//!
//! A change of facts or flags is sent to all servers at once. `anti_entropy` repairs what got lost.

mod anti_entropy;
pub(crate) mod eligibility;
mod fetching;
pub(crate) mod flags;
pub(crate) mod item_facts;
pub(crate) mod keys;
pub(crate) mod missing;
mod publication;
pub(crate) mod script_facts;

use crate::base::id::{ItemId, ServerHash};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::io::DrainingConnections;
use crate::node::channel::ctx::Ctx;
use crate::node::gossip::anti_entropy::SyncState;
use crate::node::gossip::flags::FlagStore;
use crate::node::gossip::missing::MissingFacts;
use crate::node::gossip::script_facts::ScriptFactStore;
use crate::placement::fitness_report::FitnessReport;
use crate::rules::facts::FactStore;

/// The facts and flags of all servers, and the state of their exchange.
pub(crate) struct Gossip {
    pub(crate) facts: FactStore,
    /// What those facts say of fitness, by server. A server that is fit for everything has none.
    fitness_reports: SortedMap<usize, FitnessReport>,
    pub(crate) flags: FlagStore,
    pub(crate) scripts: ScriptFactStore,
    pub(crate) sync: SyncState,
    pub(crate) missing: MissingFacts,
    /// Counts the changes of script facts, and of other servers' facts about items. The driver
    /// reads it through `Node::facts_revision`, to notice changes that cause no event.
    pub(crate) revision: u64,
    /// Counts the changes of script facts alone.
    pub(crate) script_revision: u64,
    /// Connection draining for items that have moved: the server that still serves old connections,
    /// their number, and the deadline at which the rest are closed.
    pub(crate) draining_connections: SortedMap<ItemId, Vec<(ServerHash, u32, Time)>>,
}

impl Gossip {
    /// Returns the empty state for a config with this many servers.
    pub(crate) fn new(servers: usize) -> Self {
        Self {
            facts: FactStore::new(servers),
            fitness_reports: SortedMap::new(),
            flags: FlagStore::default(),
            scripts: ScriptFactStore::default(),
            sync: SyncState::default(),
            missing: MissingFacts::default(),
            revision: 0,
            script_revision: 0,
            draining_connections: SortedMap::new(),
        }
    }

    /// Remaps positions to the config in `cx`.
    pub(crate) fn reindex(&mut self, cx: &Ctx, to: &IndexMap) {
        let (config, index) = (&*cx.config, &cx.item_index);
        let Self {
            facts,
            fitness_reports,
            flags,
            scripts,
            sync,
            missing,
            revision: _,
            script_revision: _,
            draining_connections,
        } = self;

        facts.reindex(to);
        flags.renumber(to);
        flags.retain(|server, item| {
            config.server_index(server).is_some() && item.is_none_or(|item| flags::keeps_flags_of(cx, item))
        });

        scripts.reindex(to);
        for server in to.displaced_servers().filter(|server| *server != config.me) {
            // Another server has taken this server's short id. Nodes that knew of that earlier may
            // have sent the other server's facts under this id, so the facts stored here cannot be
            // trusted.
            facts.forget(server);
            scripts.forget(server);
        }

        sync.reindex(to);
        missing.reindex(to);
        draining_connections.retain(|item, _| index.find(*item).is_some());

        // The facts may name items that only the new config has.
        fitness_reports.clear();
        for server in 0..config.servers.len() {
            self.decode_fitness(server, config, index);
        }
    }

    /// Sets which servers are still draining connections of items that have moved, for the status.
    pub(crate) fn set_draining_connections(&mut self, cx: &Ctx, draining: &[DrainingConnections]) {
        self.draining_connections.clear();
        for entry in draining {
            let server = cx.hash_of(entry.server);
            let servers = self.draining_connections.entry(cx.item_id(entry.item)).or_default();

            // An item may have several addresses.
            match servers.iter_mut().find(|(known, ..)| *known == server) {
                Some((_, connections, until)) => {
                    *connections += entry.connections;
                    *until = entry.until.max(*until);
                }
                None => servers.push((server, entry.connections, entry.until)),
            }
        }
    }
}

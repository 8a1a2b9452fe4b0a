//! The library's decisions that need no I/O: a member's config, the edits that declare a system, and
//! the owner of each item. flip-cluster and the simulator both use them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Map, json};

use crate::base::id::ItemId;
use crate::catalog::{Edit, LibrarySettings, LocalSettings};
use crate::config::{Config, EMBEDDED, RUN_HANDLERS, SHARD_COUNT, System};
use crate::node::Node;

/// Up to this product of items and members, all members may create a system at once.
const MAX_UNORDERED_CREATION: usize = 4_096;
/// How long a voter's turn to create a larger one lasts, and how far apart those of other members begin.
const PER_ITEM_CREATION_TIME: Duration = Duration::from_micros(250);
const PER_SERVER_CREATION_DELAY: Duration = Duration::from_millis(20);

/// The settings of a member that its cluster gets to see.
pub struct MemberSettings<'a> {
    pub id: &'a str,
    pub cluster: &'a str,
    pub addr: SocketAddr,
    pub seeds: &'a [String],
    /// How many seeds must meet to bootstrap a cluster.
    pub expect: usize,
    pub timing: MemberTiming,
}

/// The timings of a cluster of the library.
#[derive(Clone, Copy, Debug)]
pub struct MemberTiming {
    /// The name of the profile.
    pub profile: &'static str,
    pub lease: Duration,
    pub forget_after: Duration,
}

impl MemberTiming {
    pub const DEFAULT: Self =
        Self { profile: "balanced", lease: Duration::from_secs(2), forget_after: Duration::from_secs(30) };
}

impl Default for MemberTiming {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl MemberSettings<'_> {
    /// The default of [`Self::expect`], unless fewer seeds are listed.
    pub const DEFAULT_EXPECT: usize = 3;

    /// Returns the config of a server that joins. Its `key_file` stands for the cluster's secret.
    #[must_use]
    pub fn config_text(&self) -> String {
        let MemberTiming { profile, lease, forget_after } = self.timing;
        let config = json!({
            "id": self.id, "cluster_id": self.cluster, "key_file": "secret", "bind": self.addr.ip(),
            "port": self.addr.port(), "join": self.seeds, "bootstrap_expect": self.expect, "profile": profile,
            "lease": lease.as_millis() as u64, "forget_after": forget_after.as_millis() as u64,
        });
        config.to_string()
    }

    /// Makes these the local settings of a member of the library.
    pub const fn mark_as_library(local: &mut LocalSettings, recover_after: Option<Duration>) {
        local.library = Some(LibrarySettings { recover_after });
    }

    /// Returns the id of a member that was given none.
    #[must_use]
    pub fn default_id(addr: SocketAddr) -> String {
        format!("{}-{}", addr.ip(), addr.port()).replace(':', ".")
    }
}

/// How a system was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarationKind {
    Singleton,
    Shards,
    Spread,
}

/// A system as a program declares it.
pub struct Declaration<'a> {
    pub name: &'a str,
    pub kind: DeclarationKind,
    pub items: &'a [String],
}

/// The cluster has a system whose items are fixed, and other ones than those declared.
#[derive(Debug)]
pub struct DeclarationConflict {
    system: String,
    present_items: usize,
}

impl fmt::Display for DeclarationConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { system, present_items } = self;
        write!(f, "the cluster has {system} with other items ({present_items} of them); use a new name")
    }
}

impl Declaration<'_> {
    /// How long edits are repeated while the cluster refuses or overwrites them.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
    /// The pause before such a repetition.
    pub const RETRY_DELAY: Duration = Duration::from_millis(100);

    /// Returns how long this member waits for another one to create the system. If many start at once, each
    /// would otherwise send all items to all others. So the voters take turns, and then the other members.
    #[must_use]
    pub fn creation_delay(&self, config: &Config) -> Duration {
        let exists = config.systems.iter().any(|system| system.name == self.name);
        let is_cheap = self.items.len() * config.servers.len() <= MAX_UNORDERED_CREATION;
        if exists || is_cheap {
            return Duration::ZERO;
        }

        let turn = PER_ITEM_CREATION_TIME * self.items.len() as u32;
        match config.voters.iter().position(|voter| *voter == config.me) {
            Some(rank) => turn * rank as u32,
            None => turn * config.voters.len() as u32 + PER_SERVER_CREATION_DELAY * config.me as u32,
        }
    }

    /// Returns the edits after which the cluster has this system with these items, and this member serves it.
    ///
    /// # Errors
    /// If the declaration contradicts the cluster.
    pub fn edits(&self, config: &Config, scope: EditScope) -> Result<Vec<Edit>, DeclarationConflict> {
        let Self { name, kind, items } = *self;
        let system = config.systems.iter().find(|system| system.name == name);
        let present = item_names(config, name);
        self.check(system, &present)?;

        let mut edits = Vec::new();
        if system.is_none() {
            edits.push(self.new_system());
        } else if scope == EditScope::All {
            edits.push(Edit::ChangeSystem { name: name.into(), change: Map::new() });
        }

        for item in items {
            if !present.contains(item.as_str()) {
                edits.push(Edit::SetItem { system: name.into(), value: json!(item), new: true });
            } else if matches!(scope, EditScope::Items | EditScope::All) {
                // An empty change keeps the settings that an operator has given it.
                edits.push(Edit::ChangeItem { system: name.into(), item: item.clone(), change: Map::new() });
            }
        }
        if kind == DeclarationKind::Shards {
            // A concurrent declaration with more shards has lost, and left them behind.
            let surplus = present.iter().filter(|item| !is_shard_of(item, items.len()));
            edits.extend(surplus.map(|item| Edit::RemoveItem { system: name.into(), item: (*item).into() }));
        }

        let me = config.my();
        let mut served: Vec<_> = me.systems.iter().map(|system| &*config.systems[*system].name).collect();
        let is_served = served.contains(&name);
        if !is_served {
            served.push(name);
        }
        if !is_served || matches!(scope, EditScope::OwnEntry | EditScope::All) {
            let change = Map::from_iter([("systems".into(), json!(served))]);
            edits.push(Edit::ChangeServer { id: me.id.clone(), change });
        }
        Ok(edits)
    }

    fn check(&self, system: Option<&System>, present: &BTreeSet<&str>) -> Result<(), DeclarationConflict> {
        let stored_count = system.and_then(stored_shard_count);
        let is_same = present.len() == self.items.len()
            && self.items.iter().all(|item| present.contains(item.as_str()));
        let fits = match (self.kind, stored_count) {
            (DeclarationKind::Spread, _) => true,
            (DeclarationKind::Shards, Some(count)) => count == self.items.len(),
            (DeclarationKind::Shards | DeclarationKind::Singleton, _) => present.is_empty() || is_same,
        };

        let present_items = stored_count.unwrap_or(present.len());
        if fits { Ok(()) } else { Err(DeclarationConflict { system: self.name.into(), present_items }) }
    }

    fn new_system(&self) -> Edit {
        let failback = if self.kind == DeclarationKind::Singleton { "never" } else { "auto" };
        let mut config = json!({EMBEDDED: true});
        if self.kind == DeclarationKind::Shards {
            config[SHARD_COUNT] = self.items.len().into();
        }

        let settings = [
            ("alive", json!(RUN_HANDLERS.0)),
            ("down", json!(RUN_HANDLERS.1)),
            ("failback", json!(failback)),
            ("config", config),
        ];
        let value = settings.into_iter().map(|(key, value)| (key.into(), value)).collect();
        Edit::SetSystem { name: self.name.into(), value, new: true }
    }
}

/// Which entries a declaration writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EditScope {
    /// Those that this member's config lacks.
    Missing,
    /// Those and the items. This member's config may be outdated, or have an earlier attempt
    /// that no majority has.
    Items,
    /// Those that are missing, and this member's own entry.
    OwnEntry,
    /// All of them.
    All,
}

impl EditScope {
    /// Returns the scope that repeats edits which may have reached no majority. Most members only add the
    /// system to their own entry, and must not rewrite all items of a cluster that is slow to answer.
    #[must_use]
    pub fn to_repeat(edits: &[Edit]) -> Self {
        let is_own_entry = |edit: &Edit| matches!(edit, Edit::ChangeServer { .. });
        if edits.iter().all(is_own_entry) { Self::OwnEntry } else { Self::All }
    }
}

/// Returns the cluster's number of shards of a system.
#[must_use]
pub fn shard_count(system: &System) -> usize {
    // A system from an older release has only its items.
    stored_shard_count(system).unwrap_or_else(|| system.items.iter().filter(|item| !item.retired).count())
}

fn stored_shard_count(system: &System) -> Option<usize> {
    usize::try_from(system.config.get(SHARD_COUNT)?.as_u64()?).ok()
}

/// Returns whether an item is one of so many shards.
#[must_use]
pub fn is_shard_of(item: &str, count: usize) -> bool {
    item.parse().is_ok_and(|number: usize| number < count)
}

/// Returns the names of the items of a system; none if the config lacks it.
#[must_use]
pub fn item_names<'a>(config: &'a Config, system: &str) -> BTreeSet<&'a str> {
    let items = config.systems.iter().filter(|it| it.name == system).flat_map(|system| &system.items);
    items.filter(|item| !item.retired).map(|item| &*item.name).collect()
}

/// Returns the position of the server that owns an item, among those that `is_member` accepts.
#[must_use]
pub fn item_owner(node: &Node, item: ItemId, is_member: impl Fn(usize) -> bool) -> Option<usize> {
    // If the news of a release is late, two members seem to hold an item. The newer one does.
    let holders = node.active_holders(item).filter(|(server, _)| is_member(*server));
    holders.max_by_key(|(server, since)| (*since, *server)).map(|(server, _)| server)
}

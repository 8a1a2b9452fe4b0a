//! The decisions of the library flip-cluster that need no I/O. flip-cluster and the simulator both
//! use them. A *member* is a process that embeds the library, and it has no config file.
//!
//! - `MemberSettings` generates the config text with which a member starts.
//! - `Declaration` turns a program's request for a *system*, a named set of items that the members
//!   share out, into edits of the cluster's replicated config. Every member declares the same
//!   system, so the edits usually add only what the config lacks.
//! - `fair_share` and `item_owner` tell how many items a member should hold, and which member holds
//!   an item.
//!
//! A system can *replace* another system, for example to change the number of shards. The systems
//! of such a chain are *versions* of each other, and only one version has holders at a time.

mod turns;

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::{Map, json};

pub use self::turns::ItemTurn;
use crate::base::id::ItemId;
use crate::catalog::{Edit, LibrarySettings, LocalSettings};
use crate::config::{Config, EMBEDDED, REPLACES, RUN_HANDLERS, SHARD_COUNT, System};
use crate::node::Node;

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

    /// Returns the config of a member that joins a cluster through its seeds. No file is read for
    /// its `key_file`: the caller passes the cluster's secret as the content of that file.
    #[must_use]
    pub fn config_text(&self) -> String {
        let MemberTiming { profile, lease, forget_after } = self.timing;
        let config = json!({
            "id": self.id,
            "cluster_id": self.cluster,
            "key_file": "secret",
            "bind": self.addr.ip(),
            "port": self.addr.port(),
            "join": self.seeds,
            "bootstrap_expect": self.expect,
            "profile": profile,
            "lease": lease.as_millis() as u64,
            "forget_after": forget_after.as_millis() as u64,
        });
        config.to_string()
    }

    /// Marks `local` as the settings of a member of the library, not of a daemon.
    pub const fn mark_as_library(local: &mut LocalSettings, recover_after: Option<Duration>) {
        local.library = Some(LibrarySettings { recover_after, is_standalone: false });
        if let Some(bootstrap) = &mut local.bootstrap {
            bootstrap.is_library = true;
        }
    }

    /// Returns the config of a member that is a cluster by itself, and has no seeds.
    #[must_use]
    pub fn standalone_config_text(&self) -> String {
        let MemberTiming { profile, lease, .. } = self.timing;
        let config = json!({
            "id": self.id,
            "cluster_id": self.cluster,
            "key_file": "secret",
            "profile": profile,
            "lease": lease.as_millis() as u64,
            "servers": {self.id: {"ip": self.addr.ip(), "port": self.addr.port()}},
        });
        config.to_string()
    }

    /// Marks `local` as the settings of a member that is a cluster by itself. Such a member must
    /// have no socket and no state dir.
    pub const fn mark_as_standalone(local: &mut LocalSettings) {
        local.library = Some(LibrarySettings { recover_after: None, is_standalone: true });
    }

    /// Returns the id of a member that was given none.
    #[must_use]
    pub fn default_id(addr: SocketAddr) -> String {
        // An id must not contain the colons of an IPv6 address.
        format!("{}-{}", addr.ip(), addr.port()).replace(':', ".")
    }
}

/// How a system was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeclarationKind {
    /// One item, which one member holds.
    Singleton,
    /// A fixed number of items, named by the numbers from 0.
    Shards,
    /// Named items, which can be added and removed later.
    Spread,
}

/// A system as a program declares it.
pub struct Declaration<'a> {
    pub name: &'a str,
    pub kind: DeclarationKind,
    pub items: &'a [String],
    /// The name of the system that it replaces.
    pub replaces: Option<&'a str>,
}

/// How a declaration contradicts the cluster's system of that name.
#[derive(Debug)]
pub enum DeclarationConflict {
    /// The cluster's system has a fixed set of items, which differs from the declared set.
    Items { system: String, present_items: usize },
    /// The declaration replaces the system `replaced`, but the cluster's system does not.
    Replaces { system: String, replaced: String },
}

impl fmt::Display for DeclarationConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Items { system, present_items } => write!(
                f,
                "the cluster has {system} with other items ({present_items} of them); use a new name, with \
                 `replaces({system:?})`"
            ),
            Self::Replaces { system, replaced } => {
                write!(f, "the cluster has {system}, which does not replace {replaced}; use a new name")
            }
        }
    }
}

impl Declaration<'_> {
    /// How long edits are repeated while the cluster refuses or overwrites them.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
    /// The pause before such a repetition.
    pub const RETRY_DELAY: Duration = Duration::from_millis(100);

    /// Returns the edits after which the cluster has this system with these items, and this member
    /// serves it.
    ///
    /// # Errors
    /// If the declaration contradicts the cluster.
    pub fn edits(&self, config: &Config, scope: EditScope) -> Result<Vec<Edit>, DeclarationConflict> {
        self.check(config)?;

        let mut edits = Vec::from_iter(self.system_edit(config, scope));
        edits.extend(self.item_edits(config, scope));
        if let Some(edit) = self.own_entry_edit(config, scope) {
            edits.push(edit);
        }
        Ok(edits)
    }

    /// Like [`Self::edits`], for members that [take turns](Self::needs_turns) to write the items.
    ///
    /// # Errors
    /// If the declaration contradicts the cluster.
    pub fn edits_without_items(
        &self,
        config: &Config,
        scope: EditScope,
    ) -> Result<Vec<Edit>, DeclarationConflict> {
        self.check(config)?;

        let edits = [self.system_edit(config, scope), self.own_entry_edit(config, scope)];
        Ok(edits.into_iter().flatten().collect())
    }

    /// Compares the declaration with the cluster's system.
    ///
    /// # Errors
    /// If the two contradict each other.
    pub fn check(&self, config: &Config) -> Result<(), DeclarationConflict> {
        if let (Some(replaced), Some(system)) = (self.replaces, self.system(config))
            && system.replaced_system() != Some(replaced)
        {
            return Err(DeclarationConflict::Replaces {
                system: self.name.into(),
                replaced: replaced.into(),
            });
        }

        match self.conflicting_item_count(config) {
            Some(present_items) => {
                Err(DeclarationConflict::Items { system: self.name.into(), present_items })
            }
            None => Ok(()),
        }
    }

    /// Returns the cluster's number of items, if they are fixed and are not the declared ones.
    fn conflicting_item_count(&self, config: &Config) -> Option<usize> {
        // The items of such a system may change, so no list contradicts it.
        if self.kind == DeclarationKind::Spread {
            return None;
        }

        // The stored number of shards is preferred to the list of items, which may not be written
        // yet.
        let stored_count = self.system(config).and_then(stored_shard_count);
        if self.kind == DeclarationKind::Shards
            && let Some(count) = stored_count
        {
            return (count != self.items.len()).then_some(count);
        }

        let present = item_names(config, self.name);
        let is_same = present.len() == self.items.len()
            && self.items.iter().all(|item| present.contains(item.as_str()));
        if present.is_empty() || is_same {
            return None;
        }
        Some(stored_count.unwrap_or(present.len()))
    }

    fn system<'c>(&self, config: &'c Config) -> Option<&'c System> {
        config.systems.iter().find(|system| system.name == self.name)
    }

    /// Returns the edit that creates the system if the config lacks it, or else rewrites it if
    /// `scope` says so.
    fn system_edit(&self, config: &Config, scope: EditScope) -> Option<Edit> {
        if self.system(config).is_none() {
            return Some(self.new_system());
        }
        // An empty change writes the entry again as it is, so that a majority has to store it.
        (scope == EditScope::All).then(|| Edit::ChangeSystem { name: self.name.into(), change: Map::new() })
    }

    /// Returns the edits that add the missing items, and rewrite the others if `scope` says so.
    fn item_edits(&self, config: &Config, scope: EditScope) -> Vec<Edit> {
        let Self { name, kind, items, .. } = *self;
        let rewrites_items = matches!(scope, EditScope::Items | EditScope::All);

        // A fast path: most members find the same items in the same order, and need not build the
        // set of names below.
        let is_listed_alike = self.system(config).is_some_and(|system| {
            system.items.iter().filter(|item| !item.retired).map(|item| &item.name).eq(items)
        });
        if is_listed_alike && !rewrites_items {
            return Vec::new();
        }

        let present = item_names(config, name);
        let mut edits = Vec::new();
        for item in items {
            if !present.contains(item.as_str()) {
                edits.push(Edit::SetItem { system: name.into(), value: json!(item), new: true });
            } else if rewrites_items {
                // An empty change writes the item again, and keeps the settings that an operator
                // has given it.
                edits.push(Edit::ChangeItem { system: name.into(), item: item.clone(), change: Map::new() });
            }
        }

        if kind == DeclarationKind::Shards {
            // If a concurrent declaration with more shards has lost against this one, its extra
            // shards are left over, and are removed.
            let surplus = present.iter().filter(|item| !is_shard_of(item, items.len()));
            edits.extend(surplus.map(|item| Edit::RemoveItem { system: name.into(), item: (*item).into() }));
        }
        edits
    }

    /// Returns the edit that lists the system in this member's entry of `servers`, which lets the
    /// member hold its items; none if no edit is needed.
    fn own_entry_edit(&self, config: &Config, scope: EditScope) -> Option<Edit> {
        let me = config.my();
        let mut served: Vec<_> = me.systems.iter().map(|system| &*config.systems[*system].name).collect();

        // An earlier process with this member's id may have served other versions of the system.
        // They are removed from the entry, because they would keep the new version waiting.
        let other_versions = self.other_versions(config);
        served.retain(|system| !other_versions.contains(system));

        let is_served = served.contains(&self.name);
        let is_unchanged = is_served && served.len() == me.systems.len();
        if is_unchanged && !matches!(scope, EditScope::OwnEntry | EditScope::All) {
            return None;
        }
        if !is_served {
            served.push(self.name);
        }

        let change = Map::from_iter([("systems".into(), json!(served))]);
        Some(Edit::ChangeServer { id: me.id.clone(), change })
    }

    /// Returns the names of the other versions of the system that the cluster has.
    #[must_use]
    pub fn other_versions<'c>(&self, config: &'c Config) -> Vec<&'c str> {
        let versions = config.versions_of(self.replaces.unwrap_or(self.name));
        let names = versions.into_iter().map(|system| config.systems[system].name.as_str());
        names.filter(|name| *name != self.name).collect()
    }

    fn new_system(&self) -> Edit {
        let failback = if self.kind == DeclarationKind::Singleton { "never" } else { "auto" };
        let mut config = json!({EMBEDDED: true});
        if self.kind == DeclarationKind::Shards {
            config[SHARD_COUNT] = self.items.len().into();
        }
        if let Some(replaced) = self.replaces {
            config[REPLACES] = replaced.into();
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
    /// Only the entries that this member's config lacks.
    Missing,
    /// The missing entries, and all declared items. An item in this member's config proves nothing:
    /// that config may be outdated, or have an earlier attempt that no majority has stored.
    Items,
    /// The missing entries, and this member's own entry in the list of servers.
    OwnEntry,
    /// The system, all its items, and this member's own entry.
    All,
}

impl EditScope {
    /// Returns the scope for a retry of edits that may not have reached a majority. `Missing` would
    /// not do, because this member's config may have them already. Most members only add the system
    /// to their own entry, and must not rewrite all items of a cluster that is slow to answer.
    #[must_use]
    pub fn to_repeat(edits: &[Edit]) -> Self {
        let only_own_entry = edits.iter().all(|edit| matches!(edit, Edit::ChangeServer { .. }));
        if only_own_entry { Self::OwnEntry } else { Self::All }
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

/// Returns whether an item's name is the number of one of `count` shards.
#[must_use]
pub fn is_shard_of(item: &str, count: usize) -> bool {
    item.parse().is_ok_and(|number: usize| number < count)
}

/// Returns the names of the items of a system; none if the config lacks it.
#[must_use]
pub fn item_names<'a>(config: &'a Config, system: &str) -> BTreeSet<&'a str> {
    let items = config.systems.iter().filter(|known| known.name == system).flat_map(|known| &known.items);
    items.filter(|item| !item.retired).map(|item| &*item.name).collect()
}

/// Returns how many items of a system this member holds at least, once they are spread evenly; none
/// if it does not take part in that system. A member reports that it is ready only after it has
/// reached this share.
#[must_use]
pub fn fair_share(node: &Node, system: &str) -> Option<usize> {
    let config = node.config();
    let position = config.systems.iter().position(|known| known.name == system)?;
    if !config.takes_part(config.me, position) {
        return None;
    }
    if node.waits_for_other_version(position) {
        // The new version gets no items while members serve an older one. A rolling update that
        // waited for this member's share would never replace those members.
        return Some(0);
    }

    // Members that are down count too. That gives a smaller share, which this member still has
    // after they return.
    let members = (0..config.servers.len()).filter(|server| config.takes_part(*server, position));
    let items = config.systems[position].items.iter().filter(|item| !item.retired);
    Some(items.count() / members.count())
}

/// Returns the position of the server that owns an item, among those that `is_member` accepts.
#[must_use]
pub fn item_owner(node: &Node, item: ItemId, is_member: impl Fn(usize) -> bool) -> Option<usize> {
    // Without a quorum, no server can be declared down, so a report of another server may be of any
    // age. Only this member's own state counts then.
    let holders = node
        .active_holders(item)
        .filter(|(server, _)| is_member(*server) && (node.has_quorum() || *server == node.config().me));

    // If the news of a release is late, two members seem to hold an item. The owner is the member
    // that took it last.
    holders.max_by_key(|(server, since)| (*since, *server)).map(|(server, _)| server)
}

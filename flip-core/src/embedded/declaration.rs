//! Turns a program's request for a system into edits of the catalog. The entry is
//! `Declaration::edits`, which writes up to three things:
//!
//! 1. The system.
//! 2. Its items.
//! 3. The system's name in this member's entry of `servers`, which lets the member hold items.
//!
//! Every member declares the same system, so the edits usually add only what the config lacks.
//!
//! A system that an operator has defined, in a file or by a command, is never written. The program
//! only attaches its handler to it.
//!
//! A system can *replace* another system, for example to change the number of shards. The systems
//! of such a chain are *versions* of each other, and only one version has holders at a time.

use std::fmt;
use std::time::Duration;

use serde_json::{Map, json};

use super::{is_shard_of, item_names};
use crate::base::id::ItemId;
use crate::catalog::Edit;
use crate::config::{Config, EMBEDDED, Failback, REPLACES, RUN_HANDLERS, SHARD_COUNT, System, SystemKind};

/// A system as a program declares it.
pub struct Declaration<'a> {
    pub name: &'a str,
    pub kind: DeclarationKind,
    pub items: &'a [String],
    /// The name of the system that it replaces.
    pub replaces: Option<&'a str>,
    /// True if each item runs on all members.
    pub is_replicated: bool,
    pub member: DeclaringMember<'a>,
}

/// The settings of a member that bear on its declarations.
#[derive(Clone, Copy, Default)]
pub struct DeclaringMember<'a> {
    /// The config of its own file, if an operator has written one.
    pub file: Option<&'a Config>,
    pub has_priority: bool,
}

impl<'a> DeclaringMember<'a> {
    /// Returns the system of this name if an operator has defined it. The member's file counts too,
    /// because it may not have been merged yet.
    #[must_use]
    pub fn operator_system<'c>(&self, name: &str, config: &'c Config) -> Option<&'c System>
    where
        'a: 'c,
    {
        let systems = config.systems.iter().chain(self.file.into_iter().flat_map(|file| &file.systems));
        // A program may also take part in a system of `flip run`, as in one of its own.
        systems.filter(|system| system.name == name).find(|system| system.hooks.is_native || !system.is_run())
    }
}

/// Returns why a program's handler cannot serve a system.
#[must_use]
pub fn handler_conflict(system: &System, is_replicated: bool) -> Option<DeclarationConflict> {
    let name = system.name.clone();
    if !system.is_run() {
        return Some(DeclarationConflict::NotNative { system: name });
    }

    // A handler for shards would fence with a token of zero.
    let has_replicas = system.kind == SystemKind::Replicate;
    (has_replicas != is_replicated).then_some(DeclarationConflict::Kind { system: name, has_replicas })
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
    pub fn for_retry_of(edits: &[Edit]) -> Self {
        let only_own_entry = edits.iter().all(|edit| matches!(edit, Edit::ChangeServer { .. }));
        if only_own_entry { Self::OwnEntry } else { Self::All }
    }
}

impl Declaration<'_> {
    /// How long edits are repeated while the cluster refuses or overwrites them.
    pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
    /// The pause before such a repetition.
    pub const RETRY_DELAY: Duration = Duration::from_millis(100);

    /// Returns the edits after which the cluster has this system with these items, and this member
    /// may hold them.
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
    /// One member writes the items of a large system later, so that the others need not.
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
        if let (Some(replaced), Some(system)) = (self.replaces, self.existing_system(config))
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

    /// Like [`Self::check`], for a declaration with a handler.
    ///
    /// # Errors
    /// Also if the handler cannot serve the system.
    pub fn check_with_handler(&self, config: &Config) -> Result<(), DeclarationConflict> {
        let system = self.member.operator_system(self.name, config).or_else(|| self.existing_system(config));
        match system.and_then(|system| handler_conflict(system, self.is_replicated)) {
            Some(conflict) => Err(conflict),
            None => self.check(config),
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
        let stored_count = self.existing_system(config).and_then(System::stored_shard_count);
        if self.kind == DeclarationKind::Shards
            && let Some(count) = stored_count
        {
            return (count != self.items.len()).then_some(count);
        }

        let existing_items = item_names(config, self.name);
        let is_same = existing_items.len() == self.items.len()
            && self.items.iter().all(|item| existing_items.contains(item.as_str()));
        if existing_items.is_empty() || is_same {
            return None;
        }
        Some(stored_count.unwrap_or(existing_items.len()))
    }

    pub(super) fn existing_system<'c>(&self, config: &'c Config) -> Option<&'c System> {
        config.systems.iter().find(|system| system.name == self.name)
    }

    /// Returns the edit that creates the system if the config lacks it, or else rewrites it if
    /// `scope` says so.
    fn system_edit(&self, config: &Config, scope: EditScope) -> Option<Edit> {
        if self.member.operator_system(self.name, config).is_some() {
            return None;
        }

        let failback = self.failback(config);
        let Some(system) = self.existing_system(config) else { return Some(self.creation_edit(failback)) };

        // A member without a priority may have created the singleton.
        let mut change = Map::new();
        let is_singleton = self.kind == DeclarationKind::Singleton && system.is_declared();
        let stays = system.items.get(0).is_none_or(|item| item.policy.failback == Failback::Never);
        if is_singleton && stays && failback == "auto" && !self.is_replicated {
            change.insert("failback".into(), failback.into());
        }

        // An empty change writes the entry again as it is, so that a majority has to store it.
        let is_due = scope == EditScope::All || !change.is_empty();
        is_due.then(|| Edit::ChangeSystem { name: self.name.into(), change })
    }

    /// With `never`, a singleton is not interrupted only to move it back to its first holder. With
    /// priorities, it has a better one to go to.
    fn failback(&self, config: &Config) -> &'static str {
        let has_priority = self.member.has_priority || config.my().priority != u64::MAX;
        if self.kind == DeclarationKind::Singleton && !has_priority { "never" } else { "auto" }
    }

    fn creation_edit(&self, failback: &str) -> Edit {
        let mut config = json!({EMBEDDED: true});
        if self.kind == DeclarationKind::Shards {
            config[SHARD_COUNT] = self.items.len().into();
        }
        if let Some(replaced) = self.replaces {
            config[REPLACES] = replaced.into();
        }

        let mut settings = vec![("alive", json!(RUN_HANDLERS.0)), ("down", json!(RUN_HANDLERS.1))];
        if self.is_replicated {
            settings.extend([("type", json!("replicate")), ("isolated", json!("keep"))]);
        } else {
            settings.push(("failback", json!(failback)));
        }
        settings.push(("config", config));

        let value = settings.into_iter().map(|(key, value)| (key.into(), value)).collect();
        Edit::SetSystem { name: self.name.into(), value, new: true }
    }

    /// Returns the edits that add the missing items, and rewrite the others if `scope` says so.
    fn item_edits(&self, config: &Config, scope: EditScope) -> Vec<Edit> {
        let Self { name, kind, items, .. } = *self;
        let rewrites_items = matches!(scope, EditScope::Items | EditScope::All);

        let existing = self.existing_system(config).map(|system| &system.items);
        let has_item = |at: usize, item: &str| {
            let Some(existing) = existing else { return false };
            // Most members find the same items in the same order, and need not hash their names.
            let is_in_place = existing.get(at).is_some_and(|known| known.name == item);
            let found = if is_in_place { Some(at) } else { existing.position_of(ItemId::of(name, item)) };
            found.is_some_and(|at| !existing[at].retired)
        };

        let mut edits = Vec::new();
        let mut found_count = 0;
        for (at, item) in items.iter().enumerate() {
            if !has_item(at, item) {
                edits.push(Edit::SetItem { system: name.into(), value: json!(item), new: true });
                continue;
            }

            found_count += 1;
            if rewrites_items {
                // An empty change writes the item again, and keeps the settings that an operator
                // has given it.
                edits.push(Edit::ChangeItem { system: name.into(), item: item.clone(), change: Map::new() });
            }
        }

        if kind == DeclarationKind::Shards && existing.is_some_and(|it| it.named_len() > found_count) {
            // If a concurrent declaration with more shards has lost against this one, its extra
            // shards are left over, and are removed.
            let surplus = item_names(config, name).into_iter().filter(|item| !is_shard_of(item, items.len()));
            edits.extend(surplus.map(|item| Edit::RemoveItem { system: name.into(), item: item.into() }));
        }
        edits
    }

    /// Returns the edit that lists the system in this member's entry of `servers`, which lets the
    /// member hold its items; none if no edit is needed.
    fn own_entry_edit(&self, config: &Config, scope: EditScope) -> Option<Edit> {
        // The operator's file says which servers take part in the operator's systems.
        if self.member.file.is_some() && self.member.operator_system(self.name, config).is_some() {
            return None;
        }

        let me = config.my();
        let mut own_systems: Vec<_> =
            me.systems.iter().map(|system| &*config.systems[*system].name).collect();

        // An earlier process with this member's id may have declared other versions of the system.
        // They are removed from the entry, because they would keep the new version waiting.
        let other_versions = self.other_versions(config);
        own_systems.retain(|system| !other_versions.contains(system));

        let lists_system = own_systems.contains(&self.name);
        let is_unchanged = lists_system && own_systems.len() == me.systems.len();
        if is_unchanged && !matches!(scope, EditScope::OwnEntry | EditScope::All) {
            return None;
        }
        if !lists_system {
            own_systems.push(self.name);
        }

        let change = Map::from_iter([("systems".into(), json!(own_systems))]);
        Some(Edit::ChangeServer { id: me.id.clone(), change })
    }

    /// Returns the names of the other versions of the system that the cluster has.
    #[must_use]
    pub fn other_versions<'c>(&self, config: &'c Config) -> Vec<&'c str> {
        let versions = config.versions_of(self.replaces.unwrap_or(self.name));
        let names = versions.into_iter().map(|system| config.systems[system].name.as_str());
        names.filter(|name| *name != self.name).collect()
    }
}

/// How a declaration contradicts the cluster's system of that name.
#[derive(Debug)]
pub enum DeclarationConflict {
    /// The cluster's system has a fixed set of items, which differs from the declared set.
    Items { system: String, present_items: usize },
    /// The declaration replaces the system `replaced`, but the cluster's system does not.
    Replaces { system: String, replaced: String },
    /// The cluster's system has another handler, such as a script.
    NotNative { system: String },
    /// One of the two is replicated, and the other one sharded.
    Kind { system: String, has_replicas: bool },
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
            Self::NotNative { system } => write!(
                f,
                "the cluster has {system} with another handler; give it \"alive\": \"native\", or call `observe`"
            ),
            Self::Kind { system, has_replicas: true } => {
                write!(f, "the cluster replicates {system}, so its items have no lease; call `replicated()`")
            }
            Self::Kind { system, has_replicas: false } => {
                write!(f, "the cluster shards {system}; remove `replicated()`, or use a new name")
            }
        }
    }
}

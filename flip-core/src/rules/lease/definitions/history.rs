//! In which revisions of this server's config each definition was valid. The server stores that,
//! because an unclean item and a slow stop outlast its restart.

use std::ops::Range;

use bincode::{Decode, Encode};

use crate::base::codec;
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::config::{Config, Item, System};

/// The first line of the stored form.
const MAGIC: &[u8] = b"flip definitions 1\n";
/// How many ended definitions are kept beyond those that are in use. A holder that was cut off may
/// still report one as unclean.
const MAX_UNUSED_ENDED: usize = 256;
const NOT_ENDED: u64 = u64::MAX;

#[derive(Debug, Default)]
pub(crate) struct DefinitionHistory {
    /// Counts the configs that have changed a definition.
    revision: u64,
    current: SortedMap<ItemId, Definition>,
    /// The ended definitions that may still run, by item and hash.
    ended: SortedMap<(ItemId, u64), Definition>,
    is_unstored: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct Definition {
    item: u64,
    /// The item's name, for the operator.
    name: String,
    hash: u64,
    revisions: Range<u64>,
    /// False once this server knows that no promise of its own is left for it.
    may_be_promised: bool,
}

impl DefinitionHistory {
    /// Returns the history of an earlier generation. A damaged file has none.
    pub(crate) fn restore(bytes: &[u8]) -> Self {
        let stored = bytes.strip_prefix(MAGIC).and_then(|rest| codec::decode(rest).ok());
        let (revision, definitions): (u64, Vec<Definition>) = stored.unwrap_or_default();

        let mut history = Self { revision, ..Self::default() };
        for definition in definitions {
            let id = ItemId(definition.item);
            if definition.revisions.end == NOT_ENDED {
                history.current.insert(id, definition);
            } else {
                history.ended.insert((id, definition.hash), definition);
            }
        }
        history
    }

    /// Returns the stored form, if that has changed since the last call.
    pub(crate) fn take_unstored(&mut self) -> Option<Vec<u8>> {
        if !std::mem::take(&mut self.is_unstored) {
            return None;
        }

        let definitions: Vec<_> = self.current.values().chain(self.ended.values()).collect();
        let mut bytes = MAGIC.to_vec();
        codec::encode(&(self.revision, definitions), &mut bytes);
        Some(bytes)
    }

    /// Follows a new config, and returns the items whose definition has begun, changed or ended.
    /// `old` is the config of the last call, if there was one in this process.
    pub(crate) fn update(&mut self, old: Option<&Config>, new: &Config) -> Vec<ItemId> {
        let mut wanted = SortedMap::new();
        match old {
            Some(old) => collect_changes(old, new, &mut wanted),
            None => {
                wanted.extend(self.current.keys().map(|id| (*id, None)));
                for system in systems_with_definitions(new) {
                    wanted.extend(system.items.iter().map(|item| entry(system, item)));
                }
            }
        }
        wanted.retain(|id, definition| self.current_hash(*id) != definition.map(|(hash, _)| hash));
        if wanted.is_empty() {
            return Vec::new();
        }

        self.revision += 1;
        self.is_unstored = true;
        for (&id, definition) in &wanted {
            if let Some(mut former) = self.current.remove(&id) {
                former.revisions.end = self.revision;
                self.ended.insert((id, former.hash), former);
            }
            if let Some((hash, name)) = *definition {
                let revisions = self.revision..NOT_ENDED;
                self.current.insert(
                    id,
                    Definition { item: id.0, name: name.to_owned(), hash, revisions, may_be_promised: true },
                );
                self.ended.remove(&(id, hash));
            }
        }
        wanted.keys().copied().collect()
    }

    /// Forgets the oldest of too many ended definitions, except those of items that are in use.
    pub(crate) fn prune(&mut self, is_in_use: impl Fn(ItemId) -> bool) {
        let unused = self.ended.iter().filter(|((id, _), _)| !is_in_use(*id));
        let mut unused: Vec<_> = unused.map(|(key, it)| (it.revisions.end, *key)).collect();
        unused.sort_unstable();
        unused.truncate(unused.len().saturating_sub(MAX_UNUSED_ENDED));

        let mut dropped: Vec<_> = unused.into_iter().map(|(_, key)| key).collect();
        dropped.sort_unstable();
        self.ended.retain(|key, _| dropped.binary_search(key).is_err());
    }

    /// Forgets the ended definitions of an item, because its claim names the current one.
    pub(crate) fn forget_ended(&mut self, id: ItemId) {
        for hash in Vec::from_iter(self.ended_of(id).map(|definition| definition.hash)) {
            self.ended.remove(&(id, hash));
            self.is_unstored = true;
        }
    }

    pub(crate) fn current_hash(&self, id: ItemId) -> Option<u64> {
        self.current.get(&id).map(|definition| definition.hash)
    }

    pub(crate) fn has_ended_definition(&self, id: ItemId) -> bool {
        self.ended_of(id).next().is_some()
    }

    /// Returns the name of an item that has an ended definition.
    pub(crate) fn former_name(&self, id: ItemId) -> Option<&str> {
        self.ended_of(id).next().map(|definition| definition.name.as_str())
    }

    /// Returns the items with an ended definition and this name.
    pub(crate) fn formerly_called(&self, name: &str) -> impl Iterator<Item = ItemId> {
        self.ended.values().filter(move |it| it.name == name).map(|it| ItemId(it.item))
    }

    /// Returns whether this server has ever had a definition, as far as it remembers.
    pub(crate) fn knows(&self, id: ItemId, hash: u64) -> bool {
        self.revisions(id, hash).is_some()
    }

    /// Returns whether one config has had both definitions. An unknown one was in none.
    pub(crate) fn have_coexisted(&self, a: (ItemId, u64), b: (ItemId, u64)) -> bool {
        let both = self.revisions(a.0, a.1).zip(self.revisions(b.0, b.1));
        both.is_some_and(|(a, b)| a.start < b.end && b.start < a.end)
    }

    /// Returns whether a definition of `other` had ended when the current one of `id` began.
    pub(crate) fn has_ended_before(&self, other: ItemId, id: ItemId) -> bool {
        let Some(current) = self.current.get(&id) else { return false };
        self.ended_of(other).any(|ended| ended.revisions.end <= current.revisions.start)
    }

    pub(crate) fn current_items(&self) -> impl Iterator<Item = ItemId> {
        self.current.keys().copied()
    }

    /// Returns the items with an ended definition that this server may have promised, also in an
    /// earlier run. One with several comes several times.
    pub(crate) fn possibly_promised(&self) -> impl Iterator<Item = ItemId> {
        self.ended.values().filter(|ended| ended.may_be_promised).map(|ended| ItemId(ended.item))
    }

    /// Records that this server has no promise left for the ended definitions of some items.
    pub(crate) fn end_promises(&mut self, is_over: impl Fn(ItemId) -> bool) {
        for ended in self.ended.values_mut().filter(|it| it.may_be_promised && is_over(ItemId(it.item))) {
            ended.may_be_promised = false;
            self.is_unstored = true;
        }
    }

    /// Records the same for all that had ended when an item's current definition began, because
    /// that one has a holder.
    pub(crate) fn end_promises_before(&mut self, id: ItemId) {
        let Some(began) = self.current.get(&id).map(|current| current.revisions.start) else { return };
        for ended in self.ended.values_mut().filter(|it| it.may_be_promised && it.revisions.end <= began) {
            ended.may_be_promised = false;
            self.is_unstored = true;
        }
    }

    fn ended_of(&self, id: ItemId) -> impl Iterator<Item = &Definition> {
        self.ended.range((id, 0)..=(id, u64::MAX)).map(|(_, definition)| definition)
    }

    fn revisions(&self, id: ItemId, hash: u64) -> Option<&Range<u64>> {
        let current = self.current.get(&id).filter(|definition| definition.hash == hash);
        current.or_else(|| self.ended.get(&(id, hash))).map(|definition| &definition.revisions)
    }
}

/// The hash and the name that a config has for each item; none if it has no definition of it.
type Wanted<'a> = SortedMap<ItemId, Option<(u64, &'a str)>>;

/// Adds the items whose definition may differ between two configs. Most new configs only move a
/// home, and then cost no hash for each item.
fn collect_changes<'a>(old: &Config, new: &'a Config, wanted: &mut Wanted<'a>) {
    let is_alike = |a: &System, b: &System| {
        (&a.name, &a.alive, &a.down, a.hooks.shared_settings_hash)
            == (&b.name, &b.alive, &b.down, b.hooks.shared_settings_hash)
    };

    for before in systems_with_definitions(old) {
        if !systems_with_definitions(new).any(|after| is_alike(before, after)) {
            wanted.extend(before.items.iter().map(|item| (item.id, None)));
        }
    }
    for after in systems_with_definitions(new) {
        let Some(before) = systems_with_definitions(old).find(|before| is_alike(before, after)) else {
            wanted.extend(after.items.iter().map(|item| entry(after, item)));
            continue;
        };

        let changes = before.items.changes_to(&after.items);
        wanted.extend(changes.removed().map(|at| (before.items[at].id, None)));
        let touched = changes.added().iter().chain(changes.modified().iter().map(|(_, at)| at));
        wanted.extend(touched.map(|at| entry(after, &after.items[*at])));
    }
}

fn systems_with_definitions(config: &Config) -> impl Iterator<Item = &System> {
    config.systems.iter().filter(|system| system.waits_for_former_items() && system.has_leases())
}

fn entry<'a>(system: &System, item: &'a Item) -> (ItemId, Option<(u64, &'a str)>) {
    (item.id, system.definition_of(item).map(|hash| (hash, item.name.as_str())))
}

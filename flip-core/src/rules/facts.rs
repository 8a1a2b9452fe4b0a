//! Stores the *facts* of all members: the state that each member publishes about itself, such as
//! the items that it holds and the items whose health checks fail there. `node::gossip` fills this
//! store, and placement reads it.
//!
//! A member's facts are versioned by its generation and a sequence number. A newer version replaces
//! the older one as a whole, or follows from it by a *delta*, which lists only the items whose
//! states have changed. *Standby* is the state of an item that is not on that member, and is
//! normally left out.

mod journal;
mod state_byte;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

pub(crate) use self::journal::ChangeJournal;
use self::state_byte::{WIRE_HOST_OWNED, WIRE_STANDBY, pack, unpack};
use crate::base::event::ItemState;
pub use crate::base::fitness::Fitness;
use crate::base::hash::finalize_u64;
use crate::base::id::ItemId;
use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::wire::items::FactsDelta;
use crate::wire::message::{self, FactsMessage, ItemFact};

/// The newest facts of each server. A server is identified by its position in the config.
#[derive(Debug)]
pub struct FactStore {
    server_count: usize,
    /// Number of servers that the config file names, and that the digest covers. They come first,
    /// before the servers that were removed from the file but are still up.
    configured_count: usize,
    /// The servers that have published facts.
    servers: BTreeMap<usize, MemberFacts>,
    /// Each item in [`MemberFacts::held`] with its server, to find the holders of an item at once.
    reporters: BTreeSet<(ItemId, usize)>,
    /// The `reporters` whose state is `Failing`. Placement asks that of every item, and nearly
    /// always there are none.
    failing: BTreeSet<(ItemId, usize)>,
    /// The servers with a [`MemberFacts::host_has`] that is not empty.
    with_host_items: BTreeSet<usize>,
    journal: ChangeJournal,
    /// The digest, cached until something changes.
    digest: OnceLock<u64>,
}

/// The facts of a server that has not published any.
static EMPTY_FACTS: MemberFacts = MemberFacts {
    generation: 0,
    seq: 0,
    departing: false,
    held: BTreeMap::new(),
    unfit: BTreeMap::new(),
    host_has: BTreeSet::new(),
};

/// The last facts of one server.
#[derive(Clone, Debug, Default)]
pub struct MemberFacts {
    /// The generation that published them.
    pub generation: u64,
    /// A number that grows with each change within the generation.
    pub seq: u32,
    /// True if the server is about to leave.
    pub departing: bool,
    /// The items that are not in standby there, and since when.
    pub held: BTreeMap<ItemId, (ItemState, Time)>,
    /// The items that may not go there, because of health checks or the state of network links.
    pub unfit: BTreeMap<ItemId, Fitness>,
    /// The items that the host has although flip did not put them there.
    pub host_has: BTreeSet<ItemId>,
}

/// The next version of a node's own facts. Its fields are those of [`MemberFacts`].
pub(crate) struct OwnFactsUpdate {
    pub(crate) generation: u64,
    pub(crate) departing: bool,
    /// The items whose state may have changed since the last version. `None` is standby.
    pub(crate) states: Vec<(ItemId, Option<(ItemState, Time)>)>,
    pub(crate) unfit: BTreeMap<ItemId, Fitness>,
    pub(crate) host_has: BTreeSet<ItemId>,
}

impl MemberFacts {
    fn unfit_in_standby(&self) -> impl Iterator<Item = (&ItemId, &Fitness)> {
        self.unfit.iter().filter(|(item, _)| !self.held.contains_key(item))
    }

    /// Returns the items that are held, then those that are only unfit, then those of the host.
    fn items_to_wire(&self, now: Time) -> Vec<ItemFact> {
        let mut facts = Vec::new();
        for (item, (state, since)) in &self.held {
            let fitness = self.unfit.get(item).copied().unwrap_or_default();
            if let Some(state) = pack(Some(*state), fitness) {
                facts.push(ItemFact { item: item.0, state, age_ms: age_ms(*since, now) });
            }
        }
        for (item, fitness) in self.unfit_in_standby() {
            if let Some(state) = pack(None, *fitness) {
                facts.push(ItemFact { item: item.0, state, age_ms: 0 });
            }
        }
        for item in &self.host_has {
            facts.push(ItemFact { item: item.0, state: WIRE_HOST_OWNED, age_ms: 0 });
        }
        facts
    }
}

fn age_ms(since: Time, now: Time) -> u32 {
    u32::try_from(now.since(since).as_millis()).unwrap_or(u32::MAX)
}

/// The items that an update changed, as `(item, state before, state after)`. `None` is standby.
pub type ItemStateChanges = Vec<(ItemId, Option<ItemState>, Option<ItemState>)>;

impl FactStore {
    /// Returns empty facts for that many servers.
    #[must_use]
    pub fn new(servers: usize) -> Self {
        Self {
            server_count: servers,
            configured_count: servers,
            servers: BTreeMap::new(),
            reporters: BTreeSet::new(),
            failing: BTreeSet::new(),
            with_host_items: BTreeSet::new(),
            journal: ChangeJournal::default(),
            digest: OnceLock::new(),
        }
    }

    /// Remaps the indices for a new config.
    pub fn reindex(&mut self, to: &IndexMap) {
        let Self {
            server_count,
            configured_count,
            servers,
            reporters,
            failing,
            with_host_items,
            journal: _,
            digest,
        } = self;
        if !to.keeps_servers() {
            to.by_server(servers);
            to.set_of_servers(with_host_items);
            for index in [reporters, failing] {
                *index =
                    index.iter().filter_map(|(item, server)| Some((*item, to.server(*server)?))).collect();
            }
        }

        *server_count = to.servers();
        *configured_count = to.named_servers();
        *digest = OnceLock::new();
    }

    pub(crate) fn forget(&mut self, server: usize) {
        self.replace(server, MemberFacts::default());
    }

    /// Returns the last facts of a server.
    #[must_use]
    pub fn of(&self, server: usize) -> &MemberFacts {
        debug_assert!(server < self.server_count, "server {server} of {}", self.server_count);
        self.servers.get(&server).unwrap_or(&EMPTY_FACTS)
    }

    /// Returns the servers whose last facts have a state for an item, in ascending order.
    pub(crate) fn reporters(&self, item: ItemId) -> impl Iterator<Item = usize> {
        self.reporters.range((item, 0)..=(item, usize::MAX)).map(|(_, server)| *server)
    }

    /// Returns whether the last facts of a server have an item as `Failing`.
    pub(crate) fn is_failing(&self, server: usize, item: ItemId) -> bool {
        self.failing.contains(&(item, server))
    }

    /// Returns the record of the items whose published states have changed.
    pub(crate) const fn journal(&self) -> &ChangeJournal {
        &self.journal
    }

    /// Returns the items that the last facts of some server have as `Failing`.
    pub(crate) fn failing_items(&self) -> impl Iterator<Item = ItemId> {
        self.failing.iter().map(|(item, _)| *item)
    }

    /// Returns the servers whose last facts name items that their host has outside of flip.
    pub(crate) fn with_host_items(&self) -> impl Iterator<Item = usize> {
        self.with_host_items.iter().copied()
    }

    /// Returns whether `(generation, seq)` is newer than the known facts of the server.
    #[must_use]
    pub fn is_newer(&self, server: usize, generation: u64, seq: u32) -> bool {
        let facts = self.of(server);
        (generation, seq) > (facts.generation, facts.seq)
    }

    /// Applies received facts if they are newer. Returns what changed; none if they are old or
    /// their item list was left out, to be fetched over TCP.
    pub fn update(&mut self, server: usize, facts: &FactsMessage, now: Time) -> Option<ItemStateChanges> {
        let held = facts.held.as_ref()?;
        if !self.is_newer(server, facts.generation, facts.seq) || held.len() > limits::MAX_FACTS_PER_MEMBER {
            return None;
        }

        let FactsMessage { generation, seq, departing, .. } = *facts;
        let mut new = MemberFacts { generation, seq, departing, ..MemberFacts::default() };
        for fact in held {
            let id = ItemId(fact.item);
            if fact.state == WIRE_HOST_OWNED {
                new.host_has.insert(id);
                continue;
            }

            // A state that only a newer release knows is skipped.
            let Some((state, fitness)) = unpack(fact.state) else { continue };
            if let Some(state) = state {
                new.held.insert(id, (state, now - Duration::from_millis(fact.age_ms.into())));
            }
            if fitness != Fitness::Fit {
                new.unfit.insert(id, fitness);
            }
        }
        Some(self.replace(server, new))
    }

    /// Applies a delta, and returns what changed. Returns none if the delta is not the direct
    /// successor of the known facts of the server, or makes them too long.
    pub(crate) fn apply_delta(
        &mut self,
        server: usize,
        delta: &FactsDelta,
        now: Time,
    ) -> Option<ItemStateChanges> {
        let known = self.servers.get_mut(&server)?;
        let is_next = known.generation == delta.generation && known.seq.checked_add(1) == Some(delta.seq);
        // The sum overestimates the new length, because a change may replace or remove an item. It
        // is checked only loosely, against twice the limit.
        if !is_next || known.held.len() + delta.changes.len() > 2 * limits::MAX_FACTS_PER_MEMBER {
            return None;
        }

        known.seq = delta.seq;
        known.departing = delta.departing;
        self.digest = OnceLock::new();

        let mut changes = ItemStateChanges::new();
        for fact in &delta.changes {
            let Some((state, _)) = unpack(fact.state) else { continue };
            let item = ItemId(fact.item);
            self.journal.record(item);
            let before = match state {
                Some(state) => {
                    known.held.insert(item, (state, now - Duration::from_millis(fact.age_ms.into())))
                }
                None => known.held.remove(&item),
            };

            let before = before.map(|(state, _)| state);
            if before != state {
                changes.push((item, before, state));
            }
        }
        self.update_indexes(server, &changes);
        Some(changes)
    }

    /// Applies the changes of this node's own facts, and numbers the result. Returns the deltas
    /// that lead to it, one for each datagram. There are none if more has changed than a delta can
    /// express: it has only the states of items and `departing`.
    pub(crate) fn apply_own(&mut self, me: usize, update: OwnFactsUpdate, now: Time) -> Vec<FactsDelta> {
        let OwnFactsUpdate { generation, departing, states, unfit, host_has } = update;
        self.digest = OnceLock::new();
        self.note_host_items(me, &host_has);

        let own = self.servers.entry(me).or_default();
        let fits_deltas = own.generation == generation && own.unfit == unfit && own.host_has == host_has;
        let (mut changes, mut for_wire) = (ItemStateChanges::new(), Vec::new());
        for (item, after) in states {
            let before = match after {
                Some(after) => own.held.insert(item, after),
                None => own.held.remove(&item),
            };
            if before == after {
                continue;
            }

            self.journal.record(item);
            changes.push((item, before.map(|(state, _)| state), after.map(|(state, _)| state)));
            for_wire.extend(match after {
                Some((state, since)) => pack(Some(state), Fitness::Fit).map(|state| ItemFact {
                    item: item.0,
                    state,
                    age_ms: age_ms(since, now),
                }),
                None => Some(ItemFact { item: item.0, state: WIRE_STANDBY, age_ms: 0 }),
            });
        }

        let mut parts: Vec<_> = for_wire.chunks(limits::FACTS_PER_DATAGRAM).collect();
        if !fits_deltas {
            parts.clear();
        } else if parts.is_empty() {
            // No item has changed, but an empty delta still carries `departing`.
            parts.push(&[]);
        }
        let numbered = (own.seq + 1..).zip(parts);
        let deltas: Vec<_> = numbered
            .map(|(seq, part)| FactsDelta { generation, seq, departing, changes: part.to_vec() })
            .collect();

        let seq = deltas.last().map_or(own.seq + 1, |last| last.seq);
        *own =
            MemberFacts { generation, seq, departing, held: std::mem::take(&mut own.held), unfit, host_has };
        self.update_indexes(me, &changes);
        deltas
    }

    fn note_host_items(&mut self, server: usize, host_has: &BTreeSet<ItemId>) {
        if host_has.is_empty() {
            self.with_host_items.remove(&server);
        } else {
            self.with_host_items.insert(server);
        }
    }

    /// Like [`Self::replace`], for a caller that does not need the changes.
    pub fn put(&mut self, server: usize, facts: MemberFacts) {
        self.replace(server, facts);
    }

    /// Replaces the facts of a server. Returns what changed.
    pub fn replace(&mut self, server: usize, facts: MemberFacts) -> ItemStateChanges {
        self.digest = OnceLock::new();
        self.note_host_items(server, &facts.host_has);

        let old = self.servers.insert(server, facts).unwrap_or_default();
        let new = &self.servers[&server].held;
        old.held.keys().chain(new.keys()).for_each(|item| self.journal.record(*item));

        let mut changes = ItemStateChanges::new();
        for (item, (before, _)) in &old.held {
            let after = new.get(item).map(|(state, _)| *state);
            if after != Some(*before) {
                changes.push((*item, Some(*before), after));
            }
        }
        for (item, (after, _)) in new {
            if !old.held.contains_key(item) {
                changes.push((*item, None, Some(*after)));
            }
        }

        self.update_indexes(server, &changes);
        changes
    }

    /// Updates `reporters` and `failing` after the facts of a server have changed.
    fn update_indexes(&mut self, server: usize, changes: &ItemStateChanges) {
        for (item, _, state) in changes {
            match state {
                Some(_) => self.reporters.insert((*item, server)),
                None => self.reporters.remove(&(*item, server)),
            };
            match state {
                Some(ItemState::Failing) => self.failing.insert((*item, server)),
                _ => self.failing.remove(&(*item, server)),
            };
        }
    }

    /// Returns the facts of a server for the wire. If the list of items is too long for a datagram
    /// and `by_stream` is false, the list is left out, and the receiver fetches it over TCP.
    #[must_use]
    pub fn to_wire(&self, server: usize, now: Time, by_stream: bool) -> FactsMessage {
        let facts = self.of(server);
        let item_count = facts.held.len() + facts.unfit_in_standby().count() + facts.host_has.len();
        let held = (by_stream || message::facts_fit(item_count)).then(|| facts.items_to_wire(now));
        FactsMessage { generation: facts.generation, seq: facts.seq, departing: facts.departing, held }
    }

    /// Returns a digest of the versions of all facts, by which two nodes find out whether they know
    /// the same ones.
    #[must_use]
    pub fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| self.compute_digest())
    }

    fn compute_digest(&self) -> u64 {
        let mut hasher = blake3::Hasher::new_derive_key("flip facts v1");
        for facts in (0..self.configured_count).map(|server| self.of(server)) {
            hasher.update(&facts.generation.to_be_bytes()).update(&facts.seq.to_be_bytes());
        }
        finalize_u64(&hasher)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fitness_travels_with_the_state_and_without_one() {
        let now = Time::from_millis(100);
        let item = ItemId;
        let facts = MemberFacts {
            generation: 3,
            seq: 9,
            departing: false,
            held: [(item(1), (ItemState::Active, now)), (item(2), (ItemState::Failing, now))].into(),
            unfit: [
                (item(2), Fitness::Unhealthy),
                (item(3), Fitness::Unproven),
                (item(1), Fitness::Unproven),
            ]
            .into(),
            host_has: [item(3), item(4)].into(),
        };
        let mut here = FactStore::new(1);
        here.replace(0, facts.clone());
        let wire = here.to_wire(0, now, false);
        let mut there = FactStore::new(1);
        assert_eq!(there.update(0, &wire, now).expect("newer").len(), 2, "what is held");
        assert_eq!((&there.of(0).held, &there.of(0).unfit), (&facts.held, &facts.unfit));
        assert_eq!(there.of(0).host_has, facts.host_has);
        assert_eq!(unpack(WIRE_HOST_OWNED), None, "the first release passes over it");
        for byte in 0..=u8::MAX {
            if let Some((state, fitness)) = unpack(byte) {
                assert_eq!(pack(state, fitness), Some(byte), "{byte:#x}");
            }
        }
        assert_eq!(unpack(1), Some((Some(ItemState::Active), Fitness::Fit)), "as before there were checks");
        assert_eq!(unpack(0x2f), Some((None, Fitness::Young)));
        assert_eq!((unpack(0x10), unpack(0xc1), unpack(0x07)), (None, None, None));
    }

    fn holding(items: impl Iterator<Item = u64>, state: ItemState, since: Time) -> MemberFacts {
        let held = items.map(|item| (ItemId(item), (state, since))).collect();
        MemberFacts { generation: 3, seq: 1, held, ..MemberFacts::default() }
    }

    /// Returns the deltas of a node whose facts change from `old` to `new`.
    fn deltas(old: &MemberFacts, new: &MemberFacts, now: Time) -> Vec<FactsDelta> {
        let items: BTreeSet<_> = old.held.keys().chain(new.held.keys()).collect();
        let states = items.into_iter().map(|item| (*item, new.held.get(item).copied())).collect();
        let MemberFacts { generation, departing, unfit, host_has, .. } = new.clone();

        let mut store = FactStore::new(1);
        store.put(0, old.clone());
        let deltas =
            store.apply_own(0, OwnFactsUpdate { generation, departing, states, unfit, host_has }, now);
        assert_eq!(store.of(0).held, new.held);
        deltas
    }

    #[test]
    fn deltas_lead_to_the_same_facts_and_only_in_their_order() {
        let now = Time::from_millis(900);
        let old = holding(0..100, ItemState::Acquiring, Time::from_millis(100));
        let mut new = holding(50..150, ItemState::Active, Time::from_millis(500));
        new.held.insert(ItemId(0), old.held[&ItemId(0)]);
        let mut store = FactStore::new(2);
        let deltas = deltas(&old, &new, now);
        store.put(1, old);

        assert_eq!(
            deltas.iter().map(|delta| (delta.seq, delta.changes.len())).collect::<Vec<_>>(),
            [(2, 64), (3, 64), (4, 21)]
        );
        assert_eq!(store.apply_delta(1, &deltas[1], now), None, "a gap");
        for delta in &deltas {
            assert_eq!(
                store.apply_delta(1, delta, now).map(|changes| changes.len()),
                Some(delta.changes.len())
            );
            assert_eq!(store.apply_delta(1, delta, now), None, "the same again");
        }

        assert_eq!(store.of(1).held, new.held);
        let reported: Vec<_> = (0..200).filter(|item| store.reporters(ItemId(*item)).eq([1])).collect();
        assert_eq!(reported, Vec::from_iter([0].into_iter().chain(50..150)));
    }

    #[test]
    fn only_states_go_as_deltas() {
        let now = Time::from_millis(900);
        let old = holding(0..3, ItemState::Active, now);
        let mut store = FactStore::new(1);
        store.put(0, old.clone());

        let unfit = [(ItemId(1), Fitness::Unhealthy)].into();
        assert_eq!(deltas(&old, &MemberFacts { unfit, ..old.clone() }, now), []);
        assert_eq!(deltas(&old, &MemberFacts { generation: 4, ..old.clone() }, now), []);
        let departure = FactsDelta { generation: 3, seq: 2, departing: true, changes: Vec::new() };
        assert_eq!(deltas(&old, &MemberFacts { departing: true, ..old.clone() }, now), [departure]);
    }

    #[test]
    fn newer_facts_replace_older_ones_and_name_the_changes() {
        let mut facts = FactStore::new(2);
        let wire = |generation, seq, held: &[(u64, u8)]| FactsMessage {
            generation,
            seq,
            departing: false,
            held: Some(
                held.iter().map(|(item, state)| ItemFact { item: *item, state: *state, age_ms: 5 }).collect(),
            ),
        };
        let now = Time::from_millis(100);
        let changes = facts.update(0, &wire(1, 1, &[(7, 0), (8, 1)]), now).expect("newer");
        assert_eq!(changes.len(), 2);
        assert_eq!(facts.of(0).held[&ItemId(7)], (ItemState::Acquiring, Time::from_millis(95)));
        assert_eq!(facts.update(0, &wire(1, 1, &[]), now), None, "the same again");
        let before = facts.digest();
        let changes = facts.update(0, &wire(1, 2, &[(7, 1), (9, 1)]), now).expect("newer");
        assert_eq!(
            changes,
            [
                (ItemId(7), Some(ItemState::Acquiring), Some(ItemState::Active)),
                (ItemId(8), Some(ItemState::Active), None),
                (ItemId(9), None, Some(ItemState::Active)),
            ]
        );
        assert_eq!(facts.digest(), facts.compute_digest());
        assert_ne!(facts.digest(), before);
        assert_eq!(facts.update(0, &wire(2, 0, &[]), now).expect("a new generation").len(), 2);
        assert_eq!(facts.update(0, &wire(1, 9, &[(7, 1)]), now), None, "an old generation");
    }
}

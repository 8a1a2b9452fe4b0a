//! Plans the rounds that spread the items of programs evenly over the available members. A
//! *program* is an application that embeds flip as a library.
//!
//! A *round* is one write of new homes to the catalog. One voter calls `next_round` (see
//! `node::replica::balancer`) and stores the result, until the result is empty. For each system, a
//! round has these steps:
//!
//! 1. If the loads differ by more than one, or an item is away from its home, each item gets its
//!    present server as its home. So a member keeps the items that it took over from a member that
//!    is gone. Then as few items as possible get another home, until the loads are even or the
//!    round has reached its size limit (`even_out`). A new member gets one item, and more as it
//!    serves them (`room`). Where the loads differ by one, the better priority has the larger load.
//! 2. In a system with fewer items than members, the items that no server has held yet go to the
//!    members with the fewest items of all systems (`spread_never_held`).
//! 3. Every home that differs from the stored home is returned.
//!
//! A home grants no right to hold an item, so a wrong round costs moves, but never safety.

mod even_out;

use std::collections::BTreeSet;

use super::entry::{CatalogKey, HomeKey};
use super::store::Catalog;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::{Config, Failback, ItemProperty, System, SystemKind};
use crate::placement::{self, Homes};

/// A node's view of the cluster, from which it plans a round.
pub(crate) trait BalanceSource {
    /// Returns whether a server is up and may get items.
    fn is_available(&self, server: usize) -> bool;
    /// Returns the server to which placement assigns an item.
    fn assignee(&self, at: ItemRef) -> Option<usize>;
    /// Returns the items of a system that may be assigned to another server than their home.
    fn away_items(&self, system: usize) -> impl Iterator<Item = usize>;
    /// Returns the home that an item had until that server became unavailable.
    fn former_home(&self, at: ItemRef) -> Option<usize>;
    /// Returns whether no server has had an item yet, so that another home moves nothing.
    fn was_never_held(&self, at: ItemRef) -> bool;
    /// Returns since when its server has had an item; none if no server has it now.
    fn held_since(&self, at: ItemRef) -> Option<Time>;
    /// Returns whether a server has given up an item, because its handler has failed there.
    fn has_failed(&self, at: ItemRef) -> bool;
    fn stage(&self, server: usize) -> MemberStage;
    /// Returns whether a server fails an item that another one may be able to serve.
    fn is_suspect(&self, server: usize) -> bool;
    /// Returns whether too many items that a server was given on probation are served nowhere
    /// since.
    fn has_lost_too_many(&self, server: usize) -> bool;
    fn pace(&self) -> Pace;
}

/// How many items a round may take from their holders.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// None, because earlier moves are under way.
    Halted,
    /// Few, because handlers have to warm up, and each move leaves an item unserved for a while.
    Slow,
    Fast,
}

/// Returns whether the new members of a system get their items by rounds. In other systems, the
/// edit that adds a member also gives it items (see `homes`).
pub(crate) fn is_balanced_in_rounds(system: &System) -> bool {
    system.kind == SystemKind::Shard && system.is_declared()
}

/// Returns whether a system has many items, and no round has stored their homes yet. Until then the
/// homes are assigned round robin, so each member that joins shifts nearly all of them.
pub(crate) fn awaits_first_round(system: &System) -> bool {
    is_balanced_in_rounds(system)
        && system.items.len() > limits::MAX_SMALL_CONFIG_ITEMS
        && !system.items.has_any(ItemProperty::Homed)
}

/// Returns the homes that the next round stores, with the ids of their servers; none if all is
/// even.
pub(crate) fn next_round(
    config: &Config,
    catalog: &Catalog,
    source: &impl BalanceSource,
) -> Vec<(CatalogKey, String)> {
    if config.frozen.is_some() {
        return Vec::new();
    }

    let mut total_loads = None;
    let mut to_store = Vec::new();
    for mut round in rounds(config, catalog, source) {
        if round.needs_evening_out() {
            round.even_out();
        }
        if round.has_few_items() {
            round.spread_never_held(total_loads.get_or_insert_with(|| assigned_loads(config, source)));
        }
        to_store.extend(round.homes_to_store());
    }
    to_store
}

/// Returns for each server the number of items of all systems that are assigned to it.
fn assigned_loads(config: &Config, source: &impl BalanceSource) -> Vec<usize> {
    let mut loads = vec![0; config.servers.len()];
    for system in 0..config.systems.len() {
        let homes = Homes::new(config, system);
        homes.add_loads_to(&mut loads);
        for item in source.away_items(system) {
            homes.of(item).into_iter().for_each(|home| loads[home] -= 1);
            source.assignee(ItemRef { system, item }).into_iter().for_each(|server| loads[server] += 1);
        }
    }
    loads
}

/// Returns false if [`next_round`] would be empty. While items move, this takes a fraction of the
/// time.
pub(crate) fn may_need_round(config: &Config, catalog: &Catalog, source: &impl BalanceSource) -> bool {
    rounds(config, catalog, source).any(|round| round.needs_evening_out())
        || !next_round(config, catalog, source).is_empty()
}

/// Returns whether an item would go back to its home if that server returned.
pub(crate) fn has_items_away_from_home(
    config: &Config,
    catalog: &Catalog,
    source: &impl BalanceSource,
) -> bool {
    rounds(config, catalog, source).any(|round| round.has_items_away_from_home())
}

/// Returns the round of each system that has a member to give items to.
fn rounds<'a, S: BalanceSource>(
    config: &'a Config,
    catalog: &'a Catalog,
    source: &'a S,
) -> impl Iterator<Item = Round<'a, S>> {
    let systems = (0..config.systems.len()).filter(|system| is_balanced_in_rounds(&config.systems[*system]));
    systems.filter_map(move |system| {
        let mut members = placement::members(config, system);
        members.retain(|server| source.is_available(*server));
        let (homes, new_homes) = (Homes::new(config, system), SortedMap::new());
        (!members.is_empty()).then_some(Round { config, catalog, source, system, members, homes, new_homes })
    })
}

/// The round of one system.
struct Round<'a, S> {
    config: &'a Config,
    catalog: &'a Catalog,
    source: &'a S,
    system: usize,
    /// The members of the system that are available.
    members: Vec<usize>,
    /// The homes before the round.
    homes: Homes,
    /// The homes that the round has changed, by item.
    new_homes: SortedMap<usize, usize>,
}

impl<S: BalanceSource> Round<'_, S> {
    const fn item_ref(&self, item: usize) -> ItemRef {
        ItemRef { system: self.system, item }
    }

    fn item_count(&self) -> usize {
        self.config.systems[self.system].items.named_len()
    }

    /// Returns an item's home, as far as the round has come.
    fn home(&self, item: usize) -> usize {
        let home = self.new_homes.get(&item).copied().or_else(|| self.homes.of(item));
        home.expect("each named item of a sharded system with members has a home")
    }

    /// Returns the homes that differ from the stored ones. All homes are stored, so that none
    /// shifts when a member joins.
    fn homes_to_store(&self) -> Vec<(CatalogKey, String)> {
        let spec = &self.config.systems[self.system];
        let mut items: BTreeSet<_> = match self.homes.unstored_items() {
            Some(unstored) => unstored.collect(),
            None => (0..self.item_count()).collect(),
        };
        items.extend(self.new_homes.keys());

        let mut to_store = Vec::new();
        for (item, home) in items.into_iter().map(|item| (&spec.items[item], self.home(item))) {
            if item.prefer.is_none() && item.home != Some(home) && item.may_be_on(home) {
                let key = HomeKey::Home { system: &spec.name, item: &item.name }.encode();
                to_store.push((key, self.config.servers[home].id.clone()));
            }
        }
        to_store
    }

    /// Returns whether the system has too few items for all members, as a singleton has.
    fn has_few_items(&self) -> bool {
        self.item_count() < self.members.len()
    }

    fn needs_evening_out(&self) -> bool {
        self.is_uneven() || self.has_items_away_from_home()
    }

    fn is_uneven(&self) -> bool {
        let loads = self.homes.loads();
        let member_loads = self.members.iter().map(|member| loads[*member]);
        let (Some(fewest), Some(most)) = (member_loads.clone().min(), member_loads.max()) else {
            return false;
        };
        most > fewest + 1 || self.priority_inversion(&self.members, loads).is_some()
    }

    /// Returns a member that has more items than one with a better priority, and that other one.
    /// `members` are in the order of their priorities.
    fn priority_inversion(&self, members: &[usize], loads: &[usize]) -> Option<(usize, usize)> {
        let priority = |member: &usize| self.config.servers[*member].priority;
        let fewest = *members.iter().min_by_key(|member| loads[**member])?;
        let fuller = members.iter().rfind(|member| loads[**member] > loads[fewest])?;
        (priority(&fewest) < priority(fuller)).then_some((*fuller, fewest))
    }

    /// Returns whether a movable item is assigned to another server than its home. Until that
    /// server becomes the item's home, placement may move the item again at the next failure.
    fn has_items_away_from_home(&self) -> bool {
        self.source.away_items(self.system).any(|item| {
            let assignee = self.source.assignee(self.item_ref(item));
            assignee.is_some_and(|server| server != self.home(item)) && self.may_move(item)
        })
    }

    /// Returns false for an item that an operator has placed, or that stays where it is served.
    fn may_move(&self, item: usize) -> bool {
        let system = &self.config.systems[self.system];
        let spec = &system.items[item];
        let has_constraint = spec.prefer.is_some() || spec.placing.is_some();
        // Without automatic failback, an item stays on the server that holds it. `stay` is set if
        // the catalog has recorded such a server for the item.
        let stays_with_holder = spec.policy.failback != Failback::Auto
            && (spec.stay.is_some() || !self.source.was_never_held(self.item_ref(item)));
        if has_constraint || stays_with_holder {
            return false;
        }

        let home = &self.config.servers[self.home(item)].id;
        // A home that an operator has chosen with `flip move` stays too.
        !self.catalog.is_chosen_home(&system.name, &spec.name, home)
    }

    /// Gives the items that nobody has served yet to the members with the fewest items of all
    /// systems.
    fn spread_never_held(&mut self, total_loads: &mut [usize]) {
        let mut loads = vec![0; self.config.servers.len()];
        for item in 0..self.item_count() {
            loads[self.home(item)] += 1;
        }

        for item in 0..self.item_count() {
            let at = self.item_ref(item);
            let home = self.home(item);
            let waits_at_home = self.source.was_never_held(at) && self.source.assignee(at) == Some(home);
            if !waits_at_home || !self.may_move(item) {
                continue;
            }

            let priority = |member: usize| self.config.servers[member].priority;
            let is_candidate = |member: &usize| {
                loads[*member] == 0 && !self.source.is_suspect(*member) && priority(*member) <= priority(home)
            };
            let without_item = self.members.iter().copied().filter(is_candidate);
            let Some(target) = without_item.min_by_key(|member| total_loads[*member]) else { return };
            if total_loads[target] + 1 < total_loads[home] {
                for counts in [&mut loads[..], &mut *total_loads] {
                    counts[home] -= 1;
                    counts[target] += 1;
                }
                self.new_homes.insert(item, target);
            }
        }
    }
}

/// Returns new homes for the items whose home is about to be removed from the cluster. The present
/// holder becomes the home, so that the removal does not move the item a second time.
pub(crate) fn homes_after_removal(
    config: &Config,
    is_removed: impl Fn(usize) -> bool,
    holder: impl Fn(ItemRef) -> Option<usize>,
) -> Vec<(CatalogKey, String)> {
    let mut to_store = Vec::new();
    for (system, spec) in config.systems.iter().enumerate() {
        for item in Homes::new(config, system).items_of(&is_removed) {
            if spec.items[item].prefer.is_none()
                && let Some(holder) = holder(ItemRef { system, item })
                && config.takes_part(holder, system)
            {
                let key = HomeKey::Home { system: &spec.name, item: &spec.items[item].name }.encode();
                to_store.push((key, config.servers[holder].id.clone()));
            }
        }
    }
    to_store
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use serde_json::{Map, json};

    use super::*;
    use crate::catalog::{CatalogRecord, ComposedConfig, LocalSettings, open};
    use crate::config::{self, ConfigOverrides, ConfigSource, EMBEDDED, RUN_HANDLERS};

    /// Returns the catalog of the members `m1` to `mN`. A system has a name, a number of items and
    /// a failback.
    pub(crate) fn library_catalog(
        members: usize,
        systems: &[(&str, usize, &str)],
    ) -> (Catalog, LocalSettings) {
        let mut specs = Map::new();
        for (name, count, failback) in systems {
            let items: Vec<_> = (0..*count).map(|item| item.to_string()).collect();
            let spec = json!({
                "alive": RUN_HANDLERS.0, "down": RUN_HANDLERS.1, "config": {EMBEDDED: true},
                "failback": failback, "data": items,
            });
            specs.insert((*name).to_owned(), spec);
        }

        let names: Vec<_> = specs.keys().collect();
        let server = |n| (format!("m{n}"), json!({"ip": format!("10.0.0.{n}"), "systems": names}));
        let servers: Map<_, _> = (1..=members).map(server).collect();
        let text = json!({
            "id": "m1", "key": "0123456789abcdef".repeat(4), "lease": 2000,
            "servers": servers, "cluster": {"system": specs},
        })
        .to_string();

        let source = ConfigSource { file: "test", text: &text };
        let loaded = config::load(&source, &ConfigOverrides::default()).expect("no errors");
        let (file, local) = open(&text, &loaded.config, &[]);
        (Catalog::new(file), local)
    }

    /// A cluster in which each item is assigned to its home, or to the first server if that is
    /// unavailable.
    struct Cluster {
        catalog: Catalog,
        local: LocalSettings,
        config: Arc<Config>,
        unavailable: Vec<usize>,
        is_served: bool,
        /// The stage of the last server.
        last_stage: MemberStage,
    }

    impl BalanceSource for Cluster {
        fn pace(&self) -> Pace {
            Pace::Fast
        }

        fn held_since(&self, _: ItemRef) -> Option<Time> {
            self.is_served.then_some(Time::ZERO)
        }

        fn has_failed(&self, _: ItemRef) -> bool {
            false
        }

        fn stage(&self, server: usize) -> MemberStage {
            if server + 1 == self.config.servers.len() { self.last_stage } else { MemberStage::Established }
        }

        fn is_suspect(&self, _: usize) -> bool {
            false
        }

        fn has_lost_too_many(&self, _: usize) -> bool {
            false
        }

        fn is_available(&self, server: usize) -> bool {
            !self.unavailable.contains(&server)
        }

        fn assignee(&self, at: ItemRef) -> Option<usize> {
            let home = Homes::new(&self.config, at.system).of(at.item)?;
            Some(if self.is_available(home) { home } else { 0 })
        }

        fn away_items(&self, system: usize) -> impl Iterator<Item = usize> {
            Homes::new(&self.config, system).items_of(|home| !self.is_available(home)).into_iter()
        }

        fn former_home(&self, _: ItemRef) -> Option<usize> {
            None
        }

        fn was_never_held(&self, _: ItemRef) -> bool {
            !self.is_served
        }
    }

    impl Cluster {
        fn new(members: usize, systems: &[(&str, usize, &str)]) -> Self {
            let (catalog, local) = library_catalog(members, systems);
            let config = ComposedConfig::new(&catalog, &local).expect("a config").config().clone();
            let last_stage = MemberStage::Established;
            Self { catalog, local, config, unavailable: Vec::new(), is_served: false, last_stage }
        }

        fn places(&self) -> Vec<usize> {
            self.config.item_refs().filter_map(|at| self.assignee(at)).collect()
        }

        fn loads(&self) -> Vec<usize> {
            let mut loads = vec![0; self.config.servers.len()];
            for place in self.places() {
                loads[place] += 1;
            }
            loads
        }

        /// Stores rounds until none is left. Returns how many items each has moved.
        fn settle(&mut self) -> Vec<usize> {
            let mut moves = Vec::new();
            loop {
                let round = next_round(&self.config, &self.catalog, self);
                if round.is_empty() {
                    return moves;
                }
                assert!(moves.len() < 20, "the rounds do not end: {moves:?}");

                let before = self.places();
                let stamp = self.catalog.next_stamp(1);
                for (key, home) in round {
                    let record = CatalogRecord { value: Some(home.into()), stamp, born: stamp, bound: None };
                    self.catalog.merge(key, record);
                }
                self.config =
                    ComposedConfig::new(&self.catalog, &self.local).expect("a config").config().clone();
                moves.push(before.iter().zip(self.places()).filter(|(old, new)| *old != new).count());
            }
        }
    }

    /// Returns a cluster of four in which the first two members serve all items.
    fn half_started(systems: &[(&str, usize, &str)]) -> Cluster {
        let mut cluster = Cluster::new(4, systems);
        cluster.unavailable = vec![2, 3];
        cluster.settle();
        cluster.is_served = true;
        cluster
    }

    #[test]
    fn new_members_get_their_share_in_bounded_rounds_and_nothing_else_moves() {
        let mut cluster = half_started(&[("carts", 400, "auto")]);
        assert_eq!(cluster.loads(), [200, 200, 0, 0]);

        cluster.unavailable.clear();
        assert_eq!(cluster.settle(), [64, 64, 64, 8]);
        assert_eq!(cluster.loads(), [100; 4]);
    }

    #[test]
    fn a_newcomer_gets_one_item_and_more_as_it_proves_itself() {
        let mut cluster = half_started(&[("carts", 160, "auto")]);
        cluster.unavailable.clear();

        for (stage, expected) in [(MemberStage::Probation, 1), (MemberStage::AwaitingHandover, 1)] {
            cluster.last_stage = stage;
            cluster.settle();
            assert_eq!(cluster.loads(), [53, 53, 53, expected], "{stage:?}");
        }

        cluster.last_stage = MemberStage::Newcomer;
        assert_eq!(cluster.settle(), [7, 32]);
        assert_eq!(cluster.loads(), [40; 4]);
    }

    #[test]
    fn items_that_nobody_has_held_wait_for_no_proof() {
        let mut cluster = half_started(&[("carts", 160, "auto")]);
        cluster.unavailable.clear();
        cluster.is_served = false;
        cluster.last_stage = MemberStage::Probation;

        assert_eq!(cluster.settle(), [80]);
        assert_eq!(cluster.loads(), [40; 4]);
    }

    #[test]
    fn the_items_of_an_unavailable_member_get_their_holder_as_home() {
        let mut cluster = Cluster::new(2, &[("carts", 8, "auto")]);
        cluster.settle();
        cluster.is_served = true;

        cluster.unavailable = vec![1];
        assert_eq!(cluster.settle(), [0]);
        assert_eq!(Homes::new(&cluster.config, 0).to_vec(), [0; 8]);
    }

    #[test]
    fn singletons_are_spread_before_they_are_served_and_stay_afterwards() {
        let singletons = ["a", "b", "c", "d"].map(|name| (name, 1, "never"));
        let mut cluster = Cluster::new(4, &singletons);
        cluster.settle();
        assert_eq!(cluster.loads(), [1; 4]);

        let mut cluster = half_started(&singletons);
        let before = cluster.places();
        cluster.unavailable.clear();
        cluster.settle();
        assert_eq!(cluster.places(), before);
    }
}

//! Assigns the items of one system to its servers with the fewest moves that keep the loads even. A
//! server's *load* is the number of homes on it. The algorithm works on positions alone, and knows
//! no config.

use std::collections::BTreeSet;

use crate::base::sorted_map::SortedMap;

/// One system before and after a change. Servers and items are given by their positions.
#[derive(Clone, Debug, Default)]
pub struct SystemChange {
    /// The servers that take part in the system after the change, in the order in which they get
    /// items.
    pub members: Vec<usize>,
    /// The members that take items from the others until they have their share, usually those that
    /// took no part before.
    pub new: BTreeSet<usize>,
    /// For each present item, its previous home; none if the item is new.
    pub before: Vec<Option<usize>>,
    /// For each present item, the home that an operator chose for it.
    pub fixed: Vec<Option<usize>>,
    /// Number of removed items. Each of them allows one more move for the sake of balance.
    pub removed: usize,
}

/// Returns the homes after a change; an empty list if no server takes part.
///
/// - A new server takes items from those that have the most, at most `items / servers` (rounded
///   up). No other home moves.
/// - If a server is removed, only its items move, each to the server with the fewest.
/// - A new item also goes to the server with the fewest. For each removed item at most one other
///   moves, and only if the loads would otherwise differ by more than one.
#[must_use]
pub fn rehome(change: &SystemChange) -> Vec<usize> {
    rehome_with_other_loads(change, &[])
}

/// Like [`rehome`], but among members without items it prefers the one with the fewest in other
/// systems. `other_loads` has that number for each member, or is empty.
pub(super) fn rehome_with_other_loads(change: &SystemChange, other_loads: &[usize]) -> Vec<usize> {
    if change.members.is_empty() {
        return Vec::new();
    }

    let mut loads = HomeLoads::new(change, other_loads);

    // First pass: an item keeps its home if that server is still a member. The second pass places
    // the other items, when these loads are known.
    let mut kept = Vec::new();
    for (item, (fixed, before)) in change.fixed.iter().zip(&change.before).enumerate() {
        let home = loads.index_of(*fixed).or_else(|| loads.index_of(*before));
        if let Some(home) = home {
            loads.add(home, fixed.is_none().then_some(item));
        }
        kept.push(home);
    }

    let mut homes = Vec::with_capacity(kept.len());
    for (item, kept_home) in kept.into_iter().enumerate() {
        if let Some(home) = kept_home {
            homes.push(home);
        } else {
            let home = loads.least_loaded();
            loads.add(home, Some(item));
            homes.push(home);
        }
    }

    // New members take items from those with the most.
    let new_members: Vec<usize> =
        change.new.iter().filter_map(|server| loads.index_of(Some(*server))).collect();
    while let Some(to) = new_members.iter().copied().min_by_key(|at| (loads.load[*at], *at)) {
        if !loads.move_one_item_to(to, &mut homes) {
            break;
        }
    }

    // A removed item may have left a gap, which one item from the fullest member fills.
    for _ in 0..change.removed {
        if !loads.move_one_item_to(loads.least_loaded(), &mut homes) {
            break;
        }
    }

    homes.into_iter().map(|at| change.members[at]).collect()
}

/// The number of homes on each member. Members are indices into [`SystemChange::members`].
struct HomeLoads {
    /// The index of each member, by its position in the config.
    position: SortedMap<usize, usize>,
    load: Vec<usize>,
    /// The members, ordered by who gets the next item. Each element is `(load, load in other
    /// systems, index)`. The second number counts only while the first is zero.
    by_load: BTreeSet<(usize, usize, usize)>,
    /// For each member without items, the number of those that it has in other systems.
    other_system_loads: Vec<usize>,
    /// `(load, index)` of each member that has an item which may move.
    donors: BTreeSet<(usize, usize)>,
    /// For each member, the items that may move. The last one moves first.
    movable: Vec<Vec<usize>>,
}

impl HomeLoads {
    fn new(change: &SystemChange, other_loads: &[usize]) -> Self {
        let members = &change.members;
        let other_loads: Vec<_> =
            (0..members.len()).map(|at| other_loads.get(at).copied().unwrap_or_default()).collect();
        Self {
            position: members.iter().enumerate().map(|(at, server)| (*server, at)).collect(),
            load: vec![0; members.len()],
            by_load: other_loads.iter().enumerate().map(|(at, others)| (0, *others, at)).collect(),
            other_system_loads: other_loads,
            donors: BTreeSet::new(),
            movable: vec![Vec::new(); members.len()],
        }
    }

    /// Returns the index of a server; none if it is no member.
    fn index_of(&self, server: Option<usize>) -> Option<usize> {
        self.position.get(&server?).copied()
    }

    fn least_loaded(&self) -> usize {
        self.by_load.first().map_or(0, |(.., at)| *at)
    }

    /// Counts one more home on the member `at`. `movable` is the item, or none if the item is
    /// pinned to that member.
    fn add(&mut self, at: usize, movable: Option<usize>) {
        if let Some(item) = movable {
            self.movable[at].push(item);
        }
        self.set_load(at, self.load[at] + 1);
    }

    fn set_load(&mut self, at: usize, load: usize) {
        let old = std::mem::replace(&mut self.load[at], load);
        self.by_load.remove(&self.sort_key(at, old));
        self.by_load.insert(self.sort_key(at, load));

        self.donors.remove(&(old, at));
        if !self.movable[at].is_empty() {
            self.donors.insert((load, at));
        }
    }

    /// Returns a member's element of `by_load` at this load.
    fn sort_key(&self, at: usize, load: usize) -> (usize, usize, usize) {
        let other_load = if load == 0 { self.other_system_loads[at] } else { 0 };
        (load, other_load, at)
    }

    /// Moves one item from the fullest donor to the member `to`, if the donor has at least two
    /// items more. Returns whether an item has moved.
    fn move_one_item_to(&mut self, to: usize, homes: &mut [usize]) -> bool {
        let Some(&(load, from)) = self.donors.last() else { return false };
        if load <= self.load[to] + 1 {
            return false;
        }
        let Some(item) = self.movable[from].pop() else { return false };
        self.set_load(from, load - 1);
        self.add(to, Some(item));
        homes[item] = to;
        true
    }
}

//! Sticky placement, which moves as few items as possible. While a server is down, its items are on
//! others. With plain placement, adding or removing one item would reassign all of those, and each
//! move breaks the connections of clients. So an item stays with its holder for as long as the
//! loads allow it.
//!
//! An item has only two possible servers: its holder, and the one that [`place`](super::place)
//! gives it, which does not depend on who holds what. So nodes that learn of a move at different
//! times never send one item to two new servers.
//!
//! An *orphan* is an item that neither its home nor another preferred server may hold. Only orphans
//! are sticky. The steps are:
//!
//! 1. Compute the plain placement, which gives each orphan a *target*.
//! 2. Leave each orphan without constraints with its present holder instead, if that is eligible.
//! 3. While the loads are too uneven, move such items to their targets, one at a time.

use smallvec::smallvec;

use crate::base::member_stage::MemberStage;
use crate::base::sorted_map::SortedMap;
use crate::placement::anti_affinity::AntiAffinity;
use crate::placement::{Assignment, HolderList, Task, assign_items};

/// An item that stays with its holder, although plain placement assigns it to `target`.
#[derive(Clone, Copy)]
struct StickyItem {
    /// Its index among the examined items.
    index: usize,
    holder: usize,
    target: usize,
}

/// Returns the holders of the examined items. `holders` returns the servers that have an item or
/// are about to.
pub(super) fn assign_sticky(
    task: &Task<'_>,
    eligible: impl Fn(usize, usize) -> bool,
    holders: impl Fn(usize) -> HolderList,
) -> Vec<HolderList> {
    // Step 1: the plain placement.
    let Assignment { mut placed, orphans } = assign_items(task, &eligible);
    if orphans.is_empty() {
        return placed;
    }

    let Task { config, system, ref examined, .. } = *task;
    let items = &config.systems[system].items;
    let anti_affinity = AntiAffinity::new(items);
    // A server that may hold nothing, or is on probation, must not make the loads look uneven. The
    // items that are not examined are all eligible alike, so the first of them stands for the
    // others.
    let other = (0..items.named_len()).find(|item| examined.get(*item) != Some(item));
    let mut members = task.members.to_vec();
    members.retain(|server| other.iter().chain(examined).any(|item| eligible(*server, *item)));
    members.retain(|server| (task.stage)(*server) != MemberStage::Probation);

    let mut load = task.base_loads();
    for server in placed.iter().flatten() {
        load[*server] += 1;
    }
    // Constraints and homes may make even loads impossible, so the loads need not become more even
    // than those of the plain placement.
    let plain_spread = load_spread(&members, &load);

    // Step 2: leave orphans with their holders.
    let mut kept_by_holder: SortedMap<usize, Vec<StickyItem>> = SortedMap::new();
    for index in orphans {
        let [target] = placed[index][..] else { continue };
        let item = examined[index];
        let holders = holders(item);
        let has_constraints = items[item].placing.is_some() || !anti_affinity.conflicts_of(item).is_empty();
        // While an item moves, both servers have it. If the target is one of them, the move goes
        // on.
        if has_constraints || holders.contains(&target) {
            continue;
        }

        let eligible_holders = holders
            .into_iter()
            .filter(|server| config.takes_part(*server, system) && eligible(*server, item));
        if let Some(holder) =
            eligible_holders.min_by_key(|server| (config.servers[*server].priority, *server))
        {
            load[target] -= 1;
            load[holder] += 1;
            placed[index] = smallvec![holder];
            kept_by_holder.entry(holder).or_default().push(StickyItem { index, holder, target });
        }
    }

    // Step 3: even the loads out.
    while is_uneven(&members, &load) && load_spread(&members, &load) > plain_spread {
        let Some(StickyItem { index, holder, target }) = take_next_move(&mut kept_by_holder, &members, &load)
        else {
            break;
        };
        load[holder] -= 1;
        load[target] += 1;
        placed[index] = smallvec![target];
    }
    placed
}

/// Removes and returns the kept item whose move evens the loads most: it is on one of the fullest
/// servers, and has the emptiest target.
fn take_next_move(
    kept_by_holder: &mut SortedMap<usize, Vec<StickyItem>>,
    members: &[usize],
    load: &[usize],
) -> Option<StickyItem> {
    let highest_load = members.iter().map(|server| load[*server]).max()?;
    let on_fullest_servers = kept_by_holder
        .iter()
        .filter(|(holder, _)| load[**holder] == highest_load)
        .flat_map(|(_, items)| items.iter().copied().enumerate());
    let (index, next) = on_fullest_servers.min_by_key(|(_, kept)| (load[kept.target], kept.index))?;

    Some(kept_by_holder.get_mut(&next.holder)?.swap_remove(index))
}

/// Returns whether the load of one of these servers differs from their even share by more than one.
fn is_uneven(members: &[usize], load: &[usize]) -> bool {
    let total: usize = members.iter().map(|server| load[*server]).sum();
    members.iter().any(|server| (load[*server] * members.len()).abs_diff(total) > members.len())
}

/// Returns by how many items the loads of these servers differ.
fn load_spread(members: &[usize], load: &[usize]) -> usize {
    let loads = members.iter().map(|server| load[*server]);
    loads.clone().max().unwrap_or(0) - loads.min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::placement::{Holders, homes, place_sticky};
    use crate::testing;

    const SERVERS: &str = "abcdefg";

    /// Returns the loads of the servers that are up.
    fn loads_of(holders: &[Holders], up: &[usize]) -> Vec<usize> {
        up.iter().map(|server| holders.iter().filter(|all| all.contains(server)).count()).collect()
    }

    /// Returns how many items that are in both lists have moved. `gone` was removed from the first.
    fn moved(before: &[Holders], after: &[Holders], gone: usize) -> usize {
        let left = before.iter().enumerate().filter(|(item, _)| *item != gone).map(|(_, holders)| holders);
        left.zip(after).filter(|(before, after)| before != after).count()
    }

    #[test]
    fn a_change_of_one_item_moves_hardly_any_other() {
        let mut rng = StdRng::seed_from_u64(1);
        let (mut plain_moves, mut moves) = (0, SortedMap::new());
        for _ in 0..300 {
            let mut config = testing::config(&SERVERS[..rng.random_range(2..=7)], "a");
            config.systems[0].items = testing::items(rng.random_range(12..40));
            // A home is written down before others change.
            for (item, home) in homes(&config, 0).into_iter().enumerate() {
                config.systems[0].items.edit(item).home = Some(home);
            }
            let mut up: Vec<usize> = (0..config.servers.len()).collect();
            let mut held: Vec<Holders> = homes(&config, 0).into_iter().map(|home| vec![home]).collect();
            while up.len() > 1 && rng.random_bool(0.6) {
                up.remove(rng.random_range(0..up.len()));
                held = place_sticky(
                    &config,
                    0,
                    |server, _| up.contains(&server),
                    |server, item| held[item].contains(&server),
                );
            }
            for _ in 0..8 {
                let gone = rng.random_range(0..held.len());
                config.systems[0].items.rewrite(|items| items.remove(gone));
                let mut left = held.clone();
                left.remove(gone);
                let is_up = |server: usize, _: usize| up.contains(&server);
                let after = place_sticky(&config, 0, is_up, |server, item| left[item].contains(&server));
                *moves.entry(moved(&held, &after, gone)).or_insert(0) += 1;
                let loads = loads_of(&after, &up);
                let plain = loads_of(&super::super::place(&config, 0, is_up), &up);
                let spread =
                    |loads: &[usize]| loads.iter().max().unwrap_or(&0) - loads.iter().min().unwrap_or(&0);
                let even = after.len() / up.len();
                assert!(
                    loads.iter().all(|load| (even.max(1) - 1..=even + 2).contains(load))
                        || spread(&loads) <= spread(&plain),
                    "{loads:?}"
                );
                plain_moves += moved(&held, &super::super::place(&config, 0, is_up), gone);
                held = after;
            }
            let back = place_sticky(&config, 0, |_, _| true, |server, item| held[item].contains(&server));
            assert!(back.iter().zip(homes(&config, 0)).all(|(holders, home)| *holders == [home]));
        }
        // A server may have to pass an item on, to make room for another one.
        let more: usize = moves.range(2..).map(|(_, times)| *times).sum();
        assert!(more * 50 < moves.values().sum() && moves.keys().all(|moved| *moved <= 3), "{moves:?}");
        let all: usize = moves.iter().map(|(moved, times)| moved * times).sum();
        assert!(plain_moves > all * 8, "without memory, many more move: {plain_moves}, and {all} with it");
    }

    /// Moves happen one after the other. Whatever has happened so far, the rest stays as planned,
    /// and no item is wanted on a third server.
    #[test]
    fn what_has_moved_changes_no_other_plan() {
        let mut rng = StdRng::seed_from_u64(2);
        for _ in 0..300 {
            let mut config = testing::config(SERVERS, "a");
            config.systems[0].items = testing::items(rng.random_range(10..40));
            let up: Vec<usize> = (0..7).filter(|_| rng.random_bool(0.6)).collect();
            if up.is_empty() {
                continue;
            }
            let is_up = |server: usize, _: usize| up.contains(&server);
            let plain = super::super::place(&config, 0, is_up);
            // Somehow, some of the items are held, some by servers that are gone.
            let mut held: Vec<Holders> =
                plain.iter().map(|_| (0..7).filter(|_| rng.random_bool(0.15)).collect()).collect();
            for _ in 0..200 {
                let wanted = place_sticky(&config, 0, is_up, |server, item| held[item].contains(&server));
                for ((wanted, plain), held) in wanted.iter().zip(&plain).zip(&held) {
                    assert!(wanted == plain || held.contains(&wanted[0]));
                }
                let open: Vec<_> = (0..held.len()).filter(|item| held[*item] != wanted[*item]).collect();
                let Some(&item) = open.choose(&mut rng) else { break };
                // The new server takes the item, and then the others release it.
                if held[item].contains(&wanted[item][0]) {
                    held[item] = wanted[item].clone();
                } else {
                    held[item].push(wanted[item][0]);
                }
            }
            let wanted = place_sticky(&config, 0, is_up, |server, item| held[item].contains(&server));
            assert_eq!(held, wanted, "it comes to rest");
            let loads = loads_of(&held, &up);
            let even = held.len() / up.len();
            assert!(loads.iter().all(|load| (even.max(1) - 1..=even + 2).contains(load)), "{loads:?}");
        }
    }
}

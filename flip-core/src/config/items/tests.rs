use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::base::id::ItemId;
use crate::config::Failback;
use crate::config::IsolationPolicy;
use crate::testing;

fn random_item(rng: &mut StdRng, number: usize) -> Item {
    let mut item = Item::plain("test", &number.to_string());
    item.home = rng.random_bool(0.7).then(|| rng.random_range(0..5));
    item.prefer = rng.random_bool(0.05).then_some(1);
    item.policy.isolated = IsolationPolicy::NAMES[rng.random_range(0..3)].1;
    item.policy.failback = if rng.random_bool(0.1) { Failback::Never } else { Failback::Auto };
    item
}

/// Makes one random change in a list, and in a vector with the same items.
fn change(rng: &mut StdRng, list: &mut ItemList, plain: &mut Vec<Item>, next_number: &mut usize) {
    *next_number += 1;
    let item = random_item(rng, *next_number);
    let at = rng.random_range(0..=plain.len());

    match rng.random_range(0..6) {
        0 if at < plain.len() => {
            plain[at].home = item.home;
            list.set_home(at, item.home, None);
        }
        1 if at < plain.len() => {
            plain[at].spec = item.spec;
            list.set(at, plain[at].clone());
        }
        kind @ (2 | 3) if at < plain.len() => {
            let removed = plain.remove(at);
            // It is removed, or moves to the end.
            plain.extend((kind == 3).then_some(removed));
            list.split_off(at);
            list.extend(plain[at..].iter().cloned());
        }
        4 => {
            plain.insert(at, item);
            assert_eq!(list.split_off(at), plain[at + 1..]);
            list.extend(plain[at..].iter().cloned());
        }
        _ => {
            plain.push(item.clone());
            list.push(item);
        }
    }
}

fn assert_summary(list: &ItemList, plain: &[Item]) {
    assert!(list.iter().eq(plain));
    assert!(plain.iter().enumerate().all(|(at, item)| list.position_of(item.id) == Some(at)));
    assert_eq!(list.position_of(ItemId(1)), None);
    assert_eq!(list.digest(), ItemList::from_iter(plain.iter().cloned()).digest());

    for property in ItemProperty::ALL {
        let expected = plain.iter().enumerate().filter(|(_, item)| item.has(property));
        assert!(list.with(property).eq(expected), "{property:?}");
    }
    for server in 0..6 {
        assert_eq!(list.stored_load(server), plain.iter().filter(|item| item.home == Some(server)).count());
    }
}

fn assert_changes(changes: &ItemChanges, old: &[Item], new: &[Item]) {
    let find = |list: &[Item], item: &Item| list.iter().position(|other| other.id == item.id);

    let mut modified = Vec::new();
    for (before, item) in old.iter().enumerate() {
        assert_eq!(changes.new_position(before), find(new, item));
        modified.extend(find(new, item).filter(|after| new[*after] != *item).map(|after| (before, after)));
    }
    assert_eq!(changes.modified(), modified);
    assert!(changes.removed().eq((0..old.len()).filter(|at| find(new, &old[*at]).is_none())));
    assert_eq!(changes.added(), Vec::from_iter((0..new.len()).filter(|at| find(old, &new[*at]).is_none())));

    let mut ids: Vec<_> = old.iter().map(|item| item.id).collect();
    changes.apply_to(&mut ids, |at| new[at].id);
    assert!(ids.into_iter().eq(new.iter().map(|item| item.id)));
}

#[test]
fn a_list_behaves_like_a_vector_and_knows_its_changes() {
    for seed in 0..12 {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut next_number = 25 * seed as usize;
        let mut plain: Vec<_> = (0..next_number).map(|number| random_item(&mut rng, number)).collect();
        let mut list = ItemList::from_iter(plain.iter().cloned());

        for _ in 0..20 {
            let (old_list, old_plain) = (list.clone(), plain.clone());
            for _ in 0..rng.random_range(0..4) {
                change(&mut rng, &mut list, &mut plain, &mut next_number);
            }

            assert!(old_list.iter().eq(&old_plain), "a clone must not change");
            assert_summary(&list, &plain);
            assert_changes(&old_list.changes_to(&list), &old_plain, &plain);
            assert_eq!(old_list.changes_to(&list).is_empty(), old_plain == plain);
        }
    }
}

#[test]
fn a_change_copies_one_chunk_and_plain_items_share_their_settings() {
    let before = testing::items(1_000);
    let mut after = before.clone();
    after.set_home(500, Some(1), None);

    let chunks = before.chunks().iter().zip(after.chunks());
    assert_eq!(chunks.filter(|(before, after)| !std::sync::Arc::ptr_eq(before, after)).count(), 1);
    assert!(after.iter().all(|item| std::sync::Arc::ptr_eq(&item.spec, &before[0].spec)));
}

//! Finds the items of one config in another config, by their ids. A system may have 100,000 items
//! and the config changes at run time, so this avoids a search for each item.

use std::cell::OnceCell;

use super::Item;
use crate::base::id::ItemId;

/// Returns for each of `items` its position in `list`, by its id. Consecutive configs have most
/// items in the same order, so each item is first looked for right after the previous match.
pub(crate) fn item_positions(items: &[Item], list: &[Item]) -> Vec<Option<usize>> {
    // The index is built only if an item is out of order.
    let by_id = OnceCell::new();
    let mut next = 0;
    let mut positions = Vec::with_capacity(items.len());

    for item in items {
        let is_next = list.get(next).is_some_and(|other| other.id == item.id);
        let found =
            if is_next { Some(next) } else { find_id(by_id.get_or_init(|| index_by_id(list)), item.id) };
        if let Some(at) = found {
            next = at + 1;
        }
        positions.push(found);
    }
    positions
}

/// Returns the id and the position of each item, sorted by id.
fn index_by_id(items: &[Item]) -> Box<[(ItemId, usize)]> {
    let mut index: Box<[_]> = items.iter().enumerate().map(|(at, item)| (item.id, at)).collect();
    index.sort_unstable();
    index
}

fn find_id(index: &[(ItemId, usize)], id: ItemId) -> Option<usize> {
    let first = index.partition_point(|(other, _)| *other < id);
    let (found, position) = index.get(first)?;
    (*found == id).then_some(*position)
}

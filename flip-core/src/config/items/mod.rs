//! The items of a system. Consecutive configs of a running node share their [`ItemList`]s as far as
//! those are equal. So a change costs what it changes, and [`ItemList::changes_to`] finds that out
//! as cheaply.

mod changes;
mod id_index;
mod item;
mod list;
#[cfg(test)]
mod tests;

pub use self::changes::ItemChanges;
pub(crate) use self::changes::reserve_sparingly;
pub use self::item::{Item, ItemProperty, ItemSpec};
pub use self::list::{ItemList, item_visits};

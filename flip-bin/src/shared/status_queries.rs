//! Queries on a status: whether a server is up, what it holds, and which items remain on it while
//! it is draining or shutting down.

use flip_core::event::ItemState;
use flip_core::status::{HolderStatus, Status};

/// Returns whether a server in this state has the item, or a part of it.
pub const fn is_holding(state: ItemState) -> bool {
    matches!(state, ItemState::Acquiring | ItemState::Active | ItemState::Releasing)
}

/// Returns the holders on which an item is active.
pub fn active_servers(holders: &[HolderStatus]) -> Vec<&str> {
    let active = holders.iter().filter(|holder| holder.state == ItemState::Active);
    active.map(|holder| holder.server.as_str()).collect()
}

/// Returns whether a server is up.
pub(crate) fn is_up(status: &Status, server: &str) -> bool {
    status.members.iter().any(|member| member.id == server && member.state.is_up())
}

/// Returns whether an item is active on a server.
pub fn is_active_on(status: &Status, system: &str, item: &str, server: &str) -> bool {
    let item = status.items.iter().find(|found| found.system == system && found.item == item);
    item.is_some_and(|item| active_servers(&item.holders).contains(&server))
}

/// The items that are left on a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingItems {
    /// Items that will move to another server, as `SYSTEM/ITEM`.
    pub moving: Vec<String>,
    /// Names of items that no other server may hold.
    pub staying: Vec<String>,
    /// Names of items whose `down` hook has not succeeded, so that they may still be on the server.
    pub unclean: Vec<String>,
}

impl RemainingItems {
    /// Returns the items that `server` still has.
    pub fn of(status: &Status, server: &str) -> Self {
        let mut left = Self { moving: Vec::new(), staying: Vec::new(), unclean: Vec::new() };
        for item in &status.items {
            let state = match item.holders.iter().find(|holder| holder.server == server) {
                Some(holder) => holder.state,
                // A server that does not answer may still have what it had.
                None if item.silent_on.iter().any(|silent| silent == server) => ItemState::Active,
                None => continue,
            };

            // `wanted` lists the servers on which placement puts the item.
            if state == ItemState::Unclean {
                left.unclean.push(item.item.clone());
            } else if is_holding(state) && item.wanted.iter().all(|wanted| wanted == server) {
                left.staying.push(item.item.clone());
            } else if is_holding(state) {
                left.moving.push(format!("{}/{}", item.system, item.item));
            }
        }
        left
    }
}

//! The decisions of the library flip-cluster that need no I/O. flip-cluster and the simulator both
//! use them. A *member* is a process that embeds the library.
//!
//! - `member` generates the config with which a member starts.
//! - `declaration` turns a program's request for a system into edits of the cluster's config, and
//!   `turns` keeps all members from making the same edits at once.
//! - This file answers questions about a system: its items, and which member holds one.

mod declaration;
mod member;
mod turns;

use std::collections::BTreeSet;

pub use self::declaration::{
    Declaration, DeclarationConflict, DeclarationKind, DeclaringMember, EditScope, handler_conflict,
};
pub use self::member::{MemberOptions, MemberSettings, MemberTiming};
pub use self::turns::ItemTurn;
use crate::base::id::ItemId;
use crate::config::Config;
use crate::node::Node;

/// Returns whether an item's name is the number of one of `count` shards.
#[must_use]
pub fn is_shard_of(item: &str, count: usize) -> bool {
    item.parse().is_ok_and(|number: usize| number < count)
}

/// Returns the names of the items of a system; none if the config lacks it.
#[must_use]
pub fn item_names<'a>(config: &'a Config, system: &str) -> BTreeSet<&'a str> {
    let items =
        config.systems.iter().filter(|known| known.name == system).flat_map(|known| known.items.iter());
    items.filter(|item| !item.retired).map(|item| &*item.name).collect()
}

/// Returns the position of the server that owns an item, among those that `is_member` accepts.
#[must_use]
pub fn item_owner(node: &Node, item: ItemId, is_member: impl Fn(usize) -> bool) -> Option<usize> {
    // Without a quorum, no server can be declared down, so a report of another server may be of any
    // age. Only this member's own state counts then.
    let holders = node
        .active_holders(item)
        .filter(|(server, _)| is_member(*server) && (node.has_quorum() || *server == node.config().me));

    // If the news of a release is late, two members seem to hold an item. The owner is the member
    // that took it last.
    holders.max_by_key(|(server, since)| (*since, *server)).map(|(server, _)| server)
}

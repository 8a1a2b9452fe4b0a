//! Builds a part of the status, for answers that need few items or none. The whole status costs the
//! event loop time for each item, and probes ask every few seconds.

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef};
use crate::base::time::Time;
use crate::node::explain::Observer;
use crate::report::status::{ItemStatus, MemberStatus};

/// The items that a [`PartialStatus`] is to have.
#[derive(Clone, Debug)]
pub enum ItemSelection {
    /// No item.
    None,
    /// The items of this name, in any system.
    Named(String),
    /// The items that are failing or unclean on this server, or whose last hook has failed here.
    InTrouble,
}

/// Some fields of a [`Status`](crate::status::Status).
#[derive(Clone, Debug)]
pub struct PartialStatus {
    /// The id of this server.
    pub node: String,
    /// True if it sees a quorum.
    pub has_quorum: bool,
    /// All servers, in listed order.
    pub members: Vec<MemberStatus>,
    /// The selected items.
    pub items: Vec<ItemStatus>,
}

impl Observer<'_> {
    pub(crate) fn partial_status(&self, selection: &ItemSelection, now: Time) -> PartialStatus {
        let config = &self.base.cx.config;
        PartialStatus {
            node: config.my().id.clone(),
            has_quorum: self.base.members.has_quorum,
            members: (0..config.servers.len()).map(|server| self.member_status(server, now)).collect(),
            items: self.select(selection).into_iter().map(|at| self.item_status(at, now)).collect(),
        }
    }

    fn select(&self, selection: &ItemSelection) -> Vec<ItemRef> {
        let cx = &self.base.cx;
        match selection {
            ItemSelection::None => Vec::new(),
            ItemSelection::Named(name) => {
                let ids = cx.config.systems.iter().map(|system| ItemId::of(&system.name, name));
                ids.filter_map(|id| cx.find_item(id)).collect()
            }
            ItemSelection::InTrouble => {
                let in_trouble = self.items.table.with_local_state.iter().copied().filter(|at| {
                    let item = self.items.table.item(*at);
                    matches!(item.state, ItemState::Failing | ItemState::Unclean)
                        || item.hooks.error.is_some()
                });
                in_trouble.collect()
            }
        }
    }
}

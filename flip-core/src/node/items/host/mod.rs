//! The addresses on this host: their announcements and lifetimes, the copies that another tool has
//! configured, and the address by which this server talks to its peers.

mod address_refresh;
mod announce;
mod announce_reports;
pub(crate) mod copies;
pub(crate) mod host_items;
mod own_address;

use std::collections::BTreeSet;

use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::items::fitness::link_state::do_driver_reports_still_apply;
use crate::node::items::host::host_items::ExternalCopies;

/// What the driver has reported of this host's network, apart from faults of items.
#[derive(Debug, Default)]
pub(crate) struct HostNetwork {
    external_copies: ExternalCopies,
    /// Since when the host has lacked the address that this node uses to talk to its peers.
    own_address_lost_at: Option<Time>,
    /// The interfaces without ARP or NDP, on which items are not announced.
    no_arp_links: SortedMap<ItemRef, String>,
}

impl HostNetwork {
    /// Remaps positions after a config change. Returns whether an external copy on this host was
    /// forgotten.
    pub(super) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { external_copies, own_address_lost_at: _, no_arp_links } = self;
        no_arp_links.retain(|at, _| do_driver_reports_still_apply(*at, to, old, new));
        to.map_of_items(no_arp_links);
        external_copies.reindex(to, old, new)
    }

    /// Returns false if no external copy is known or was ever seen here.
    pub(super) const fn knows_external_copy(&self) -> bool {
        self.external_copies.any_known
    }

    /// Returns the items with an external copy on this host, to be published as `host_has`.
    pub(super) fn external_copy_ids(&self) -> BTreeSet<ItemId> {
        self.external_copies.ids()
    }

    pub(crate) fn items_without_arp(&self) -> impl Iterator<Item = ItemRef> {
        self.no_arp_links.keys().copied()
    }
}

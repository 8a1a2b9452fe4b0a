//! Matches the configured addresses with the entries in the kernel's list (`kernel_entries`). It
//! makes no system call.
//!
//! - `match_addresses` finds two entries for each address: the one that this daemon added, and one
//!   that was configured outside of flip (a *host copy*).
//! - `classify_leftovers` decides at startup which entries of the previous run are kept.
//!
//! flip recognises its entries by their *mark*, a protocol number. An entry is normally on the
//! address's own link. It is on `lo` while another failover tool has the address too.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;

use ipnet::IpNet;

use super::{LOOPBACK_IFINDEX, LinkTable, WantedAddress};
use crate::ip::address::{AddressOwner, InterfaceAddress, installed_form};

/// The existing entries for an address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AddressMatch {
    /// The one that flip added.
    pub(crate) ours: Option<InterfaceAddress>,
    /// The one that was added outside of flip.
    pub(crate) host_copy: Option<InterfaceAddress>,
}

/// Returns the existing entries for each address. The prefix does not matter, because the host
/// answers for the address in any case.
pub(crate) fn match_addresses<'a>(
    wanted: impl Iterator<Item = WantedAddress<'a>>,
    links: &LinkTable,
    kernel_entries: &[InterfaceAddress],
) -> Vec<AddressMatch> {
    let entries = EntryIndex::new(kernel_entries);
    let matches = wanted.map(|wanted| {
        let ifindex = wanted.current_ifindex(links, kernel_entries);
        AddressMatch { ours: entries.ours(&wanted, ifindex), host_copy: entries.host_copy(&wanted, ifindex) }
    });
    matches.collect()
}

/// The kernel's entries that may be flip's or the host's, for lookups by address.
#[derive(Default)]
struct EntryIndex<'e> {
    by_link_and_ip: BTreeMap<(u32, IpAddr), Vec<&'e InterfaceAddress>>,
    /// Those without flip's mark, on any link.
    host_entries: BTreeMap<IpAddr, &'e InterfaceAddress>,
}

impl<'e> EntryIndex<'e> {
    fn new(kernel_entries: &'e [InterfaceAddress]) -> Self {
        let mut lookup = Self::default();
        for entry in kernel_entries {
            // An entry of another flip daemon on this host is neither this daemon's nor a host
            // copy. An address that failed duplicate address detection is skipped too, because the
            // host does not answer for it.
            if entry.owner == AddressOwner::SiblingDaemon || entry.dad_failed {
                continue;
            }
            lookup.by_link_and_ip.entry((entry.ifindex, entry.net.addr())).or_default().push(entry);
            if entry.owner == AddressOwner::Host {
                lookup.host_entries.insert(entry.net.addr(), entry);
            }
        }
        lookup
    }

    fn on_link(&self, ip: IpAddr, ifindex: Option<u32>) -> impl Iterator<Item = InterfaceAddress> {
        let entries = ifindex.and_then(|ifindex| self.by_link_and_ip.get(&(ifindex, ip)));
        entries.into_iter().flatten().map(|entry| **entry)
    }

    /// Returns the entry that flip added, on the link of the address or else on `lo`.
    fn ours(&self, wanted: &WantedAddress<'_>, ifindex: Option<u32>) -> Option<InterfaceAddress> {
        let ip = wanted.net.addr();
        let mut entries =
            [ifindex, Some(LOOPBACK_IFINDEX)].into_iter().flat_map(|link| self.on_link(ip, link));
        entries.find(|entry| wanted.is_ours(entry))
    }

    /// Returns the entry that was added outside of flip.
    fn host_copy(&self, wanted: &WantedAddress<'_>, ifindex: Option<u32>) -> Option<InterfaceAddress> {
        let ip = wanted.net.addr();
        let on_link = self.on_link(ip, ifindex).find(|entry| !wanted.is_ours(entry));
        if on_link.is_some() || wanted.macvlan.is_none() {
            return on_link;
        }

        // Another tool may have an address with a virtual MAC on its own macvlan, of any name.
        let elsewhere = **self.host_entries.get(&ip)?;
        if wanted.is_ours(&elsewhere) { None } else { Some(elsewhere) }
    }
}

/// An entry that the previous run of this daemon left in the kernel.
pub(crate) struct LeftoverEntry<'e> {
    pub(crate) entry: &'e InterfaceAddress,
    /// True if this run adopts the entry instead of deleting it.
    pub(crate) is_kept: bool,
}

/// Returns each of this daemon's entries in `kernel_entries`, and decides whether the entry is
/// kept. An entry is kept if all addresses of its item are here, as configured. An incomplete item
/// is useless, and its other addresses may be on another server. Each range in `items` has the
/// positions of one item's addresses in `wanted`.
pub(crate) fn classify_leftovers<'b>(
    wanted: &[WantedAddress<'_>],
    items: impl Iterator<Item = Range<usize>>,
    links: &LinkTable,
    kernel_entries: &'b [InterfaceAddress],
) -> Vec<LeftoverEntry<'b>> {
    let mut kept = BTreeSet::new();
    let ifindexes: Vec<_> =
        wanted.iter().map(|wanted| wanted.current_ifindex(links, kernel_entries)).collect();
    let entries_of = |position: usize| {
        let net = wanted[position].net;
        let ifindex = ifindexes[position];
        kernel_entries.iter().filter(move |entry| is_as_configured(entry, net, ifindex))
    };
    for positions in items {
        let is_complete = positions.clone().all(|position| entries_of(position).next().is_some());
        if is_complete {
            kept.extend(positions.flat_map(entries_of).map(|entry| (entry.ifindex, entry.net)));
        }
    }

    let ours = kernel_entries.iter().filter(|entry| entry.owner == AddressOwner::ThisDaemon);
    ours.map(|entry| LeftoverEntry { entry, is_kept: kept.contains(&(entry.ifindex, entry.net)) }).collect()
}

/// Returns whether an entry is this daemon's, for the address `net` that belongs on this link.
fn is_as_configured(entry: &InterfaceAddress, net: IpNet, ifindex: Option<u32>) -> bool {
    let is_on_its_link = ifindex == Some(entry.ifindex) || entry.ifindex == LOOPBACK_IFINDEX;
    // A copy on `lo` has the host prefix.
    let forms = [installed_form(net), IpNet::from(net.addr())];
    is_on_its_link
        && entry.net.addr() == net.addr()
        && entry.owner == AddressOwner::ThisDaemon
        && forms.contains(&entry.net)
}

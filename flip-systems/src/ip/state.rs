//! The known state of this server's links and addresses, and the queries that update it.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use flip_core::Time;
use flip_core::config::Interface;
use ipnet::IpNet;
use tokio::sync::watch;

use super::address::link_state::Ground;
use super::address::macvlan::Struggle;
use super::address::plan::{self, Links, There, WantedAddress};
use super::address::{self, Bound, Maker};
use super::arp::announcer::{AnnounceQueue, Outside};
use super::arp::conflicts::Others;
use super::fence::{Fence, Place};
use super::item::{HeldItem, Holdings, Part};
use crate::linux::interfaces::Link;
use crate::linux::netlink::Netlink;
use crate::system::Leftover;

pub(crate) struct AddressState {
    pub(crate) netlink: Netlink,
    /// The IFA_PROTO of the addresses that this daemon adds.
    pub(crate) mark: u8,
    pub(crate) links: Links,
    pub(crate) ground: Ground,
    pub(crate) others: Others,
    pub(crate) items: Vec<HeldItem>,
    /// The addresses of all items, grouped by item.
    pub(crate) parts: Vec<Part>,
    /// The addresses at which this server reaches the others.
    pub(crate) servers: Vec<IpAddr>,
    /// All addresses of this host, from the last reading.
    pub(crate) there: Vec<Bound>,
    /// Those that flip did not add.
    pub(crate) own: Vec<IpNet>,
    pub(crate) voice: AnnounceQueue,
    pub(crate) fence: Fence,
    /// When a failed refresh was last logged.
    pub(crate) warned: Option<Time>,
    pub(crate) struggle: Struggle,
    /// When a route that another program deleted was last logged.
    pub(crate) told_of_routes: Option<Time>,
    /// Items whose links are being deleted; the value becomes true when they are gone.
    pub(crate) unlinking: BTreeMap<usize, watch::Receiver<bool>>,
}

impl AddressState {
    pub(crate) fn addresses_of(&self, item: usize) -> impl Iterator<Item = IpAddr> {
        self.parts[self.items[item].parts.clone()].iter().map(|part| part.net.addr())
    }

    pub(crate) fn new(
        netlink: Netlink,
        mark: u8,
        holdings: Holdings,
        voice: AnnounceQueue,
        outside: &Outside,
    ) -> Self {
        let Holdings { items, parts, rules, servers } = holdings;
        let places = |held: (usize, &HeldItem)| held.1.parts.clone().map(move |_| held.0);
        let item_of = items.iter().enumerate().flat_map(places);
        let addresses = item_of.zip(parts.iter().map(|part: &Part| part.net.addr()));
        let others = Others::new(outside.known().iter().cloned().collect(), rules, addresses);
        let (links, ground) = (Links::new(), Ground::default());
        let (there, unlinking) = (Vec::new(), BTreeMap::new());
        Self {
            netlink,
            mark,
            links,
            ground,
            others,
            items,
            parts,
            servers,
            there,
            own: Vec::new(),
            voice,
            fence: Fence::new(
                mark,
                outside.bus.as_ref().map_or_else(Arc::default, |bus| Arc::clone(&bus.fenced)),
            ),
            warned: None,
            struggle: Struggle::default(),
            told_of_routes: None,
            unlinking,
        }
    }

    /// Returns the addresses of an item in the form that they have on their links.
    pub(crate) fn places_of(&self, item: usize) -> Vec<Place> {
        let place =
            |part: &Part| (address::on_link(part.net), self.link_of(part).map_or(0, |link| link.index));
        self.parts[self.items[item].parts.clone()].iter().map(place).collect()
    }

    /// Returns whether some item needs a lease.
    fn needs_fence(&self) -> bool {
        (0..self.items.len()).any(|item| self.others.breaks(item))
    }

    /// Checks whether the fence works if some item needs a lease, after items were added.
    pub(crate) fn try_out_fence(&self) {
        if self.needs_fence() {
            self.fence.try_out(self.mark);
        }
    }

    /// Blocks addresses of an earlier life that need a lease until the core has decided on them.
    pub(crate) fn begin_fence(&mut self) {
        let left =
            (0..self.items.len()).filter(|item| self.items[*item].present && self.others.breaks(*item));
        let left = left.map(|item| (item, self.places_of(item))).collect();
        self.fence.begin(left, self.needs_fence(), self.mark);
    }

    pub(crate) fn is_announcing(&self, item: usize) -> bool {
        self.items[item].parts.clone().any(|part| self.voice.is_announcing(part))
    }

    pub(crate) fn stop_announcing(&mut self, item: usize) {
        self.items[item].parts.clone().for_each(|part| self.voice.stop(part));
    }

    pub(crate) fn load_links(&mut self) -> io::Result<()> {
        let links = self.netlink.links()?;
        self.links = links.iter().filter_map(Link::from_message).map(|l| (l.index, l)).collect();
        Ok(())
    }

    /// Returns whether all addresses of an item are here, as far as is known.
    pub(crate) fn is_whole(&self, item: usize) -> bool {
        self.parts[self.items[item].parts.clone()].iter().all(|part| part.present)
    }

    /// Fails with the reason if an item cannot be announced: one of its addresses is not here, or
    /// its lifetime has ended.
    pub(crate) fn check_here(&self, item: usize) -> Result<(), String> {
        let here = |part: &Part| part.present && !part.is_over();
        match self.items[item].parts.clone().find(|part| !here(&self.parts[*part])) {
            Some(part) => Err(format!("{} is not on {}", self.parts[part].net, self.interface_of(part))),
            None => Ok(()),
        }
    }

    pub(crate) fn set_present(&mut self, item: usize, present: bool) {
        self.items[item].present = present;
        if !present {
            self.stop_announcing(item);
        }
    }

    /// Returns the link on which an address is, or on which it would be searched by name.
    pub(crate) fn link_of(&self, part: &Part) -> Option<&Link> {
        self.links.get(&plan::place(&part.wanted(), &self.links, &[])?)
    }

    /// Returns the link over which neighbours are reached for an address: its own, or the interface
    /// on which it will be put.
    pub(crate) fn talks_by(&self, part: &Part) -> Option<&Link> {
        let parent =
            || plan::place(&WantedAddress { own: None, at: None, ..part.wanted() }, &self.links, &self.there);
        self.link_of(part).or_else(|| self.links.get(&parent()?))
    }

    /// Returns the name of an address's interface for messages.
    pub(crate) fn interface_of(&self, part: usize) -> String {
        let part = &self.parts[part];
        self.talks_by(part).map_or_else(|| part.interface.to_string(), |link| link.name.clone())
    }

    /// Returns whether the link of some item depends on the host's addresses.
    pub(crate) fn chooses_links(&self) -> bool {
        self.parts.iter().any(|part| part.interface == Interface::Auto)
    }

    pub(crate) fn bound(&mut self) -> io::Result<Vec<Bound>> {
        let addresses = self.netlink.addresses()?;
        let bound = addresses.iter().filter_map(|message| Bound::from_message(message, self.mark));
        self.there = bound.collect();
        self.own = self.there.iter().filter(|b| b.maker == Maker::Other).map(|b| b.net).collect();
        Ok(self.there.clone())
    }

    /// Returns the existing entries for each address.
    pub(crate) fn found(&self, bound: &[Bound]) -> Vec<There> {
        plan::found(self.parts.iter().map(Part::wanted), &self.links, bound)
    }

    /// Returns whether a notice differs from the known state. An address of another daemon of flip
    /// matters only if it was taken over from this one, and is deleted.
    pub(crate) fn surprised(&self, bound: &Bound, present: bool) -> bool {
        let differs = |part: usize| match bound.maker {
            Maker::Us => self.parts[part].present != present,
            Maker::Sibling => self.parts[part].present && !present,
            Maker::Other => true,
        };
        self.others.parts_of(bound.net.addr()).any(differs)
    }

    /// Finds the addresses that an earlier life left. Keeps those that match the config, and
    /// removes the others if `remove` is true.
    pub(crate) fn sort_leftovers(&mut self, remove: bool) -> io::Result<Vec<Leftover>> {
        let bound = self.bound()?;
        let wanted: Vec<_> = self.parts.iter().map(Part::wanted).collect();
        // In a trial, nothing is to be here.
        let items = self.items.iter().filter(|held| !held.trial).map(|held| held.parts.clone());
        let sorted = plan::leftovers(&wanted, items, &self.links, &bound);
        let mut leftovers = Vec::new();
        for (b, adopted) in sorted {
            let name = self.links.get(&b.index).map_or("?", |link| link.name.as_str());
            let what = format!("{} on {name}", b.net);
            if adopted {
                tracing::info!("found {what} of an earlier life: kept");
            } else if !remove {
                tracing::info!(
                    "found {what} of an earlier life, not in the config: left alone, as configured"
                );
                continue;
            } else {
                match self.delete(b.net, b.index) {
                    Ok(()) => tracing::info!("found {what} of an earlier life, not in the config: removed"),
                    Err(error) => {
                        tracing::warn!(%error, "found {what} of an earlier life, not in the config; cannot remove it");
                        continue;
                    }
                }
            }
            leftovers.push(Leftover { what, adopted });
        }
        let bound = self.bound()?;
        for (part, found) in self.found(&bound).into_iter().enumerate() {
            self.parts[part].present = found.ours.is_some();
        }
        for item in 0..self.items.len() {
            self.items[item].present = self.is_whole(item);
        }
        if remove {
            self.remove_links_left();
            self.remove_routes_left()?;
        }
        Ok(leftovers)
    }
}

//! Links with a hardware address of their own: each is a macvlan whose hardware address moves along
//! with the item.
//!
//! ```text
//!   neighbours ── eth0 (host's MAC, host's address)
//!                   └── flip1a2b3c4d-0 (item's MAC, item's addresses)
//! ```
//!
//! When the item moves, the neighbours' caches stay valid: only a switch has to learn the port, and
//! the first announcement takes care of that. This requires that only the link itself answers for
//! the item's addresses, and that it answers for no others. The kernel treats both links as one
//! host, so without the following settings each would answer for all addresses:
//!
//! - `arp_ignore` 1 on both: answer only for addresses on the interface that was asked.
//! - `arp_announce` 2 on the parent: if packets from the item's address cause the host to ask by
//!   ARP, it gives its own address, and not the item's with the host's MAC.
//! - `rp_filter` 2 on the link: the route back leads over the parent, and must not count as
//!   spoofing.
//! - IPv6 switched on, whatever the host's default says, if the item has such an address, and off
//!   otherwise. So a link whose address has expired after the end of its daemon says nothing, and
//!   switches do not send the item's packets there.
//! - no automatic IPv6 addresses but a random link-local one. Two servers would derive the same ones
//!   from the hardware address. Without any, routers drop the link's reports of its multicast groups
//!   (RFC 3810 §5.2.13).
//!
//! The link has an alias, by which the next life of the daemon recognises it. It is in bridge mode,
//! so that macvlans of containers on the same parent can reach the item.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use flip_core::Time;
use flip_core::host::OWN_LINKS;
use flip_core::id::ItemId;
use rustix::io::Errno;
use tokio::sync::watch;

use super::PROTOCOL;
use super::plan::{self, PlanStep, WantedAddress};
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::interfaces::{Link, Mac};
use crate::linux::netlink::Netlink;

/// A link that is created for an item on the server that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct OwnLink {
    pub(crate) name: String,
    pub(crate) mac: Mac,
}

impl OwnLink {
    /// Returns the link of an item on its `nth` interface, for the daemon with this mark. The name
    /// has 14 or 15 bytes, the most that the kernel accepts.
    pub(crate) fn new(item: ItemId, nth: usize, mark: u8, mac: [u8; 6]) -> Self {
        let ItemId(id) = item;
        // Daemons on the same host may have the same item.
        let id = (id as u32).wrapping_add(u32::from(mark - PROTOCOL).wrapping_mul(0x9e37_79b9));
        Self { name: format!("{OWN_LINKS}{id:08x}-{nth}"), mac: Mac(mac) }
    }
}

/// Returns the alias of links of the daemon with this mark, without the item's name at the end.
fn alias_prefix(mark: u8) -> String {
    format!("{OWN_LINKS} {mark:02x} ")
}

/// Returns whether the daemon with this mark created a link.
pub(crate) fn is_own(link: &Link, mark: u8) -> bool {
    link.alias.as_ref().is_some_and(|alias| alias.starts_with(&alias_prefix(mark)))
}

impl AddressState {
    /// Creates the links that an item needs. Existing ones stay if they are correct.
    pub(crate) fn make_links(&mut self, item: usize) -> Result<(), String> {
        let range = self.items[item].parts.clone();
        if self.parts[range.clone()].iter().all(|part| part.own.is_none()) {
            return Ok(());
        }
        // A link may have changed without a notice that was handled yet.
        self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))?;
        let bound = self.bound().map_err(|error| format!("cannot list the addresses: {error}"))?;
        let wanted: Vec<WantedAddress<'_>> =
            self.parts[range.clone()].iter().map(crate::ip::Part::wanted).collect();
        let steps = plan::own_links(&wanted, &self.links, &bound).map_err(|refusal| refusal.to_string())?;
        // An address may be new on a link that stays.
        self.switch_ipv6(item);
        for step in &steps {
            match *step {
                PlanStep::Unlink { index } => {
                    self.delete_link(index).map_err(|error| format!("cannot delete a link: {error}"))?;
                }
                PlanStep::Link { part, parent } => self.make_link(item, range.start + part, parent)?,
                // Steps of other plans.
                PlanStep::Set { .. } | PlanStep::Delete { .. } | PlanStep::Announce { .. } => {}
            }
        }
        if steps.is_empty() {
            return Ok(());
        }
        self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))
    }

    fn make_link(&mut self, item: usize, part: usize, parent: u32) -> Result<(), String> {
        let Some(own) = self.parts[part].own.clone() else { return Ok(()) };
        let on = self.links.get(&parent).map_or_else(|| "?".to_owned(), |link| link.name.clone());
        let failed = |error| format!("cannot make the link {} with {} on {on}: {error}", own.name, own.mac);
        let mut alias = format!("{}{}", alias_prefix(self.mark), self.items[item].name);
        // The limit is IFALIASZ; the text is cut between two characters.
        alias.truncate((0..=255).rev().find(|at| alias.is_char_boundary(*at)).unwrap_or(0));
        prepare_parent(&on);
        self.netlink.add_macvlan(&own.name, parent, own.mac, &alias).map_err(failed)?;
        prepare_link(&own.name);
        self.switch_ipv6(item);
        let up = self.netlink.set_up(&own.name);
        up.map_err(|error| {
            let text = failed(error);
            drop(self.load_links());
            self.unlink(item);
            text
        })
    }

    /// Switches IPv6 on or off on those links of an item that exist, as its addresses need it.
    fn switch_ipv6(&self, item: usize) {
        let parts = self.parts[self.items[item].parts.clone()].iter();
        let mut off: BTreeMap<&str, bool> = BTreeMap::new();
        for (own, part) in parts.filter_map(|part| Some((part.own.as_ref()?, part))) {
            *off.entry(&own.name).or_insert(true) &= part.net.addr().is_ipv4();
        }
        for (name, off) in off {
            if read("ipv6", name, "disable_ipv6").is_some_and(|now| now != i64::from(off)) {
                set("ipv6", name, "disable_ipv6", off.into());
            }
        }
    }

    /// Deletes the links of an item, with the addresses on them. This takes the kernel some 20 ms,
    /// so another thread does it; [`crate::ip::World::unlinked`] waits for the end.
    pub(crate) fn unlink(&mut self, item: usize) {
        let parts = &self.parts[self.items[item].parts.clone()];
        let own: BTreeMap<u32, String> = parts
            .iter()
            .filter_map(|part| plan::named(&part.own.as_ref()?.name, &self.links))
            .map(|link| (link.index, link.name.clone()))
            .collect();
        if own.is_empty() {
            return;
        }
        self.links.retain(|index, _| !own.contains_key(index));
        let (done, gone) = watch::channel(false);
        self.unlinking.insert(item, gone);
        tokio::task::spawn_blocking(move || {
            for (index, name) in own {
                let deleted = Netlink::open().and_then(|mut netlink| netlink.delete_link(index));
                if let Err(error) = deleted {
                    tracing::warn!(%error, "cannot delete the link {name}");
                }
            }
            // There may be no receiver.
            let _ = done.send(true);
        });
    }

    /// Deletes links of an earlier life, unless they belong to items whose addresses were kept.
    pub(crate) fn remove_links_left(&mut self) {
        let kept: BTreeSet<&str> = self
            .items
            .iter()
            .filter(|held| held.present)
            .flat_map(|held| &self.parts[held.parts.clone()])
            .filter_map(|part| Some(part.own.as_ref()?.name.as_str()))
            .collect();
        let left = self.links.values().filter(|link| is_own(link, self.mark));
        let left: Vec<_> = left
            .filter(|link| !kept.contains(link.name.as_str()))
            .map(|link| (link.index, link.name.clone()))
            .collect();
        for (index, name) in left {
            match self.delete_link(index) {
                Ok(()) => tracing::info!("found the link {name} of an earlier life: removed"),
                Err(error) => {
                    tracing::warn!(%error, "found the link {name} of an earlier life; cannot remove it")
                }
            }
        }
    }

    fn delete_link(&mut self, index: u32) -> std::io::Result<()> {
        self.netlink.delete_link(index)?;
        self.links.remove(&index);
        Ok(())
    }
}

/// How often the settings of the links are restored within [`PATIENCE`].
const TRIES: u32 = 5;
const PATIENCE: Duration = Duration::from_secs(60);

/// Counts how often other programs have recently changed the settings of our links.
#[derive(Debug, Default)]
pub(crate) struct Struggle {
    since: Option<Time>,
    times: u32,
}

impl Struggle {
    /// Counts one more change. Returns false if restoring the settings is pointless.
    fn goes_on(&mut self, now: Time) -> bool {
        if self.since.is_none_or(|since| now.since(since) > PATIENCE) {
            *self = Self { since: Some(now), times: 0 };
        }
        self.times += 1;
        self.times <= TRIES
    }
}

impl AddressState {
    /// Restores the settings of our links after a change. When udev finds a new link, it applies
    /// the general settings of sysctl.d (`net.ipv4.conf.*.rp_filter = 1`), after the link was
    /// created; then nobody could reach the item.
    pub(crate) fn keep_settings(&mut self) {
        let own = self.links.values().filter(|link| is_own(link, self.mark));
        // The kernel uses the larger value (ip-sysctl.rst).
        let all = read("ipv4", "all", "rp_filter");
        let is_strict = |link: &&Link| read("ipv4", &link.name, "rp_filter").max(all) == Some(1);
        let changed: Vec<_> = own.filter(is_strict).collect();
        let Some(first) = changed.first().map(|link| link.name.clone()) else { return };
        if self.struggle.goes_on(clock::now()) {
            changed.iter().for_each(|link| prepare_link(&link.name));
        } else if self.struggle.times == TRIES + 1 {
            tracing::warn!(
                "something sets rp_filter of {first} back again and again: its address cannot be reached; let \
                 net.ipv4.conf.flip*.rp_filter be 2 in /etc/sysctl.d"
            );
        }
    }
}

fn prepare_parent(name: &str) {
    at_least("ipv4", name, "arp_ignore", 1);
    at_least("ipv4", name, "arp_announce", 2);
}

fn prepare_link(name: &str) {
    at_least("ipv4", name, "arp_ignore", 1);
    at_least("ipv4", name, "arp_announce", 2);
    at_least("ipv4", name, "rp_filter", 2);
    // IN6_ADDR_GEN_MODE_RANDOM.
    at_least("ipv6", name, "addr_gen_mode", 3);
    set("ipv6", name, "accept_ra", 0);
    set("ipv6", name, "autoconf", 0);
}

fn read(family: &str, interface: &str, key: &str) -> Option<i64> {
    let text = fs::read_to_string(format!("/proc/sys/net/{family}/conf/{interface}/{key}")).ok()?;
    text.trim().parse().ok()
}

/// Raises a setting of an interface to at least this value.
fn at_least(family: &str, interface: &str, key: &str, least: i64) {
    if read(family, interface, key).is_none_or(|present| present < least) {
        set(family, interface, key, least);
    }
}

fn set(family: &str, interface: &str, key: &str, value: i64) {
    let path = format!("/proc/sys/net/{family}/conf/{interface}/{key}");
    // Without IPv6 in the kernel there is nothing to set.
    if !fs::exists(&path).unwrap_or(false) {
        return;
    }
    match fs::write(&path, value.to_string()) {
        Ok(()) if interface.starts_with(OWN_LINKS) => {}
        Ok(()) => tracing::info!("set {path} to {value}, because an item has a hardware address of its own"),
        // As in a container: `flip_core::host` says what that means here, and what helps.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::ROFS) => {
            tracing::debug!(%error, "cannot set {path} to {value}");
        }
        Err(error) => {
            tracing::warn!(%error, "cannot set {path} to {value}; neighbours may learn a wrong hardware address");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_and_differ() {
        let mac = [0, 0, 0x5e, 0, 1, 7];
        let name = |id, nth, mark| OwnLink::new(ItemId(id), nth, mark, mac).name;
        assert_eq!(name(0x1234_5678_9abc_def0, 0, PROTOCOL), "flip9abcdef0-0");
        assert_ne!(name(1, 0, PROTOCOL), name(1, 0, PROTOCOL + 1));
        assert_ne!(name(1, 0, PROTOCOL), name(2, 0, PROTOCOL));
        assert!(name(u64::MAX, 63, PROTOCOL + 15).len() <= 15);
    }
}

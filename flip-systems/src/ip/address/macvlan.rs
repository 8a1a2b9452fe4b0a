//! Virtual MACs: an item with `"mac"` gets a macvlan, whose MAC address moves with the item.
//!
//! ```text
//!   neighbours ── eth0 (host's MAC, host's address)
//!                   └── flip1a2b3c4d-0 (item's MAC, item's addresses)
//! ```
//!
//! When the item moves, the neighbours' caches stay valid: only a switch has to learn the port, and
//! the first announcement takes care of that. This requires that only the macvlan answers for the
//! item's addresses, and that the macvlan answers for no other address. The host's interface below
//! the macvlan is its *parent*. The kernel treats both links as one host, so without the following
//! settings each would answer for all addresses:
//!
//! - `arp_ignore` 1 on both: answer only for addresses on the interface that was asked.
//! - `arp_announce` 2 on the parent: if packets from the item's address cause the host to ask by
//!   ARP, it gives its own address, and not the item's with the host's MAC.
//! - `rp_filter` 2 on the macvlan: the return route uses the parent, and must not count as
//!   spoofing.
//! - IPv6 switched on, whatever the host's default says, if the item has such an address, and off
//!   otherwise. So a macvlan whose address has expired after its daemon died sends nothing, and
//!   switches do not send the item's packets there.
//! - no automatic IPv6 addresses but a random link-local one. Two servers would derive the same
//!   ones from the MAC address. Without any link-local address, routers drop the macvlan's reports
//!   of its multicast groups (RFC 3810 §5.2.13).
//!
//! The macvlan has an alias with the daemon's *mark* (a number that differs between the flip
//! daemons of one host), by which the daemon recognises it after a restart. The macvlan is in
//! bridge mode, so that macvlans of containers on the same parent can reach the item.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use flip_core::Time;
use flip_core::id::ItemId;
use flip_core::internal::host::MACVLAN_NAME_PREFIX;
use rustix::io::Errno;

use super::PROTOCOL;
use super::plan::{self, PlanStep};
use crate::ip::{AddressState, ItemAddress};
use crate::linux::clock;
use crate::linux::host::read_sysctl;
use crate::linux::interfaces::{KernelLink, Mac};
use crate::linux::netlink::Netlink;

/// A macvlan that is created for an item on the server that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MacvlanLink {
    pub(crate) name: String,
    pub(crate) mac: Mac,
}

impl MacvlanLink {
    /// Returns the link of an item on its `nth` interface, for the daemon with this mark. The name
    /// has 14 or 15 bytes, the most that the kernel accepts.
    pub(crate) fn new(item: ItemId, nth: usize, mark: u8, mac: [u8; 6]) -> Self {
        let ItemId(id) = item;
        // Daemons on the same host may have the same item, so the mark is mixed into the name. The
        // factor is the usual constant of multiplicative hashing. The first daemon adds zero.
        let id = (id as u32).wrapping_add(u32::from(mark - PROTOCOL).wrapping_mul(0x9e37_79b9));
        Self { name: format!("{MACVLAN_NAME_PREFIX}{id:08x}-{nth}"), mac: Mac(mac) }
    }
}

/// Returns the alias of links of the daemon with this mark, without the item's name at the end.
fn alias_prefix(mark: u8) -> String {
    format!("{MACVLAN_NAME_PREFIX} {mark:02x} ")
}

/// Returns whether the daemon with this mark created a link.
pub(crate) fn is_created_by(link: &KernelLink, mark: u8) -> bool {
    link.alias.as_ref().is_some_and(|alias| alias.starts_with(&alias_prefix(mark)))
}

fn describe_create_error(macvlan: &MacvlanLink, parent: &str, error: &std::io::Error) -> String {
    format!("cannot create macvlan {} with {} on {parent}: {error}", macvlan.name, macvlan.mac)
}

impl AddressState {
    /// Creates the macvlans that an item needs. Existing ones stay if they are correct.
    pub(crate) fn create_macvlans(&mut self, item: usize) -> Result<(), String> {
        let first = self.items[item].addresses.start;
        if self.addresses_of(item).iter().all(|part| part.macvlan.is_none()) {
            return Ok(());
        }

        // Notifications about changed links may still be queued.
        let actual = self.reload()?;
        let wanted: Vec<_> = self.addresses_of(item).iter().map(ItemAddress::wanted).collect();
        let steps = plan::macvlan_steps(&wanted, &self.links, &actual).map_err(|error| error.to_string())?;

        // An existing macvlan may have gained an IPv6 address.
        self.sync_disable_ipv6(item);
        for step in &steps {
            match *step {
                PlanStep::DeleteMacvlan { index } => {
                    self.delete_link(index).map_err(|error| format!("cannot delete a link: {error}"))?;
                }
                PlanStep::CreateMacvlan { part, parent } => {
                    self.create_macvlan(item, first + part, parent)?
                }
                // Steps of other plans.
                PlanStep::Set { .. } | PlanStep::Delete { .. } => {}
            }
        }

        if steps.is_empty() {
            return Ok(());
        }
        self.load_links().map_err(|error| format!("cannot list the interfaces: {error}"))
    }

    fn create_macvlan(&mut self, item: usize, part: usize, parent: u32) -> Result<(), String> {
        let Some(macvlan) = self.addresses[part].macvlan.clone() else { return Ok(()) };
        let parent_name = self.link_name(parent).to_owned();

        let mut alias = format!("{}{}", alias_prefix(self.mark), self.items[item].name);
        // The limit is IFALIASZ; the text is cut between two characters.
        alias.truncate((0..=255).rev().find(|at| alias.is_char_boundary(*at)).unwrap_or(0));

        set_arp_sysctls(&parent_name);
        self.netlink
            .add_macvlan(&macvlan.name, parent, macvlan.mac, &alias)
            .map_err(|error| describe_create_error(&macvlan, &parent_name, &error))?;
        set_macvlan_sysctls(&macvlan.name);
        self.sync_disable_ipv6(item);

        if let Err(error) = self.netlink.set_up(&macvlan.name) {
            // The new link can be deleted only once it is in the table.
            let _ = self.load_links();
            self.delete_macvlans(item);
            return Err(describe_create_error(&macvlan, &parent_name, &error));
        }
        Ok(())
    }

    /// Enables IPv6 on the existing macvlans of an item that have an IPv6 address, and disables it
    /// on the others.
    fn sync_disable_ipv6(&self, item: usize) {
        let mut has_only_ipv4: BTreeMap<&str, bool> = BTreeMap::new();
        for part in self.addresses_of(item) {
            if let Some(macvlan) = &part.macvlan {
                *has_only_ipv4.entry(&macvlan.name).or_insert(true) &= part.net.addr().is_ipv4();
            }
        }

        for (name, disable) in has_only_ipv4 {
            let wanted = i64::from(disable);
            if read_sysctl("ipv6", name, "disable_ipv6").is_some_and(|current: i64| current != wanted) {
                write_sysctl("ipv6", name, "disable_ipv6", wanted);
            }
        }
    }

    /// Deletes the macvlans of an item, with the addresses on them. This takes the kernel some 20
    /// ms, so another thread does it; [`crate::ip::IpManager::wait_for_macvlan_deletion`] waits for
    /// it.
    pub(crate) fn delete_macvlans(&mut self, item: usize) {
        let parts = self.addresses_of(item);
        let links =
            parts.iter().filter_map(|part| plan::link_by_name(&part.macvlan.as_ref()?.name, &self.links));
        let macvlans: BTreeMap<_, _> = links.map(|link| (link.index, link.name.clone())).collect();
        if macvlans.is_empty() {
            return;
        }

        self.links.retain(|index, _| !macvlans.contains_key(index));
        let deletion = tokio::task::spawn_blocking(move || {
            for (index, name) in macvlans {
                let deleted = Netlink::open().and_then(|mut netlink| netlink.delete_link(index));
                if let Err(error) = deleted {
                    tracing::warn!(%error, "cannot delete the link {name}");
                }
            }
        });
        self.macvlan_deletions.insert(item, deletion);
    }

    /// Deletes macvlans of the previous run, unless they belong to items whose addresses were kept.
    pub(crate) fn remove_leftover_macvlans(&mut self) {
        let present = self.items.iter().filter(|managed| managed.present);
        let parts = present.flat_map(|managed| &self.addresses[managed.addresses.clone()]);
        let kept: BTreeSet<_> = parts.filter_map(|part| Some(&part.macvlan.as_ref()?.name)).collect();
        let ours = self.links.values().filter(|link| is_created_by(link, self.mark));
        let leftovers: Vec<_> = ours.filter(|link| !kept.contains(&link.name)).cloned().collect();

        for KernelLink { index, name, .. } in leftovers {
            match self.delete_link(index) {
                Ok(()) => tracing::info!("removed link {name} left by a previous run"),
                Err(error) => tracing::warn!(%error, "cannot remove link {name} left by a previous run"),
            }
        }
    }

    fn delete_link(&mut self, index: u32) -> std::io::Result<()> {
        self.netlink.delete_link(index)?;
        self.links.remove(&index);
        Ok(())
    }
}

/// How often the sysctls of the macvlans are restored within [`SYSCTL_RESTORE_WINDOW`].
const MAX_SYSCTL_RESTORES: u32 = 5;
const SYSCTL_RESTORE_WINDOW: Duration = Duration::from_secs(60);

/// The value of `rp_filter` for strict reverse path filtering (RFC 3704).
const RP_FILTER_STRICT: i64 = 1;

/// Counts how often other programs have recently changed the sysctls of our macvlans.
#[derive(Debug, Default)]
pub(crate) struct SysctlRestoreLimiter {
    window_start: Option<Time>,
    count: u32,
}

impl SysctlRestoreLimiter {
    /// Counts one more change. Returns false if there were too many within the window: another
    /// program keeps changing the settings, so restoring them is pointless.
    fn try_acquire(&mut self, now: Time) -> bool {
        if self.window_start.is_none_or(|since| now.since(since) > SYSCTL_RESTORE_WINDOW) {
            *self = Self { window_start: Some(now), count: 0 };
        }
        self.count += 1;
        self.count <= MAX_SYSCTL_RESTORES
    }
}

impl AddressState {
    /// Restores the sysctls of our macvlans after a change. When udev finds a new link, it applies
    /// the general settings of sysctl.d (`net.ipv4.conf.*.rp_filter = 1`), after the link was
    /// created; then nobody could reach the item.
    pub(crate) fn restore_sysctls(&mut self) {
        let macvlans = self.links.values().filter(|link| is_created_by(link, self.mark));
        // The kernel uses the larger of the link's value and that of `all` (ip-sysctl.rst).
        let all: Option<i64> = read_sysctl("ipv4", "all", "rp_filter");
        let changed: Vec<_> = macvlans
            .filter(|link| read_sysctl("ipv4", &link.name, "rp_filter").max(all) == Some(RP_FILTER_STRICT))
            .collect();
        let Some(first) = changed.first().map(|link| link.name.clone()) else { return };

        if self.sysctl_restores.try_acquire(clock::now()) {
            for link in changed {
                set_macvlan_sysctls(&link.name);
            }
        } else if self.sysctl_restores.count == MAX_SYSCTL_RESTORES + 1 {
            tracing::warn!(
                "another program keeps resetting rp_filter on {first}, which makes the floating IP on that \
                 link unreachable: set net.ipv4.conf.flip*.rp_filter = 2 in /etc/sysctl.d"
            );
        }
    }
}

fn set_arp_sysctls(name: &str) {
    raise_sysctl("ipv4", name, "arp_ignore", 1);
    raise_sysctl("ipv4", name, "arp_announce", 2);
}

fn set_macvlan_sysctls(name: &str) {
    set_arp_sysctls(name);
    raise_sysctl("ipv4", name, "rp_filter", 2);
    // IN6_ADDR_GEN_MODE_RANDOM.
    raise_sysctl("ipv6", name, "addr_gen_mode", 3);
    write_sysctl("ipv6", name, "accept_ra", 0);
    write_sysctl("ipv6", name, "autoconf", 0);
}

/// Raises a sysctl of an interface to at least this value.
fn raise_sysctl(family: &str, interface: &str, key: &str, minimum: i64) {
    if read_sysctl(family, interface, key).is_none_or(|present: i64| present < minimum) {
        write_sysctl(family, interface, key, minimum);
    }
}

fn write_sysctl(family: &str, interface: &str, key: &str, value: i64) {
    let path = format!("/proc/sys/net/{family}/conf/{interface}/{key}");
    // Without IPv6 in the kernel there is nothing to set.
    if !fs::exists(&path).unwrap_or(false) {
        return;
    }
    match fs::write(&path, value.to_string()) {
        Ok(()) if interface.starts_with(MACVLAN_NAME_PREFIX) => {}
        Ok(()) => tracing::info!("changed {path} to {value} because an item has a virtual MAC"),
        // Usual in a container. `flip_core::internal::host` reports the consequences and the
        // remedy.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::ROFS) => {
            tracing::debug!(%error, "cannot set {path} to {value}");
        }
        Err(error) => {
            tracing::warn!(%error, "cannot set {path} to {value}; neighbours may learn a wrong MAC address");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_and_differ() {
        let mac = [0, 0, 0x5e, 0, 1, 7];
        let name = |id, nth, mark| MacvlanLink::new(ItemId(id), nth, mark, mac).name;
        assert_eq!(name(0x1234_5678_9abc_def0, 0, PROTOCOL), "flip9abcdef0-0");
        assert_ne!(name(1, 0, PROTOCOL), name(1, 0, PROTOCOL + 1));
        assert_ne!(name(1, 0, PROTOCOL), name(2, 0, PROTOCOL));
        assert!(name(u64::MAX, 63, PROTOCOL + 15).len() <= 15);
    }
}

//! The sysctls of the macvlans that carry virtual MAC addresses. The module `macvlan` sets them
//! when it creates a macvlan, and `restore_sysctls` repairs them after another program has changed
//! them.
//!
//! Only the macvlan may answer for an item's addresses, and it must answer for no other address.
//! The kernel treats the macvlan and its *parent* (the host's interface below it) as one host, so
//! without the following settings each would answer for all addresses:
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

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use flip_core::Time;
use flip_core::internal::host::MACVLAN_NAME_PREFIX;
use rustix::io::Errno;

use super::macvlan::is_created_by;
use crate::ip::AddressState;
use crate::linux::clock;
use crate::linux::host::read_sysctl;

/// How often the sysctls of the macvlans are restored within [`SYSCTL_RESTORE_WINDOW`].
const MAX_SYSCTL_RESTORES: u32 = 5;
const SYSCTL_RESTORE_WINDOW: Duration = Duration::from_secs(60);
/// The value of `rp_filter` for strict reverse path filtering (RFC 3704).
const RP_FILTER_STRICT: i64 = 1;

pub(super) fn set_macvlan_sysctls(name: &str) {
    set_arp_sysctls(name);
    raise_sysctl("ipv4", name, "rp_filter", 2);
    // IN6_ADDR_GEN_MODE_RANDOM.
    raise_sysctl("ipv6", name, "addr_gen_mode", 3);
    write_sysctl("ipv6", name, "accept_ra", 0);
    write_sysctl("ipv6", name, "autoconf", 0);
}

pub(super) fn set_arp_sysctls(name: &str) {
    raise_sysctl("ipv4", name, "arp_ignore", 1);
    raise_sysctl("ipv4", name, "arp_announce", 2);
}

impl AddressState {
    /// Enables IPv6 on the existing macvlans of an item that have an IPv6 address, and disables it
    /// on the others.
    pub(super) fn sync_disable_ipv6(&self, item: usize) {
        let mut has_only_ipv4: BTreeMap<&str, bool> = BTreeMap::new();
        for address in self.addresses_of(item) {
            if let Some(macvlan) = &address.macvlan {
                *has_only_ipv4.entry(&macvlan.name).or_insert(true) &= address.net.addr().is_ipv4();
            }
        }

        for (name, disable) in has_only_ipv4 {
            let wanted = i64::from(disable);
            if read_sysctl("ipv6", name, "disable_ipv6").is_some_and(|current: i64| current != wanted) {
                write_sysctl("ipv6", name, "disable_ipv6", wanted);
            }
        }
    }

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
            // Only the first refusal within a window is logged.
            tracing::warn!(
                "another program keeps resetting rp_filter on {first}, which makes the floating IP on that \
                 link unreachable: set net.ipv4.conf.flip*.rp_filter = 2 in /etc/sysctl.d"
            );
        }
    }
}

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

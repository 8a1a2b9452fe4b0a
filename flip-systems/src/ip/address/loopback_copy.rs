//! Moves flip's copy of an address to the interface `lo` while another tool has the address too
//! (`"trial": "both"`).
//!
//! The other tool is a failover tool such as keepalived, from or to which a cluster is being
//! migrated. Its entry for the address is the *host copy*.
//!
//! ```text
//!                        the other tool has it there, or may add it at any moment
//!  on its interface ───────────────────────────────────────────────────────────────▶ on lo
//!          ▲                                                                           │
//!          └───────────────────────────────────────────────────────────────────────────┘
//!                            only flip has it, and keeps it
//! ```
//!
//! A host answers for its addresses whatever interface they are on, so clients notice nothing when
//! the other tool removes its copy. On one interface, the copies would collide: the kernel keeps
//! two IPv4 addresses apart only by their prefix, and two IPv6 addresses not at all. keepalived
//! also takes the removal of any copy on its own interface for the loss of its address, and gives
//! up the address for a moment.
//!
//! The kernel answers a neighbour solicitation only on the interface that has the address. So an
//! IPv6 address is on `lo` only while the other tool has it. When flip hands an IPv6 address back
//! to the other tool, flip's copy must leave the interface first, because an interface cannot have
//! the address twice. A copy on `lo` accepts packets until the other tool has added its own.
//!
//! `item` is an index into `AddressState::items`.

use std::pin::pin;
use std::time::Duration;

use flip_core::Lifetime;
use ipnet::IpNet;
use tokio::time::timeout;

use super::installed_form;
use super::lifetime::InstalledAddress;
use super::plan::{LOOPBACK_IFINDEX, PlanStep};
use crate::ip::{AddressState, IpManager, ItemAddress};

/// How long the other tool may take to add an address after flip's copy is gone from the interface.
/// keepalived takes the removal of flip's copy for the loss of its own, and then waits for up to
/// four of its advertisements.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the other tool must keep the address before flip removes its last copy.
const HAND_BACK_SETTLE_PERIOD: Duration = Duration::from_secs(1);

impl AddressState {
    /// Returns whether flip's copy of an address belongs on `lo` now. An address with a macvlan
    /// never does. Nor does an address that needs a lease (`is_exclusive`), because the fence that
    /// enforces the lease is set up for the address's own interface.
    fn belongs_on_loopback(&self, item: usize, address_index: usize) -> bool {
        let managed = &self.items[item];
        let address = &self.addresses[address_index];
        let is_on_loopback = address.installed.is_some_and(|installed| installed.ifindex == LOOPBACK_IFINDEX);
        // The other tool has the address now. A copy that is already on `lo` stays there for that
        // long, even if the config no longer shares the item.
        let other_tool_has_it =
            managed.host_copy.is_some() && (managed.shared_with_other_tool || is_on_loopback);
        // The other tool may add the address at any moment. An IPv4 address works from `lo`, so it
        // always stays out of the tool's way. An IPv6 address does so only while it is handed back.
        let other_tool_may_add_it =
            managed.shared_with_other_tool && (managed.is_handing_back || address.net.addr().is_ipv4());
        address.macvlan.is_none()
            && !managed.conflict.is_exclusive
            && (other_tool_has_it || other_tool_may_add_it)
    }

    /// Changes the steps that bring an item up, for the addresses that belong on `lo` now.
    pub(crate) fn redirect_to_loopback(&self, item: usize, steps: &mut [PlanStep]) {
        let first = self.items[item].addresses.start;
        for step in steps {
            if let PlanStep::Set { position, net, ifindex } = step
                && self.belongs_on_loopback(item, first + *position)
            {
                *net = IpNet::from(net.addr());
                *ifindex = LOOPBACK_IFINDEX;
            }
        }
    }

    /// Moves the addresses of an item to `lo` or back, if they belong there now. The new copy is
    /// added before the old one is deleted.
    pub(crate) fn sync_loopback_copy(&mut self, item: usize) {
        for address_index in self.items[item].addresses.clone() {
            let address = &self.addresses[address_index];
            let &ItemAddress { present: true, installed: Some(current), .. } = address else { continue };
            let (net, ifindex) = if self.belongs_on_loopback(item, address_index) {
                (IpNet::from(address.net.addr()), LOOPBACK_IFINDEX)
            } else if current.ifindex == LOOPBACK_IFINDEX
                && let Some(link) = self.link_of(address)
            {
                (installed_form(address.net), link.index)
            } else {
                continue;
            };
            if ifindex == current.ifindex {
                continue;
            }

            if let Err(error) = self.move_address(address_index, current, net, ifindex) {
                tracing::warn!(
                    "cannot move {net} to or from lo while it is shared with another failover tool: {error}"
                );
            }
        }
    }

    /// Adds the address `address_index` as `net` to the link `ifindex`, then deletes its `current`
    /// entry.
    fn move_address(
        &mut self,
        address_index: usize,
        current: InstalledAddress,
        net: IpNet,
        ifindex: u32,
    ) -> Result<(), String> {
        // The new copy gets the rest of the old copy's lifetime. The kernel refuses zero seconds.
        let lifetime = Lifetime { seconds: current.seconds_left().max(1), latest: None };
        let step = PlanStep::Set { position: 0, net, ifindex };
        self.apply_additions(address_index, &[step], lifetime)?;

        self.delete_address(current.net, current.ifindex)
            .map_err(|error| format!("cannot delete the address from its previous interface: {error}"))
    }
}

/// Whether the other tool has the address on this host.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HostCopy {
    Present,
    Absent,
}

impl IpManager {
    /// Hands an item back to the other tool before it is taken down here. Waits until that tool has
    /// it on this host, with a timeout, because the tool may bring it up on another host.
    pub(crate) async fn hand_back(&self, item: usize) {
        if !self.lock().items[item].shared_with_other_tool || self.has_host_copy(item) {
            return;
        }

        {
            let mut state = self.lock();
            state.items[item].is_handing_back = true;
            state.sync_loopback_copy(item);
        }

        // The item is taken down in any case.
        let _ = timeout(HAND_BACK_TIMEOUT, self.wait_for_stable_host_copy(item)).await;
        self.lock().items[item].is_handing_back = false;
    }

    /// Waits until the other tool has kept the address for [`HAND_BACK_SETTLE_PERIOD`].
    async fn wait_for_stable_host_copy(&self, item: usize) {
        loop {
            self.wait_for_host_copy(item, HostCopy::Present).await;
            let removed =
                timeout(HAND_BACK_SETTLE_PERIOD, self.wait_for_host_copy(item, HostCopy::Absent)).await;
            let has_stayed = removed.is_err();
            if has_stayed {
                return;
            }
        }
    }

    /// Waits until the other tool has the address on this host, or until it does not.
    async fn wait_for_host_copy(&self, item: usize, awaited: HostCopy) {
        let is_present = awaited == HostCopy::Present;
        // The future is created before each check, so that no change after the check is missed.
        let mut changed = pin!(self.host_items_changed.notified());
        while self.has_host_copy(item) != is_present {
            changed.as_mut().await;
            changed.set(self.host_items_changed.notified());
        }
    }

    fn has_host_copy(&self, item: usize) -> bool {
        self.lock().items[item].host_copy.is_some()
    }
}

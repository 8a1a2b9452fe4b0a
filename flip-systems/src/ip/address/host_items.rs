//! Finds items whose addresses are configured on the host outside of flip. flip leaves such
//! addresses alone.
//!
//! The kernel's entry for such an address is called the *host copy*. It comes from the host's
//! network configuration or from another tool, such as keepalived. [`host_items`] looks for them
//! once, without a daemon; a running daemon reports each change to the core.
//!
//! The core acts on these reports. If the daemon on a host with a host copy stops, the other
//! servers probe for the address before they take the item, and leave the item alone while that
//! host answers. If a host has both a host copy and flip's copy, and the host copy disappears, flip
//! probes for the address and keeps its copy if no other host answers.

use std::io;

use flip_core::config::Config;

use super::inspection::HostNetwork;
use super::plan::{self, AddressMatch};
use crate::ip::{AddressState, IpManager, ItemAddress};
use crate::system::SystemReport;

/// An item that this host has outside of flip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostItem {
    /// Position of its system in the config.
    pub system: usize,
    /// Its position in that system.
    pub item: usize,
    /// Its address on the host, for the operator: `10.0.0.9/24 on eth0`.
    pub found: String,
}

/// Returns the items assigned to this server that its host already has outside of flip.
///
/// # Errors
/// When the kernel cannot list its addresses.
pub fn host_items(config: &Config) -> io::Result<Vec<HostItem>> {
    let HostNetwork { links, addresses: kernel_entries, .. } = HostNetwork::read()?;

    let mut found = Vec::new();
    for system in config.my().systems.iter().copied() {
        for (item, spec) in config.systems[system].items.iter().enumerate() {
            let configured = spec.ip.iter().flat_map(|ip| &ip.parts).filter(|address| address.mac.is_none());
            let addresses: Vec<_> = configured.map(ItemAddress::new).collect();
            let wanted = addresses.iter().map(ItemAddress::wanted);
            let matches = plan::match_addresses(wanted, &links, &kernel_entries);

            if let Some(copy) = matches.into_iter().find_map(|entries| entries.host_copy) {
                let link = links.get(&copy.ifindex).map_or("?", |link| link.name.as_str());
                found.push(HostItem { system, item, found: format!("{} on {link}", copy.net) });
            }
        }
    }
    Ok(found)
}

impl IpManager {
    /// Reports to the core which items the host has outside of flip, if that has changed. `found`
    /// has the kernel's entries for each address.
    pub(crate) fn check_host_items(&self, state: &mut AddressState, found: &[AddressMatch]) {
        for item in 0..state.items.len() {
            let managed = &state.items[item];
            // A vacant entry is that of an item which this server no longer serves.
            let host_copy = if managed.vacant {
                None
            } else {
                managed.addresses.clone().find_map(|address_index| found.get(address_index)?.host_copy)
            };
            let text = host_copy.map(|copy| format!("{} on {}", copy.net, state.link_name(copy.ifindex)));

            let managed = &mut state.items[item];
            if text == managed.host_copy {
                // If another system served the item before, the core's view may be stale, so the
                // state is reported once although it has not changed.
                if std::mem::take(&mut managed.needs_host_copy_report) {
                    self.core_reports.report(managed.item_ref, SystemReport::HostHas(text));
                }
                continue;
            }

            // In trial mode another tool is meant to have the address, so there is nothing to warn
            // about.
            if !managed.trial {
                log_host_copy_change(&managed.name, text.as_deref());
            }
            self.core_reports.report(managed.item_ref, SystemReport::HostHas(text.clone()));
            managed.host_copy = text;
            self.host_items_changed.notify_waiters();
        }
    }
}

fn log_host_copy_change(item: &str, host_copy: Option<&str>) {
    match host_copy {
        Some(text) => tracing::warn!(
            item,
            "{text} is configured on this host outside of flip; remove the address so that flip can \
             assign the item"
        ),
        None => tracing::info!(
            item,
            "the address that was configured outside of flip has been removed from this host"
        ),
    }
}

//! Caches the addresses of this server and its peers across restarts. The hosts or the config may
//! have other addresses by then, and a cluster that was never edited has no catalog that records
//! the old ones.
//!
//! A name is resolved at the start, and again while its server does not answer: after 1 s at first,
//! and every minute in the end.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flip_core::config::ResolvedHosts;

/// Files in the state dir: this server's address, its peers' addresses, and resolved host names.
const OWN_ADDRESS_FILE: &str = "address";
const MEMBERS_FILE: &str = "members";
const HOSTS_FILE: &str = "hosts";

/// Returns the address at which this server listened before the restart.
pub fn last_address(dir: &Path) -> Option<SocketAddr> {
    std::fs::read_to_string(dir.join(OWN_ADDRESS_FILE)).ok()?.trim().parse().ok()
}

/// Stores this server's address for the next start.
pub fn store_address(dir: &Path, addr: SocketAddr) {
    if last_address(dir) != Some(addr)
        && let Err(error) = std::fs::write(dir.join(OWN_ADDRESS_FILE), format!("{addr}\n"))
    {
        tracing::warn!(%error, "cannot write {}", dir.join(OWN_ADDRESS_FILE).display());
    }
}

/// Returns the addresses at which the peers were last seen up.
pub fn last_members(dir: &Path) -> Vec<SocketAddr> {
    let text = std::fs::read_to_string(dir.join(MEMBERS_FILE)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Returns the last known addresses of host names.
pub fn last_resolved_hosts(dir: &Path) -> ResolvedHosts {
    ResolvedHosts::read(&std::fs::read_to_string(dir.join(HOSTS_FILE)).unwrap_or_default())
}

/// Stores the peers' addresses for the next start.
pub struct MemberAddressCache {
    dir: PathBuf,
    addresses: Vec<SocketAddr>,
    resolved_hosts: String,
}

impl MemberAddressCache {
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            addresses: last_members(dir),
            resolved_hosts: last_resolved_hosts(dir).to_string(),
        }
    }

    /// Stores the resolved host names if they have changed. A config without names creates no file.
    pub fn store_resolved_hosts(&mut self, hosts: &ResolvedHosts) {
        let text = hosts.to_string();
        if text != self.resolved_hosts {
            // Without the file, the next start depends on the resolver.
            let _ = std::fs::write(self.dir.join(HOSTS_FILE), &text);
            self.resolved_hosts = text;
        }
    }

    /// Stores the addresses if they have changed.
    pub fn store_addresses(&mut self, addresses: Vec<SocketAddr>) {
        if addresses != self.addresses {
            let lines: String = addresses.iter().map(|addr| format!("{addr}\n")).collect();
            // Without the file, the next start relies on the config.
            let _ = std::fs::write(self.dir.join(MEMBERS_FILE), lines);
            self.addresses = addresses;
        }
    }
}

//! Caches the addresses of this server and its peers across restarts.
//!
//! At the next start, the host or the config file may have other addresses. The old ones are then
//! needed to notice that, and to find the peers. A cluster that was never edited has no stored
//! catalog that would record them.

use std::net::SocketAddr;
use std::path::PathBuf;

use flip_core::Node;
use flip_core::config::ResolvedHosts;
use flip_core::internal::StoredMembership;

use super::StateDir;

const OWN_ADDRESS_FILE: &str = "address";
const MEMBERS_FILE: &str = "members";
const HOSTS_FILE: &str = "hosts";

impl StateDir {
    /// Returns the address at which this server listened before the restart.
    pub(super) fn last_address(&self) -> Option<SocketAddr> {
        self.read_cache(OWN_ADDRESS_FILE).trim().parse().ok()
    }

    /// Returns the addresses at which the peers were last seen up.
    pub(super) fn last_members(&self) -> Vec<SocketAddr> {
        self.read_cache(MEMBERS_FILE).lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Returns the last known addresses of host names.
    pub(super) fn last_resolved_hosts(&self) -> ResolvedHosts {
        ResolvedHosts::read(&self.read_cache(HOSTS_FILE))
    }

    /// A start can do without these files, so one that cannot be read counts as empty.
    fn read_cache(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.join(name)).unwrap_or_default()
    }
}

/// Stores the addresses for the next start, whenever they change.
pub(super) struct AddressCache {
    dir: PathBuf,
    members: Vec<SocketAddr>,
    hosts: ResolvedHosts,
}

impl AddressCache {
    /// Stores the address at which this server listens now.
    pub(super) fn open(dir: &StateDir, stored: &StoredMembership, own: SocketAddr) -> Self {
        let path = dir.dir.join(OWN_ADDRESS_FILE);
        if stored.address != Some(own)
            && let Err(error) = std::fs::write(&path, format!("{own}\n"))
        {
            tracing::warn!(%error, "cannot write {}", path.display());
        }
        Self { dir: dir.dir.clone(), members: stored.members.clone(), hosts: stored.hosts.clone() }
    }

    pub(super) fn update(&mut self, node: &Node) {
        // A config without names creates no file.
        let hosts = node.host_answers().to_string();
        if hosts != self.hosts.to_string() {
            // Without the file, the next start depends on the resolver.
            let _ = std::fs::write(self.dir.join(HOSTS_FILE), hosts);
            self.hosts.clone_from(node.host_answers());
        }

        // The node returns the addresses only while all servers are up.
        if let Some(members) = node.addresses().filter(|members| *members != self.members) {
            let lines: String = members.iter().map(|addr| format!("{addr}\n")).collect();
            // Without the file, the next start relies on the config.
            let _ = std::fs::write(self.dir.join(MEMBERS_FILE), lines);
            self.members = members;
        }
    }
}

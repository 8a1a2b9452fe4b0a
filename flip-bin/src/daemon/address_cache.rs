//! The addresses of this server and the others in its last life. By now the hosts or the config may
//! have other ones, and a cluster that was never edited has no catalog that would tell.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use flip_core::config::ResolvedHosts;

/// The files in the state dir: the address of this server, those of the others, and what host names
/// lead to.
const OWN_ADDRESS_FILE: &str = "address";
const MEMBERS_FILE: &str = "members";
const HOSTS_FILE: &str = "hosts";

/// Returns the address at which this server listened in its last life.
pub fn last_address(dir: &Path) -> Option<SocketAddr> {
    std::fs::read_to_string(dir.join(OWN_ADDRESS_FILE)).ok()?.trim().parse().ok()
}

/// Stores the address for the next life.
pub fn store_address(dir: &Path, addr: SocketAddr) {
    if last_address(dir) != Some(addr)
        && let Err(error) = std::fs::write(dir.join(OWN_ADDRESS_FILE), format!("{addr}\n"))
    {
        tracing::warn!(%error, "cannot write {}", dir.join(OWN_ADDRESS_FILE).display());
    }
}

/// Returns the addresses at which the others were up last.
pub fn last_members(dir: &Path) -> Vec<SocketAddr> {
    let text = std::fs::read_to_string(dir.join(MEMBERS_FILE)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Returns what host names led to last.
pub fn last_resolved_hosts(dir: &Path) -> ResolvedHosts {
    ResolvedHosts::read(&std::fs::read_to_string(dir.join(HOSTS_FILE)).unwrap_or_default())
}

/// Stores the addresses of the others for the next life.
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

    /// Stores what host names lead to, if it differs. A config without names leaves no file.
    pub fn store_resolved_hosts(&mut self, answers: &ResolvedHosts) {
        let text = answers.to_string();
        if text != self.resolved_hosts {
            // Without the file, the next start depends on the resolver.
            let _ = std::fs::write(self.dir.join(HOSTS_FILE), &text);
            self.resolved_hosts = text;
        }
    }

    /// Stores the addresses if they differ.
    pub fn store_addresses(&mut self, all: Vec<SocketAddr>) {
        if all != self.addresses {
            let lines: String = all.iter().map(|addr| format!("{addr}\n")).collect();
            // Without the file, the next start relies on the config.
            let _ = std::fs::write(self.dir.join(MEMBERS_FILE), lines);
            self.addresses = all;
        }
    }
}

//! Sets `ip_nonlocal_bind`, so that services can listen on a virtual address that is currently on
//! another server.
//!
//! Without the sysctl, a service with `bind 10.0.0.50:443` can start only on the server that holds
//! the address. The service would not be running on the server that should take over, and its
//! failing health check would keep the item away for good.
//!
//! The sysctl affects the whole host, including programs that connect from such an address. To opt
//! out, set it to 0 in sysctl.d(5).

use std::fs;
use std::path::PathBuf;
use std::sync::OnceLock;

use crate::ip::AddressState;

/// See ip-sysctl.rst.
const NONLOCAL_BIND_SYSCTLS: [&str; 2] = ["net/ipv4/ip_nonlocal_bind", "net/ipv6/ip_nonlocal_bind"];
const SYSCTL_DIRS: [&str; 3] = ["/etc/sysctl.d", "/run/sysctl.d", "/usr/lib/sysctl.d"];

impl AddressState {
    /// Enables the sysctls if this server has an item that moves between servers, and that flip
    /// manages itself (not in trial mode). Called at the start, and when items are added.
    pub(crate) fn enable_nonlocal_bind(&self) {
        if !self.items.iter().any(|managed| managed.single_holder && !managed.trial) {
            return;
        }

        for (position, name) in NONLOCAL_BIND_SYSCTLS.iter().enumerate() {
            let path = format!("/proc/sys/{name}");
            // Without IPv6 in the kernel there is nothing to set.
            let is_off = fs::read_to_string(&path).is_ok_and(|text| text.trim() == "0");
            if !is_off || disabled_by_host()[position] {
                continue;
            }

            match fs::write(&path, "1") {
                Ok(()) => tracing::info!("changed {path} to 1 to allow binding to non-local addresses"),
                Err(error) => tracing::debug!(%error, "cannot set {path} to 1"),
            }
        }
    }
}

/// Returns which of the sysctls this host's configuration sets to 0. The files are read once: items
/// may change several times a second.
fn disabled_by_host() -> &'static [bool; 2] {
    static DISABLED: OnceLock<[bool; 2]> = OnceLock::new();
    DISABLED.get_or_init(|| {
        let settings = read_sysctl_files();
        NONLOCAL_BIND_SYSCTLS.map(|name| {
            let is_disabled = is_set_to_zero(&settings, name);
            if is_disabled {
                tracing::info!(
                    "not enabling {name}: this host's sysctl configuration explicitly sets it to 0"
                );
            }
            is_disabled
        })
    })
}

/// Returns the text of all sysctl files that the host applies at boot.
fn read_sysctl_files() -> String {
    let entries = SYSCTL_DIRS.iter().filter_map(|folder| fs::read_dir(folder).ok()).flatten().flatten();
    let paths = entries
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "conf"))
        .chain([PathBuf::from("/etc/sysctl.conf")]);

    let texts: Vec<_> = paths.filter_map(|path| fs::read_to_string(path).ok()).collect();
    texts.join("\n")
}

/// Returns whether `settings` sets this sysctl to 0. Names may have dots or slashes.
fn is_set_to_zero(settings: &str, name: &str) -> bool {
    settings.lines().any(|line| {
        // In sysctl.d(5), a leading `-` only means that a failure to set the value is ignored.
        let given = line.trim_start_matches('-').split_once('=');
        given.is_some_and(|(key, value)| key.trim().replace('.', "/") == name && value.trim() == "0")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_may_forbid_it() {
        for (settings, expected) in [
            ("net.ipv4.ip_nonlocal_bind = 0", true),
            ("# mail\n-net/ipv4/ip_nonlocal_bind=0\n", true),
            ("net.ipv4.ip_nonlocal_bind = 1", false),
            ("#net.ipv4.ip_nonlocal_bind = 0", false),
            ("net.ipv6.ip_nonlocal_bind = 0", false),
            ("", false),
        ] {
            assert_eq!(is_set_to_zero(settings, NONLOCAL_BIND_SYSCTLS[0]), expected, "{settings}");
        }
    }
}

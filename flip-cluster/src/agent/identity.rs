//! Chooses the id of a member that was given none.
//!
//! The default id is made from the member's address, as in `10.0.0.4-2200`, and names its folder in
//! the state dir. A member that comes back at another address would thus lose its state. So if the
//! state dir has no folder for the new address, but exactly one for an address that this host no
//! longer has, the member keeps that former id.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use flip_core::internal::MemberSettings;
use flip_runtime::state::StateDir;

use super::Settings;

/// Returns the id for a member that listens at `addr`.
pub(super) fn default_id(settings: &Settings, addr: SocketAddr) -> String {
    let new_id = MemberSettings::default_id(addr);
    let Some(dir) = &settings.state_dir else { return new_id };
    if dir.join(&new_id).exists() {
        return new_id;
    }

    // If this host still has a folder's address, another member may come back to that folder. The
    // addresses of a test's virtual network say nothing about this host.
    let mut abandoned = ids_with_a_folder(dir, addr.port());
    abandoned.retain(|(_, ip)| settings.network.is_some() || !is_address_of_this_host(*ip));
    let abandoned_count = abandoned.len();

    // The folder of a running member is locked.
    abandoned.retain(|(id, _)| StateDir::open(&dir.join(id)).is_ok());

    match &abandoned[..] {
        // With several such folders, locked or not, it is unknown which one was this member's.
        [(id, _)] if abandoned_count == 1 => {
            tracing::info!("continuing as {id}, whose state is in {}", dir.display());
            id.clone()
        }
        [] => new_id,
        _ => {
            let ids: Vec<_> = abandoned.iter().map(|(id, _)| id.as_str()).collect();
            tracing::warn!(
                "starting as {new_id} without state, although {} has that of {}; to use one of them, set `id`",
                dir.display(),
                ids.join(", ")
            );
            new_id
        }
    }
}

fn is_address_of_this_host(ip: IpAddr) -> bool {
    UdpSocket::bind((ip, 0)).is_ok()
}

/// Returns the default ids with this port that have a folder, each with its IP address.
fn ids_with_a_folder(dir: &Path, port: u16) -> Vec<(String, IpAddr)> {
    let suffix = format!("-{port}");
    let mut ids = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(id) = entry.file_name().into_string() else { continue };
        let Some(host) = id.strip_suffix(&suffix) else { continue };
        // An id has dots where an IPv6 address has colons.
        if let Ok(ip) = host.parse().or_else(|_| host.replace('.', ":").parse()) {
            ids.push((id, ip));
        }
    }

    ids.sort_unstable();
    ids
}

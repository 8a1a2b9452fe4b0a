//! The id of a member that was given none. It comes from the first address of the member, and stays with
//! its state dir when that address changes.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::Path;

use flip_core::internal::MemberSettings;
use flip_runtime::state::StateDir;

use super::Settings;

pub(super) fn default_id(settings: &Settings, addr: SocketAddr) -> String {
    let own = MemberSettings::default_id(addr);
    let Some(dir) = settings.state_dir.as_ref().filter(|dir| !dir.join(&own).exists()) else { return own };

    let mut former = former_ids(dir, addr.port());
    // Another member on this host may still come back to its folder.
    former.retain(|(_, ip)| settings.network.is_some() || UdpSocket::bind((*ip, 0)).is_err());
    let total = former.len();
    former.retain(|(id, _)| StateDir::open(&dir.join(id)).is_ok());

    match &former[..] {
        [(id, _)] if total == 1 => {
            tracing::info!("continuing as {id}, whose state is in {}", dir.display());
            id.clone()
        }
        [] => own,
        _ => {
            let ids: Vec<_> = former.iter().map(|(id, _)| id.as_str()).collect();
            tracing::warn!(
                "starting as {own} without state, although {} has that of {}; to use one of them, set `id`",
                dir.display(),
                ids.join(", ")
            );
            own
        }
    }
}

/// Returns the default ids with this port that have a folder, each with its IP address.
fn former_ids(dir: &Path, port: u16) -> Vec<(String, IpAddr)> {
    let suffix = format!("-{port}");
    let mut ids = Vec::new();
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(id) = entry.file_name().into_string() else { continue };
        let Some(host) = id.strip_suffix(&suffix) else { continue };
        if let Ok(ip) = host.parse().or_else(|_| host.replace('.', ":").parse()) {
            ids.push((id, ip));
        }
    }

    ids.sort_unstable();
    ids
}

//! Lets a daemon start directly from the config of an older tool, vippy.conf or yaim.yml. The file
//! is converted at each start, by the same readers that `flip import` uses.
//!
//! Neither file has the addresses of the other servers. flip finds those of vippy by resolving
//! their names, and those of yaim in etcd (`daemon/etcd_discovery.rs`).

mod local_address;
mod yaim_server;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::Path;

use flip_core::config;
use flip_core::internal::own_address;
use flip_systems::flip::files;

pub use self::local_address::{sole_local_address, source_address};
pub use self::yaim_server::YaimServer;
use super::js_literal::{self, JsNode};
use super::model::{ImportedCluster, ImportedKey};
use super::source::{self, SourceFile};
use super::{ImportMessages, vippy, write};
use crate::cli::ImportSource;
use crate::shared::keys;

/// Returns the text of a config: flip's own, or vippy's or yaim's converted to flip's format.
///
/// # Errors
/// When the file cannot be used: one line for the operator.
pub fn read_config_text(path: &Path) -> Result<String, String> {
    let unconverted = files::read_text(path);
    if unconverted.as_ref().is_ok_and(|text| is_flip_config(text)) {
        return unconverted;
    }

    let Ok(source) = SourceFile::read(path) else { return unconverted };
    let text = match source::detect_tool(&source) {
        Some(ImportSource::Vippy) => convert_vippy(&source),
        // The daemon gets the key from etcd. To check the file, any key will do.
        Some(ImportSource::Yaim) => YaimServer::from_source(source, None)
            .and_then(|server| Ok(server.config(keys::random()?.into(), None))),
        _ => return unconverted,
    };
    text.map_err(|error| format!("{error:#}"))
}

/// Returns whether a text is a config of flip's own.
fn is_flip_config(text: &str) -> bool {
    let config = config::ConfigSource { file: "", text };
    ["servers", "bind"].iter().any(|key| config::has_key(&config, &[key]))
}

fn convert_vippy(source: &SourceFile) -> anyhow::Result<String> {
    let files = std::slice::from_ref(source);
    let mut report = ImportMessages::default();
    let mut cluster = vippy::read(files, &mut report)?;

    let secret = js_literal::parse(source)?.get("secret").and_then(JsNode::text).map(str::to_owned);
    cluster.key =
        secret.filter(|secret| !secret.is_empty()).map_or(ImportedKey::Absent, ImportedKey::Existing);

    resolve_servers(&mut cluster, source, |name| {
        (name, 0).to_socket_addrs().map(Iterator::collect).unwrap_or_default()
    })?;
    // `lost` lists the addresses that the converted config lacks.
    anyhow::ensure!(report.lost.is_empty(), "{}", report.lost.join("; "));
    Ok(write::render_config(cluster, ImportSource::Vippy, files, &mut report))
}

/// Finds the address of each server by its name.
fn resolve_servers(
    cluster: &mut ImportedCluster,
    source: &SourceFile,
    resolve: impl Fn(&str) -> Vec<SocketAddr>,
) -> anyhow::Result<()> {
    let mut missing = Vec::new();
    for server in cluster.servers.iter_mut().filter(|server| server.ip.is_none()) {
        // A loopback address is the last choice, and IPv4 comes before IPv6.
        let found = resolve(&server.id);
        server.ip = found.iter().map(SocketAddr::ip).min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()));
        if server.ip.is_none() {
            missing.push(server.id.as_str());
        }
    }

    if let Some(first) = missing.first() {
        anyhow::bail!(
            "{}: cannot resolve the servers {}: on every server, add each of these names to /etc/hosts, for \
             example \"10.0.0.1 {first}\"",
            source.path.display(),
            missing.join(", "),
        );
    }

    // Many hosts resolve their own name to a loopback address. Replace such an address by the one
    // from which this host reaches another server.
    let sources = cluster.servers.iter().map(|server| server.ip.and_then(source_address));
    if let Some(own) = own_address(sources).filter(config::is_routable) {
        for server in &mut cluster.servers {
            if server.ip.is_some_and(|ip| ip.is_loopback()) {
                server.ip = Some(own);
            }
        }
    }
    Ok(())
}

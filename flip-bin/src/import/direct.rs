//! Lets a daemon start directly from the config of an older tool, vippy.conf or yaim.yml. The file
//! is converted at each start, by the same readers that `flip import` uses.
//!
//! Neither file has the addresses of the other servers. flip finds those of vippy by resolving
//! their names, and those of yaim in etcd (`daemon/etcd_discovery.rs`).

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use anyhow::Context;
use flip_core::config::{self, AUTO, is_routable};
use flip_core::internal::host::Nic;
use flip_systems::flip::files::{self, host_name};

use super::js_literal::{self, JsNode};
use super::model::{ConfigSetting, ImportedCluster, ImportedKey};
use super::source::{self, SourceFile};
use super::{ImportMessages, vippy, write, yaim};
use crate::cli::ImportSource;
use crate::shared::keys;

/// A server as yaim.yml and its host describe it.
pub struct YaimServer {
    pub id: String,
    /// The address at which the other servers reach it.
    pub ip: IpAddr,
    pub interface: String,
    /// The password of etcd, if the file has one.
    pub password: Option<String>,
    cluster: ImportedCluster,
    source: SourceFile,
}

impl YaimServer {
    /// Reads a yaim.yml. Returns `None` for any other file.
    ///
    /// # Errors
    /// When the file cannot be used: one line for the operator.
    pub fn read(path: &Path, id: Option<&str>) -> anyhow::Result<Option<Self>> {
        // If the file is unreadable, the parser of flip's own config reports the error.
        let Ok(source) = SourceFile::read(path) else { return Ok(None) };
        let is_yaim =
            !is_flip_config(&source.text) && source::detect_tool(&source) == Some(ImportSource::Yaim);
        if is_yaim { Self::from_source(source, id).map(Some) } else { Ok(None) }
    }

    fn from_source(source: SourceFile, id: Option<&str>) -> anyhow::Result<Self> {
        let mut cluster = yaim::read(std::slice::from_ref(&source), &mut ImportMessages::default())?;
        let own = yaim::YaimHostSettings::read(&source)?;
        let id = source::sanitize_id(id.or(own.name.as_deref()).unwrap_or(&host_name()));
        let interface = own.interface.unwrap_or_else(|| "auto".to_owned());

        let file = source.path.display();
        let Some(ip) = own_address(own.etcd_endpoints, &interface) else {
            anyhow::bail!(
                "{file}: cannot determine this server's address: set `interface`, or list a remote etcd member"
            );
        };
        if let Some(host) = own.check_host
            && (host == id || host.parse() == Ok(ip))
        {
            anyhow::bail!(
                "{file}: the check targets this server ({host}); use 127.0.0.1 instead, because all servers \
                 run the same check"
            );
        }

        // yaim asks etcd who may hold an address, so a server that is cut off takes none. `keep`
        // comes closest: without a quorum, flip leaves each address where it is.
        let system = cluster.systems.first_mut().context("yaim.yml defines no addresses")?;
        system.settings.push(ConfigSetting::new("isolated", "keep"));

        Ok(Self { id, ip, interface, password: own.password, cluster, source })
    }

    /// Returns the config of a cluster that this server bootstraps. `password_file` holds the
    /// password of etcd.
    pub fn config(&self, key: String, password_file: Option<&Path>) -> String {
        let mut cluster = self.cluster.clone();
        cluster.key = ImportedKey::Existing(Some(key));
        cluster.settings.push(ConfigSetting::new("id", self.id.as_str()));
        for server in &mut cluster.servers {
            server.id.clone_from(&self.id);
            server.ip = Some(self.ip);
        }

        let settings = cluster.systems.iter_mut().flat_map(|system| &mut system.settings);
        for pool in settings.filter(|setting| setting.key == "pool") {
            if let Some(file) = password_file
                && let Some(setting) = pool.value.get_mut("password_file")
            {
                *setting = file.display().to_string().into();
            }
        }

        let files = std::slice::from_ref(&self.source);
        write::render_config(cluster, ImportSource::Yaim, files, &mut ImportMessages::default())
    }
}

/// Returns whether a text is a config of flip's own.
fn is_flip_config(text: &str) -> bool {
    let config = config::ConfigSource { file: "", text };
    ["servers", "bind"].iter().any(|key| config::has_key(&config, &[key]))
}

/// Returns the text of a config: flip's own, or vippy's or yaim's converted to flip's format.
///
/// # Errors
/// When the file cannot be used: one line for the operator.
pub fn read_config_text(path: &Path) -> Result<String, String> {
    let own = files::read_text(path);
    if own.as_ref().is_ok_and(|text| is_flip_config(text)) {
        return own;
    }

    let Ok(source) = SourceFile::read(path) else { return own };
    let text = match source::detect_tool(&source) {
        Some(ImportSource::Vippy) => convert_vippy(&source),
        // The daemon gets the key from etcd. To check the file, any key will do.
        Some(ImportSource::Yaim) => YaimServer::from_source(source, None)
            .and_then(|server| Ok(server.config(keys::random()?.into(), None))),
        _ => return own,
    };
    text.map_err(|error| format!("{error:#}"))
}

fn convert_vippy(source: &SourceFile) -> anyhow::Result<String> {
    let files = std::slice::from_ref(source);
    let mut report = ImportMessages::default();
    let mut cluster = vippy::read(files, &mut report)?;

    let secret = js_literal::parse(source)?.get("secret").and_then(JsNode::text).map(str::to_owned);
    cluster.key = ImportedKey::Existing(secret.filter(|secret| !secret.is_empty()));

    resolve_servers(&mut cluster, source, |name| {
        (name, 0).to_socket_addrs().map(Iterator::collect).unwrap_or_default()
    })?;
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
    let other = cluster.servers.iter().filter_map(|server| server.ip).find(|ip| !ip.is_loopback());
    if let Some(own) = other.and_then(source_address) {
        for server in &mut cluster.servers {
            if server.ip.is_some_and(|ip| ip.is_loopback()) {
                server.ip = Some(own);
            }
        }
    }
    Ok(())
}

/// Returns the address at which other servers reach this server: the source address toward a member
/// of etcd on another host, or else the address of `interface`.
fn own_address(etcd: Vec<String>, interface: &str) -> Option<IpAddr> {
    let members = etcd.iter().filter_map(|url| resolve_etcd_member(url));
    let by_route = members.filter_map(|member| source_address(member.ip())).find(|own| !own.is_loopback());
    by_route.or_else(|| sole_local_address(interface))
}

fn resolve_etcd_member(url: &str) -> Option<SocketAddr> {
    let authority = yaim::authority(url);
    let has_port = authority.rsplit_once(':').is_some_and(|(name, _)| !name.ends_with(':'));
    let with_port = if has_port { authority.to_owned() } else { format!("{authority}:2379") };
    with_port.to_socket_addrs().ok()?.next()
}

/// Returns this host's address on an interface. For `auto`, exactly one interface that has
/// neighbours must have an address; otherwise the result is `None`.
pub fn sole_local_address(interface: &str) -> Option<IpAddr> {
    let host = flip_systems::internal::host::read().ok()?;
    let nics = host.nics.iter().filter(|nic| interface == AUTO || host.nic(interface) == Some(nic));
    let mut addresses = nics.filter(|nic| nic.has_neighbours).filter_map(host_address);

    // With several networks, only the operator knows which one the servers use.
    let first = addresses.next()?;
    if addresses.next().is_some() { None } else { Some(first) }
}

/// Returns the address of the host itself on an interface, by preference one of IPv4.
fn host_address(nic: &Nic) -> Option<IpAddr> {
    nic.addresses
        .iter()
        .map(|address| address.net)
        // Skip /32 and /128 addresses, which are mostly floating addresses and not the host's own.
        .filter(|net| is_routable(&net.addr()) && net.prefix_len() < net.max_prefix_len())
        .map(|net| net.addr())
        .min_by_key(IpAddr::is_ipv6)
}

/// Returns the address from which this host reaches another one.
pub fn source_address(other: IpAddr) -> Option<IpAddr> {
    // Nothing is sent, so any port will do.
    flip_runtime::internal::source_address(SocketAddr::new(other, 1))
}

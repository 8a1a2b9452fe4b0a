//! Lets a daemon start from yaim.yml, the config of the failover tool yaim.
//!
//! That file describes only this server, and not even its address. So the address is taken from the
//! host, and the daemon finds the other servers in etcd (`daemon/etcd_discovery.rs`).

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::Path;

use anyhow::Context;
use flip_core::config::is_routable;
use flip_core::internal::own_address;
use flip_systems::flip::files::host_name;

use super::is_flip_config;
use super::local_address::{sole_local_address, source_address};
use crate::cli::ImportSource;
use crate::import::model::{ConfigSetting, ImportedCluster, ImportedKey};
use crate::import::source::{self, SourceFile};
use crate::import::{ImportMessages, write, yaim};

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

    pub(super) fn from_source(source: SourceFile, id: Option<&str>) -> anyhow::Result<Self> {
        let mut cluster = yaim::read(std::slice::from_ref(&source), &mut ImportMessages::default())?;
        let settings = yaim::YaimHostSettings::read(&source)?;
        let id = source::sanitize_id(id.or(settings.name.as_deref()).unwrap_or(&host_name()));
        let interface = settings.interface.unwrap_or_else(|| "auto".to_owned());

        let file = source.path.display();
        let Some(ip) = server_address(settings.etcd_endpoints, &interface) else {
            anyhow::bail!(
                "{file}: cannot determine this server's address: set `interface`, or list a remote etcd member"
            );
        };
        if let Some(host) = settings.check_host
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

        Ok(Self { id, ip, interface, password: settings.password, cluster, source })
    }

    /// Returns the config of a cluster that this server bootstraps. `password_file` holds the
    /// password of etcd.
    pub fn config(&self, key: String, password_file: Option<&Path>) -> String {
        let mut cluster = self.cluster.clone();
        cluster.key = ImportedKey::Existing(key);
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

/// Returns the address at which other servers reach this server: the source address toward a member
/// of etcd on another host, or else the address of `interface`.
fn server_address(etcd: Vec<String>, interface: &str) -> Option<IpAddr> {
    let members = etcd.iter().filter_map(|url| resolve_etcd_member(url));
    let by_route = own_address(members.map(|member| source_address(member.ip())));
    by_route.filter(is_routable).or_else(|| sole_local_address(interface))
}

fn resolve_etcd_member(url: &str) -> Option<SocketAddr> {
    let authority = yaim::authority(url);
    let has_port = authority.rsplit_once(':').is_some_and(|(name, _)| !name.ends_with(':'));
    let with_port = if has_port { authority.to_owned() } else { format!("{authority}:2379") };
    with_port.to_socket_addrs().ok()?.next()
}

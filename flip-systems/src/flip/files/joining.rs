//! The steps between a config file and the life cycle of its server, which the daemon and programs
//! share.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::catalog::{self, Catalog};
use flip_core::config::{BIND, Config, ConfigProblem, Severity};
use flip_core::internal::{Server, ServerFile, secrets_in_arguments};
use flip_runtime::environment::HostSockets;
use flip_runtime::net::stream::listen_freebind;
use flip_runtime::net::udp::UdpPort;

use super::ConfigBundle;
use crate::net::udp::is_local_address;

/// How long a server that must not begin a cluster looks for one, for each other server.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_ASKED_MEMBERS: usize = 10;

/// Returns whether this host has an address.
#[must_use]
pub fn is_local(addr: SocketAddr) -> bool {
    is_local_address(addr.ip())
}

/// Binds both ports of a server that waits for its cluster, even if the host does not have the
/// address yet.
///
/// # Errors
/// One line for the operator.
pub fn bind_while_waiting(addr: SocketAddr) -> Result<HostSockets, String> {
    let bind = || -> io::Result<_> {
        let listener = listen_freebind(addr)?;
        HostSockets::new(UdpPort::bind_freebind(addr).map_err(|error| error.source)?, listener)
    };
    bind().map_err(|why| format!("cannot listen on {addr}: {why}"))
}

/// A fault of a server's file that only a cluster may have which has it already.
pub struct NewClusterFault {
    /// One line for the operator.
    pub why: String,
    /// How long to ask the others for that cluster. A server that has lost its state dir cannot
    /// tell whether it runs.
    pub search_timeout: Duration,
}

impl NewClusterFault {
    /// Returns none for a server that would not begin a cluster. The file of vippy needs no key.
    #[must_use]
    pub fn of(server: &Server, needs_key: bool) -> Option<Self> {
        let ServerFile { config, local, seeds, .. } = &server.file;
        let would_begin =
            server.stored.catalog.is_none() && (!server.needs_catalog() || local.bootstrap().is_some());

        let missing_key = config.missing_key_fault().filter(|_| needs_key);
        let why = missing_key.or_else(|| secrets_in_arguments(config).pop_first()).filter(|_| would_begin)?;
        let others = config.servers.len() - 1 + seeds.len();
        Some(Self { why, search_timeout: MEMBER_TIMEOUT * others.min(MAX_ASKED_MEMBERS) as u32 })
    }
}

impl ConfigBundle {
    /// Returns the file as the life cycle needs it.
    #[must_use]
    pub fn server_file(&self) -> ServerFile {
        ServerFile {
            config: self.config.clone(),
            layer: self.file.clone(),
            local: self.local.clone(),
            entry: self.joining.clone(),
            seeds: self.members.clone(),
        }
    }

    /// Replaces the config and the scripts of a file for joining by those of the cluster.
    ///
    /// # Errors
    /// If the cluster's config is not valid on this server.
    pub fn adopt_cluster_config(&mut self, catalog: &Catalog) -> Result<(), String> {
        self.scripts =
            self.files.with_catalog(catalog, &mut self.local).map_err(|problems| problems.join("\n"))?;
        self.known = self.local.resolved_scripts().to_vec();

        let startup = catalog::load_at_start(&self.file, &self.local, Some(catalog.clone()))
            .map_err(|why| format!("cannot use the cluster config on this server: {why}"))?;
        self.warn_of_other_address(&startup.config);
        self.config = startup.config;
        Ok(())
    }

    /// The address in the cluster's config wins over that in the file.
    fn warn_of_other_address(&mut self, cluster: &Config) {
        let (in_file, in_cluster, id) = (self.config.my().addr, cluster.my().addr, &cluster.my().id);
        if in_file == in_cluster || cluster.my().host.is_some() || !is_local(in_cluster) {
            return;
        }

        let registered = format!("{in_cluster} is registered in the cluster for {id}");
        let message =
            format!("this file specifies the address {in_file}, but {registered}; using {in_cluster}");
        let help = format!("update this file, or run `flip server set {id} ip=... port=...`");
        let file = self.files.file();
        let source = self.files.source(&file);
        self.warnings.push(ConfigProblem::at(&source, Severity::Warning, &[BIND], &message, Some(&help)));
    }
}

//! Takes the server of a program through the life cycle of flip-runtime, as the daemon takes its
//! own: it loads the state dir, gets into the cluster, and restores the state for the node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flip_core::catalog::{Catalog, FileLayer, LocalSettings, StartupState};
use flip_core::config::{Config, ResolvedHosts, is_routable};
use flip_core::internal::{JoinError, Protocol, ServerFile, TrustedPrograms, WaitReason};
use flip_runtime::environment::{Host, HostSockets, Sockets};
use flip_runtime::internal::{EnterError, LifecycleHost, RestoredNode, StartingServer, WaitLog};
use flip_runtime::net::lookup::resolve_host;
use flip_runtime::state::StateDir;

use super::files::{ConfigBundle, NewClusterFault, bind_while_waiting, is_local};
use super::state_paths::{self, ClusterIdentity};
use super::{Builder, Error, trusted};
use crate::net::udp::is_local_address;

/// Where a node has its config from.
#[derive(Default)]
pub(super) enum ConfigOrigin {
    /// The program has loaded it, so there is no text to make a catalog of.
    #[default]
    Loaded,
    Text(Box<ServerFile>),
    File(Box<ConfigBundle>),
}

/// Where a node stores its state.
#[derive(Clone, Default)]
#[doc(hidden)]
pub enum StateLocation {
    #[default]
    Nowhere,
    /// In the folder of its id in this state dir.
    Below(PathBuf),
    /// Likewise, unless that folder belongs to another cluster.
    Shared(PathBuf),
}

/// The settings of a `Builder` for the life cycle.
#[derive(Default)]
pub(super) struct StartSettings {
    pub(super) origin: ConfigOrigin,
    pub(super) catalog: Option<(Catalog, LocalSettings)>,
    pub(super) state: StateLocation,
}

/// A server that is in its cluster.
pub(super) struct EnteredServer {
    restored: RestoredNode,
    folder: Option<PathBuf>,
    bundle: Option<Box<ConfigBundle>>,
}

impl StartSettings {
    pub(super) const fn has_fixed_config(&self) -> bool {
        matches!(self.origin, ConfigOrigin::Loaded) && self.catalog.is_none()
    }

    /// Returns when the node can start. `config` is that of the builder.
    pub(super) async fn enter(self, config: Arc<Config>) -> Result<EnteredServer, Error> {
        let has_fixed_config = self.has_fixed_config();
        let (folder, dir) = self.open_state_dir(&config)?.unzip();
        let mut server = self.load(&config, dir)?;
        let mut bundle = if let ConfigOrigin::File(bundle) = self.origin { Some(bundle) } else { None };

        let mut local = server.server().file.local.clone();
        let mut startup = if has_fixed_config {
            StartupState { catalog: Catalog::default(), config: Config::clone(&config), notes: Vec::new() }
        } else {
            enter_cluster(&mut server).await?;
            let stored = server.server().stored.catalog.as_ref();
            if let Some((bundle, catalog)) = bundle.as_mut().filter(|it| it.joining.is_some()).zip(stored) {
                bundle.local = local;
                bundle.adopt_cluster_config(catalog).map_err(Error::File)?;
                local = bundle.local.clone();
            }

            let own_programs = (!config.has_secret_key()).then(|| TrustedPrograms::of(&config));
            trusted::restrict(&mut local, own_programs, stored, folder.as_deref()).map_err(Error::State)?;
            server.server().startup(&mut local, &is_local).map_err(|why| Error::Join(why.to_string()))?
        };
        for note in &startup.notes {
            tracing::warn!("{note}");
        }

        resolve_own_address(&mut startup.config).await?;
        local.is_stateless = folder.is_none();
        let mut restored = server.restore(&Host::default(), startup, local).await.map_err(Error::State)?;
        if has_fixed_config {
            restored.setup.protocol = Protocol::FixedConfig;
        }
        Ok(EnteredServer { restored, folder, bundle })
    }

    /// Locks the server's folder, and notes there whose it is.
    fn open_state_dir(&self, config: &Config) -> Result<Option<(PathBuf, StateDir)>, Error> {
        let path =
            if let ConfigOrigin::File(bundle) = &self.origin { Some(bundle.files.path()) } else { None };
        let identity =
            path.map(|path| ClusterIdentity::of(config, path)).transpose().map_err(Error::State)?;

        let id = &config.my().id;
        let folder = match (&self.state, &identity) {
            (StateLocation::Nowhere, _) => return Ok(None),
            (StateLocation::Shared(dir), Some(identity)) => identity.find_folder(dir, id),
            (StateLocation::Below(dir) | StateLocation::Shared(dir), _) => state_paths::server_dir(dir, id),
        };
        let dir = StateDir::open_as(&folder, "`state_dir`").map_err(Error::State)?;
        tracing::info!("the state of {id} is in {}", folder.display());

        if let Some((path, identity)) = path.zip(identity) {
            state_paths::record_config_path(&folder, path);
            // A full disk must not keep a server from starting.
            if let Err(error) = identity.store(&folder) {
                tracing::warn!("{error}");
            }
        }
        Ok(Some((folder, dir)))
    }

    fn load(&self, config: &Config, dir: Option<StateDir>) -> Result<StartingServer, Error> {
        let file = match &self.origin {
            ConfigOrigin::File(bundle) => bundle.server_file(),
            ConfigOrigin::Text(file) => ServerFile::clone(file),
            ConfigOrigin::Loaded => {
                let alone = || LocalSettings::alone(&config.my().id, config.key.clone());
                let local = self.catalog.as_ref().map_or_else(alone, |(_, local)| local.clone());
                ServerFile {
                    config: config.clone(),
                    layer: FileLayer::default(),
                    local,
                    entry: None,
                    seeds: Vec::new(),
                }
            }
        };

        let mut notes = Vec::new();
        let mut server = StartingServer::load(file, dir, &mut notes).map_err(Error::State)?;
        for note in notes {
            tracing::warn!("{note}");
        }
        if let Some((catalog, _)) = &self.catalog {
            server.fill_catalog(catalog).map_err(Error::State)?;
        }
        Ok(server)
    }
}

impl EnteredServer {
    /// Gives the builder the server's state and scripts.
    pub(super) fn apply_to(self, builder: Builder) -> Result<Builder, Error> {
        let mut builder = builder.restored(self.restored);
        if let Some(folder) = &self.folder {
            builder = builder.server_dir(folder);
        }

        // Without scripts, their threads are not needed.
        #[cfg(feature = "lua")]
        if let Some(bundle) = self.bundle.filter(|it| !it.scripts.is_empty() || !it.files.names().is_empty())
        {
            return builder.scripts(bundle.scripts);
        }
        Ok(builder)
    }
}

/// Resumes, joins or bootstraps.
async fn enter_cluster(server: &mut StartingServer) -> Result<(), Error> {
    let (env, log) = (Host::default(), WaitLog::default());
    let mut host = ProgramHost { addr: server.server().file.config.my().addr, log: &log, sockets: None };

    if let Some(fault) = NewClusterFault::of(server.server(), true) {
        server.forbid_new_cluster();
        let found = server.enter(&env, &mut host, Some(fault.search_timeout)).await;
        found.map_err(|_| Error::Join(format!("cannot begin a new cluster: {}", fault.why)))?;
    }

    log.watch(server.enter(&env, &mut host, None)).await.map_err(|error| match error {
        EnterError::Join(JoinError::NoSeeds) => {
            Error::Join("cannot join: the config has no seeds; add \"join\": [\"HOST\"]".to_owned())
        }
        EnterError::Join(why) => Error::Join(format!("cannot join: {why}")),
        EnterError::Io(error) => Error::State(error),
    })
}

/// The host as flip-runtime sees it during the wait. Its sockets are not passed on to the node,
/// because the cluster may list this server at another address than the file does.
struct ProgramHost<'a> {
    addr: SocketAddr,
    log: &'a WaitLog,
    sockets: Option<HostSockets>,
}

impl LifecycleHost for ProgramHost<'_> {
    fn is_local(&self, addr: SocketAddr) -> bool {
        is_local(addr)
    }

    fn sockets(&mut self) -> Result<&mut dyn Sockets, String> {
        let sockets = self.sockets.take().map_or_else(|| bind_while_waiting(self.addr), Ok)?;
        Ok(self.sockets.insert(sockets))
    }

    fn report(&mut self, reason: &WaitReason) {
        self.log.report(reason);
    }
}

/// Resolves the host name of this node's own server, if the config has one instead of an address.
async fn resolve_own_address(config: &mut Config) -> Result<(), Error> {
    let Some(host) = config.my().host.clone() else { return Ok(()) };
    if config.my().is_resolved() && is_local(config.my().addr) {
        return Ok(());
    }

    let addresses = resolve_host(&host.name).await.unwrap_or_default();
    let Some(local) = addresses.into_iter().find(|ip| is_routable(ip) && is_local_address(*ip)) else {
        let why = "does not resolve to a local address that is reachable from other servers";
        return Err(Error::File(format!("{} {why}", host.name)));
    };
    ResolvedHosts::in_config(config).at(local).apply(config);
    Ok(())
}

impl StateLocation {
    /// Returns the folder in which the server of this file has run before.
    pub(super) fn known_folder(&self, path: &Path, id: &str) -> Option<PathBuf> {
        match self {
            Self::Nowhere => None,
            Self::Below(dir) => Some(state_paths::server_dir(dir, id)),
            Self::Shared(dir) => {
                let path = std::path::absolute(path).ok();
                let mut folders = state_paths::folders_of(dir, id).into_iter();
                folders.find(|folder| state_paths::read_config_path(folder) == path)
            }
        }
    }
}

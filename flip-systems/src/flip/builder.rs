//! The settings of a node, and the one place where it is assembled from them.
//!
//! 1. `Flip::node` or one of its siblings (`constructors.rs`) creates the `Builder`.
//! 2. `lifecycle.rs` gets the server into its cluster, and restores its state. The daemon does that
//!    by itself, because it drops its privileges in between, and passes the result (`restored`).
//! 3. `Builder::assemble` binds the ports, opens the systems, and returns a node that is ready to
//!    run.
//!
//! `Builder::start` takes steps 2 and 3 on a thread of their own, on which the node then runs.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flip_core::catalog::{Catalog, LocalSettings};
use flip_core::config::Config;
use flip_core::config::privileges::PrivilegePlan;
use flip_runtime::environment::{BoxFuture, HostSockets};
use flip_runtime::internal::RestoredNode;
use flip_runtime::log::EventLogger;
use flip_runtime::net::stream::listen_freebind;
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::event_loop::{EventLoop, EventLoopSetup};
use super::handle::{self, Handle, LoopInbox};
use super::lifecycle::{ConfigOrigin, StartSettings, StateLocation};
use super::registry::Registry;
use super::systems::Systems;
use super::{AssembledNode, Error, Flip, Program};
use crate::check::{Checks, Scripts};
use crate::linux::mark::HostMark;
use crate::lua::{Engine, LuaChecks};
use crate::net::udp::{UdpPort, bind_local, first_local_address};
use crate::net::witness::Witness;

/// The parts from which a node is built.
pub struct Builder {
    config: Arc<Config>,
    registry: Registry,
    mark: Arc<HostMark>,
    engine: Option<Arc<Engine>>,
    program: Box<dyn Program>,
    pub(super) start: StartSettings,
    /// The state with which the node starts, once the server is in its cluster.
    restored: Option<RestoredNode>,
    retained_privileges: Option<PrivilegePlan>,
    ports: Option<(UdpPort, TcpListener)>,
    handle: Handle,
    inbox: LoopInbox,
    /// Dropping it completes `Handle::ended`.
    pub(super) ended: watch::Sender<()>,
}

impl Builder {
    pub(super) fn new(config: Arc<Config>, origin: ConfigOrigin) -> Self {
        let ended = watch::Sender::new(());
        let (handle, inbox) = handle::channel(Arc::clone(&config), ended.subscribe());
        Self {
            mark: Arc::new(HostMark::new(config.position_on_host(), None)),
            config,
            registry: Registry::default(),
            engine: None,
            program: Box::new(EventLogger::default()),
            start: StartSettings { origin, ..StartSettings::default() },
            restored: None,
            retained_privileges: None,
            ports: None,
            handle,
            inbox,
            ended,
        }
    }

    /// Sets the systems that the config may name; the default has those that are built in.
    #[must_use]
    pub fn registry(mut self, registry: Registry) -> Self {
        self.registry = registry;
        self
    }

    /// Keeps the mark of the node's addresses in this folder. Call it before `scripts`.
    #[doc(hidden)]
    #[must_use]
    pub fn server_dir(mut self, dir: &Path) -> Self {
        self.mark = Arc::new(HostMark::new(self.config.position_on_host(), Some(dir)));
        self
    }

    /// Runs these scripts where the config names them: as hooks, after plans, and as health checks.
    /// [`Engine::replace`] can replace them later, even if there are none yet.
    ///
    /// # Errors
    /// When their threads cannot be started.
    #[cfg(feature = "lua")]
    #[doc(hidden)]
    pub fn scripts(mut self, scripts: crate::lua::Scripts) -> Result<Self, Error> {
        use crate::lua::EngineSetup;

        let host = Arc::new(self.handle.clone());
        // `account` would measure the CPU time of each call, which a node does not use.
        let setup = EngineSetup { host, account: false, ..EngineSetup::of(&self.config, scripts) };
        let engine = Engine::new(setup)
            .map_err(|source| Error::Kernel { doing: "start the script threads", source })?;

        engine.use_mark(&self.mark);
        self.engine = Some(Arc::new(engine));
        Ok(self)
    }

    /// Returns the engine that runs the scripts, after [`Builder::scripts`]: for
    /// [`Plugins`](crate::lua::Plugins), and to put other scripts into their place.
    #[cfg(feature = "lua")]
    #[doc(hidden)]
    #[must_use]
    pub const fn engine(&self) -> Option<&Arc<Engine>> {
        self.engine.as_ref()
    }

    /// Sets the services that the embedding program provides to the node.
    #[doc(hidden)]
    #[must_use]
    pub fn program(mut self, program: impl Program + 'static) -> Self {
        self.program = Box::new(program);
        self
    }

    /// Sets the privileges that this program kept when it gave up the others. The node then refuses
    /// edits that need more.
    #[doc(hidden)]
    #[must_use]
    pub fn kept(mut self, privileges: Option<PrivilegePlan>) -> Self {
        self.retained_privileges = privileges;
        self
    }

    /// Stores the node's state in a folder below `dir`, named after its id, as the daemon's
    /// `--state-dir` does. Then added items, drains and the votes survive a restart of all nodes.
    /// By default, nothing is stored.
    #[must_use]
    pub fn state_dir(mut self, dir: impl Into<PathBuf>) -> Self {
        self.start.state = StateLocation::Below(dir.into());
        self
    }

    /// Starts from a catalog that the program has stored by itself, with the part of this server's
    /// file that concerns it alone. It fills a [state dir](Self::state_dir) that has no catalog
    /// yet, and is ignored from then on.
    #[must_use]
    pub fn catalog(mut self, catalog: Catalog, local: LocalSettings) -> Self {
        self.start.catalog = Some((catalog, local));
        self
    }

    /// Starts with this state, for a server that is in its cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn restored(mut self, node: RestoredNode) -> Self {
        self.set_config(Arc::clone(&node.setup.config));
        self.restored = Some(node);
        self
    }

    /// Makes sure that the cluster can be changed while it runs, as by [`Handle::add_item`].
    ///
    /// # Errors
    /// For a node of [`Flip::builder`] without a [catalog](Self::catalog). It keeps the config that
    /// it starts with.
    pub fn editable(self) -> Result<Self, Error> {
        if self.start.has_fixed_config() {
            return Err(Error::File(
                "an editable node must be built from a config file or config text".into(),
            ));
        }
        Ok(self)
    }

    /// Returns a handle to query and control the node, as for its events from the very first.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Replaces the config, also for the handles that exist already.
    fn set_config(&mut self, config: Arc<Config>) {
        self.inbox.set_config(&config);
        self.config = config;
    }

    /// Binds the node's ports. `assemble` does so if this was not called before.
    ///
    /// # Errors
    /// When the address is in use or does not belong to this machine.
    #[doc(hidden)]
    pub async fn bind(mut self) -> Result<Self, Error> {
        if self.ports.is_some() {
            return Ok(self);
        }

        let addr = self.config.my().addr;

        // A server with addresses in several networks may start while its main address is missing
        // on the host. It binds to that address anyway, with `IP_FREEBIND`.
        let needs_freebind = first_local_address(self.config.my()) != addr.ip();
        let port = if needs_freebind { UdpPort::bind_freebind(addr) } else { bind_local(addr) };
        let port = port.map_err(Error::Bind)?;
        let listener = if needs_freebind { listen_freebind(addr) } else { TcpListener::bind(addr).await };
        let listener = listener.map_err(|source| Error::Listen { addr, source })?;

        self.ports = Some((port, listener));
        Ok(self)
    }

    /// Starts the node, and lets it run until it is stopped by the handle, or the caller's runtime
    /// ends. If the node cannot continue, the reason goes to the log.
    ///
    /// # Errors
    /// As [`Builder::start`].
    pub async fn spawn(self) -> Result<Handle, Error> {
        let flip = self.start().await?;
        let node = flip.handle();
        tokio::spawn(async move {
            if let Err(error) = flip.run().await {
                tracing::error!(%error, "the node stopped");
            }
        });
        Ok(node)
    }

    /// Gets the server into its cluster, opens its systems, and returns a node that is ready to
    /// run. The node has a thread of its own, and runs the program's hooks on the caller's runtime.
    ///
    /// With a file for joining, it waits until the seeds have admitted the server, and logs why.
    ///
    /// # Errors
    /// When a port or the state dir is in use, a system cannot work here, or the kernel refuses
    /// something else.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn start(mut self) -> Result<Flip, Error> {
        self.registry.guest_runtime = Some(tokio::runtime::Handle::current());
        Flip::start(self).await
    }

    /// Like [`Builder::start`], on the caller's runtime.
    ///
    /// The body of an `async fn` is compiled by the crate that polls it. Behind this box, a program
    /// does not compile it again at each of its builds.
    #[doc(hidden)]
    pub fn assemble(mut self) -> BoxFuture<'static, Result<AssembledNode, Error>> {
        Box::pin(async {
            if self.restored.is_none() {
                self.registry.file_systems.clone_from(&self.config.systems);
                let config = Arc::clone(&self.config);
                self = std::mem::take(&mut self.start).enter(config).await?.apply_to(self)?;
            }
            self.bind().await?.open()
        })
    }

    /// Opens the systems of a node that is bound and restored.
    fn open(self) -> Result<AssembledNode, Error> {
        let Self { config, mut registry, program, ports, inbox, ended, .. } = self;
        let (Some((port, listener)), Some(mut restored)) = (ports, self.restored) else {
            unreachable!("`assemble` has set them")
        };

        registry.mark = Some(self.mark);
        let script_rules = self.engine.as_ref().map(|engine| engine.rules());
        let mut check_scripts: Option<Arc<dyn Scripts>> = None;
        if let Some(engine) = self.engine {
            check_scripts = Some(Arc::new(LuaChecks::new(Arc::clone(&engine), Arc::clone(&config))));
            registry.scripts(engine);
        }

        let systems = Systems::open_with(&registry, &config).map_err(Error::Systems)?;
        for leftover in systems.leftovers() {
            let done = if leftover.adopted { "kept" } else { "removed" };
            tracing::info!(what = leftover.what, done, "found a resource left by a previous run");
        }

        let witness = match config.witness {
            Some(addr) => Some(Witness::open(addr).map_err(|source| Error::Witness { addr, source })?),
            None => None,
        };
        let checks = Checks::new(Arc::clone(&config), check_scripts).map_err(Error::Checks)?;

        restored.setup.host.retained_privileges = self.retained_privileges;
        restored.setup.host.scripts = script_rules;
        restored.setup.host.inspects_host = true;

        let sockets = HostSockets::new(port, listener)
            .map_err(|source| Error::Kernel { doing: "create a timer", source })?;
        let setup = EventLoopSetup { config, registry, systems, witness, checks, program, inbox };
        Ok(AssembledNode { event_loop: EventLoop::new(setup), restored, sockets, ended })
    }
}

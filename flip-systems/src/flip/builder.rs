//! Builds a node from its config, the program's systems, and the state of an earlier run.
//!
//! 1. `Flip::node` or one of its siblings (`constructors.rs`) creates the `Builder`.
//! 2. Setters add the parts. Most hand back a value that the previous run gave to a `store_*`
//!    method of the `Program`. The daemon passes its state dir instead (`restored`).
//! 3. `Builder::start` binds the ports, opens the systems, and returns a node that is ready to run.
//!
//! A node without a catalog keeps the config that it starts with.

use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::{self, Catalog, LocalSettings};
use flip_core::config::privileges::PrivilegePlan;
use flip_core::config::{Config, ResolvedHosts, is_routable};
use flip_core::internal::stored::{StoredFlags, StoredKeys, StoredVoterState};
use flip_runtime::environment::HostSockets;
use flip_runtime::internal::RestoredNode;
use flip_runtime::net::lookup::resolve_host;
use flip_runtime::net::stream::listen_freebind;
use tokio::net::TcpListener;

use super::event_loop::{EventLoop, EventLoopSetup};
use super::handle::{self, Handle, LoopInbox};
use super::program_state::ProgramState;
use super::registry::Registry;
use super::systems::Systems;
use super::{Error, Flip, Program};
use crate::check::{Checks, Scripts};
use crate::linux::mark::HostMark;
use crate::lua::{Engine, LuaChecks};
use crate::net::udp::{UdpPort, bind_local, first_local_address, is_local_address};
use crate::net::witness::Witness;

/// The parts from which a node is built.
pub struct Builder {
    config: Arc<Config>,
    registry: Registry,
    mark: Arc<HostMark>,
    engine: Option<Arc<Engine>>,
    checks: Option<Arc<dyn Scripts>>,
    program: Box<dyn Program>,
    state: ProgramState,
    /// The state from a state dir, which takes the place of `state`.
    restored: Option<RestoredNode>,
    retained_privileges: Option<PrivilegePlan>,
    /// The config's text, split into the part for the cluster and the part for this server.
    /// [`Builder::editable`] makes the first catalog of them.
    pub(super) parsed_config: Option<(catalog::FileLayer, LocalSettings)>,
    ports: Option<(UdpPort, TcpListener)>,
    handle: Handle,
    inbox: LoopInbox,
}

impl Builder {
    pub(super) fn new(config: Arc<Config>) -> Self {
        let (handle, inbox) = handle::channel(Arc::clone(&config));
        Self {
            mark: Arc::new(HostMark::new(config.position_on_host(), None)),
            config,
            registry: Registry::default(),
            engine: None,
            checks: None,
            program: Box::new(()),
            state: ProgramState::default(),
            restored: None,
            retained_privileges: None,
            parsed_config: None,
            ports: None,
            handle,
            inbox,
        }
    }

    /// Sets the systems that the config may name; the default is the native ones
    /// ([`Registry::default`]).
    #[must_use]
    pub fn registry(mut self, registry: Registry) -> Self {
        self.registry = registry;
        self
    }

    /// Keeps the mark of the node's addresses in this folder. Call it before `scripts`.
    #[doc(hidden)]
    #[must_use]
    pub fn server_dir(mut self, dir: &std::path::Path) -> Self {
        self.mark = Arc::new(HostMark::new(self.config.position_on_host(), Some(dir)));
        self
    }

    /// Runs these scripts where the config names them: as hooks, after plans, and as health checks.
    /// [`Engine::replace`] can replace them later, even if there are none yet.
    ///
    /// # Errors
    /// When their threads cannot be started.
    #[cfg(feature = "lua")]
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
    #[must_use]
    pub const fn engine(&self) -> Option<&Arc<Engine>> {
        self.engine.as_ref()
    }

    /// Sets the runner of health checks of type `lua`, instead of the scripts of
    /// [`Builder::scripts`].
    #[must_use]
    pub fn checks(mut self, scripts: Arc<dyn Scripts>) -> Self {
        self.checks = Some(scripts);
        self
    }

    /// Sets the services that the embedding program provides to the node.
    #[must_use]
    pub fn program(mut self, program: impl Program + 'static) -> Self {
        self.program = Box::new(program);
        self
    }

    /// Sets the generation of this run, which must be larger than those of all earlier runs; the
    /// default is [`generation`](flip_runtime::clock::generation).
    #[must_use]
    pub const fn generation(mut self, generation: u64) -> Self {
        self.state.generation = Some(generation);
        self
    }

    /// Sets the duration that was last passed to [`Program::store_lease`] before the restart.
    #[must_use]
    pub const fn longest_lease(mut self, lease: Option<Duration>) -> Self {
        self.state.longest_lease = lease;
        self
    }

    /// Sets the value that was last passed to [`Program::store_voter_state`].
    ///
    /// Without this call, a node with a catalog counts as a voter that has no disk.
    #[must_use]
    pub fn voter_state(mut self, stored: StoredVoterState) -> Self {
        self.state.voter_state = Some(stored);
        self
    }

    /// Sets whether an earlier run may have left commands that still run: whether it called
    /// [`Program::commands_run`] since the machine was started.
    #[must_use]
    pub const fn commands_left(mut self, left: bool) -> Self {
        self.state.commands_left = left;
        self
    }

    /// Sets the privileges that this program kept when it gave up the others. The node then refuses
    /// edits that need more.
    #[must_use]
    pub fn kept(mut self, privileges: Option<PrivilegePlan>) -> Self {
        self.retained_privileges = privileges;
        self
    }

    /// Sets the drained servers and the unclean items, as they were last passed to
    /// [`Program::store_marks`] before the restart.
    #[must_use]
    pub fn marks(mut self, marks: Option<StoredFlags>) -> Self {
        self.state.flags = marks;
        self
    }

    /// Sets the keys that were last passed to [`Program::store_keys`] before the restart.
    #[must_use]
    pub fn keys(mut self, keys: Option<StoredKeys>) -> Self {
        self.state.keys = keys;
        self
    }

    /// Sets the catalog of the cluster, and the part of this server's own file that concerns it
    /// alone. With both, the cluster can be changed while it runs. The config must be the one that
    /// results from them ([`flip_core::catalog::load_at_start`]).
    #[must_use]
    pub fn catalog(mut self, catalog: Catalog, local: LocalSettings) -> Self {
        self.state.catalog = Some((catalog, local));
        self
    }

    /// Starts from a state dir, and stores the state there instead of passing it to the
    /// [`Program`].
    #[doc(hidden)]
    #[must_use]
    pub fn restored(mut self, node: RestoredNode) -> Self {
        self.restored = Some(node);
        self
    }

    /// Lets the cluster be changed while it runs, for instance by [`Handle::add_item`]. All nodes
    /// of the cluster have to be built like this. A change lasts only while a majority of their
    /// processes keeps running: to make it durable, use [`Program::store_catalog`] and
    /// [`Builder::catalog`] instead.
    ///
    /// # Errors
    /// If the config was not read by [`Flip::node`], [`Flip::from_text`] or [`Flip::from_file`].
    pub fn editable(mut self) -> Result<Self, Error> {
        let Some((file, local)) = self.parsed_config.take() else {
            let why = "an editable node must be built from a config file or config text";
            return Err(Error::File(why.to_owned()));
        };

        let startup =
            catalog::load_at_start(&file, &local, None).map_err(|why| Error::File(why.to_string()))?;
        self.set_config(startup.config);
        Ok(self.catalog(startup.catalog, local))
    }

    /// Returns a handle to query and control the node. Scripts that are started before the node
    /// need it.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Replaces the config, also for the handles that exist already.
    fn set_config(&mut self, config: Config) {
        self.config = Arc::new(config);
        self.inbox.set_config(&self.config);
    }

    /// Resolves the host name of this node's own server, if the config has one instead of an
    /// address.
    async fn resolve_own_address(&mut self) -> Result<(), Error> {
        if self.config.my().is_resolved() {
            return Ok(());
        }
        let Some(host) = self.config.my().host.clone() else { return Ok(()) };

        let addresses = resolve_host(&host.name).await.unwrap_or_default();
        let Some(local) = addresses.into_iter().find(|ip| is_routable(ip) && is_local_address(*ip)) else {
            let why = "does not resolve to a local address that is reachable from other servers";
            return Err(Error::File(format!("{} {why}", host.name)));
        };

        let mut config = Config::clone(&self.config);
        ResolvedHosts::in_config(&config).at(local).apply(&mut config);
        self.set_config(config);
        Ok(())
    }

    /// Binds the node's ports. [`Builder::start`] does so if this was not called before.
    ///
    /// # Errors
    /// When the address is in use or does not belong to this machine.
    pub async fn bind(mut self) -> Result<Self, Error> {
        if self.ports.is_some() {
            return Ok(self);
        }

        self.resolve_own_address().await?;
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

    /// Starts the node and lets it run in the background; the caller controls and stops it by the
    /// handle. Must be called within a tokio runtime, like [`Builder::start`]. If the node cannot
    /// continue, the reason goes to the log.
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

    /// Opens the systems and creates the node. Must be called within a tokio runtime, of either
    /// flavour, with its clock and its reactor enabled; the node runs on the same one.
    ///
    /// # Errors
    /// When a port is in use, a system cannot work here, or the kernel refuses something else.
    ///
    /// # Panics
    /// When [`Builder::generation`] was zero, which is reserved for "never seen".
    pub async fn start(self) -> Result<Flip, Error> {
        self.bind().await?.open()
    }

    /// Opens the systems of a bound node. The caller's crate would compile an `async fn` again.
    fn open(self) -> Result<Flip, Error> {
        let Self { config, mut registry, checks: mut check_scripts, program, ports, handle, inbox, .. } =
            self;

        registry.mark = Some(self.mark);
        let script_rules = self.engine.as_ref().map(|engine| engine.rules());
        if let Some(engine) = self.engine {
            if check_scripts.is_none() {
                check_scripts = Some(Arc::new(LuaChecks::new(Arc::clone(&engine), Arc::clone(&config))));
            }
            registry.scripts(engine);
        }

        let Some((port, listener)) = ports else { unreachable!("bind() has bound them") };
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

        let mut node = match self.restored {
            Some(restored) => restored,
            None => RestoredNode { setup: self.state.into_setup(&config, program.is_global())?, store: None },
        };
        node.setup.host.retained_privileges = self.retained_privileges;
        node.setup.host.scripts = script_rules;
        node.setup.host.inspects_host = true;

        let sockets = HostSockets::new(port, listener)
            .map_err(|source| Error::Kernel { doing: "create a timer", source })?;
        let setup = EventLoopSetup { config, registry, systems, witness, checks, program, inbox };
        Ok(Flip { event_loop: EventLoop::new(setup), node, sockets, handle })
    }
}

//! Takes a server from its start to a node that can run. flip-core's [`Lifecycle`] decides, and
//! this file does the I/O. The daemon and the library take the same steps:
//!
//! 1. `StartingServer::load` reads what the state dir knows of the cluster, above all the catalog.
//! 2. `enter` gets the server into its cluster. A known server resumes. Any other server joins
//!    through the seeds in its file, or bootstraps a new cluster with them.
//! 3. The caller gets the config to start with from `Server::startup`.
//! 4. `restore` reads the rest of the state, and returns the setup for a node and its `Driver`.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::catalog::{Catalog, LocalSettings, StartupState};
use flip_core::internal::{
    JoinError, Lifecycle, LifecycleInput, LifecycleOutput, NodeRun, NodeSetup, Server, ServerFile,
    StoredMembership, StoredNodeState, WaitReason,
};
use tokio::time::timeout;

use crate::environment::{Environment, Sockets};
use crate::join::tasks::JoinTasks;
use crate::join::{random, resolve, vote_not_stored};
use crate::net::udp::{RECV_BUFFER_SIZE, UdpEvent};
use crate::state::store::StateStore;
use crate::state::{BOOTSTRAP_FILE, StateDir};

/// How long a start waits for the names of the seeds. A member also knows its peers from the
/// catalog.
const SEED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The steps in which the daemon and the library differ while a server gets into its cluster.
pub trait LifecycleHost {
    /// Returns whether the server can listen at an address.
    fn is_local(&self, addr: SocketAddr) -> bool;

    /// Returns the server's ports. Only a server that may bootstrap needs them.
    ///
    /// # Errors
    /// One line for the operator, if they cannot be bound.
    fn sockets(&mut self) -> Result<&mut dyn Sockets, String>;

    /// Tells the operator why the server waits.
    fn report(&mut self, reason: &WaitReason);
}

/// Why a server has not got into its cluster.
#[derive(Debug)]
pub enum EnterError {
    /// It has given up joining.
    Join(JoinError),
    /// It cannot store the catalog.
    Io(io::Error),
}

fn join_failed(why: String) -> EnterError {
    EnterError::Join(JoinError::Failed(why))
}

/// A server whose node does not run yet, with its state dir if it has one.
pub struct StartingServer {
    server: Server,
    dir: Option<StateDir>,
}

/// The state with which a node and its driver start.
pub struct RestoredNode {
    /// The setup of the node.
    pub setup: NodeSetup,
    /// Where its state goes; none without a state dir.
    pub store: Option<StateStore>,
}

impl StartingServer {
    /// Reads what the state dir knows of the cluster. There may be no log yet, so messages for the
    /// operator go into `notes`.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn load(file: ServerFile, dir: Option<StateDir>, notes: &mut Vec<String>) -> io::Result<Self> {
        let stored = match &dir {
            Some(dir) => dir.load_membership(notes)?,
            None => StoredMembership::default(),
        };
        Ok(Self { server: Server::new(file, stored), dir })
    }

    /// Returns the server's file, and what it knows of its cluster.
    #[must_use]
    pub const fn server(&self) -> &Server {
        &self.server
    }

    /// Starts from this catalog, and stores it, unless the state dir has one.
    ///
    /// # Errors
    /// If it cannot be stored.
    pub fn fill_catalog(&mut self, catalog: &Catalog) -> io::Result<()> {
        if self.server.stored.catalog.is_none() {
            self.dir.iter().try_for_each(|dir| dir.store_catalog(catalog))?;
            self.server.stored.catalog = Some(catalog.clone());
        }
        Ok(())
    }

    /// Lets the server enter only a cluster that exists.
    pub const fn forbid_new_cluster(&mut self) {
        self.server.may_begin = false;
    }

    /// Resumes, joins or bootstraps, and returns when the node can start.
    ///
    /// # Errors
    /// If the server is refused for good, has not joined within `join_timeout`, or cannot store the
    /// result.
    pub async fn enter(
        &mut self,
        env: &dyn Environment,
        host: &mut impl LifecycleHost,
        join_timeout: Option<Duration>,
    ) -> Result<(), EnterError> {
        // This seeds a random number generator, and has nothing to do with the server's seeds.
        let seed = random(env).map_err(join_failed)?;
        let mut lifecycle = Lifecycle::new(self.server.clone(), join_timeout, seed, env.now());
        let mut tasks = JoinTasks::new(env);
        // Before a bootstrap, the server listens for datagrams: the members of an existing cluster
        // send one to each seed that is not up. Only the sender's address matters.
        let mut awaits_datagram = false;

        loop {
            let sockets = if awaits_datagram { Some(host.sockets().map_err(join_failed)?) } else { None };
            let input = tokio::select! {
                // A flood of datagrams must not hold up the rest.
                biased;
                input = tasks.next_input(lifecycle.poll_timeout()) => input,
                from = next_sender(sockets) => {
                    awaits_datagram = false;
                    LifecycleInput::Datagram { from }
                }
            };
            lifecycle.handle(input, env.now(), &|addr| host.is_local(addr));

            while let Some(output) = lifecycle.poll_output() {
                match output {
                    LifecycleOutput::Resolve { id, seeds } => tasks.resolve(id, seeds),
                    LifecycleOutput::Exchange { id, to, data } => tasks.exchange(id, to, data),
                    LifecycleOutput::Reply { data } => tasks.reply(data),
                    LifecycleOutput::ReceiveDatagram => awaits_datagram = true,
                    LifecycleOutput::AcceptConnections => {
                        let sockets = host.sockets().map_err(join_failed)?;
                        let config = &self.server.file.config;
                        tasks.accept(config, |filter, frames| sockets.serve(filter, frames));
                    }
                    LifecycleOutput::StoreVote(vote) => self.store_vote(&vote)?,
                    LifecycleOutput::StoreCatalog(catalog) => self.store_catalog(&catalog)?,
                    LifecycleOutput::Waiting(reason) => host.report(&reason),
                    LifecycleOutput::Done(result) => {
                        self.server = lifecycle.into_server();
                        return result.map_err(EnterError::Join);
                    }
                }
            }
        }
    }

    /// Stores this server's vote in a bootstrap, where the seeds choose the first voters by Paxos.
    fn store_vote(&self, vote: &[u8]) -> Result<(), EnterError> {
        let Some(dir) = &self.dir else { return Ok(()) };
        dir.write(BOOTSTRAP_FILE, vote).map_err(|error| join_failed(vote_not_stored(&error)))
    }

    fn store_catalog(&self, catalog: &Catalog) -> Result<(), EnterError> {
        let Some(dir) = &self.dir else { return Ok(()) };
        dir.store_catalog(catalog).map_err(EnterError::Io)
    }

    /// Loads the rest of the state, and stores the new generation. `startup` and `local` are those
    /// of [`Server::startup`]. This starts a thread, so a daemon drops its privileges first.
    ///
    /// # Errors
    /// If a file cannot be read, or the kernel has no thread or no random bytes.
    pub async fn restore(
        self,
        env: &dyn Environment,
        startup: StartupState,
        local: LocalSettings,
    ) -> io::Result<RestoredNode> {
        let Self { server, dir } = self;
        let seed_addresses = seed_addresses(env, &server.file).await;
        let entropy = random(env).map_err(io::Error::other)?;

        // A generation without a disk is the wall clock. The disk may have a higher one.
        let wall_clock_ms = env.generation();
        let (stored, generation, store) = match dir {
            Some(dir) => {
                let stored = dir.load_node_state()?;
                let generation = dir.next_generation_at(wall_clock_ms)?;
                let store =
                    StateStore::open(dir, &server.stored, &startup.config, generation, stored.longest_lease)?;
                (stored, generation, Some(store))
            }
            None => (StoredNodeState::EMPTY, wall_clock_ms, None),
        };

        let setup = server.node_setup(NodeRun {
            startup,
            local,
            seed_addresses,
            stored,
            generation,
            wall_clock_ms,
            entropy,
        });
        Ok(RestoredNode { setup, store })
    }
}

/// Returns the addresses of the seeds that resolve in time.
async fn seed_addresses(env: &dyn Environment, file: &ServerFile) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    let lookups = async {
        for seed in &file.seeds {
            addresses.extend(resolve(env, std::slice::from_ref(seed)).await.unwrap_or_default());
        }
    };

    // After a timeout, the addresses that were found until then still count.
    let _ = timeout(SEED_LOOKUP_TIMEOUT, lookups).await;
    addresses
}

/// Waits for a datagram, and returns its sender. Without working sockets it waits for ever.
async fn next_sender(sockets: Option<&mut dyn Sockets>) -> SocketAddr {
    let Some(sockets) = sockets else { return pending().await };
    while sockets.wait(None).await.is_ok() {
        while let Some(event) = sockets.try_recv(&mut [0; RECV_BUFFER_SIZE]) {
            if let UdpEvent::Datagram { from, .. } = event {
                return from;
            }
        }
    }
    pending().await
}

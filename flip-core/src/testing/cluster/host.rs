//! Starts and stops the process of a host. A start from a file takes the life cycle that ships, so
//! it may join or bootstrap first.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::RngExt;

use super::network::Purpose;
use super::{CheckAnswer, Disk, MemberOptions, Pending, TestCluster};
use crate::catalog;
use crate::config::{self, ClusterKey, Config, ConfigOverrides, ConfigSource};
use crate::embedded::{self, MemberSettings};
use crate::interface::{NodeInput, StopReason};
use crate::lifecycle::{Lifecycle, LifecycleInput, LifecycleOutput, NodeRun, Server, ServerFile};
use crate::node::setup::{HostSetup, NodeSetup, Protocol};
use crate::node::{Node, Start};
use crate::rules::lease::must_store_lease;

/// The secret of all members of the library.
const MEMBER_KEY: ClusterKey = ClusterKey([3; 32]);

/// Selects the [`Protocol`] of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TestProtocol {
    Agreement,
    Legacy,
    FixedConfig,
}

pub(crate) struct Host {
    /// The config file of the next start. [`TestProtocol::FixedConfig`] starts from `config`.
    pub(crate) file: String,
    /// The config to which the node's next output refers.
    pub(crate) config: Arc<Config>,
    /// The address that the next start finds on the host.
    pub(crate) ip: IpAddr,
    pub(crate) disk: Disk,
    /// False if all of its lookups fail.
    pub(crate) has_dns: bool,

    /// None on the host of a daemon.
    library: Option<MemberOptions>,
    pub(super) state: HostState,
    /// Where the process listens, in each network.
    pub(super) addrs: Vec<SocketAddr>,
    /// Hosts reach each other if this is equal.
    pub(super) partition: usize,
    /// The inputs that wait for a frozen process.
    pub(super) backlog: Option<Vec<Pending>>,
}

pub(super) enum HostState {
    Off,
    /// It has no process, so its ports are closed.
    Idle,
    Starting {
        lifecycle: Box<Lifecycle>,
        awaits_datagram: bool,
    },
    Running,
}

impl Host {
    pub(super) const fn is_frozen(&self) -> bool {
        self.backlog.is_some()
    }
}

fn read_file(text: &str, library: Option<&MemberOptions>) -> ServerFile {
    let (source, overrides) = (ConfigSource { file: "test", text }, ConfigOverrides::default());
    let (config, entry, seeds) = if config::is_join_config(text) {
        let file = match library {
            Some(_) => config::load_join_config_with_key(&source, &overrides, &MEMBER_KEY),
            None => config::load_join_config(&source, &overrides),
        };
        let file = file.expect("a valid file");
        (file.config, Some(file.entry), file.members)
    } else {
        let file = config::load(&source, &overrides).expect("a valid file");
        (file.config, None, file.members)
    };

    let (layer, mut local) = catalog::open(text, &config, &[]);
    if let Some(library) = library {
        let options = embedded::MemberOptions {
            recover_after: library.recover_after,
            abstains: false,
            has_state_dir: true,
        };
        MemberSettings::mark_as_library(&mut local, options);
    }
    ServerFile { config, layer, local, entry, seeds }
}

/// Starts.
impl TestCluster {
    /// Adds a host for [`TestProtocol::FixedConfig`], which is still off. Returns its index.
    pub(crate) fn add_host(&mut self, config: Config) -> usize {
        self.hosts.push(Host {
            file: String::new(),
            ip: config.my().addr.ip(),
            config: Arc::new(config),
            disk: Disk::default(),
            has_dns: true,
            library: None,
            state: HostState::Off,
            addrs: Vec::new(),
            partition: 0,
            backlog: None,
        });
        self.nodes.0.push(None);
        self.effects.check_answers.push(CheckAnswer::Well);
        self.effects.check_times.push(Vec::new());
        self.effects.messages.push(Vec::new());
        self.hosts.len() - 1
    }

    /// Adds a host at the address of a config file, which is still off. Returns its index.
    pub(crate) fn add_host_with_file(&mut self, file: String, library: Option<MemberOptions>) -> usize {
        let at = self.add_host(read_file(&file, library.as_ref()).config);
        self.hosts[at].file = file;
        self.hosts[at].library = library;
        at
    }

    /// Gives a host another address, and corrects its own file. Its process must not run.
    pub(crate) fn move_host(&mut self, at: usize, ip: &str) {
        let host = &mut self.hosts[at];
        host.file = host.file.replace(&format!("\"{}\"", host.ip), &format!("\"{ip}\""));
        host.ip = ip.parse().expect("an address");
    }

    /// Starts the process of a host from its present file, address and disk, unless it runs.
    pub(crate) fn start(&mut self, at: usize) {
        if !matches!(self.hosts[at].state, HostState::Off | HostState::Idle) {
            return;
        }
        if self.protocol == TestProtocol::FixedConfig {
            self.restore(at);
            return self.handle(at, NodeInput::Timeout);
        }

        self.kill(at);
        let host = &mut self.hosts[at];
        let file = read_file(&host.file, host.library.as_ref());
        host.addrs = vec![SocketAddr::new(host.ip, file.config.my().addr.port())];

        let server = Server::new(file, host.disk.read_membership(host.ip));
        let lifecycle = Box::new(Lifecycle::new(server, None, self.rng.random(), self.now));
        host.state = HostState::Starting { lifecycle, awaits_datagram: false };
        self.handle_lifecycle(at, LifecycleInput::Timeout);
    }

    /// Replaces a node of [`TestProtocol::FixedConfig`] by its next generation, which has had no
    /// input yet.
    pub(crate) fn restore(&mut self, at: usize) {
        self.kill(at);
        let Host { config, disk, .. } = &self.hosts[at];
        let generation = Start::next_generation(disk.generation, 0);
        let setup = NodeSetup {
            config: Arc::new((&**config).into()),
            seed: self.rng.random(),
            generation,
            wall_clock_ms: generation,
            founder_since: None,
            protocol: Protocol::FixedConfig,
            keys: disk.node.keys.clone(),
            flags: disk.node.flags.clone(),
            longest_lease: disk.node.longest_lease,
            host: HostSetup { is_fenced: false, ..HostSetup::in_process() },
            is_federation: false,
        };
        self.install_node(at, setup);
    }

    pub(super) fn handle_lifecycle(&mut self, at: usize, input: LifecycleInput) {
        let Host { state: HostState::Starting { lifecycle, .. }, ip, .. } = &mut self.hosts[at] else {
            return;
        };
        lifecycle.handle(input, self.now, &|addr| addr.ip() == *ip);

        while let HostState::Starting { lifecycle, awaits_datagram } = &mut self.hosts[at].state
            && let Some(output) = lifecycle.next_output()
        {
            match output {
                LifecycleOutput::Resolve { id, seeds } => self.look_up_seeds(at, id, &seeds),
                LifecycleOutput::Exchange { id, to, data } => {
                    self.connect(at, to, Purpose::Exchange(id), data)
                }
                LifecycleOutput::Reply { data } => self.reply = Some(data),
                LifecycleOutput::ReceiveDatagram => *awaits_datagram = true,
                LifecycleOutput::AcceptConnections | LifecycleOutput::Waiting(_) => {}
                LifecycleOutput::StoreVote(vote) => self.hosts[at].disk.membership.vote = vote,
                LifecycleOutput::StoreCatalog(catalog) => self.hosts[at].disk.set_catalog(&catalog),
                LifecycleOutput::Done(result) => {
                    result.expect("the server gets into its cluster");
                    let state = std::mem::replace(&mut self.hosts[at].state, HostState::Idle);
                    let HostState::Starting { lifecycle, .. } = state else { unreachable!() };
                    self.start_node(at, &lifecycle.into_server());
                }
            }
        }
    }

    fn start_node(&mut self, at: usize, server: &Server) {
        let host = &self.hosts[at];
        let mut local = server.file.local.clone();
        let startup = server.startup(&mut local, &|addr| addr.ip() == host.ip).expect("a valid config");
        let wall_clock_ms = self.now.as_nanos() / 1_000_000;
        let mut setup = server.node_setup(NodeRun {
            startup,
            local,
            seed_addresses: self.resolve_seeds(at, &server.file.seeds),
            stored: host.disk.node.clone(),
            generation: Start::next_generation(host.disk.generation, wall_clock_ms),
            wall_clock_ms,
            entropy: self.rng.random(),
        });

        if host.library.is_none() {
            setup.host.is_fenced = false;
            setup.host.retained_privileges = Some(setup.config.privilege_plan());
        }
        setup.protocol = match (self.protocol, setup.protocol) {
            (TestProtocol::Legacy, Protocol::Agreement { catalog, local, .. }) => {
                Protocol::Legacy { catalog, local }
            }
            (_, shipped) => shipped,
        };

        self.install_node(at, setup);
        self.handle(at, NodeInput::Timeout);
    }

    /// Stores what a driver stores at each start, and makes the node.
    fn install_node(&mut self, at: usize, mut setup: NodeSetup) {
        let host = &mut self.hosts[at];
        setup.host.inspects_host = matches!(&setup.protocol, Protocol::Agreement { local, .. } | Protocol::Legacy { local, .. } if local.library.is_none());
        let own = setup.config.my();
        host.disk.generation = Some(setup.generation);
        host.disk.membership.address = Some(own.addr);
        if must_store_lease(host.disk.node.longest_lease, &setup.config) {
            host.disk.node.longest_lease = Some(setup.config.lease);
        }

        host.addrs = std::iter::once(own.addr).chain(own.more.iter().copied()).collect();
        host.config = Arc::new(setup.config.to_config());
        host.state = HostState::Running;
        self.nodes.0[at] = Some(Node::restore(setup, self.now));
    }
}

/// Stops and pauses.
impl TestCluster {
    /// Asks a node to leave, and waits until it has.
    pub(crate) fn stop(&mut self, at: usize) {
        self.feed(at, NodeInput::Leave);
        self.run_until(|cluster| !cluster.is_running(at));
    }

    /// Ends a process at once. Its host stays up, and reports its ports as closed.
    pub(crate) fn kill(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        if let Some(members) = self.nodes.0[at].take().and_then(|node| node.addresses())
            && matches!(host.state, HostState::Running)
        {
            host.disk.membership.members = members;
        }

        host.state = HostState::Idle;
        host.backlog = None;
        self.pending.retain(|(_, host, _)| *host != at);
        self.effects.release_all(at, self.now);
    }

    /// Cuts the power of a host. A part of what it was appending may be on its disk.
    pub(crate) fn power_off(&mut self, at: usize) {
        self.tear_write(at);
        self.kill(at);
        self.hosts[at].state = HostState::Off;
    }

    pub(super) fn on_stopped(&mut self, at: usize, reason: StopReason) {
        self.stops.push((at, reason));
        self.hosts[at].state = HostState::Idle;
    }

    /// Pauses a process. Datagrams wait in its socket.
    pub(crate) fn freeze(&mut self, at: usize) {
        self.hosts[at].backlog.get_or_insert_default();
    }

    /// Continues as a driver does after a pause: first with the timers that are due, then with the
    /// inputs that waited.
    pub(crate) fn thaw(&mut self, at: usize) {
        let backlog = self.hosts[at].backlog.take().unwrap_or_default();
        self.feed(at, NodeInput::Timeout);
        for pending in backlog {
            self.deliver(at, pending);
            self.settle();
        }
    }

    /// Suspends a whole host, which then neither runs nor receives.
    pub(crate) fn suspend(&mut self, at: usize) {
        self.freeze(at);
        self.cut_off(&[at]);
    }

    /// Ends [`Self::suspend`]. The node finds out only by its clock.
    pub(crate) fn resume(&mut self, at: usize) {
        self.reconnect(at);
        self.thaw(at);
    }
}

//! Clusters to begin with. Their servers are named a, b, c and so on. Those that start from a file
//! have the addresses from 10.0.0.1 on.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::json;

use super::TestCluster;
use crate::config::{Config, DEFAULT_PORT};
use crate::embedded::{MemberSettings, MemberTiming};
use crate::sim::SimProtocol;
use crate::sim::fleet::files::LEADER;
use crate::sim::fleet::program::{Program, Role};
use crate::sim::fleet::startup::read_file;

const LAN_PACE: RangeInclusive<Duration> = Duration::from_micros(200)..=Duration::from_millis(3);

/// The name of [`MemberOptions::by_dns`].
const SERVICE_NAME: &str = "members.test";

pub(crate) fn host_ip(at: usize) -> IpAddr {
    [10, 0, 0, u8::try_from(at + 1).expect("few hosts")].into()
}

fn host_id(at: usize) -> String {
    ('a'..='z').nth(at).expect("few hosts").to_string()
}

/// Returns the file of the daemon `id` among `servers`, one letter each. `items` is the inside of
/// the JSON list of the system `job`.
pub(crate) fn daemon_file(servers: &str, id: &str, version: u64, items: &str) -> String {
    let entry = |id: char| {
        let at = ('a'..id).count();
        format!(r#""{id}": {{"ip": "{}", "systems": ["job"]}}"#, host_ip(at))
    };
    let servers: Vec<_> = servers.chars().map(entry).collect();
    format!(
        r#"{{"id": "{id}", "version": {version}, "profile": "fast", "servers": {{{}}},
        "cluster": {{"system": {{"job": {{"alive": "memory_up", "down": "memory_down", "data": [{items}]}}}}}}}}"#,
        servers.join(", ")
    )
}

/// Returns the first version of [`daemon_file`] for each of the servers.
pub(crate) fn daemon_files(servers: &str, items: &str) -> Vec<String> {
    servers.chars().map(|id| daemon_file(servers, &id.to_string(), 1, items)).collect()
}

/// The settings of a member of the library.
#[derive(Clone)]
pub(crate) struct MemberOptions {
    pub(crate) seeds: Vec<String>,
    /// How many members bootstrap a cluster.
    pub(crate) expect: usize,
    pub(crate) timing: MemberTiming,
    pub(crate) recover_after: Option<Duration>,
}

impl MemberOptions {
    /// The seeds are the addresses of the first `expect` hosts.
    pub(crate) fn by_address(expect: usize) -> Self {
        Self { seeds: (0..expect).map(|at| host_ip(at).to_string()).collect(), ..Self::by_dns(expect) }
    }

    /// The seeds are those of [`TestCluster::list_in_dns`].
    pub(crate) fn by_dns(expect: usize) -> Self {
        Self {
            seeds: vec![SERVICE_NAME.to_owned()],
            expect,
            timing: MemberTiming::DEFAULT,
            recover_after: None,
        }
    }
}

/// Daemons.
impl TestCluster {
    /// Starts a daemon for each letter. They have the items x and y, which need no lease.
    pub(crate) fn daemons(seed: u64, servers: &str) -> Self {
        Self::from_files(seed, daemon_files(servers, r#""x", "y""#))
    }

    /// Starts a daemon for each file.
    pub(crate) fn from_files(seed: u64, files: Vec<String>) -> Self {
        Self::with_protocol(seed, SimProtocol::Agreement, files)
    }

    pub(crate) fn with_protocol(seed: u64, protocol: SimProtocol, files: Vec<String>) -> Self {
        let mut cluster = Self::empty(seed, protocol);
        cluster.pace = Some(LAN_PACE);
        for file in files {
            cluster.add_daemon(file);
        }
        cluster
    }

    /// Adds a host, and starts its daemon. Returns its index.
    pub(crate) fn add_daemon(&mut self, file: String) -> usize {
        let at = self.add_host_with_file(file);
        self.start(at);
        at
    }

    /// Adds a daemon that joins through another one, and waits until its node runs.
    pub(crate) fn add_joiner(&mut self, via: usize) -> usize {
        let at = self.hosts.len();
        let file =
            json!({"id": host_id(at), "bind": host_ip(at), "systems": ["job"], "join": [self.addr(via)]});
        self.add_daemon(file.to_string());
        self.run_until(|cluster| cluster.is_running(at));
        at
    }
}

/// Members of the library.
impl TestCluster {
    /// Bootstraps a cluster of `options.expect` members, and waits until one holds the singleton.
    pub(crate) fn members(seed: u64, options: &MemberOptions) -> Self {
        let mut cluster = Self::from_files(seed, Vec::new());
        let founders = Vec::from_iter(0..options.expect);
        cluster.list_in_dns(&founders);
        for _ in &founders {
            cluster.add_member(options);
        }

        founders.into_iter().for_each(|at| cluster.wait_for_declaration(at));
        cluster.run_until(|cluster| cluster.settled_set().is_some() && cluster.holders_of(LEADER).len() == 1);
        cluster
    }

    /// Adds a host whose member begins to join or to bootstrap. Returns its index.
    pub(crate) fn add_member(&mut self, options: &MemberOptions) -> usize {
        let at = self.hosts.len();
        let settings = MemberSettings {
            priority: None,
            id: &host_id(at),
            cluster: "test",
            addr: SocketAddr::new(host_ip(at), DEFAULT_PORT),
            seeds: &options.seeds,
            expect: options.expect,
            timing: options.timing,
        };
        let file = settings.config_text();
        self.add_machine(&read_file(&file).config, file);

        let mut program = Program::new(Role::Worker, 0, &[], options.recover_after);
        program.systems.truncate(1);
        self.machines[at].program = Some(program);
        self.start(at);
        at
    }

    /// Waits until a member has a quorum, and has declared its singleton `leader`.
    pub(crate) fn wait_for_declaration(&mut self, at: usize) {
        self.run_until(|cluster| cluster.voter_set(at).is_some() && cluster.machines[at].passes_probe());
    }

    /// Makes the name of [`MemberOptions::by_dns`] resolve to these hosts. They need not exist.
    pub(crate) fn list_in_dns(&mut self, hosts: &[usize]) {
        let ip = |at: &usize| self.machines.get(*at).map_or(host_ip(*at), |machine| machine.addr.ip());
        let ips = hosts.iter().map(ip).collect();
        self.dns.names.insert(SERVICE_NAME.to_owned(), ips);
    }
}

/// Nodes without a catalog, between which nothing takes time.
impl TestCluster {
    /// Starts a node for each config, all at once.
    pub(crate) fn from_configs(configs: impl IntoIterator<Item = Config>) -> Self {
        let mut cluster = Self::empty(0, SimProtocol::FixedConfig);
        for config in configs {
            cluster.add_node(config);
        }
        cluster.settle();
        cluster
    }

    /// Adds a host, and starts its node. Returns its index.
    pub(crate) fn add_node(&mut self, config: Config) -> usize {
        let at = self.add_host(config);
        self.start(at);
        at
    }
}

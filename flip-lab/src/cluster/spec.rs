//! The description of a cluster, and the config that is made from it.

use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::IsolationPolicy;
use serde_json::{Map, Value, json};

use super::name;
use crate::lab::{INTERFACE, Who, host_ip, vip, vip6};

/// The port of every daemon of a lab.
pub const PORT: u16 = 2200;
/// The passphrase of every lab. Deriving the key from it takes some milliseconds per start.
const KEY: &str = "secret lab key that guards nothing at all";

/// The cluster to build.
#[derive(Clone, Debug)]
pub struct ClusterSpec {
    /// The number of servers that hold addresses: `h0`, `h1` and so on.
    pub hosts: usize,
    /// The number of servers after these that only vote.
    pub arbiters: usize,
    /// The number of virtual IPv4 addresses, from `vip(0)` on.
    pub vips: usize,
    /// True for as many virtual IPv6 addresses, from `vip6(0)` on.
    pub ip6: bool,
    /// The config's `profile`.
    pub profile: String,
    /// The policy of servers that see no quorum; none means the default.
    pub isolated: Option<IsolationPolicy>,
    /// The config's `lease`, for addresses with `IsolationPolicy::Drop`; none means the default.
    pub lease: Option<Duration>,
    /// `on_daemon_death`, as an expiry; none means the default.
    pub orphan: Option<Duration>,
    /// More keys of the config. They replace those that are made from the fields above.
    pub extra: Map<String, Value>,
    /// More arguments for every daemon.
    pub args: Vec<String>,
}

impl ClusterSpec {
    /// Describes a cluster of servers that share IPv4 addresses.
    #[must_use]
    pub fn new(hosts: usize, vips: usize, profile: &str) -> Self {
        Self {
            hosts,
            arbiters: 0,
            vips,
            ip6: false,
            profile: profile.to_owned(),
            isolated: None,
            lease: None,
            orphan: None,
            extra: Map::new(),
            args: Vec::new(),
        }
    }

    /// Returns the virtual addresses, in the order of the config.
    #[must_use]
    pub fn addresses(&self) -> Vec<IpAddr> {
        let six = if self.ip6 { self.vips } else { 0 };
        (0..self.vips).map(vip).chain((0..six).map(vip6)).collect()
    }

    /// Returns the config, which is the same for all servers.
    #[must_use]
    pub fn config(&self) -> Value {
        let mut servers = Map::new();
        for n in 0..self.hosts + self.arbiters {
            let mut server = json!({ "ip": host_ip(Who::Host(n)), "port": PORT });
            if n < self.hosts {
                server["systems"] = json!(["ip"]);
            }
            servers.insert(name(n), server);
        }
        let mut config = json!({
            "profile": self.profile,
            "key": KEY,
            "servers": servers,
            "cluster": { "system": { "ip": {
                "alive": "ip_up",
                "down": "ip_down",
                "type": "shard",
                "config": { "interface": INTERFACE },
                "data": self.addresses(),
            }}},
        });
        let system = &mut config["cluster"]["system"]["ip"];
        if let Some(isolated) = self.isolated {
            let word =
                IsolationPolicy::NAMES.iter().find(|(_, each)| *each == isolated).map(|(word, _)| *word);
            system["isolated"] = json!(word);
        }
        if let Some(orphan) = self.orphan {
            system["on_daemon_death"] = json!(format!("expire:{}", orphan.as_secs()));
        }
        if let Some(lease) = self.lease {
            config["lease"] = json!(lease.as_millis());
        }
        for (key, value) in &self.extra {
            config[key] = value.clone();
        }
        config
    }
}

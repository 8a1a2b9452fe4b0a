//! The cluster of a seed: its servers, its networks and its config file.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use crate::sim::fleet::files::{address_of, name_of};

/// The gateway of the clients' network.
pub(super) const GATEWAY: [u8; 4] = [10, 0, 0, 254];

/// The kinds of items. Each one has a system of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ItemKind {
    /// An address in front of a web server.
    Web,
    /// An address that follows the primary of a database.
    Database,
    /// A service that a script starts, stops and observes.
    Service,
}

impl ItemKind {
    pub(super) const fn system(self) -> &'static str {
        match self {
            Self::Web => "web",
            Self::Database => "db",
            Self::Service => "service",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct PlannedItem {
    pub(super) name: String,
    pub(super) kind: ItemKind,
    pub(super) has_lease: bool,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) servers: usize,
    /// How many of the servers may hold items. They are the first ones, and the others only vote.
    pub(super) workers: usize,
    /// True if the daemons talk through the clients' network, and not through one of their own.
    pub(super) has_one_network: bool,
    pub(super) checks_web_server: bool,
    pub(super) checks_gateway: bool,
    /// True if the web servers also have a check by a program, which passes whenever it can run.
    pub(super) checks_by_program: bool,
    /// True for a pair whose witness is the gateway.
    pub(super) has_witness: bool,
    /// How long the `notify` program of the addresses runs at most; none without one.
    pub(super) notify_time: Option<Duration>,
    pub(super) items: Vec<PlannedItem>,
}

impl Plan {
    pub(super) fn draw(rng: &mut StdRng) -> Self {
        let (servers, workers) = *[(2, 2), (3, 2), (3, 2), (3, 3), (5, 3)].choose(rng).expect("not empty");

        let mut items = Vec::new();
        for number in 0..rng.random_range(1..=3) {
            // Leases need a majority.
            let has_lease = servers > 2 && rng.random_bool(0.2);
            items.push(PlannedItem {
                name: format!("10.0.0.{}", 50 + number),
                kind: ItemKind::Web,
                has_lease,
            });
        }
        if rng.random_bool(0.35) {
            items.push(PlannedItem { name: "10.0.0.60".into(), kind: ItemKind::Database, has_lease: false });
        }
        if rng.random_bool(0.5) {
            items.push(PlannedItem { name: "mail".into(), kind: ItemKind::Service, has_lease: false });
        }

        Self {
            servers,
            workers,
            has_one_network: rng.random_bool(0.6),
            checks_web_server: rng.random_bool(0.8),
            checks_gateway: rng.random_bool(0.4),
            checks_by_program: rng.random_bool(0.3),
            has_witness: servers == 2 && rng.random_bool(0.7),
            // The longest one exceeds its timeout.
            notify_time: [None, None, Some(50), Some(3_000), Some(20_000)]
                .choose(rng)
                .and_then(|millis| millis.map(Duration::from_millis)),
            items,
        }
    }

    /// Returns whether the cluster has `"quorum": 1`, so that each server continues alone.
    pub(super) const fn is_pair(&self) -> bool {
        self.servers == 2
    }

    pub(super) const fn quorum(&self) -> usize {
        if self.is_pair() { 1 } else { self.servers / 2 + 1 }
    }

    pub(super) fn has(&self, kind: ItemKind) -> bool {
        self.items.iter().any(|item| item.kind == kind)
    }

    /// Returns the config file without `id`. It has the defaults, but for the
    /// intervals that the manual's examples set.
    pub(super) fn file(&self) -> Value {
        let mut systems = Map::new();
        for item in &self.items {
            let system = systems.entry(item.kind.system()).or_insert_with(|| self.system(item.kind));
            let key = if item.kind == ItemKind::Service { "name" } else { "ip" };
            let mut entry = json!({ key: item.name });
            if item.has_lease {
                entry["isolated"] = "drop".into();
            }
            system["data"].as_array_mut().expect("each system has a list").push(entry);
        }

        let mut servers = Map::new();
        for at in 0..self.servers {
            let own: Vec<_> = systems.keys().filter(|_| at < self.workers).collect();
            servers.insert(name_of(at), json!({"ip": address_of(at).ip(), "systems": own}));
        }

        let mut file = json!({"servers": servers, "cluster": {"system": systems}});
        if self.is_pair() {
            file["quorum"] = 1.into();
        }
        if self.has_witness {
            file["witness"] = json!({"ping": std::net::Ipv4Addr::from(GATEWAY)});
        }
        file
    }

    fn system(&self, kind: ItemKind) -> Value {
        let mut checks = Vec::new();
        match kind {
            ItemKind::Web => {
                if self.checks_web_server {
                    checks.push(json!({"type": "tcp", "port": 80, "interval": 1000}));
                }
                if self.checks_gateway {
                    let gateway = std::net::Ipv4Addr::from(GATEWAY);
                    checks.push(json!({"type": "ping", "ip": gateway, "interval": 1000}));
                }
                if self.checks_by_program {
                    checks.push(json!({"type": "exec", "command": "/check", "interval": 1000}));
                }
            }
            ItemKind::Database => {
                let url = "http://127.0.0.1:8008/leader";
                checks.push(json!({"type": "http", "url": url, "interval": 1000, "passes_on": "one"}));
            }
            ItemKind::Service => {
                return json!({
                    "alive": "memory_up", "down": "memory_down", "observe_interval": 5000, "data": [],
                });
            }
        }

        let mut system = json!({
            "alive": "ip_up", "down": "ip_down", "config": {"interface": "eth0"},
            "checks": checks, "data": [],
        });
        if self.notify_time.is_some() {
            system["notify"] = "/notify".into();
        }
        system
    }
}

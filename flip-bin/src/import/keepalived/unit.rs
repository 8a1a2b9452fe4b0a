//! A *unit* is the part of one host's keepalived.conf that fails over as a whole: a
//! `vrrp_instance`, or a `vrrp_sync_group` with all its instances. The matching units of all hosts
//! later become one item.

use std::net::IpAddr;

use serde_json::{Map, Value};

use super::address::VirtualAddress;
use super::notify::NotifyScripts;
use super::routing::RoutingBlock;
use super::scripts::TrackScript;
use crate::import::PushUnique;
use crate::import::model::IgnoredSetting;

/// One item as the hosts describe it. Each host appears at most once.
pub type ItemDraft = Vec<HostUnit>;

pub struct HostUnit {
    /// The index in the list of hosts.
    pub host: usize,
    pub unit: VrrpUnit,
}

/// The name and the `virtual_router_id` of a `vrrp_instance`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct InstanceId {
    pub name: String,
    pub router_id: String,
}

/// Addresses and scripts that move as one.
#[derive(Clone, Debug, Default)]
pub struct VrrpUnit {
    pub name: String,
    pub instances: Vec<InstanceId>,
    pub addresses: Vec<VirtualAddress>,
    pub priority: u32,
    /// Whether its state is MASTER.
    pub is_master: bool,
    /// Settings in flip's notation, such as `mac` and `failback`.
    pub keys: Map<String, Value>,
    pub routing: Vec<RoutingBlock>,
    pub notify: NotifyScripts,
    /// Lines for the generated config.
    pub comments: Vec<String>,
    /// Settings that flip ignores and that most files have. They are reported once for all items.
    pub ignored_settings: Vec<IgnoredSetting>,
    pub checks: Vec<TrackScript>,
    /// Addresses of this host itself.
    pub own_ips: Vec<IpAddr>,
    /// Addresses of the other hosts, from `unicast_peer`.
    pub peers: Vec<IpAddr>,
}

impl VrrpUnit {
    /// Adds another unit of the same host, which moves with this one from now on. Where their
    /// settings differ, this unit wins, and a comment records the difference.
    pub fn merge(&mut self, other: Self) {
        let both_have_instances = !self.instances.is_empty() && !other.instances.is_empty();
        for (key, setting) in [("mac", "use_vmac"), ("failback", "nopreempt or preempt_delay")] {
            if both_have_instances && self.keys.contains_key(key) != other.keys.contains_key(key) {
                let with = if self.keys.contains_key(key) { &self.name } else { &other.name };
                self.comments.push(format!(
                    "{setting} was set in {with}; `{key}` now applies to all addresses of this item."
                ));
            }
        }

        self.instances.extend(other.instances);
        self.addresses.extend(other.addresses);
        self.routing.extend(other.routing);
        self.checks.extend_unique(other.checks);
        self.own_ips.extend(other.own_ips);
        self.peers.extend(other.peers);
        self.ignored_settings.extend(other.ignored_settings);
        self.notify.merge(other.notify);
        self.comments.extend(other.comments);

        for (key, value) in other.keys {
            match self.keys.get_mut(&key) {
                None => {
                    self.keys.insert(key, value);
                }
                Some(existing) if *existing != value => {
                    self.comments.push_unique(format!("{}: {key} was {value} for {}", self.name, other.name));
                }
                Some(_) => {}
            }
        }
    }
}

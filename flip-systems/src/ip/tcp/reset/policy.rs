//! Reads from the config what happens to the TCP connections of each address when it moves: they
//! are killed by the former holder, reset by the new holder, or drained.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use flip_core::config::{
    IP_FINISH, IP_KILL_CONNECTIONS, IP_TICKLE, IsolationPolicy, Item, System, read_finish,
};

/// The addresses whose connections need handling.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionPolicy {
    /// Those with `kill_connections`: the holder kills the connections before the address leaves.
    pub(crate) kill: BTreeSet<IpAddr>,
    /// Those with `tickle`: the new holder sends ACKs to the clients of the former one, so that
    /// they notice that their connections are gone.
    pub(crate) tickle: BTreeSet<IpAddr>,
    /// Those with `finish`, and how long their connections may drain.
    pub(crate) finish: BTreeMap<IpAddr, Duration>,
}

/// Returns the addresses of these items, according to the settings of their system.
pub(crate) fn connection_policy(system: &System, items: &[&Item]) -> ConnectionPolicy {
    let kills = is_enabled(system, IP_KILL_CONNECTIONS);
    let tickles = is_enabled(system, IP_TICKLE);
    let finish = system.config.get(IP_FINISH).and_then(read_finish).filter(|finish| !finish.is_zero());

    let mut policy = ConnectionPolicy::default();
    for item in items {
        let Some(ip) = &item.ip else { continue };
        // Draining lets two servers serve an address at once, so it is off for an item that must
        // never be on two servers.
        let may_drain = item.policy.isolated != IsolationPolicy::Drop;

        for address in ip.parts.iter().map(|configured| configured.net.addr()) {
            if kills {
                policy.kill.insert(address);
            }
            if tickles {
                policy.tickle.insert(address);
            }
            if may_drain && let Some(finish) = finish {
                policy.finish.insert(address, finish);
            }
        }
    }
    policy
}

fn is_enabled(system: &System, key: &str) -> bool {
    system.config.get(key).and_then(serde_json::Value::as_bool) == Some(true)
}

impl ConnectionPolicy {
    /// Returns the union of several.
    pub(crate) fn union<'a>(all: impl Iterator<Item = &'a Self>) -> Self {
        let mut union = Self::default();
        for policy in all {
            union.kill.extend(&policy.kill);
            union.tickle.extend(&policy.tickle);
            union.finish.extend(&policy.finish);
        }
        union
    }
}

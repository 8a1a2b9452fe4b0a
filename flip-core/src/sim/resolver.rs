//! Hosts that know each other by host names. While there are faults, some lookups fail, others take
//! long, and a daemon that starts may have lost the last answers.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::plan::SimCase;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::config::{Config, ResolvedHosts};
use crate::interface::NodeInput;

/// The last answers that each host found.
pub(super) struct SimResolver {
    known: Vec<ResolvedHosts>,
    /// True while lookups may fail.
    fail: bool,
    rng: StdRng,
}

impl SimResolver {
    pub(super) fn new(seed: u64, hosts: usize) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ 0x6E61_6D65);
        Self { known: vec![ResolvedHosts::default(); hosts], fail: false, rng }
    }
}

/// Returns the name of a host.
pub(super) fn name(index: usize) -> String {
    format!("n{index}.sim")
}

/// Gives the servers of some cases host names, drawn from a random source of their own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x686F_7374);
    case.plan.names = case.plan.catalog.is_none() && case.plan.servers <= 9 && rng.random_bool(0.1);
}

/// Returns a config in which each server that has a host name has an address instead. What the name
/// resolves to does not matter in a simulated network.
pub(super) fn with_addresses(config: &Config) -> Config {
    let mut config = config.clone();
    if config.hosts().next().is_some() {
        for (at, server) in (0..).zip(config.servers.iter_mut()).filter(|(_, server)| server.host.is_some()) {
            server.host = None;
            server.addr.set_ip(IpAddr::V6(Ipv6Addr::from_bits((0xfd << 120) + at)));
        }
    }
    config
}

impl SimWorld {
    pub(super) const fn set_lookups_fail(&mut self, fail: bool) {
        if let Some(names) = &mut self.names {
            names.fail = fail;
        }
    }

    /// Leaves only those addresses in the config of a daemon that starts which its host knows.
    pub(super) fn forget_names(&mut self, index: usize) {
        let Some(names) = &mut self.names else { return };
        if names.rng.random_bool(0.3) {
            names.known[index] = ResolvedHosts::default();
        }
        let mut config = Config::clone(&self.hosts[index].config);
        let Some(here) = config.servers.get(config.me).map(|me| me.addr.ip()) else { return };
        names.known[index].clone().at(here).apply(&mut config);
        self.hosts[index].config = Arc::new(config);
    }

    /// Begins a lookup for a daemon.
    pub(super) fn look_up(&mut self, index: usize, name: String) {
        let Some(names) = &mut self.names else { return };
        let fails = names.fail && names.rng.random_bool(0.3);
        let longest = if names.fail { 5_000 } else { 50 };
        let at = self.now + Duration::from_millis(names.rng.random_range(1..=longest));

        let found = self.by_addr.iter().find(|(_, host)| self::name(**host) == name);
        let found = found.filter(|_| !fails).map(|(addr, _)| vec![addr.ip()]);
        let mail = QueuedInput::LookedUp { name, result: found.ok_or_else(|| "no answer".to_owned()) };
        self.queue.push(at, WorldEvent::Mail { host: index, run_id: self.hosts[index].run_id, mail });
    }

    pub(super) fn looked_up(&mut self, index: usize, name: String, result: Result<Vec<IpAddr>, String>) {
        if let (Some(names), Ok(found)) = (&mut self.names, &result) {
            names.known[index].set(&name, found.clone());
        }
        self.feed(index, NodeInput::LookedUp { name, result });
    }
}

#[cfg(test)]
mod tests {
    use crate::config::HostName;
    use crate::sim::{draw, run, simulate};
    use crate::testing;

    /// The same promises hold as for servers that know each other's addresses.
    #[test]
    fn clusters_by_name_keep_all_promises() {
        for case in (1..).map(draw).filter(|case| case.plan.names).take(8) {
            let outcome = run(&case, false);
            assert!(outcome.violations.is_empty(), "seed {}: {:?}", case.seed, outcome.violations);
        }
    }
    /// `flip simulate` needs no lookup.
    #[test]
    fn a_config_with_names_is_simulated() {
        let mut config = testing::config("abc", "a");
        config.systems[0].items = testing::items(1);
        for server in config.servers.iter_mut() {
            server.host = Some(HostName { name: "x.net".into(), leads_to: [].into() });
            server.addr = "0.0.0.0:2200".parse().expect("an address");
        }
        let outcome = simulate(&config, "kill", 1).expect("a fault");
        assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    }
}

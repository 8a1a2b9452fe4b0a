//! Hosts that know each other by host names. While there are faults, some lookups fail, others take
//! long, and a daemon that starts may have lost the last answers.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::plan::SimCase;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::config::{Config, ResolvedHosts};
use crate::interface::Input;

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

/// Returns the address of a host.
pub(super) fn address(index: usize) -> IpAddr {
    let third = u8::try_from(index / 250).unwrap_or(0);
    let last = u8::try_from(index % 250 + 1).unwrap_or(1);
    [10, 0, third, last].into()
}

/// Returns the addresses of the names of so many hosts.
pub(super) fn all_hosts(count: usize) -> ResolvedHosts {
    let mut hosts = ResolvedHosts::default();
    for index in 0..count {
        hosts.set(&name(index), vec![address(index)]);
    }
    hosts
}

/// Gives the servers of some cases host names, drawn from a random source of their own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x686F_7374);
    case.plan.names = case.plan.catalog.is_none() && case.plan.servers <= 9 && rng.random_bool(0.1);
}

/// Returns a config in which each host name has resolved. To what does not matter in a simulated
/// network.
pub(super) fn with_addresses(config: &Config) -> Config {
    let first_literal = config.servers.iter().find(|server| server.host.is_none());
    let is_v6 = first_literal.is_some_and(|server| server.addr.is_ipv6());

    // These ranges are reserved for benchmarks (RFC 2544, RFC 5180).
    let nth_address = |n: u16| match is_v6 {
        true => IpAddr::V6(Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, n)),
        false => IpAddr::V4(Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + u32::from(n))),
    };
    let mut hosts = ResolvedHosts::default();
    for (n, (_, host)) in (1..).zip(config.hosts()) {
        hosts.set(&host.name, vec![nth_address(n)]);
    }

    let mut config = config.clone();
    hosts.apply(&mut config);
    config
}

impl SimWorld {
    pub(super) const fn set_lookups_fail(&mut self, fail: bool) {
        if let Some(names) = &mut self.names {
            names.fail = fail;
        }
    }

    /// Returns the addresses of host names that a daemon finds on its disk when it starts.
    pub(super) fn stored_hosts(&mut self, index: usize) -> ResolvedHosts {
        let host = &self.hosts[index];
        let Some(names) = &mut self.names else { return ResolvedHosts::in_config(&host.config) };

        if names.rng.random_bool(0.3) {
            names.known[index] = ResolvedHosts::default();
        }
        names.known[index].clone().at(host.addr.ip())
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
        self.feed(index, Input::LookedUp { name, result });
    }
}

#[cfg(test)]
mod tests {
    use crate::config::HostName;
    use crate::sim::simulate;
    use crate::testing;

    /// `flip simulate` needs no lookup.
    #[test]
    fn a_config_with_names_is_simulated() {
        let mut config = testing::config("abc", "a");
        config.systems[0].items = testing::items(1);
        for server in config.servers.iter_mut() {
            server.host = Some(HostName { name: format!("{}.net", server.id).into(), leads_to: [].into() });
            server.addr = "0.0.0.0:2200".parse().expect("an address");
        }
        let outcome = simulate(&config, "kill", 1).expect("a fault");
        assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    }
}

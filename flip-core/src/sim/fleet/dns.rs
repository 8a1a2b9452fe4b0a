//! The DNS. One name has all machines that are switched on, as a headless Service of Kubernetes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use rand::seq::SliceRandom;

use super::{Fleet, RunEvent};
use crate::base::time::Time;
use crate::config::SeedAddress;

/// The name, for the `join` of a config.
pub(in crate::sim) const SERVICE_NAME: &str = "members.sim";

#[derive(Default)]
pub(crate) struct Dns {
    /// The other names.
    pub(crate) names: BTreeMap<String, Vec<IpAddr>>,
    /// How long after its start a machine is listed.
    pub(in crate::sim) add_delay: Duration,
    /// How long after its end a machine is still listed.
    pub(in crate::sim) remove_delay: Duration,
    /// The last time in which the name had no address at all.
    pub(in crate::sim) empty: Range<Time>,
    records: Vec<DnsRecord>,
}

struct DnsRecord {
    addr: SocketAddr,
    from: Time,
    until: Option<Time>,
}

impl Dns {
    pub(in crate::sim) fn add(&mut self, addr: SocketAddr, now: Time) {
        if !self.records.iter().any(|record| record.addr == addr && record.until.is_none()) {
            self.records.push(DnsRecord { addr, from: now + self.add_delay, until: None });
        }
    }

    pub(in crate::sim) fn remove(&mut self, addr: SocketAddr, now: Time) {
        for record in self.records.iter_mut().filter(|record| record.addr == addr) {
            record.until.get_or_insert(now + self.remove_delay);
        }
    }

    /// Goes on listing an address, as for a pod on a dead node that nobody has deleted.
    pub(in crate::sim) fn cancel_removal(&mut self, addr: SocketAddr) {
        if let Some(record) = self.records.iter_mut().rfind(|record| record.addr == addr) {
            record.until = None;
        }
    }

    pub(in crate::sim) fn addresses(&self, now: Time) -> BTreeSet<SocketAddr> {
        let is_listed = |record: &&DnsRecord| {
            self.empty.end <= now && record.from <= now && record.until.is_none_or(|until| now < until)
        };
        self.records.iter().filter(is_listed).map(|record| record.addr).collect()
    }
}

impl Fleet {
    /// Begins a lookup for a node.
    pub(super) fn look_up(&mut self, at: usize, name: String) {
        let found = self.resolve(&[SeedAddress { host: name.clone(), port: 0 }]);
        let result = found.map(|addresses| addresses.iter().map(SocketAddr::ip).collect());

        let delay = self.latency();
        self.schedule_in_run(at, delay, RunEvent::LookedUp { name, result });
    }

    /// Returns the addresses of the seeds. It is an error only if there is none.
    pub(super) fn resolve(&mut self, seeds: &[SeedAddress]) -> Result<Vec<SocketAddr>, String> {
        let mut all = Vec::new();
        for SeedAddress { host, port } in seeds {
            if let Ok(ip) = host.parse() {
                all.push(SocketAddr::new(ip, *port));
                continue;
            }
            if host != SERVICE_NAME {
                all.extend(
                    self.dns.names.get(host).into_iter().flatten().map(|ip| SocketAddr::new(*ip, *port)),
                );
                continue;
            }

            // Name servers rotate their answers.
            let mut listed = Vec::from_iter(self.dns.addresses(self.now));
            listed.shuffle(&mut self.rng);
            all.extend(listed);
        }

        if all.is_empty() { Err("Name or service not known".to_owned()) } else { Ok(all) }
    }
}

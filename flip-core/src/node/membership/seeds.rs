//! Keeps in touch with the seeds (addresses or DNS names) for the whole life of a node. The timer
//! `NodeTimer::Seeds` does two things:
//!
//! - It resolves the names again, because members that have all restarted may be at new addresses.
//! - It sends a *beacon*, an empty datagram, to each seed that is not up. A seed that returns
//!   without its state then joins, and does not bootstrap a second cluster (`lifecycle::listener`).
//!
//! Only the *greeters* do this, so that the cost does not grow with the cluster. They are the first
//! three servers of the config that are up. Any other member sends no beacons, and resolves the
//! names only while it has no quorum or `is_needed_for_recovery` is set.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use rand::seq::IteratorRandom;

use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::SeedAddress;
use crate::interface::Output;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;

/// The pause between two lookups of a name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// How many addresses get a beacon at once.
const MAX_BEACONS: usize = 16;

/// The seeds of this server's own file.
#[derive(Debug, Default)]
pub(crate) struct SeedDiscovery {
    seeds: Vec<SeedAddress>,
    /// True if the seeds may bootstrap a cluster. Only then do they need beacons.
    may_bootstrap: bool,
    lookups: SortedMap<String, SeedLookup>,
    /// True while too few voters answer, in a member that may go on without them once DNS no longer
    /// lists them (`recover_after`). `node::discovery::gate` sets it.
    pub(crate) is_needed_for_recovery: bool,
}

#[derive(Debug, Default)]
struct SeedLookup {
    /// The last answer. A failed lookup does not change it.
    addresses: Vec<IpAddr>,
    has_failed: bool,
    answered_at: Time,
    /// When the next lookup begins; none while a lookup is under way.
    due: Option<Time>,
}

impl SeedDiscovery {
    /// Creates the state, and schedules the first lookups for the next timeout, which is due at
    /// once.
    pub(crate) fn start(cx: &mut Ctx, seeds: Vec<SeedAddress>, may_bootstrap: bool) -> Self {
        let names = seeds.iter().map(|seed| &seed.host).filter(|host| host.parse::<IpAddr>().is_err());
        let mut lookups = SortedMap::new();
        for name in names {
            lookups.insert(name.clone(), SeedLookup { due: Some(cx.now), ..SeedLookup::default() });
        }

        if may_bootstrap || !lookups.is_empty() {
            cx.timers.set(NodeTimer::Seeds, cx.now);
        }
        Self { seeds, may_bootstrap, lookups, is_needed_for_recovery: false }
    }

    /// Returns whether the seeds have a DNS name, and the last lookups of all names have succeeded.
    pub(crate) fn is_dns_current(&self) -> bool {
        !self.lookups.is_empty()
            && self.lookups.values().all(|lookup| !lookup.has_failed && !lookup.addresses.is_empty())
    }

    /// Returns whether each name has been resolved at this time or later.
    pub(crate) fn is_resolved_since(&self, since: Time) -> bool {
        self.lookups.values().all(|lookup| lookup.answered_at >= since)
    }

    /// Returns whether each name has been looked up, with or without success.
    pub(crate) fn has_looked_up_all(&self) -> bool {
        self.lookups.values().all(|lookup| lookup.has_failed || !lookup.addresses.is_empty())
    }

    /// Returns the addresses of the seeds in this node's address family, without its own.
    pub(crate) fn other_addresses(&self, cx: &Ctx) -> Vec<SocketAddr> {
        let own = cx.local_addr();
        let mut all = self.addresses();
        all.retain(|addr| addr.is_ipv4() == own.is_ipv4() && *addr != own);
        all
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let mut all = Vec::new();
        for SeedAddress { host, port } in &self.seeds {
            if let Some(lookup) = self.lookups.get(host) {
                all.extend(lookup.addresses.iter().map(|ip| SocketAddr::new(*ip, *port)));
            }
            if let Ok(ip) = host.parse() {
                all.push(SocketAddr::new(ip, *port));
            }
        }
        all
    }

    fn start_due_lookups(&mut self, cx: &mut Ctx) {
        for (name, lookup) in self.lookups.iter_mut() {
            if lookup.due.is_some_and(|due| due <= cx.now) {
                lookup.due = None;
                cx.emit(Output::Lookup { name: name.clone() });
            }
        }
    }

    /// Handles the result of a DNS lookup. Names that belong to no seed are ignored.
    pub(crate) fn on_lookup(&mut self, cx: &mut Ctx, name: &str, result: &Result<Vec<IpAddr>, String>) {
        let Some(lookup) = self.lookups.get_mut(name) else { return };
        lookup.due = Some(cx.now + LOOKUP_INTERVAL);
        lookup.has_failed = result.is_err();

        if let Ok(addresses) = result {
            lookup.addresses.clone_from(addresses);
            lookup.answered_at = cx.now;
            // The channel looks for missing servers at these addresses too.
            cx.channel.addresses.current_seeds = self.addresses();
        }
    }
}

impl Membership {
    /// Starts the lookups that are due, and sends the beacons.
    pub(crate) fn on_seed_timer(&mut self, cx: &mut Ctx) {
        let is_greeter = self.is_greeter(cx);
        let interval = if is_greeter { limits::SEED_BEACON_INTERVAL } else { LOOKUP_INTERVAL / 2 };
        cx.timers.set(NodeTimer::Seeds, cx.now + interval);

        if is_greeter || !self.has_quorum || self.seeds.is_needed_for_recovery {
            self.seeds.start_due_lookups(cx);
        }
        if is_greeter && self.seeds.may_bootstrap {
            self.send_beacons(cx);
        }
    }

    /// Returns the addresses of the seeds at which no member answers.
    pub(crate) fn absent_seeds(&self, cx: &Ctx) -> Vec<SocketAddr> {
        let mut absent = self.seeds.other_addresses(cx);
        absent.retain(|addr| cx.server_at(*addr).is_none_or(|server| !self.is_up_and_responsive(server)));
        absent
    }

    fn send_beacons(&self, cx: &mut Ctx) {
        for to in self.absent_seeds(cx).into_iter().sample(&mut cx.rng, MAX_BEACONS) {
            cx.emit(Output::Datagram { to, data: Vec::new() });
        }
    }
}

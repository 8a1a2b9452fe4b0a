//! Multipath: the network paths to servers that have several addresses, one for each network
//! between the servers, and to servers that only TCP reaches.
//!
//! ```text
//!  state of the peer               datagrams go on
//!  healthy                         the best path; every few seconds a path report goes on all
//!  healthy, but reached by TCP     all paths
//!  suspected                       all paths, until it responds; with a report for each ping
//!  not receiving from this node    all paths, until it reports one that works
//! ```
//!
//! In this way, failure detection trusts whichever path works, and traffic does not double while
//! all is well. A peer is *suspected* from an unanswered ping until a datagram of it arrives. A
//! *path report* lists the paths on which its sender has recently received from the peer.
//!
//! A server's primary (first) address identifies it: a datagram is authenticated for that address,
//! whichever path it takes. The config lists the secondary addresses in `more`.
//!
//! `Ctx::send_datagram` asks `PathTable::route` where a datagram goes. The paths of a server are in
//! the order of preference: its UDP addresses as configured, then TCP if UDP is blocked. A server
//! with a single path has no entry in the table.

mod reports;
mod tcp;

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;

/// Interval between path reports.
pub(crate) const PATH_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a datagram after which a path counts as dead.
const PATH_IDLE_TIMEOUT: Duration = Duration::from_secs(16);
/// How long a better path has to work before it carries everything again.
const PATH_FAILBACK_DELAY: Duration = Duration::from_secs(15);

/// The paths to the servers that have several, by primary address.
#[derive(Debug, Default)]
pub(crate) struct PathTable {
    servers: SortedMap<SocketAddr, PeerPaths>,
    /// The server's primary address and the index of the path, by secondary address.
    by_secondary_address: SortedMap<SocketAddr, (SocketAddr, usize)>,
}

/// The paths to one server.
#[derive(Debug, Default)]
struct PeerPaths {
    paths: Vec<NetworkPath>,
    /// The index of the path that carries the traffic while all is well.
    best: usize,
    /// Since when the server is suspected.
    suspected_since: Option<Time>,
    /// The last period in which the server was suspected. For a while after it, the module
    /// `reports` lists only the paths that were heard since its start.
    last_suspicion: Option<Range<Time>>,
    /// After a suspicion, datagrams go on all paths until this time or the server's next report.
    await_report_until: Time,
    /// The server's last report: a bit for each path on which it receives from this node.
    reported_mask: Option<u8>,
    /// When the server last reported, or when the TCP path was added. The module `tcp` discards a
    /// report that is too old.
    reported_at: Time,
    /// True if TCP has been the best path. The module `tcp` then keeps that path until UDP has
    /// worked for a long time.
    has_needed_tcp: bool,
}

/// Where a datagram goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PathTarget {
    pub(crate) address: SocketAddr,
    /// True if datagrams go by TCP, each in a stream of its own.
    pub(crate) by_stream: bool,
}

impl PathTarget {
    pub(crate) const fn by_udp(address: SocketAddr) -> Self {
        Self { address, by_stream: false }
    }
}

#[derive(Debug)]
struct NetworkPath {
    target: PathTarget,
    last_heard: Option<Time>,
    /// Since when datagrams have arrived without a long gap.
    stable_since: Option<Time>,
}

/// A path that carries nothing, in one direction at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadPath {
    /// The primary address of the server.
    pub(crate) server: SocketAddr,
    /// Its address on this path.
    pub(crate) address: SocketAddr,
    /// True if datagrams arrive from the server on this path, but do not reach it.
    pub(crate) one_way: bool,
}

impl PathTable {
    /// Returns the paths to the servers of a config. Unchanged paths keep their state from `known`.
    pub(crate) fn new(config: &Config, mut known: Self) -> Self {
        let mut table = Self::default();
        let own_secondaries = config.my().more.len();
        for (at, server) in config.servers.iter().enumerate() {
            if at == config.me {
                continue;
            }

            // A path needs an address at both ends.
            let secondaries = &server.more[..server.more.len().min(own_secondaries)];
            let before = known.servers.remove(&server.addr);
            if secondaries.is_empty() {
                // A server with one address has an entry only while it is reached by TCP too.
                if let Some(peer) = before
                    && peer.tcp_path_index().is_some()
                {
                    table.servers.insert(server.addr, peer);
                }
                continue;
            }

            let addresses: Vec<_> = std::iter::once(server.addr).chain(secondaries.iter().copied()).collect();
            for (index, address) in addresses.iter().enumerate().skip(1) {
                table.by_secondary_address.insert(*address, (server.addr, index));
            }

            let peer = match before {
                Some(peer) if peer.has_udp_addresses(&addresses) => peer,
                _ => PeerPaths::new(&addresses),
            };
            table.servers.insert(server.addr, peer);
        }
        table
    }

    /// Returns where a datagram for a server goes now.
    pub(crate) fn route(&self, to: SocketAddr, now: Time) -> Vec<PathTarget> {
        let Some(peer) = self.servers.get(&to) else { return vec![PathTarget::by_udp(to)] };
        let is_healthy =
            peer.suspected_since.is_none() && peer.await_report_until <= now && peer.reaches_peer(peer.best);
        // TCP is never used alone. It may have become the best path only because its datagram
        // arrived first after a stall, while UDP works.
        let is_on_udp = !peer.paths[peer.best].target.by_stream;
        let in_use =
            if is_healthy && is_on_udp { &peer.paths[peer.best..=peer.best] } else { &peer.paths[..] };
        in_use.iter().map(|path| path.target).collect()
    }

    /// Records that a datagram of a server arrived on the path `index`. `is_duplicate` is true if
    /// it has come on another path before.
    ///
    /// Returns true if the datagram ends a suspicion. The caller should then send a path report:
    /// the reports during the suspicion listed no path, so the server takes all paths for broken.
    pub(crate) fn on_datagram(
        &mut self,
        server: SocketAddr,
        index: usize,
        is_duplicate: bool,
        now: Time,
    ) -> bool {
        // The datagram may have brought another config, with fewer paths.
        let Some(peer) = self.servers.get_mut(&server).filter(|peer| index < peer.paths.len()) else {
            return false;
        };
        peer.paths[index].record_arrival(now);

        let suspected_since = peer.suspected_since.take();
        if let Some(since) = suspected_since {
            peer.last_suspicion = Some(since..now);
            // This node hears the server again, but only a report shows which paths work in the
            // other direction.
            peer.await_report_until = now + 2 * PATH_REPORT_INTERVAL;
        }

        // Traffic moves to this path if it comes earlier in the order of preference and works
        // again, or if it has ended a suspicion. A duplicate never moves the traffic, because
        // another path was faster.
        let is_better = index < peer.best && peer.paths[index].is_stable(now) && peer.reaches_peer(index);
        let is_preferred = is_better || suspected_since.is_some();
        if index != peer.best && !is_duplicate && is_preferred {
            // The path that is given up has to prove itself anew before traffic returns to it.
            peer.paths[peer.best].stable_since = None;
            peer.best = index;
        }
        suspected_since.is_some()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Maps the source address of a datagram to the primary address of its server. Also returns the
    /// index of the path, if that server has several.
    pub(crate) fn origin(&self, from: SocketAddr) -> (SocketAddr, Option<usize>) {
        match self.by_secondary_address.get(&from) {
            Some((primary, index)) => (*primary, Some(*index)),
            None => (from, self.servers.contains_key(&from).then_some(0)),
        }
    }

    /// Returns whether a server is reached on a secondary network, because the first one has
    /// failed.
    pub(crate) fn uses_secondary(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|peer| peer.paths[peer.best].target.address != server)
    }

    /// Marks a server as suspected.
    pub(crate) fn suspect(&mut self, server: SocketAddr, now: Time) {
        if let Some(peer) = self.servers.get_mut(&server) {
            peer.suspected_since.get_or_insert(now);
        }
    }

    /// Returns the primary addresses of the servers.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.servers.keys().copied().collect()
    }
}

impl PeerPaths {
    fn new(addresses: &[SocketAddr]) -> Self {
        let paths = addresses.iter().map(|address| NetworkPath::new(PathTarget::by_udp(*address)));
        Self { paths: paths.collect(), ..Self::default() }
    }

    /// Returns whether the UDP paths go to exactly these addresses, in this order.
    fn has_udp_addresses(&self, addresses: &[SocketAddr]) -> bool {
        let by_udp = self.paths.iter().filter(|path| !path.target.by_stream);
        by_udp.map(|path| path.target.address).eq(addresses.iter().copied())
    }

    /// Returns whether a path reaches the server, according to its last report.
    fn reaches_peer(&self, index: usize) -> bool {
        self.reported_mask.is_none_or(|mask| mask & (1 << index) != 0)
    }
}

impl NetworkPath {
    const fn new(to: PathTarget) -> Self {
        Self { target: to, last_heard: None, stable_since: None }
    }

    fn record_arrival(&mut self, now: Time) {
        if !self.is_alive(now) || self.stable_since.is_none() {
            self.stable_since = Some(now);
        }
        self.last_heard = Some(now);
    }

    /// Returns whether the path has worked for long enough to fail back to it.
    fn is_stable(&self, now: Time) -> bool {
        self.stable_since.is_some_and(|since| now.since(since) >= PATH_FAILBACK_DELAY)
    }

    fn is_alive(&self, now: Time) -> bool {
        self.last_heard.is_some_and(|heard| now.since(heard) < PATH_IDLE_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::event::Transport;

    #[test]
    fn udp_takes_over_again_after_the_peer_has_stopped_reporting() {
        let (mut paths, server) = (PathTable::default(), SocketAddr::from(([192, 0, 2, 1], 2200)));
        let stream = paths.add_tcp_path(server, Time::ZERO);
        paths.on_datagram(server, stream, false, Time::ZERO);
        paths.on_report(server, 0, Time::ZERO);
        for second in (0..=20).step_by(5) {
            let now = Time::from_millis(second * 1000);
            assert_eq!(paths.udp_diagnosis(server, now), Some(Transport::Udp));
            paths.on_datagram(server, 0, false, now);
            paths.remove_unneeded_tcp_paths(now);
        }
        // At once: another datagram by TCP alone would make the peer add that path again.
        assert_eq!(paths.udp_diagnosis(server, Time::from_millis(20_000)), None);
    }

    /// The server got each datagram by UDP first. In a large cluster, it seldom sends one itself.
    #[test]
    fn tcp_is_given_up_if_the_peer_never_needs_it() {
        let (mut paths, server) = (PathTable::default(), SocketAddr::from(([192, 0, 2, 1], 2200)));
        let opened = Time::from_millis(60_000);
        paths.add_tcp_path(server, opened);
        paths.on_datagram(server, 0, false, opened);
        paths.remove_unneeded_tcp_paths(opened + PATH_REPORT_INTERVAL);
        assert!(paths.has_tcp_path(server));
        paths.remove_unneeded_tcp_paths(opened + PATH_IDLE_TIMEOUT);
        assert!(paths.is_empty());
    }
}

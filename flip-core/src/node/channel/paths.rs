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
//! So failure detection trusts whichever path works, and traffic does not double while all is well.
//! A path report lists the paths on which its sender has recently received from the peer. Without
//! it, nobody would notice that a path carries datagrams in one direction only.
//!
//! A server's primary (first) address identifies it: datagrams are sealed for it on every path.
//!
//! `Ctx::send_datagram` asks `PathTable::route` where a datagram goes. The paths of a server are in
//! the order of preference: its UDP addresses as configured, then TCP if UDP is blocked. A server
//! with a single path has no entry in the table.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::event::Transport;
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
    servers: BTreeMap<SocketAddr, PeerPaths>,
    /// The server's primary address and the index of the path, by secondary address.
    by_secondary_address: BTreeMap<SocketAddr, (SocketAddr, usize)>,
}

/// The paths to one server.
#[derive(Debug, Default)]
struct PeerPaths {
    paths: Vec<NetworkPath>,
    /// The index of the path that carries the traffic while all is well.
    best: usize,
    /// Since when the server is suspected.
    suspected_since: Option<Time>,
    /// Start and end of the last period in which it was suspected.
    last_silence: Option<(Time, Time)>,
    /// After a suspicion, datagrams go on all paths until this time or the server's next report.
    await_report_until: Time,
    /// The server's last report: a bit for each path on which it receives from this node.
    reported_mask: Option<u8>,
    /// When the server last reported, or when the TCP path was added.
    reported_at: Time,
    /// True if TCP has been the best path.
    has_needed_stream: bool,
}

/// Where a datagram goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PathTarget {
    pub(crate) address: SocketAddr,
    /// True if it goes by TCP, each in a stream of its own.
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
                    && peer.stream_index().is_some()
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

    /// Adds the TCP path to a server from which no datagram comes by UDP. Returns its position.
    pub(crate) fn open_stream(&mut self, server: SocketAddr, now: Time) -> usize {
        let peer = self.servers.entry(server).or_insert_with(|| PeerPaths::new(&[server]));
        if let Some(index) = peer.stream_index() {
            return index;
        }

        peer.suspected_since.get_or_insert(now);
        peer.reported_at = now;
        peer.paths.push(NetworkPath::new(PathTarget { address: server, by_stream: true }));
        peer.paths.len() - 1
    }

    /// Returns whether a server is reached on a secondary network, because the first one has
    /// failed.
    pub(crate) fn uses_secondary(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|peer| peer.paths[peer.best].target.address != server)
    }

    /// Returns whether a server is reached by TCP too.
    pub(crate) fn has_stream(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|peer| peer.stream_index().is_some())
    }

    /// Returns the diagnosis if TCP has to take the place of UDP, in either direction; otherwise
    /// none. If nothing ever arrived from the server, it may also be refusing this node.
    pub(crate) fn blocked(&self, server: SocketAddr, now: Time) -> Option<Transport> {
        let peer = self.servers.get(&server).filter(|peer| peer.stream_index().is_some())?;
        let comes_by_udp = peer.paths.iter().any(|path| !path.target.by_stream && path.is_alive(now));
        let needs_stream = peer.paths[peer.best].target.by_stream || !comes_by_udp;
        if !needs_stream {
            return None;
        }

        let was_heard = peer.paths.iter().any(|path| path.last_heard.is_some());
        Some(if was_heard { Transport::Udp } else { Transport::UdpOrRefused })
    }

    /// Closes the TCP paths that are no longer needed, and forgets the servers with one path left.
    pub(crate) fn close_streams(&mut self, now: Time) {
        for peer in self.servers.values_mut() {
            peer.close_unneeded_stream(now);
        }
        self.servers.retain(|_, peer| peer.paths.len() > 1);
    }

    /// Returns where a datagram for a server goes now.
    pub(crate) fn route(&self, to: SocketAddr, now: Time) -> Vec<PathTarget> {
        let Some(peer) = self.servers.get(&to) else { return vec![PathTarget::by_udp(to)] };
        let is_healthy =
            peer.suspected_since.is_none() && peer.await_report_until <= now && peer.reaches_peer(peer.best);
        // TCP may have become the best path by arriving first after a stall, while UDP works.
        let is_on_udp = !peer.paths[peer.best].target.by_stream;
        let in_use =
            if is_healthy && is_on_udp { &peer.paths[peer.best..=peer.best] } else { &peer.paths[..] };
        in_use.iter().map(|path| path.target).collect()
    }

    /// Marks a server as suspected.
    pub(crate) fn suspect(&mut self, server: SocketAddr, now: Time) {
        if let Some(peer) = self.servers.get_mut(&server) {
            peer.suspected_since.get_or_insert(now);
        }
    }

    /// Records that a datagram of a server arrived on a path. `is_duplicate` is true if it has come
    /// on another path before. Returns whether a report is due, because the server was suspected
    /// and the last reports to it were empty.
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
            peer.last_silence = Some((since, now));
            peer.await_report_until = now + 2 * PATH_REPORT_INTERVAL;
        }

        // Traffic moves to this path if it is an earlier one that works again, or if it has ended a
        // suspicion. A duplicate never moves it, because another path was faster.
        let is_better = index < peer.best && peer.paths[index].is_stable(now) && peer.reaches_peer(index);
        let is_preferred = is_better || suspected_since.is_some();
        if index != peer.best && !is_duplicate && is_preferred {
            // The path that is given up has to prove itself anew before traffic returns to it.
            peer.paths[peer.best].stable_since = None;
            peer.best = index;
        }
        suspected_since.is_some()
    }

    /// Returns the primary addresses of the servers.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.servers.keys().copied().collect()
    }

    /// Returns the path report for a server: a bit for each path on which it was recently received.
    /// After a recent suspicion, only datagrams since its start count.
    pub(crate) fn report(&self, server: SocketAddr, now: Time) -> u8 {
        let Some(peer) = self.servers.get(&server) else { return 0 };
        let recent_silence = peer.last_silence.filter(|(_, until)| now.since(*until) < PATH_IDLE_TIMEOUT);
        let silent_since = peer.suspected_since.or(recent_silence.map(|(since, _)| since));

        let mut mask = 0;
        for (index, path) in peer.paths.iter().enumerate() {
            let is_heard = match silent_since {
                Some(since) => path.last_heard.is_some_and(|heard| heard > since),
                None => path.is_alive(now),
            };
            if is_heard {
                mask |= 1 << index;
            }
        }
        mask
    }

    /// Returns the paths on which a report goes.
    pub(crate) fn targets(&self, server: SocketAddr) -> impl Iterator<Item = PathTarget> {
        self.servers.get(&server).into_iter().flat_map(|peer| peer.paths.iter().map(|path| path.target))
    }

    /// Handles a path report from a server.
    pub(crate) fn on_report(&mut self, server: SocketAddr, mask: u8, now: Time) {
        let Some(peer) = self.servers.get_mut(&server) else { return };
        peer.reported_mask = Some(mask);
        peer.await_report_until = Time::ZERO;
        peer.reported_at = now;

        // The server receives from this node only on another path.
        if !peer.reaches_peer(peer.best)
            && let Some(index) = (0..peer.paths.len()).find(|index| peer.reaches_peer(*index))
        {
            peer.best = index;
        }
    }

    /// Returns the paths that carry nothing, to servers that another path reaches.
    pub(crate) fn dead_paths(&self, now: Time) -> Vec<DeadPath> {
        let mut dead = Vec::new();
        // Where UDP is blocked, another hint reports that.
        for (server, peer) in self.servers.iter().filter(|(_, peer)| peer.stream_index().is_none()) {
            if !peer.paths.iter().any(|path| path.is_alive(now) && path.is_stable(now)) {
                continue;
            }
            for (at, path) in peer.paths.iter().enumerate() {
                let is_heard = path.is_alive(now);
                if !is_heard || !peer.reaches_peer(at) {
                    dead.push(DeadPath { server: *server, address: path.target.address, one_way: is_heard });
                }
            }
        }
        dead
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

    /// Removes the TCP path if the server no longer uses it, or if UDP has worked for a minute. If
    /// TCP was never the best path, it is enough that UDP works now: the TCP path may have been
    /// opened only because the server was starting or overloaded.
    fn close_unneeded_stream(&mut self, now: Time) {
        // A server reports as long as it needs TCP. Its last report may be wrong by now.
        let has_stopped_reporting = now.since(self.reported_at) >= PATH_IDLE_TIMEOUT;
        if self.stream_index().is_some() && has_stopped_reporting {
            self.reported_mask = None;
            self.best = self.paths.iter().position(|path| path.is_alive(now)).unwrap_or(self.best);
        }

        let best = &self.paths[self.best];
        if best.target.by_stream {
            self.has_needed_stream = true;
            return;
        }

        let is_stable = best.stable_since.is_some_and(|since| now.since(since) >= 4 * PATH_FAILBACK_DELAY);
        let has_never_failed = !self.has_needed_stream && self.reported_mask.is_some();
        let udp_works =
            best.is_alive(now) && (is_stable || (has_never_failed && self.reaches_peer(self.best)));
        if (udp_works || has_stopped_reporting) && self.suspected_since.is_none() {
            self.paths.retain(|path| !path.target.by_stream);
            debug_assert!(self.best < self.paths.len(), "the TCP path must have been the last one");
        }
    }

    /// Returns the index of the TCP path.
    fn stream_index(&self) -> Option<usize> {
        self.paths.iter().position(|path| path.target.by_stream)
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

    #[test]
    fn udp_takes_over_again_after_the_peer_has_stopped_reporting() {
        let (mut paths, server) = (PathTable::default(), SocketAddr::from(([192, 0, 2, 1], 2200)));
        let stream = paths.open_stream(server, Time::ZERO);
        paths.on_datagram(server, stream, false, Time::ZERO);
        paths.on_report(server, 0, Time::ZERO);
        for second in (0..=20).step_by(5) {
            let now = Time::from_millis(second * 1000);
            assert_eq!(paths.blocked(server, now), Some(Transport::Udp));
            paths.on_datagram(server, 0, false, now);
            paths.close_streams(now);
        }
        // At once: another datagram by TCP alone would make the peer add that path again.
        assert_eq!(paths.blocked(server, Time::from_millis(20_000)), None);
    }

    /// The server got each datagram by UDP first. In a large cluster, it seldom sends one itself.
    #[test]
    fn tcp_is_given_up_if_the_peer_never_needs_it() {
        let (mut paths, server) = (PathTable::default(), SocketAddr::from(([192, 0, 2, 1], 2200)));
        let opened = Time::from_millis(60_000);
        paths.open_stream(server, opened);
        paths.on_datagram(server, 0, false, opened);
        paths.close_streams(opened + PATH_REPORT_INTERVAL);
        assert!(paths.has_stream(server));
        paths.close_streams(opened + PATH_IDLE_TIMEOUT);
        assert!(paths.is_empty());
    }
}

//! The ways to servers that have several addresses, one for each network between the servers; and
//! to those that only TCP reaches.
//!
//! ```text
//!  at rest                           the best way; every few seconds a report goes by all of them
//!  a case about the server is open   all ways, until it is heard; and a report with each ping
//!  it does not hear this node        all ways, until it says by which one it does
//! ```
//!
//! So detection believes whichever way works, and traffic does not double while all is well. A
//! report says by which ways a server was heard lately. Without it, nobody would notice that a way
//! carries datagrams in one direction only.
//!
//! A server's first address names it: datagrams are sealed for it, whatever their way.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::event::Transport;
use crate::base::time::Time;
use crate::config::Config;

/// How often a server reports by which ways it was heard.
pub(crate) const PATH_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a way counts as heard.
const PATH_IDLE_TIMEOUT: Duration = Duration::from_secs(16);
/// How long a better way has to work before it carries everything again.
const PATH_FAILBACK_DELAY: Duration = Duration::from_secs(15);

/// The servers that have several addresses, as this one does, by their first one.
#[derive(Debug, Default)]
pub(crate) struct PathTable {
    servers: BTreeMap<SocketAddr, PeerPaths>,
    /// The server's first address and the position of the way, by its other addresses.
    by_secondary_address: BTreeMap<SocketAddr, (SocketAddr, usize)>,
}

/// The ways to one server.
#[derive(Debug)]
struct PeerPaths {
    paths: Vec<NetworkPath>,
    best: usize,
    /// Since when there is a case about the server.
    suspected_since: Option<Time>,
    /// The last of these times that is over: its begin and its end.
    last_silence: Option<(Time, Time)>,
    /// Until when this node waits for the server to say by which ways it hears it again.
    await_report_until: Time,
    /// The ways by which the server hears this one, as it said last.
    reported_mask: Option<u8>,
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
    /// Since when it was heard without a longer pause.
    stable_since: Option<Time>,
}

/// How a datagram came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatagramArrival {
    First,
    /// It had come by another way before.
    Duplicate,
    /// It is a report, which goes by all ways anyway.
    Report,
}

/// A way that carries nothing, in one direction at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadPath {
    /// The first address of the server.
    pub(crate) server: SocketAddr,
    /// Its address on this way.
    pub(crate) address: SocketAddr,
    /// True if the server is heard by this way, and does not hear this one.
    pub(crate) one_way: bool,
}

impl PathTable {
    /// Returns the ways to the servers of a config. What is known of the same ways stays.
    pub(crate) fn new(config: &Config, mut known: Self) -> Self {
        let mut all = Self::default();
        let own = config.my().more.len();
        for (at, server) in config.servers.iter().enumerate() {
            let more = &server.more[..server.more.len().min(own)];
            if at == config.me {
                continue;
            }
            let before = known.servers.remove(&server.addr);
            if more.is_empty() {
                let streams = before.filter(|ways| ways.stream_index().is_some());
                all.servers.extend(streams.map(|ways| (server.addr, ways)));
                continue;
            }
            let addresses: Vec<_> = std::iter::once(server.addr).chain(more.iter().copied()).collect();
            for (way, address) in addresses.iter().enumerate().skip(1) {
                all.by_secondary_address.insert(*address, (server.addr, way));
            }
            let same = |ways: &PeerPaths| {
                let by_udp = ways.paths.iter().filter(|way| !way.target.by_stream);
                by_udp.map(|way| way.target.address).eq(addresses.iter().copied())
            };
            let ways = before.filter(same).unwrap_or_else(|| PeerPaths::new(&addresses));
            all.servers.insert(server.addr, ways);
        }
        all
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.servers.is_empty()
    }

    /// Returns the first address of the server that sent from an address, and the way if it has
    /// several.
    pub(crate) fn origin(&self, from: SocketAddr) -> (SocketAddr, Option<usize>) {
        match self.by_secondary_address.get(&from) {
            Some((first, way)) => (*first, Some(*way)),
            None => (from, self.servers.contains_key(&from).then_some(0)),
        }
    }

    /// Adds the way by TCP to a server from which no datagram comes by UDP. Returns its position.
    pub(crate) fn open_stream(&mut self, server: SocketAddr, now: Time) -> usize {
        let ways = self.servers.entry(server).or_insert_with(|| PeerPaths::new(&[server]));
        ways.stream_index().unwrap_or_else(|| {
            ways.suspected_since.get_or_insert(now);
            ways.paths.push(NetworkPath::new(PathTarget { address: server, by_stream: true }));
            ways.paths.len() - 1
        })
    }

    /// Returns whether a server is reached by a further network, because the first one has failed.
    pub(crate) fn uses_secondary(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|ways| ways.paths[ways.best].target.address != server)
    }

    /// Returns whether a server is reached by TCP too.
    pub(crate) fn has_stream(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|ways| ways.stream_index().is_some())
    }

    /// Returns what is blocked if TCP has to take the place of UDP to a server, or from there. A
    /// server that was never heard may also refuse this one.
    pub(crate) fn blocked(&self, server: SocketAddr, now: Time) -> Option<Transport> {
        let ways = self.servers.get(&server).filter(|ways| ways.stream_index().is_some())?;
        let comes_by_udp = ways.paths.iter().any(|way| !way.target.by_stream && way.is_alive(now));
        let is_needed = ways.paths[ways.best].target.by_stream || !comes_by_udp;
        let was_heard = ways.paths.iter().any(|way| way.last_heard.is_some());
        is_needed.then_some(if was_heard { Transport::Udp } else { Transport::UdpOrRefused })
    }

    /// Gives up TCP where UDP has worked for a while.
    pub(crate) fn close_streams(&mut self, now: Time) {
        for ways in self.servers.values_mut() {
            let best = &ways.paths[ways.best];
            let works = best.stable_since.is_some_and(|since| now.since(since) >= 4 * PATH_FAILBACK_DELAY)
                && best.is_alive(now);
            if works && !best.target.by_stream && ways.suspected_since.is_none() {
                ways.paths.retain(|way| !way.target.by_stream);
            }
        }
        self.servers.retain(|_, ways| ways.paths.len() > 1);
    }

    /// Returns where a datagram for a server goes now.
    pub(crate) fn route(&self, to: SocketAddr, now: Time) -> Vec<PathTarget> {
        let Some(ways) = self.servers.get(&to) else { return vec![PathTarget::by_udp(to)] };
        let is_well =
            ways.suspected_since.is_none() && ways.await_report_until <= now && ways.reaches_peer(ways.best);
        let by = if is_well { ways.best..ways.best + 1 } else { 0..ways.paths.len() };
        ways.paths[by].iter().map(|way| way.target).collect()
    }

    /// Notes that there is a case about a server.
    pub(crate) fn suspect(&mut self, server: SocketAddr, now: Time) {
        if let Some(ways) = self.servers.get_mut(&server) {
            ways.suspected_since.get_or_insert(now);
        }
    }

    /// Notes that a datagram of a server came by a way. Returns whether a report is due, because
    /// the server was told that it is not heard.
    pub(crate) fn on_datagram(
        &mut self,
        (server, way): (SocketAddr, usize),
        came: DatagramArrival,
        now: Time,
    ) -> bool {
        // The datagram may have brought another config, with fewer ways.
        let Some(ways) = self.servers.get_mut(&server).filter(|ways| way < ways.paths.len()) else {
            return false;
        };
        ways.paths[way].record_arrival(now);
        let was_doubted = ways.suspected_since.take();
        if let Some(since) = was_doubted {
            ways.last_silence = Some((since, now));
            ways.await_report_until = now + 2 * PATH_REPORT_INTERVAL;
        }
        let is_steady =
            ways.paths[way].stable_since.is_some_and(|since| now.since(since) >= PATH_FAILBACK_DELAY);
        let is_better = way < ways.best && is_steady && ways.reaches_peer(way);
        if way != ways.best && came != DatagramArrival::Duplicate && (is_better || was_doubted.is_some()) {
            ways.paths[ways.best].stable_since = None;
            ways.best = way;
        }
        was_doubted.is_some()
    }

    /// Returns the first addresses of the servers.
    pub(crate) fn servers(&self) -> Vec<SocketAddr> {
        self.servers.keys().copied().collect()
    }

    /// Returns by which ways a server was heard lately, as a bit for each. If it was silent lately,
    /// only what came after that counts.
    pub(crate) fn report(&self, server: SocketAddr, now: Time) -> u8 {
        let Some(ways) = self.servers.get(&server) else { return 0 };
        let past = ways
            .last_silence
            .filter(|(_, until)| now.since(*until) < PATH_IDLE_TIMEOUT)
            .map(|(since, _)| since);
        let is_heard = |way: &NetworkPath| match ways.suspected_since.or(past) {
            Some(since) => way.last_heard.is_some_and(|heard| heard > since),
            None => way.is_alive(now),
        };
        let heard = ways.paths.iter().enumerate().filter(|(_, way)| is_heard(way));
        heard.fold(0, |bits, (way, _)| bits | 1 << way)
    }

    /// Returns the ways by which a report goes.
    pub(crate) fn targets(&self, server: SocketAddr) -> impl Iterator<Item = PathTarget> {
        self.servers.get(&server).into_iter().flat_map(|ways| ways.paths.iter().map(|way| way.target))
    }

    /// Takes the report of a server about this one.
    pub(crate) fn on_report(&mut self, server: SocketAddr, heard: u8) {
        let Some(ways) = self.servers.get_mut(&server) else { return };
        (ways.reported_mask, ways.await_report_until) = (Some(heard), Time::ZERO);
        // It hears this node by another way only.
        if !ways.reaches_peer(ways.best)
            && let Some(way) = (0..ways.paths.len()).find(|way| ways.reaches_peer(*way))
        {
            ways.best = way;
        }
    }

    /// Returns the ways that carry nothing, to servers that are heard by another one.
    pub(crate) fn dead_paths(&self, now: Time) -> Vec<DeadPath> {
        let mut dead = Vec::new();
        // Where UDP is blocked, another hint says so.
        for (server, ways) in self.servers.iter().filter(|(_, ways)| ways.stream_index().is_none()) {
            let lives = |way: &NetworkPath| {
                way.stable_since.is_some_and(|since| now.since(since) >= PATH_FAILBACK_DELAY)
            };
            if !ways.paths.iter().any(|way| way.is_alive(now) && lives(way)) {
                continue;
            }
            for (at, way) in ways.paths.iter().enumerate() {
                let is_heard = way.is_alive(now);
                if !is_heard || !ways.reaches_peer(at) {
                    dead.push(DeadPath { server: *server, address: way.target.address, one_way: is_heard });
                }
            }
        }
        dead
    }
}

impl PeerPaths {
    fn new(addresses: &[SocketAddr]) -> Self {
        let way = |address: &SocketAddr| NetworkPath::new(PathTarget::by_udp(*address));
        Self {
            paths: addresses.iter().map(way).collect(),
            best: 0,
            suspected_since: None,
            last_silence: None,
            await_report_until: Time::ZERO,
            reported_mask: None,
        }
    }

    /// Returns the position of the way by TCP.
    fn stream_index(&self) -> Option<usize> {
        self.paths.iter().position(|way| way.target.by_stream)
    }

    /// Returns whether the server hears this node by a way, as far as it has said that.
    fn reaches_peer(&self, way: usize) -> bool {
        self.reported_mask.is_none_or(|bits| bits & 1 << way != 0)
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

    fn is_alive(&self, now: Time) -> bool {
        self.last_heard.is_some_and(|heard| now.since(heard) < PATH_IDLE_TIMEOUT)
    }
}

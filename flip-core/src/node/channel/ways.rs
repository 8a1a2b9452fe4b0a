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
pub(crate) const REPORT: Duration = Duration::from_secs(5);
/// How long a way counts as heard.
const HEARD: Duration = Duration::from_secs(16);
/// How long a better way has to work before it carries everything again.
const STEADY: Duration = Duration::from_secs(15);

/// The servers that have several addresses, as this one does, by their first one.
#[derive(Debug, Default)]
pub(crate) struct ServerWays {
    servers: BTreeMap<SocketAddr, Ways>,
    /// The server's first address and the position of the way, by its other addresses.
    others: BTreeMap<SocketAddr, (SocketAddr, usize)>,
}

/// The ways to one server.
#[derive(Debug)]
struct Ways {
    ways: Vec<Way>,
    best: usize,
    /// Since when there is a case about the server.
    doubted: Option<Time>,
    /// The last of these times that is over: its begin and its end.
    silent: Option<(Time, Time)>,
    /// Until when this node waits for the server to say by which ways it hears it again.
    unsure: Time,
    /// The ways by which the server hears this one, as it said last.
    arrives: Option<u8>,
}

/// Where a datagram goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WayTo {
    pub(crate) address: SocketAddr,
    /// True if it goes by TCP, each in a stream of its own.
    pub(crate) by_stream: bool,
}

impl WayTo {
    pub(crate) const fn by_udp(address: SocketAddr) -> Self {
        Self { address, by_stream: false }
    }
}

#[derive(Debug)]
struct Way {
    to: WayTo,
    heard: Option<Time>,
    /// Since when it was heard without a longer pause.
    since: Option<Time>,
}

/// How a datagram came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Came {
    First,
    /// It had come by another way before.
    Again,
    /// It is a report, which goes by all ways anyway.
    Report,
}

/// A way that carries nothing, in one direction at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeadWay {
    /// The first address of the server.
    pub(crate) server: SocketAddr,
    /// Its address on this way.
    pub(crate) address: SocketAddr,
    /// True if the server is heard by this way, and does not hear this one.
    pub(crate) one_way: bool,
}

impl ServerWays {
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
                let streams = before.filter(|ways| ways.stream().is_some());
                all.servers.extend(streams.map(|ways| (server.addr, ways)));
                continue;
            }
            let addresses: Vec<_> = std::iter::once(server.addr).chain(more.iter().copied()).collect();
            for (way, address) in addresses.iter().enumerate().skip(1) {
                all.others.insert(*address, (server.addr, way));
            }
            let same = |ways: &Ways| {
                let by_udp = ways.ways.iter().filter(|way| !way.to.by_stream);
                by_udp.map(|way| way.to.address).eq(addresses.iter().copied())
            };
            let ways = before.filter(same).unwrap_or_else(|| Ways::new(&addresses));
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
        match self.others.get(&from) {
            Some((first, way)) => (*first, Some(*way)),
            None => (from, self.servers.contains_key(&from).then_some(0)),
        }
    }

    /// Adds the way by TCP to a server from which no datagram comes by UDP. Returns its position.
    pub(crate) fn open_stream(&mut self, server: SocketAddr, now: Time) -> usize {
        let ways = self.servers.entry(server).or_insert_with(|| Ways::new(&[server]));
        ways.stream().unwrap_or_else(|| {
            ways.doubted.get_or_insert(now);
            ways.ways.push(Way::new(WayTo { address: server, by_stream: true }));
            ways.ways.len() - 1
        })
    }

    /// Returns whether a server is reached by a further network, because the first one has failed.
    pub(crate) fn avoids_first(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|ways| ways.ways[ways.best].to.address != server)
    }

    /// Returns whether a server is reached by TCP too.
    pub(crate) fn has_stream(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|ways| ways.stream().is_some())
    }

    /// Returns what is blocked if TCP has to take the place of UDP to a server, or from there. A
    /// server that was never heard may also refuse this one.
    pub(crate) fn blocked(&self, server: SocketAddr, now: Time) -> Option<Transport> {
        let ways = self.servers.get(&server).filter(|ways| ways.stream().is_some())?;
        let comes_by_udp = ways.ways.iter().any(|way| !way.to.by_stream && way.is_heard(now));
        let is_needed = ways.ways[ways.best].to.by_stream || !comes_by_udp;
        let was_heard = ways.ways.iter().any(|way| way.heard.is_some());
        is_needed.then_some(if was_heard { Transport::Udp } else { Transport::UdpOrRefused })
    }

    /// Gives up TCP where UDP has worked for a while.
    pub(crate) fn close_streams(&mut self, now: Time) {
        for ways in self.servers.values_mut() {
            let best = &ways.ways[ways.best];
            let works = best.since.is_some_and(|since| now.since(since) >= 4 * STEADY) && best.is_heard(now);
            if works && !best.to.by_stream && ways.doubted.is_none() {
                ways.ways.retain(|way| !way.to.by_stream);
            }
        }
        self.servers.retain(|_, ways| ways.ways.len() > 1);
    }

    /// Returns where a datagram for a server goes now.
    pub(crate) fn route(&self, to: SocketAddr, now: Time) -> Vec<WayTo> {
        let Some(ways) = self.servers.get(&to) else { return vec![WayTo::by_udp(to)] };
        let is_well = ways.doubted.is_none() && ways.unsure <= now && ways.arrives(ways.best);
        let by = if is_well { ways.best..ways.best + 1 } else { 0..ways.ways.len() };
        ways.ways[by].iter().map(|way| way.to).collect()
    }

    /// Notes that there is a case about a server.
    pub(crate) fn doubt(&mut self, server: SocketAddr, now: Time) {
        if let Some(ways) = self.servers.get_mut(&server) {
            ways.doubted.get_or_insert(now);
        }
    }

    /// Notes that a datagram of a server came by a way. Returns whether a report is due, because
    /// the server was told that it is not heard.
    pub(crate) fn heard(&mut self, (server, way): (SocketAddr, usize), came: Came, now: Time) -> bool {
        // The datagram may have brought another config, with fewer ways.
        let Some(ways) = self.servers.get_mut(&server).filter(|ways| way < ways.ways.len()) else {
            return false;
        };
        ways.ways[way].hear(now);
        let was_doubted = ways.doubted.take();
        if let Some(since) = was_doubted {
            ways.silent = Some((since, now));
            ways.unsure = now + 2 * REPORT;
        }
        let is_steady = ways.ways[way].since.is_some_and(|since| now.since(since) >= STEADY);
        let is_better = way < ways.best && is_steady && ways.arrives(way);
        if way != ways.best && came != Came::Again && (is_better || was_doubted.is_some()) {
            ways.ways[ways.best].since = None;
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
        let past = ways.silent.filter(|(_, until)| now.since(*until) < HEARD).map(|(since, _)| since);
        let is_heard = |way: &Way| match ways.doubted.or(past) {
            Some(since) => way.heard.is_some_and(|heard| heard > since),
            None => way.is_heard(now),
        };
        let heard = ways.ways.iter().enumerate().filter(|(_, way)| is_heard(way));
        heard.fold(0, |bits, (way, _)| bits | 1 << way)
    }

    /// Returns the ways by which a report goes.
    pub(crate) fn all(&self, server: SocketAddr) -> impl Iterator<Item = WayTo> {
        self.servers.get(&server).into_iter().flat_map(|ways| ways.ways.iter().map(|way| way.to))
    }

    /// Takes the report of a server about this one.
    pub(crate) fn reported(&mut self, server: SocketAddr, heard: u8) {
        let Some(ways) = self.servers.get_mut(&server) else { return };
        (ways.arrives, ways.unsure) = (Some(heard), Time::ZERO);
        // It hears this node by another way only.
        if !ways.arrives(ways.best)
            && let Some(way) = (0..ways.ways.len()).find(|way| ways.arrives(*way))
        {
            ways.best = way;
        }
    }

    /// Returns the ways that carry nothing, to servers that are heard by another one.
    pub(crate) fn dead(&self, now: Time) -> Vec<DeadWay> {
        let mut dead = Vec::new();
        // Where UDP is blocked, another hint says so.
        for (server, ways) in self.servers.iter().filter(|(_, ways)| ways.stream().is_none()) {
            let lives = |way: &Way| way.since.is_some_and(|since| now.since(since) >= STEADY);
            if !ways.ways.iter().any(|way| way.is_heard(now) && lives(way)) {
                continue;
            }
            for (at, way) in ways.ways.iter().enumerate() {
                let is_heard = way.is_heard(now);
                if !is_heard || !ways.arrives(at) {
                    dead.push(DeadWay { server: *server, address: way.to.address, one_way: is_heard });
                }
            }
        }
        dead
    }
}

impl Ways {
    fn new(addresses: &[SocketAddr]) -> Self {
        let way = |address: &SocketAddr| Way::new(WayTo::by_udp(*address));
        Self {
            ways: addresses.iter().map(way).collect(),
            best: 0,
            doubted: None,
            silent: None,
            unsure: Time::ZERO,
            arrives: None,
        }
    }

    /// Returns the position of the way by TCP.
    fn stream(&self) -> Option<usize> {
        self.ways.iter().position(|way| way.to.by_stream)
    }

    /// Returns whether the server hears this node by a way, as far as it has said that.
    fn arrives(&self, way: usize) -> bool {
        self.arrives.is_none_or(|bits| bits & 1 << way != 0)
    }
}

impl Way {
    const fn new(to: WayTo) -> Self {
        Self { to, heard: None, since: None }
    }

    fn hear(&mut self, now: Time) {
        if !self.is_heard(now) || self.since.is_none() {
            self.since = Some(now);
        }
        self.heard = Some(now);
    }

    fn is_heard(&self, now: Time) -> bool {
        self.heard.is_some_and(|heard| now.since(heard) < HEARD)
    }
}

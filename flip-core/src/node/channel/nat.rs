//! Detects NAT rules and port forwards between servers, and names them in hints for the operator.
//! There are two symptoms:
//!
//! - A rewritten *source*: datagrams are accepted, but come from another address than the known
//!   one. `record_source` notes that.
//! - A rewritten *destination*: datagrams are refused, because each is *sealed* (authenticated) for
//!   the address to which it was sent. That address is not in the datagram, so
//!   `diagnose_seal_mismatch` guesses it: first the addresses of all servers, then every port of
//!   this server's IP address.

use std::net::SocketAddr;

use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::report::hint::OperatorHint;
use crate::wire::ring::key_id;
use crate::wire::seal::HEADER_LEN;

/// Number of ports that are tried for one datagram. This takes a tenth of a millisecond.
const PORTS_PER_DATAGRAM: u16 = 1024;

/// Datagrams that were rewritten on their way, by server.
#[derive(Debug, Default)]
pub(crate) struct NatDetector {
    /// For each server whose accepted datagrams come from an unexpected address: that address, and
    /// when it was last seen.
    rewritten_sources: SortedMap<usize, (SocketAddr, Time)>,
    /// For each server whose datagrams fail authentication (do not *open*): the search for the
    /// address that they were sealed for.
    searches: SortedMap<usize, SealSearch>,
}

/// The search for the address that a server's datagrams are sealed for. Its cost is bounded: every
/// port is tried once per [`limits::HINT_TTL`].
#[derive(Debug)]
struct SealSearch {
    started: Time,
    /// The next port to try at this server's own IP address; none if the search is over.
    next_port: Option<u16>,
    mismatch: SealMismatch,
}

impl SealSearch {
    const fn new(now: Time) -> Self {
        Self { started: now, next_port: Some(0), mismatch: SealMismatch::OtherKey }
    }

    /// Ends the search, because the datagrams are sealed for `addr`.
    const fn finish(&mut self, addr: SocketAddr) {
        self.mismatch = SealMismatch::Address(addr);
        self.next_port = None;
    }
}

/// The reasons why datagrams do not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SealMismatch {
    /// They are sealed with a key that this server does not have.
    OtherKey,
    /// They are sealed with the key in this server's config file, which the cluster does not use
    /// any more.
    FileKey,
    /// The key is known, but they were sealed for another address or with another cluster id.
    SameKey,
    /// They were sealed for this address.
    Address(SocketAddr),
}

impl NatDetector {
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self { rewritten_sources, searches } = self;
        to.map_of_servers(rewritten_sources);
        to.map_of_servers(searches);
    }

    /// Returns why datagrams of a server do not open, if that was examined.
    pub(crate) fn seal_mismatch(&self, server: usize) -> Option<SealMismatch> {
        self.searches.get(&server).map(|search| search.mismatch)
    }
}

impl Ctx {
    /// Records the source address of an accepted datagram. It becomes the server's address if none
    /// was known, or if the server has moved to its configured address. Any other unexpected source
    /// counts as rewritten.
    pub(crate) fn record_source(&mut self, server: usize, from: SocketAddr) {
        // If a session with the server was set up at a new address and is now the one in use, that
        // address becomes the known one first, so that it does not count as rewritten.
        self.follow_live_session(server);

        let known = self.addr_of(server);
        let is_unresolved = known.ip().is_unspecified();
        // A datagram from the configured address proves a move only if the config is newer than the
        // known address. Otherwise the server may have left the configured address, and another
        // server that is there now may have passed the datagram on.
        let has_moved = self.address_predates_config(server) && from == self.config.servers[server].addr;

        if is_unresolved || has_moved {
            // With `true`, an address other than the configured one would be written into the
            // config. That is only for a server that was seen to move.
            let was_live = false;
            self.record_address(server, from, was_live);
        } else if from != known {
            self.channel.nat.rewritten_sources.insert(server, (from, self.now));
        } else if !self.channel.nat.rewritten_sources.is_empty() {
            // The datagram with the other address was passed on by somebody else, or the NAT rule
            // is gone.
            self.channel.nat.rewritten_sources.remove(&server);
        }
    }

    /// Looks for the address that a datagram was sealed for, because its header MAC does not fit
    /// this server's.
    pub(crate) fn diagnose_seal_mismatch(&mut self, from: SocketAddr, data: &[u8]) {
        let Some(head) = data.first_chunk::<HEADER_LEN>() else { return };
        let Some(server) = self.config.servers.position_of_sender(from) else { return };
        // The filter has the keys with which this server checks the MAC of a header.
        let filter = self.channel.seals.filter();

        let search = self.channel.nat.searches.entry(server).or_insert_with(|| SealSearch::new(self.now));
        if self.now.since(search.started) > limits::HINT_TTL {
            *search = SealSearch::new(self.now);
        }

        if !filter.has_key_of(head) {
            // The second byte of a header is the id of its key.
            let is_file_key = head[1] == key_id(&self.config.key);
            search.mismatch = if is_file_key { SealMismatch::FileKey } else { SealMismatch::OtherKey };
            return;
        }
        let Some(first_port) = search.next_port else { return };

        // The first datagram with a known key is checked against the addresses of all servers. It
        // is the first if `mismatch` still blames the key, as it does in a new search.
        if matches!(search.mismatch, SealMismatch::OtherKey | SealMismatch::FileKey) {
            search.mismatch = SealMismatch::SameKey;
            let mut configured = self.config.servers.iter().map(|server| server.addr);
            if let Some(addr) = configured.find(|addr| filter.is_sealed_for(head, *addr)) {
                search.finish(addr);
                return;
            }
        }

        // Each datagram is checked against the next range of ports at this server's IP address.
        let own_ip = filter.local_addr().ip();
        let last_port = first_port.saturating_add(PORTS_PER_DATAGRAM - 1);
        let mut candidates = (first_port..=last_port).map(|port| SocketAddr::new(own_ip, port));
        match candidates.find(|addr| filter.is_sealed_for(head, *addr)) {
            Some(addr) => search.finish(addr),
            None => search.next_port = last_port.checked_add(1),
        }
    }

    /// Returns why datagrams of a server do not open, as the end of a hint that begins with
    /// "datagrams from … (server …) ".
    pub(crate) fn describe_seal_mismatch(&self, server: usize) -> String {
        let here = self.local_addr();
        let id = &self.config.servers[server].id;

        match self.channel.nat.seal_mismatch(server) {
            Some(SealMismatch::Address(addr)) if addr.ip() == here.ip() => {
                let sent_to = addr.port();
                let port = here.port();
                format!(
                    "were sent to port {sent_to} but arrived on port {port}: a NAT rule rewrites the port; \
                     exempt UDP port {port} from NAT on both hosts, or correct the port in the config of {id}"
                )
            }
            Some(SealMismatch::Address(addr)) => format!(
                "were sent to {addr} but arrived on {here}: either a NAT rule rewrites the address, or the \
                 config of {id} has a different address for this server"
            ),
            Some(SealMismatch::SameKey) => format!(
                "cannot be decrypted although the key matches: either {id} has a different cluster_id, or \
                 its config does not list this server as {here}; compare the configs"
            ),
            Some(SealMismatch::FileKey) => format!(
                "cannot be decrypted: {id} uses a key that was removed from the cluster but is still in this \
                 server's config file"
            ),
            Some(SealMismatch::OtherKey) | None => {
                "cannot be decrypted: key or cluster_id mismatch; copy the key file of a working server to \
                 the servers with a different key, and restart them. In a new cluster, copy it from any \
                 server"
                    .to_owned()
            }
        }
    }

    /// Returns a hint for each server whose messages are accepted though they come from another
    /// address than the configured one.
    pub(crate) fn nat_hints(&self, now: Time) -> Vec<OperatorHint> {
        let sources = self.channel.nat.rewritten_sources.iter();
        let recent = sources.filter(|(_, (_, at))| now.since(*at) <= limits::HINT_TTL);
        recent.map(|(server, (from, _))| self.nat_hint(*server, *from)).collect()
    }

    /// Returns the hint for a server whose messages come from the rewritten address `from`.
    fn nat_hint(&self, server: usize, from: SocketAddr) -> OperatorHint {
        let id = &self.config.servers[server].id;
        let addr = self.addr_of(server);
        let port = addr.port();
        let (actual, expected) = if from.ip() == addr.ip() {
            (format!("port {}", from.port()), format!("port {port}"))
        } else {
            (from.to_string(), addr.to_string())
        };

        OperatorHint::new(format!(
            "messages from server {id} are accepted, but come from {actual} instead of {expected}: a NAT \
             rule rewrites the source"
        ))
        .act(format!(
            "to exempt flip from NAT, run on the NAT host: iptables -t nat -I POSTROUTING -p udp --sport \
             {port} -j ACCEPT"
        ))
    }
}

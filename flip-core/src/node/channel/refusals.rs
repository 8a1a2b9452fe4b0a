//! Counts the datagrams that `admission` and the handshake refuse, and reports them as events at a
//! limited rate. It also remembers which known servers they came from. The operator's hints use
//! that: a server whose datagrams are refused is not down, but has another key or address.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::base::event::{Event, Refusal};
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::channel::rate_limit::pass_rate_limit;

/// Number of undecryptable datagrams from one server at which the operator gets a hint.
pub(crate) const UNDECRYPTABLE_HINT_THRESHOLD: u32 = 3;

/// The refused datagrams: how many, and from which servers.
#[derive(Debug, Default)]
pub(crate) struct RefusedDatagrams {
    /// By position in `Refusal::ALL`.
    counts: [RefusalCount; Refusal::ALL.len()],
    /// By server, the datagrams from its address that could not be decrypted.
    pub(crate) undecryptable: SortedMap<usize, UndecryptableDatagrams>,
    /// Servers that sent from another address than the known one: the address, when, and whether
    /// another daemon runs under the same id. `handshake` and `membership::duplicate` add the
    /// entries.
    pub(crate) seen_at_other_address: SortedMap<usize, (SocketAddr, Time, bool)>,
    /// When a second daemon was last reported.
    duplicate_reported_at: Option<Time>,
}

/// The datagrams that were refused for one reason.
#[derive(Clone, Copy, Debug, Default)]
struct RefusalCount {
    count: u64,
    /// When one of them was last reported as an event.
    reported_at: Option<Time>,
}

/// Datagrams of one server that could not be decrypted.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UndecryptableDatagrams {
    pub(crate) reason: Refusal,
    pub(crate) count: u32,
    pub(crate) first_at: Time,
    pub(crate) last_at: Time,
}

impl Ctx {
    /// Counts a refused datagram. Reports it unless another one was reported for the same reason a
    /// moment ago.
    pub(crate) fn refuse(&mut self, from: SocketAddr, why: Refusal) {
        // The config may list another server at this server's address, as when this server is
        // renamed. This node then receives its own datagrams to that server, and there is no second
        // daemon.
        if why == Refusal::OwnId && from == self.local_addr() {
            return;
        }

        if matches!(why, Refusal::Version | Refusal::Cluster | Refusal::Seal) {
            self.channel.refused.record_undecryptable(&self.config, from, why, self.now);
        }
        if why == Refusal::OwnId {
            self.report_duplicate(self.config.me, from);
        }

        let is_reported = self.channel.refused.count_and_rate_limit(why, self.now);
        if is_reported {
            self.event(Event::Refused { from, why });
        }
    }

    /// Returns whether a server runs, although none of its datagrams counts.
    pub(crate) fn runs_unaccepted(&self, server: usize, now: Time) -> bool {
        self.channel.refused.has_recent_from(server, now)
            || self.channel.sessions.withholds_proof(server, now)
    }

    /// Reports that two daemons use the id of a server, unless that was done recently.
    pub(crate) fn report_duplicate(&mut self, server: usize, from: SocketAddr) {
        let reported_at = &mut self.channel.refused.duplicate_reported_at;
        if pass_rate_limit(reported_at, limits::DUPLICATE_ID_WINDOW, self.now) {
            self.event(Event::DuplicateId { server, from });
        }
    }
}

impl RefusedDatagrams {
    /// Returns the number of refused datagrams, by position in `Refusal::ALL`.
    pub(crate) fn by_reason(&self) -> [u64; Refusal::ALL.len()] {
        self.counts.map(|refusals| refusals.count)
    }

    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self { counts: _, undecryptable, seen_at_other_address, duplicate_reported_at: _ } = self;
        to.map_of_servers(undecryptable);
        to.map_of_servers(seen_at_other_address);
    }

    /// Returns whether refused datagrams came from a server or in its name.
    pub(crate) fn has_any_from(&self, server: usize) -> bool {
        self.undecryptable.contains_key(&server) || self.seen_at_other_address.contains_key(&server)
    }

    /// Returns whether refused datagrams came recently from a server or in its name. They show that
    /// the server is running.
    pub(crate) fn has_recent_from(&self, server: usize, now: Time) -> bool {
        let undecryptable = self.undecryptable.get(&server).map(|undecryptable| undecryptable.last_at);
        let elsewhere = self.seen_at_other_address.get(&server).map(|(_, last, _)| *last);
        [undecryptable, elsewhere].into_iter().flatten().any(|last| now.since(last) <= limits::HINT_TTL)
    }

    /// Returns the number of refused datagrams for each reason that occurred.
    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        let occurred = Refusal::ALL.iter().zip(self.by_reason()).filter(|(_, count)| *count > 0);
        occurred.map(|(why, count)| (format!("{why:?}").to_lowercase(), count)).collect()
    }

    /// Counts a refused datagram. Returns true if it is to be reported.
    fn count_and_rate_limit(&mut self, why: Refusal, now: Time) -> bool {
        let Some(at) = Refusal::ALL.iter().position(|each| *each == why) else { return false };
        let RefusalCount { count, reported_at } = &mut self.counts[at];
        *count += 1;
        pass_rate_limit(reported_at, limits::MIN_REFUSAL_EVENT_INTERVAL, now)
    }

    /// Records that a datagram from a server's own address could not be decrypted. The count starts
    /// again after a long pause, or if the reason changes. Allocates memory once per server.
    fn record_undecryptable(&mut self, config: &Config, from: SocketAddr, why: Refusal, now: Time) {
        let Some(server) = config.servers.position_of_sender(from) else { return };

        let fresh = UndecryptableDatagrams { reason: why, count: 0, first_at: now, last_at: now };
        let entry = self.undecryptable.entry(server).or_insert(fresh);
        if now.since(entry.last_at) > limits::HINT_TTL || entry.reason != why {
            *entry = fresh;
        }

        entry.count = entry.count.saturating_add(1);
        entry.last_at = now;
    }

    /// Returns whether so many datagrams from an address could not be decrypted that the operator
    /// gets a hint.
    pub(crate) fn exceeds_hint_threshold(&self, config: &Config, from: SocketAddr) -> bool {
        let entry =
            config.servers.position_of_sender(from).and_then(|server| self.undecryptable.get(&server));
        entry.is_some_and(|entry| entry.count >= UNDECRYPTABLE_HINT_THRESHOLD)
    }
}

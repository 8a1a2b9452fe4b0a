//! The neighbour caches of clients: the host at which each client believes an address to be.

use std::time::Duration;

use super::world::SimWorld;
use super::world_event::WorldEvent;
use crate::base::time::Time;
use crate::config::SystemKind;

/// Two clients, on the segments of the first and the last host.
pub(super) struct SimClients {
    beside: [usize; 2],
    /// Per client and item: the host that it sends to.
    cache: [Vec<Option<usize>>; 2],
    /// Per client and item: when an announcement last failed to reach the client, unless a later
    /// one did.
    missed: [Vec<Option<Time>>; 2],
    /// When the host beside each client was last found to be away, by itself or by others.
    away: [Option<Time>; 2],
}

impl SimClients {
    pub(super) fn new(hosts: usize, items: usize) -> Self {
        Self {
            beside: [0, hosts - 1],
            cache: [vec![None; items], vec![None; items]],
            missed: [vec![None; items], vec![None; items]],
            away: [None; 2],
        }
    }

    /// Notes that a host was declared down, or saw that it is isolated.
    pub(super) fn seen_away(&mut self, host: usize, now: Time) {
        for client in 0..2 {
            if self.beside[client] == host {
                self.away[client] = Some(now);
            }
        }
    }
}

/// When a burst repeats its announcement. After that, one follows every `REFRESH_MS`.
const BURST_MS: [u64; 4] = [100, 200, 1_000, 5_000];
const REFRESH_MS: u64 = 60_000;

impl SimWorld {
    /// Begins a burst of announcements.
    pub(super) fn announce(&mut self, index: usize, item: usize) {
        self.send_announcement(index, item);
        let burst = self.token();
        self.hosts[index].bursts[item] = Some(burst);
        let at = self.now + Duration::from_millis(BURST_MS[0]);
        self.queue.push(at, WorldEvent::Announce { host: index, item, burst, n: 0 });
    }

    pub(super) fn announce_again(&mut self, index: usize, item: usize, burst: u64, n: usize) {
        if self.hosts[index].bursts[item] != Some(burst) {
            return;
        }
        // A stopped process leaves out the announcements that were due meanwhile.
        if self.hosts[index].runs(self.now) {
            self.send_announcement(index, item);
        }
        let pause = match BURST_MS.get(n + 1) {
            Some(next) => next - BURST_MS[n],
            None => REFRESH_MS,
        };
        let at = self.now + Duration::from_millis(pause);
        self.queue
            .push(at, WorldEvent::Announce { host: index, item, burst, n: (n + 1).min(BURST_MS.len()) });
    }

    /// Rule K3: when a drained server releases an item, no client that could learn of the successor
    /// sends to it. Describes a client that does.
    pub(super) fn left_behind(&self, index: usize, item: usize) -> Option<String> {
        // A server that was cut off a moment ago announces its items again, perhaps before it
        // learns of the drain.
        let lately = self.now - Duration::from_secs(1);
        if (0..self.hosts.len()).any(|other| other != index && !self.network.was_good(index, other, lately)) {
            return None;
        }
        for client in 0..2 {
            let beside = self.clients.beside[client];
            let believed = self.clients.cache[client][item] == Some(index);
            let notified = self.clients.missed[client][item].is_none() && beside != index;
            if believed && notified && self.network.is_calm() {
                return Some(format!(
                    "n{index} lets go of item {item}, and client {client} still sends to it"
                ));
            }
        }
        None
    }

    /// Sends an announcement to all clients that are not cut off.
    fn send_announcement(&mut self, index: usize, item: usize) {
        if !self.hosts[index].answers(item, self.things[item].release, self.now) {
            return;
        }
        for client in 0..2 {
            let beside = self.clients.beside[client];
            if beside == index || !self.network.is_cut(index, beside) {
                self.clients.cache[client][item] = Some(index);
                self.clients.missed[client][item] = None;
            } else {
                super::reached!("world: an announcement did not reach a client");
                self.clients.missed[client][item] = Some(self.now);
            }
        }
    }

    /// Rule K4: at rest, every client sends to the one host that holds the item. Describes a client
    /// that does not. A client is excused if it missed the news during a cut that nobody could
    /// notice.
    pub(super) fn stale_client(&self) -> Option<String> {
        for (item, thing) in self.things.iter().enumerate() {
            let [holder] = self.truth.holders(item) else { continue };
            if thing.kind == SystemKind::Replicate || thing.release == crate::config::ReleaseMechanism::Hook {
                continue;
            }
            for client in 0..2 {
                let Some(believed) = self.clients.cache[client][item] else { continue };
                let noticed = match (self.clients.missed[client][item], self.clients.away[client]) {
                    (Some(missed), Some(away)) => away >= missed,
                    (Some(_), None) => false,
                    (None, _) => true,
                };
                if believed != *holder && noticed {
                    return Some(format!(
                        "K4: client {client} still sends to n{believed} for item {item}, which n{holder} holds"
                    ));
                }
            }
        }
        None
    }
}

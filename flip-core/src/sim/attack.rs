//! Attackers: recorded datagrams are sent again, plausible ones are forged, and a member seals
//! nonsense.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::duplicate_daemon::ATTACKER_HOST;
use super::world::SimWorld;
use super::world_event::{DatagramOrigin, WorldEvent};
use crate::wire::message::{MemberId, Message};

impl SimWorld {
    /// Sends this host again what it has received, and sometimes what another host has received,
    /// which its replay window does not know. One datagram in three comes from an address of the
    /// attacker's own.
    pub(super) fn replay(&mut self, host: usize, count: u32, old: bool) {
        for n in 0..count {
            let to =
                if self.rng.random_bool(0.25) { self.rng.random_range(0..self.hosts.len()) } else { host };
            let of_run = |(from, _, run_ids): &&(usize, Vec<u8>, (u64, u64))| {
                (*run_ids == (self.hosts[*from].run_id, self.hosts[to].run_id)) != old
            };
            let recorded: Vec<_> = self.recorded.get(to).into_iter().flatten().filter(of_run).collect();
            let Some((sender, data, _)) = recorded.choose(&mut self.rng) else { continue };
            let from = if self.rng.random_ratio(1, 3) { ATTACKER_HOST } else { *sender };
            let at = self.now + Duration::from_micros(u64::from(n) * 50);
            let data = data.clone();
            self.queue
                .push(at, WorldEvent::Datagram { from, to: host, data, kind: DatagramOrigin::Replayed });
        }
    }

    pub(super) fn forge(&mut self, host: usize, count: u32, span: Duration) {
        let sample = self.recorded.get(host).and_then(|recorded| recorded.back()).cloned();
        for n in 0..count {
            let from = self.rng.random_range(0..self.hosts.len());
            let mut data = sample.as_ref().map_or_else(|| vec![0xF1; 60], |(_, data, _)| data.clone());
            let len = data.len();
            match self.rng.random_range(0..6) {
                // A valid header with an unused counter.
                0..=2 => {
                    let counter: u64 = self.rng.random();
                    data[16..24].copy_from_slice(&counter.to_be_bytes());
                }
                3 => {
                    let at = self.rng.random_range(0..len);
                    data[at] ^= self.rng.random_range(1..=255u8);
                }
                4 => data.truncate(self.rng.random_range(0..len)),
                _ => {
                    data = (0..self.rng.random_range(0..1_500)).map(|_| self.rng.random()).collect();
                }
            }
            let at = self.now + span * n / count.max(1);
            self.queue.push(at, WorldEvent::Datagram { from, to: host, data, kind: DatagramOrigin::Forged });
        }
    }

    /// Makes a member seal what no release sends: a field that claims to be longer than the rest,
    /// perhaps after a valid message. None of it may be accepted.
    pub(super) fn garble(&mut self, from: usize, to: usize, count: u32) {
        for n in 0..count {
            let mut body = Vec::new();
            if self.rng.random_bool(0.5) {
                let about = MemberId { id: self.rng.random(), generation: self.rng.random() };
                Message::Hint(about).encode(&mut body);
            }
            // Kind 13 has no length of its own, and the receive path handles kinds from 32 on.
            body.push(self.rng.random_range(1..13));
            body.extend([0xFF; 2]);
            body.extend((0..self.rng.random_range(0..200)).map(|_| self.rng.random::<u8>()));
            // A server that was taken out of the config receives nothing.
            let knows = |node: &&mut Box<crate::node::Node>| from != to && to < node.config().servers.len();
            let Some(node) = self.hosts[from].node.as_mut().filter(knows) else { return };
            let data = node.parts.seal_for(to, body);
            let at = self.now + Duration::from_micros(u64::from(n) * 50);
            self.queue.push(at, WorldEvent::Datagram { from, to, data, kind: DatagramOrigin::Garbled });
        }
    }
}

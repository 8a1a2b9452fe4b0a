//! Limits the incoming TCP connections, so that a flood cannot lock out the cluster's members.
//!
//! `admit` counts the connections per source address, and per *class*: members, whose address is in
//! the config, and all others. An admitted connection then waits for a *slot* before its frame is
//! read, which limits the memory in use. Members may take any slot, and others only a shared one.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::os::lock;

/// How many frames are read and answered at a time, from any source.
pub(super) const SHARED_SLOTS: usize = 8;
/// Additional slots of this kind for addresses of members.
pub(super) const MEMBER_SLOTS: usize = 8;
/// Connections from one address at a time. An address that several servers share gets this many for
/// each.
pub(super) const MAX_CONNECTIONS_PER_ADDRESS: usize = 4;
/// Connections of members at a time, and equally many of non-members. One that waits for a slot
/// costs only a socket.
const MAX_CONNECTIONS_PER_CLASS: usize = 128;

/// Counts the open connections, and hands out the slots for reading frames.
pub(super) struct ConnectionLimiter {
    counts: Mutex<ConnectionCounts>,
    shared_slots: Semaphore,
    member_slots: Semaphore,
}

#[derive(Default)]
struct ConnectionCounts {
    by_source: HashMap<IpAddr, usize>,
    members: usize,
    non_members: usize,
}

impl ConnectionCounts {
    const fn count_mut(&mut self, is_member: bool) -> &mut usize {
        if is_member { &mut self.members } else { &mut self.non_members }
    }
}

impl Default for ConnectionLimiter {
    fn default() -> Self {
        Self {
            counts: Mutex::default(),
            shared_slots: Semaphore::new(SHARED_SLOTS),
            member_slots: Semaphore::new(MEMBER_SLOTS),
        }
    }
}

impl ConnectionLimiter {
    /// Admits a connection; `None` if a limit is reached. `servers` is the number of configured
    /// servers with that source address: zero for a non-member.
    pub(super) fn admit(self: &Arc<Self>, from: IpAddr, servers: usize) -> Option<ConnectionPermit> {
        let is_member = servers > 0;
        let source = if is_member { from } else { source_prefix(from) };

        let mut counts = self.counts();
        let from_source = counts.by_source.get(&source).copied().unwrap_or(0);
        let is_source_full = from_source >= MAX_CONNECTIONS_PER_ADDRESS * servers.max(1);
        let is_class_full = *counts.count_mut(is_member) >= MAX_CONNECTIONS_PER_CLASS;
        if is_source_full || is_class_full {
            return None;
        }

        counts.by_source.insert(source, from_source + 1);
        *counts.count_mut(is_member) += 1;
        Some(ConnectionPermit { limiter: Arc::clone(self), source, is_member })
    }

    fn counts(&self) -> MutexGuard<'_, ConnectionCounts> {
        // Nothing panics between two changes that belong together.
        lock(&self.counts)
    }
}

/// Returns the unit in which sources are counted: a host with IPv6 usually controls its whole /64.
fn source_prefix(from: IpAddr) -> IpAddr {
    match from {
        IpAddr::V4(_) => from,
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & !u128::from(u64::MAX)).into()),
    }
}

/// The permit of one admitted connection. Dropping it makes room for another.
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    source: IpAddr,
    is_member: bool,
}

impl ConnectionPermit {
    /// Waits until the frame may be read.
    pub(super) async fn acquire_slot(&self) -> SemaphorePermit<'_> {
        let slot = tokio::select! {
            biased;
            slot = self.limiter.member_slots.acquire(), if self.is_member => slot,
            slot = self.limiter.shared_slots.acquire() => slot,
        };
        slot.expect("nobody closes the semaphores")
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts();
        *counts.count_mut(self.is_member) -= 1;

        if let Some(from_source) = counts.by_source.get_mut(&self.source) {
            *from_source -= 1;
            if *from_source == 0 {
                counts.by_source.remove(&self.source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn no_source_uses_up_the_permits_of_others() {
        let limiter = Arc::new(ConnectionLimiter::default());
        let enter = |from: &str, servers, count: usize| -> Vec<_> {
            (0..count).map_while(|_| limiter.admit(ip(from), servers)).collect()
        };
        let one = enter("192.0.2.1", 0, 100);
        assert_eq!(one.len(), MAX_CONNECTIONS_PER_ADDRESS);
        assert_eq!(enter("192.0.2.2", 0, 100).len(), MAX_CONNECTIONS_PER_ADDRESS, "another address");
        assert_eq!(
            enter("192.0.2.3", 3, 100).len(),
            3 * MAX_CONNECTIONS_PER_ADDRESS,
            "three servers on one host"
        );
        let network = enter("2001:db8::1", 0, 1);
        assert_eq!(
            enter("2001:db8::ffff:1", 0, 100).len(),
            MAX_CONNECTIONS_PER_ADDRESS - 1,
            "the same network"
        );
        assert_eq!(enter("2001:db8:0:1::1", 0, 100).len(), MAX_CONNECTIONS_PER_ADDRESS, "another network");
        drop((one, network));
        assert_eq!(enter("192.0.2.1", 0, 100).len(), MAX_CONNECTIONS_PER_ADDRESS, "they are free again");

        let flood: Vec<_> = (0..100).flat_map(|n| enter(&format!("198.51.100.{n}"), 0, 100)).collect();
        assert_eq!(flood.len(), MAX_CONNECTIONS_PER_CLASS);
        assert!(limiter.admit(ip("192.0.2.1"), 0).is_none());
        assert!(limiter.admit(ip("192.0.2.1"), 1).is_some(), "members have places of their own");
        drop(flood);
        let counts = limiter.counts();
        assert_eq!((counts.by_source.len(), counts.members, counts.non_members), (0, 0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn members_have_slots_of_their_own() {
        let limiter = Arc::new(ConnectionLimiter::default());
        let [stranger, member] =
            [0, 1].map(|servers| limiter.admit(ip("192.0.2.1"), servers).expect("a place"));
        let mut slots = Vec::new();
        for _ in 0..SHARED_SLOTS {
            slots.push(stranger.acquire_slot().await);
        }
        let start = tokio::time::Instant::now();
        let limit = std::time::Duration::from_secs(60);
        let late = tokio::time::timeout(limit, stranger.acquire_slot()).await;
        assert!(late.is_err(), "strangers took more than is open to all");
        for _ in 0..MEMBER_SLOTS {
            slots.push(member.acquire_slot().await);
        }
        drop(slots.remove(0));
        slots.push(member.acquire_slot().await);
        assert_eq!(start.elapsed(), limit, "only the stranger waited");
    }
}

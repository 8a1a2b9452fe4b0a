//! Limits on the number of connections, in total and per source.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit};

/// How many frames are read and answered at a time, from any source.
pub(super) const OPEN: usize = 8;
/// Additional slots of this kind for addresses of members.
pub(super) const RESERVED: usize = 8;
/// Connections from one address at a time. An address that several servers share gets this many for
/// each.
pub(super) const PER_ADDRESS: usize = 4;
/// Connections of members at a time, and equally many of strangers. One that waits for a slot costs
/// only a socket.
const CONNECTIONS: usize = 128;

/// Keeps account of the open connections.
pub(super) struct Door {
    inside: Mutex<Inside>,
    open: Semaphore,
    reserved: Semaphore,
}

#[derive(Default)]
struct Inside {
    by_source: HashMap<IpAddr, usize>,
    members: usize,
    strangers: usize,
}

impl Inside {
    const fn of_kind(&mut self, member: bool) -> &mut usize {
        if member { &mut self.members } else { &mut self.strangers }
    }
}

impl Default for Door {
    fn default() -> Self {
        Self { inside: Mutex::default(), open: Semaphore::new(OPEN), reserved: Semaphore::new(RESERVED) }
    }
}

impl Door {
    /// Admits a connection from an address that `servers` servers of the config have; `None` if
    /// there is no room.
    pub(super) fn enter(self: &Arc<Self>, from: IpAddr, servers: usize) -> Option<Place> {
        let member = servers > 0;
        let source = if member { from } else { network(from) };
        let mut inside = self.inside();
        let here = inside.by_source.get(&source).copied().unwrap_or(0);
        if here >= PER_ADDRESS * servers.max(1) || *inside.of_kind(member) >= CONNECTIONS {
            return None;
        }
        inside.by_source.insert(source, here + 1);
        *inside.of_kind(member) += 1;
        Some(Place { door: Arc::clone(self), source, member })
    }

    fn inside(&self) -> MutexGuard<'_, Inside> {
        // Nothing panics between two changes that belong together.
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the unit in which sources are counted: a host with IPv6 usually controls its whole /64.
fn network(from: IpAddr) -> IpAddr {
    match from {
        IpAddr::V4(_) => from,
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & !u128::from(u64::MAX)).into()),
    }
}

/// The place of a connection; dropping it frees the place.
pub(super) struct Place {
    door: Arc<Door>,
    source: IpAddr,
    member: bool,
}

impl Place {
    /// Waits until the frame may be read.
    pub(super) async fn slot(&self) -> SemaphorePermit<'_> {
        let slot = tokio::select! {
            biased;
            slot = self.door.reserved.acquire(), if self.member => slot,
            slot = self.door.open.acquire() => slot,
        };
        slot.expect("nobody closes the semaphores")
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut inside = self.door.inside();
        *inside.of_kind(self.member) -= 1;
        if let Some(here) = inside.by_source.get_mut(&self.source) {
            *here -= 1;
            if *here == 0 {
                inside.by_source.remove(&self.source);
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
    fn nobody_takes_the_places_of_others() {
        let door = Arc::new(Door::default());
        let enter = |from: &str, servers, count: usize| -> Vec<_> {
            (0..count).map_while(|_| door.enter(ip(from), servers)).collect()
        };
        let one = enter("192.0.2.1", 0, 100);
        assert_eq!(one.len(), PER_ADDRESS);
        assert_eq!(enter("192.0.2.2", 0, 100).len(), PER_ADDRESS, "another address");
        assert_eq!(enter("192.0.2.3", 3, 100).len(), 3 * PER_ADDRESS, "three servers on one host");
        let network = enter("2001:db8::1", 0, 1);
        assert_eq!(enter("2001:db8::ffff:1", 0, 100).len(), PER_ADDRESS - 1, "the same network");
        assert_eq!(enter("2001:db8:0:1::1", 0, 100).len(), PER_ADDRESS, "another network");
        drop((one, network));
        assert_eq!(enter("192.0.2.1", 0, 100).len(), PER_ADDRESS, "they are free again");

        let horde: Vec<_> = (0..100).flat_map(|n| enter(&format!("198.51.100.{n}"), 0, 100)).collect();
        assert_eq!(horde.len(), CONNECTIONS);
        assert!(door.enter(ip("192.0.2.1"), 0).is_none());
        assert!(door.enter(ip("192.0.2.1"), 1).is_some(), "members have places of their own");
        drop(horde);
        let inside = door.inside();
        assert_eq!((inside.by_source.len(), inside.members, inside.strangers), (0, 0, 0));
    }

    #[tokio::test]
    async fn members_have_slots_of_their_own() {
        let door = Arc::new(Door::default());
        let [stranger, member] = [0, 1].map(|servers| door.enter(ip("192.0.2.1"), servers).expect("a place"));
        let mut slots = Vec::new();
        for _ in 0..OPEN {
            slots.push(stranger.slot().await);
        }
        let late = tokio::time::timeout(std::time::Duration::ZERO, stranger.slot()).await;
        assert!(late.is_err(), "strangers took more than is open to all");
        for _ in 0..RESERVED {
            slots.push(member.slot().await);
        }
        drop(slots.remove(0));
        slots.push(member.slot().await);
    }
}

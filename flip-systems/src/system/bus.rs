//! Messages between the systems of different servers, separate from the core's own protocol.
//!
//! A message is sent once, sealed like all traffic, to servers that are up. It may be lost or
//! arrive out of order. So the bus is for best-effort data: neighbours that another server has
//! seen, or a request to check whether an address answers. Data that must not be lost belongs in
//! the core.
//!
//! Servers are identified by numbers, initially their positions in the config with which the
//! systems were opened. A server keeps its number when the config changes, and a new server gets
//! the next free one: see [`Bus::number`].
//!
//! The `Bus` itself does no I/O. It has two queues that systems fill and the event loop empties:
//! outgoing messages (`send`), and results of takeover checks (`confirm`).

use std::any::Any;
use std::collections::VecDeque;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use flip_core::AddressResponder;
use flip_core::id::ItemRef;
use flip_core::internal::limits;
use flip_runtime::os::lock;
use tokio::sync::Notify;

use crate::linux::mark::HostMark;

/// How many messages may wait for the loop. It takes them as fast as it can, so this only has to
/// hold a burst.
pub const BUS_QUEUE_CAPACITY: usize = 1024;

/// The topics of messages. Numbers from 128 up are for the systems of programs that embed a node.
pub mod topic {

    /// Neighbours that a server's interfaces have seen.
    pub const NEIGHBOURS: u8 = 1;
    /// Asks the receiver to resolve addresses afresh.
    pub const RESOLVE: u8 = 2;
    /// The answer to `RESOLVE`: the MAC addresses that answered.
    pub const RESOLVED: u8 = 3;
    /// MAC addresses of the sender's interfaces.
    pub const MACS: u8 = 4;
    /// The clients that are connected to an address (`ip::tcp::reset`).
    pub const CONNECTIONS: u8 = 16;
    /// Connections that the former holder of an address is draining (`ip::tcp::drain`).
    pub const DRAINING: u8 = 17;
}

/// A message for systems of other servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BusMessage {
    /// Number of the receiving server; `None` for all.
    pub to: Option<usize>,
    /// One of the numbers in [`topic`], or one of the program's own.
    pub topic: u8,
    /// At most [`limits::MAX_USER_MESSAGE_LEN`] bytes.
    pub data: Vec<u8>,
}

/// Queues the messages that systems send. Passed to
/// [`Handler::open`](crate::system::Handler::open).
#[derive(Debug, Default)]
pub struct Bus {
    messages: Mutex<VecDeque<BusMessage>>,
    message_ready: Notify,
    /// The numbers of the other servers that are up.
    members: Mutex<Vec<usize>>,
    /// Notified when the list of members changes.
    membership_changed: Notify,
    confirmations: Mutex<VecDeque<TakeoverCheckResult>>,
    confirmation_ready: Notify,
    /// The numbers of the servers, by position in the config. If empty, each position is the
    /// number.
    numbers: Mutex<Vec<usize>>,
    /// The state that the ip systems on this bus share. Only they know its type.
    pub(crate) ip_state: Mutex<Option<Weak<dyn Any + Send + Sync>>>,
    /// The mark of the node's addresses. Systems that no node has opened have none.
    pub(crate) mark: Weak<HostMark>,
    /// True if the draining connections have changed since they were last passed to the node.
    #[cfg(feature = "ip")]
    pub(crate) draining_changed: AtomicBool,
    /// True if a fence in the kernel blocks the addresses of the ip systems exactly when a lease
    /// expires.
    pub(crate) fenced: Arc<AtomicBool>,
}

/// The result of another server's check of who answers for an item that is here, for
/// `Input::Confirmed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakeoverCheckResult {
    /// The item.
    pub item: ItemRef,
    /// Number of the server that checked.
    pub by: usize,
    /// The host that answered.
    pub answered: AddressResponder,
}

impl Bus {
    pub(crate) fn with_mark(mark: Weak<HostMark>) -> Self {
        Self { mark, ..Self::default() }
    }

    /// Returns the number of the server at this position of the current config.
    #[must_use]
    pub fn number(&self, position: usize) -> usize {
        lock(&self.numbers).get(position).copied().unwrap_or(position)
    }

    /// Returns the position of the server with this number; `None` if the config does not have it.
    pub(crate) fn position(&self, number: usize) -> Option<usize> {
        let numbers = lock(&self.numbers);
        if numbers.is_empty() { Some(number) } else { numbers.iter().position(|known| *known == number) }
    }

    pub(crate) fn set_numbers(&self, numbers: Vec<usize>) {
        *lock(&self.numbers) = numbers;
    }

    /// Sends a message to the server with the number `to`, or to all that are up. Returns false,
    /// and sends nothing, if the message is too long or too many are waiting.
    pub fn send(&self, to: Option<usize>, topic: u8, data: Vec<u8>) -> bool {
        if data.len() > limits::MAX_USER_MESSAGE_LEN {
            return false;
        }

        let mut waiting = lock(&self.messages);
        if waiting.len() >= BUS_QUEUE_CAPACITY {
            return false;
        }
        waiting.push_back(BusMessage { to, topic, data });
        drop(waiting);

        self.message_ready.notify_one();
        true
    }

    /// Returns the numbers of the other servers that are up as far as this one knows.
    #[must_use]
    pub fn members(&self) -> Vec<usize> {
        lock(&self.members).clone()
    }

    pub(crate) fn set_members(&self, members: Vec<usize>) {
        *lock(&self.members) = members;
        self.membership_changed.notify_one();
    }

    /// Completes when the members that are up may have changed since the last call. Only one task
    /// at a time may wait.
    pub(crate) async fn members_changed(&self) {
        self.membership_changed.notified().await;
    }

    /// Reports the result of a takeover check to the node: another server has tested which host
    /// answers for an item that is here. If too many reports wait, the oldest is dropped.
    pub fn confirm(&self, confirmed: TakeoverCheckResult) {
        let mut all = lock(&self.confirmations);
        if all.len() >= BUS_QUEUE_CAPACITY {
            all.pop_front();
        }
        all.push_back(confirmed);
        drop(all);

        self.confirmation_ready.notify_one();
    }

    pub(crate) fn take_confirmation(&self) -> Option<TakeoverCheckResult> {
        lock(&self.confirmations).pop_front()
    }

    pub(crate) fn take_message(&self) -> Option<BusMessage> {
        lock(&self.messages).pop_front()
    }

    pub(crate) async fn next_confirmation(&self) -> TakeoverCheckResult {
        super::wait_for(&self.confirmation_ready, || self.take_confirmation()).await
    }

    pub(crate) async fn next_message(&self) -> BusMessage {
        super::wait_for(&self.message_ready, || self.take_message()).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_order_and_are_limited() {
        let bus = Bus::default();
        assert!(!bus.send(None, 1, vec![0; limits::MAX_USER_MESSAGE_LEN + 1]));
        for n in 0..BUS_QUEUE_CAPACITY {
            assert!(bus.send(Some(n), 1, vec![0; limits::MAX_USER_MESSAGE_LEN]));
        }
        assert!(!bus.send(None, 1, Vec::new()), "no more than that");
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            for n in 0..BUS_QUEUE_CAPACITY {
                assert_eq!(bus.next_message().await.to, Some(n));
            }
            // A waiting receiver is woken.
            let (sent, message) = tokio::join!(async { bus.send(None, 7, vec![1]) }, bus.next_message());
            assert!(sent);
            assert_eq!(message, BusMessage { to: None, topic: 7, data: vec![1] });
        });
    }
}

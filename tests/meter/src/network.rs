//! Wraps a member's clock and sockets, to count its traffic and to apply the model of `meter.rs`.
//! In that model, a busy member's own clock runs ahead of the *virtual time* that the test network
//! uses.
//!
//! The network knows nothing of these clocks, so a datagram could arrive before its sender has
//! finished the work that produced it. Therefore the sender appends a trailer of 8 bytes with the
//! time at which the datagram is due. The receiver strips the trailer, and keeps the datagram in an
//! inbox until that time.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use flip_core::Time;
use flip_runtime::environment::{BoxFuture, Endpoint, Environment, FilterWatch, Sockets};
use flip_runtime::net::stream::StreamEvent;
use flip_runtime::net::udp::UdpEvent;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::meter::{CpuLimit, Meter, TICK};

/// The datagrams that a socket's inbox holds before it drops further ones. It applies only under a
/// limit of processor time.
const SOCKET_CAPACITY: usize = 2_500;
/// The system calls of one exchange over TCP.
const SYSCALLS_PER_STREAM: u32 = 20;

/// Returns an endpoint that charges a member's account.
pub(crate) fn metered(endpoint: Endpoint, meter: &Meter, member: usize) -> Endpoint {
    let account = AccountHandle { meter: meter.clone(), member };
    let env = MeteredEnvironment { account: account.clone(), inner: endpoint.env };
    let sockets = MeteredSockets {
        account,
        inner: endpoint.sockets,
        // All members of a network have the same clock, so they all compute the same epoch.
        epoch: Instant::now() - env.inner.now().since(Time::ZERO),
        inbox: BTreeMap::new(),
        received: 0,
    };
    Endpoint { env: Arc::new(env), sockets: Box::new(sockets), addr: endpoint.addr }
}

#[derive(Clone)]
struct AccountHandle {
    meter: Meter,
    member: usize,
}

impl AccountHandle {
    fn clock(&self) -> Instant {
        self.meter.state().clock(self.member)
    }

    fn count_bytes(&self, len: usize) {
        self.meter.state().accounts[self.member].bytes += len as u64;
    }

    fn count_stream(&self, len: usize) {
        let mut state = self.meter.state();
        state.charge_syscalls(SYSCALLS_PER_STREAM);

        let account = &mut state.accounts[self.member];
        account.messages += 1;
        account.streams += 1;
        account.bytes += len as u64;
    }

    /// Charges the member for sending a datagram, and returns when that datagram can be received.
    fn count_datagram(&self, len: usize) -> Instant {
        let mut state = self.meter.state();
        state.charge_syscalls(1);

        let account = &mut state.accounts[self.member];
        account.messages += 1;
        account.bytes += len as u64;
        state.clock(self.member) + state.delay
    }
}

struct MeteredEnvironment {
    account: AccountHandle,
    inner: Arc<dyn Environment>,
}

impl Environment for MeteredEnvironment {
    fn now(&self) -> Time {
        self.inner.now() + (self.account.clock() - Instant::now())
    }

    fn generation(&self) -> u64 {
        self.inner.generation()
    }

    fn has_virtual_clock(&self) -> bool {
        self.inner.has_virtual_clock()
    }

    fn random(&self, buffer: &mut [u8]) -> io::Result<()> {
        self.inner.random(buffer)
    }

    fn resolve<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Vec<IpAddr>, String>> {
        self.inner.resolve(name)
    }

    fn exchange(&self, to: SocketAddr, data: Vec<u8>) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        let account = self.account.clone();
        account.count_stream(data.len());

        let exchange = self.inner.exchange(to, data);
        Box::pin(async move {
            let reply = exchange.await?;
            account.count_bytes(reply.len());
            Ok(reply)
        })
    }
}

/// A member's sockets, which add the trailer to each datagram and honour it on receipt.
struct MeteredSockets {
    account: AccountHandle,
    inner: Box<dyn Sockets>,
    /// The time that trailers count from.
    epoch: Instant,
    /// The datagrams that have arrived, with their senders, by due time and then by order of
    /// arrival.
    inbox: BTreeMap<(Instant, u64), (SocketAddr, Vec<u8>)>,
    /// The number of datagrams so far, which makes the keys of `inbox` unique.
    received: u64,
}

impl MeteredSockets {
    fn enqueue(&mut self, from: SocketAddr, datagram: &[u8]) {
        let mut state = self.account.meter.state();
        if self.inbox.len() >= SOCKET_CAPACITY && state.limit != CpuLimit::Unlimited {
            state.accounts[self.account.member].dropped += 1;
            return;
        }

        let (data, trailer) = datagram.split_last_chunk().expect("all senders are metered");
        let due = self.epoch + Duration::from_nanos(u64::from_le_bytes(*trailer));
        self.received += 1;
        self.inbox.insert((due, self.received), (from, data.to_vec()));
    }
}

impl Sockets for MeteredSockets {
    fn serve(&self, filter: FilterWatch, frames: mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()> {
        self.inner.serve(filter, frames)
    }

    fn ask(
        &self,
        to: SocketAddr,
        data: Vec<u8>,
        frames: mpsc::Sender<StreamEvent>,
    ) -> BoxFuture<'static, ()> {
        let account = self.account.clone();
        account.count_stream(data.len());

        // The request leaves when virtual time has reached the sender's clock. The reply passes
        // through a channel of its own, so that its bytes can be counted.
        let departure = account.clock();
        let (sender, mut events) = mpsc::channel(1);
        let ask = self.inner.ask(to, data, sender);
        Box::pin(async move {
            if departure > Instant::now() + TICK {
                sleep_until(departure).await;
            }
            ask.await;

            let Some(event) = events.recv().await else { return };
            if let StreamEvent::Reply(reply) = &event {
                account.count_bytes(reply.len());
            }
            // The member may have stopped meanwhile.
            let _ = frames.send(event).await;
        })
    }

    fn send_to(&self, data: &[u8], to: SocketAddr) {
        let due = self.account.count_datagram(data.len());
        let trailer = ((due - self.epoch).as_nanos() as u64).to_le_bytes();
        self.inner.send_to(&[data, &trailer].concat(), to);
    }

    fn try_recv(&mut self, buffer: &mut [u8]) -> Option<UdpEvent> {
        while let Some(event) = self.inner.try_recv(buffer) {
            let UdpEvent::Datagram { from, len } = event else { return Some(event) };
            self.enqueue(from, &buffer[..len]);
        }

        let next = self.inbox.first_entry().filter(|entry| entry.key().0 <= Instant::now())?;
        let (from, data) = next.remove();
        self.account.meter.state().charge_syscalls(1);
        buffer[..data.len()].copy_from_slice(&data);
        Some(UdpEvent::Datagram { from, len: data.len() })
    }

    fn wait(&mut self, deadline: Option<Time>) -> BoxFuture<'_, io::Result<()>> {
        let next_due = self.inbox.keys().next().map(|(due, _)| *due);
        let clock = self.account.clock();
        Box::pin(async move {
            // A member that is still busy cannot wake up. After that, it wakes for the next due
            // datagram in the inbox, or for whatever wakes the real sockets.
            if clock > Instant::now() + TICK {
                sleep_until(clock - TICK).await;
            }
            tokio::select! {
                biased;
                () = sleep_until(next_due.unwrap_or(clock)), if next_due.is_some() => Ok(()),
                result = self.inner.wait(deadline) => result,
            }
        })
    }
}

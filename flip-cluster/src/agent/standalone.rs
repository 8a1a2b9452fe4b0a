//! The clock and the ports for `Cluster::local`, a cluster of one process. There are no sockets, so
//! the event loop only waits for its timers.
//!
//! The clock is tokio's, so it follows paused time. It also stands still while the event loop is
//! overdue, as at a breakpoint. So no lease ends, which is safe because there is no other member.

use std::future::{pending, ready};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::DEFAULT_PORT;
use flip_runtime::environment::{BoxFuture, Endpoint, Environment, FilterWatch, Host, Sockets};
use flip_runtime::net::stream::StreamEvent;
use flip_runtime::net::udp::UdpEvent;
use flip_runtime::os::lock;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// How far the clock runs past the time at which the event loop wanted to wake up.
const MAX_LATENESS: Duration = Duration::from_millis(10);

/// Returns an endpoint that sends and receives nothing. Its address is only a name.
pub(super) fn endpoint() -> Endpoint {
    let clock = Clock { set_to: Host::default().now(), set_at: Instant::now(), stops_after: Duration::MAX };
    let host = StandaloneHost(Arc::new(Mutex::new(clock)));

    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
    Endpoint { env: Arc::new(host.clone()), sockets: Box::new(host), addr }
}

struct Clock {
    set_to: Time,
    set_at: Instant,
    stops_after: Duration,
}

#[derive(Clone)]
struct StandaloneHost(Arc<Mutex<Clock>>);

impl Environment for StandaloneHost {
    fn now(&self) -> Time {
        let clock = lock(&self.0);
        clock.set_to + clock.set_at.elapsed().min(clock.stops_after)
    }

    fn generation(&self) -> u64 {
        Host::default().generation()
    }

    fn random(&self, buffer: &mut [u8]) -> io::Result<()> {
        Host::default().random(buffer)
    }

    fn resolve<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Vec<IpAddr>, String>> {
        Box::pin(ready(Ok(Vec::new())))
    }

    fn exchange(&self, _: SocketAddr, _: Vec<u8>) -> BoxFuture<'static, io::Result<Vec<u8>>> {
        Box::pin(ready(Err(io::ErrorKind::NetworkUnreachable.into())))
    }

    fn has_virtual_clock(&self) -> bool {
        true
    }
}

impl Sockets for StandaloneHost {
    fn serve(&self, _: FilterWatch, _: mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()> {
        Box::pin(pending())
    }

    fn ask(&self, _: SocketAddr, _: Vec<u8>, _: mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()> {
        Box::pin(ready(()))
    }

    fn send_to(&self, _: &[u8], _: SocketAddr) {}

    fn try_recv(&mut self, _: &mut [u8]) -> Option<UdpEvent> {
        None
    }

    fn wait(&mut self, deadline: Option<Time>) -> BoxFuture<'_, io::Result<()>> {
        let now = self.now();
        let delay = deadline.map_or(Duration::MAX, |deadline| deadline.since(now));
        let stops_after = delay.saturating_add(MAX_LATENESS);
        *lock(&self.0) = Clock { set_to: now, set_at: Instant::now(), stops_after };

        Box::pin(async move {
            sleep(delay).await;
            Ok(())
        })
    }
}

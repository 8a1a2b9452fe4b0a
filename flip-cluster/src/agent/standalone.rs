//! The ports for `Cluster::local`, a cluster of one process. There are no sockets, so the event
//! loop only waits for its timers.

use std::future::{pending, ready};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use flip_core::Time;
use flip_core::config::DEFAULT_PORT;
use flip_core::internal::Model;
use flip_runtime::clock;
use flip_runtime::environment::{BoxFuture, Endpoint, FilterWatch, Host, Sockets};
use flip_runtime::net::stream::StreamEvent;
use flip_runtime::net::udp::UdpEvent;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Returns an endpoint that sends and receives nothing. Its address is only a name.
pub(super) fn endpoint() -> Endpoint {
    let addr = SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT));
    Endpoint { env: Arc::new(Host::default()), sockets: Box::new(NoSockets), addr }
}

struct NoSockets;

impl Sockets for NoSockets {
    fn configure_by_model(&mut self, _: &Model) {}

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
        let Some(deadline) = deadline else { return Box::pin(pending()) };
        Box::pin(async move {
            sleep(deadline.since(clock::now())).await;
            Ok(())
        })
    }
}

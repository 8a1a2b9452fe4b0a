//! Probes the network for the outage log, which consists of spans: periods in which an observation
//! held.
//!
//! - `probe_address` pings a floating address in a trial. The span `Asks` begins with the first
//!   reply, because until then pings may simply be filtered. After that, a span `Silent` lasts
//!   while no reply comes.
//! - `probe_host` tests whether the host of a dead daemon is still up.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use flip_core::internal::outages::{PeerObservation, ReachabilityChange, ReachabilityTracker, SpanKind};
use flip_systems::internal::witness::Witness;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{OutageRecorder, WatchedItem};

/// How long the kernel of a server that was declared down may take to answer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval between pings to an address.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// The interval after a ping got no reply.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const MAX_PROBES_PER_SECOND: u32 = 200;
const MAX_PROBED_ADDRESSES: usize = 200;

impl OutageRecorder {
    /// Starts to ping the addresses of a trial. Dropping the result stops that.
    pub(super) fn spawn_probes(&self, items: &[WatchedItem]) -> JoinSet<()> {
        let mut probes = JoinSet::new();
        let probed: Vec<_> = items.iter().filter(|item| item.trial).take(MAX_PROBED_ADDRESSES).collect();
        let min_interval = Duration::from_secs(1) * probed.len() as u32 / MAX_PROBES_PER_SECOND;

        for item in probed {
            let Some(address) = item.addresses.first() else { continue };
            probes.spawn(self.clone().probe_address(item.name.clone(), *address, min_interval));
        }
        probes
    }

    /// Pings an address forever, to see it as clients do.
    async fn probe_address(self, item: String, address: IpAddr, min_interval: Duration) {
        let Ok(pinger) = Witness::open(address) else { return };
        let mut tracker = ReachabilityTracker::default();
        for nonce in (0..=u16::MAX).cycle() {
            let at = self.clock.now();
            pinger.ping(nonce);

            let pause =
                min_interval.max(if tracker.is_in_doubt() { PROBE_RETRY_INTERVAL } else { PROBE_INTERVAL });
            let next_ping = sleep(pause);
            let answered = timeout(pause, pinger.answered()).await.is_ok_and(|response| response.is_ok());

            match tracker.take(answered, at) {
                Some(ReachabilityChange::First(at)) => self.open_span(SpanKind::Asks, &item, at),
                Some(ReachabilityChange::Silent(at)) => self.open_span(SpanKind::Silent, &item, at),
                Some(ReachabilityChange::Again(at)) => self.close_span(SpanKind::Silent, &item, at),
                None => {}
            }
            next_ping.await;
        }
    }

    /// Records whether the host of a server that was declared down still answers. If it does, only
    /// its daemon is dead or frozen, and clients may have noticed nothing.
    pub(super) async fn probe_host(self, id: String, since: u64) {
        let config = self.node.config();
        let Some(server) = config.servers.iter().find(|server| server.id == id) else { return };
        let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(server.addr)).await else { return };

        // A refusal is an answer too: it comes from the host's kernel.
        let host_answers = match connected {
            Ok(_) => true,
            Err(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        };
        if host_answers {
            // The log has no span kind of its own for this observation. It is stored as a `Watched`
            // span, whose item names the observation and the server.
            let item = PeerObservation::HostAnswers.subject_for(&id);
            self.open_span(SpanKind::Watched, &item, since);
            self.close_span(SpanKind::Watched, &item, self.clock.now());
        }
    }
}

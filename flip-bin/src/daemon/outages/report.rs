//! Collects the outage logs of all servers for `flip outages`, and sends this one's log to others.
//!
//! A log consists of spans: periods in which an observation held, such as "this host has the
//! address". Each server records them by its own clock, so they are shifted to the clock of this
//! server before `FullOutageReport` compares them.
//!
//! A server has two clocks. Its log uses `self.clock`, which is the wall clock at the start plus
//! monotonic time. The report uses the present wall clock, which may have been set since. So this
//! server's own spans are shifted too.

use std::time::Duration;

use flip_core::internal::outages::{
    self, FullOutageReport, ObservedSpan, PeerObservation, ServerSpans, SpanKind,
};
use flip_systems::flip::ProgramRequest;
use flip_systems::internal::{clock, interfaces};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::{OutageRecorder, WatchedItem, recorded_member_ids};
use crate::daemon::peers::Peers;
use crate::shared::lock;

/// How long another server may take to send its log.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// A request for another server's log.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct OutageLogRequest {
    /// In milliseconds since 1970.
    outages_since: u64,
}

/// A server's spans, in the time of its own clock.
#[derive(Debug, Deserialize, Serialize)]
struct OutageLogResponse {
    /// The clock of that server.
    wall_ms: u64,
    spans: Vec<ObservedSpan>,
}

impl OutageRecorder {
    /// Returns the outages since a time, from the logs of all reachable servers.
    pub async fn report(&self, since: u64) -> FullOutageReport {
        let config = self.node.config();
        // A host may keep its addresses for `ORPHAN_TTL_MS` after its daemon has died, so the
        // report needs the records of that long before its start.
        let fetch_since = since.saturating_sub(outages::ORPHAN_TTL_MS);
        let mut fetches = JoinSet::new();
        let mut missing = Vec::new();
        for server in config.servers.iter().filter(|server| server.id != config.my().id) {
            let (id, peers) = (server.id.clone(), self.peers.clone());
            fetches.spawn(async move {
                let spans = fetch_spans(&peers, &id, fetch_since).await;
                (id, spans)
            });
        }

        // `fetch_since` is a time of the wall clock, so these spans are filtered after the shift.
        let own = self.spans_since(0);
        // Fix the end of the report now, so that waiting for a dead server does not extend it.
        let to_ms = clock::wall_millis();
        let spans = shift_to_clock(own.spans, own.wall_ms, to_ms);
        let spans = spans.into_iter().filter(|span| span.to > fetch_since).collect();
        let mut records = vec![ServerSpans { server: config.my().id.clone(), spans }];

        while let Some(response) = fetches.join_next().await {
            match response {
                Ok((server, Ok(spans))) => records.push(ServerSpans { server, spans }),
                Ok((server, Err(why))) => missing.push(format!("{server}: {why}")),
                Err(_) => {}
            }
        }
        records.sort_by(|a, b| a.server.cmp(&b.server));
        missing.sort();

        // The report begins with the oldest span, but not before `since`.
        let first = records.iter().flat_map(|record| &record.spans).map(|span| span.from).min();
        let from_ms = first.unwrap_or(to_ms).max(since);
        let items: Vec<_> =
            WatchedItem::all(&config).into_iter().map(|item| (item.name, item.trial)).collect();
        // The report lists only the servers that have answered. The other members still go into the
        // comparison, with empty logs.
        let servers: Vec<_> = records.iter().map(|record| record.server.clone()).collect();
        for server in recorded_member_ids(&config) {
            if !servers.contains(&server) {
                records.push(ServerSpans { server, spans: Vec::new() });
            }
        }

        let mut full = FullOutageReport::new(&records, &items, from_ms, to_ms);
        full.report.servers = servers;
        full.report.missing = missing;
        full
    }

    /// Responds to a request for the log, and ignores other requests.
    pub fn handle_request(&self, request: ProgramRequest) {
        let Ok(OutageLogRequest { outages_since }) = serde_json::from_str(&request.text) else { return };
        let recorder = self.clone();
        tokio::spawn(async move {
            let response = serde_json::to_string(&recorder.spans_since(outages_since));
            recorder.node.answer(&request, response.unwrap_or_default()).await;
        });
    }

    /// Returns this server's spans that end after `from`. For each server that runs on this same
    /// host, it adds a marker in the form of a span of 1 ms. Such servers all see the host's
    /// addresses, and the report must not count them as two holders.
    fn spans_since(&self, from: u64) -> OutageLogResponse {
        let wall_ms = self.clock.now();
        let mut spans = lock(&self.log).spans_since(from, wall_ms);

        let config = self.node.config();
        let local_addresses = interfaces::addresses().unwrap_or_default();
        for server in &config.servers {
            let ip = server.addr.ip();
            if ip.is_loopback() || local_addresses.contains(&ip) {
                let item = PeerObservation::SameHost.subject_for(&server.id);
                spans.push(ObservedSpan { what: SpanKind::Watched, item, from: wall_ms - 1, to: wall_ms });
            }
        }
        OutageLogResponse { wall_ms, spans }
    }
}

/// Fetches another server's spans, converted to this server's clock.
async fn fetch_spans(peers: &Peers, server: &str, since: u64) -> Result<Vec<ObservedSpan>, String> {
    let before = clock::wall_millis();
    let request = OutageLogRequest { outages_since: since };
    let OutageLogResponse { wall_ms, spans } = peers.ask(server, &request, FETCH_TIMEOUT).await?;

    // Assume that the response was made halfway through the round trip.
    let here = before.midpoint(clock::wall_millis());
    Ok(shift_to_clock(spans, wall_ms, here))
}

/// Converts spans from a clock that reads `there` to one that reads `here` at the same moment:
/// `time + here - there`.
fn shift_to_clock(spans: Vec<ObservedSpan>, there: u64, here: u64) -> Vec<ObservedSpan> {
    let shift = |at: u64| (at + here).saturating_sub(there);
    spans
        .into_iter()
        .map(|span| ObservedSpan { from: shift(span.from), to: shift(span.to), ..span })
        .collect()
}

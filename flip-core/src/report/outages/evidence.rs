//! The first step of an outage report (`flip outages`): decodes the logs of all servers into one
//! searchable set of *evidence*.
//!
//! A piece of evidence is a *span*: an interval in which one thing was true for one server. For
//! example, when web1 loses its power at 20 s:
//!
//! ```text
//! kind          server  recorded by  time
//! Recording     web1    web1          0 to 20 s
//! HasAddress    web1    web1          0 to 20 s   about the item (floating IP) 10.0.0.9
//! DeclaredDown  web1    web2         20 to 60 s
//! HasAddress    web2    web2         21 to 60 s   about the same item
//! ```
//!
//! `inference` then adds what no daemon could log, and `classify` and `causes` query the result.
//! All times are milliseconds since 1970.

use super::{HOST_ONLY_SUBJECT, ObservedSpan, PeerObservation, ServerSpans, SpanKind};
use crate::base::sorted_map::SortedMap;

/// The things that can be true for a server during an [`EvidenceSpan`]. "It" is that server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvidenceKind {
    /// Its daemon ran and logged spans. Each run of the daemon has one such span.
    Recording,
    /// Its host was up, and its daemon was not.
    NoDaemon,
    /// Its host was down between two runs of the daemon. This is inferred.
    Rebooted,
    /// It had no quorum, or was stalled.
    NoQuorumOrStalled,
    /// It had no quorum or was stalled, and the others declared it down. This is inferred.
    CutOff,
    /// The other servers had declared it down.
    DeclaredDown,
    /// Its daemon was known not to run, as after a graceful stop. Its host may have been up.
    Left,
    /// It was not seen since the recording daemon started.
    NeverSeen,
    /// The config allowed it to have addresses.
    Member,
    /// It runs on the host of the recording server.
    SameHost,
    /// The item was not in its config yet.
    Unconfigured,
    /// Its kernel had the item's address.
    HasAddress,
    /// It was pinging the item's address.
    Probing,
    /// Its pings got no response.
    NoResponse,
    /// flip had the item there, or would have had it in a trial beside another failover tool.
    HeldByFlip,
}

/// An interval during which something held for a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvidenceSpan<'a> {
    pub(super) kind: EvidenceKind,
    /// The server that it is about.
    pub(super) server: &'a str,
    /// The server that recorded it.
    pub(super) recorded_by: &'a str,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl EvidenceSpan<'_> {
    pub(super) const fn overlaps(&self, from: u64, to: u64) -> bool {
        self.from < to && self.to > from
    }
}

/// All evidence for a report.
#[derive(Default)]
pub(super) struct OutageEvidence<'a> {
    /// The spans that concern no particular item.
    pub(super) server_spans: Vec<EvidenceSpan<'a>>,
    /// The spans about each item, by `system/name`.
    pub(super) item_spans: SortedMap<&'a str, Vec<EvidenceSpan<'a>>>,
}

impl<'a> OutageEvidence<'a> {
    /// Builds the evidence from the *records*: the spans that each server has logged.
    pub(super) fn new(records: &'a [ServerSpans]) -> Self {
        let mut evidence = Self::default();
        for ServerSpans { server, spans } in records {
            for logged in spans {
                evidence.add_logged_span(logged, server);
            }
        }

        evidence.infer_unrecorded(records);
        evidence.drop_empty_spans();
        evidence
    }

    /// Decodes a span that the server `recorded_by` has logged, and files it under its subject.
    fn add_logged_span(&mut self, logged: &'a ObservedSpan, recorded_by: &'a str) {
        let Some((kind, subject)) = decode(logged) else { return };
        let span = EvidenceSpan { kind, server: recorded_by, recorded_by, from: logged.from, to: logged.to };

        match subject {
            Subject::Recorder => self.server_spans.push(span),
            Subject::Server(server) => self.server_spans.push(EvidenceSpan { server, ..span }),
            Subject::ItemOnRecorder(item) => self.item_spans.entry(item).or_default().push(span),
        }
    }

    /// Drops the spans without a duration, and those whose start `inference` has moved past their
    /// end.
    fn drop_empty_spans(&mut self) {
        self.server_spans.retain(|span| span.from < span.to);
        for spans in self.item_spans.values_mut() {
            spans.retain(|span| span.from < span.to);
        }
    }

    /// Returns the spans of one kind among `server_spans`.
    pub(super) fn of_kind(&self, kind: EvidenceKind) -> impl Iterator<Item = EvidenceSpan<'a>> {
        self.server_spans.iter().copied().filter(move |span| span.kind == kind)
    }

    pub(super) fn of_kind_for_server(
        &self,
        kind: EvidenceKind,
        server: &str,
    ) -> impl Iterator<Item = EvidenceSpan<'a>> {
        self.of_kind(kind).filter(move |span| span.server == server)
    }

    /// Returns whether either of two servers has recorded that they run on the same host.
    pub(super) fn share_host(&self, a: &str, b: &str) -> bool {
        self.of_kind(EvidenceKind::SameHost).any(|span| {
            (span.server == a && span.recorded_by == b) || (span.server == b && span.recorded_by == a)
        })
    }

    /// Returns when a server next began to record, at this time or later.
    pub(super) fn next_start(&self, server: &str, after: u64) -> Option<u64> {
        let starts = self.of_kind_for_server(EvidenceKind::Recording, server).map(|run| run.from);
        starts.filter(|start| *start >= after).min()
    }
}

/// The thing that a logged span is about.
enum Subject<'a> {
    /// The server that logged the span.
    Recorder,
    /// The server with this id.
    Server(&'a str),
    /// This item, on the server that logged the span.
    ItemOnRecorder(&'a str),
}

/// Translates a span from the log's format, in which the text field `item` is overloaded (see the
/// table in `spans`). Returns none if the span is no evidence, or is from a later release.
fn decode(logged: &ObservedSpan) -> Option<(EvidenceKind, Subject<'_>)> {
    Some(match (logged.what, logged.item.as_str()) {
        (SpanKind::Watched, "") => (EvidenceKind::Recording, Subject::Recorder),
        (SpanKind::Watched, HOST_ONLY_SUBJECT) => (EvidenceKind::NoDaemon, Subject::Recorder),
        (SpanKind::Watched, text) => return decode_peer_observation(text),
        (SpanKind::Lost, server) => (EvidenceKind::DeclaredDown, Subject::Server(server)),
        (SpanKind::Blind, "") => (EvidenceKind::NoQuorumOrStalled, Subject::Recorder),
        (SpanKind::Blind, item) => (EvidenceKind::Unconfigured, Subject::ItemOnRecorder(item)),
        (SpanKind::Has, item) => (EvidenceKind::HasAddress, Subject::ItemOnRecorder(item)),
        (SpanKind::Asks, item) => (EvidenceKind::Probing, Subject::ItemOnRecorder(item)),
        (SpanKind::Silent, item) => (EvidenceKind::NoResponse, Subject::ItemOnRecorder(item)),
        (SpanKind::Flip, item) => (EvidenceKind::HeldByFlip, Subject::ItemOnRecorder(item)),
    })
}

/// Decodes a keyword with a server's id, such as `left web2`.
fn decode_peer_observation(text: &str) -> Option<(EvidenceKind, Subject<'_>)> {
    let (observation, server) = PeerObservation::parse(text)?;
    let kind = match observation {
        PeerObservation::Member => EvidenceKind::Member,
        PeerObservation::Left => EvidenceKind::Left,
        PeerObservation::NeverSeen => EvidenceKind::NeverSeen,
        PeerObservation::SameHost => EvidenceKind::SameHost,
        // This one only corrects another span, so `inference` reads it from the log itself.
        PeerObservation::HostAnswers => return None,
    };
    Some((kind, Subject::Server(server)))
}

//! Turns the records of servers into evidence: what they recorded, and what follows for the times
//! in which a daemon could not record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{
    CORRELATION_WINDOW_MS, HOST_ONLY_SUBJECT, ORPHAN_TTL_MS, ObservedSpan, PeerObservation, ServerSpans,
    SpanKind,
};
use crate::base::time::format_duration;

/// What holds for a server during an [`EvidenceSpan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvidenceKind {
    /// It was recording.
    Recording,
    /// Its host was up, and its daemon was not.
    NoDaemon,
    /// Its record shows that the host was down in between.
    Rebooted,
    /// It had no quorum, or was stalled.
    NoQuorumOrStalled,
    /// It had no quorum or was stalled, and the others declared it down.
    CutOff,
    /// It was declared down.
    DeclaredDown,
    /// Its daemon was known not to run. Its host may have been up.
    Left,
    /// It was not seen since the recording daemon started.
    NeverSeen,
    /// The config allowed it to have addresses.
    Member,
    /// It runs on the host of the recording server.
    SameHost,
    /// The item was not in its config yet.
    Unconfigured,
    HasAddress,
    Probing,
    NoResponse,
    HeldByFlip,
}

/// An interval during which something held for a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct EvidenceSpan<'a> {
    pub(super) kind: EvidenceKind,
    pub(super) server: &'a str,
    /// The server that recorded it.
    pub(super) recorded_by: &'a str,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl<'a> EvidenceSpan<'a> {
    /// Converts a recorded span, and returns its item if it has one. None if a later release wrote
    /// it.
    fn from_span(span: &'a ObservedSpan, by: &'a str) -> Option<(Self, Option<&'a str>)> {
        let about = span.item.as_str();
        let (kind, server, item) = match (span.what, about) {
            (SpanKind::Watched, "") => (EvidenceKind::Recording, by, None),
            (SpanKind::Watched, HOST_ONLY_SUBJECT) => (EvidenceKind::NoDaemon, by, None),
            (SpanKind::Watched, _) => {
                let (peer, server) = PeerObservation::parse(about)?;
                let kind = match peer {
                    PeerObservation::Member => EvidenceKind::Member,
                    PeerObservation::Left => EvidenceKind::Left,
                    PeerObservation::NeverSeen => EvidenceKind::NeverSeen,
                    PeerObservation::HostAnswers => return None,
                    PeerObservation::SameHost => EvidenceKind::SameHost,
                };
                (kind, server, None)
            }
            (SpanKind::Lost, _) => (EvidenceKind::DeclaredDown, about, None),
            (SpanKind::Blind, "") => (EvidenceKind::NoQuorumOrStalled, by, None),
            (SpanKind::Blind, _) => (EvidenceKind::Unconfigured, by, Some(about)),
            (SpanKind::Has, _) => (EvidenceKind::HasAddress, by, Some(about)),
            (SpanKind::Asks, _) => (EvidenceKind::Probing, by, Some(about)),
            (SpanKind::Silent, _) => (EvidenceKind::NoResponse, by, Some(about)),
            (SpanKind::Flip, _) => (EvidenceKind::HeldByFlip, by, Some(about)),
        };
        Some((Self { kind, server, recorded_by: by, from: span.from, to: span.to }, item))
    }

    pub(super) const fn overlaps(&self, from: u64, to: u64) -> bool {
        self.from < to && self.to > from
    }
}

/// All evidence for a report.
#[derive(Default)]
pub(super) struct OutageEvidence<'a> {
    pub(super) server_spans: Vec<EvidenceSpan<'a>>,
    pub(super) item_spans: BTreeMap<&'a str, Vec<EvidenceSpan<'a>>>,
}

impl<'a> OutageEvidence<'a> {
    pub(super) fn new(records: &'a [ServerSpans]) -> Self {
        let mut evidence = Self::default();
        for ServerSpans { server, spans } in records {
            for (span, item) in spans.iter().filter_map(|raw| EvidenceSpan::from_span(raw, server)) {
                match item {
                    Some(item) => evidence.item_spans.entry(item).or_default().push(span),
                    None => evidence.server_spans.push(span),
                }
            }
        }
        evidence.add_members(records);
        evidence.downgrade_daemon_only_losses(records);
        evidence.extend_past_daemon_exit();
        evidence.add_cut_off();
        evidence.server_spans.retain(|span| span.from < span.to);
        for spans in evidence.item_spans.values_mut() {
            spans.retain(|span| span.from < span.to);
        }
        evidence
    }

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

    /// Release 0.1.0 recorded no members. For its time, every server that is known counts as one.
    fn add_members(&mut self, records: &'a [ServerSpans]) {
        for run in self.of_kind(EvidenceKind::Recording).collect::<Vec<_>>() {
            let is_own =
                |span: EvidenceSpan| span.recorded_by == run.recorded_by && span.overlaps(run.from, run.to);
            if self.of_kind_for_server(EvidenceKind::Member, run.recorded_by).any(is_own) {
                continue;
            }
            let lost = self.of_kind(EvidenceKind::DeclaredDown).filter(|lost| lost.to > run.from);
            let mut known: BTreeSet<_> = lost.map(|lost| lost.server).collect();
            known.extend(records.iter().map(|record| record.server.as_str()));
            for server in known {
                self.server_spans.push(EvidenceSpan { kind: EvidenceKind::Member, server, ..run });
            }
        }
    }

    /// A host that answered after the verdict has only lost its daemon, and keeps its addresses for
    /// a while.
    fn downgrade_daemon_only_losses(&mut self, records: &[ServerSpans]) {
        for answered in records.iter().flat_map(|record| &record.spans) {
            let Some((PeerObservation::HostAnswers, server)) = PeerObservation::parse(&answered.item) else {
                continue;
            };
            for span in &mut self.server_spans {
                if span.kind == EvidenceKind::DeclaredDown
                    && span.server == server
                    && span.from.abs_diff(answered.from) < CORRELATION_WINDOW_MS
                {
                    (span.kind, span.from) = (EvidenceKind::Left, span.from + ORPHAN_TTL_MS);
                }
            }
        }
    }

    /// Infers what a daemon could not record after it exited:
    ///
    /// - Its host kept an address if it stayed up and still had the address when the next daemon
    ///   started.
    /// - Otherwise the host died when the others declared it down. Its own record may end earlier,
    ///   because a power loss drops the last seconds of writes.
    fn extend_past_daemon_exit(&mut self) {
        for run in self.of_kind(EvidenceKind::Recording).collect::<Vec<_>>() {
            let (server, end) = (run.server, run.to);
            let recordings = self.of_kind_for_server(EvidenceKind::Recording, server);
            let next = recordings.map(|next| next.from).filter(|from| *from >= end).min();
            let latest = next.unwrap_or(u64::MAX).min(end + ORPHAN_TTL_MS);
            let mut without_daemon = self.of_kind_for_server(EvidenceKind::NoDaemon, server);
            let restarted =
                next.filter(move |next| without_daemon.any(|host| host.from <= end && host.to >= *next));
            if let (Some(next), None) = (next, restarted) {
                let reboot = EvidenceSpan { kind: EvidenceKind::Rebooted, from: end, to: next, ..run };
                self.server_spans.push(reboot);
            }
            let lost = self.of_kind_for_server(EvidenceKind::DeclaredDown, server).map(|lost| lost.from);
            let lost = lost.filter(|from| (end..latest).contains(from)).min();
            let Some(until) = restarted.map(|_| latest).or(lost) else { continue };
            let ends_here =
                |span: &EvidenceSpan, kind| span.kind == kind && span.server == server && span.to == end;
            for spans in self.item_spans.values_mut() {
                let stays = restarted.is_none_or(|next| {
                    let soon = next..next + CORRELATION_WINDOW_MS;
                    let mut held = spans.iter().filter(|span| span.kind == EvidenceKind::HasAddress);
                    held.any(|span| span.server == server && soon.contains(&span.from))
                });
                for span in spans {
                    let keeps_address = stays && ends_here(span, EvidenceKind::HasAddress);
                    if keeps_address || ends_here(span, EvidenceKind::HeldByFlip) {
                        span.to = until;
                    }
                }
            }
            for span in &mut self.server_spans {
                if restarted.is_none() && ends_here(span, EvidenceKind::Recording) {
                    span.to = until;
                }
            }
        }
    }

    /// A server without a quorum counts as cut off only if the others declared it down. Otherwise
    /// it may just have been busy.
    fn add_cut_off(&mut self) {
        let was_declared_down = |isolated: &EvidenceSpan| {
            self.of_kind_for_server(EvidenceKind::DeclaredDown, isolated.server)
                .any(|lost| lost.overlaps(isolated.from, isolated.to))
        };
        let isolated = self.of_kind(EvidenceKind::NoQuorumOrStalled).filter(was_declared_down);
        let cut_off = isolated.map(|isolated| EvidenceSpan { kind: EvidenceKind::CutOff, ..isolated });
        let cut_off: Vec<_> = cut_off.collect();
        self.server_spans.extend(cut_off);
    }

    /// Returns what happened to servers near an outage, in a report that ends at `report_end`.
    pub(super) fn causes(&self, from: u64, to: u64, report_end: u64) -> Vec<String> {
        let near = |at: u64| at + CORRELATION_WINDOW_MS >= from && at <= to + CORRELATION_WINDOW_MS;
        let between = |from: u64, to: u64| format_duration(Duration::from_millis(to - from));
        let mut causes = BTreeSet::new();
        for span in &self.server_spans {
            let server = span.server;
            let length = between(span.from, span.to);
            let is_also = |kind, at| self.of_kind_for_server(kind, server).any(|other| other.from == at);
            let concerns = near(span.from) || span.overlaps(from, to);
            let text = match span.kind {
                EvidenceKind::NoDaemon if concerns => {
                    format!("the daemon on {server} was not running for {length}")
                }
                EvidenceKind::CutOff if concerns => format!("{server} was isolated or stalled for {length}"),
                // Each daemon begins without a quorum, which does not explain a much longer outage.
                EvidenceKind::NoQuorumOrStalled
                    if is_also(EvidenceKind::Recording, span.from)
                        && (span.to - span.from) * 10 < to - from =>
                {
                    continue;
                }
                EvidenceKind::NoQuorumOrStalled if concerns && !is_also(EvidenceKind::CutOff, span.from) => {
                    format!("{server} had no quorum or was stalled for {length}")
                }
                EvidenceKind::Recording
                    if near(span.to)
                        && span.to + CORRELATION_WINDOW_MS < report_end
                        && !is_also(EvidenceKind::NoDaemon, span.to) =>
                {
                    let runs = self.of_kind_for_server(EvidenceKind::Recording, server).map(|next| next.from);
                    match runs.filter(|next| *next >= span.to).min() {
                        Some(back) if back == span.to => continue,
                        Some(back) => format!("{server} recorded nothing for {}", between(span.to, back)),
                        None => format!("{server} stopped recording"),
                    }
                }
                _ => continue,
            };
            causes.insert((server, text));
        }
        // For the other servers, there is only what was seen of them.
        let seen = [
            (EvidenceKind::DeclaredDown, "was declared down"),
            (EvidenceKind::Left, "was stopped"),
            (EvidenceKind::NeverSeen, "was not seen"),
            (EvidenceKind::Member, "has no records for that period"),
        ];
        for (kind, text) in seen {
            for EvidenceSpan { server, .. } in self.of_kind(kind).filter(|span| span.overlaps(from, to)) {
                let mut runs = self.of_kind_for_server(EvidenceKind::Recording, server);
                let has_records =
                    kind == EvidenceKind::Member && runs.any(|run| run.from <= from && run.to >= to);
                if !has_records && causes.iter().all(|(known, _)| *known != server) {
                    causes.insert((server, format!("{server} {text}")));
                }
            }
        }
        causes.into_iter().map(|(_, text)| text).collect()
    }
}

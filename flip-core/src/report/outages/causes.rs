//! The last step of an outage report: describes what happened to servers near the time of one
//! outage, in lines such as "web1 was declared down". These are likely causes, found only by their
//! time.
//!
//! A server's own record (its log of observations) is searched first. Only if that explains nothing
//! does the server get a line from what the others recorded about it.
//!
//! The evidence consists of *spans*: periods in which something was true of one server. A *run* is
//! the span in which one daemon process was recording. All times are in milliseconds.

use std::collections::BTreeSet;
use std::time::Duration;

use super::CORRELATION_WINDOW_MS;
use super::evidence::{EvidenceKind, EvidenceSpan, OutageEvidence};
use crate::base::time::format_duration;

/// The evidence that other servers have about a server, with its text. For each server, only the
/// first entry that applies is used.
const SEEN_BY_OTHERS: [(EvidenceKind, &str); 4] = [
    (EvidenceKind::DeclaredDown, "was declared down"),
    (EvidenceKind::Left, "was stopped"),
    (EvidenceKind::NeverSeen, "was not seen"),
    (EvidenceKind::Member, "has no records for that period"),
];

/// Returns the causes of the outage between `from` and `to`, in a report that ends at
/// `report_end`. They are sorted by server.
pub(super) fn describe(evidence: &OutageEvidence, from: u64, to: u64, report_end: u64) -> Vec<String> {
    let outage = OutageContext { evidence, from, to, report_end };

    let mut causes = BTreeSet::new();
    for span in &evidence.server_spans {
        if let Some(text) = outage.describe_own_record(span) {
            causes.insert((span.server, text));
        }
    }

    // If a server's own record explains nothing, there is only what the others saw of it.
    for (kind, text) in SEEN_BY_OTHERS {
        for EvidenceSpan { server, .. } in evidence.of_kind(kind).filter(|span| span.overlaps(from, to)) {
            // Being a member is only worth a line if the server's own record is missing for that
            // time.
            if kind == EvidenceKind::Member && outage.is_covered_by_run_of(server) {
                continue;
            }
            if causes.iter().all(|(explained, _)| *explained != server) {
                causes.insert((server, format!("{server} {text}")));
            }
        }
    }

    causes.into_iter().map(|(_, text)| text).collect()
}

/// The time of an outage, with all evidence of its report.
struct OutageContext<'a> {
    evidence: &'a OutageEvidence<'a>,
    from: u64,
    to: u64,
    report_end: u64,
}

impl OutageContext<'_> {
    /// Describes a span of a server's own record, if it may explain the outage.
    fn describe_own_record(&self, span: &EvidenceSpan) -> Option<String> {
        if span.kind == EvidenceKind::Recording {
            return self.describe_end_of_recording(span);
        }
        if !self.is_near_outage(span.from) && !span.overlaps(self.from, self.to) {
            return None;
        }

        let server = span.server;
        let length = format_millis(span.to - span.from);
        match span.kind {
            EvidenceKind::NoDaemon => Some(format!("the daemon on {server} was not running for {length}")),
            EvidenceKind::CutOff => Some(format!("{server} was isolated or stalled for {length}")),
            EvidenceKind::NoQuorumOrStalled if self.is_quorum_loss_worth_a_line(span) => {
                Some(format!("{server} had no quorum or was stalled for {length}"))
            }
            _ => None,
        }
    }

    /// Returns whether a span in which a server had no quorum is worth a line of its own.
    fn is_quorum_loss_worth_a_line(&self, span: &EvidenceSpan) -> bool {
        // Each daemon begins without a quorum. That does not explain an outage that is more than
        // ten times as long.
        let is_at_start = self.has_span_beginning_at(EvidenceKind::Recording, span.server, span.from);
        if is_at_start && (span.to - span.from) * 10 < self.to - self.from {
            return false;
        }

        // If the others declared the server down, the same span also exists as `CutOff`, which gets
        // its own line.
        !self.has_span_beginning_at(EvidenceKind::CutOff, span.server, span.from)
    }

    /// Describes the gap after a daemon's `run`, if the gap begins near the outage.
    fn describe_end_of_recording(&self, run: &EvidenceSpan) -> Option<String> {
        let server = run.server;
        if !self.is_near_outage(run.to) {
            return None;
        }

        // Two ends need no line here: the record of a running daemon ends with the report, and a
        // host that stayed up without its daemon gets a line from its `NoDaemon` span.
        let ends_with_report = run.to + CORRELATION_WINDOW_MS >= self.report_end;
        if ends_with_report || self.has_span_beginning_at(EvidenceKind::NoDaemon, server, run.to) {
            return None;
        }

        match self.evidence.next_start(server, run.to) {
            Some(restart) if restart == run.to => None,
            Some(restart) => {
                Some(format!("{server} recorded nothing for {}", format_millis(restart - run.to)))
            }
            None => Some(format!("{server} stopped recording")),
        }
    }

    /// Returns whether one run of a server's daemon covers the whole outage.
    fn is_covered_by_run_of(&self, server: &str) -> bool {
        let mut runs = self.evidence.of_kind_for_server(EvidenceKind::Recording, server);
        runs.any(|run| run.from <= self.from && run.to >= self.to)
    }

    const fn is_near_outage(&self, at: u64) -> bool {
        at + CORRELATION_WINDOW_MS >= self.from && at <= self.to + CORRELATION_WINDOW_MS
    }

    fn has_span_beginning_at(&self, kind: EvidenceKind, server: &str, at: u64) -> bool {
        self.evidence.of_kind_for_server(kind, server).any(|span| span.from == at)
    }
}

fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
}

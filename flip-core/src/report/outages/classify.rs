//! The second step of an outage report: finds the intervals in which one floating IP (the *item*)
//! was unreachable, or was on two hosts. The input is *evidence*: spans of time in which something
//! was true for a server, such as "has the address" or "was declared down".
//!
//! `ItemEvidence::intervals` is a sweep line. It visits the beginnings and ends of all spans in
//! order. Between two of them the evidence is constant, and `classify` judges that *slice*:
//!
//! ```text
//! web1 has the address    ==========
//! web1 is declared down             ======================
//! web2 has the address                       =============
//! result                            |--------|  unreachable
//! ```
//!
//! Adjacent slices of the same kind form one interval, and very short intervals are dropped.
//!
//! A server is *recording* while its daemon runs and logs what it sees. In a *trial*, another tool
//! manages the addresses, and flip only records where it would hold them. Each slice is then judged
//! in two *views*: what really happened, and what would have happened with flip. All times are in
//! milliseconds.

use std::collections::{BTreeMap, BTreeSet};

use super::evidence::{EvidenceKind, EvidenceSpan, OutageEvidence};
use super::{CORRELATION_WINDOW_MS, ORPHAN_TTL_MS};

/// How soon after losing its quorum a server must get an address for that to be a takeover, in
/// milliseconds. keepalived needs 3.6 s by default, and the profile `wan` about 7 s.
const TAKEOVER_WINDOW_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OutageKind {
    Unreachable,
    HeldTwice,
    PartlyReachable,
    Unknown,
}

/// Whether an outage is the real one, or the one that would have happened with flip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OutageView {
    Actual,
    WithFlip,
}

impl OutageView {
    /// Returns the evidence that makes a server a holder.
    const fn holder_evidence(self) -> EvidenceKind {
        match self {
            Self::Actual => EvidenceKind::HasAddress,
            Self::WithFlip => EvidenceKind::HeldByFlip,
        }
    }
}

/// An interval with one kind of outage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OutageInterval {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) view: OutageView,
    pub(super) kind: OutageKind,
}

type ServerIdSet<'a> = BTreeSet<&'a str>;

/// The beginning or the end of an evidence span.
struct SpanEdge<'a> {
    at: u64,
    span: &'a EvidenceSpan<'a>,
    begins: bool,
}

/// The evidence that holds during one slice. For each kind, it counts the open spans by the pair
/// (server that the span is about, server that recorded it).
#[derive(Default)]
struct TimeSlice<'a>(BTreeMap<EvidenceKind, BTreeMap<(&'a str, &'a str), usize>>);

impl<'a> TimeSlice<'a> {
    fn apply(&mut self, edge: &SpanEdge<'a>) {
        let span = edge.span;
        let count = self.0.entry(span.kind).or_default().entry((span.server, span.recorded_by)).or_default();
        *count = if edge.begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Returns the servers with this kind of evidence, counting only the spans of recording servers
    /// for which `trusted` is true.
    fn servers_recorded_by(&self, kind: EvidenceKind, trusted: impl Fn(&str) -> bool) -> ServerIdSet<'a> {
        let spans = self.0.get(&kind).into_iter().flatten();
        spans.filter(|((_, by), count)| **count > 0 && trusted(by)).map(|((server, _), _)| *server).collect()
    }

    fn servers(&self, kind: EvidenceKind) -> ServerIdSet<'a> {
        self.servers_recorded_by(kind, |_| true)
    }

    /// Returns the servers whose observations are trusted: they are recording, have a quorum, and
    /// no server with a quorum has declared them down.
    fn observers(&self) -> ServerIdSet<'a> {
        let isolated = self.servers(EvidenceKind::NoQuorumOrStalled);
        let with_quorum = &self.servers(EvidenceKind::Recording) - &isolated;
        let declared_down = self.servers_recorded_by(EvidenceKind::DeclaredDown, |by| !isolated.contains(by));
        &with_quorum - &declared_down
    }
}

/// An item with all evidence about it.
pub(super) struct ItemEvidence<'a> {
    pub(super) evidence: &'a OutageEvidence<'a>,
    pub(super) item_spans: &'a [EvidenceSpan<'a>],
    pub(super) trial: bool,
}

impl ItemEvidence<'_> {
    /// Returns the outage intervals between two times, oldest first.
    pub(super) fn intervals(&self, from: u64, to: u64) -> Vec<OutageInterval> {
        let mut slice = TimeSlice::default();
        // The outages that go on, with the times at which they began.
        let mut open: BTreeMap<(OutageView, OutageKind), u64> = BTreeMap::new();
        let mut intervals = Vec::new();

        let edges = self.edges(from, to);
        for simultaneous in edges.chunk_by(|a, b| a.at == b.at) {
            let at = simultaneous[0].at;
            for edge in simultaneous {
                slice.apply(edge);
            }

            // At the end of the report, all open outages are closed.
            let current = if at < to { self.classify(&slice, at) } else { BTreeSet::new() };
            for ((view, kind), began) in std::mem::take(&mut open) {
                if current.contains(&(view, kind)) {
                    open.insert((view, kind), began);
                } else {
                    intervals.push(OutageInterval { from: began, to: at, view, kind });
                }
            }
            for outage in current {
                open.entry(outage).or_insert(at);
            }
        }

        // If the last span ends before the report does, the last slice lasts until `to`.
        for ((view, kind), began) in open {
            intervals.push(OutageInterval { from: began, to, view, kind });
        }

        intervals.retain(|interval| {
            interval.to - interval.from >= self.min_duration_ms(interval)
                && !self.is_first_start(interval, from)
        });
        intervals.sort_unstable();
        intervals
    }

    /// Returns the edges of all spans, clipped to the time between `from` and `to`, oldest first.
    fn edges(&self, from: u64, to: u64) -> Vec<SpanEdge<'_>> {
        let mut edges = Vec::new();
        for span in self.evidence.server_spans.iter().chain(self.item_spans) {
            if span.overlaps(from, to) {
                edges.push(SpanEdge { at: span.from.max(from), span, begins: true });
                edges.push(SpanEdge { at: span.to.min(to), span, begins: false });
            }
        }

        edges.sort_by_key(|edge| edge.at);
        edges
    }

    /// Returns the outages during the slice that begins `at`.
    fn classify(&self, slice: &TimeSlice, at: u64) -> BTreeSet<(OutageView, OutageKind)> {
        let mut kinds = BTreeSet::new();

        // An item has no outage while all recording servers lack it in their configs.
        let unconfigured = slice.servers(EvidenceKind::Unconfigured);
        if !unconfigured.is_empty() && slice.servers(EvidenceKind::Recording).is_subset(&unconfigured) {
            return kinds;
        }

        let views: &[OutageView] =
            if self.trial { &[OutageView::Actual, OutageView::WithFlip] } else { &[OutageView::Actual] };
        for &view in views {
            if self.are_on_two_hosts(&slice.servers(view.holder_evidence()), view) {
                kinds.insert((view, OutageKind::HeldTwice));
            }
            if let Some(kind) = self.classify_reachability(slice, view, at) {
                kinds.insert((view, kind));
            }
        }
        kinds
    }

    /// Classifies a slice by whether clients reach the address; none if they do.
    fn classify_reachability(&self, slice: &TimeSlice, view: OutageView, at: u64) -> Option<OutageKind> {
        // Responses to pings reflect what clients see, so they override the kernel state. They are
        // real, and say nothing about what flip would have done.
        let responses = if view == OutageView::Actual { Self::probe_responses(slice) } else { None };
        match responses {
            Some(ProbeResponses::All) => None,
            Some(ProbeResponses::Some) => Some(OutageKind::PartlyReachable),
            Some(ProbeResponses::None) => Some(OutageKind::Unreachable),
            None => self.classify_by_holders(slice, view, at),
        }
    }

    /// Returns whether the servers that have the address make it a duplicate.
    fn are_on_two_hosts(&self, holders: &ServerIdSet, view: OutageView) -> bool {
        let mut holders = holders.iter();
        let Some(first) = holders.next() else { return false };
        match view {
            // Daemons that share a host all see its addresses, so they count as one holder.
            OutageView::Actual => holders.any(|other| !self.evidence.share_host(first, other)),
            OutageView::WithFlip => holders.next().is_some(),
        }
    }

    /// Returns which of the servers that ping the address get answers; none if that shows nothing.
    fn probe_responses(slice: &TimeSlice) -> Option<ProbeResponses> {
        // A server that has the address would answer its own pings, so it does not count.
        let probers = &slice.servers(EvidenceKind::Probing) - &slice.servers(EvidenceKind::HasAddress);
        let answered = &probers - &slice.servers(EvidenceKind::NoResponse);
        // An answer counts from any server, but silence only from a trusted one. A server without a
        // quorum may be cut off from the network itself.
        let silent = &(&probers & &slice.observers()) - &answered;
        match (answered.is_empty(), silent.is_empty()) {
            (true, true) => None,
            (true, false) => Some(ProbeResponses::None),
            (false, true) => Some(ProbeResponses::All),
            (false, false) => Some(ProbeResponses::Some),
        }
    }

    /// Classifies a slice by which servers have the address, if pings show nothing. Returns none if
    /// a reachable host has it. Otherwise the address is `Unreachable` if the records rule out
    /// every member as its holder, and `Unknown` if they do not.
    fn classify_by_holders(&self, slice: &TimeSlice, view: OutageView, at: u64) -> Option<OutageKind> {
        let recording = slice.servers(EvidenceKind::Recording);
        let observers = slice.observers();
        let holders = slice.servers(view.holder_evidence());
        // `absent` collects the servers that cannot have served the address. Only trusted servers
        // (`observers`) can declare a server down, unless there is no trusted server.
        let mut absent = slice.servers_recorded_by(EvidenceKind::DeclaredDown, |by| {
            observers.is_empty() || observers.contains(by)
        });

        // No recording server is trusted, as after the loss of the quorum.
        if observers.is_empty() {
            if !holders.is_empty() {
                // In a total partition, no server knows which side the clients reach. If only one
                // server is recording, the address counts as reachable.
                return (recording.len() > 1).then_some(OutageKind::Unknown);
            }
            if recording.is_empty() {
                return Some(OutageKind::Unknown);
            }
            if self.is_taken_over(view, at) {
                return Some(OutageKind::Unreachable);
            }
            absent.extend(slice.servers(EvidenceKind::Rebooted));
        } else {
            // A holder that is not recording counts as reachable even if it was declared down: only
            // its daemon is dead, and its host is known to have kept the address.
            let down_or_cut_off = &absent | &slice.servers(EvidenceKind::CutOff);
            let out_of_reach = &down_or_cut_off & &recording;
            if !holders.is_subset(&out_of_reach) {
                return None;
            }
        }

        // A server without a running daemon holds nothing for flip. But in the real view of a
        // trial, the other tool may hold the address there, so such a server is not absent.
        if !self.trial || view == OutageView::WithFlip {
            absent.extend(slice.servers(EvidenceKind::Left));
            absent.extend(slice.servers(EvidenceKind::NeverSeen));
        }

        // A server without a record may have had the address, unless it is known to be absent.
        let unrecorded = &slice.servers(EvidenceKind::Member) - &recording;
        Some(if unrecorded.is_subset(&absent) { OutageKind::Unreachable } else { OutageKind::Unknown })
    }

    /// Returns whether a server had just lost its quorum at this time, and took the address soon
    /// after. This is how a pair of servers fails over: the survivor has no quorum, so it cannot
    /// declare its peer down.
    fn is_taken_over(&self, view: OutageView, at: u64) -> bool {
        let evidence = self.evidence;
        let isolations = evidence.of_kind(EvidenceKind::NoQuorumOrStalled);
        let mut ongoing = isolations.filter(|span| (span.from..span.to).contains(&at));
        ongoing.any(|EvidenceSpan { server, from, .. }| {
            let window = at + 1..from + TAKEOVER_WINDOW_MS;
            let mut held = self.item_spans.iter().filter(|span| span.kind == view.holder_evidence());
            let took_address = held.any(|span| span.server == server && window.contains(&span.from));
            // A daemon also lacks a quorum right after its start, or after its peer has stopped
            // gracefully. Neither is a failure.
            let was_starting =
                evidence.of_kind_for_server(EvidenceKind::Recording, server).any(|run| run.from == from);
            took_address && !was_starting && !self.starts_near(EvidenceKind::Left, from)
        })
    }

    /// Returns how long an interval must last to count. Shorter intervals may be errors of
    /// measurement: the clocks of servers differ, and release 0.1.0 polled its kernel only five
    /// times a second.
    fn min_duration_ms(&self, interval: &OutageInterval) -> u64 {
        // An interval that begins when a server is declared down and ends when a server gets the
        // address is a failover. That confirms the outage, so a shorter one counts.
        let mut held = self.item_spans.iter().filter(|span| span.kind == EvidenceKind::HasAddress);
        let ends_by_takeover = held.any(|span| span.from == interval.to);
        let is_failover = ends_by_takeover && self.starts_near(EvidenceKind::DeclaredDown, interval.from);

        match (interval.view, interval.kind) {
            (OutageView::Actual, OutageKind::Unreachable) if is_failover => 100,
            (OutageView::Actual, OutageKind::Unreachable) => 300,
            (OutageView::WithFlip, OutageKind::Unreachable) => 100,
            (_, OutageKind::HeldTwice) => 700,
            (_, OutageKind::PartlyReachable | OutageKind::Unknown) => 1_000,
        }
    }

    fn starts_near(&self, kind: EvidenceKind, at: u64) -> bool {
        self.evidence.of_kind(kind).any(|span| span.from.abs_diff(at) < CORRELATION_WINDOW_MS)
    }

    /// Returns whether an interval is only the time that a new cluster needs to bring the address
    /// up, in a report that begins at `from`. That is no outage, because no client has used the
    /// address before.
    fn is_first_start(&self, interval: &OutageInterval, from: u64) -> bool {
        let prior_use = match interval.view {
            OutageView::Actual => {
                [EvidenceKind::HasAddress, EvidenceKind::Probing, EvidenceKind::Unconfigured].as_slice()
            }
            OutageView::WithFlip => &[EvidenceKind::HeldByFlip, EvidenceKind::Unconfigured],
        };

        // The interval is short, no daemon ran before the report began, nothing shows an earlier
        // use of the address, and no server failed or stopped when the interval began.
        interval.kind == OutageKind::Unreachable
            && interval.to - interval.from < ORPHAN_TTL_MS
            && self.evidence.of_kind(EvidenceKind::Recording).all(|run| run.from >= from)
            && !self.item_spans.iter().any(|span| prior_use.contains(&span.kind) && span.from < interval.to)
            && !self.starts_near(EvidenceKind::DeclaredDown, interval.from)
            && !self.starts_near(EvidenceKind::Left, interval.from)
            && !self.is_taken_over(interval.view, interval.from)
    }
}

/// Which of the servers that ping an address get answers.
enum ProbeResponses {
    All,
    Some,
    None,
}

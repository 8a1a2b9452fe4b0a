//! The second step of an outage report: finds the intervals in which one item was unreachable, or
//! was on two hosts. The input is *evidence*: spans of time in which something was true for a
//! server, such as "has the address" or "was declared down".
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
//! A server is *recording* while its daemon runs and logs what it sees. In a trial, each slice is
//! judged in two *views*: what really happened, and what would have happened with flip. A server is
//! *trusted* while it has a quorum and is not declared down. All times are in milliseconds.

use std::collections::BTreeSet;

use super::evidence::{EvidenceKind, EvidenceSpan, OutageEvidence};
use super::slice::{ServerIdSet, SpanEdge, TimeSlice};
use super::{CORRELATION_WINDOW_MS, ORPHAN_TTL_MS};
use crate::base::sorted_map::SortedMap;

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

/// An item with all evidence about it.
pub(super) struct ItemEvidence<'a> {
    pub(super) evidence: &'a OutageEvidence<'a>,
    pub(super) item_spans: &'a [EvidenceSpan<'a>],
    pub(super) is_trial: bool,
}

impl ItemEvidence<'_> {
    /// Returns the outage intervals between two times, oldest first.
    pub(super) fn intervals(&self, from: u64, to: u64) -> Vec<OutageInterval> {
        let mut slice = TimeSlice::default();
        // The outages that go on, with the times at which they began.
        let mut open: SortedMap<(OutageView, OutageKind), u64> = SortedMap::new();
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
                && !self.is_first_bring_up(interval, from)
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
            if self.is_trial { &[OutageView::Actual, OutageView::WithFlip] } else { &[OutageView::Actual] };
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

    /// Classifies a slice by whether clients reach the address; none if they do.
    fn classify_reachability(&self, slice: &TimeSlice, view: OutageView, at: u64) -> Option<OutageKind> {
        // Responses to pings reflect what clients see, so they override the kernel state. They are
        // real, and say nothing about what flip would have done.
        let pings = if view == OutageView::Actual { ping_result(slice) } else { PingResult::Inconclusive };
        match pings {
            PingResult::AllAnswered => None,
            PingResult::SomeAnswered => Some(OutageKind::PartlyReachable),
            PingResult::NoneAnswered => Some(OutageKind::Unreachable),
            PingResult::Inconclusive => self.classify_by_holders(slice, view, at),
        }
    }

    /// Classifies a slice by which servers have the address; none if a reachable host has it.
    fn classify_by_holders(&self, slice: &TimeSlice, view: OutageView, at: u64) -> Option<OutageKind> {
        let trusted = slice.trusted_servers();
        if trusted.is_empty() {
            return self.classify_without_quorum(slice, view, at);
        }
        let down = slice.servers_recorded_by(EvidenceKind::DeclaredDown, |by| trusted.contains(by));

        // A holder that is not recording counts as reachable even if it was declared down: only
        // its daemon is dead, and its host is known to have kept the address.
        let down_or_cut_off = &down | &slice.servers(EvidenceKind::CutOff);
        let out_of_reach = &down_or_cut_off & &slice.servers(EvidenceKind::Recording);
        let has_reachable_holder = !slice.servers(view.holder_evidence()).is_subset(&out_of_reach);
        if has_reachable_holder {
            return None;
        }
        Some(self.classify_without_holder(slice, view, &down))
    }

    /// Like `classify_by_holders`, while no server is trusted, as after the loss of the quorum.
    fn classify_without_quorum(&self, slice: &TimeSlice, view: OutageView, at: u64) -> Option<OutageKind> {
        let recording = slice.servers(EvidenceKind::Recording);
        let has_holder = !slice.servers(view.holder_evidence()).is_empty();
        if has_holder {
            // In a total partition, no server knows which side the clients reach. If only one
            // server is recording, the address counts as reachable.
            return (recording.len() > 1).then_some(OutageKind::Unknown);
        }
        if recording.is_empty() {
            return Some(OutageKind::Unknown);
        }
        if self.is_pair_failover(view, at) {
            return Some(OutageKind::Unreachable);
        }

        let down = &slice.servers(EvidenceKind::DeclaredDown) | &slice.servers(EvidenceKind::Rebooted);
        Some(self.classify_without_holder(slice, view, &down))
    }

    /// Classifies a slice in which no reachable server is known to have the address. A member that
    /// was not recording may still have had it. So the address is `Unreachable` only if each such
    /// member is ruled out as its holder, as those that are `down` are.
    fn classify_without_holder(&self, slice: &TimeSlice, view: OutageView, down: &ServerIdSet) -> OutageKind {
        let mut unaccounted = &slice.servers(EvidenceKind::Member) - &slice.servers(EvidenceKind::Recording);
        unaccounted.retain(|server| !down.contains(server));

        // A server without a running daemon holds nothing for flip. But in the real view of a
        // trial, the other tool may hold the address there.
        if !self.is_trial || view == OutageView::WithFlip {
            let without_daemon = &slice.servers(EvidenceKind::Left) | &slice.servers(EvidenceKind::NeverSeen);
            unaccounted.retain(|server| !without_daemon.contains(server));
        }

        if unaccounted.is_empty() { OutageKind::Unreachable } else { OutageKind::Unknown }
    }

    /// Returns whether a server had just lost its quorum at this time, and took the address soon
    /// after. This is how a pair of servers fails over: the survivor has no quorum, so it cannot
    /// declare its peer down.
    fn is_pair_failover(&self, view: OutageView, at: u64) -> bool {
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

    /// Returns whether a span of this kind begins at about this time, for any server.
    fn starts_near(&self, kind: EvidenceKind, at: u64) -> bool {
        self.evidence.of_kind(kind).any(|span| span.from.abs_diff(at) < CORRELATION_WINDOW_MS)
    }

    /// Returns whether an interval is only the time that a new cluster needs to bring the address
    /// up, in a report that begins at `from`. That is no outage, because no client has used the
    /// address before.
    fn is_first_bring_up(&self, interval: &OutageInterval, from: u64) -> bool {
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
            && !self.is_pair_failover(interval.view, interval.from)
    }
}

/// The outcome of all servers' pings to an address during one slice.
enum PingResult {
    AllAnswered,
    SomeAnswered,
    NoneAnswered,
    /// No server pings whose result counts.
    Inconclusive,
}

fn ping_result(slice: &TimeSlice) -> PingResult {
    // A server that has the address would answer its own pings, so it does not count.
    let pinging = &slice.servers(EvidenceKind::Probing) - &slice.servers(EvidenceKind::HasAddress);
    let answered = &pinging - &slice.servers(EvidenceKind::NoResponse);
    // An answer counts from any server, but silence only from a trusted one. A server without a
    // quorum may be cut off from the network itself.
    let unanswered = &(&pinging & &slice.trusted_servers()) - &answered;

    match (answered.is_empty(), unanswered.is_empty()) {
        (true, true) => PingResult::Inconclusive,
        (true, false) => PingResult::NoneAnswered,
        (false, true) => PingResult::AllAnswered,
        (false, false) => PingResult::SomeAnswered,
    }
}

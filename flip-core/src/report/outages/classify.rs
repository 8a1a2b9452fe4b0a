//! Judges an item by the facts: cuts time into slices in which nothing changes, and gives each its
//! verdicts.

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

/// Whether a verdict is about what clients had, or about what flip would have had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OutageView {
    Actual,
    WithFlip,
}

impl OutageView {
    /// Returns the fact that makes a server a holder.
    const fn holder_evidence(self) -> EvidenceKind {
        match self {
            Self::Actual => EvidenceKind::HasAddress,
            Self::WithFlip => EvidenceKind::HeldByFlip,
        }
    }
}

/// A time with a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OutageInterval {
    pub(super) from: u64,
    pub(super) to: u64,
    pub(super) view: OutageView,
    pub(super) kind: OutageKind,
}

type ServerIdSet<'a> = BTreeSet<&'a str>;

/// The facts that hold during a slice, counted by kind, server and recording server.
#[derive(Default)]
struct TimeSlice<'a>(BTreeMap<EvidenceKind, BTreeMap<(&'a str, &'a str), usize>>);

impl<'a> TimeSlice<'a> {
    fn apply(&mut self, fact: &EvidenceSpan<'a>, begins: bool) {
        let count = self.0.entry(fact.kind).or_default().entry((fact.server, fact.recorded_by)).or_default();
        *count = if begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Returns the servers of a kind of fact, as far as the recording server is trusted.
    fn servers_recorded_by(&self, kind: EvidenceKind, trusted: impl Fn(&str) -> bool) -> ServerIdSet<'a> {
        let facts = self.0.get(&kind).into_iter().flatten();
        facts.filter(|((_, by), count)| **count > 0 && trusted(by)).map(|((server, _), _)| *server).collect()
    }

    fn servers(&self, kind: EvidenceKind) -> ServerIdSet<'a> {
        self.servers_recorded_by(kind, |_| true)
    }

    /// Returns the servers whose word on the network counts: they record, see a quorum, and no such
    /// server has lost them.
    fn observers(&self) -> ServerIdSet<'a> {
        let blind = self.servers(EvidenceKind::NoQuorumOrStalled);
        &(&self.servers(EvidenceKind::Recording) - &blind)
            - &self.servers_recorded_by(EvidenceKind::DeclaredDown, |by| !blind.contains(by))
    }
}

/// An item with all facts that concern it.
pub(super) struct ItemEvidence<'a> {
    pub(super) evidence: &'a OutageEvidence<'a>,
    pub(super) item_spans: &'a [EvidenceSpan<'a>],
    pub(super) trial: bool,
}

impl ItemEvidence<'_> {
    /// Returns the troubles between two times, oldest first.
    pub(super) fn intervals(&self, from: u64, to: u64) -> Vec<OutageInterval> {
        let facts =
            self.evidence.server_spans.iter().chain(self.item_spans).filter(|fact| fact.overlaps(from, to));
        let ends = facts.flat_map(|fact| [(fact.from.max(from), fact, true), (fact.to.min(to), fact, false)]);
        let mut changes: Vec<_> = ends.collect();
        changes.sort_by_key(|(at, ..)| *at);
        let (mut slice, mut open, mut troubles) = (TimeSlice::default(), BTreeMap::new(), Vec::new());
        for changes in changes.chunk_by(|a, b| a.0 == b.0) {
            let at = changes[0].0;
            changes.iter().for_each(|(_, fact, begins)| slice.apply(fact, *begins));
            let verdicts = if at < to { self.classify(&slice, at) } else { BTreeSet::new() };
            open.retain(|&(subject, verdict), began| {
                let goes_on = verdicts.contains(&(subject, verdict));
                if !goes_on {
                    troubles.push(OutageInterval { from: *began, to: at, view: subject, kind: verdict });
                }
                goes_on
            });
            for verdict in verdicts {
                open.entry(verdict).or_insert(at);
            }
        }
        // All records may end before the report does.
        troubles.extend(open.into_iter().map(|((subject, verdict), from)| OutageInterval {
            from,
            to,
            view: subject,
            kind: verdict,
        }));
        troubles
            .retain(|one| one.to - one.from >= self.min_duration_ms(one) && !self.is_first_start(one, from));
        troubles.sort_unstable();
        troubles
    }

    fn classify(&self, slice: &TimeSlice, at: u64) -> BTreeSet<(OutageView, OutageKind)> {
        let mut verdicts = BTreeSet::new();
        let unconfigured = slice.servers(EvidenceKind::Unconfigured);
        if !unconfigured.is_empty() && slice.servers(EvidenceKind::Recording).is_subset(&unconfigured) {
            return verdicts;
        }
        for subject in [OutageView::Actual].into_iter().chain(self.trial.then_some(OutageView::WithFlip)) {
            if self.are_on_two_hosts(&slice.servers(subject.holder_evidence()), subject) {
                verdicts.insert((subject, OutageKind::HeldTwice));
            }
            // Answers are what clients get, whatever the kernels have.
            let answers = Self::probe_responses(slice).filter(|_| subject == OutageView::Actual);
            let verdict = match answers {
                Some(ProbeResponses::All) => None,
                Some(ProbeResponses::Some) => Some(OutageKind::PartlyReachable),
                Some(ProbeResponses::None) => Some(OutageKind::Unreachable),
                None => self.classify_by_holders(slice, subject, at),
            };
            verdicts.extend(verdict.map(|verdict| (subject, verdict)));
        }
        verdicts
    }

    /// Daemons that share a host all see its addresses.
    fn are_on_two_hosts(&self, holders: &ServerIdSet, subject: OutageView) -> bool {
        let share_host = |a: &str, b: &str| {
            let says = |a: &str, b: &str| {
                self.evidence.of_kind_for_server(EvidenceKind::SameHost, a).any(|fact| fact.recorded_by == b)
            };
            subject == OutageView::Actual && (says(a, b) || says(b, a))
        };
        holders.first().is_some_and(|first| holders.iter().skip(1).any(|other| !share_host(first, other)))
    }

    /// Returns which of the servers that ping the address get answers; none if that shows nothing.
    fn probe_responses(slice: &TimeSlice) -> Option<ProbeResponses> {
        let askers = &slice.servers(EvidenceKind::Probing) - &slice.servers(EvidenceKind::HasAddress);
        let answered = &askers - &slice.servers(EvidenceKind::NoResponse);
        // A server that may be cut off proves something only by an answer.
        let silent = &(&askers & &slice.observers()) - &answered;
        match (answered.is_empty(), silent.is_empty()) {
            (true, true) => None,
            (true, false) => Some(ProbeResponses::None),
            (false, true) => Some(ProbeResponses::All),
            (false, false) => Some(ProbeResponses::Some),
        }
    }

    /// Returns the verdict by who has the address; none if a host in reach has it.
    fn classify_by_holders(&self, slice: &TimeSlice, subject: OutageView, at: u64) -> Option<OutageKind> {
        let (watched, observers, holders) = (
            slice.servers(EvidenceKind::Recording),
            slice.observers(),
            slice.servers(subject.holder_evidence()),
        );
        let mut away = slice.servers_recorded_by(EvidenceKind::DeclaredDown, |by| {
            observers.is_empty() || observers.contains(by)
        });
        if observers.is_empty() {
            if !holders.is_empty() {
                // Of servers that have lost each other, none knows which one the clients reach.
                return (watched.len() > 1).then_some(OutageKind::Unknown);
            }
            if watched.is_empty() {
                return Some(OutageKind::Unknown);
            }
            if self.is_taken_over(subject, at) {
                return Some(OutageKind::Unreachable);
            }
            away.extend(slice.servers(EvidenceKind::Rebooted));
        } else {
            let out_of_reach = &(&away | &slice.servers(EvidenceKind::CutOff)) & &watched;
            if !holders.is_subset(&out_of_reach) {
                return None;
            }
        }
        // In a trial, the other tool goes on without flip's daemon.
        if !self.trial || subject == OutageView::WithFlip {
            away.extend(&slice.servers(EvidenceKind::Left) | &slice.servers(EvidenceKind::NeverSeen));
        }
        let unrecorded = &slice.servers(EvidenceKind::Member) - &watched;
        Some(if unrecorded.is_subset(&away) { OutageKind::Unreachable } else { OutageKind::Unknown })
    }

    /// Returns whether a server had just lost its quorum at this time, and then took the address.
    /// This is how a pair fails over: it declares nobody down.
    fn is_taken_over(&self, subject: OutageView, at: u64) -> bool {
        let begins = |kind, near: u64| {
            self.evidence.of_kind(kind).any(|fact| fact.from.abs_diff(near) < CORRELATION_WINDOW_MS)
        };
        self.evidence
            .of_kind(EvidenceKind::NoQuorumOrStalled)
            .filter(|blind| (blind.from..blind.to).contains(&at))
            .any(|blind| {
                let mut held = self
                    .item_spans
                    .iter()
                    .filter(|fact| fact.kind == subject.holder_evidence() && fact.server == blind.server);
                held.any(|held| (at + 1..blind.from + TAKEOVER_WINDOW_MS).contains(&held.from))
                    && !begins(EvidenceKind::Left, blind.from)
                    && self
                        .evidence
                        .of_kind_for_server(EvidenceKind::Recording, blind.server)
                        .all(|life| life.from != blind.from)
            })
    }

    /// Returns how long a trouble must last to count. The clocks of servers differ, and release
    /// 0.1.0 looked at its kernel only five times a second.
    fn min_duration_ms(&self, trouble: &OutageInterval) -> u64 {
        let ends_by_takeover = self
            .item_spans
            .iter()
            .any(|fact| fact.kind == EvidenceKind::HasAddress && fact.from == trouble.to);
        match (trouble.view, trouble.kind) {
            (OutageView::Actual, OutageKind::Unreachable)
                if ends_by_takeover && self.starts_near(EvidenceKind::DeclaredDown, trouble) =>
            {
                100
            }
            (OutageView::Actual, OutageKind::Unreachable) => 300,
            (OutageView::WithFlip, OutageKind::Unreachable) => 100,
            (_, OutageKind::HeldTwice) => 700,
            (_, OutageKind::PartlyReachable | OutageKind::Unknown) => 1_000,
        }
    }

    fn starts_near(&self, kind: EvidenceKind, trouble: &OutageInterval) -> bool {
        self.evidence.of_kind(kind).any(|fact| fact.from.abs_diff(trouble.from) < CORRELATION_WINDOW_MS)
    }

    /// Returns whether a trouble is the time that a new cluster needs to bring the address up, in a
    /// report that begins at `from`. No client has had the address before.
    fn is_first_start(&self, trouble: &OutageInterval, from: u64) -> bool {
        let kinds = match trouble.view {
            OutageView::Actual => {
                [EvidenceKind::HasAddress, EvidenceKind::Probing, EvidenceKind::Unconfigured].as_slice()
            }
            OutageView::WithFlip => &[EvidenceKind::HeldByFlip, EvidenceKind::Unconfigured],
        };
        trouble.kind == OutageKind::Unreachable
            && trouble.to - trouble.from < ORPHAN_TTL_MS
            && self.evidence.of_kind(EvidenceKind::Recording).all(|life| life.from >= from)
            && !self.item_spans.iter().any(|fact| kinds.contains(&fact.kind) && fact.from < trouble.to)
            && !self.starts_near(EvidenceKind::DeclaredDown, trouble)
            && !self.starts_near(EvidenceKind::Left, trouble)
            && !self.is_taken_over(trouble.view, trouble.from)
    }
}

/// Which of the servers that ping an address get answers.
enum ProbeResponses {
    All,
    Some,
    None,
}

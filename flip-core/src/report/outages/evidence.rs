//! Turns the records of servers into facts: what they recorded, and what follows for the times in
//! which a daemon could not record.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    CORRELATION_WINDOW_MS, HOST_ONLY_SUBJECT, ORPHAN_TTL_MS, ObservedSpan, PeerObservation, ServerSpans,
    SpanKind,
};

/// What holds for a server during a [`EvidenceSpan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvidenceKind {
    /// It was recording.
    Recording,
    /// Its host was up, and its daemon was not.
    NoDaemon,
    /// Its record shows that the host was down in between.
    Rebooted,
    /// It saw no quorum, or stood still.
    NoQuorumOrStalled,
    /// It was blind, and the others lost it.
    CutOff,
    /// It was declared down.
    DeclaredDown,
    /// Its daemon was known not to run. Its host may have been up.
    Left,
    /// It was not heard since the recording daemon started.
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

/// A time in which something held for a server.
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
    /// Returns the fact of a span, and its item if it has one. None if a later release wrote it.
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

/// All facts of a report.
#[derive(Default)]
pub(super) struct OutageEvidence<'a> {
    pub(super) server_spans: Vec<EvidenceSpan<'a>>,
    pub(super) item_spans: BTreeMap<&'a str, Vec<EvidenceSpan<'a>>>,
}

impl<'a> OutageEvidence<'a> {
    pub(super) fn new(records: &'a [ServerSpans]) -> Self {
        let mut facts = Self::default();
        for ServerSpans { server, spans } in records {
            for (fact, item) in spans.iter().filter_map(|span| EvidenceSpan::from_span(span, server)) {
                match item {
                    Some(item) => facts.item_spans.entry(item).or_default().push(fact),
                    None => facts.server_spans.push(fact),
                }
            }
        }
        facts.add_members(records);
        facts.downgrade_daemon_only_losses(records);
        facts.extend_past_daemon_exit();
        facts.add_cut_off();
        facts.server_spans.retain(|fact| fact.from < fact.to);
        facts.item_spans.values_mut().for_each(|facts| facts.retain(|fact| fact.from < fact.to));
        facts
    }

    pub(super) fn of_kind(&self, kind: EvidenceKind) -> impl Iterator<Item = EvidenceSpan<'a>> {
        self.server_spans.iter().copied().filter(move |fact| fact.kind == kind)
    }

    pub(super) fn of_kind_for_server(
        &self,
        kind: EvidenceKind,
        server: &str,
    ) -> impl Iterator<Item = EvidenceSpan<'a>> {
        self.of_kind(kind).filter(move |fact| fact.server == server)
    }

    /// Release 0.1.0 recorded no members. For its time, every server that is known counts as one.
    fn add_members(&mut self, records: &'a [ServerSpans]) {
        for life in self.of_kind(EvidenceKind::Recording).collect::<Vec<_>>() {
            if self
                .of_kind_for_server(EvidenceKind::Member, life.recorded_by)
                .any(|own| own.recorded_by == life.recorded_by && own.overlaps(life.from, life.to))
            {
                continue;
            }
            let lost = self
                .of_kind(EvidenceKind::DeclaredDown)
                .filter(|lost| lost.to > life.from)
                .map(|lost| lost.server);
            let known: BTreeSet<_> =
                records.iter().map(|record| record.server.as_str()).chain(lost).collect();
            self.server_spans.extend(known.into_iter().map(|server| EvidenceSpan {
                kind: EvidenceKind::Member,
                server,
                ..life
            }));
        }
    }

    /// A host that answered after the verdict has only lost its daemon, and keeps its addresses for
    /// a while.
    fn downgrade_daemon_only_losses(&mut self, records: &[ServerSpans]) {
        for span in records.iter().flat_map(|record| &record.spans) {
            let Some((PeerObservation::HostAnswers, server)) = PeerObservation::parse(&span.item) else {
                continue;
            };
            for fact in &mut self.server_spans {
                if fact.kind == EvidenceKind::DeclaredDown
                    && fact.server == server
                    && fact.from.abs_diff(span.from) < CORRELATION_WINDOW_MS
                {
                    (fact.kind, fact.from) = (EvidenceKind::Left, fact.from + ORPHAN_TTL_MS);
                }
            }
        }
    }

    /// Adds what a daemon that ended could no longer record:
    ///
    /// - Its host went on with an address, if it was up all the time, and still had the address
    ///   when the next daemon looked.
    /// - Otherwise the host died when the others lost it. Its own record may end earlier, because a
    ///   disk without power lacks the last seconds.
    fn extend_past_daemon_exit(&mut self) {
        for life in self.of_kind(EvidenceKind::Recording).collect::<Vec<_>>() {
            let (server, end) = (life.server, life.to);
            let next = self
                .of_kind_for_server(EvidenceKind::Recording, server)
                .map(|next| next.from)
                .filter(|from| *from >= end)
                .min();
            let latest = next.unwrap_or(u64::MAX).min(end + ORPHAN_TTL_MS);
            let restarted = next.filter(|next| {
                self.of_kind_for_server(EvidenceKind::NoDaemon, server)
                    .any(|host| host.from <= end && host.to >= *next)
            });
            if let (Some(next), None) = (next, restarted) {
                self.server_spans.push(EvidenceSpan {
                    kind: EvidenceKind::Rebooted,
                    from: end,
                    to: next,
                    ..life
                });
            }
            let lost = self.of_kind_for_server(EvidenceKind::DeclaredDown, server).map(|lost| lost.from);
            let lost = lost.filter(|from| (end..latest).contains(from)).min();
            let Some(until) = restarted.map(|_| latest).or(lost) else { continue };
            let ends_here =
                |fact: &EvidenceSpan, kind| fact.kind == kind && fact.server == server && fact.to == end;
            for facts in self.item_spans.values_mut() {
                let stays = restarted.is_none_or(|next| {
                    let is_back = |fact: &EvidenceSpan| {
                        fact.kind == EvidenceKind::HasAddress
                            && (next..next + CORRELATION_WINDOW_MS).contains(&fact.from)
                    };
                    facts.iter().any(|fact| fact.server == server && is_back(fact))
                });
                let goes_on = |fact: &EvidenceSpan| {
                    ends_here(fact, EvidenceKind::HeldByFlip)
                        || stays && ends_here(fact, EvidenceKind::HasAddress)
                };
                facts.iter_mut().filter(|fact| goes_on(fact)).for_each(|fact| fact.to = until);
            }
            if restarted.is_none() {
                let lives =
                    self.server_spans.iter_mut().filter(|fact| ends_here(fact, EvidenceKind::Recording));
                lives.for_each(|life| life.to = until);
            }
        }
    }

    /// A server that lost sight of the others, and that they did not lose, may only have been busy.
    fn add_cut_off(&mut self) {
        let is_missed = |blind: &EvidenceSpan| {
            self.of_kind_for_server(EvidenceKind::DeclaredDown, blind.server)
                .any(|lost| lost.overlaps(blind.from, blind.to))
        };
        let missed: Vec<_> = self.of_kind(EvidenceKind::NoQuorumOrStalled).filter(is_missed).collect();
        self.server_spans
            .extend(missed.into_iter().map(|blind| EvidenceSpan { kind: EvidenceKind::CutOff, ..blind }));
    }

    /// Returns what happened to servers near an outage, in a report that ends at `end`.
    pub(super) fn causes(&self, (from, to): (u64, u64), end: u64) -> Vec<String> {
        let near = |at: u64| at + CORRELATION_WINDOW_MS >= from && at <= to + CORRELATION_WINDOW_MS;
        let seconds = |ms: u64| format!("{:.1} s", ms as f64 / 1000.0);
        let mut causes = BTreeSet::new();
        for fact in &self.server_spans {
            let (server, length) = (fact.server, seconds(fact.to - fact.from));
            let is_also = |kind, at| self.of_kind_for_server(kind, server).any(|other| other.from == at);
            let concerns = near(fact.from) || fact.overlaps(from, to);
            let text = match fact.kind {
                EvidenceKind::NoDaemon if concerns => {
                    format!("the daemon of {server} did not run for {length}")
                }
                EvidenceKind::CutOff if concerns => {
                    format!("{server} was cut off or stood still for {length}")
                }
                EvidenceKind::NoQuorumOrStalled if concerns && !is_also(EvidenceKind::CutOff, fact.from) => {
                    format!("{server} saw no quorum or stood still for {length}")
                }
                EvidenceKind::Recording
                    if near(fact.to)
                        && fact.to + CORRELATION_WINDOW_MS < end
                        && !is_also(EvidenceKind::NoDaemon, fact.to) =>
                {
                    let lives =
                        self.of_kind_for_server(EvidenceKind::Recording, server).map(|next| next.from);
                    match lives.filter(|next| *next >= fact.to).min() {
                        Some(back) if back == fact.to => continue,
                        Some(back) => format!("{server} recorded nothing for {}", seconds(back - fact.to)),
                        None => format!("{server} has recorded nothing since"),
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
            (EvidenceKind::NeverSeen, "was not heard"),
            (EvidenceKind::Member, "has no record of that time"),
        ];
        for (kind, text) in seen {
            for EvidenceSpan { server, .. } in self.of_kind(kind).filter(|fact| fact.overlaps(from, to)) {
                let recorded = self
                    .of_kind_for_server(EvidenceKind::Recording, server)
                    .any(|life| life.from <= from && life.to >= to);
                if !(kind == EvidenceKind::Member && recorded)
                    && causes.iter().all(|(known, _)| *known != server)
                {
                    causes.insert((server, format!("{server} {text}")));
                }
            }
        }
        causes.into_iter().map(|(_, text)| text).collect()
    }
}

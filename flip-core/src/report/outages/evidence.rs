//! The first step of an outage report: turns the *records* of all servers into *evidence*. A record
//! is the list of spans that one server's daemon has logged, each an interval in which one thing
//! was true. A *run* is the span in which one daemon process was recording.
//!
//! `OutageEvidence::new` converts the spans, and then infers what no daemon could record:
//!
//! 1. `add_members`: which servers might have had addresses, if an old release did not record that.
//! 2. `downgrade_daemon_only_losses`: which servers that were declared down had only lost their
//!    daemon.
//! 3. `extend_past_daemon_exit`: for how long a host kept its addresses after its record ends.
//! 4. `add_cut_off`: which servers were really cut off from the others.
//!
//! All times are milliseconds since 1970.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    CORRELATION_WINDOW_MS, HOST_ONLY_SUBJECT, ORPHAN_TTL_MS, ObservedSpan, PeerObservation, ServerSpans,
    SpanKind,
};

/// The things that can be true for a server during an [`EvidenceSpan`]. "It" is that server.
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
    pub(super) server: &'a str,
    /// The server that recorded it.
    pub(super) recorded_by: &'a str,
    pub(super) from: u64,
    pub(super) to: u64,
}

impl<'a> EvidenceSpan<'a> {
    /// Converts a span that the server `by` has recorded, and returns it with its item if it has
    /// one. Returns none for a span that a later release wrote, and for `HostAnswers`, which
    /// `downgrade_daemon_only_losses` reads directly.
    fn from_span(span: &'a ObservedSpan, by: &'a str) -> Option<(Self, Option<&'a str>)> {
        // The field `item` is overloaded. Depending on the kind of span, it is empty, or has an
        // item, a server's id, or a keyword with a server's id.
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

    /// Returns whether it is about the same server as another span, and ends at the same time.
    fn ends_with(&self, other: &EvidenceSpan) -> bool {
        self.server == other.server && self.to == other.to
    }
}

/// All evidence for a report.
#[derive(Default)]
pub(super) struct OutageEvidence<'a> {
    /// The spans that concern no particular item.
    pub(super) server_spans: Vec<EvidenceSpan<'a>>,
    /// The spans about each item, by `system/name`.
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

        // This also drops the spans whose start was moved past their end above.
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

    /// Returns whether either of two servers has recorded that they run on the same host.
    pub(super) fn share_host(&self, a: &str, b: &str) -> bool {
        self.of_kind(EvidenceKind::SameHost).any(|span| {
            (span.server == a && span.recorded_by == b) || (span.server == b && span.recorded_by == a)
        })
    }

    /// Adds `Member` spans for the runs of release 0.1.0, which recorded none. During such a run,
    /// every server that has a record or was declared down counts as a member.
    fn add_members(&mut self, records: &'a [ServerSpans]) {
        let runs: Vec<_> = self.of_kind(EvidenceKind::Recording).collect();
        for run in runs {
            // Later releases record a `Member` span about the recording server itself.
            let has_recorded_members = self
                .of_kind_for_server(EvidenceKind::Member, run.recorded_by)
                .any(|span| span.recorded_by == run.recorded_by && span.overlaps(run.from, run.to));
            if has_recorded_members {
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

    /// Corrects the evidence for a server that was declared down while its host still answered.
    /// Only its daemon was dead, and the kernel keeps the addresses for `ORPHAN_TTL_MS`. So the
    /// server counts as `Left` instead of `DeclaredDown`, and only from the end of that time.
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
                    span.kind = EvidenceKind::Left;
                    span.from += ORPHAN_TTL_MS;
                }
            }
        }
    }

    /// Infers what a daemon could not record after it exited:
    ///
    /// - If the host stayed up, and still had an address when the next daemon started, it kept the
    ///   address in between.
    /// - Otherwise the host died when the others declared it down, and its spans are extended until
    ///   then. Its own record may end earlier, because a power loss drops the last seconds of
    ///   writes.
    fn extend_past_daemon_exit(&mut self) {
        let runs: Vec<_> = self.of_kind(EvidenceKind::Recording).collect();
        for run in runs {
            let exit = run.to;
            let restart = self.next_start(run.server, exit);
            // No span is extended beyond the next run, or beyond the time for which the kernel
            // keeps an address without a daemon.
            let latest = restart.unwrap_or(u64::MAX).min(exit + ORPHAN_TTL_MS);

            if let Some(restart) = restart {
                if self.host_stayed_up(run.server, exit, restart) {
                    self.extend_item_spans(&run, latest, Some(restart));
                    continue;
                }
                let reboot = EvidenceSpan { kind: EvidenceKind::Rebooted, from: exit, to: restart, ..run };
                self.server_spans.push(reboot);
            }

            let verdicts =
                self.of_kind_for_server(EvidenceKind::DeclaredDown, run.server).map(|down| down.from);
            let Some(death) = verdicts.filter(|at| (exit..latest).contains(at)).min() else { continue };
            self.extend_item_spans(&run, death, None);
            for span in &mut self.server_spans {
                if span.kind == EvidenceKind::Recording && span.ends_with(&run) {
                    span.to = death;
                }
            }
        }
    }

    /// Returns when a server next began to record, at this time or later.
    pub(super) fn next_start(&self, server: &str, after: u64) -> Option<u64> {
        let starts = self.of_kind_for_server(EvidenceKind::Recording, server).map(|run| run.from);
        starts.filter(|start| *start >= after).min()
    }

    /// Returns whether a server's host was up, without a daemon, for all of this time.
    fn host_stayed_up(&self, server: &str, from: u64, to: u64) -> bool {
        self.of_kind_for_server(EvidenceKind::NoDaemon, server).any(|span| span.from <= from && span.to >= to)
    }

    /// Extends the spans of the items that a server held at the end of a daemon's `run` to `until`.
    /// If `restart` is given, an address is extended only if the daemon that started at that time
    /// found it on the host.
    fn extend_item_spans(&mut self, run: &EvidenceSpan, until: u64, restart: Option<u64>) {
        for spans in self.item_spans.values_mut() {
            let keeps_address = restart.is_none_or(|restart| {
                let soon = restart..restart + CORRELATION_WINDOW_MS;
                let mut held = spans.iter().filter(|span| span.kind == EvidenceKind::HasAddress);
                held.any(|span| span.server == run.server && soon.contains(&span.from))
            });

            for span in spans.iter_mut().filter(|span| span.ends_with(run)) {
                if span.kind == EvidenceKind::HeldByFlip
                    || (span.kind == EvidenceKind::HasAddress && keeps_address)
                {
                    span.to = until;
                }
            }
        }
    }

    /// Adds `CutOff` spans. A server without a quorum counts as cut off only if the others declared
    /// it down. Otherwise it may just have been busy.
    fn add_cut_off(&mut self) {
        let isolations: Vec<_> = self.of_kind(EvidenceKind::NoQuorumOrStalled).collect();
        for isolated in isolations {
            let was_declared_down = self
                .of_kind_for_server(EvidenceKind::DeclaredDown, isolated.server)
                .any(|down| down.overlaps(isolated.from, isolated.to));
            if was_declared_down {
                self.server_spans.push(EvidenceSpan { kind: EvidenceKind::CutOff, ..isolated });
            }
        }
    }
}

//! Fills the gaps in the evidence of an outage report. `OutageEvidence::new` calls
//! `infer_unrecorded` after it has decoded the logs of all servers.
//!
//! The evidence is a set of *spans*: intervals in which one thing was true for a server, such as
//! "has the address". Only a running daemon logs spans, but the address is in the kernel, and
//! outlives the daemon. So the time after each *run* of a daemon has to be inferred:
//!
//! ```text
//!                            daemon exits        next daemon starts
//! logged:    has address  =======|                     |=======
//! logged:    host is up          |=====================|
//! inferred:  has address         |=====================|
//! ```
//!
//! All times are milliseconds since 1970.

use std::collections::BTreeSet;

use super::evidence::{EvidenceKind, EvidenceSpan, OutageEvidence};
use super::{CORRELATION_WINDOW_MS, ORPHAN_TTL_MS, PeerObservation, ServerSpans};

impl<'a> OutageEvidence<'a> {
    /// Adds and corrects spans. `records` are the logs from which the evidence was decoded. The
    /// order matters: the last two steps rely on the corrected `DeclaredDown` spans.
    pub(super) fn infer_unrecorded(&mut self, records: &'a [ServerSpans]) {
        let runs: Vec<_> = self.of_kind(EvidenceKind::Recording).collect();

        for run in &runs {
            self.add_members_if_unlogged(run, records);
        }
        self.correct_daemon_only_deaths(records);
        for run in &runs {
            self.infer_time_after_exit(run);
        }
        self.add_cut_off_spans();
    }

    /// Adds `Member` spans for a run of release 0.1.0, which logged none. During such a run, every
    /// server that has a log or was declared down counts as a member.
    fn add_members_if_unlogged(&mut self, run: &EvidenceSpan<'a>, records: &'a [ServerSpans]) {
        // Later releases log a `Member` span about the logging server itself.
        let has_logged_members = self
            .of_kind_for_server(EvidenceKind::Member, run.recorded_by)
            .any(|span| span.recorded_by == run.recorded_by && span.overlaps(run.from, run.to));
        if has_logged_members {
            return;
        }

        let declared_down = self.of_kind(EvidenceKind::DeclaredDown).filter(|down| down.to > run.from);
        let mut members: BTreeSet<_> = declared_down.map(|down| down.server).collect();
        members.extend(records.iter().map(|record| record.server.as_str()));
        for server in members {
            self.server_spans.push(EvidenceSpan { kind: EvidenceKind::Member, server, ..*run });
        }
    }

    /// Corrects the evidence for each server that was declared down while its kernel still
    /// answered. Only its daemon was dead, and the kernel keeps the addresses for `ORPHAN_TTL_MS`.
    /// So the server counts as stopped (`Left`) instead of down, and only after that time.
    fn correct_daemon_only_deaths(&mut self, records: &[ServerSpans]) {
        for logged in records.iter().flat_map(|record| &record.spans) {
            let Some((PeerObservation::HostAnswers, server)) = PeerObservation::parse(&logged.item) else {
                continue;
            };
            for span in &mut self.server_spans {
                let is_same_incident = span.kind == EvidenceKind::DeclaredDown
                    && span.server == server
                    && span.from.abs_diff(logged.from) < CORRELATION_WINDOW_MS;
                if is_same_incident {
                    span.kind = EvidenceKind::Left;
                    span.from += ORPHAN_TTL_MS;
                }
            }
        }
    }

    /// Infers what a server did after the end of a run: either its host stayed up, or it died.
    fn infer_time_after_exit(&mut self, run: &EvidenceSpan<'a>) {
        let exit = run.to;
        let restart = self.next_start(run.server, exit);
        // No span is extended beyond the next run, or beyond the time for which the kernel keeps an
        // address without a daemon.
        let limit = restart.unwrap_or(u64::MAX).min(exit + ORPHAN_TTL_MS);

        if let Some(restart) = restart {
            if self.host_stayed_up(run.server, exit, restart) {
                self.extend_until_restart(run, restart, limit);
                return;
            }
            let reboot = EvidenceSpan { kind: EvidenceKind::Rebooted, from: exit, to: restart, ..*run };
            self.server_spans.push(reboot);
        }
        self.extend_until_declared_down(run, limit);
    }

    /// Returns whether a server's host was up, without a daemon, for all of this time.
    fn host_stayed_up(&self, server: &str, from: u64, to: u64) -> bool {
        self.of_kind_for_server(EvidenceKind::NoDaemon, server).any(|span| span.from <= from && span.to >= to)
    }

    /// Extends to `limit` the items that a host which stayed up held at the end of `run`. An
    /// address is extended only if the daemon that started at `restart` still found it there.
    fn extend_until_restart(&mut self, run: &EvidenceSpan, restart: u64, limit: u64) {
        // With a quorum, the daemon may have added the address itself, as in a container that has
        // lost its addresses but not its boot time.
        let first_wait = self
            .of_kind_for_server(EvidenceKind::NoQuorumOrStalled, run.server)
            .find(|it| it.from == restart);
        let first_quorum = first_wait.map_or(u64::MAX, |span| span.to);
        let just_after_restart = restart..=first_quorum.min(restart + CORRELATION_WINDOW_MS - 1);

        for spans in self.item_spans.values_mut() {
            let was_address_found = spans.iter().any(|span| {
                span.kind == EvidenceKind::HasAddress
                    && span.server == run.server
                    && just_after_restart.contains(&span.from)
            });

            extend_past_run(spans, EvidenceKind::HeldByFlip, run, limit);
            if was_address_found {
                extend_past_run(spans, EvidenceKind::HasAddress, run, limit);
            }
        }
    }

    /// Extends a run and its items to the host's death: the time at which the others declared the
    /// server down, if that is before `limit`. The server's own log may end earlier, because a
    /// power loss drops the last seconds of writes.
    fn extend_until_declared_down(&mut self, run: &EvidenceSpan, limit: u64) {
        let down_times =
            self.of_kind_for_server(EvidenceKind::DeclaredDown, run.server).map(|down| down.from);
        let Some(death) = down_times.filter(|at| (run.to..limit).contains(at)).min() else { return };

        for spans in self.item_spans.values_mut() {
            extend_past_run(spans, EvidenceKind::HeldByFlip, run, death);
            extend_past_run(spans, EvidenceKind::HasAddress, run, death);
        }
        extend_past_run(&mut self.server_spans, EvidenceKind::Recording, run, death);
    }

    /// Adds `CutOff` spans. A server without a quorum counts as cut off only if the others declared
    /// it down. Otherwise it may just have been busy.
    fn add_cut_off_spans(&mut self) {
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

/// Gives a new end to the spans of one kind that were still open when `run` ended on their server.
fn extend_past_run(spans: &mut [EvidenceSpan], kind: EvidenceKind, run: &EvidenceSpan, new_end: u64) {
    for span in spans {
        if span.kind == kind && span.server == run.server && span.to == run.to {
            span.to = new_end;
        }
    }
}

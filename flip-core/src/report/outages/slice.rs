//! The state of the sweep line in `classify`: the evidence that holds between two points in time.
//!
//! Evidence consists of *spans*, intervals in which something was true for a server, such as "has
//! the address". The sweep applies the beginning and the end of each span in the order of time. In
//! between, it asks the `TimeSlice` for which servers something is true.

use std::collections::BTreeSet;

use super::evidence::{EvidenceKind, EvidenceSpan};
use crate::base::sorted_map::SortedMap;

pub(super) type ServerIdSet<'a> = BTreeSet<&'a str>;

/// The beginning or the end of an evidence span.
pub(super) struct SpanEdge<'a> {
    pub(super) at: u64,
    pub(super) span: &'a EvidenceSpan<'a>,
    pub(super) begins: bool,
}

/// The evidence that holds during one slice. For each kind, it counts the open spans by the pair
/// (server that the span is about, server that recorded it).
#[derive(Default)]
pub(super) struct TimeSlice<'a>(SortedMap<EvidenceKind, SortedMap<(&'a str, &'a str), usize>>);

impl<'a> TimeSlice<'a> {
    pub(super) fn apply(&mut self, edge: &SpanEdge<'a>) {
        let span = edge.span;
        let count = self.0.entry(span.kind).or_default().entry((span.server, span.recorded_by)).or_default();
        *count = if edge.begins { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Returns the servers with this kind of evidence, counting only the spans of recording servers
    /// for which `accepts_recorder` is true.
    pub(super) fn servers_recorded_by(
        &self,
        kind: EvidenceKind,
        accepts_recorder: impl Fn(&str) -> bool,
    ) -> ServerIdSet<'a> {
        let spans = self.0.get(&kind).into_iter().flatten();
        spans
            .filter(|((_, by), count)| **count > 0 && accepts_recorder(by))
            .map(|((server, _), _)| *server)
            .collect()
    }

    /// Returns the servers with this kind of evidence, whichever server recorded it.
    pub(super) fn servers(&self, kind: EvidenceKind) -> ServerIdSet<'a> {
        self.servers_recorded_by(kind, |_| true)
    }

    /// Returns the servers whose observations are trusted: they are recording, have a quorum, and
    /// no server with a quorum has declared them down.
    pub(super) fn trusted_servers(&self) -> ServerIdSet<'a> {
        let isolated = self.servers(EvidenceKind::NoQuorumOrStalled);
        let with_quorum = &self.servers(EvidenceKind::Recording) - &isolated;
        let declared_down = self.servers_recorded_by(EvidenceKind::DeclaredDown, |by| !isolated.contains(by));
        &with_quorum - &declared_down
    }
}

//! Handles reports that two daemons have this server's id, and decides which of them shuts down.
//!
//! A single member may belong to a copy of the cluster, with the same key and ids, that has reached
//! an address of this one. So this node does not believe one member while others accept it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::leaving::LeaveState;
use crate::wire::message::DuplicateNotice;

/// Members that have known another daemon with this id for longer, the address of that daemon, and
/// when they reported it.
#[derive(Debug, Default)]
pub(crate) struct DuplicateReports(BTreeMap<usize, (SocketAddr, Time)>);

impl DuplicateReports {
    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self(reports) = self;
        to.by_server(reports);
    }
}

impl Membership {
    /// Handles a report about another daemon with this id. The newer daemon yields: this one if the
    /// other has been known for longer than this one runs, or if this one has never seen a quorum.
    pub(crate) fn on_duplicate(&mut self, cx: &mut Ctx, by: usize, notice: DuplicateNotice) {
        let known = Duration::from_millis(notice.known_ms.into());
        cx.report_duplicate(cx.config.me, notice.other);
        if known.is_zero() {
            cx.channel.refused.seen_at_other_address.insert(cx.config.me, (notice.other, cx.now, true));
            return;
        }
        if self.ever_had_quorum && cx.now.since(cx.started) >= known {
            return;
        }
        self.duplicate_reports.0.insert(by, (notice.other, cx.now));
        self.evaluate_duplicate_reports(cx);
    }

    /// Yields to another daemon with this id, unless a member that does not report it has accepted
    /// this one. During startup, this takes reports by a quorum of voters. Until it is decided,
    /// this node takes nothing.
    pub(crate) fn evaluate_duplicate_reports(&mut self, cx: &mut Ctx) {
        self.duplicate_reports.0.retain(|_, (_, at)| cx.now.since(*at) <= limits::DUPLICATE_ID_WINDOW);
        let Some((other, _)) = self.duplicate_reports.0.values().next().copied() else { return };
        let voters =
            self.duplicate_reports.0.keys().filter(|server| cx.config.voters.contains(server)).count();
        let is_starting = cx.now.since(cx.started) < cx.startup_grace();
        if self.is_accepted(cx.now) || is_starting && voters < cx.config.quorum {
            return;
        }
        self.duplicate_reports.0.clear();
        match &mut self.leaving {
            Some(leaving) => leaving.duplicate_at = leaving.duplicate_at.or(Some(other)),
            // This node releases its items, but must not send a leave message in the name of the
            // other daemon.
            None => self.leaving = Some(LeaveState { duplicate_at: Some(other), ..LeaveState::default() }),
        }
        cx.changes.step_all_items = true;
        for server in cx.others() {
            self.drop_case(cx, server);
        }
    }

    /// Returns whether a member that reports no other daemon has recently answered this one.
    pub(crate) fn is_accepted(&self, now: Time) -> bool {
        let lately = |at: Time| now.since(at) <= limits::DUPLICATE_ID_WINDOW;
        self.records.iter().any(|(server, record)| {
            !self.duplicate_reports.0.contains_key(&server) && record.last_proven_alive.is_some_and(lately)
        })
    }
}

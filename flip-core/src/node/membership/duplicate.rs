//! Duplicate ids: shuts this daemon down if it is the newer of two that run with the same server
//! id, as after a VM was cloned.
//!
//! The two daemons never talk to each other. A member that hears both sends each a
//! [`DuplicateNotice`]:
//!
//! - The older daemon only warns the operator.
//! - The newer daemon records a [`DuplicateReport`] from that member, and *yields*: it releases its
//!   items and stops.
//!
//! A report can be wrong: its sender may belong to a copy of the cluster, with the same key and
//! ids. So this daemon does not yield while some other member still answers its pings and reports
//! no duplicate.

use std::net::SocketAddr;
use std::time::Duration;

use crate::base::limits::DUPLICATE_ID_WINDOW;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::message::DuplicateNotice;

/// One member's report that an older daemon has this server's id. It expires after
/// [`DUPLICATE_ID_WINDOW`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct DuplicateReport {
    /// The address of the older daemon.
    other: SocketAddr,
    received_at: Time,
}

impl Membership {
    /// Handles a notice from the member `reporter` that another daemon has this server's id.
    pub(crate) fn on_duplicate(&mut self, cx: &mut Ctx, reporter: usize, notice: DuplicateNotice) {
        let other = notice.other;
        cx.report_duplicate(cx.config.me, other);
        // How long the reporter has known the other daemon; zero if it knew this one first.
        let other_age = Duration::from_millis(notice.known_ms.into());
        // A daemon that has never seen a quorum counts as the newer one, however long it has run.
        let other_is_older = !self.ever_had_quorum || other_age > cx.now.since(cx.started);
        if other_age.is_zero() {
            // This daemon stays. The entry makes `flip status` show a hint about the other one.
            let is_duplicate = true;
            cx.channel.refused.seen_at_other_address.insert(cx.config.me, (other, cx.now, is_duplicate));
        } else if other_is_older {
            self.duplicate_reports.insert(reporter, DuplicateReport { other, received_at: cx.now });
            self.evaluate_duplicate_reports(cx);
        }
    }

    /// Drops expired reports, and yields to the older daemon if the remaining ones can be trusted.
    pub(crate) fn evaluate_duplicate_reports(&mut self, cx: &mut Ctx) {
        self.duplicate_reports.retain(|_, report| cx.now.since(report.received_at) <= DUPLICATE_ID_WINDOW);
        let Some(&DuplicateReport { other, .. }) = self.duplicate_reports.values().next() else { return };
        // Just after the start, members that would accept this daemon may not have answered yet. So
        // only reports from a quorum of the voters count then.
        let voters = self.duplicate_reports.keys().filter(|server| cx.config.voters.contains(server));
        let is_too_early = self.is_in_startup_grace(cx) && voters.count() < cx.config.quorum;
        if is_too_early || self.is_accepted(cx.now) {
            return;
        }
        // Yield. With `duplicate_at` set, this node releases its items but sends no leave message,
        // which the others would attribute to the older daemon.
        self.duplicate_reports.clear();
        self.leaving.get_or_insert_default().duplicate_at.get_or_insert(other);
        cx.changes.step_all_items = true;
        // A daemon that is stopping no longer takes part in failure detection.
        for server in cx.others() {
            self.drop_case(cx, server);
        }
    }

    /// Returns whether some member has recently answered a ping of this daemon, and has reported no
    /// duplicate.
    fn is_accepted(&self, now: Time) -> bool {
        let is_recent = |at: Time| now.since(at) <= DUPLICATE_ID_WINDOW;
        self.records.iter().any(|(server, record)| {
            !self.duplicate_reports.contains_key(&server) && record.last_proven_alive.is_some_and(is_recent)
        })
    }
}

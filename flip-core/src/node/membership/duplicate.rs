//! Decides which of two processes with the same server id stops, as after a VM was cloned.
//!
//! The two never talk to each other. Each member *accepts* the one that it knew first, and sends
//! both a [`DuplicateNotice`]. A process that is told of another one in its place records a
//! [`DuplicateReport`]. It *yields*, that is, it releases its items and stops, in two cases:
//!
//! - It is a newcomer: the other process is older, and no member accepts this one (A4).
//! - It has lost a *contest*: some members accept this process and some the other, as after a
//!   partition (X8). Both see that, and the one with the higher address yields.
//!
//! A report can be wrong: its sender may belong to a copy of the cluster, with the same key and
//! ids. So a report begins a contest only if it can be from a member of this cluster.

use std::cmp::Ordering;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::limits::DUPLICATE_ID_WINDOW;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::wire::message::DuplicateNotice;

/// How long members must disagree before the loser yields. A newcomer may be accepted for a moment
/// by a member that has just started.
const CONTEST_PERIOD: Duration = Duration::from_secs(2);

/// The members' reports of another process with this server's id.
#[derive(Default)]
pub(super) struct Duplicates {
    /// By the member that has sent it.
    reports: SortedMap<usize, DuplicateReport>,
    contest: Option<Contest>,
}

/// One member's report that it accepts another process. It expires after [`DUPLICATE_ID_WINDOW`].
#[derive(Clone, Copy, Debug)]
struct DuplicateReport {
    other: SocketAddr,
    is_other_older: bool,
    received_at: Time,
}

struct Contest {
    since: Time,
    /// The step that this process has yet to take.
    next_step: Option<ContestStep>,
}

/// A step of a process in a contest. The other one has granted leases under the same name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ContestStep {
    /// It has learned of the other process, and will yield to it.
    Losing,
    /// It has learned of the other process, and stays.
    Winning,
    /// It stays, and the other process has had the time to stop.
    Won,
}

impl Duplicates {
    pub(super) fn reindex(&mut self, to: &IndexMap) {
        to.map_of_servers(&mut self.reports);
    }
}

impl Membership {
    /// Handles a notice that another process has this server's id. It has come from the address
    /// `from`, in the name of the member `reporter`.
    pub(crate) fn on_duplicate(
        &mut self,
        cx: &mut Ctx,
        reporter: usize,
        from: SocketAddr,
        notice: DuplicateNotice,
    ) {
        let other = notice.other;
        cx.report_duplicate(cx.config.me, other);

        // How long the reporter has known the other process; zero if it knew this one first.
        let other_age = Duration::from_millis(notice.known_ms.into());
        if other_age.is_zero() {
            // The entry makes `flip status` show a hint about the other one.
            let is_duplicate = true;
            cx.channel.refused.seen_at_other_address.insert(cx.config.me, (other, cx.now, is_duplicate));
            return;
        }

        // A process that has never seen a quorum counts as the newer one, however long it has run.
        let is_other_older = !self.ever_had_quorum || other_age > cx.now.since(cx.started);
        let report = DuplicateReport { other, is_other_older, received_at: cx.now };
        self.duplicates.reports.insert(reporter, report);

        self.evaluate_duplicate_reports(cx);
        if self.may_send_from(cx, reporter, from) && self.leaving.is_none() {
            self.advance_contest(cx, report);
        }
    }

    /// Returns whether a member is at this address, or has moved to one that this node cannot know.
    /// The config lacks the new address of a member whose disk is full, and a member proves itself
    /// only to the process that it accepts.
    fn may_send_from(&self, cx: &Ctx, member: usize, from: SocketAddr) -> bool {
        let only_others_hear_it = self.has_quorum && self.view.is_up(member) && self.is_unreachable(member);
        from == cx.addr_of(member) || only_others_hear_it
    }

    /// Drops expired reports, and yields if the remaining ones show that this is a newcomer.
    pub(crate) fn evaluate_duplicate_reports(&mut self, cx: &mut Ctx) {
        let Duplicates { reports, contest } = &mut self.duplicates;
        reports.retain(|_, report| cx.now.since(report.received_at) <= DUPLICATE_ID_WINDOW);
        if reports.is_empty() {
            *contest = None;
            return;
        }

        let of_older = || self.duplicates.reports.iter().filter(|(_, report)| report.is_other_older);
        let Some((_, &DuplicateReport { other, .. })) = of_older().next() else { return };
        // Just after the start, members that would accept this process may not have answered yet.
        // So only reports from a quorum of the voters count then.
        let voters = of_older().filter(|(server, _)| cx.config.voters.contains(server));
        let is_too_early = self.is_in_startup_grace(cx) && voters.count() < cx.config.quorum;

        // The winner of a contest may be cut off while the last reports of the loser still count.
        let recently = cx.now - DUPLICATE_ID_WINDOW;
        let since = self.duplicates.contest.as_ref().map_or(recently, |contest| contest.since.min(recently));
        if !is_too_early && !self.is_accepted_since(since) {
            self.yield_to(cx, other);
        }
    }

    fn advance_contest(&mut self, cx: &mut Ctx, report: DuplicateReport) {
        let wins = match cx.local_addr().cmp(&report.other) {
            Ordering::Less => true,
            Ordering::Equal => !report.is_other_older,
            Ordering::Greater => false,
        };

        let next_step = Some(if wins { ContestStep::Winning } else { ContestStep::Losing });
        let since = self.duplicates.contest.get_or_insert(Contest { since: cx.now, next_step }).since;
        if !wins && cx.now.since(since) >= CONTEST_PERIOD && self.is_accepted_since(since) {
            self.yield_to(cx, report.other);
        }
    }

    /// Returns each step once, when it is due.
    pub(crate) fn take_contest_step(&mut self, now: Time) -> Option<ContestStep> {
        let contest = self.duplicates.contest.as_mut()?;
        match contest.next_step? {
            ContestStep::Winning => contest.next_step.replace(ContestStep::Won),
            ContestStep::Won if now.since(contest.since) < 2 * CONTEST_PERIOD => None,
            ContestStep::Won | ContestStep::Losing => contest.next_step.take(),
        }
    }

    fn yield_to(&mut self, cx: &mut Ctx, other: SocketAddr) {
        // With `duplicate_at` set, this node releases its items but sends no leave message, which
        // the others would attribute to the other process.
        self.duplicates = Duplicates::default();
        self.leaving.get_or_insert_default().duplicate_at.get_or_insert(other);
        cx.changes.step_all_items = true;

        // A process that is stopping no longer takes part in failure detection.
        for server in cx.others() {
            self.drop_case(cx, server);
        }
    }

    /// Returns whether a member that has reported no duplicate has answered a ping since then.
    fn is_accepted_since(&self, since: Time) -> bool {
        self.records.iter().any(|(server, record)| {
            !self.duplicates.reports.contains_key(&server) && record.last_proven_alive >= Some(since)
        })
    }
}

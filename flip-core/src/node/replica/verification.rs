//! Holds back the answer to a change until its items are served again. A precheck cannot foresee
//! everything: a hook may fail, or another server may make a change at the same moment.
//!
//! Only the affected items that were served before count. The servers are asked again and again
//! until each item is confirmed by one that runs the change. Their published states would not do,
//! because an item that is still up with its old definition looks the same there.

use std::collections::BTreeSet;
use std::time::Duration;

use super::admit::AcceptedChange;
use super::inquiry::Inquiry;
use super::precheck::{Standing, describe_reasons, possible_holders};
use super::{EditRequest, Replica, ReplicaManager};
use crate::base::id::ItemId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::interface::{ChangeMode, CommandFailure, FailureKind, Output};
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::report::hint::join_first_names;
use crate::wire::inquiry::{Question, Topic};

/// How long a reload waits, apart from hooks. It has no timeout of its own, as an edit has.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The least time to wait, even if storing the change has used up the edit's timeout.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Verification {
    pub(super) inquiry: Inquiry,
    /// The names of the items.
    names: SortedMap<u64, String>,
    /// The answer for the operator; none until the change is stored.
    description: Option<String>,
    is_of_file: bool,
    /// When the requester's own timeout ends.
    timeout_at: Time,
    /// How much longer the hooks get that restart the items.
    hook_time: Duration,
}

impl Verification {
    pub(super) fn due(&self) -> Option<Time> {
        self.description.as_ref().map(|_| self.deadline().min(self.inquiry.repeat_at()))
    }

    fn deadline(&self) -> Time {
        self.timeout_at + self.hook_time
    }

    /// Stops asking about the items that are served, or have been removed meanwhile. The latter is
    /// known only if this node runs the config of its catalog (`is_applied`).
    fn drop_settled_items(&mut self, base: &LowerLayers, is_applied: bool) {
        let Inquiry { question, answers, .. } = &mut self.inquiry;
        let confirmed: BTreeSet<_> = answers.values().flat_map(|answer| &answer.confirmed).collect();

        question.items.retain(|item| {
            let is_removed = is_applied
                && base.cx.find_item(ItemId(*item)).is_none_or(|at| base.cx.config.item_at(at).retired);
            !confirmed.contains(item) && !is_removed
        });
    }

    /// Returns whether an item has failed on every server that is up and may hold it.
    fn has_failed_everywhere(&self, base: &LowerLayers) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let mut failures: SortedMap<u64, Vec<&String>> = SortedMap::new();
        for (server, answer) in &self.inquiry.answers {
            let fatal = answer.problems.iter().filter(|problem| problem.is_fatal);
            for item in fatal.flat_map(|problem| &problem.items) {
                failures.entry(*item).or_default().push(server);
            }
        }

        let open = self.inquiry.question.items.iter().filter(|item| failures.contains_key(*item));
        open.filter_map(|item| cx.find_item(ItemId(*item))).any(|at| {
            let mut up =
                cx.config.allowed_servers(at).filter(|it| *it == cx.config.me || members.view.is_up(*it));
            up.all(|server| failures[&cx.item_id(at).0].contains(&&cx.config.servers[server].id))
        })
    }

    /// Returns the answer to the change.
    fn into_result(self) -> Result<String, CommandFailure> {
        let Self { inquiry, names, description, .. } = self;
        let description = description.unwrap_or_default();
        let open = BTreeSet::from_iter(inquiry.question.items);
        if open.is_empty() {
            return Ok(description);
        }

        let names: Vec<_> = open.iter().map(|item| names[item].as_str()).collect();
        let names = join_first_names(&names);
        let mut problems = inquiry.answers.values().flat_map(|answer| &answer.problems);
        if !problems.any(|problem| problem.items.iter().any(|item| open.contains(item))) {
            let progress =
                format!("{description}, but no server has brought up {names} yet; see `flip status`");
            return Err(CommandFailure::new(FailureKind::Late, progress));
        }

        let reasons = describe_reasons(&inquiry.servers, &inquiry.answers, &open);
        let why = format!(
            "the change is in effect, but has left {names} unserved ({reasons}); correct it or undo it. \
             The change: {description}"
        );
        Err(CommandFailure::new(FailureKind::Unserved, why))
    }
}

impl Replica {
    /// Prepares the verification of a request that has been accepted, if it wants one.
    pub(super) fn plan_verification(&mut self, now: Time, request: &EditRequest, accepted: &AcceptedChange) {
        let AcceptedChange { composed, items, marks, .. } = accepted;
        let config = composed.config();
        let Requester::Command(command) = request.requester else { return };
        let served: Vec<_> = items.iter().copied().filter(|item| item.standing == Standing::Served).collect();
        // A server that removes itself stops before it could ask.
        let is_member = config.me < config.servers.len();
        let is_wanted =
            request.options.mode == ChangeMode::ApplyAndVerify && !request.options.allows_unserved;
        if served.is_empty() || !is_member || !is_wanted {
            return;
        }

        let specs = served.iter().map(|item| config.item_at(item.at));
        let names: SortedMap<_, _> = specs.map(|item| (item.id.0, item.name.clone())).collect();
        let question =
            Question { items: names.keys().copied().collect(), topic: Topic::Verification(marks.clone()) };
        let inquiry = self.inquiries.open(question, possible_holders(config, &served));

        // A restart is a `down` hook and then an `alive` hook.
        let hook_timeout = served.iter().map(|item| config.hook_timeout(item.at.system)).max();
        let hook_time = hook_timeout.filter(|_| request.options.awaits_hooks).unwrap_or_default() * 2;

        let is_of_file = request.change.is_file();
        let timeout_at = if is_of_file { now + RELOAD_TIMEOUT } else { request.deadline };
        let verification =
            Verification { inquiry, names, description: None, is_of_file, timeout_at, hook_time };
        self.inquiries.verifications.insert(command, verification);
    }
}

impl ReplicaManager {
    /// Answers a command, or begins its verification if the change has succeeded so far.
    pub(super) fn answer_command(
        &mut self,
        base: &mut LowerLayers,
        request: u64,
        result: Result<String, CommandFailure>,
    ) {
        let verifications = &mut self.replica.inquiries.verifications;
        match (verifications.get_mut(&request), result) {
            (Some(verification), Ok(description)) => {
                verification.description = Some(description);
                verification.timeout_at = verification.timeout_at.max(base.cx.now + MIN_TIMEOUT);
            }
            (_, result) => {
                verifications.remove(&request);
                base.cx.emit(Output::Response { request, result });
            }
        }
    }

    /// Handles [`Input::FileQueued`](crate::interface::Input::FileQueued). The next
    /// repetition of the question finds out whether the time is up.
    pub(crate) fn on_file_queued(&mut self) {
        for verification in self.replica.inquiries.verifications.values_mut().filter(|it| it.is_of_file) {
            verification.hook_time = Duration::ZERO;
        }
    }

    pub(super) fn advance_verifications(&mut self, base: &mut LowerLayers, items: &Items) {
        for (request, mut verification) in std::mem::take(&mut self.replica.inquiries.verifications) {
            if verification.description.is_some() && self.advance_verification(base, items, &mut verification)
            {
                base.cx.emit(Output::Response { request, result: verification.into_result() });
            } else {
                self.replica.inquiries.verifications.insert(request, verification);
            }
        }
    }

    /// Asks the servers if that is due. Returns true once the result is known, or the time is up.
    fn advance_verification(
        &self,
        base: &mut LowerLayers,
        items: &Items,
        verification: &mut Verification,
    ) -> bool {
        let inquiry = &mut verification.inquiry;
        let is_due = inquiry.repeat_at() <= base.cx.now;
        if is_due && let Topic::Verification(change) = &inquiry.question.topic {
            let own = self.verify_here(base, items, change, &inquiry.question.items);
            inquiry.answers.insert(base.cx.config.my().id.clone(), own);
        }

        verification.drop_settled_items(base, !self.replica.applier.is_pending());
        let is_over = verification.inquiry.question.items.is_empty()
            || verification.has_failed_everywhere(base)
            || base.cx.now >= verification.deadline()
            || base.members.leaving.is_some();
        if is_due && !is_over {
            let servers = verification.inquiry.reachable(base);
            verification.inquiry.send(&mut base.cx, &servers);
        }
        is_over
    }
}

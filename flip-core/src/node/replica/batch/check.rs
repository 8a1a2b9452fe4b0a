//! Decides which requests to change the catalog become part of a *batch*, one write to the disk.
//! Each request is applied *tentatively*: in a transaction, which [`Replica::admit`] then checks. A
//! request that is not accepted is rolled back, without harm to the others.
//!
//! Composing a config is slow, and so is a precheck. So `apply_requests` first tries all requests
//! together, and takes them one by one only if the result is not clean.
//!
//! A request either edits entries of the catalog or loads a config file. Changed entries collect in
//! the transaction `changes`. A loaded file, and its settings for this server alone, collect in
//! `staged`. A rollback has to undo both.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use super::{EditResults, StagedFile};
use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes::{self, Receivers};
use crate::catalog::{CatalogKey, CatalogTransaction, ComposedConfig, EntryWarning, describe_differences};
use crate::config::{Config, System};
use crate::node::items::base::LowerLayers;
use crate::node::replica::admit::{AcceptedChange, Admission, TentativeChange};
use crate::node::replica::voter_edits::HeldVoterEdit;
use crate::node::replica::{AnswerAfter, EditRequest, EditWaiter, Replica, RequestedChange, voter_edits};

/// What the requests of a batch have come to so far.
pub(super) struct BatchDraft<'a> {
    pub(super) changes: &'a mut CatalogTransaction,
    /// The config before the batch.
    pub(super) running: &'a Config,
    pub(super) staged: StagedFile,
    /// The config after the accepted requests; none if there are none.
    pub(super) composed: Option<ComposedConfig>,
    pub(super) accepted: Vec<EditWaiter>,
    /// True if an accepted request has `--force`.
    pub(super) is_forced: bool,
    /// The refusals, and the results of dry runs.
    pub(super) results: &'a mut EditResults,
}

impl BatchDraft<'_> {
    fn accept(&mut self, request: &EditRequest, description: String) -> &mut EditWaiter {
        self.is_forced |= request.force;
        self.accepted.push(request.waiter(description));
        self.accepted.last_mut().expect("it was just added")
    }
}

impl Replica {
    /// Takes those requests out of the queue that can be admitted now.
    pub(super) fn take_due_requests(&mut self) -> VecDeque<EditRequest> {
        let queue = &mut self.queued.requests;
        // The requests of a finished precheck come first, and only they may use its answers.
        if let Some(answers) = queue.front().and_then(|first| first.answers.clone()) {
            let is_of_precheck =
                |it: &&EditRequest| it.answers.as_ref().is_some_and(|it| Arc::ptr_eq(it, &answers));
            let count = queue.iter().take_while(is_of_precheck).count();
            return queue.drain(..count).collect();
        }

        let (held, due) = std::mem::take(queue).into_iter().partition(|request| self.must_wait(request));
        self.queued.requests = held;
        due
    }

    pub(in crate::node::replica) fn has_due_requests(&self) -> bool {
        self.queued.requests.iter().any(|request| !self.must_wait(request))
    }

    /// Returns whether a request has to wait for the precheck of an earlier one, so that an
    /// operator's changes keep their order.
    fn must_wait(&self, request: &EditRequest) -> bool {
        self.inquiries.precheck.is_some() && request.requester.is_external() && request.answers.is_none()
    }

    /// Applies and admits requests, if possible all together.
    pub(super) fn apply_requests(
        &mut self,
        base: &LowerLayers,
        requests: VecDeque<EditRequest>,
        draft: &mut BatchDraft<'_>,
    ) {
        let mut requests = Vec::from(requests);
        if requests.len() > 1 && requests.iter().all(EditRequest::may_be_combined) {
            requests = self.apply_together(base, requests, draft);
        }

        let was_holding = self.held_voter_edit.is_some();
        let mut held = Vec::new();
        for request in requests {
            // An edit of the voters is mostly released at once, and would refuse the next one until
            // then.
            let follows_voter_edit = !was_holding && self.held_voter_edit.is_some();
            if follows_voter_edit || self.must_wait(&request) {
                held.push(request);
            } else {
                self.apply_alone(base, request, draft);
            }
        }
        for request in held.into_iter().rev() {
            self.queued.requests.push_front(request);
        }
    }

    /// Applies the requests at the cost of one config and one precheck. Rolls them back and returns
    /// them if the result is refused, changes the voters or deserves a warning, because one cannot
    /// tell then which request has caused that.
    fn apply_together(
        &mut self,
        base: &LowerLayers,
        requests: Vec<EditRequest>,
        draft: &mut BatchDraft<'_>,
    ) -> Vec<EditRequest> {
        let start = draft.changes.len();
        let mut results = Vec::new();
        for request in &requests {
            let before = draft.changes.len();
            let result = self.apply_request(request, draft.changes, &mut draft.staged);
            if result.is_err() {
                draft.changes.rollback_to(&mut self.catalog, before);
            }
            results.push(result);
        }

        let (former_file, running) = (self.catalog.file().clone(), draft.running);
        let BatchDraft { changes, staged, .. } = draft;
        let change = TentativeChange {
            requests: &requests,
            changes,
            start,
            staged,
            former_file: &former_file,
            running,
            present: running,
        };
        match self.admit(base, change) {
            Ok(Admission::Accepted(accepted)) if self.is_clean(running, &accepted) => {
                for (request, result) in requests.iter().zip(results) {
                    match result {
                        Ok(description) => {
                            self.plan_verification(base.cx.now, request, &accepted);
                            draft.accept(request, description + &accepted.host_remarks);
                        }
                        Err(why) => draft.results.push((request.requester, Err(why))),
                    }
                }
                draft.composed = Some(accepted.composed);
                Vec::new()
            }
            Ok(Admission::NeedsPrecheck(proposal)) => {
                draft.changes.rollback_to(&mut self.catalog, start);
                self.begin_precheck(base.cx.now, proposal, requests);
                Vec::new()
            }
            Ok(Admission::Accepted(_) | Admission::ChangesVoters) | Err(_) => {
                draft.changes.rollback_to(&mut self.catalog, start);
                let separate = |request| EditRequest { answers: None, is_separate: true, ..request };
                requests.into_iter().map(separate).collect()
            }
        }
    }

    fn is_clean(&self, running: &Config, accepted: &AcceptedChange) -> bool {
        // Until the cluster has its first voter set, even a request that changes no voter may have
        // to wait for that set.
        !self.agreement.awaits_first_voter_set
            && accepted.remarks.is_empty()
            && voter_edits::changed_voters(running, accepted.composed.config()).is_empty()
    }

    /// Applies and admits one request. It stays in the draft only if it is accepted, and no dry run.
    fn apply_alone(&mut self, base: &LowerLayers, request: EditRequest, draft: &mut BatchDraft<'_>) {
        let start = draft.changes.len();
        let (staged_before, former_file) = (draft.staged.clone(), self.catalog.file().clone());

        let BatchDraft { changes, running, staged, composed, .. } = draft;
        let present = composed.as_ref().map_or(*running, |composed| composed.config());
        let outcome = self.apply_request(&request, changes, staged).and_then(|description| {
            let requests = std::slice::from_ref(&request);
            let change = TentativeChange {
                requests,
                changes,
                start,
                staged,
                former_file: &former_file,
                running,
                present,
            };
            Ok((description, self.admit(base, change)?))
        });

        match outcome {
            Ok((description, Admission::Accepted(accepted))) => {
                let description = description + &accepted.remarks + &accepted.host_remarks;
                if request.is_dry_run() {
                    let preview = description + &self.remaining_differences(&request);
                    draft.results.push((request.requester, Ok(preview)));
                } else {
                    self.plan_verification(base.cx.now, &request, &accepted);
                    draft.composed = Some(accepted.composed);

                    // A file that changes no entry leaves no majority to wait for.
                    let is_local = request.change.is_file() && draft.changes.len() == start;
                    let waiter = draft.accept(&request, description);
                    if is_local {
                        waiter.answer_after = AnswerAfter::FileWrite;
                    }
                    return;
                }
            }
            Ok((_, Admission::ChangesVoters)) => self.held_voter_edit = Some(HeldVoterEdit::new(request)),
            Ok((_, Admission::NeedsPrecheck(proposal))) => {
                self.begin_precheck(base.cx.now, proposal, vec![request])
            }
            Err(why) => draft.results.push((request.requester, Err(why))),
        }

        draft.changes.rollback_to(&mut self.catalog, start);
        self.catalog.set_file_tentatively(former_file);
        draft.staged = staged_before;
    }

    /// Returns the last lines of a dry run: where the config would still differ from a merged file.
    fn remaining_differences(&self, request: &EditRequest) -> String {
        let RequestedChange::MergeFile(merge) = &request.change else { return String::new() };
        describe_differences(&self.catalog.differences_from(&merge.file, &self.local.id))
    }

    /// Composes a config from the tentative catalog, and stores the homes that keep items from
    /// moving without need (see `store_new_homes`).
    ///
    /// The change must not add a dangling reference: a name that matches nothing.
    pub(in crate::node::replica) fn compose_tentative(
        &mut self,
        change: &mut TentativeChange<'_>,
    ) -> Result<ComposedConfig, String> {
        let TentativeChange { start, staged, present, .. } = *change;
        let is_file = change.is_file();
        let changes = &mut *change.changes;

        // Notes are no part of the config, so a batch that changes only notes can reuse the present
        // config.
        if staged.local.is_none()
            && let Some(composed) = self.applier.composed().filter(|composed| composed.is_current())
            && composed.has_file_of(&self.catalog)
            && changes.keys().all(CatalogKey::is_note)
        {
            return Ok(composed.clone());
        }

        // With the same local settings, the present config is updated for the changed keys.
        // Otherwise the config is composed from scratch. Each reload brings its local settings, but
        // few change them.
        let local = staged.local.as_ref().unwrap_or(&self.local);
        let composed = match self.applier.composed().filter(|_| local.is_same_for_config(&self.local)) {
            Some(composed) => composed.after(&self.catalog, local, changes.keys()),
            None => ComposedConfig::new(&self.catalog, local),
        };
        let mut composed = composed.map_err(|invalid| invalid.to_string())?;

        // A name that matches nothing is an error in an edit, but only a warning in a config file.
        if !is_file
            && let Some(dangling) =
                self.new_warnings(changes, start, &composed).find(|warning| warning.is_dangling)
        {
            return Err(dangling.text.clone());
        }

        self.store_new_homes(changes, present, &mut composed);
        Ok(composed)
    }

    /// Stores the homes that keep the change from `running` to `composed` from moving more items
    /// than it must.
    fn store_new_homes(
        &mut self,
        changes: &mut CatalogTransaction,
        running: &Config,
        composed: &mut ComposedConfig,
    ) {
        // New members get their share of the items with this edit, except in the systems of
        // programs that embed flip, where the balancer gives it to them later.
        let receivers = |system: &System| {
            if self.has_balancer && is_balanced_in_rounds(system) {
                Receivers::Nobody
            } else {
                Receivers::NewMembers
            }
        };
        let mut new_homes =
            homes::preserve_homes_with(running, composed.config_mut(), &self.catalog, receivers);
        new_homes.extend(homes::members_notes(running, composed.config(), &self.catalog));

        let stamp = self.next_stamp(changes);
        for (key, home) in new_homes {
            if self.catalog.value(&key).as_deref() != Some(home.as_str()) {
                changes.set(&mut self.catalog, key, home.into(), stamp);
            }
        }
        // The change ends a freeze (`flip freeze`), during which stays have kept items away from
        // their homes. Items with automatic failback lose their stays, so that they may go home
        // again.
        if running.frozen.is_some() && composed.config().frozen.is_none() {
            changes.forget_stays(&mut self.catalog, composed.config(), stamp);
        }
        crate::node::replica::modes::clean_up(
            changes,
            &mut self.catalog,
            (running, composed.config()),
            stamp,
        );
    }

    /// Returns the warnings of `composed` that the config before the batch did not have, and that
    /// concern an entry changed after the first `start` changes.
    pub(in crate::node::replica) fn new_warnings<'c>(
        &'c self,
        changes: &CatalogTransaction,
        start: usize,
        composed: &'c ComposedConfig,
    ) -> impl Iterator<Item = &'c EntryWarning> + use<'c> {
        let known = self.applier.composed().map_or(&[][..], ComposedConfig::warnings);
        let mut changed: BTreeSet<CatalogKey> = changes.keys().skip(start).cloned().collect();

        // Warnings about the list `voters` may be wrong, because the voters may agree on another
        // set than the list has. The answer names the real voters once they have agreed.
        if self.agreement.agreed_voters.is_some() {
            changed.remove(&CatalogKey::Cluster);
        }

        composed
            .warnings()
            .iter()
            .filter(move |warning| changed.contains(&warning.key) && !known.contains(warning))
    }
}

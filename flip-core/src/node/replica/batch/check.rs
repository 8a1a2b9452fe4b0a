//! Decides which requests to change the catalog become part of a *batch*, one write to the disk.
//! Each request is applied *tentatively*: in a transaction, from which a config is composed and
//! checked. A request that fails is rolled back, without harm to the others.
//!
//! Composing a config is slow, so `apply_requests` first tries all requests together, and checks
//! them one by one only if the result is not clean.
//!
//! A request either edits entries of the catalog or loads a config file. Changed entries collect in
//! the transaction `changes`. A loaded file, and its settings for this server alone, collect in
//! `staged`. A rollback has to undo both.

use std::collections::{BTreeSet, VecDeque};

use super::{EditResults, MAX_WARNINGS, StagedFile};
use crate::catalog::balance::is_balanced_in_rounds;
use crate::catalog::homes::{self, Receivers};
use crate::catalog::{CatalogKey, CatalogTransaction, ComposedConfig, EntryWarning, FileRefusal};
use crate::config::{Config, System};
use crate::node::replica::{AnswerAfter, EditRequest, EditWaiter, Replica, RequestedChange, voter_edits};
use crate::report::hint::join_first_names;

/// The outcome of a request that is not refused.
enum RequestOutcome {
    Accepted {
        description: String,
        tentative: ComposedConfig,
    },
    /// The request concerns the voters, who have to agree first. It is rolled back and proposed to
    /// them.
    NeedsConsent,
}

impl Replica {
    /// Applies all requests together, and composes one config from the result. If that fails,
    /// applies and checks each request in turn, which costs a config each. Returns the accepted
    /// requests and the resulting config, and adds the refused requests to `refusals`.
    pub(super) fn apply_requests(
        &mut self,
        requests: VecDeque<EditRequest>,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        refusals: &mut EditResults,
    ) -> (Vec<EditWaiter>, Option<ComposedConfig>) {
        let may_combine = requests.len() > 1 && !requests.iter().any(|request| request.change.is_file());
        if may_combine
            && let Some((accepted, composed)) =
                self.apply_together(&requests, changes, staged, running, refusals)
        {
            return (accepted, Some(composed));
        }

        let mut accepted = Vec::new();
        let mut composed: Option<ComposedConfig> = None;
        for request in requests {
            let start = changes.len();
            let staged_before = staged.clone();
            let file_before = self.catalog.file().clone();

            let present = composed.as_ref().map_or(running, |composed| composed.config());
            let result = self.try_request(&request, changes, staged, running, present);
            if !matches!(result, Ok(RequestOutcome::Accepted { .. })) {
                changes.rollback_to(&mut self.catalog, start);
                self.catalog.set_file_tentatively(file_before);
                *staged = staged_before;
            }

            match result {
                Ok(RequestOutcome::Accepted { description, tentative }) => {
                    composed = Some(tentative);
                    let mut waiter = request.waiter(description);
                    // A file that changes no entry leaves no majority to wait for.
                    if request.change.is_file() && changes.len() == start {
                        waiter.answer_after = AnswerAfter::LocalWrite;
                    }
                    accepted.push(waiter);
                }
                Ok(RequestOutcome::NeedsConsent) => self.voter_changes.start_proposal(request),
                Err(why) => refusals.push((request.requester, Err(why))),
            }
        }
        (accepted, composed)
    }

    /// Applies the requests at the cost of one config. Rolls them back and returns none if the
    /// result is invalid, changes the voters or deserves a warning, because one cannot tell then
    /// which request has caused that.
    fn apply_together(
        &mut self,
        requests: &VecDeque<EditRequest>,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        refusals: &mut EditResults,
    ) -> Option<(Vec<EditWaiter>, ComposedConfig)> {
        let first = changes.len();
        let mut accepted = Vec::new();
        let mut refused = EditResults::new();
        for request in requests {
            let start = changes.len();
            match self.apply_request(request, changes, staged) {
                Ok(description) => accepted.push(request.waiter(description)),
                Err(why) => {
                    changes.rollback_to(&mut self.catalog, start);
                    refused.push((request.requester, Err(why)));
                }
            }
        }

        // Until the cluster has its first voter set, even a request that changes no voter may have
        // to wait for that set. Only `try_request` checks this.
        if !self.agreement.awaits_first_voter_set
            && let Ok(tentative) = self.compose_tentative(changes, first, staged, running)
            && voter_edits::changed_voters(running, tentative.config()).is_empty()
            && self.restart_warning(running, tentative.config()).is_empty()
            && unplaceable_warning(running, tentative.config()).is_empty()
            && self.describe_new_warnings(changes, first, &tentative).is_empty()
            && self.validate_systems(running, tentative.config()).is_ok()
        {
            refusals.append(&mut refused);
            return Some((accepted, tentative));
        }

        changes.rollback_to(&mut self.catalog, first);
        None
    }

    /// Applies one request, and checks the config that follows. `running` is the config before the
    /// batch, and `present` the one before this request. The caller rolls back what is not
    /// accepted.
    fn try_request(
        &mut self,
        request: &EditRequest,
        changes: &mut CatalogTransaction,
        staged: &mut StagedFile,
        running: &Config,
        present: &Config,
    ) -> Result<RequestOutcome, String> {
        let start = changes.len();
        let mut description = self.apply_request(request, changes, staged)?;
        let tentative =
            self.compose_tentative(changes, start, staged, present).map_err(|why| match request.change {
                RequestedChange::MergeFile(_) => {
                    format!("nothing was changed: {}", FileRefusal::Conflict(why))
                }
                _ => why,
            })?;
        let wanted = tentative.config();

        // Without `--force`, a change is refused if it needs a privilege that a daemon has dropped,
        // if it loses a script that is in use, or if the scripts of a system reject it.
        if !request.force {
            match request.change {
                RequestedChange::Edits(_) => self.check_privileges(present, wanted)?,
                RequestedChange::ReplaceFile(..) | RequestedChange::MergeFile(_) => {
                    check_scripts_present(present, wanted)?
                }
                RequestedChange::Stays(_)
                | RequestedChange::CopyVoters(_)
                | RequestedChange::RemoveAbsent(..) => {}
            }
            self.validate_systems(present, wanted)?;
        }
        if self.needs_voter_consent(running, wanted, request)? {
            return Ok(RequestOutcome::NeedsConsent);
        }

        description += &self.restart_warning(present, wanted);
        description += &unplaceable_warning(present, wanted);
        // The config's list `voters` is binding only beside older releases. Otherwise the voters
        // agree on their set themselves, and may choose other servers than the list has.
        if self.agreement.agreed_voters.is_none() {
            description += &voter_edits::describe_new_voters(running, wanted);
        }
        description += &self.describe_new_warnings(changes, start, &tentative);
        Ok(RequestOutcome::Accepted { description, tentative })
    }

    /// Composes a config from the tentative catalog, and stores the homes that keep items from
    /// moving without need (see `store_new_homes`).
    ///
    /// The first `start` changes are those of earlier requests, and `running` is the config that
    /// results from them. The later changes must not add a dangling reference: a name that matches
    /// nothing.
    fn compose_tentative(
        &mut self,
        changes: &mut CatalogTransaction,
        start: usize,
        staged: &StagedFile,
        running: &Config,
    ) -> Result<ComposedConfig, String> {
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
        // Otherwise the config is composed from scratch.
        let composed = match (&staged.local, self.applier.composed()) {
            (None, Some(composed)) => composed.after(&self.catalog, &self.local, changes.keys()),
            (local, _) => ComposedConfig::new(&self.catalog, local.as_ref().unwrap_or(&self.local)),
        };
        let mut composed = composed.map_err(|invalid| invalid.to_string())?;

        // A name that matches nothing is an error in an edit, but only a warning in a config file.
        if staged.file.is_none()
            && staged.merged.is_none()
            && let Some(dangling) =
                self.new_warnings(changes, start, &composed).find(|warning| warning.is_dangling)
        {
            return Err(dangling.text.clone());
        }

        self.store_new_homes(changes, running, &mut composed);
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
    }

    /// Formats the new warnings about the entries that were changed after the first `start`
    /// changes.
    fn describe_new_warnings(
        &self,
        changes: &CatalogTransaction,
        start: usize,
        composed: &ComposedConfig,
    ) -> String {
        let new = self.new_warnings(changes, start, composed);
        new.take(MAX_WARNINGS).map(|warning| format!("; warning: {}", warning.text)).collect()
    }

    /// Returns the warnings of `composed` that the config before the batch did not have, and that
    /// concern an entry changed after the first `start` changes.
    fn new_warnings<'c>(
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

/// Returns a warning if a change leaves more items without any server that may hold them.
fn unplaceable_warning(before: &Config, after: &Config) -> String {
    let unplaceable = Vec::from_iter(after.unplaceable_items());
    if unplaceable.len() > before.unplaceable_items().count() {
        format!("; warning: no server may hold {}", join_first_names(&unplaceable))
    } else {
        String::new()
    }
}

/// Refuses a reload that would lose a script that running systems use: their hooks could not run.
fn check_scripts_present(before: &Config, after: &Config) -> Result<(), String> {
    for name in &after.lua.missing {
        let was_present = !before.lua.missing.contains(name);
        if was_present && before.systems.iter().any(|system| system.alive == *name || system.down == *name) {
            return Err(format!(
                "nothing was changed: the script \"{name}\" is missing on this server, but items still use \
                 it; restore the script, or use --force"
            ));
        }
    }
    Ok(())
}

//! Decides whether a change of the config may be made. Every change passes [`Replica::admit`],
//! whether it comes from a reload, a start, a command, the API or a pool. A dry run takes the same
//! way, and is rolled back afterwards, so `flip check` cannot disagree with `flip reload`.
//!
//! | a change is refused if | overridden by |
//! | --- | --- |
//! | it makes no valid config | nothing |
//! | a member's release cannot read it (`older_members`) | `--force` |
//! | it needs a privilege that the daemons have dropped (`privileges`) | `--force` |
//! | it loses a script that is in use, or a script objects to it (`validation`) | `--force` |
//! | it adds a secret to the arguments of a program | `--force` |
//! | it changes the voters in an unsafe way (`voter_edits`) | `--force` |
//! | an item would lose its last server (`precheck`) | `--allow-unserved` |

use std::sync::Arc;

use super::batch::StagedFile;
use super::inquiry::Answers;
use super::precheck::{self, AffectedItem, ChangedParts, Proposal, Standing};
use super::requester::Requester;
use super::{EditRequest, Replica, RequestedChange, validation, voter_edits};
use crate::base::id::ItemRef;
use crate::catalog::OLDEST_PEER;
use crate::catalog::{CatalogKey, CatalogTransaction, ComposedConfig, Edit, FileLayer, FileRefusal};
use crate::config::secrets::secrets_in_arguments;
use crate::config::services::ResourceKind;
use crate::config::{Config, ItemMode};
use crate::node::items::base::LowerLayers;
use crate::report::hint::join_first_names;
use crate::wire::inquiry::{ProposedChange, StoredChange};

/// The most warnings of one kind in the answer to a change.
pub(super) const MAX_WARNINGS: usize = 3;

/// Requests that have been applied to the catalog, and may still be rolled back.
pub(super) struct TentativeChange<'a> {
    /// Several only if none of them is a file or a dry run.
    pub(super) requests: &'a [EditRequest],
    pub(super) changes: &'a mut CatalogTransaction,
    /// How many of the `changes` are those of earlier requests.
    pub(super) start: usize,
    pub(super) staged: &'a StagedFile,
    /// The catalog's file before the requests.
    pub(super) former_file: &'a FileLayer,
    /// The config before the batch, and the one before the requests.
    pub(super) running: &'a Config,
    pub(super) present: &'a Config,
}

/// The outcome of a change that is not refused.
pub(super) enum Admission {
    Accepted(Box<AcceptedChange>),
    /// It changes the voters, so it has to wait for a quorum and a voter set.
    ChangesVoters,
    /// The servers have to be asked first.
    NeedsPrecheck(Proposal),
}

pub(super) struct AcceptedChange {
    pub(super) composed: ComposedConfig,
    pub(super) items: Vec<AffectedItem>,
    pub(super) marks: StoredChange,
    /// The end of the answer, about the config. Each remark begins with a semicolon.
    pub(super) remarks: String,
    /// Likewise, about the hosts.
    pub(super) host_remarks: String,
}

impl Replica {
    /// Checks the config that follows from a change. The caller rolls back what is not accepted.
    pub(super) fn admit(
        &mut self,
        base: &LowerLayers,
        mut change: TentativeChange<'_>,
    ) -> Result<Admission, String> {
        let TentativeChange { requests, running, .. } = change;
        let composed = self.compose_tentative(&mut change).map_err(|why| match requests {
            [EditRequest { change: RequestedChange::MergeFile(_), .. }] => {
                format!("nothing was changed: {}", FileRefusal::Conflict(why))
            }
            _ => why,
        })?;
        let wanted = composed.config();

        if !requests.iter().all(|request| request.force) {
            self.check_feasible(base, &change, wanted)?;
        }
        let mut changes_voters = false;
        for request in requests {
            changes_voters |= self.must_hold_voter_edit(running, wanted, request)? && !request.is_dry_run();
        }

        let items = self.affected_items(base, &change, wanted);
        let answers = match requests.first().and_then(|request| request.answers.as_deref()) {
            Some(answers) => answers,
            None if items.is_empty() => &Answers::new(),
            None => {
                let proposed = self.proposed_change(&change);
                return Ok(Admission::NeedsPrecheck(Proposal {
                    config: Arc::clone(wanted),
                    change: proposed,
                    items,
                }));
            }
        };
        if let Some(protected) = requests.iter().filter_map(protected_standing).min()
            && let Some(why) = precheck::refusal(wanted, &items, answers, protected)
        {
            return Err(format!("nothing was changed: {why}"));
        }
        if changes_voters {
            return Ok(Admission::ChangesVoters);
        }

        let remarks =
            self.config_remarks(&change, &composed) + &service_restart_remark(change.present, wanted, &items);
        let host_remarks =
            host_remarks(wanted, &items, answers, requests.iter().any(EditRequest::is_dry_run));
        let marks = self.stored_change(&change);
        Ok(Admission::Accepted(Box::new(AcceptedChange { composed, items, marks, remarks, host_remarks })))
    }

    /// Makes the checks that `--force` overrides.
    fn check_feasible(
        &self,
        base: &LowerLayers,
        change: &TentativeChange<'_>,
        wanted: &Config,
    ) -> Result<(), String> {
        let TentativeChange { requests, present, .. } = *change;
        let scripts = requests.iter().find_map(|request| request.options.scripts.as_deref());
        let scripts = scripts.or(self.scripts.as_deref());

        let unsupported = Vec::from_iter(base.members.unsupported_peers(&base.cx));
        if !unsupported.is_empty() && requests.iter().any(|request| request.requester.is_external()) {
            let ids = join_first_names(&base.cx.ids(&unsupported));
            return Err(format!(
                "nothing was changed: flip is older than {OLDEST_PEER} on {ids}; upgrade it there"
            ));
        }

        let older = base.cx.others().filter(|server| base.members.runs_older_release(&base.cx, *server));
        let older = base.cx.ids(&Vec::from_iter(older));
        if let Some(name) = validation::new_native_system(present, wanted).filter(|_| !older.is_empty()) {
            let ids = join_first_names(&older);
            return Err(format!(
                "nothing was changed: system {name} is native, which the older flip on {ids} cannot read; \
                 upgrade it there"
            ));
        }

        validation::check_no_new_first(present, wanted)?;
        if let Some(why) = secrets_in_arguments(wanted).difference(&secrets_in_arguments(present)).next() {
            return Err(format!("nothing was changed: {why}"));
        }

        if change.is_file() {
            validation::check_scripts_present(present, wanted)?;
        } else if requests.iter().any(|request| matches!(request.change, RequestedChange::Edits(_))) {
            self.check_privileges(present, wanted)?;
        }
        scripts.map_or(Ok(()), |scripts| validation::check_systems(scripts, present, wanted))
    }

    /// Returns the items about which the servers are asked.
    fn affected_items(
        &self,
        base: &LowerLayers,
        change: &TentativeChange<'_>,
        wanted: &Config,
    ) -> Vec<AffectedItem> {
        if !self.inquiries.inspects_host || !change.requests.iter().any(needs_precheck) {
            return Vec::new();
        }

        let has_new_local =
            change.staged.local.as_ref().is_some_and(|local| !local.is_same_for_items(&self.local));
        let changed = ChangedParts {
            keys: change.keys().filter(|key| self.catalog.value(key).is_some()).collect(),
            is_everything: has_new_local || self.catalog.file() != change.former_file,
        };
        precheck::affected_items(base, change.present, wanted, &changed)
    }

    /// Returns the change as the other servers would get it. It includes the earlier changes of the
    /// batch, which they do not have yet.
    fn proposed_change(&self, change: &TentativeChange<'_>) -> ProposedChange {
        let mut entries = change.changes.entries(&self.catalog);
        entries.retain(|(key, _)| is_part_of_file(key));

        // A file with the same version applies to this server only.
        let file = change.staged.file().filter(|file| file.version > change.former_file.version);
        ProposedChange { file: file.map(|file| (file.version, file.text.to_string())), entries }
    }

    fn stored_change(&self, change: &TentativeChange<'_>) -> StoredChange {
        let set = change.keys().filter_map(|key| Some((key, self.catalog.active(key)?)));
        let last = set.filter(|(_, record)| record.value.is_some()).max_by_key(|(_, record)| record.stamp);
        let last_entry = last.map(|(key, record)| (key.clone(), record.stamp));
        StoredChange { file_version: self.catalog.file().version, last_entry }
    }

    fn config_remarks(&self, change: &TentativeChange<'_>, composed: &ComposedConfig) -> String {
        let (present, wanted) = (change.present, composed.config());
        let mut remarks = self.restart_warning(present, wanted);

        let unplaceable = unplaceable_names(wanted);
        if unplaceable.len() > unplaceable_names(present).len() {
            remarks += &format!("; warning: no server may hold {}", join_first_names(&unplaceable));
        }
        // Once there is a set, the voters may choose other servers than the config lists.
        if self.agreement.agreed_voters.is_none() && !change.requests.iter().any(EditRequest::is_dry_run) {
            remarks += &voter_edits::describe_new_voters(change.running, wanted);
        }
        for warning in self.new_warnings(change.changes, change.start, composed).take(MAX_WARNINGS) {
            remarks += &format!("; warning: {}", warning.text);
        }
        remarks
    }
}

impl TentativeChange<'_> {
    pub(super) fn is_file(&self) -> bool {
        self.requests.iter().any(|request| request.change.is_file())
    }

    /// Returns the servers, systems, items and cluster settings that the requests have touched.
    pub(super) fn keys(&self) -> impl Iterator<Item = &CatalogKey> {
        self.changes.keys().skip(self.start).filter(|key| is_part_of_file(key))
    }
}

const fn is_part_of_file(key: &CatalogKey) -> bool {
    !matches!(key, CatalogKey::Home(..))
}

/// Returns whether a request comes from outside of the node, and does more than remove something.
fn needs_precheck(request: &EditRequest) -> bool {
    let only_removes =
        matches!(&request.change, RequestedChange::Edits(edits) if edits.iter().all(is_removal));
    request.requester.is_external() && !only_removes
}

const fn is_removal(edit: &Edit) -> bool {
    matches!(edit, Edit::RemoveServer { .. } | Edit::RemoveSystem { .. } | Edit::RemoveItem { .. })
}

/// Returns the least standing with which an item must not lose its last server by a request.
fn protected_standing(request: &EditRequest) -> Option<Standing> {
    match request.requester {
        _ if request.options.allows_unserved || !needs_precheck(request) => None,
        // At the first start of a cluster, no item is up yet when the servers merge their files.
        Requester::StartupMerge => Some(Standing::Expected),
        _ => Some(Standing::Held),
    }
}

/// Returns the items that the config lets no server hold, except for those that are stopped.
fn unplaceable_names(config: &Config) -> Vec<&str> {
    let items = config.unplaceable_items().map(|at| config.item_at(at));
    items.filter(|item| item.mode != ItemMode::Stopped).map(|item| item.name.as_str()).collect()
}

/// Names the running services that a change stops and starts, which takes them far longer than an
/// address.
fn service_restart_remark(present: &Config, wanted: &Config, items: &[AffectedItem]) -> String {
    let running = items.iter().filter(|item| item.standing >= Standing::Held);
    let restarts: Vec<_> = running.filter_map(|item| describe_restart(present, wanted, item.at)).collect();
    if restarts.is_empty() {
        return String::new();
    }
    format!("; this restarts {}", join_first_names(&Vec::from_iter(restarts.iter().map(String::as_str))))
}

/// Returns the part of a service that stops for its definition in `wanted`; none if nothing does.
fn describe_restart(present: &Config, wanted: &Config, at: ItemRef) -> Option<String> {
    use ResourceKind::{Address, Agent, Command, Script, Unit};

    let (system, new) = (&wanted.systems[at.system], wanted.item_at(at));
    let former = present.systems.iter().find(|it| it.is_service() && it.name == system.name)?;
    let old = &former.items[former.items.position_of(new.id)?];
    if !former.is_same_for_hooks(system) {
        return Some(new.name.clone());
    }
    if !system.is_redefined_in_place() {
        return (!system.are_items_same_for_hooks(old, new)).then(|| new.name.clone());
    }

    let [before, after] = [old, new].map(|item| system.resources(&item.name, item.own.as_ref()));
    let has_other_address =
        |resource| old.ip != new.ip && ResourceKind::of_resource(resource) == Some(Address);
    let kept = before.iter().zip(&after).take_while(|(a, b)| a == b && !has_other_address(a)).count();
    let first_changed = before.get(kept)?;
    if kept == 0 {
        return Some(new.name.clone());
    }

    let name = match ResourceKind::of_resource(first_changed) {
        Some(kind @ (Script | Agent | Unit)) => first_changed[kind.key()].as_str(),
        Some(Address) => Some("its address"),
        Some(Command) | None => None,
    };
    let by_position = format!("its resource {}", kept + 1);
    Some(format!("{} from {} on", new.name, name.unwrap_or(&by_position)))
}

fn host_remarks(config: &Config, items: &[AffectedItem], answers: &Answers, is_dry_run: bool) -> String {
    let warnings = precheck::warnings(config, items, answers);
    let mut remarks: String =
        warnings.iter().take(MAX_WARNINGS).map(|it| format!("; warning: {it}")).collect();

    let servers = precheck::possible_holders(config, items);
    let silent: Vec<_> = servers.iter().filter(|id| !answers.contains_key(*id)).map(String::as_str).collect();
    if is_dry_run && !silent.is_empty() {
        remarks += &format!("; could not ask {} (down or too slow)", join_first_names(&silent));
    }
    remarks
}

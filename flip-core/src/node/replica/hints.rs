//! Hints for the operator about the catalog, the cluster's replicated config: config files that conflict,
//! changes that cannot be applied or saved, items that no server may hold, and dangling references.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::base::id::ServerHash;
use crate::base::quorum::majority;
use crate::catalog::{Catalog, Edit, EntryChanges, PER_HOST_INTERFACE_HINT, describe_changes_by_server};
use crate::config::Config;
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::report::hint::{OperatorHint, StepPrecondition};

/// Number of hints of one kind that are shown one by one.
const MAX_HINTS_PER_KIND: usize = 5;

/// Returns the hint about conflicting files of one version: which servers have which, and what this
/// server's file would change on the others if it had a higher version.
fn file_conflict_hint(catalog: &Catalog, me: &str, name: impl Fn(&ServerHash) -> String) -> OperatorHint {
    let version = catalog.file().version;
    let mut by_hash: BTreeMap<u64, (Vec<String>, Option<EntryChanges>)> = BTreeMap::new();
    by_hash.entry(catalog.file().hash).or_default().0.push(me.to_owned());
    for (server, other) in catalog.file_conflicts() {
        let (ids, changes) = by_hash.entry(other.hash).or_default();
        ids.push(name(server));
        if changes.is_none() {
            *changes = other.file.as_ref().map(|file| catalog.changes_to(file));
        }
    }
    let files: Vec<_> =
        by_hash.iter().map(|(hash, (ids, _))| format!("{} ({hash:016x})", ids.join(", "))).collect();
    let mut problem =
        format!("config files with the same version ({version}) differ: {}", files.join(" and "));
    let known = by_hash.values().filter_map(|(ids, changes)| Some((ids, changes.as_ref()?)));
    let changes = describe_changes_by_server(known);
    if !changes.is_empty() {
        problem += &format!(". With \"version\": {}, the file on {me} would, {changes}", version + 1);
    }
    let hint = OperatorHint::new(problem).act(
        "increase `version` in the config file that you want to keep, then run `flip reload` on that \
              server",
    );
    let has_interface = by_hash.values().any(|(_, changes)| changes.as_ref().is_some_and(|it| it.interface));
    if has_interface { hint.act(PER_HOST_INTERFACE_HINT) } else { hint }
}

/// Returns a hint if the file of a pair still sets the quorum after more servers have joined. `flip check`
/// sees only the two.
fn outgrown_quorum_hint(config: &Config, catalog: &Catalog) -> Option<OperatorHint> {
    let (quorum, voters) = (config.quorum, config.voters.len());
    let has_joined = |voter: &usize| !catalog.file_lists_server(&config.servers[*voter].id);
    if voters <= 2 || quorum >= majority(voters) || !config.voters.iter().any(has_joined) {
        return None;
    }

    let problem = format!(
        "quorum {quorum} is not a majority of {voters} voters: in a network partition, both sides may hold the \
         same items"
    );
    Some(
        OperatorHint::new(problem)
            .act("remove `quorum` from the config file, raise its `version`, and run `flip reload`"),
    )
}

fn no_eligible_server_hint(system: &str, item: &str) -> OperatorHint {
    let problem = format!(
        "no server may hold {item}: no member of system {system} matches the item's `servers` \
                 setting"
    );
    let change = Map::from_iter([("servers".to_owned(), Value::Null)]);
    let allow_all = Edit::ChangeItem { system: system.into(), item: item.into(), change };
    let remove = Edit::RemoveItem { system: system.into(), item: item.into() };
    let command = |edit| Command::from_edits(vec![edit], false);
    OperatorHint::new(problem)
        .run(
            StepPrecondition::Wish("to allow the item on all servers of the system".into()),
            command(allow_all),
        )
        .run(StepPrecondition::Wish("to remove it".into()), command(remove))
}

impl ReplicaManager {
    /// Returns the problems of the catalog that need an operator.
    pub(crate) fn catalog_hints(&self, base: &LowerLayers) -> Vec<OperatorHint> {
        let Some(replica) = &self.replica else { return Vec::new() };
        let mut hints = Vec::new();
        let name = |peer: &ServerHash| {
            let at = base.cx.server_with(*peer);
            at.map_or_else(
                || format!("{:?}", peer.first_short_id()),
                |at| base.cx.config.servers[at].id.clone(),
            )
        };
        if !replica.catalog.file_conflicts().is_empty() {
            hints.push(file_conflict_hint(&replica.catalog, &base.cx.config.my().id, name));
        }
        let is_configured = |peer: &ServerHash| base.cx.server_with(*peer).is_some();
        if let Some((server, key)) = replica.pulls.unmergeable.iter().find(|(peer, _)| is_configured(peer)) {
            let server = name(server);
            let problem = format!(
                "{key} exists on {server} but not on this server; the configs cannot be \
                merged automatically"
            );
            hints.push(
                OperatorHint::new(problem)
                    .act(format!("add the missing entry on this server, or remove it on {server}")),
            );
        }
        if let Some(why) = &replica.config_error {
            let problem =
                format!("cannot apply the latest changes here: {why}; still running the previous config");
            hints.push(
                OperatorHint::new(problem).act("if a script is missing, install it and run `flip reload`"),
            );
        }
        if let Some(why) = &replica.catalog.file_rejection {
            let problem = format!("{why}; still running the previous config");
            hints.push(
                OperatorHint::new(problem).act("correct the file or undo the command, and run `flip reload`"),
            );
        }
        if self.has_pending_file() && !base.members.has_quorum {
            let problem =
                "the changes in the config file wait for a quorum; still running the previous config";
            let act = "if the other voters are gone for good, run `flip reload --force`";
            hints.push(OperatorHint::new(problem).act(act));
        }
        let pending = replica.local.pending_restart();
        if !pending.is_empty() {
            let problem = format!("changes in the config file wait for a restart: {}", pending.join(", "));
            hints.push(OperatorHint::new(problem).act(format!("restart the daemon on {}", replica.local.id)));
        }
        hints.extend(outgrown_quorum_hint(&base.cx.config, &replica.catalog));
        let unplaceable = base.cx.item_refs().filter(|at| base.cx.has_no_eligible_server(*at));
        for at in unplaceable.take(MAX_HINTS_PER_KIND) {
            let system = &base.cx.config.systems[at.system];
            hints.push(no_eligible_server_hint(&system.name, &system.items[at.item].name));
        }
        let dangling =
            || replica.composed.iter().flat_map(|it| it.warnings()).filter(|warning| warning.is_dangling);
        hints.extend(dangling().take(MAX_HINTS_PER_KIND).map(|warning| OperatorHint::new(&warning.text)));
        if let Some(more @ 1..) = dangling().count().checked_sub(MAX_HINTS_PER_KIND) {
            hints.push(OperatorHint::new(format!("{more} more dangling references: see `flip check`")));
        }
        hints.extend(
            replica.write_error.iter().map(|why| OperatorHint::new(format!("edits are refused: {why}"))),
        );
        hints
    }
}

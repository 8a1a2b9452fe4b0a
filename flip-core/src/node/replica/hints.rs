//! Hints for the operator about the catalog: config files that conflict, changes that cannot be
//! applied or saved, items that no server may hold, and dangling references.
//!
//! `catalog_hints` collects them for the status of a node. A *dangling reference* is a name of a
//! server or a system that does not exist.

use serde_json::{Map, Value};

use crate::base::id::ServerHash;
use crate::base::quorum::majority;
use crate::catalog::{Catalog, Edit};
use crate::config::ItemMode;
use crate::config::{Config, VOTES};
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::report::hint::{OperatorHint, StepPrecondition};

/// Number of hints of one kind that are shown one by one.
const MAX_HINTS_PER_KIND: usize = 5;

impl ReplicaManager {
    /// Returns the problems of the catalog that need an operator.
    pub(crate) fn catalog_hints(&self, base: &LowerLayers) -> Vec<OperatorHint> {
        if !self.has_catalog {
            return Vec::new();
        }

        let replica = &self.replica;
        let mut hints = Vec::new();

        if !replica.catalog.file_conflicts().is_empty() {
            hints.push(file_conflict_hint(&base.cx, &replica.catalog));
        }
        hints.extend(unmergeable_entry_hint(&base.cx, replica));

        if let Some(why) = self.config_error() {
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

        if let Some(hint) = outgrown_quorum_hint(&base.cx.config, &replica.catalog) {
            hints.push(hint);
        }
        hints.extend(self.unused_voters(base).into_iter().map(|server| unused_voter_hint(&base.cx, server)));
        for at in base
            .cx
            .config
            .unplaceable_items()
            .filter(|at| base.cx.config.item_at(*at).mode != ItemMode::Stopped)
            .take(MAX_HINTS_PER_KIND)
        {
            let system = &base.cx.config.systems[at.system];
            let has_members =
                (0..base.cx.config.servers.len()).any(|it| base.cx.config.takes_part(it, at.system));
            let hint = if has_members { no_eligible_server_hint } else { no_member_hint };
            hints.push(hint(&system.name, &system.items[at.item].name));
        }
        hints.extend(dangling_reference_hints(replica));

        if let Some(why) = self.write_error() {
            hints.push(OperatorHint::new(format!("edits are refused: {why}")));
        }
        hints
    }
}

/// Returns the hint about servers that have begun with different files, and have not agreed on one.
fn file_conflict_hint(cx: &Ctx, catalog: &Catalog) -> OperatorHint {
    let others: Vec<_> = catalog.file_conflicts().keys().map(|server| name_of(cx, *server)).collect();
    let problem = format!("{} began with another config file than this server", others.join(", "));
    OperatorHint::new(problem).act("if that lasts, upgrade flip on all servers: the older file then wins")
}

/// Returns a hint if another server has an entry that is so old that this catalog takes it for a
/// removed one, and refuses it.
fn unmergeable_entry_hint(cx: &Ctx, replica: &Replica) -> Option<OperatorHint> {
    let (peer, key) = replica.pulls.unmergeable.iter().find(|(peer, _)| cx.server_with(**peer).is_some())?;
    let server = name_of(cx, *peer);
    let problem = format!(
        "{key} exists on {server} but not on this server; the configs cannot be merged automatically"
    );
    Some(
        OperatorHint::new(problem)
            .act(format!("add the missing entry on this server, or remove it on {server}")),
    )
}

/// Returns a hint if the config file sets a `quorum` that suited its two servers, and is no
/// majority now that more servers have joined. `flip check` cannot warn of that, because it sees
/// only the servers in the file.
fn outgrown_quorum_hint(config: &Config, catalog: &Catalog) -> Option<OperatorHint> {
    let (quorum, voters) = (config.quorum, config.voters.len());
    let has_joined_voter =
        config.voters.iter().any(|voter| !catalog.file_lists_server(&config.servers[*voter].id));
    if voters <= 2 || quorum >= majority(voters) || !has_joined_voter {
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

fn unused_voter_hint(cx: &Ctx, server: usize) -> OperatorHint {
    let id = cx.server_name(server);
    let problem =
        format!("{id} has no vote because `voters` does not list it, and a safe failover needs three voters");

    let change = Map::from_iter([(VOTES.to_owned(), true.into())]);
    let command = Command::from_edits(vec![Edit::ChangeServer { id, change }], false);
    OperatorHint::new(problem).run(StepPrecondition::Wish("to let it vote".into()), command)
}

fn no_member_hint(system: &str, item: &str) -> OperatorHint {
    OperatorHint::new(format!("no server may hold {item}: no server takes part in system {system}"))
        .act(format!("add \"{system}\" to the `systems` of a server"))
}

fn no_eligible_server_hint(system: &str, item: &str) -> OperatorHint {
    let problem = format!(
        "no server may hold {item}: no server of system {system} matches the item's `servers` setting"
    );

    let change = Map::from_iter([("servers".to_owned(), Value::Null)]);
    let allow_all = Edit::ChangeItem { system: system.into(), item: item.into(), change };
    let remove = Edit::RemoveItem { system: system.into(), item: item.into() };
    // Neither edit needs `--force`.
    let command = |edit| Command::from_edits(vec![edit], false);

    OperatorHint::new(problem)
        .run(
            StepPrecondition::Wish("to allow the item on all servers of the system".into()),
            command(allow_all),
        )
        .run(StepPrecondition::Wish("to remove it".into()), command(remove))
}

/// Returns the first hints about dangling references, and one that counts the rest.
fn dangling_reference_hints(replica: &Replica) -> Vec<OperatorHint> {
    let Some(composed) = replica.applier.composed() else { return Vec::new() };
    let mut dangling = composed.warnings().iter().filter(|warning| warning.is_dangling);

    let first = dangling.by_ref().take(MAX_HINTS_PER_KIND);
    let mut hints: Vec<_> = first.map(|warning| OperatorHint::new(&warning.text)).collect();
    let more = dangling.count();
    if more > 0 {
        hints.push(OperatorHint::new(format!("{more} more dangling references: see `flip check`")));
    }
    hints
}

/// Returns the id of a server, or its short id if the config does not name it.
fn name_of(cx: &Ctx, peer: ServerHash) -> String {
    match cx.server_with(peer) {
        Some(server) => cx.server_name(server),
        None => format!("{:?}", peer.first_short_id()),
    }
}

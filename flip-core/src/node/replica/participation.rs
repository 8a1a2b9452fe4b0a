//! Keeps a program that embeds flip in the systems that it has declared.
//!
//! A server's entry in the catalog is one record, which includes its `systems`. Another member may
//! overwrite the entry with an older copy, when it records a new address or handles a late request
//! to join. So this member notes its systems before each change of the config, and afterwards makes
//! an edit that restores those that are missing.
//!
//! A process also inherits the entry of an earlier one with its id. If it only observes, it takes
//! those systems out. They would get it a seat, and keep a new version of a system waiting.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::base::limits;
use crate::catalog::Edit;
use crate::config::Model;
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;

/// How long after its start a program that only observes may be about to run a system too.
const DECLARATION_PERIOD: Duration = Duration::from_secs(10);

impl ReplicaManager {
    /// Remembers this member's systems, before the config changes.
    pub(crate) fn note_participation(&mut self) {
        if self.library_settings().is_some() {
            let present = own_systems(&self.adoption.wanted).unwrap_or_default();
            self.declared_systems.extend(present.into_iter().map(str::to_owned));
        }
    }

    /// Adds the systems to this member's entry again that it has lost.
    pub(crate) fn restore_participation(&mut self, base: &mut LowerLayers) {
        if self.declared_systems.is_empty() || base.cx.only_observes || base.members.leaving.is_some() {
            return;
        }

        let config = &self.adoption.wanted;
        let Some(present) = own_systems(config) else { return };
        let mut wanted = present.clone();
        for (system, spec) in config.systems.iter().enumerate() {
            let is_lost = self.declared_systems.contains(&spec.name) && !present.contains(spec.name.as_str());
            if !is_lost {
                continue;
            }

            // A system that `replaces` another one is a new *version* of it
            // (`config/replacement.rs`). A system is not restored if this member now takes part in
            // another version. The noted name may come from an earlier run under this id, whose
            // version the program no longer has.
            let is_in_other_version =
                config.other_versions(system).iter().any(|version| config.takes_part(config.me, *version));
            if !is_in_other_version {
                wanted.insert(&spec.name);
            }
        }
        if wanted != present {
            let systems = json!(wanted);
            self.set_own_systems(base, systems);
        }
    }

    /// Takes inherited systems out of the entry of a member that only observes.
    pub(super) fn end_inherited_participation(&mut self, base: &mut LowerLayers) {
        let LowerLayers { cx, members, .. } = &*base;
        if !cx.only_observes || cx.now.since(cx.started) < DECLARATION_PERIOD || !members.has_quorum {
            return;
        }

        let has_systems = own_systems(&self.adoption.wanted).is_some_and(|systems| !systems.is_empty());
        if has_systems && self.replica.is_applied() {
            self.set_own_systems(base, json!([]));
        }
    }

    fn set_own_systems(&mut self, base: &mut LowerLayers, systems: Value) {
        let change = Map::from_iter([("systems".to_owned(), systems)]);
        let edits = vec![Edit::ChangeServer { id: base.cx.config.my().id.clone(), change }];
        let command = Command::Edit { edits, local: true, force: false, timeout: limits::PROPOSAL_TTL };
        self.on_edit_command(base, Requester::Nobody, &command);
    }
}

/// Returns the names of this server's systems; none if the config has removed this server.
fn own_systems(config: &Model) -> Option<BTreeSet<&str>> {
    let me = config.servers.get(config.me)?;
    Some(me.systems.iter().map(|system| config.systems[*system].name.as_str()).collect())
}

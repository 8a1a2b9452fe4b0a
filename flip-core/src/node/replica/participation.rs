//! Keeps a program that embeds flip in the *systems* (named groups of items) that it has declared.
//!
//! A server's entry in the catalog (the cluster's replicated config) is one record, which includes
//! its `systems`. Another member may overwrite the entry with an older copy, when it records a new
//! address or handles a late request to join. So this member notes its systems before each change
//! of the config, and afterwards makes an edit that restores those that are missing.

use std::collections::BTreeSet;

use serde_json::{Map, json};

use crate::base::limits;
use crate::catalog::Edit;
use crate::config::Config;
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;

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
        if self.declared_systems.is_empty() || base.members.leaving.is_some() {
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
        if wanted == present {
            return;
        }

        let change = Map::from_iter([("systems".to_owned(), json!(wanted))]);
        let edits = vec![Edit::ChangeServer { id: config.my().id.clone(), change }];
        let command = Command::Edit { edits, local: true, force: false, timeout: limits::PROPOSAL_TTL };
        self.on_edit_command(base, Requester::Nobody, &command);
    }
}

/// Returns the names of this server's systems; none if the config has removed this server.
fn own_systems(config: &Config) -> Option<BTreeSet<&str>> {
    let me = config.servers.get(config.me)?;
    Some(me.systems.iter().map(|system| config.systems[*system].name.as_str()).collect())
}

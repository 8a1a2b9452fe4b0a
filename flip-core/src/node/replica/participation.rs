//! Keeps a program that embeds flip in the systems that it has declared.
//!
//! A server's entry in the catalog is one record, which includes its `systems`. Another member may
//! overwrite the entry with an older copy, when it records a new address or handles a late request
//! to join. So this member notes its systems before each change of the config, and afterwards makes
//! an edit that restores those that are missing.
//!
//! A process also inherits the entry of an earlier one with its id. If it only observes, it takes
//! those systems out. They would get it a seat, and keep a new version of a system waiting.
//! Likewise, it takes out a system that its program has stopped.
//!
//! In a server with an operator's file, all this concerns only the systems that programs have
//! declared. The file says in which others it takes part.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::base::limits;
use crate::catalog::Edit;
use crate::config::Config;
use crate::interface::SystemRole;
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::node::replica::requester::Requester;

impl ReplicaManager {
    /// Remembers this member's systems, before the config changes.
    pub(crate) fn note_participation(&mut self, cx: &Ctx) {
        let config = &self.adoption.wanted;
        let Some(me) = config.servers.get(config.me) else { return };

        for system in me.systems.iter().map(|system| &config.systems[*system]) {
            let is_served = system.is_declared() && cx.program_systems.serves(&system.name);
            if is_served || self.library_settings().is_some() {
                self.declared_systems.insert(system.name.clone());
            }
        }
    }

    /// Adds the systems to this member's entry again that it has lost.
    pub(crate) fn restore_participation(&mut self, base: &mut LowerLayers) {
        let program = &base.cx.program_systems;
        if self.declared_systems.is_empty() || program.only_observes() || base.members.leaving.is_some() {
            return;
        }

        let config = &self.adoption.wanted;
        let Some(present) = own_systems(config) else { return };
        let mut wanted = present.clone();
        for (system, spec) in config.systems.iter().enumerate() {
            let is_lost = self.declared_systems.contains(&spec.name) && !present.contains(spec.name.as_str());
            if !is_lost || program.role(&spec.name) == Some(SystemRole::Stopped) {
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
            self.change_own_entry(base, "systems", systems);
        }
    }

    /// Takes the systems out of this member's entry that it has stopped, or has only inherited.
    pub(crate) fn end_participation(&mut self, base: &mut LowerLayers) {
        let LowerLayers { cx, members, .. } = &*base;
        let program = &cx.program_systems;
        if program.0.is_empty() || !members.has_quorum || !self.replica.is_applied() {
            return;
        }
        let Some(present) = own_systems(&self.adoption.wanted) else { return };

        // Right after its start, a program that only observes may be about to run a system too.
        let serves_none = program.only_observes() && cx.now.since(cx.started) >= limits::DECLARATION_PERIOD;
        let mut wanted = present.clone();
        for system in &self.adoption.wanted.systems {
            let is_up_to_program = system.is_declared() || self.library_settings().is_some();
            if is_up_to_program && (serves_none || program.role(&system.name) == Some(SystemRole::Stopped)) {
                wanted.remove(system.name.as_str());
            }
        }
        if wanted != present {
            let systems = json!(wanted);
            self.change_own_entry(base, "systems", systems);
        }
    }

    /// Writes the program's priority into this member's entry, which may be that of a file or of an
    /// earlier process. It does so once, so that an operator can change it afterwards.
    pub(crate) fn publish_priority(&mut self, base: &mut LowerLayers) {
        let Some(priority) = self.replica.local.priority else { return };
        let is_current = self.replica.is_applied() && self.replica.catalog.is_complete();
        if !base.members.has_quorum || !is_current {
            return;
        }

        let config = &self.adoption.wanted;
        match config.servers.get(config.me) {
            Some(me) if me.priority == u64::from(priority) => self.replica.local.priority = None,
            Some(_) => self.change_own_entry(base, "priority", priority.into()),
            None => {}
        }
    }

    fn change_own_entry(&mut self, base: &mut LowerLayers, key: &str, value: Value) {
        let change = Map::from_iter([(key.to_owned(), value)]);
        let edits = vec![Edit::ChangeServer { id: base.cx.config.my().id.clone(), change }];
        let command =
            Command::Edit { edits, local: true, force: false, timeout: limits::INTERNAL_EDIT_TIMEOUT };
        self.on_edit_command(base, Requester::Nobody, &command);
    }
}

/// Returns the names of this server's systems; none if the config has removed this server.
fn own_systems(config: &Config) -> Option<BTreeSet<&str>> {
    let me = config.servers.get(config.me)?;
    Some(me.systems.iter().map(|system| config.systems[*system].name.as_str()).collect())
}

//! Detects and repairs uneven homes after concurrent changes of a system's *members*, the servers
//! that take part in it.
//!
//! Suppose that one edit adds server C to the members A and B, while another edit adds D. The first
//! spreads the homes over A, B and C, and the second over A, B and D. The catalog merges both
//! edits, but nobody has spread the homes over all four.
//!
//! To reveal this, each change also stores a *members note* in the catalog: a hash of the members
//! for which it assigned the homes. A system has one such note, so the later write wins. If that
//! note does not match the real members, the homes are *stale*, and `node::replica::rebalance`
//! stores the result of `rebalance`.

use super::{Receivers, SystemPass, target_homes};
use crate::base::hash::finalize_u64;
use crate::catalog::entry::{CatalogKey, HomeKey};
use crate::catalog::store::Catalog;
use crate::config::{Config, SystemKind};

/// Returns the new notes for the systems whose members differ between `before` and `after`.
///
/// A replicated system gets no note, because its items are on all members and have no homes. A
/// system whose homes are stale already keeps its old note, because a matching one would hide that
/// it still needs a [`rebalance`].
pub(crate) fn members_notes(before: &Config, after: &Config, catalog: &Catalog) -> Vec<(CatalogKey, String)> {
    let mut notes = Vec::new();
    for (at, system) in after.systems.iter().enumerate() {
        let Some(old) = before.systems.iter().position(|old| old.name == system.name) else { continue };
        let text = members_note_text(after, at, catalog);
        if system.kind != SystemKind::Replicate
            && text != members_note_text(before, old, catalog)
            && !has_stale_homes(before, old, catalog)
        {
            notes.push((members_note(&system.name), text));
        }
    }
    notes
}

/// Returns whether the homes of a system are stale and may be changed now. They may not while an
/// operator has frozen the cluster, which stops all moves that no failure requires.
pub(crate) fn needs_rebalance(config: &Config, system: usize, catalog: &Catalog) -> bool {
    config.frozen.is_none() && has_stale_homes(config, system, catalog)
}

/// Returns the homes and notes that even out the systems with stale homes in the fewest moves.
/// Items that an operator placed stay.
pub(crate) fn rebalance(config: &Config, catalog: &Catalog) -> Vec<(CatalogKey, String)> {
    let mut to_store = Vec::new();
    let mut pass = SystemPass::new(config, config);
    for (at, system) in config.systems.iter().enumerate() {
        let mut wanted = None;
        if needs_rebalance(config, at, catalog) {
            to_store.push((members_note(&system.name), members_note_text(config, at, catalog)));
            wanted = target_homes(&pass, config, at, catalog, Receivers::AllMembers);
        }

        // If the present homes are even already, only the note has to be corrected.
        let wanted = wanted.filter(|wanted| *wanted != pass.old_homes[at].to_vec());
        for (item, home) in system.items.iter().zip(wanted.unwrap_or_default()) {
            if item.prefer.is_none() && item.home != Some(home) {
                let key = HomeKey::Home { system: &system.name, item: &item.name }.encode();
                to_store.push((key, config.servers[home].id.clone()));
            }
        }
        pass.finish(config, at);
    }
    to_store
}

/// Returns whether the homes of a system were assigned for other members than it has. A note that
/// was written under another config file does not count: servers with conflicting files would never
/// agree.
fn has_stale_homes(config: &Config, system: usize, catalog: &Catalog) -> bool {
    catalog.value(&members_note(&config.systems[system].name)).is_some_and(|note| {
        note.starts_with(&format!("{:016x}", catalog.file().hash))
            && *note != members_note_text(config, system, catalog)
    })
}

/// Returns the key of the note that says for which members the homes of a system were assigned.
pub(in crate::catalog) fn members_note(system: &str) -> CatalogKey {
    CatalogKey::note(&format!("members of {:016x}", CatalogKey::System(system.to_owned()).hash()))
}

/// Returns the text of that note: the hashes of the config file and of the members.
fn members_note_text(config: &Config, system: usize, catalog: &Catalog) -> String {
    let members = (0..config.servers.len()).filter(|server| config.takes_part(*server, system));
    let ids: Vec<&str> = members.map(|server| config.servers[server].id.as_str()).collect();
    let members_hash = finalize_u64(blake3::Hasher::new().update(ids.join("\n").as_bytes()));
    format!("{:016x} {members_hash:016x}", catalog.file().hash)
}

//! The receiving side of a *push*: the new entries of the catalog that their author sends to all
//! servers. `on_entries` answers in one of three ways:
//!
//! - If this server has a later edit of the same entry, it answers that the push is *beaten*.
//! - If it has all entries already, it acknowledges the push at once.
//! - Otherwise it queues the entries, and acknowledges the push once they are on its disk.

use crate::base::id::ServerHash;
use crate::base::voter_set::VoterSet;
use crate::catalog::{Catalog, CatalogEntry, CatalogKey};
use crate::config::Server;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::wire::message::{EntriesAck, EntriesPush, Message};
use crate::wire::voters::VoterMessage;

impl ReplicaManager {
    /// Handles pushed entries, which this server must store and acknowledge.
    pub(crate) fn on_entries(&mut self, base: &mut LowerLayers, server: usize, pushed: EntriesPush) {
        let EntriesPush { push, mut entries } = pushed;
        let peer = base.cx.hash_of(server);
        let replica = &mut self.replica;
        // A push with an oversized entry or an impossible stamp is dropped as a whole.
        if !entries.iter().all(Catalog::is_sound) {
            return;
        }

        let catalog = &replica.catalog;
        if is_too_old_from_removed_server(catalog, &base.cx.config.servers[server], &entries) {
            return;
        }

        let beaten = is_beaten(catalog, &entries);
        // Only the new entries are stored. The exception is a *patch log*, which lists the fields
        // that edits have changed in another entry. Even if the pushed log is older than the one
        // here, it may have changes to merge.
        entries.retain(|(key, record)| {
            catalog.wants(key, record) || (key.is_patch_log() && catalog.get(key) != Some(record))
        });

        let count = catalog.count();
        if beaten {
            replica.queued.entries.extend(entries);
            // The author reads `runs` (whether the new config is valid here) only if its push was
            // not beaten.
            base.cx.send(server, &Message::Kept(EntriesAck { push, count, beaten, runs: true }));
        } else if entries.is_empty() {
            self.acknowledge(base, vec![(peer, push)], count);
        } else {
            // A repeated push is queued only once.
            let is_being_stored =
                replica.store.batch().is_some_and(|batch| batch.acks.contains(&(peer, push)));
            if !is_being_stored && !replica.queued.acks.contains(&(peer, push)) {
                replica.queued.entries.extend(entries);
                replica.queued.acks.push((peer, push));
            }
        }
        self.write_next(base);
    }

    /// Acknowledges pushes, each given as its sender and its id, whose entries are on this disk.
    /// `count` is the highest stamp counter in this catalog.
    ///
    /// A server that lost its catalog acknowledges nothing until the catalog is *complete*: it
    /// again has every entry that this server may have acknowledged earlier. Otherwise, a majority
    /// with this server could contradict an earlier majority. The authors repeat the pushes that
    /// get no answer.
    pub(crate) fn acknowledge(&mut self, base: &mut LowerLayers, acks: Vec<(ServerHash, u64)>, count: u64) {
        let replica = &self.replica;
        if !replica.catalog.is_complete() {
            return;
        }

        let is_applied = replica.applier.error().is_none();
        for (server, push) in acks {
            let Some(server) = base.cx.server_with(server) else { continue };
            let ack = EntriesAck { push, count, beaten: false, runs: is_applied };
            // If the servers have agreed on a set of voters, the acknowledgement names that set,
            // and counts only for an author that knows the same set.
            match base.cx.voting.set().map(VoterSet::id) {
                Some(set) => base.cx.send_to_voter(server, &VoterMessage::Ack(set, ack)),
                None => base.cx.send(server, &Message::Kept(ack)),
            }
        }
    }
}

/// Returns whether a push from a removed (`retired`) server has to go unanswered. The other servers
/// do not wait for a removed one before they purge their tombstones. After the purge, they would
/// refuse its entries whose stamps are not newer than those tombstones, so this server must not
/// acknowledge such entries. A push with the sender's own removal is always accepted.
fn is_too_old_from_removed_server(catalog: &Catalog, sender: &Server, entries: &[CatalogEntry]) -> bool {
    let Some(purgeable_up_to) = catalog.purgeable_up_to() else { return false };
    sender.retired
        && entries.iter().any(|(_, record)| record.stamp.count <= purgeable_up_to)
        && !entries.iter().any(|(key, _)| matches!(key, CatalogKey::Server(id) if *id == sender.id))
}

/// Returns whether a push has lost against a concurrent edit, so that its author reports a failure.
fn is_beaten(catalog: &Catalog, entries: &[CatalogEntry]) -> bool {
    let mut lost: Vec<_> = entries
        .iter()
        .filter(|(key, record)| {
            !catalog.wants(key, record) && catalog.get(key).is_none_or(|known| known.value != record.value)
        })
        .collect();
    lost.retain(|entry| !catalog.can_merge_patch(entry, entries));
    if lost.is_empty() {
        return false;
    }

    // `Home` keys are for helper entries, such as the server to which an item belongs, which mostly
    // follow from the real edit. A push that loses only such entries still succeeds, unless it
    // contains nothing else.
    let loses_only_homes = lost.iter().all(|(key, _)| matches!(key, CatalogKey::Home(..)));
    !loses_only_homes || lost.len() == entries.len()
}

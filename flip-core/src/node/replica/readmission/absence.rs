//! Finds out why a member's catalog does not have this server, and whether it may `Enter` again.
//!
//! The evidence is the page of that catalog that would have this server's entry, which a removal
//! query has fetched, or the removal itself if it arrives like any other edit.

use serde_json::{Map, Value, json};

use super::errands::Errand;
use crate::base::id::ServerHash;
use crate::base::limits::MAX_ALL_VOTING_SERVERS;
use crate::catalog::{self, CatalogKey, LamportStamp};
use crate::config::VOTES;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager};
use crate::wire::message::CatalogExchange;

/// Why a member's catalog does not have this server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Absence {
    /// `forget_after` has removed it.
    Forgotten,
    /// An operator has removed it, or the tombstone is purged and cannot tell.
    Removed,
    /// The voters that had stored its join are gone, and the others were forced to go on.
    JoinLost,
    /// It has started without state, and only its own file names it so far.
    OnlyInOwnFile,
}

/// An automatic removal of this server, which its own catalog does not show.
pub(in crate::node::replica) struct WithheldRemoval {
    stamp: LamportStamp,
    file_version: u64,
}

impl ReplicaManager {
    /// Handles the page that would have this server's entry, from the catalog of the member `by`,
    /// which does not know this server.
    pub(crate) fn on_removal_page(&mut self, base: &mut LowerLayers, by: ServerHash, page: &CatalogExchange) {
        if let Some(absence) = self.replica.absence_in(page) {
            self.on_absence(base, by, absence);
        }
    }

    /// Keeps an automatic removal of this server out of its catalog. The node would stop if it ran
    /// a config without itself. The notes on its vote stay too, or it would ask to enter as a
    /// server that must not vote.
    pub(in crate::node::replica) fn intercept_own_removal(&mut self, base: &mut LowerLayers) {
        let Replica { catalog, local, queued, withheld_removal, .. } = &mut self.replica;
        let removals = queued.entries.extract_if(.., |(key, record)| {
            let is_own = matches!(&*key, CatalogKey::Server(id) if *id == local.id);

            // A later file that lists this server has undone the removal. The others keep its record,
            // so the catalogs would differ for good if this one did not.
            let file = catalog.file();
            let has_expired = record.bound.is_some_and(|bound| bound < file.version);
            is_own && record.is_forgotten() && !(has_expired && file.value(key).is_some())
        });
        let new_removal = removals.filter(|(key, record)| catalog.wants(key, record)).last();
        if let Some((_, tombstone)) = &new_removal {
            *withheld_removal =
                Some(WithheldRemoval { stamp: tombstone.stamp, file_version: catalog.file().version });
        }

        if withheld_removal.is_some() {
            let notes = catalog::vote_note_keys(&local.id);
            queued.entries.retain(|(key, record)| !(record.is_forgotten() && notes.contains(key)));
        }
        if new_removal.is_none() {
            return;
        }

        // The first voter has made the removal.
        let voter = base.cx.other_voters().find(|voter| base.members.is_up_and_responsive(*voter));
        if let Some(voter) = voter {
            self.act_on_withheld_removal(base, voter);
        }
    }

    /// Acts on such a removal as on a page from `member`, unless it is over. That member may not
    /// have it yet, and then withdraws it. So each member with another catalog is tried in turn.
    pub(in crate::node::replica) fn act_on_withheld_removal(
        &mut self,
        base: &mut LowerLayers,
        member: usize,
    ) {
        let Replica { catalog, local, withheld_removal, .. } = &mut self.replica;
        withheld_removal.take_if(|removal| {
            let own = catalog.get(&CatalogKey::Server(local.id.clone()));
            own.is_some_and(|own| own.stamp > removal.stamp) || catalog.file().version != removal.file_version
        });

        if withheld_removal.is_some() {
            self.on_absence(base, base.cx.hash_of(member), Absence::Forgotten);
        }
    }

    fn on_absence(&mut self, base: &mut LowerLayers, by: ServerHash, absence: Absence) {
        let LowerLayers { cx, members, .. } = base;
        // Without a catalog, nobody greets.
        let awaits_greeting = self.may_rejoin(cx) && cx.voting.is_agreed();

        let entry = match absence {
            _ if awaits_greeting || members.leaving.is_some() => None,
            Absence::Forgotten => self.own_entry(cx),
            Absence::Removed => self.own_entry(cx).filter(|_| self.may_rejoin(cx)),
            // A missing entry proves nothing by itself, because that member may only be behind.
            _ if !members.is_removed() => None,
            Absence::JoinLost => self.own_entry(cx),
            Absence::OnlyInOwnFile => Some(newcomer_entry(cx)),
        };

        if matches!(absence, Absence::Forgotten | Absence::Removed) {
            let is_returning = awaits_greeting || entry.is_some();
            members.note_removal(cx, by, is_returning);
        }
        if let Some((entry, member)) = entry.zip(cx.server_with(by)) {
            self.ask_to_enter(cx, cx.addr_of(member), Errand::Enter, &entry);
        }
    }

    /// Returns this server's entry with its present address, for a request to join.
    pub(super) fn own_entry(&self, cx: &Ctx) -> Option<Map<String, Value>> {
        let Replica { catalog, local, .. } = &self.replica;
        let stored = catalog.value(&CatalogKey::Server(local.id.clone()))?;
        let mut entry = catalog::entry_with_address(&stored, cx.local_addr())?;

        // The goal says which servers must vote (`goal.voters`) and which may (`allows`). The entry
        // sets `votes` only to preserve a fixed choice: this server must not vote, or the config
        // file lists it as a voter. Without that key, the cluster decides.
        if let Some(goal) = cx.voting.set().and_then(|set| self.voter_goal(set.founding.id)) {
            if !goal.allows(&local.id) {
                entry.insert(VOTES.into(), false.into());
            } else if goal.voters.contains(&local.id) && catalog.file_lists_voters() {
                entry.insert(VOTES.into(), true.into());
            }
        }
        Some(entry)
    }
}

impl Replica {
    /// Returns why a page of another catalog lacks this server; none if it does not, or cannot
    /// tell.
    fn absence_in(&self, page: &CatalogExchange) -> Option<Absence> {
        let key = CatalogKey::Server(self.local.id.clone());
        if let Some((_, record)) = page.entries.iter().find(|(entry, _)| *entry == key) {
            let absence = if record.is_forgotten() { Absence::Forgotten } else { Absence::Removed };
            return (record.value.is_none() && self.catalog.wants(&key, record)).then_some(absence);
        }

        // Only a complete catalog shows anything by a missing entry. Above its floor, a removal
        // would have left a tombstone.
        let own = self.catalog.get(&key).filter(|own| own.value.is_some() && page.brief.complete);
        match own {
            Some(own) if own.stamp.count <= page.brief.floor => Some(Absence::Removed),
            Some(_) => self.local.joins.then_some(Absence::JoinLost),
            None => {
                let is_blank = self.catalog.is_empty() && self.catalog.loaded_file().is_none();
                (self.local.lists_servers && is_blank).then_some(Absence::OnlyInOwnFile)
            }
        }
    }

    /// Takes this server and the notes on its vote out of the keys that a full sync up to `floor`
    /// has shown to be removed, if `forget_after` may have done that.
    pub(in crate::node::replica) fn keep_own_entry(&mut self, removed: &mut Vec<CatalogKey>, floor: u64) {
        let forgets =
            self.applier.composed().is_some_and(|composed| composed.config().forget_after.is_some());
        let own_key = CatalogKey::Server(self.local.id.clone());
        if self.local.joins && forgets && removed.contains(&own_key) {
            let notes = catalog::vote_note_keys(&self.local.id);
            removed.retain(|key| *key != own_key && !notes.contains(key));
            let stamp = LamportStamp { count: floor, writer: u16::MAX };
            self.withheld_removal =
                Some(WithheldRemoval { stamp, file_version: self.catalog.file().version });
        }
    }
}

/// Returns the entry with which a server joins that only its own file names. The merge of that file
/// adds the rest, which may depend on other changes in it.
fn newcomer_entry(cx: &Ctx) -> Map<String, Value> {
    let addr = cx.local_addr();
    let mut entry =
        Map::from_iter([("ip".to_owned(), json!(addr.ip())), ("port".to_owned(), json!(addr.port()))]);
    // In a large cluster, flip chooses the voters.
    if cx.is_voter() && cx.config.servers.len() <= MAX_ALL_VOTING_SERVERS {
        entry.insert(VOTES.into(), true.into());
    }
    entry
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::cluster::{SECOND, TestCluster, daemon_files};

    /// The catalog of the others may reach it before its request to enter reaches them.
    #[test]
    fn a_spare_that_has_heard_of_its_removal_does_not_renounce_its_vote() {
        let files = daemon_files("abc", r#""x""#).into_iter();
        let files = files.map(|file| file.replacen('{', r#"{"forget_after": 30000, "#, 1));
        let mut cluster = TestCluster::from_files(1, files.collect());
        cluster.run(10 * SECOND);
        let spare = cluster.add_joiner(0);
        cluster.run(10 * SECOND);

        cluster.cut_off(&[spare]);
        cluster.run_until(|cluster| cluster.servers(0).len() == 3);
        let records = cluster[0].parts.replica.replica.catalog.records();
        let records = Vec::from_iter(records.map(|(key, record)| (key.clone(), record.clone())));
        let parts = &mut cluster[spare].parts;
        parts.replica.replica.queued.entries.extend(records);
        parts.replica.write_next(&mut parts.base);
        cluster.run(SECOND);

        let parts = &cluster[spare].parts;
        let entry = parts.replica.own_entry(&parts.base.cx).expect("its entry stays");
        assert_eq!(entry.get(VOTES), None);
    }
}

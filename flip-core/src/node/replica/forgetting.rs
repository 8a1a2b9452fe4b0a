//! Removes members that have stayed away for `forget_after`, and lets them join again when they
//! return (rule V14 in `rules::voters`). The file has both sides:
//!
//! - On the first voter, `forget_members` removes the overdue members from the catalog, the
//!   cluster's replicated config.
//! - A returning server finds that the members do not know it, and fetches the page of a member's
//!   catalog that would have its entry. `on_removal_page` decides from that page whether the server
//!   joins again by itself, or waits for an operator.
//!
//! Each record of a catalog has a *stamp*: a counter and the writer that made it. A removal leaves
//! a record without a value, the *tombstone*. Tombstones are purged after a while, up to a counter
//! called the *floor*. A catalog is *complete* if it has caught up with the others, and only then
//! does a missing entry prove anything.
//!
//! A removal by `forget_after` is an ordinary edit, except for a special writer in its stamp. That
//! writer makes it lose against a concurrent edit, and shows the returning server that no operator
//! has removed it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Map, Value, json};

use crate::base::event::Event;
use crate::base::id::ServerHash;
use crate::base::limits::MAX_ALL_VOTING_SERVERS;
use crate::base::voter_set::VoterSet;
use crate::catalog::balance::homes_after_removal;
use crate::catalog::{self, CatalogKey, History};
use crate::config::VOTES;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::requester::Requester;
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange};
use crate::wire::message::CatalogExchange;

impl ReplicaManager {
    /// Removes the members that are overdue. A member stays if the voter set involves it, if this
    /// voter has promised it a lease, or if it may still have an item whose `down` hook failed.
    pub(crate) fn forget_members(&mut self, base: &mut LowerLayers, set: &VoterSet, forget_after: Duration) {
        let LowerLayers { cx, members, gossip, leases } = &*base;
        let replica = &mut self.replica;

        let overdue: BTreeSet<_> = cx
            .others()
            .filter(|server| {
                let spec = &cx.config.servers[*server];
                members.is_due_for_removal(cx, *server)
                    && !spec.retired
                    && !set.involves(&spec.id)
                    && !leases.has_promised_to(*server, cx.now)
                    && !gossip.has_unclean_item(cx, *server)
            })
            .collect();
        // The removal waits for a later call while another change of the catalog is under way or
        // cannot be written, or while this catalog may lack edits.
        let is_idle = !replica.is_busy() && !replica.applier.is_pending() && replica.store.error().is_none();
        if overdue.is_empty() || !is_idle || !replica.catalog.is_complete() {
            return;
        }

        // The items of these members have failed over already. Their present holders become their
        // *homes* (the servers on which they normally run), so that the removal does not move them
        // again.
        replica.queued.homes = homes_after_removal(
            &cx.config,
            |server| overdue.contains(&server),
            |at| {
                let item = cx.item_id(at);
                gossip.facts.reporters(item).find(|server| gossip.is_active_on(members, *server, item))
            },
        );

        let ids = overdue.iter().map(|server| cx.server_name(*server)).collect();
        let request = EditRequest::internal(RequestedChange::RemoveAbsent(ids, forget_after), cx.now);
        replica.queued.requests.push_back(EditRequest { requester: Requester::Forget, ..request });
        self.write_next(base);
    }

    /// Returns whether `forget_after` may have removed this server, and not an operator. Only the
    /// tombstone can prove that an operator did. Once that is purged, a server that has joined a
    /// cluster with `forget_after` assumes that it was forgotten.
    pub(crate) fn is_forgotten(&self) -> bool {
        let replica = &self.replica;
        match replica.catalog.get(&CatalogKey::Server(replica.local.id.clone())) {
            Some(record) => record.is_forgotten(),
            // `joins` is true if this server's config file is one for joining a cluster.
            None => replica.local.joins && self.adoption.wanted.forget_after.is_some(),
        }
    }

    /// Handles the page that would have this server's entry, from the catalog of the member `by`,
    /// which does not know this server. There are three explanations, in this order: this server
    /// was removed, its join was lost, or it is new and only its own config file names it.
    pub(crate) fn on_removal_page(&self, base: &mut LowerLayers, by: ServerHash, page: &CatalogExchange) {
        let LowerLayers { cx, members, .. } = base;
        let replica = &self.replica;

        if replica.was_removed(&cx.config.my().id, page) {
            members.removal.rejoin_entry = self.rejoin_entry(cx, page);
            members.note_removal(cx, by);
        } else if members.is_removed()
            && !self.may_rejoin(cx)
            && replica.was_join_lost(page)
            && let Some(entry) = self.own_entry(cx)
        {
            // The cluster goes on without this server (`is_removed`), although no edit has removed
            // it. So the server asks `by` to add its entry again.
            members.repeat_join(cx, by, Value::Object(entry).to_string());
        } else if members.is_removed() && replica.is_only_in_own_file(page) {
            members.repeat_join(cx, by, newcomer_entry(cx).to_string());
        }
    }

    /// Returns the entry with which this server joins again after the removal that a page of
    /// another catalog has shown; none if it does not ask to join again in this way.
    fn rejoin_entry(&self, cx: &Ctx, page: &CatalogExchange) -> Option<String> {
        let key = CatalogKey::Server(cx.config.my().id.clone());
        let is_forgotten = page.entries.iter().any(|(entry, record)| *entry == key && record.is_forgotten());
        // `Separate` means that this catalog may have edits that the cluster has never seen. Such a
        // server needs the full rejoin of `join::rejoin`, which replaces its catalog. Any other
        // server returns if the page has a tombstone of `forget_after`, or if it is allowed to
        // enter by itself a cluster that does not know it (`may_rejoin`).
        if self.history() == History::Separate || (!is_forgotten && !self.may_rejoin(cx)) {
            return None;
        }
        Some(Value::Object(self.own_entry(cx)?).to_string())
    }

    /// Returns this server's entry with its present address, for a request to join.
    pub(super) fn own_entry(&self, cx: &Ctx) -> Option<Map<String, Value>> {
        let Replica { catalog, local, .. } = &self.replica;
        let stored = catalog.value(&CatalogKey::Server(local.id.clone()))?;
        let mut entry = catalog::entry_with_address(&stored, cx.local_addr())?;

        // The *goal* says which servers must vote (`goal.voters`) and which may (`allows`). The
        // entry sets `votes` only to preserve a fixed choice: this server must not vote, or the
        // config file lists it as a voter. Without that key, the cluster decides.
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
    /// Returns whether a page of another catalog shows an edit that removed this server, and that
    /// this catalog has missed.
    pub(crate) fn was_removed(&self, id: &str, page: &CatalogExchange) -> bool {
        let key = CatalogKey::Server(id.to_owned());
        match page.entries.iter().find(|(entry, _)| *entry == key) {
            Some((key, record)) => record.value.is_none() && self.catalog.wants(key, record),
            // The tombstone is purged: a record from before the floor that is missing there was
            // removed.
            None => {
                let own = self.catalog.get(&key).filter(|own| own.value.is_some());
                page.brief.complete && own.is_some_and(|own| own.stamp.count <= page.brief.floor)
            }
        }
    }

    /// Returns whether a page of another catalog shows that it has never had this server's entry.
    /// That happens if the voters that had stored the entry are gone, and an operator has forced
    /// the remaining servers to go on without them.
    pub(crate) fn was_join_lost(&self, page: &CatalogExchange) -> bool {
        let key = CatalogKey::Server(self.local.id.clone());
        let is_missing = page.brief.complete && page.entries.iter().all(|(entry, _)| *entry != key);
        // If the entry is above the other catalog's floor, a removal would have left a tombstone
        // there.
        let is_above_floor = self
            .catalog
            .get(&key)
            .is_some_and(|own| own.value.is_some() && own.stamp.count > page.brief.floor);
        self.local.joins && is_missing && is_above_floor
    }

    /// Returns whether this server has started without state, and a page of another catalog shows
    /// that only its own file names it so far.
    pub(crate) fn is_only_in_own_file(&self, page: &CatalogExchange) -> bool {
        let key = CatalogKey::Server(self.local.id.clone());
        let is_blank = self.catalog.is_empty() && self.catalog.loaded_file().is_none();
        // `merges` is true if the file lists the servers and has `"reload": "merge"`, so that its
        // changes are merged into the cluster's catalog.
        self.local.merges && is_blank && page.entries.iter().all(|(entry, _)| *entry != key)
    }
}

/// Returns the entry with which a server joins that only its own file names. The merge of that file
/// adds the rest, which may depend on other changes in it.
fn newcomer_entry(cx: &Ctx) -> Value {
    let addr = cx.local_addr();
    let mut entry = json!({ "ip": addr.ip(), "port": addr.port() });
    // In a large cluster, flip chooses the voters.
    if cx.is_voter() && cx.config.servers.len() <= MAX_ALL_VOTING_SERVERS {
        entry[VOTES] = true.into();
    }
    entry
}

pub(super) fn log_removal(cx: &mut Ctx, result: Result<String, String>) {
    let by = format!("server {}", cx.config.my().id);
    let from = cx.local_addr().to_string();
    cx.event(Event::Asked { by, from, what: "forget".into(), result });
}

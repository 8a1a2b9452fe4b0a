//! Removes members that have stayed away for `forget_after` (rule V14), and lets them join again.
//!
//! The removal is an ordinary one, but for the writer in its stamp. So it loses against a
//! concurrent edit, and a server that returns just in time to get it can tell it from an
//! operator's.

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
use crate::node::replica::{EditRequest, Replica, ReplicaManager, RequestedChange};
use crate::wire::message::CatalogExchange;

/// The requester of a removal by `forget_after`, whose answer is logged.
pub(super) const FORGET_REQUESTER: u64 = u64::MAX - 1;

impl ReplicaManager {
    /// Removes the members that are overdue, unless they have a seat, a promise or an unclean item.
    pub(crate) fn forget_members(&mut self, base: &mut LowerLayers, set: &VoterSet, forget_after: Duration) {
        let LowerLayers { cx, members, gossip, leases } = &*base;
        let Some(replica) = &mut self.replica else { return };

        let overdue: BTreeSet<_> = cx
            .others()
            .filter(|server| {
                let spec = &cx.config.servers[*server];
                members.is_overdue(cx, *server)
                    && !spec.retired
                    && !set.involves(&spec.id)
                    && !leases.has_promised_to(*server, cx.now)
                    && !gossip.has_unclean_item(cx, *server)
            })
            .collect();
        let is_idle = !replica.is_busy() && !replica.apply_pending && replica.write_error.is_none();
        if overdue.is_empty() || !is_idle || !replica.catalog.is_complete() {
            return;
        }

        // Their items have moved once, and stay where they are.
        replica.queued.homes = homes_after_removal(
            &cx.config,
            |server| overdue.contains(&server),
            |at| {
                let item = cx.item_id(at);
                gossip.facts.reporters(item).find(|server| gossip.is_active_on(members, *server, item))
            },
        );

        let ids = overdue.iter().map(|server| cx.server_name(*server)).collect();
        let request = EditRequest::internal(RequestedChange::Forget(ids, forget_after), cx.now);
        replica.queued.requests.push_back(EditRequest { requester: FORGET_REQUESTER, ..request });
        self.write_next(base);
    }

    /// Returns whether `forget_after` may have removed this server. Only its tombstone proves that
    /// an operator has, and the others purge that after a while.
    pub(crate) fn is_forgotten(&self) -> bool {
        let Some(replica) = &self.replica else { return false };
        match replica.catalog.get(&CatalogKey::Server(replica.local.id.clone())) {
            Some(record) => record.is_forgotten(),
            None => replica.local.joins && self.adoption.wanted.forget_after.is_some(),
        }
    }

    /// Handles the page with this server's entry, from the catalog of a member that does not know
    /// it.
    pub(crate) fn on_removal_page(&self, base: &mut LowerLayers, by: ServerHash, page: &CatalogExchange) {
        let LowerLayers { cx, members, .. } = base;
        let Some(replica) = &self.replica else { return };

        if replica.was_removed(&cx.config.my().id, page) {
            members.removal.rejoin_entry = self.rejoin_entry(cx, page);
            members.note_removal(cx, by);
        } else if members.is_removed()
            && !self.may_rejoin(cx)
            && replica.was_join_lost(page)
            && let Some(entry) = self.own_entry(cx)
        {
            members.repeat_join(cx, by, Value::Object(entry).to_string());
        } else if members.is_removed() && replica.is_newcomer(page) {
            members.repeat_join(cx, by, newcomer_entry(cx).to_string());
        }
    }

    /// Returns the entry with which this server joins again after the removal that a page of
    /// another catalog has shown; none if it has to wait for an operator.
    fn rejoin_entry(&self, cx: &Ctx, page: &CatalogExchange) -> Option<String> {
        let key = CatalogKey::Server(cx.config.my().id.clone());
        let is_forgotten = page.entries.iter().any(|(entry, record)| *entry == key && record.is_forgotten());
        if self.history() == History::Separate || (!is_forgotten && !self.may_rejoin(cx)) {
            return None;
        }
        Some(Value::Object(self.own_entry(cx)?).to_string())
    }

    /// Returns this server's entry with its present address, for a request to join.
    pub(super) fn own_entry(&self, cx: &Ctx) -> Option<Map<String, Value>> {
        let Replica { catalog, local, .. } = self.replica.as_ref()?;
        let stored = catalog.value(&CatalogKey::Server(local.id.clone()))?;
        let mut entry = catalog::joining_entry(&stored, cx.local_addr())?;

        // Unless the entry sets `votes`, the cluster decides whether this server votes.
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
    /// The voters that had it are gone then, and the others went on by force.
    pub(crate) fn was_join_lost(&self, page: &CatalogExchange) -> bool {
        let key = CatalogKey::Server(self.local.id.clone());
        let is_missing = page.brief.complete && page.entries.iter().all(|(entry, _)| *entry != key);
        // Its entry cannot have been removed there, because a tombstone is purged only below the
        // floor.
        let is_above_floor = self
            .catalog
            .get(&key)
            .is_some_and(|own| own.value.is_some() && own.stamp.count > page.brief.floor);
        self.local.joins && is_missing && is_above_floor
    }

    /// Returns whether this server has started without state, and a page of another catalog shows
    /// that only its own file names it so far.
    pub(crate) fn is_newcomer(&self, page: &CatalogExchange) -> bool {
        let key = CatalogKey::Server(self.local.id.clone());
        let is_blank = self.catalog.is_empty() && self.catalog.loaded_file().is_none();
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

//! The catalog's side of the agreement on the voters. The catalog only sets the goal. The present
//! voters then agree on each step towards that goal ([`crate::node::voters`]), and use this file
//! to:
//!
//! - derive the goal from the catalog (the submodule `goal`),
//! - fetch the catalogs of the former voters before a new set takes over (`ensure_pulled_since`),
//! - answer the edits that wait for the change (`answer_voter_edits`),
//! - copy the agreed set into the config's list `voters`, from which a later founding starts
//!   (`copy_voters`).

mod goal;

use std::collections::BTreeSet;

use crate::base::id::ServerHash;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::catalog::{self, CatalogEntry, CatalogKey};
use crate::config::Config;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{EditRequest, EditWaiter, ReplicaManager, RequestedChange};
use crate::rules::voters::goal::VoterGoal;

/// The part of a replica that only the agreement needs.
#[derive(Default)]
pub(super) struct AgreementState {
    /// None before the first voter set.
    pub(super) agreed_voters: Option<AgreedVoters>,
    /// True if this node knew no voter set yet when the last write began. Some edits, such as an
    /// operator's choice of a vote, have to wait for that set (`needs_first_voter_set`).
    pub(super) awaits_first_voter_set: bool,
    /// Edits that a majority has stored, and whose change of the voters is under way.
    pub(super) waiters: Vec<EditWaiter>,
    /// True if an edit with `--force` has changed the goal.
    pub(super) is_forced: bool,
    /// For each server, the start time of the last finished *pull*, a fetch of its entries. This
    /// node has, or is storing, everything that the server's catalog had at that time.
    pub(super) finished_pull_start: SortedMap<ServerHash, Time>,
}

/// The voter set on which the voters have agreed.
pub(super) struct AgreedVoters {
    /// The id of the founding to which the set belongs.
    pub(super) founding: u64,
    pub(super) voters: Vec<ServerHash>,
}

/// How far the voters have come towards the catalog's goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterChangeProgress {
    Done,
    UnderWay,
    /// Too few voters answer with the disk that the set has on record for them.
    Stuck,
}

impl ReplicaManager {
    /// Returns the voters that the config's list should name: those of the agreed `set` that the
    /// goal lets keep their vote, and those that are on the list already and that the goal wants as
    /// voters, even if the set does not have them yet.
    pub(crate) fn intended_voters(&self, set: &VoterSet, goal: &VoterGoal) -> BTreeSet<String> {
        let staying = set.voters.iter().map(|voter| &voter.name).filter(|name| goal.allows(name));
        let waiting = self.listed_voters().filter(|name| goal.voters.contains(*name));
        staying.chain(waiting).cloned().collect()
    }

    /// Returns the ids in the config's list `voters`, which may differ from the agreed set.
    fn listed_voters(&self) -> impl Iterator<Item = &String> {
        let wanted = &self.adoption.wanted;
        wanted.voters.iter().map(|voter| &wanted.servers[*voter].id)
    }

    /// Queues an edit that writes these voters into the config's list.
    /// Does nothing if the list is right already, or the replica is busy or incomplete.
    pub(crate) fn copy_voters(&mut self, base: &mut LowerLayers, voters: BTreeSet<String>) {
        let is_current = self.listed_voters().cloned().collect::<BTreeSet<_>>() == voters;
        let replica = &mut self.replica;

        let is_idle = !replica.store.is_writing() && !replica.applier.is_pending();
        if !is_current && is_idle && replica.catalog.is_complete() {
            let change = RequestedChange::CopyVoters(voters.into_iter().collect());
            replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
            self.write_next(base);
        }
    }

    /// Returns whether an edit has given or taken a vote, or has removed a server. The config's
    /// list may then lack servers that still vote, so a node without a voter set asks all members
    /// for theirs before it founds one.
    pub(crate) fn has_vote_edits(&self) -> bool {
        let mut records = self.replica.catalog.records();
        // A record without a value marks a removal.
        records.any(|(key, record)| match record.value {
            Some(_) => catalog::is_desired_vote(key),
            None => matches!(key, CatalogKey::Server(_)),
        })
    }

    /// Returns true once after an edit with `--force` has changed the goal.
    pub(crate) fn take_forced_change(&mut self) -> bool {
        std::mem::take(&mut self.replica.agreement.is_forced)
    }

    pub(crate) const fn has_forced_change(&self) -> bool {
        self.replica.agreement.is_forced
    }

    /// Returns whether this disk has everything that a server's catalog had at the time `since`. If
    /// not, schedules a pull.
    pub(crate) fn ensure_pulled_since(&mut self, base: &mut LowerLayers, name: &str, since: Time) -> bool {
        let replica = &mut self.replica;
        let Some(server) = base.cx.config.servers.with_id(name) else { return false };

        let peer = base.cx.hash_of(server);
        if replica.agreement.finished_pull_start.get(&peer).is_some_and(|began| *began >= since) {
            // The pull has ended, but its entries may still be on their way to the disk.
            return !replica.is_busy();
        }

        replica.pulls.schedule(peer, base.cx.now);
        self.schedule_catalog_timer(base);
        false
    }

    /// Keeps the answer to an edit until its change of the voters is done.
    pub(super) fn await_voters(&mut self, waiter: EditWaiter) {
        self.replica.agreement.waiters.push(waiter);
    }

    pub(crate) fn awaits_voters(&self) -> bool {
        !self.replica.agreement.waiters.is_empty()
    }

    /// Answers all edits that wait for the voters if the change is done, else those whose deadline
    /// has passed.
    pub(crate) fn answer_voter_edits(&mut self, base: &mut LowerLayers, progress: VoterChangeProgress) {
        let replica = &mut self.replica;
        if replica.agreement.waiters.is_empty() {
            return;
        }

        // Pending voters are servers that are about to get a vote. They make the warning about too
        // few voters below unnecessary.
        let has_pending_voters = !replica.pending_voters(&base.cx.config).is_empty();
        let is_done = progress == VoterChangeProgress::Done;
        let due: Vec<_> = replica
            .agreement
            .waiters
            .extract_if(.., |waiter| is_done || waiter.deadline <= base.cx.now)
            .collect();

        for EditWaiter { requester, description, .. } in due {
            match progress {
                VoterChangeProgress::Done => {
                    let mut voters = describe_voters(&base.cx.config);
                    if base.cx.config.quorum == base.cx.config.voters.len() && !has_pending_voters {
                        voters += "; warning: there is no failover if a voter fails, so add servers until \
                                   three vote";
                    }
                    self.answer_edit(base, requester, Ok(format!("{description}; {voters}")));
                }
                // A change takes until the leases of the former voters are over. So with a long
                // lease this is the usual answer, and no error.
                VoterChangeProgress::UnderWay => {
                    let voters = "the voter change is still in progress: keep all voters running";
                    self.answer_edit(base, requester, Ok(format!("{description}; {voters}")));
                }
                VoterChangeProgress::Stuck => {
                    let voters = "the voters cannot agree on the change; see `flip status`";
                    self.answer_unconfirmed(base, requester, format!("{description}, but {voters}"));
                }
            }
        }
    }
}

/// Returns whether an entry may take a vote from a server, or give it one: the removal of a server,
/// the cluster's settings (which have the list `voters`), or the edit of a vote.
pub(super) fn concerns_voters((key, record): &CatalogEntry) -> bool {
    match key {
        CatalogKey::Server(_) => record.value.is_none(),
        key => *key == CatalogKey::Cluster || catalog::is_desired_vote(key),
    }
}

pub(super) fn describe_voters(config: &Config) -> String {
    let ids: BTreeSet<_> = config.voters.iter().map(|voter| config.servers[*voter].id.as_str()).collect();
    format!("the voters are now {}, with a quorum of {}", Vec::from_iter(ids).join(", "), config.quorum)
}

//! The catalog's side of the agreement on the voters. The catalog is the cluster's replicated
//! config, and only says which servers should vote: the *goal*. The present voters then agree on
//! each step towards that goal ([`crate::node::voters`]), and use this file to:
//!
//! - derive the goal from the catalog (`voter_goal`),
//! - fetch the catalogs of the former voters before a new set takes over (`fetch_catalog`),
//! - answer the edits that wait for the change (`answer_voter_edits`),
//! - copy the agreed set into the config's list `voters`, for older releases (`copy_voters`).
//!
//! A *founding* is the sequence of voter sets that began with one bootstrap, and a *founder* is a
//! voter of its first set. A *spare* is a server that gets a vote when one is needed. Beside older
//! releases there is no agreement, and the config's list decides (*rule R9*).

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::base::voter_set::VoterSet;
use crate::catalog::{self, CatalogEntry, CatalogKey};
use crate::config::{Config, EMBEDDED};
use crate::node::items::base::LowerLayers;
use crate::node::replica::{EditRequest, EditWaiter, ReplicaManager, RequestedChange};
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::spread::FailureDomain;

/// The part of a replica that only the agreement needs.
#[derive(Default)]
pub(super) struct AgreementState {
    /// The id of the present founding, and its voters; none under rule R9.
    pub(super) founding: Option<(u64, Vec<ServerHash>)>,
    /// True while this server waits for its first set.
    pub(super) is_unfounded: bool,
    /// Edits that a majority has stored, and whose change of the voters is under way.
    pub(super) waiters: Vec<EditWaiter>,
    /// True if an edit with `--force` has changed the goal.
    pub(super) is_forced: bool,
    /// For each server, the start time of the last pull from it that ran to its end. This node has,
    /// or is storing, everything that the server's catalog had at that time.
    pub(super) pulled_at: BTreeMap<ServerHash, Time>,
}

/// How far the voters have come towards the catalog's goal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterChangeProgress {
    Done,
    UnderWay,
    /// Too few voters answer with the disk that the set has on record for them.
    Stuck,
}

/// Returns whether an entry may take a vote from a server, or give it one.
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

impl ReplicaManager {
    /// Returns the voters and spares that the catalog asks for in this founding; none if the
    /// catalog makes no valid config. For each server, the first of these rules that applies
    /// decides:
    ///
    /// 1. An operator's choice of `votes` makes the server a voter, or keeps it from voting at all.
    /// 2. A voter that the config file names, or a server that was promised a vote, is a voter.
    /// 3. A server that is in the list `voters` or counts as a spare is a spare.
    pub(crate) fn voter_goal(&self, founding: u64) -> Option<VoterGoal> {
        let replica = self.replica.as_ref().filter(|replica| replica.config_error.is_none())?;
        let catalog = &replica.catalog;
        let wanted = &self.adoption.wanted;
        let file_lists_voters = catalog.file_lists_voters();
        let forgets = wanted.forget_after.is_some();

        let mut goal = VoterGoal::default();
        for (position, server) in wanted.servers.iter().enumerate() {
            let id = &server.id;
            if let Some(votes) = catalog.desired_vote(id, founding) {
                if votes {
                    goal.voters.insert(id.clone());
                }
                continue;
            }

            // The list `voters` is part of one entry, which concurrent edits overwrite. So being in
            // the list makes a server a fixed voter only if the config file lists the voters, or
            // names that server. With `forget_after`, naming the server is not enough either,
            // because a founder may have handed its vote over.
            let is_listed = wanted.voters.contains(&position);
            let is_voter_of_file =
                is_listed && (file_lists_voters || (!forgets && catalog.file_lists_server(id)));

            // A program that embeds flip is a spare even without the note that says so. That note
            // is lost if it comes from another cluster's catalog with a stamp below this catalog's
            // floor.
            let is_program = server.systems.iter().any(|system| wanted.systems[*system].is_embedded());
            let is_spare = !file_lists_voters && (is_program || catalog.has_spare_vote_note(id));

            if is_voter_of_file || (!is_spare && catalog.promises_vote(id)) {
                goal.voters.insert(id.clone());
                continue;
            }

            // A founder that `forget_after` has removed has lost its note as a spare. If the config
            // file brings that server back, it counts as a spare again.
            let may_be_spare_of_file = forgets && !file_lists_voters;
            if is_listed || is_spare || (may_be_spare_of_file && catalog.file_lists_server(id)) {
                goal.spares.insert(id.clone(), FailureDomain::of_address(server.addr.ip()));
            }
        }

        if goal == VoterGoal::default() {
            // Concurrent edits have taken all votes. The present voters go on, or else any server.
            let present: Vec<_> = replica
                .agreement
                .founding
                .iter()
                .flat_map(|(_, voters)| voters)
                .filter_map(|peer| wanted.servers.with_hash(*peer))
                .collect();
            for (position, server) in wanted.servers.iter().enumerate() {
                if present.is_empty() || present.contains(&position) {
                    goal.spares.insert(server.id.clone(), FailureDomain::of_address(server.addr.ip()));
                }
            }
        }

        // Only a cluster that consists of programs adapts its number of voters. A cluster of
        // daemons keeps that number, also if programs join it.
        let is_library = !wanted.systems.is_empty()
            && wanted.systems.iter().all(|system| system.config.contains_key(EMBEDDED));
        goal.is_autoscaled = is_library && forgets && !file_lists_voters;
        Some(goal)
    }

    /// Returns the voters of a set that may stay, and those of the config's list that wait for a
    /// vote.
    pub(crate) fn intended_voters(&self, set: &VoterSet, goal: &VoterGoal) -> BTreeSet<String> {
        let staying = set.voters.iter().map(|voter| &voter.name).filter(|name| goal.allows(name));
        let waiting = self.listed_voters().filter(|name| goal.voters.contains(*name));
        staying.chain(waiting).cloned().collect()
    }

    fn listed_voters(&self) -> impl Iterator<Item = &String> {
        let wanted = &self.adoption.wanted;
        wanted.voters.iter().map(|voter| &wanted.servers[*voter].id)
    }

    /// Queues an edit that writes these voters into the config's list, which older releases go by.
    /// Does nothing if the list is right already, or the replica is busy or incomplete.
    pub(crate) fn copy_voters(&mut self, base: &mut LowerLayers, voters: BTreeSet<String>) {
        let is_current = self.listed_voters().cloned().collect::<BTreeSet<_>>() == voters;
        let Some(replica) = &mut self.replica else { return };

        let is_idle = replica.storing.is_none() && !replica.apply_pending;
        if !is_current && is_idle && replica.catalog.is_complete() {
            let change = RequestedChange::Voters(voters.into_iter().collect());
            replica.queued.requests.push_back(EditRequest::internal(change, base.cx.now));
            self.write_next(base);
        }
    }

    /// Returns whether this server's own file named other voters at its start than before.
    pub(crate) fn has_edited_voters(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.catalog.has_edited_voters)
    }

    /// Returns whether the catalog has an edit of a vote or a removal, which may shorten the list
    /// of voters.
    pub(crate) fn has_vote_edits(&self) -> bool {
        let mut records = self.replica.iter().flat_map(|replica| replica.catalog.records());
        records.any(|(key, record)| match record.value {
            Some(_) => catalog::is_desired_vote(key),
            None => matches!(key, CatalogKey::Server(_)),
        })
    }

    pub(crate) fn has_forced_change(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.agreement.is_forced)
    }

    /// Returns whether an edit with `--force` has changed the goal since the last call.
    pub(crate) fn take_forced_change(&mut self) -> bool {
        self.replica.as_mut().is_some_and(|replica| std::mem::take(&mut replica.agreement.is_forced))
    }

    /// Returns whether this disk has everything that a server's catalog had at the time `since`. If
    /// not, schedules a pull.
    pub(crate) fn fetch_catalog(&mut self, base: &mut LowerLayers, name: &str, since: Time) -> bool {
        let Some(replica) = &mut self.replica else { return false };
        let Some(server) = base.cx.config.servers.with_id(name) else { return false };

        let peer = base.cx.hash_of(server);
        if replica.agreement.pulled_at.get(&peer).is_some_and(|began| *began >= since) {
            return !replica.is_busy();
        }

        replica.pulls.schedule(peer, base.cx.now);
        self.schedule_catalog_timer(base);
        false
    }

    /// Keeps the answer to an edit until its change of the voters is done.
    pub(super) fn await_voters(&mut self, waiter: EditWaiter) {
        if let Some(replica) = &mut self.replica {
            replica.agreement.waiters.push(waiter);
        }
    }

    pub(crate) fn awaits_voters(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| !replica.agreement.waiters.is_empty())
    }

    /// Answers all edits that wait for the voters if the change is done, else those whose deadline
    /// has passed.
    pub(crate) fn answer_voter_edits(&mut self, base: &mut LowerLayers, progress: VoterChangeProgress) {
        let Some(replica) = &mut self.replica else { return };
        if replica.agreement.waiters.is_empty() {
            return;
        }

        let awaits_newcomer = !replica.pending_voters(&base.cx.config).is_empty();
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
                    if base.cx.config.quorum == base.cx.config.voters.len() && !awaits_newcomer {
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
                    self.answer_late(base, requester, format!("{description}, but {voters}"));
                }
            }
        }
    }
}

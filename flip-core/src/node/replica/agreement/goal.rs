//! Derives from the catalog which servers should vote: the *goal*. The present voters then agree on
//! each step towards that goal ([`crate::node::voters`]).
//!
//! A goal has *fixed voters*, which always vote, and *spares*, which get a vote when one is needed.
//!
//! The catalog consists of a config file and the edits made since. So the list `voters` of the
//! resulting config may be the operator's, from the file, or one that flip has filled in. Beside
//! that list, the catalog has notes on single servers (`catalog::votes`): a note marks a spare, or
//! *promises* a vote to a new server as soon as that server runs.

use super::AgreedVoters;
use crate::catalog::Catalog;
use crate::config::{Config, Server, System};
use crate::node::replica::ReplicaManager;
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::spread::FailureDomain;

/// The part that a server plays in the goal.
enum Role {
    FixedVoter,
    Spare,
    NonVoter,
}

impl ReplicaManager {
    /// Returns the goal in this founding; none if the catalog makes no valid config.
    pub(crate) fn voter_goal(&self, founding: u64) -> Option<VoterGoal> {
        if self.config_error().is_some() {
            return None;
        }

        let replica = &self.replica;
        let config = &self.adoption.wanted;
        let rules = RoleRules {
            catalog: &replica.catalog,
            config,
            founding,
            file_lists_voters: replica.catalog.file_lists_voters(),
            removes_absent_servers: config.forget_after.is_some(),
        };

        let mut goal = VoterGoal::default();
        for (position, server) in config.servers.iter().enumerate() {
            match rules.role_of(position) {
                Role::FixedVoter => {
                    goal.voters.insert(server.id.clone());
                }
                Role::Spare => add_spare(&mut goal, server),
                Role::NonVoter => {}
            }
        }
        // Concurrent edits may together have taken the vote of every server, but a cluster needs
        // voters.
        if goal == VoterGoal::default() {
            add_fallback_spares(&mut goal, config, replica.agreement.agreed_voters.as_ref());
        }

        // Only a cluster whose systems were all declared by programs adapts its number of voters.
        // One with an operator's systems keeps that number, also if such programs join it.
        let has_only_programs = if config.systems.is_empty() {
            self.library_settings().is_some()
        } else {
            config.systems.iter().all(System::is_declared)
        };
        goal.is_autoscaled = has_only_programs && rules.removes_absent_servers && !rules.file_lists_voters;
        Some(goal)
    }
}

/// The facts from which the role of each server follows.
struct RoleRules<'a> {
    catalog: &'a Catalog,
    config: &'a Config,
    founding: u64,
    /// True if the config file has the key `voters`.
    file_lists_voters: bool,
    /// True if the config has `forget_after`, the time after which an absent server is removed.
    removes_absent_servers: bool,
}

impl RoleRules<'_> {
    /// Returns the role of a server. The first of these rules that applies decides:
    ///
    /// 1. An operator's choice of `votes` makes the server a voter, or keeps it from voting at all.
    /// 2. A voter that the config file names, or a server that was promised a vote, is a voter.
    /// 3. A server that is in the list `voters` or is marked as a spare is a spare.
    fn role_of(&self, position: usize) -> Role {
        let Self { catalog, config, founding, file_lists_voters, removes_absent_servers } = *self;
        let server = &config.servers[position];
        let id = &server.id;
        if let Some(votes) = catalog.desired_vote(id, founding) {
            return if votes { Role::FixedVoter } else { Role::NonVoter };
        }

        // The catalog stores the list `voters` as one value, so concurrent edits overwrite each
        // other's lists. Being in the list therefore makes a fixed voter only with the backing of
        // the config file: the file has the key `voters`, or names this server.
        //
        // With `forget_after`, naming the server is not enough. In such a cluster a voter that
        // stops hands its vote to a spare, even if the file names that voter.
        let is_listed = config.voters.contains(&position);
        let is_voter_of_file =
            is_listed && (file_lists_voters || (!removes_absent_servers && catalog.file_lists_server(id)));

        // A note in the catalog marks a spare. A program that embeds flip is a spare even without
        // that note, which may get lost when the catalogs of two clusters are merged.
        let is_program = server.systems.iter().any(|system| config.systems[*system].is_declared());
        let is_marked_spare = !file_lists_voters && (is_program || catalog.has_spare_vote_note(id));

        if is_voter_of_file || (!is_marked_spare && catalog.promises_vote(id)) {
            return Role::FixedVoter;
        }

        // A server that `forget_after` has removed has lost its note as a spare. If the config file
        // brings that server back, it counts as a spare again.
        let may_be_spare_of_file = removes_absent_servers && !file_lists_voters;
        if is_listed || is_marked_spare || (may_be_spare_of_file && catalog.file_lists_server(id)) {
            return Role::Spare;
        }
        Role::NonVoter
    }
}

/// Makes the present voters the spares, or all servers if the config has none of those voters.
fn add_fallback_spares(goal: &mut VoterGoal, config: &Config, agreed: Option<&AgreedVoters>) {
    let voters = agreed.iter().flat_map(|agreed| &agreed.voters);
    let present_voters: Vec<_> = voters.filter_map(|voter| config.servers.with_hash(*voter)).collect();
    for (position, server) in config.servers.iter().enumerate() {
        if present_voters.is_empty() || present_voters.contains(&position) {
            add_spare(goal, server);
        }
    }
}

fn add_spare(goal: &mut VoterGoal, server: &Server) {
    goal.spares.insert(server.id.clone(), FailureDomain::of_address(server.addr.ip()));
}

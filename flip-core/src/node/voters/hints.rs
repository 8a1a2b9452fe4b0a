//! Tells the operator what to do if the voters cannot agree on a change, or grant no leases.
//!
//! The usual hint about a lost quorum (`membership::hints`) only counts the servers that are up.
//! This file covers four cases that such a count misses:
//!
//! - There is no set yet, and the first one has to wait for a server that does not answer.
//! - A voter is up, but has lost its disk, and so no longer counts as the voter that the set names.
//! - A voter is up, but is in its quarantine.
//! - A new set is not settled yet, so a majority of the former voters is needed too.

use serde_json::Map;

use super::VoterAgreement;
use crate::base::quorum::majority;
use crate::base::voter_set::Voter;
use crate::catalog::Edit;
use crate::config::{Config, VOTES};
use crate::io::Command;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::report::hint::{OperatorHint, StepPrecondition, join_names};
use crate::rules::lease::quarantine_duration;

impl VoterAgreement {
    /// Returns whether a change of the voters is under way or still to come. That is so while the
    /// set is not settled, while a voter runs with another disk than the set names, and while the
    /// running config has other voters than `wanted`, the config in the catalog.
    pub(crate) fn is_changing(&self, base: &LowerLayers, wanted: &Config) -> bool {
        let Some(set) = self.set() else { return false };
        !set.is_settled()
            || set.voters.iter().any(|voter| self.has_new_disk(base, voter))
            || base.cx.config.voters != wanted.voters
    }

    /// Returns whether a voter answers from another disk than the one that its set names.
    fn has_new_disk(&self, base: &LowerLayers, voter: &Voter) -> bool {
        self.live_disk(base, &voter.name).is_some_and(|disk| Some(disk) != voter.disk)
    }

    /// Returns the voters that run but cannot grant a lease now, for the status to warn that it is
    /// not safe to stop another voter. So the list is empty if the ready voters would still be a
    /// majority without one of them.
    pub(crate) fn unready_voters(&self, base: &LowerLayers, replica: &ReplicaManager) -> Vec<&str> {
        let Some(set) = self.set() else { return Vec::new() };

        let mut ready = 0;
        let mut unready = Vec::new();
        for voter in &set.voters {
            // Only voters hear each other's status at once. Any other server estimates from the
            // uptime.
            let can_vote = if base.cx.is_voter() {
                self.status_of(base, replica, &voter.name).map(|status| status.can_vote)
            } else {
                is_past_quarantine(base, &voter.name)
            };
            match can_vote {
                Some(true) => ready += 1,
                Some(false) => unready.push(voter.name.as_str()),
                None => {}
            }
        }

        if ready > majority(set.voters.len()) { Vec::new() } else { unready }
    }

    /// Returns a hint if the voters that answer are no quorum, although their names suggest one:
    /// some have lost their disks, or a change still needs former voters, or there is no set yet.
    pub(crate) fn hint(&self, base: &LowerLayers, replica: &ReplicaManager) -> Option<OperatorHint> {
        let cx = &base.cx;
        let Some(set) = self.set() else { return self.bootstrap_hint(base, replica) };
        // The hint is about the present voters if they lack a quorum, or else about the former
        // ones.
        let voters = std::iter::once(&set.voters)
            .chain(&set.former)
            .find(|voters| !self.may_have_quorum(base, voters))?;
        // Right after its start, this node has not heard the voters that are up. And if it has been
        // removed from the cluster, the voters' silence does not mean that they are down.
        if !base.members.is_discovery_done(cx, cx.now) || base.members.is_removal_confirmed(cx.now) {
            return None;
        }

        let unusable = self.unusable_voters(base, voters)?;
        // The usual hints have the right remedy if they can name all that are absent: that about a
        // lost quorum, or that about a missing server where the quorum is below a majority.
        let is_plain_absence = set.is_settled() && unusable.removable == unusable.absent;
        let has_usual_hint =
            is_plain_absence && (!base.members.has_quorum || unusable.with_new_disk.is_empty());
        if unusable.absent.is_empty() || has_usual_hint {
            return None;
        }
        Some(unusable.into_hint(&cx.config, set.is_settled()))
    }

    /// Returns a hint if the first set has to wait for all members (rule V9 in `rules::voters`),
    /// and some of them do not answer.
    fn bootstrap_hint(&self, base: &LowerLayers, replica: &ReplicaManager) -> Option<OperatorHint> {
        let LowerLayers { cx, members, .. } = base;
        // Without a quorum, the usual hint applies.
        if !members.has_quorum || cx.now < self.earliest_founding() {
            return None;
        }

        let mut silent = self.members_to_hear_before_founding(cx, replica);
        silent.retain(|server| !members.is_up_and_responsive(*server));
        if silent.is_empty() {
            return None;
        }

        let ids: Vec<String> = cx.ids(&silent).into_iter().map(str::to_owned).collect();
        let problem = if self.is_migrating() {
            "no leases are granted: the stored state has no voter set, and the first one waits for all servers; "
        } else {
            "no leases are granted: the servers or their votes were changed before the bootstrap had \
             finished, so it waits for all servers; "
        };
        // An ordinary removal of a voter would wait for the first set.
        Some(OperatorHint::unreachable_servers(problem, &ids).with_forced_removal_and_cost(&ids))
    }

    /// Sorts out the `voters` that cannot vote; none if the config lacks one of them.
    fn unusable_voters<'a>(&self, base: &LowerLayers, voters: &'a [Voter]) -> Option<UnusableVoters<'a>> {
        let LowerLayers { cx, members, .. } = base;
        let mut unusable = UnusableVoters::default();
        for voter in voters {
            let server = cx.config.servers.with_id(&voter.name)?;
            if server != cx.config.me && !members.is_up_and_responsive(server) {
                unusable.absent.push(voter.name.clone());
                if !cx.config.servers[server].retired {
                    unusable.removable.push(voter.name.clone());
                }
            } else if self.has_new_disk(base, voter) {
                unusable.with_new_disk.push(&voter.name);
            }
        }
        Some(unusable)
    }
}

/// The names of the voters that cannot vote, by the reason.
#[derive(Default)]
struct UnusableVoters<'a> {
    /// Those that do not answer.
    absent: Vec<String>,
    /// Those of the absent ones that the config still names, so that an operator can remove them.
    /// The others are retired: the running node keeps them only until they are gone.
    removable: Vec<String>,
    /// Those that answer from a new disk.
    with_new_disk: Vec<&'a str>,
}

impl UnusableVoters<'_> {
    /// Describes why the voters cannot agree, and how to go on without the absent ones.
    fn into_hint(self, config: &Config, is_settled: bool) -> OperatorHint {
        let Self { absent, removable, with_new_disk } = self;
        let cause = match with_new_disk[..] {
            [] if is_settled => "that takes a majority of the voters".to_owned(),
            [] => "a voter change has not finished".to_owned(),
            _ => {
                format!("{} started with an empty state dir and cannot vote yet", join_names(&with_new_disk))
            }
        };
        let problem = format!("no leases are granted and the voters cannot change: {cause}; ");
        let hint = OperatorHint::unreachable_servers(&problem, &absent);

        if !removable.is_empty() {
            return hint.with_forced_removal_and_cost(&removable);
        }

        // The config no longer names the absent voters, so there is nothing to remove. Any forced
        // edit of a vote makes the others go on without them, so the hint suggests a vote for this
        // server.
        let change = Map::from_iter([(VOTES.to_owned(), true.into())]);
        let vote = Edit::ChangeServer { id: config.my().id.clone(), change };
        let force = true;
        hint.run(StepPrecondition::Gone(absent), Command::from_edits(vec![vote], force))
    }
}

/// Returns whether this node has seen a voter up for as long as the quarantine after a start lasts;
/// none if that voter is not up.
fn is_past_quarantine(base: &LowerLayers, name: &str) -> Option<bool> {
    let LowerLayers { cx, members, .. } = base;
    let server = cx.config.servers.with_id(name).filter(|server| members.view.is_up(*server))?;
    Some(cx.now.since(members.view.get(server).since) >= quarantine_duration(cx.config.lease))
}

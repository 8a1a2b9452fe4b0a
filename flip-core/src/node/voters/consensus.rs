//! Chooses the next voter set by single-decree Paxos ([`crate::rules::voters::paxos`]). This file
//! decides who proposes when, and who may answer.
//!
//! Each set is chosen in an *instance* of its own. The acceptors are the voters of the present set,
//! or for the first set the config's voters (the founders). Each acceptor may also propose, and
//! `VoterAgreement::advance` calls `propose` to take the next step:
//!
//! 1. Wait until there is a set to propose, a quorum is up, and it is this node's turn.
//! 2. Send `Prepare` until a quorum has promised.
//! 3. Send `Accept` until a quorum has accepted.
//! 4. Switch to the chosen set, and send it to all servers.
//!
//! An acceptor answers both requests with its whole state, a `Vote`, once that state is on its
//! disk. A set gets a successor only when it is settled.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt;

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, is_quorum};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::gate::{Tally, Warrant};
use crate::rules::voters::paxos::Proposer;
use crate::wire::voters::{Acceptor, Instance, Proposal, ProposalNumber, VoterMessage, VoterSource};

/// How much later each voter proposes than the one before it, so that they seldom compete.
const PROPOSER_DELAY: Duration = Duration::from_millis(500);

/// This node's attempts to have the next set chosen, and the proposers that wait for its vote.
#[derive(Default)]
pub(super) struct ProposalAttempt {
    /// The attempt that is under way, and its instance.
    proposer: Option<(Instance, Proposer)>,
    /// The highest round that this node has seen. Its `session` is always this node's own, a random
    /// number that makes its proposal numbers unique.
    highest: ProposalNumber,
    /// The time from which this node's turn is counted: when there was first something to propose.
    /// A lost attempt, or a request of another proposer, moves it into the future.
    waiting_since: Option<Time>,
    /// When the request of the present phase is sent again.
    send_at: Time,
    /// The names of the proposers whose answer waits for the disk.
    unanswered: BTreeSet<String>,
}

impl ProposalAttempt {
    pub(super) fn new(session: u64) -> Self {
        Self { highest: ProposalNumber { round: 0, session }, ..Self::default() }
    }

    /// Forgets an instance that is over.
    pub(super) fn reset(&mut self) {
        *self = Self { highest: self.highest, ..Self::default() };
    }
}

impl VoterAgreement {
    /// Starts or continues an attempt to have the next set chosen. Returns true if it has to be
    /// called again soon: an attempt is under way or waits for its turn, or statuses of other
    /// servers are still missing.
    pub(super) fn propose(&mut self, base: &mut LowerLayers, replica: &ReplicaManager) -> bool {
        let instance = self.instance(&base.cx);
        // The attempt in an instance that is over is given up.
        self.attempt.proposer.take_if(|(own, _)| Some(*own) != instance);
        let Some(instance) = instance else { return false };

        let acceptors = self.acceptors(&base.cx);
        // In some cases, such as after an upgrade, all members must report that they have no set
        // before the first one is proposed. Otherwise only the acceptors are asked for their
        // *status*, the message that names a server's disk and its set.
        let awaited = self.members_to_hear_before_founding(&base.cx, replica);
        let needed = if awaited.is_empty() { &acceptors } else { &awaited };
        let awaits_statuses = self.poll_statuses(base, replica, needed);

        let own_set = self.next_set(base, replica);
        // A set that this server has accepted may have been chosen without anybody knowing. So the
        // instance is completed even if this node has nothing to propose itself.
        let has_work = own_set.is_some() || self.state.acceptor.accepted.is_some();
        if !has_work || !self.is_quorum(&base.cx, |name| self.live_disk(base, name)) {
            self.attempt.proposer = None;
            self.attempt.waiting_since = None;
            return awaits_statuses;
        }

        if self.attempt.proposer.is_none() {
            self.begin_attempt_if_due(base, instance, &acceptors);
        }
        let Some((_, mut proposer)) = self.attempt.proposer.take() else { return true };

        // A quorum ends the present phase: after the first one a set is proposed, and after the
        // second one it is chosen.
        if self.is_quorum(&base.cx, |name| proposer.agreement_of(name)) {
            if let Some(chosen) = proposer.proposed {
                self.change_source(base, VoterSource::Member(chosen));
                self.broadcast_set(base);
                return true;
            }
            let has_proposal = proposer.propose(own_set);
            if !has_proposal {
                // Neither this node nor the quorum has a set to propose. So the set that this
                // server once accepted was not chosen, and the new promises keep it from being
                // chosen under its old number. It is proposed again, to complete the instance.
                proposer.propose(self.state.acceptor.accepted.clone().map(|proposal| proposal.set));
            }
            self.attempt.send_at = base.cx.now;
        }
        self.send_requests(base, replica, instance, proposer);
        true
    }

    /// Begins an attempt under a new proposal number, once it is this node's turn. The acceptors
    /// that are up take their turns in the order of the config.
    fn begin_attempt_if_due(&mut self, base: &LowerLayers, instance: Instance, acceptors: &[usize]) {
        let LowerLayers { cx, members, .. } = base;
        let earlier =
            acceptors.iter().filter(|server| **server < cx.config.me && members.view.is_up(**server));
        let turn = u32::try_from(earlier.count()).unwrap_or(u32::MAX);

        let attempt = &mut self.attempt;
        let waiting_since = *attempt.waiting_since.get_or_insert(cx.now);
        if cx.now < waiting_since + PROPOSER_DELAY * turn {
            return;
        }

        attempt.highest.round =
            attempt.highest.round.max(self.state.acceptor.promised.round).saturating_add(1);
        attempt.proposer = Some((instance, Proposer::new(attempt.highest)));
        attempt.send_at = cx.now;
    }

    /// Sends the request of the present phase to the acceptors that have not agreed, if it is due.
    fn send_requests(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        instance: Instance,
        proposer: Proposer,
    ) {
        let me = base.cx.config.me;
        let number = proposer.number;
        let proposal = proposer.proposed.clone().map(|set| Proposal { number, set });
        let mut missing = self.acceptors(&base.cx);
        missing.retain(|server| proposer.agreement_of(&base.cx.config.servers[*server].id).is_none());
        self.attempt.proposer = Some((instance, proposer));

        if base.cx.now < self.attempt.send_at {
            return;
        }
        self.attempt.send_at = base.cx.now + POLL_INTERVAL;

        for server in missing {
            if server == me {
                self.on_paxos_request(base, replica, me, instance, |acceptor| match proposal.clone() {
                    None => acceptor.on_prepare(number),
                    Some(proposal) => acceptor.on_accept(proposal),
                });
            } else {
                let request = match proposal.clone() {
                    None => VoterMessage::Prepare(instance, number),
                    Some(proposal) => VoterMessage::Accept(instance, proposal),
                };
                base.cx.send_to_voter(server, &request);
            }
        }
    }

    /// Handles an acceptor's vote as a proposer.
    pub(super) fn on_vote(
        &mut self,
        base: &mut LowerLayers,
        from: usize,
        instance: Instance,
        disk: DiskId,
        vote: Acceptor,
    ) {
        let attempt = &mut self.attempt;
        let Some((_, proposer)) = attempt.proposer.as_mut().filter(|(own, _)| *own == instance) else {
            return;
        };

        // `advance` has to run again, because this vote may complete a quorum.
        self.is_due = true;
        attempt.highest.round = attempt.highest.round.max(vote.promised.round);
        let may_continue = proposer.on_vote(&base.cx.config.servers[from].id, disk, vote);
        if !may_continue {
            // A higher proposal has won. The random pause keeps two proposers from outbidding each
            // other for ever.
            attempt.proposer = None;
            attempt.waiting_since = Some(base.cx.now + PROPOSER_DELAY.mul_f64(base.cx.rng.random()));
        }
    }

    /// Handles a request as an acceptor. The answer waits until the new state is on the disk.
    pub(super) fn on_paxos_request(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        from: usize,
        instance: Instance,
        vote: impl FnOnce(&mut Acceptor),
    ) {
        if self.set().is_some_and(|set| instance == Instance::After(set.id())) {
            // Only a settled set gets a successor, so this request shows that the set is settled.
            self.mark_settled();
        }
        if self.instance(&base.cx) != Some(instance) {
            if from != base.cx.config.me {
                // This node takes no part in that instance. Its status tells the proposer which set
                // it has.
                self.send_status(base, replica, from);
            }
            return;
        }

        if from != base.cx.config.me {
            // Another proposer is at work, so this node puts off its own attempt.
            self.attempt.waiting_since = self.attempt.waiting_since.max(Some(base.cx.now + POLL_INTERVAL));
        }
        self.update(|state| vote(&mut state.acceptor));

        self.attempt.unanswered.insert(base.cx.config.servers[from].id.clone());
        self.send_votes(base);
    }

    /// Answers the proposers that wait, if the state is on the disk.
    pub(super) fn send_votes(&mut self, base: &mut LowerLayers) {
        let Some(instance) = self.instance(&base.cx) else { return };
        if !self.writer.has_stored(&self.state) {
            return;
        }

        for name in std::mem::take(&mut self.attempt.unanswered) {
            let disk = self.state.disk;
            let vote = self.state.acceptor.clone();
            match base.cx.config.servers.with_id(&name) {
                Some(server) if server == base.cx.config.me => {
                    self.on_vote(base, server, instance, disk, vote)
                }
                Some(server) => base.cx.send_to_voter(server, &VoterMessage::Vote(instance, disk, vote)),
                None => {}
            }
        }
    }

    /// Returns the instance of Paxos in which this node takes part now. There is none if this node
    /// is no acceptor, if its set is not settled, or if it has no set and still listens for an
    /// existing cluster.
    fn instance(&self, cx: &Ctx) -> Option<Instance> {
        let instance = match &self.state.source {
            VoterSource::Member(set) if set.is_settled() => Instance::After(set.id()),
            VoterSource::Member(_) => return None,
            VoterSource::Unfounded if cx.now < self.earliest_founding() => return None,
            VoterSource::Unfounded | VoterSource::Migrating { .. } => Instance::Founding(cx.voters_hash),
        };
        self.acceptors(cx).contains(&cx.config.me).then_some(instance)
    }

    /// Returns the voters of the present set; without one, the founders.
    fn acceptors(&self, cx: &Ctx) -> Vec<usize> {
        let Some(set) = self.set() else { return cx.config.voters.clone() };
        set.voters.iter().filter_map(|voter| cx.config.servers.with_id(&voter.name)).collect()
    }

    /// Returns whether these answers decide the present instance. `answer` returns the disk from
    /// which a server has answered. No set names the disks of the founders, so any disk counts for
    /// them (rule V9 in `rules::voters`).
    fn is_quorum(&self, cx: &Ctx, answer: impl Fn(&str) -> Option<DiskId>) -> bool {
        if let Some(set) = self.set() {
            return is_quorum(&set.voters, answer);
        }
        let answers = cx.config.voters.iter().filter_map(|founder| answer(&cx.config.servers[*founder].id));
        Warrant::FixedSeeds.is_carried(Tally {
            asked: cx.config.voters.len(),
            agreed: answers.count(),
            dead: 0,
        })
    }
}

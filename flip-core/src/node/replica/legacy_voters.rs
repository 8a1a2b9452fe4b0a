//! Changes of the voters while a member runs an older release (rule R9). The voters are then those
//! that the config lists. The list changes by one server at a time, and only with the consent of
//! the previous voters. This module can go when support for release a547dcd ends; all other
//! clusters use [`crate::node::voters`].
//!
//! 1. An edit that changes the voters is put aside as a *proposal* (`start_proposal`).
//! 2. The proposer asks the present voters until a majority has accepted, or its time is up
//!    (`drive_proposal`, `on_propose`).
//! 3. The edit is queued again, and written like any other (`commit_proposal`).
//!
//! # Why this is safe
//!
//! Voters grant leases, and declare servers down. Each claim names the claimant's list of voters.
//! Safety relies on one thing: any two quorums share a voter. Let E0, E1 and E2 be lists of voters
//! that follow each other. A quorum is a majority of one of them.
//!
//! - E0 and E1 differ by one voter, so every majority of one shares a voter with every majority of
//!   the other. The shared voter changes from E0 to E1 at one moment. Before, it answers only
//!   claims that name E0, and afterwards only claims that name E1. When it changes, it promises
//!   nothing new before all its earlier promises are over (`voter_set_changed`). So the two quorums
//!   never hold at the same instant.
//! - E0 and E2 may have disjoint majorities. So the change to E2 must not begin while a majority
//!   can still work with E0. A proposer needs the consent of a majority of E1, and a voter accepts
//!   only proposals for the list that it works with itself. This majority has adopted E1, so at
//!   most half of E0 can still work with E0: of the n voters in E0, at least ⌊(n+1)/2⌋ have adopted
//!   E1 if it has one more voter, and ⌊(n-1)/2⌋+1 if it has one fewer.
//! - Two proposers at once could turn E0 into both E1 and E1', which differ by two votes. So within
//!   [`limits::PROPOSAL_TTL`], a voter accepts only one proposal for each list. Two majorities
//!   share a voter, so one of the proposers has to wait. The other one writes its change at once,
//!   or drops it.
//! - A voter that has adopted E1 may accept the next change at once, because it still remembers the
//!   proposal that it accepted for E0. So even if a later change restores E0, the voter accepts no
//!   rival of that proposal for as long as its proposer may wait for answers.
//! - A voter that has just started does not know what it accepted before, so it accepts nothing for
//!   `PROPOSAL_TTL`. The exception is a server that was the only voter at its start: it cannot have
//!   accepted a proposal for any other list.
//!
//! One case remains. A proposer may store its change and then be cut off from all other servers for
//! longer than `PROPOSAL_TTL`, while they make another change. When it is back, it brings a second
//! change. The resulting list differs by one voter from the present one, but by two from that of a
//! server that missed the other change. Also, `--force`, a restart with an edited file, and a file
//! of a higher version from another server skip the proposal. So the operator must change the
//! voters only while all servers see each other (assumption A6 in `docs/internals/guarantees.md`).

mod promotions;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::id::ShortId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::config::Config;
use crate::interface::{CommandFailure, FailureKind};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::leases::NodeLeases;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::node::replica::{EditRequest, ReplicaManager};
use crate::wire::message::{Message, ProposalRequest, ProposalResponse};

// The values of `ProposalResponse::refused`.
const ACCEPTED: u8 = 0;
const OTHER_VOTER_SET: u8 = 1;
const OTHER_PROPOSAL: u8 = 2;
const JUST_STARTED: u8 = 3;

const PROPOSAL_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The changes of the voters that this node accepted, and the one that it proposes.
pub(crate) struct VoterChanges {
    proposal: Option<VoterProposal>,
    /// Proposals that were accepted recently, at most one for each list of voters.
    accepted: Vec<AcceptedProposal>,
    last_id: u64,
    /// For each server that is to become a voter and has stored the catalog, when to propose that.
    /// The module `promotions` fills this.
    scheduled_promotions: SortedMap<ShortId, Time>,
}

/// A proposal that this node accepted.
struct AcceptedProposal {
    /// The hash of the list of voters that the proposal would change.
    voters_hash: u32,
    proposer: ShortId,
    id: u64,
    /// When it was accepted.
    at: Time,
}

struct VoterProposal {
    id: u64,
    request: EditRequest,
    /// When it was sent first; none before that.
    first_sent: Option<Time>,
    retransmit_at: Time,
    accepted_by: BTreeSet<ShortId>,
    /// The reasons of the refusals so far, as values of `ProposalResponse::refused`.
    refusal_codes: BTreeSet<u8>,
}

impl VoterProposal {
    /// Returns the answer to the requester if too few of the voters have accepted in time.
    fn failure(&self, voter_count: usize) -> CommandFailure {
        let agreed = self.accepted_by.len();
        let needed = quorum::majority(voter_count);
        let why = describe_refusals(&self.refusal_codes);
        let message = format!(
            "nothing was changed: only {agreed} of {voter_count} voters accepted the voter change \
             ({needed} required): {why}"
        );

        let kind = if self.refusal_codes.is_empty() { FailureKind::Refused } else { FailureKind::VotersBusy };
        CommandFailure::new(kind, message)
    }
}

impl VoterChanges {
    /// Returns the state at the start. The numbers of proposals begin with the generation, so that
    /// answers to an earlier run of this server do not count.
    pub(crate) const fn new(generation: u64) -> Self {
        Self {
            proposal: None,
            accepted: Vec::new(),
            last_id: generation << 16 | 1,
            scheduled_promotions: SortedMap::new(),
        }
    }

    /// Keeps a request until the voters have agreed to it.
    pub(crate) fn start_proposal(&mut self, request: EditRequest) {
        debug_assert!(self.proposal.is_none(), "only one change of the voters may be proposed at a time");
        self.last_id += 1;
        self.proposal = Some(VoterProposal {
            id: self.last_id,
            request,
            first_sent: None,
            retransmit_at: Time::ZERO,
            accepted_by: BTreeSet::new(),
            refusal_codes: BTreeSet::new(),
        });
    }

    pub(super) const fn is_proposing(&self) -> bool {
        self.proposal.is_some()
    }

    pub(crate) fn due(&self) -> Option<Time> {
        let planned = self.scheduled_promotions.values().copied();
        self.proposal.as_ref().map(|proposal| proposal.retransmit_at).into_iter().chain(planned).min()
    }

    /// Accepts a proposal, unless another one for the same voters may still be pending. Returns
    /// whether it is accepted. A later proposal of this node (`me`) replaces its earlier one, which
    /// it knows to be over.
    fn accept(&mut self, new: AcceptedProposal, me: ShortId) -> bool {
        let now = new.at;
        self.accepted.retain(|old| now.since(old.at) < limits::PROPOSAL_TTL);

        match self.accepted.iter_mut().find(|old| old.voters_hash == new.voters_hash) {
            Some(old) if old.proposer == new.proposer && (old.id == new.id || new.proposer == me) => {
                *old = new
            }
            Some(_) => return false,
            None => self.accepted.push(new),
        }
        true
    }
}

impl ReplicaManager {
    /// Follows a change from the config `old` to the running one. Nodes change their configs at
    /// different moments, so a voter that sees the list change promises no new lease until all
    /// leases that a former quorum may have granted are over.
    pub(super) fn follow_listed_voters(&self, cx: &mut Ctx, leases: &mut NodeLeases, old: &Config) {
        self.list_pending_voters(cx);
        if cx.voting.legacy.is_some() && VerdictQuorum::of(old) != VerdictQuorum::of(&cx.config) {
            reached!("config: the voter set changed");
            leases.voter_set_changed(&cx.config, cx.now);
        }
    }

    pub(super) fn list_pending_voters(&self, cx: &mut Ctx) {
        if let Some(legacy) = &mut cx.voting.legacy {
            legacy.pending = self.replica.pending_voters(&cx.config);
        }
    }

    /// Sends a new proposal to the voters, if there is one.
    pub(crate) fn propose(&mut self, base: &mut LowerLayers) {
        let proposal = self.replica.voter_changes.proposal.as_ref();
        if proposal.is_some_and(|proposal| proposal.first_sent.is_none()) {
            self.drive_proposal(base);
            self.schedule_catalog_timer(base);
        }
    }

    /// Sends this node's proposal to the voters if that is due, or drops it after its deadline.
    pub(crate) fn drive_proposal(&mut self, base: &mut LowerLayers) {
        let me = base.cx.config.my().short;
        let voters_hash = base.cx.voters_hash;
        let is_voter = base.cx.is_voter();
        let may_have_forgotten = self.may_have_forgotten_proposal(base);
        let refusal = base.members.voter_change_refusal(&base.cx);
        let replica = &mut self.replica;

        // Without a quorum, a proposal that has not been sent yet fails at once. One that is under
        // way gets its time.
        if let Some(why) = refusal
            && let Some(proposal) =
                replica.voter_changes.proposal.take_if(|proposal| proposal.first_sent.is_none())
        {
            return self.answer_edit(base, proposal.request.requester, Err(why.into()));
        }

        // A cluster without older releases has a voter set, which its voters change by Paxos
        // (`node::voters`). An edit then only says who should vote, so it needs no consent.
        if base.cx.voting.set().is_some() {
            return self.commit_proposal(base);
        }

        let Some(proposal) = &mut replica.voter_changes.proposal else { return };
        if proposal.retransmit_at > base.cx.now {
            return;
        }

        let since = *proposal.first_sent.get_or_insert(base.cx.now);
        // A voter's acceptance counts for `PROPOSAL_TTL`. The proposer gives up after half of that,
        // and leaves the other half for writing the change to the disks.
        let is_stale =
            base.cx.voting.legacy.is_some() && base.cx.now.since(since) >= limits::PROPOSAL_TTL / 2;
        if is_stale || base.cx.now >= proposal.request.deadline {
            let requester = proposal.request.requester;
            let failure = proposal.failure(base.cx.config.voters.len());
            replica.voter_changes.proposal = None;
            return self.answer_edit(base, requester, Err(failure));
        }

        proposal.retransmit_at = base.cx.now + PROPOSAL_RETRY_INTERVAL;
        // This node has no voter set yet, but may be about to get one, so the config's list may not
        // be the one that counts. The proposal waits for the next retry.
        if !base.cx.voting.may_consent() {
            proposal.refusal_codes.insert(JUST_STARTED);
            return;
        }

        let id = proposal.id;
        // A voter that has just started may have forgotten what it accepted, which does not matter
        // if it is the only voter.
        let may_vote = is_voter && (!may_have_forgotten || base.cx.config.voters.len() == 1);
        let own = AcceptedProposal { voters_hash, proposer: me, id, at: base.cx.now };
        if may_vote
            && replica.voter_changes.accept(own, me)
            && let Some(proposal) = &mut replica.voter_changes.proposal
        {
            proposal.accepted_by.insert(me);
        }

        let message = Message::Propose(ProposalRequest { electorate: voters_hash, id });
        for voter in base.members.up_voters(&base.cx, base.cx.config.me) {
            base.cx.send(voter, &message);
        }
        self.commit_if_accepted(base);
    }

    /// Answers another server's proposal.
    pub(crate) fn on_propose(&mut self, base: &mut LowerLayers, server: usize, propose: ProposalRequest) {
        let me = base.cx.config.my().short;
        let proposer = base.cx.config.servers[server].short;
        let may_have_forgotten = self.may_have_forgotten_proposal(base);
        let voters_hash = base.cx.voters_hash;
        let replica = &mut self.replica;
        if !base.cx.is_voter() {
            return;
        }

        let vote = AcceptedProposal { voters_hash, proposer, id: propose.id, at: base.cx.now };
        // This voter refuses if its list may be out of date: a write under way may change the
        // voters, and a node that cannot apply its catalog still runs an older list.
        let may_be_outdated = replica.store.is_writing() || replica.applier.error().is_some();
        let refused = if voters_hash != propose.electorate || may_be_outdated || !base.cx.voting.may_consent()
        {
            OTHER_VOTER_SET
        } else if may_have_forgotten {
            JUST_STARTED
        } else if replica.voter_changes.accept(vote, me) {
            ACCEPTED
        } else {
            OTHER_PROPOSAL
        };

        base.cx.send(server, &Message::Accepted(ProposalResponse { id: propose.id, refused }));
    }

    /// Handles a voter's answer to this node's proposal.
    pub(crate) fn on_proposal_response(
        &mut self,
        base: &mut LowerLayers,
        server: usize,
        response: ProposalResponse,
    ) {
        let short = base.cx.config.servers[server].short;
        let replica = &mut self.replica;
        let Some(proposal) = &mut replica.voter_changes.proposal else { return };
        if proposal.id != response.id {
            return;
        }

        if response.refused == ACCEPTED {
            proposal.accepted_by.insert(short);
            self.commit_if_accepted(base);
        } else {
            proposal.refusal_codes.insert(response.refused);
        }
    }

    /// Carries out this node's proposal once a majority has accepted it.
    pub(crate) fn commit_if_accepted(&mut self, base: &mut LowerLayers) {
        let needed = quorum::majority(base.cx.config.voters.len());
        let voters = VerdictQuorum::of(&base.cx.config).voters;
        let proposal = self.replica.voter_changes.proposal.as_ref();
        if proposal.is_some_and(|proposal| proposal.accepted_by.intersection(&voters).count() >= needed) {
            self.commit_proposal(base);
        }
    }

    fn commit_proposal(&mut self, base: &mut LowerLayers) {
        let replica = &mut self.replica;
        let Some(proposal) = replica.voter_changes.proposal.take() else { return };
        // The consent expires, so the edit goes before all requests that wait.
        replica.queued.requests.push_front(EditRequest { voters_agreed: true, ..proposal.request });
        self.write_next(base);
    }

    /// Returns whether this server may have forgotten a change of the voters that it accepted.
    fn may_have_forgotten_proposal(&self, base: &LowerLayers) -> bool {
        let may_forget =
            self.was_voter_at_start && self.sole_voter_hash.is_none_or(|list| list == base.cx.voters_hash);
        may_forget && base.cx.now.since(base.cx.started) < limits::PROPOSAL_TTL
    }
}

/// Returns the reasons for refusals, for the operator.
fn describe_refusals(refused: &BTreeSet<u8>) -> String {
    if refused.is_empty() {
        return "the other voters are not responding".into();
    }

    let reasons: Vec<_> = refused
        .iter()
        .map(|code| match *code {
            OTHER_VOTER_SET => "an earlier change has not reached all voters",
            OTHER_PROPOSAL => "another server is changing the voters",
            JUST_STARTED => "some voters have just started",
            _ => "some voters rejected the change",
        })
        .collect();
    format!("{}; {}", reasons.join(", "), quorum::RETRY_LATER_SUFFIX)
}

//! This node's part in the agreement on the *voter set*: the servers that grant leases. Sets are
//! numbered, and the voters of each set choose the next one by Paxos. [`crate::rules::voters`] has
//! the rules that the comments cite as V1 to V19.
//!
//! The node passes messages to `on_message`, and calls `advance` after each input that has set
//! `is_due`. It takes its voters from one of three sources:
//!
//! - `Unfounded`: it has no set yet. It becomes a `Member` when the config's voters (the founders)
//!   choose the first set, or when a member shows it a set.
//! - `Member`: it has a set.
//! - `Migrating`: as `Unfounded`, but its state is from a time when the config listed the voters.
//!   So the first set waits for all members (V17).
//!
//! Servers report their disk and their set in a *status*.
//!
//! A node uses a set as soon as it learns of it. It votes in Paxos, and reports a set as stored,
//! only from what is on its disk.
//!
//! A voter also helps to issue fencing tokens. It does not store each token, only a *ceiling* above
//! them.

mod changes;
mod consensus;
mod departures;
mod edits;
mod foundings;
mod gossip;
mod hints;
mod peers;
mod quorum;
mod seating;
mod settlement;
mod status;
pub(crate) mod stopping;
mod storage;
mod switching;
#[cfg(test)]
mod tests;
mod tokens;

use std::time::Duration;

use self::consensus::ProposalAttempt;
use self::peers::PeerRecord;
use self::storage::StateWriter;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, SetId, VoterSet};
use crate::catalog::Catalog;
use crate::catalog::CatalogDigest;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::voting::ActiveVoters;
use crate::node::items::base::LowerLayers;
use crate::node::leases::claims::ClaimTerms;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::settlement::Settlement;
use crate::wire::message::Claim;
use crate::wire::message::EntriesAck;
use crate::wire::stored::StoredVoterState;
use crate::wire::voters::{Acceptor, VoterMessage, VoterSource, VoterState, VoterStatus};

/// How often the agreement is looked at while something is under way.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long before it may first grant a lease a restarted sole voter chooses its next set. See
/// `renumber_after_restart`.
const RENUMBER_LEAD_TIME: Duration = Duration::from_millis(500);

/// The state of the agreement in one node.
pub(crate) struct VoterAgreement {
    /// The newest state. `writer` knows which version of it is on the disk.
    state: VoterState,
    writer: StateWriter,
    /// By server name.
    peers: SortedMap<String, PeerRecord>,
    /// The voters that the catalog asks for; none without a set or a valid catalog.
    goal: Option<VoterGoal>,
    /// The catalog and the digest of the config that the goal was computed from.
    goal_inputs: Option<(CatalogDigest, u32)>,
    attempt: ProposalAttempt,
    /// The reports from which this node finds out that the present set is settled.
    settlement: Settlement,
    /// When the last lease ends that this node has granted under an earlier set.
    promises_end: Time,
    /// Until when this node listens for an existing cluster before it founds one (V9).
    listens_until: Time,
    /// Until when this node founds no cluster, because an existing one has answered.
    founding_postponed_until: Time,
    /// Until when this node believes another member's report that its set has a majority (V18).
    majority_reported_until: Time,
    /// The founding of the last cluster that was reported as having to yield to this one.
    last_rival: Option<u64>,
    /// When a restarted server checks whether it is the only voter, in `renumber_after_restart`.
    renumber_at: Option<Time>,
    /// True if the disk id was drawn in this run, and no set has named it yet. Such a disk has
    /// granted nothing, so `switching` may skip the quarantine.
    has_unused_disk: bool,
    /// The status that the other voters got last, and when.
    announced: Option<(VoterStatus, Time)>,
    /// When servers are asked for their status again, and the pause after that.
    poll_at: Time,
    poll_delay: Duration,
    /// When this server stops although the others may need its vote, because it was asked to.
    pub(crate) stop_at: Option<Time>,
    /// When [`Self::check_departures`] is due.
    departures_due: Time,
    /// When the last set of this run that named this server was replaced. A server that is stopping
    /// counts the time for handing over its vote from then.
    own_set_replaced_at: Option<Time>,
    /// True if something has happened since [`Self::advance`].
    pub(crate) is_due: bool,
}

impl VoterAgreement {
    /// Starts from the state on the disk. A damaged state counts as a lost disk.
    pub(crate) fn new(base: &mut LowerLayers, stored: &StoredVoterState) -> Self {
        let (stored, source) = match stored {
            StoredVoterState::Empty => (None, VoterSource::Unfounded),
            StoredVoterState::Listed => (None, VoterSource::Migrating { abandoned: None }),
            StoredVoterState::Written(bytes) => (VoterState::decode(bytes), VoterSource::Unfounded),
        };

        // The new disk id is used only if there is no stored state.
        let disk = DiskId(base.cx.random_number());
        let has_unused_disk = stored.is_none() && source == VoterSource::Unfounded;
        let blank = VoterState { disk, revision: 1, token_ceiling: 0, source, acceptor: Acceptor::default() };
        let state = stored.clone().unwrap_or(blank);

        base.leases.token_counter.restore(state.token_ceiling);
        let listens_until = base.leases.quarantine_end();
        let renumber_at = state.source.set().map(|_| listens_until - RENUMBER_LEAD_TIME);

        // The node fetches the set from `changed_active_voters` at its first input. Until then, the
        // other parts of the node count no voters.
        base.cx.voting = ActiveVoters::new(Some(state.disk), None);
        base.leases.apply_voter_set(&base.cx);

        Self {
            state,
            writer: StateWriter::new(stored),
            peers: SortedMap::new(),
            goal: None,
            goal_inputs: None,
            attempt: ProposalAttempt::new(base.cx.random_number()),
            settlement: Settlement::default(),
            promises_end: Time::ZERO,
            listens_until,
            founding_postponed_until: Time::ZERO,
            majority_reported_until: Time::ZERO,
            last_rival: None,
            renumber_at,
            has_unused_disk,
            announced: None,
            poll_at: Time::ZERO,
            poll_delay: POLL_INTERVAL,
            stop_at: None,
            departures_due: Time::ZERO,
            own_set_replaced_at: None,
            is_due: true,
        }
    }

    /// Does everything that is due.
    pub(crate) fn advance(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        self.is_due = false;
        self.refresh_goal(base, replica);

        self.settle_if_due(base, replica);
        self.renumber_after_restart(base);
        let is_proposing = self.propose(base, replica);
        self.finish_edits(base, replica);
        self.check_departures(base, replica);
        self.announce_status(base, replica);

        if let Some(ceiling) = self.token_ceiling_to_store(base) {
            self.update(|state| state.token_ceiling = ceiling);
        }
        self.writer.write(&self.state, base.cx.now);

        if is_proposing || self.needs_polling(base, replica) {
            base.cx.timers.set_earlier(NodeTimer::Voters, base.cx.now + POLL_INTERVAL);
        }

        // This node's status changes when it may first grant a lease. That needs a timer, because a
        // sole voter gets no message that would wake it.
        let first_grant_at = base.leases.first_grant_at();
        if base.cx.now < first_grant_at {
            base.cx.timers.set_earlier(NodeTimer::Voters, first_grant_at);
        }
    }

    /// Computes the goal again if the catalog or the config has changed, or if there is none yet.
    fn refresh_goal(&mut self, base: &LowerLayers, replica: &ReplicaManager) {
        let inputs = Some((replica.catalog_digest(), base.cx.config_digest()));
        // While many servers join, each join changes the catalog, and to compute the goal takes a
        // pass over all servers. So a large cluster waits until the changes are applied.
        let awaits_config = base.cx.is_large_cluster() && replica.has_debounced_changes();
        let is_outdated = self.goal_inputs != inputs && !awaits_config;
        let is_missing = self.goal.is_none() && self.set().is_some();
        if !is_outdated && !is_missing {
            return;
        }

        self.goal_inputs = inputs;
        let goal = self.set().and_then(|set| replica.voter_goal(set.founding.id));
        let before = std::mem::replace(&mut self.goal, goal);
        self.update_failure_domains(base);
        self.update_unwilling_spares(base, replica);
        self.drop_former_peers(&base.cx.config);

        if before != self.goal {
            self.poll_at = base.cx.now;
            self.poll_delay = POLL_INTERVAL;
        }
    }

    /// Returns whether something other than a proposal is under way, so that the agreement has to
    /// be looked at again soon.
    fn needs_polling(&self, base: &LowerLayers, replica: &ReplicaManager) -> bool {
        self.set().is_some_and(|set| !set.is_settled())
            || replica.has_forced_change()
            || base.cx.now < self.earliest_founding()
            || !self.is_stored()
            || replica.awaits_voters()
            || base.cx.config.my().retired
    }

    pub(crate) const fn set(&self) -> Option<&VoterSet> {
        self.state.source.set()
    }

    /// Returns whether this node's set is on its disk.
    pub(crate) fn is_stored(&self) -> bool {
        self.writer.has_stored(&self.state)
    }

    pub(crate) const fn is_migrating(&self) -> bool {
        matches!(self.state.source, VoterSource::Migrating { .. })
    }

    /// Returns the voters for the other parts of the node, if they have changed.
    pub(crate) fn changed_active_voters(&self, cx: &Ctx) -> Option<ActiveVoters> {
        let is_current = cx.voting.set() == self.set() && cx.voting.disk == Some(self.state.disk);
        (!is_current).then(|| ActiveVoters::new(Some(self.state.disk), self.set().cloned()))
    }

    /// Handles a message of another server, or of this node to itself.
    pub(crate) fn on_message(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: usize,
        message: VoterMessage,
    ) {
        match message {
            VoterMessage::Status { status, want } => self.on_status(base, replica, from, status, want),
            VoterMessage::Set { set, has_quorum } => self.on_set(base, replica, from, set, has_quorum),
            VoterMessage::Prepare(instance, number) => {
                self.on_paxos_request(base, replica, from, instance, |acceptor| acceptor.on_prepare(number));
            }
            VoterMessage::Accept(instance, proposal) => {
                self.on_paxos_request(base, replica, from, instance, |acceptor| acceptor.on_accept(proposal));
            }
            VoterMessage::Vote(instance, disk, vote) => self.on_vote(base, from, instance, disk, vote),
            // A claim asks this voter for leases, and proposes a fencing token for them.
            VoterMessage::Claim(set, disk, token, claim) => {
                if self.may_grant(base, replica, from, set, disk) {
                    self.on_claim(base, from, &claim, token, &ClaimTerms::default());
                }
            }
            VoterMessage::ClaimWithStop(set, disk, token, claim, stop) => {
                if self.may_grant(base, replica, from, set, disk) {
                    let terms = ClaimTerms { stop: Some(stop), ..ClaimTerms::default() };
                    self.on_claim(base, from, &claim, token, &terms);
                }
            }
            VoterMessage::ClaimWithDefinitions(set, disk, token, claim, stop, definitions) => {
                if self.may_grant(base, replica, from, set, disk) {
                    let conflicts = replica.catalog().map(Catalog::file_conflicts);
                    let is_of_other_file =
                        conflicts.is_some_and(|it| it.contains_key(&base.cx.hash_of(from)));
                    self.on_claim(
                        base,
                        from,
                        &claim,
                        token,
                        &ClaimTerms { stop, definitions, is_of_other_file },
                    );
                }
            }
            VoterMessage::DefinitionVote(vote) => base.leases.on_definition_vote(&mut base.cx, from, &vote),
            VoterMessage::StopQuestion(set, disk, question) => {
                if self.may_grant(base, replica, from, set, disk) {
                    let answer = base.leases.answer_stop_question(&base.cx, question);
                    if !answer.items.is_empty() {
                        base.cx.send_to_voter(from, &VoterMessage::StopAnswer(answer));
                    }
                }
            }
            VoterMessage::StopAnswer(answer) => {
                base.leases.on_stop_answer(&mut base.cx, from, &answer);
            }
            VoterMessage::TokenVote(vote) => base.leases.on_token_vote(&mut base.cx, from, &vote),
            // Another cluster has merged with this one, and may have used the tokens below this.
            VoterMessage::MinToken(token) => self.on_min_token(base, replica, token),
            VoterMessage::Yielded(set) => self.on_yielded(replica, &set),
            VoterMessage::Abstention => self.on_abstention(base, replica, from),
            VoterMessage::Stateless => self.on_stateless(base, from),
            VoterMessage::Renew(set, disk, renewal) => {
                if self.may_grant(base, replica, from, set, disk) {
                    base.leases.grant_renewal(&mut base.cx, &mut base.members, from, &renewal);
                }
            }
            VoterMessage::Ack(set, ack) => self.on_catalog_ack(base, replica, from, set, ack),
        }
    }

    fn on_claim(
        &self,
        base: &mut LowerLayers,
        from: usize,
        claim: &Claim,
        token: Option<u64>,
        terms: &ClaimTerms,
    ) {
        // If the claimant has restarted on the same host, it inherits the leases that were promised
        // to its earlier process.
        let succession = self.succession(base, from);
        base.leases.grant(&mut base.cx, &base.members, from, (claim, terms), succession);
        base.leases.vote_on_token(&mut base.cx, from, claim, token);
    }

    /// Returns whether this node answers a claim or renewal of leases that names this set and disk
    /// (V5). It refuses an older set or another founding, but accepts a newer set of its own
    /// founding. If the sets differ, the server with the older set gets the newer one.
    fn may_grant(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        from: usize,
        set: SetId,
        disk: DiskId,
    ) -> bool {
        let own = self.set().map(VoterSet::id).filter(|own| own.founding == set.founding);
        if own.is_some_and(|own| own.number > set.number) {
            self.send_set(base, from);
            return false;
        }
        if own != Some(set) {
            self.send_status(base, replica, from);
        }
        own.is_some() && disk == self.state.disk
    }

    /// Handles a server's acknowledgement of a catalog edit, which names that server's set.
    fn on_catalog_ack(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: usize,
        set: SetId,
        ack: EntriesAck,
    ) {
        // An acknowledgement of a catalog edit counts only if this node's set is not older
        // than the sender's, or this node would count the wrong majority. Otherwise its
        // status makes the sender pass on the newer set.
        let own = base.cx.voting.set().map(VoterSet::id);
        if own.is_some_and(|own| own.founding == set.founding && own.number >= set.number) {
            replica.on_entries_ack(base, from, ack);
            self.is_due |= replica.awaits_voters();
        } else {
            self.send_status(base, replica, from);
        }
    }

    /// Changes the state. A real change gets a new revision, which makes `advance` write it to the
    /// disk.
    fn update(&mut self, change: impl FnOnce(&mut VoterState)) {
        let before = self.state.clone();
        change(&mut self.state);
        if self.state != before {
            self.state.revision += 1;
            self.is_due = true;
        }
    }
}

#[cfg(any(test, feature = "sweeps"))]
impl VoterAgreement {
    /// Asserts what the fields promise.
    pub(crate) fn validate(&self) {
        let accepted = self.state.acceptor.accepted.as_ref();
        assert!(
            accepted.is_none_or(|it| it.number <= self.state.acceptor.promised),
            "to accept is to promise"
        );

        for set in self.set().into_iter().chain(accepted.map(|it| &it.set)) {
            for voters in std::iter::once(&set.voters).chain(&set.former) {
                let names = crate::base::voter_set::names(voters);
                assert!(!voters.is_empty() && names.len() == voters.len(), "each server votes once: {set:?}");
            }
        }

        if let (Some(set), Some(next)) = (self.set(), accepted) {
            assert!(next.set.number > set.number, "an accepted set is the next one: {set:?}, {next:?}");
        }
        if let Some(set) = self.set().filter(|_| self.has_unused_disk) {
            assert!(
                set.all_voters().all(|voter| voter.disk != Some(self.state.disk)),
                "a set names this disk"
            );
        }
    }
}

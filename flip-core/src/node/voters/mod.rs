//! This node's part in the agreement on the *voter set*: the servers that grant leases. Sets are
//! numbered, and the voters of each set choose the next one by Paxos. [`crate::rules::voters`] has
//! the rules that the comments cite as V1 to V19.
//!
//! The node passes messages to `on_message`, and calls `advance` after each input that has set
//! `is_due`. It takes its voters from one of three sources:
//!
//! - `Unfounded`: it has no set yet. It becomes a `Member` when the config's voters (the
//!   *founders*) choose the first set, or when a member shows it a set.
//! - `Member`: it has a set.
//! - `Legacy`: a member runs an older release, so the config lists the voters (rule R9). Once all
//!   members are upgraded, they choose a first set.
//!
//! The files of this module share these terms:
//!
//! - A *founding* is a bootstrap: a first set, and all sets that descend from it.
//! - A *disk* is the random id of a state dir. A *seat* in a set names a server and its disk.
//! - A *promise* is a voter's side of a lease. A voter forgets its promises when it restarts, so it
//!   grants nothing during its *quarantine*, a little more than one lease after its start.
//! - A new set is *settled* when the promises under the former set are over. Until then, a quorum
//!   needs a majority of both sets.
//! - The *goal* is the voters that the *catalog*, the replicated config, asks for.
//! - A *status* is a server's report of its disk, set and goal.
//! - A *token* is the fencing token of a lease. Its high bits are the number of a set.
//!
//! A node uses a set as soon as it learns of it. It votes in Paxos, and reports a set as stored,
//! only from what is on its disk.

mod changes;
mod consensus;
pub(crate) mod departures;
mod foundings;
mod gossip;
mod hints;
mod storage;

use std::collections::BTreeMap;
use std::time::Duration;

use self::consensus::ProposalAttempt;
use self::gossip::PeerRecord;
use self::storage::StateWriter;
use crate::base::time::Time;
use crate::base::voter_set::{ClusterFounding, DiskId, SetId, Voter, VoterSet, is_majority, is_quorum};
use crate::catalog::CatalogDigest;
use crate::config::Config;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::voting::ActiveVoters;
use crate::node::items::base::LowerLayers;
use crate::node::membership::leaving::LeaveState;
use crate::node::replica::ReplicaManager;
use crate::rules::lease::{promise_duration, quarantine_duration};
use crate::rules::voters::goal::VoterGoal;
use crate::rules::voters::settlement::Settlement;
use crate::wire::stored::StoredVoterState;
use crate::wire::voters::{Acceptor, VoterMessage, VoterSource, VoterState, VoterStatus};

/// How often the agreement is looked at while something is under way.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a removed voter stays beyond two leases, so that the others can choose a set without
/// it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long before the end of its quarantine a sole voter chooses its next set. See
/// `outdo_own_snapshot`.
const RENUMBER_LEAD_TIME: Duration = Duration::from_millis(500);

/// The state of the agreement in one node.
pub(crate) struct VoterAgreement {
    /// The newest state. `writer` knows which version of it is on the disk.
    state: VoterState,
    writer: StateWriter,
    /// By server name.
    peers: BTreeMap<String, PeerRecord>,
    /// The voters that the catalog asks for; none without a set or a valid catalog.
    goal: Option<VoterGoal>,
    /// The catalog and the digest of the config that the goal was computed from.
    goal_inputs: Option<(CatalogDigest, u32)>,
    attempt: ProposalAttempt,
    settlement: Settlement,
    /// When this node's last promise under an earlier set ends.
    promises_end: Time,
    /// Until when this node listens for an existing cluster before it founds one (V9).
    listens_until: Time,
    /// Until when this node founds no cluster, because an existing one has answered.
    founding_postponed_until: Time,
    /// Until when an operator's `--force` allows a founding without a quorum (V10).
    forced_until: Time,
    /// Until when this node believes another member's report that its set has a majority (V18).
    majority_reported_until: Time,
    /// The founding of the last cluster that was reported as having to yield to this one.
    last_rival: Option<u64>,
    /// When a restarted server checks whether it is the only voter, in `outdo_own_snapshot`.
    renumber_at: Option<Time>,
    /// True if this server started with a config file that names other voters than before, until
    /// `found_by_force` has acted on that (V10).
    has_edited_file: bool,
    /// True if the disk id was drawn in this run, and no set has named it yet.
    has_unused_disk: bool,
    /// The status that the other voters got last, and when.
    announced: Option<(VoterStatus, Time)>,
    /// When servers are asked for their status again, and the pause after that.
    poll_at: Time,
    poll_delay: Duration,
    /// When this server stops although the others may need its vote, because it was asked to.
    pub(crate) stop_at: Option<Time>,
    /// The earliest time at which a large cluster is searched for members of an older release
    /// again.
    next_release_check: Time,
    /// When [`Self::check_departures`] is due.
    departures_due: Time,
    /// When the last set of this run that named this server was replaced.
    seat_changed_at: Option<Time>,
    /// True if something has happened since [`Self::advance`].
    pub(crate) is_due: bool,
}

impl VoterAgreement {
    /// Starts from the state on the disk. A damaged state counts as a lost disk.
    pub(crate) fn new(base: &mut LowerLayers, replica: &ReplicaManager, stored: &StoredVoterState) -> Self {
        let (stored, source) = match stored {
            StoredVoterState::Empty => (None, VoterSource::Unfounded),
            StoredVoterState::OlderRelease => (None, VoterSource::Legacy { abandoned: None }),
            StoredVoterState::Written(bytes) => (VoterState::decode(bytes), VoterSource::Unfounded),
        };

        let disk = DiskId(base.cx.random_number());
        let has_unused_disk = stored.is_none() && source == VoterSource::Unfounded;
        let blank = VoterState { disk, revision: 1, token_ceiling: 0, source, acceptor: Acceptor::default() };
        let state = stored.clone().unwrap_or(blank);

        base.leases.token_counter.restore(state.token_ceiling);
        let listens_until = base.leases.quarantine_end();
        let renumber_at = state.source.set().map(|_| listens_until - RENUMBER_LEAD_TIME);

        // The first input applies the set. Until then, this node counts no voters.
        base.cx.voting = ActiveVoters::new(Some(state.disk), VoterSource::Unfounded);
        base.cx.pending_voters.clear();
        base.leases.follow_voters(&base.cx);

        Self {
            state,
            writer: StateWriter::new(stored),
            peers: BTreeMap::new(),
            goal: None,
            goal_inputs: None,
            attempt: ProposalAttempt::new(base.cx.random_number()),
            settlement: Settlement::default(),
            promises_end: Time::ZERO,
            listens_until,
            founding_postponed_until: Time::ZERO,
            forced_until: Time::ZERO,
            majority_reported_until: Time::ZERO,
            last_rival: None,
            renumber_at,
            has_edited_file: replica.has_edited_voters(),
            has_unused_disk,
            announced: None,
            poll_at: Time::ZERO,
            poll_delay: POLL_INTERVAL,
            stop_at: None,
            next_release_check: Time::ZERO,
            departures_due: Time::ZERO,
            seat_changed_at: None,
            is_due: true,
        }
    }

    pub(crate) const fn set(&self) -> Option<&VoterSet> {
        self.state.source.set()
    }

    /// Returns whether this node answers the claims of rule R9, which name no set.
    pub(crate) const fn is_legacy(&self) -> bool {
        matches!(self.state.source, VoterSource::Legacy { .. })
    }

    /// Returns the voters for the other parts of the node, if they have changed.
    pub(crate) fn changed_voting(&self, cx: &Ctx) -> Option<ActiveVoters> {
        let is_current = cx.voting.source == self.state.source && cx.voting.disk == Some(self.state.disk);
        (!is_current).then(|| ActiveVoters::new(Some(self.state.disk), self.state.source.clone()))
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
                self.on_request(base, replica, from, instance, |acceptor| acceptor.on_prepare(number));
            }
            VoterMessage::Accept(instance, proposal) => {
                self.on_request(base, replica, from, instance, |acceptor| acceptor.on_accept(proposal));
            }
            VoterMessage::Vote(instance, disk, vote) => self.on_vote(base, from, instance, disk, vote),
            VoterMessage::Claim(set, disk, token, claim) => {
                if self.may_grant(base, replica, from, set, disk) {
                    let succession = self.succession(base, from);
                    base.leases.grant(&mut base.cx, &base.members, from, &claim, succession);
                    base.leases.vote_on_token(&mut base.cx, from, &claim, token);
                }
            }
            VoterMessage::TokenVote(vote) => base.leases.on_token_vote(&mut base.cx, from, &vote),
            VoterMessage::MinToken(token) => self.on_min_token(base, replica, token),
            VoterMessage::Renew(set, disk, renewal) => {
                if self.may_grant(base, replica, from, set, disk) {
                    base.leases.grant_renewal(&mut base.cx, from, &renewal);
                }
            }
            VoterMessage::Ack(set, ack) => {
                // An acknowledgement of a catalog edit counts only if this node's set is not older
                // than the sender's, or this node would count the wrong majority. Otherwise its
                // status makes the sender pass on the newer set.
                let own = base.cx.voting.set().map(VoterSet::id);
                if own.is_some_and(|own| own.founding == set.founding && own.number >= set.number) {
                    replica.on_entries_ack(base, from, ack);
                    self.is_due |= replica.awaits_voters();
                } else {
                    self.send_status(base, replica, from, false);
                }
            }
        }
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
            self.send_status(base, replica, from, false);
        }
        own.is_some() && disk == self.state.disk
    }

    /// Does everything that is due.
    pub(crate) fn advance(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        self.is_due = false;
        self.follow_older_members(base, &replica.adoption.wanted);
        base.cx.voting.is_founding = self.state.acceptor.accepted.is_some();

        self.refresh_goal(base, replica);

        self.settle(base, replica);
        self.found_by_force(base, replica);
        self.outdo_own_snapshot(base);
        let is_proposing = self.propose(base, replica);
        self.finish_edits(base, replica);
        self.check_departures(base, replica);
        self.announce(base, replica);

        if let Some(ceiling) = self.due_ceiling(base) {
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
        let inputs = replica.catalog_digest().map(|catalog| (catalog, base.cx.config_digest()));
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
        self.update_zones(base);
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
            || self.has_edited_file
            || replica.has_forced_change()
            || base.cx.now < self.earliest_founding().max(self.forced_until)
            || !self.writer.has_stored(&self.state)
            || replica.awaits_voters()
            || base.cx.config.my().retired
    }

    /// Returns whether this server was removed, but has to stay, because the others may need its
    /// vote to choose or settle a set without it (V13).
    pub(crate) fn is_handing_over(&self, base: &LowerLayers) -> bool {
        let (Some(set), Some(LeaveState { since, .. })) = (self.set(), &base.members.leaving) else {
            return false;
        };
        let cx = &base.cx;
        let is_involved = set.involves(&cx.config.my().id);
        let was_voter = is_involved || self.seat_changed_at.is_some();
        // The others can do without this server once a majority of them has stored a settled set
        // without it.
        let is_released = set.is_settled()
            && !is_involved
            && is_majority(&set.voters, |name| self.disk_with_same_set(name));

        // Voters that are removed together lose their seats one by one, and each step takes a
        // lease.
        let last_progress = self.seat_changed_at.map_or(*since, |at| at.max(*since));
        let deadline = last_progress + 2 * quarantine_duration(cx.config.lease) + HANDOVER_TIMEOUT;
        was_voter && !is_released && cx.now < self.stop_at.unwrap_or(deadline)
    }

    /// Returns the disk of another server, if its last status shows that it has stored this node's
    /// set.
    fn disk_with_same_set(&self, name: &str) -> Option<DiskId> {
        let status = self.peers.get(name)?.status?;
        let has_stored = status.source == self.state.source.summary() && status.promises_ms.is_some();
        has_stored.then_some(status.disk)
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

    /// Goes on with another set, or without one.
    fn change_source(&mut self, base: &mut LowerLayers, source: VoterSource<VoterSet>) {
        let me = &base.cx.config.my().id;
        if self.set().is_some_and(|set| set.involves(me)) {
            self.seat_changed_at = Some(base.cx.now);
        }

        let is_same_founding =
            self.set().zip(source.set()).is_some_and(|(old, new)| old.founding == new.founding);
        let mut number = source.set().map_or(0, |new| new.number);
        if !is_same_founding && let Some(abandoned) = self.set() {
            // Any token of the abandoned set may be in use, so the tokens of the next founding must
            // begin above that set's number (V10).
            number = number.max(abandoned.number + 1);
        }
        base.leases.token_counter.enter_set(number);

        if !is_same_founding {
            self.leave_founding(base, source.set());
        }

        self.promises_end = base.leases.promises_end();
        self.settlement = Settlement::default();
        self.attempt.reset();
        self.majority_reported_until = Time::ZERO;
        self.goal = None;
        self.goal_inputs = None;
        self.poll_delay = POLL_INTERVAL;

        self.update(|state| {
            state.source = source;
            state.acceptor = Acceptor::default();
        });
    }

    /// Prepares the quarantine and the disk for the set `next` of another founding, or for no set.
    fn leave_founding(&mut self, base: &mut LowerLayers, next: Option<&VoterSet>) {
        // A new disk may skip the quarantine if `next` does not name it: this server then counts
        // only from a later set on, and the change to that set outlasts the promises of the disk
        // that this server had before (V3).
        let is_unnamed =
            next.is_some_and(|set| set.all_voters().all(|voter| voter.disk != Some(self.state.disk)));
        base.leases.skip_quarantine(self.has_unused_disk && is_unnamed);
        self.has_unused_disk = false;

        let is_unrelated =
            self.set().zip(next).is_some_and(|(own, next)| !next.founding.replaces(&own.founding));
        if is_unrelated {
            // This server is about to forget its Paxos votes in the old founding, but may return to
            // that founding later. With a new disk id, it will not count as the voter that cast
            // them.
            self.replace_disk(base);
        }
    }

    /// Draws a new disk id and forgets the Paxos votes, like a server that has lost its disk. This
    /// server then has no seat until a set names the new id.
    fn replace_disk(&mut self, base: &mut LowerLayers) {
        let disk = DiskId(base.cx.random_number());
        self.update(|state| {
            state.disk = disk;
            state.acceptor = Acceptor::default();
        });
    }

    /// Records that the present set is settled.
    fn mark_settled(&mut self) {
        self.update(|state| {
            if let VoterSource::Member(set) = &mut state.source {
                set.former = None;
            }
        });
    }

    /// Settles the present set if its time has come (V6).
    fn settle(&mut self, base: &mut LowerLayers, replica: &mut ReplicaManager) {
        if self.set().is_none_or(|set| set.is_settled() || !set.involves(&base.cx.config.my().id)) {
            return;
        }

        self.count_status(base, replica, base.cx.config.me, &self.status(base, replica));
        self.settlement.mark_fetched(|name, since| replica.fetch_catalog(base, name, since));
        // This node's status is counted a second time, because it says whether this node has
        // fetched the former voters' catalogs, and the line above may have changed that.
        self.count_status(base, replica, base.cx.config.me, &self.status(base, replica));

        if self.set().is_some_and(|set| self.settlement.is_settled(set, base.cx.now)) {
            self.mark_settled();
            self.broadcast_set(base);
        }
    }

    /// Counts a server's status towards the settlement of the present set.
    fn count_status(
        &mut self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        server: usize,
        status: &VoterStatus,
    ) {
        if status.source.set().map(|set| set.id) != self.set().map(VoterSet::id) {
            return;
        }

        let Some(promises_ms) = status.promises_ms else { return };

        let name = &base.cx.config.servers[server].id;
        let now = base.cx.now;
        let promises_end = now + promise_duration(Duration::from_millis(promises_ms.into()));
        self.settlement.on_stored(name, status.disk, promises_end, now);

        if replica.catalog_digest().is_some_and(|own| own.records == status.catalog) {
            // The server's catalog equals this node's, so there is nothing to fetch from it.
            self.settlement.mark_fetched(|reporter, _| reporter == name);
        }

        if status.is_caught_up {
            self.settlement.on_caught_up(name, status.disk);
        }
    }

    /// Falls back to the voters that the config lists (`Legacy`, rule R9) if a member runs an older
    /// release (V17).
    fn follow_older_members(&mut self, base: &mut LowerLayers, wanted: &Config) {
        // A large cluster limits how often this runs: each member that comes up wakes the
        // agreement, and the check below visits all members.
        if base.cx.is_large_cluster() && base.cx.now < self.next_release_check {
            return base.cx.timers.set_earlier(NodeTimer::Voters, self.next_release_check);
        }
        self.next_release_check = base.cx.now + POLL_INTERVAL;

        if !base.cx.others().any(|server| self.predates_agreement(base, server)) {
            return;
        }
        if self.is_legacy() {
            // A founding that has begun would keep this server from consenting under R9.
            self.update(|state| state.acceptor = Acceptor::default());
        } else if self.set().is_none_or(|set| set.is_settled() && base.cx.config.voters == wanted.voters) {
            // The fallback is safe only if the config lists exactly the agreed voters. Otherwise
            // the set stays in use until it has changed to the config's list.
            self.return_to_legacy(base, self.set().map(|set| set.founding));
        }
    }

    fn return_to_legacy(&mut self, base: &mut LowerLayers, abandoned: Option<ClusterFounding>) {
        self.change_source(base, VoterSource::Legacy { abandoned });
    }

    /// Returns the disk of a server that is up and answers.
    fn live_disk(&self, base: &LowerLayers, name: &str) -> Option<DiskId> {
        if name == base.cx.config.my().id {
            return Some(self.state.disk);
        }
        Some(self.live_status(base, name)?.disk)
    }

    /// Returns whether these voters may be able to agree. One that answers, and whose status is
    /// still missing, is presumed to have its disk.
    fn may_have_quorum(&self, base: &LowerLayers, voters: &[Voter]) -> bool {
        is_quorum(voters, |name| {
            self.live_disk(base, name).or_else(|| self.presumed_disk(base, voters, name))
        })
    }

    /// Returns the disk that one of the `voters` is presumed to have, if it is up and answers.
    fn presumed_disk(&self, base: &LowerLayers, voters: &[Voter], name: &str) -> Option<DiskId> {
        let server = base.cx.config.servers.with_id(name)?;
        if !base.members.is_up_and_responsive(server) {
            return None;
        }

        let seat = voters.iter().find(|voter| voter.name == name)?;
        // A founder that was absent has no disk in its seat. Any id will do for it, because it
        // counts only by its name (V8).
        Some(seat.disk.unwrap_or(self.state.disk))
    }

    /// Returns whether the voters of a set may be able to agree, and so may its former voters.
    fn may_have_joint_quorum(&self, base: &LowerLayers, set: &VoterSet) -> bool {
        std::iter::once(&set.voters).chain(&set.former).all(|voters| self.may_have_quorum(base, voters))
    }

    /// Returns the last status of another server that is up and answers.
    fn live_status(&self, base: &LowerLayers, name: &str) -> Option<VoterStatus> {
        let server = base.cx.config.servers.with_id(name)?;
        if !base.members.is_up_and_responsive(server) {
            return None;
        }
        self.peers.get(name)?.status
    }

    /// Returns a server of the config as a voter, with the disk that it has shown last.
    fn as_voter(&self, cx: &Ctx, server: usize) -> Voter {
        let name = cx.config.servers[server].id.clone();
        let disk = if server == cx.config.me { Some(self.state.disk) } else { self.last_known_disk(&name) };
        Voter { name, addr: cx.config.servers[server].addr, disk }
    }

    /// Returns the disk that another server has shown last, or else the one that the set names for
    /// it.
    fn last_known_disk(&self, name: &str) -> Option<DiskId> {
        if let Some((disk, _)) = self.peers.get(name).and_then(|peer| peer.seen) {
            return Some(disk);
        }
        self.set()?.all_voters().find(|voter| voter.name == name)?.disk
    }
}

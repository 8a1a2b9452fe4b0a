//! Spreads the voter set to all servers.
//!
//! 1. Servers send each other their [*status*](super::status): a summary of their set, their disk,
//!    and the revision of the state that is stored there.
//! 2. `on_status` compares the two sets. The server with the newer set sends it whole. The server
//!    with the older set answers with its status, which has the same effect.
//! 3. `on_set` adopts a set that is newer, or whose founding prevails.
//!
//! Statuses also show when a new set is settled, so that the former set is no longer needed.

use super::VoterAgreement;
use crate::base::voter_set::VoterSet;
use crate::interface::Alert;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::split_brain::Side;
use crate::wire::voters::{VoterMessage, VoterSource, VoterStatus};

impl VoterAgreement {
    /// Handles the status of another server. `wants_answer` is true if it asks for this node's.
    pub(super) fn on_status(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        from: usize,
        status: VoterStatus,
        wants_answer: bool,
    ) {
        // The status may allow the agreement a next step, so `advance` has to run again.
        self.is_due = true;
        let peer = self.peers.entry(base.cx.config.servers[from].id.clone()).or_default();
        let known_revision = peer.record_status(status, base.cx.addr_of(from), base.cx.now);
        base.members.note_voter_set(from, status.source.set().map(|set| set.id));
        // The next fencing token of a lease has to be above all that the sender knows.
        base.leases.token_counter.observe(status.highest_token);

        // `seen` is the highest revision of this node's disk that the sender has seen. If the disk
        // has a lower one now, it was restored from a snapshot, and may have forgotten votes. So it
        // gets a new id, with which this server no longer counts as the voter that cast them.
        let is_snapshot = status
            .seen
            .is_some_and(|(disk, revision)| disk == self.state.disk && revision > self.state.revision);
        if is_snapshot {
            self.replace_disk(base);
        }

        let is_behind = self.compare_source(base, from, &status);
        self.count_towards_settlement(base, replica, from, &status);
        if wants_answer || is_behind || status.revision < known_revision {
            // A revision that has gone back gets an answer too, whose `seen` tells the sender that
            // its disk is a snapshot. The answer asks for no status in return, so the exchange
            // ends once neither side is behind.
            self.send_status(base, replica, from);
        }
    }

    /// Compares this node's set with the one in a server's status. It sends its set to a server
    /// that is behind, and follows a server that is `Migrating`. Returns true if this
    /// node is behind: it then sends its status, to get the newer set.
    fn compare_source(&mut self, base: &mut LowerLayers, from: usize, status: &VoterStatus) -> bool {
        match (&self.state.source, status.source) {
            (VoterSource::Unfounded, VoterSource::Migrating { abandoned }) => {
                self.change_source(base, VoterSource::Migrating { abandoned })
            }
            // The other server has given up this founding, or a later one, and has forgotten its
            // votes.
            (VoterSource::Member(own), VoterSource::Migrating { abandoned: Some(abandoned) })
                if abandoned == own.founding || abandoned.replaces(&own.founding) =>
            {
                self.change_source(base, VoterSource::Migrating { abandoned: Some(abandoned) });
            }
            (VoterSource::Member(own), VoterSource::Member(theirs))
                if own.founding.id == theirs.id.founding =>
            {
                if theirs.id.number > own.number {
                    return true;
                }
                if theirs.id.number < own.number || (own.is_settled() && !theirs.is_settled) {
                    self.send_set(base, from);
                } else if theirs.is_settled {
                    self.mark_settled();
                }
            }
            // The other server has no set, or one of another founding. Its `on_set` decides whether
            // it takes this one.
            (VoterSource::Member(_), _) => self.send_set(base, from),
            (VoterSource::Unfounded | VoterSource::Migrating { .. }, theirs) => {
                return theirs.set().is_some();
            }
        }
        false
    }

    pub(crate) fn send_set(&self, base: &mut LowerLayers, to: usize) {
        if let Some(set) = self.set() {
            let message =
                VoterMessage::Set { set: set.clone(), has_quorum: self.has_seen_or_reported_majority(base) };
            base.cx.send_to_voter(to, &message);
        }
    }

    /// Sends a set that this node has chosen or settled to all servers that are up.
    pub(crate) fn broadcast_set(&self, base: &mut LowerLayers) {
        for server in base.members.up_others(&base.cx) {
            self.send_set(base, server);
        }
    }

    /// Adopts another server's set if it is newer, or if its founding prevails.
    pub(super) fn on_set(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: usize,
        set: VoterSet,
        has_quorum: bool,
    ) {
        match &self.state.source {
            // The order of the arms matters: the same set, then the same founding, then another
            // founding that loses, and last one that wins.
            VoterSource::Member(own) if own.id() == set.id() && own.voters == set.voters => {
                if set.is_settled() {
                    self.mark_settled();
                }
            }
            // A copy of a voter has taken part in choosing a second set with this number (X8).
            VoterSource::Member(own) if own.id() == set.id() => {
                let own = Side { set: own, has_majority: self.has_seen_or_reported_majority(base) };
                let theirs = Side { set: &set, has_majority: has_quorum };
                if theirs.outranks(&own) {
                    self.adopt_set(base, replica, base.cx.addr_of(from), theirs);
                } else {
                    self.send_set(base, from);
                }
            }
            VoterSource::Member(own) if own.founding == set.founding => {
                if own.number < set.number {
                    self.change_source(base, VoterSource::Member(set));
                }
            }
            VoterSource::Member(own)
                if own.founding.prevails_over(
                    self.has_seen_or_reported_majority(base),
                    &set.founding,
                    has_quorum,
                ) =>
            {
                // Foundings with different roots are unrelated clusters.
                let is_split_brain = has_quorum && own.founding.root != set.founding.root;
                if is_split_brain && self.note_rival(&set) {
                    base.cx.emit(Alert::SplitBrain { other: base.cx.addr_of(from), prevails: true });
                }
                self.send_set(base, from);
            }
            VoterSource::Member(_) => {
                let addr = base.cx.addr_of(from);
                self.adopt_set(base, replica, addr, Side { set: &set, has_majority: has_quorum });
            }
            // This node has given that founding up. Its status makes the sender do the same.
            VoterSource::Migrating { abandoned: Some(abandoned) }
                if *abandoned == set.founding || abandoned.replaces(&set.founding) =>
            {
                self.send_status(base, replica, from);
            }
            VoterSource::Migrating { .. } => self.change_source(base, VoterSource::Member(set)),
            VoterSource::Unfounded => {
                Self::rejoin_if_set_is_foreign(base, replica, &set);
                self.change_source(base, VoterSource::Member(set));
            }
        }
    }
}

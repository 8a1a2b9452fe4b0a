//! Switches this node to another voter set, or to none. Every change of the set goes through
//! `change_source`, whether this node has chosen the set or learned of it.
//!
//! - A *founding* is a bootstrap of the cluster: a first set, and all sets that descend from it.
//! - A *disk* is the random id of a server's state dir. A voter counts only with the disk that its
//!   set names, so a new disk id makes this server a new voter.
//! - A *promise* is a voter's side of a lease. After a start, a voter has forgotten its promises,
//!   so it grants nothing during its *quarantine*.
//! - The fencing *tokens* of leases begin with the number of their set.
//!
//! Numbers such as V10 are the rules in `rules::voters`.

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::node::items::base::LowerLayers;
use crate::rules::voters::settlement::Settlement;
use crate::wire::voters::{Acceptor, VoterSource};

impl VoterAgreement {
    /// Goes on with another set, or without one.
    pub(super) fn change_source(&mut self, base: &mut LowerLayers, source: VoterSource<VoterSet>) {
        let me = &base.cx.config.my().id;
        if self.set().is_some_and(|set| set.involves(me)) {
            self.own_set_replaced_at = Some(base.cx.now);
        }

        let is_same_founding =
            self.set().zip(source.set()).is_some_and(|(old, new)| old.founding == new.founding);
        let mut number = source.set().map_or(0, |new| new.number);
        if !is_same_founding && let Some(abandoned) = self.set() {
            // Any token of the abandoned set may be in use, so the tokens of the next founding must
            // begin above that set's number (V10).
            number = number.max(abandoned.number + 1);
        }
        base.leases.token_counter.observe_set(number);

        if !is_same_founding {
            self.prepare_for_other_founding(base, source.set());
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
    fn prepare_for_other_founding(&mut self, base: &mut LowerLayers, next: Option<&VoterSet>) {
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
    pub(super) fn replace_disk(&mut self, base: &mut LowerLayers) {
        let disk = DiskId(base.cx.random_number());
        self.update(|state| {
            state.disk = disk;
            state.acceptor = Acceptor::default();
        });
    }
}

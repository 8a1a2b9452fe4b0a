//! Switches this node to another voter set, or to none. Every change of the set goes through
//! `change_source`, whether this node has chosen the set or learned of it.
//!
//! A new disk id makes this server a new voter. The fencing tokens of leases begin with the number
//! of their set. Numbers such as V10 are the rules in `rules::voters`.

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::time::Time;
use crate::base::voter_set::{DiskId, VoterSet};
use crate::node::items::base::LowerLayers;
use crate::rules::voters::settlement::Settlement;
use crate::wire::voters::{Acceptor, VoterSource};

impl VoterAgreement {
    /// Changes where this node takes its voters from.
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

        // The old set is needed until the promises under it have ended, and only then is the new
        // set settled. `settlement` collects the voters' reports that show this, anew for each set.
        self.promises_end = base.leases.promises_end();
        self.settlement = Settlement::default();
        // The rest belongs to the old set too: the Paxos attempt to choose its successor, another
        // member's report of its majority, and the voters at which its changes aimed (`goal`).
        // Polling for the status of other servers starts again with the shortest pause.
        self.attempt.reset();
        self.majority_reported_until = Time::ZERO;
        self.goal = None;
        self.goal_inputs = None;
        self.poll_delay = POLL_INTERVAL;

        self.update(|state| {
            state.source = source;
            // `acceptor` has this server's Paxos votes on the successor of the old set.
            state.acceptor = Acceptor::default();
        });
    }

    /// Prepares the quarantine and the disk for the set `next` of another founding, or for no set.
    fn prepare_for_other_founding(&mut self, base: &mut LowerLayers, next: Option<&VoterSet>) {
        // A server with a new disk may have made promises with an earlier disk, which is why it
        // needs the quarantine too. It may skip the quarantine if `next` does not name the new
        // disk. Its grants then count only once a later set names that disk, and the change to that
        // set takes longer than the old promises last (V3).
        let is_unnamed =
            next.is_some_and(|set| set.all_voters().all(|voter| voter.disk != Some(self.state.disk)));
        base.leases.skip_quarantine(self.has_unused_disk && is_unnamed);
        self.has_unused_disk = false;

        // A founding *replaces* an earlier one if it was made in its place, as after a lost quorum.
        // Any other founding counts as unrelated here.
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
    /// server then counts as no voter until a set names the new id.
    pub(super) fn replace_disk(&mut self, base: &mut LowerLayers) {
        let disk = DiskId(base.cx.random_number());
        self.update(|state| {
            state.disk = disk;
            state.acceptor = Acceptor::default();
        });
    }
}

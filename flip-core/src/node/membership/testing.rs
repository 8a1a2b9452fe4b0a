//! Access to private state of the membership, for the simulator and tests.

use crate::base::time::Time;
use crate::node::membership::Membership;
use crate::node::membership::records::VerdictBroadcast;
use crate::rules::ballot::BallotBox;

impl Membership {
    /// Returns the state that datagrams and verdicts change, for the simulator's fingerprint.
    pub(crate) fn last_heard_and_broadcasts(&self) -> Vec<(usize, Option<Time>, &Option<VerdictBroadcast>)> {
        self.records
            .iter()
            .map(|(server, record)| (server, record.last_heard, &record.verdict_broadcast))
            .collect()
    }

    pub(crate) const fn ballots(&self) -> &BallotBox {
        &self.ballots
    }
}

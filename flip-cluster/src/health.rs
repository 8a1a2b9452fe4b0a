//! The health of this member.

/// The state of this member at one moment, from [`Cluster::health`](crate::Cluster::health).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The answer for a readiness probe. It is true if this member has a quorum, is not leaving,
    /// and has proved itself:
    ///
    /// - It has declared its systems. flip expects a further one for 2 s, or for 10 s if other
    ///   members run a system that this one neither runs nor observes.
    /// - It has served its share of each for 2 s. Once a rolling update is under way, one item is
    ///   enough, because it gets its share from the next member that leaves.
    /// - It fails no item, except those that fail on another member too.
    ///
    /// Later failures end that only if it serves no item at all, while another member serves one
    /// that it has failed.
    ///
    /// Do not use it for a liveness probe: a restart does not bring a quorum back.
    pub is_ready: bool,
    /// True if a majority of the voters answers.
    pub has_quorum: bool,
    /// How many members vote.
    pub voters: usize,
    /// How many of those answer.
    pub voters_up: usize,
    /// How many handlers of this process are [warming up](crate::SystemBuilder::warm_up).
    pub starting: usize,
    /// How many items this member has given up for now, because their handlers kept failing.
    pub failing: usize,
}

impl Health {
    /// The health of a process that is not in the cluster.
    pub(crate) const OUTSIDE: Self =
        Self { is_ready: false, has_quorum: false, voters: 0, voters_up: 0, starting: 0, failing: 0 };
}

//! The *stage* of a member of the library: how far it has proved itself, and its part in a rolling
//! update. Each member decides its own (`node::items::fitness::rollout`). Placement and the
//! balancer read it.

/// A member's *predecessors* are those that were established when it came.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MemberStage {
    /// It has not yet served an item for long enough, or fails one that another member can serve.
    Probation,
    /// It has proved itself during a rolling update, and expects the items of a predecessor.
    AwaitingHandover,
    /// It has proved itself, and all its predecessors still run.
    Newcomer,
    /// Some of its predecessors have stopped, and others still run: a rolling update is under way.
    Replacement,
    /// Any other server, also a daemon.
    #[default]
    Established,
}

impl MemberStage {
    /// Returns whether the member has proved itself, and will outlast a rolling update.
    pub(crate) const fn is_successor(self) -> bool {
        matches!(self, Self::AwaitingHandover | Self::Newcomer | Self::Replacement)
    }
}

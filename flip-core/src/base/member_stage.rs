//! The *stage* of a member of the library: how far it has proved itself, and its part in a rolling
//! update. Each member decides its own (`node::items::rollout`). Placement and the balancer read
//! it.
//!
//! A stage travels as a *marker*, like the kind of a fault: an id that no item has, among those for
//! which the member is unfit.

use crate::base::id::ItemId;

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
    /// Any other server, also a daemon or a member of an older release.
    #[default]
    Established,
}

impl MemberStage {
    /// The ids are part of the wire format.
    const MARKERS: [(Self, ItemId); 4] = [
        (Self::Probation, ItemId(0x666c_6970_7374_6701)),
        (Self::AwaitingHandover, ItemId(0x666c_6970_7374_6702)),
        (Self::Newcomer, ItemId(0x666c_6970_7374_6703)),
        (Self::Replacement, ItemId(0x666c_6970_7374_6704)),
    ];

    pub(crate) fn marker(self) -> Option<ItemId> {
        Self::MARKERS.iter().find(|(stage, _)| *stage == self).map(|(_, marker)| *marker)
    }

    /// Returns the stage of a server that is unfit for the ids which `is_unfit_for` accepts.
    pub(crate) fn from_markers(is_unfit_for: impl Fn(&ItemId) -> bool) -> Self {
        let found = Self::MARKERS.iter().find(|(_, marker)| is_unfit_for(marker));
        found.map_or(Self::Established, |(stage, _)| *stage)
    }

    pub(crate) fn is_marker(id: ItemId) -> bool {
        Self::MARKERS.iter().any(|(_, marker)| *marker == id)
    }

    /// Returns whether the member has proved itself, and will outlast a rolling update.
    pub(crate) const fn is_successor(self) -> bool {
        matches!(self, Self::AwaitingHandover | Self::Newcomer | Self::Replacement)
    }
}

//! The origin of a request to change the catalog.

/// The origin of a change of the catalog, which gets the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requester {
    /// A command of the driver, with its id.
    Command(u64),
    /// A server that joins, with the number of its attempt.
    Join(u64),
    /// The merge of this server's config file at its start.
    StartupMerge,
    /// The removal of absent members by `forget_after`. Its answer is logged.
    Forget,
    /// Any other edit that this node makes for itself. Nobody waits for its answer.
    Nobody,
}

impl Requester {
    /// Returns whether the change comes from an operator, a program or a file.
    pub(super) const fn is_external(self) -> bool {
        matches!(self, Self::Command(_) | Self::StartupMerge)
    }

    pub(super) const fn is_join(self) -> bool {
        matches!(self, Self::Join(_))
    }
}

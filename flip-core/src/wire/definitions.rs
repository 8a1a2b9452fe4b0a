//! The parts of a [`VoterMessage`](super::voters::VoterMessage) by which the voters decide what may
//! run: the definitions of a claim (rule R16), and the question whether a stop has ended (R18).

use bincode::{Decode, Encode};

/// The terms of a claim for one item's definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DefinitionTerms {
    pub(crate) hash: u64,
    /// Counts the definitions that this claim has named before.
    pub(crate) revision: u32,
    pub(crate) stage: DefinitionStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum DefinitionStage {
    /// The claimant has no lease.
    Wanted,
    /// It has the lease, and runs only what this definition shares with the one before.
    Kept,
    /// It has the lease, and may run all of this definition.
    Held,
}

/// Follows the grant of claims whose definition has changed.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DefinitionVote {
    /// These two are repeated from the claim.
    pub(crate) session: u64,
    pub(crate) sent: u64,
    pub(crate) items: Vec<Clearance>,
}

/// A voter's answer whether all of a definition may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Clearance {
    pub(crate) item: u64,
    /// The counter of the claim, and the revision of its definition.
    pub(crate) counter: u32,
    pub(crate) revision: u32,
    pub(crate) is_cleared: bool,
}

/// Items that an operator has stopped. The answer has those that the voter has promised to nobody,
/// and will promise to nobody.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct StoppedItems {
    /// When the question was sent, in nanoseconds of the asker's clock.
    pub(crate) sent: u64,
    pub(crate) items: Vec<u64>,
}

//! Planted bugs, which the simulator must find. A simulator that does not notice one of these would
//! not notice a real one either.
//!
//! The code of the node does not contain them. `tests/sim/planted.patch` puts them into a copy of
//! it, and `scripts/dev/sim --planted` runs that copy. Only bugs of the simulated world are in the
//! normal code, next to what they break.

use std::cell::Cell;

/// True in the copy that has the bugs of the patch.
pub const IN_NODE: bool = false;

/// Defines the bugs, each with what is wrong in code that has it.
macro_rules! bugs {
    ($(#[$attribute:meta])* $list:ident; $($name:ident: $what:literal,)*) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $list {
            $(#[doc = $what] $name,)*
        }

        impl $list {
            /// All of them, in the order of their table.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns what is wrong with code that has this bug.
            #[must_use]
            pub const fn what(self) -> &'static str {
                match self {
                    $(Self::$name => $what,)*
                }
            }
        }
    };
}

bugs! {
    /// The bugs.
    Bug;
    Canary: "every run fails: a silent simulator is noticed",
    QuorumOffByOne: "a verdict needs one ballot less than the quorum",
    ContactOffByOne: "a quorum counts as seen with one voter less",
    HearsayIsABallot: "a suspicion from another server counts as an own ballot",
    BallotsNeverExpire: "a ballot counts for ever",
    VerdictForWrongGeneration: "ballots about an earlier generation end the present one",
    NoAbstain: "a voter without contact votes anyway",
    NoStallCheck: "a voter that was stopped takes its own absence for silence",
    VerdictWithoutRebirth: "a server that was declared down continues as the same generation",
    VerdictNotBelieved: "the verdicts of others are not believed",
    ReplayWindowOff: "a datagram that was seen before counts again",
    SealUnchecked: "a datagram is opened without a check of its seal",
    PlacementIgnoresDead: "items stay placed on servers that are down",
    PlacementIgnoresEligibility: "items are placed where their hooks fail",
    HandoverReleasesFirst: "a holder releases an item before its successor has confirmed",
    NoReannounce: "the winner of a heal does not announce again",
    NoDriftRepair: "an address that somebody deleted stays away",
    LeftoverForgotten: "addresses that an earlier generation left in the kernel are ignored",
    HooksOverlap: "a hook is started while one of the same item runs",
    HooksUnlimited: "hooks of one system do not wait for each other",
    DownHookSkipped: "an item is released without its down hook",
    TakesWithoutQuorum: "items are taken without a quorum in sight",
    StaleFactsCount: "facts of an earlier generation count for the present one",
    NoGreeting: "servers that are not up are never greeted",
    UnseenForgotten: "after a stall, a server that never started is forgotten if another server had opened its case",
    OutsiderHolds: "a server that was removed while it was away holds items when it is back",
    DigestIgnored: "differences between views are seen and not repaired",
    LossIgnored: "the window of a case does not grow with the loss",
    GenerationReused: "a start may have the generation of an earlier one",
    SwimGateOpen: "a single accuser of the gossip layer removes a server",
    BallotCountsTwice: "every ballot counts twice",
    QuorumOfTheLiving: "the quorum is counted on the servers that are up",
    OldVoiceCounts: "a message from a generation that is over counts",
    NoFailback: "a server that should release an item never does",
    NoRetry: "a hook that failed is never tried again",
    StaleBallotsCount: "ballots that waited while a node was stopped count",
    GrantsWhatIsPromised: "a voter promises an item that it has promised to another server (1)",
    DeadlineFromReceipt: "a lease counts from the arrival of its grant, not from the request (2, R3)",
    NoQuarantine: "a voter that has just started promises at once (3, R4)",
    NoDriftMargin: "a voter keeps its promise no longer than the holder counts (4)",
    HostItemTaken: "an item is taken though a host has it by itself",
    KernelLatenessIgnored: "the kernel is assumed to be on time (5, R5)",
    PermanentAddress: "the address has no lifetime (6)",
    NoCheckAfterRefresh: "nothing is checked after a refresh (7, R6)",
    LeaseQuorumOffByOne: "a lease needs one grant less than a quorum (8)",
    GrantCountsTwice: "every grant counts twice (9)",
    ReleasesBeforeItIsGone: "the release is stated before the address is gone (10, R8)",
    StaleReleaseAccepted: "a release of an older claim ends the present one (11)",
    MonotonicClock: "the clock stops while the machine sleeps (12)",
    NoDeadlineCheck: "queued work comes before a check of the deadlines (13)",
    EpochReused: "the claims of a new process have the numbers of old ones (14, R1)",
    LatestUnchecked: "nothing is done about a lifetime that comes too late (15, R6 b)",
    NoSuspendCheck: "a machine that slept keeps its items (16, R7)",
    FallAcrossSuccess: "a success does not reset the count of failures of a health check",
    StaleCheckCounts: "the result of an abandoned run of a check counts for the next one",
    UnhealthyHolds: "items are taken and held where their health checks fail",
    RetiredForgotten: "items that leave the config are forgotten where they are held",
    UntouchedRedefined: "items that a change of the config does not touch are released and taken again",
    StaleCatalogApplied: "of two edits of one entry, the last to arrive counts, whatever its stamp",
    AcknowledgedBeforeDisk: "entries of others are acknowledged before they are on the own disk",
    AcknowledgedByMinority: "an edit is acknowledged when one voter less than a majority has it",
    TombstoneForgottenEarly: "a removed entry is forgotten before all servers know of the removal",
    LostDiskStampsCount: "a server that lost its catalog edits before it has heard the others'",
    OneVoucherIsEnough: "a server that lost its catalog acknowledges again after it has heard one other",
    PullIgnored: "differences between catalogs are seen and not fetched",
    CatalogNotAdopted: "a stored config is not run",
    TornAppendKept: "after a write that failed, the next one is appended to its remains",
    FailedWriteCounts: "entries that the disk did not take count anyway",
    PushNumbersReused: "a new generation numbers its pushes like the one before",
    LaterLifeUntold: "a server that starts as an older generation than the one that left is not told",
    LongerLeaseAtOnce: "grants for a short lease count for the long one of a new config",
    ShortenedLeaseForgotten: "a voter that has just started outwaits the lease of its config, not its longest promise",
    WireIgnored: "an address is taken over though its holder still answers on the wire (K6)",
    TakenFromOtherConfig: "an item is taken from a live server that runs another config",
    RivalsStay: "of two servers that took the same item by different configs, none releases it",
    LeftOutForever: "no server takes an item that belongs to servers without it in their config",
    LeftToEachOther: "two holders of an item, each of which leaves it to the other by its config, both release it",
    UncleanIgnored: "an item is taken though another server may still have it, unclean (R10)",
    ReceiverNotBound: "a datagram that was sealed for one server opens at all others",
    CopyTakenForDaemon: "every datagram from a foreign address is taken for a second daemon, without proof",
    MovesLate: "the items of a dead server stay without a holder for some seconds",
    ForceAsksTheSilent: "what an operator does by force waits for the servers that are silent",
    DeadVoterUnnamed: "the way to go on without dead voters leaves one of them out",
    UnheardUnnamed: "voters that were not heard since the start are not among the dead ones",
    CompletenessForgotten: "a disk that counts again looks lost after the next restart",
    ForeignDice: "the outputs of a node depend on the seed of a hash map",
}

#[cfg(feature = "sweeps")]
bugs! {
    /// The bugs in the agreement on the voters, which only clusters whose members change can show.
    #[non_exhaustive]
    ChurnBug;
    PromiseIgnored: "an acceptor accepts a proposal below the one that it has promised (V2)",
    AcceptedSetIgnored: "a proposer proposes its own set although another one was accepted (V2)",
    VoteBeforeWrite: "an acceptor answers before its state is on the disk (V2)",
    NewDiskCounts: "a server without its disk counts as the voter of its name (V3)",
    NewSetAlone: "a lease needs no majority of the former voters (V4)",
    OldClaimsGranted: "a voter grants claims that name an older set (V5)",
    SettledWithoutWait: "a set is settled before the promises of the former voters have ended (V6)",
    SettledWithoutCatalogs: "a set is settled before its voters have the former voters' catalogs (V6)",
    DeadlineNotKept: "a holder counts only its grants from the new voters, at once (V7)",
    MajorityOfDisksOnly: "the answers of all names are no quorum, so a pair cannot replace a disk (V8)",
    FoundsAlone: "a founder chooses the first set without a majority of the founders (V9)",
    TokenWithoutVotes: "a lease begins before a quorum has accepted its token as the highest (V11)",
    TokenWithoutSetNumber: "a token is a counter alone (V11)",
    CeilingNotRestored: "a restarted voter forgets the tokens that it has accepted (V11)",
    VoterLeavesAtOnce: "a removed voter stops before the others have a set without it (V13)",
    DownHookLies: "a `down` hook succeeds, and leaves its item running: each mode sees a second holder",
}

thread_local! {
    #[cfg(feature = "sweeps")]
    static PLANTED_IN_CHURN: Cell<Option<ChurnBug>> = const { Cell::new(None) };
    static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Returns whether this bug is planted in this thread.
#[must_use]
pub fn is_planted(bug: Bug) -> bool {
    PLANTED.get() == Some(bug)
}

/// Plants a bug in this thread, or removes the one that is there.
pub fn plant(bug: Option<Bug>) {
    PLANTED.set(bug);
}

#[cfg(feature = "sweeps")]
impl ChurnBug {
    /// Returns whether this bug is planted in this thread.
    #[must_use]
    pub fn is_planted(self) -> bool {
        PLANTED_IN_CHURN.get() == Some(self)
    }

    /// Runs `run` with this bug planted.
    pub fn with<T>(self, run: impl FnOnce() -> T) -> T {
        PLANTED_IN_CHURN.set(Some(self));
        let result = run();
        PLANTED_IN_CHURN.set(None);
        result
    }
}

/// True if the bug of this name is planted.
macro_rules! planted {
    ($name:ident) => {
        $crate::sim::planted::is_planted($crate::sim::planted::Bug::$name)
    };
}
pub(crate) use planted;

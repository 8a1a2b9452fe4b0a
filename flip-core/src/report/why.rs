//! The reasons why an item is where it is, as `flip why` shows them. Serialisable.
//!
//! This is one node's view, step by step: the item's home, each server as a place for it, the
//! choice of placement, the reasons for a delay, and the last moves.
//!
//! This file has only the types; `node::explain` fills them in.

use serde::{Deserialize, Serialize};

use crate::base::event::ItemState;
use crate::report::status::{CheckStatus, FailureStatus, HolderStatus};

/// Why an item is where it is. Ages are in milliseconds; `…_in_ms` and `for_ms` are times still to
/// come.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Why))]
pub struct ItemExplanation {
    /// Id of the answering server.
    pub node: String,
    /// The system's name.
    pub system: String,
    /// The item's name.
    pub item: String,
    /// Its behaviour without a quorum: `keep`, `take` or `drop`.
    pub isolated: String,
    /// True if every server that may have it holds it.
    pub replicated: bool,
    /// The servers that hold it, take it or release it.
    pub holders: Vec<HolderStatus>,
    /// Its server when all are up; none if it is replicated, or if no server takes part in its
    /// system.
    pub home: Option<HomeExplanation>,
    /// The server where it stays away from home; none if it goes home as soon as it may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stay: Option<StayExplanation>,
    /// Every server in listed order, with the reasons against it.
    pub servers: Vec<CandidateServer>,
    /// True if flip only reports what it would do with it (`trial`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trial: bool,
    /// Ids of the servers on which placement puts it.
    pub wanted: Vec<String>,
    /// The reason for that choice.
    pub because: PlacementReason,
    /// Everything it waits for; empty when it is where it belongs.
    pub waits: Vec<WaitReason>,
    /// The lease, for an item with `"isolated": "drop"`.
    pub lease: Option<LeaseExplanation>,
    /// Open cases about servers that matter for it, with their ballots.
    pub cases: Vec<CaseExplanation>,
    /// Its last moves, oldest first, as far as this server remembers.
    pub moves: Vec<MoveSummary>,
    /// Its health checks on the answering server.
    pub checks: Vec<CheckStatus>,
    /// The last failure of its hooks on the answering server.
    pub failure: Option<FailureStatus>,
}

/// The server on which an item stays instead of its home, and when it fails back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Stay))]
pub struct StayExplanation {
    /// Id of the server.
    pub server: String,
    /// `failback` as in the config: `"never"`, `"manual"` or a time in milliseconds.
    pub failback: String,
    /// Time until it fails back, ms. Only the server that holds it knows this, and only while the
    /// home may have it.
    pub home_in_ms: Option<u64>,
}

/// The home of an item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Home))]
pub struct HomeExplanation {
    /// Id of the server.
    pub server: String,
    /// True if the config names it (`prefer`).
    pub preferred: bool,
    /// True if the item was moved there, or was there when servers or items were added or removed.
    #[serde(default)]
    pub kept: bool,
    /// The item's place in the list of its system, from 1.
    pub place: usize,
    /// The servers to which items are assigned round-robin: by priority, then as listed.
    pub dealt_over: Vec<String>,
}

/// One server as a place for the item.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Candidate))]
pub struct CandidateServer {
    /// Its id.
    pub server: String,
    /// True if it may have the item now.
    pub eligible: bool,
    /// Reasons against it. It may be eligible anyway, if no server is in better health.
    pub against: Vec<PlacementObstacle>,
    /// Number of items of the system that placement puts there.
    pub items: usize,
}

/// A reason against a server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Obstacle))]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum PlacementObstacle {
    /// It takes no part in the item's system, or is an arbiter.
    NotInSystem,
    /// The config does not let it hold the item (`servers`).
    NotListed,
    /// It holds an item that must not share a server with this one (`apart`).
    Apart {
        /// Name of that item.
        from: String,
    },
    /// A quorum agreed that it is down.
    Down {
        /// Time since then, ms.
        since_ms: u64,
        /// Ids of the servers that agreed on it.
        voters: Vec<String>,
    },
    /// It was shut down gracefully.
    Left {
        /// Time since then, ms.
        since_ms: u64,
    },
    /// It does not answer, and the answering server sees no quorum.
    OutOfReach,
    /// An operator drained it.
    Drained,
    /// It reports that it is not fit for items.
    Inactive {
        /// Names of the reasons.
        reasons: Vec<String>,
    },
    /// It is shutting down.
    Leaving,
    /// It is in hold-down, because it was down recently.
    Immature {
        /// Time until it gets items again, ms.
        for_ms: u64,
    },
    /// Health checks of the item fail there, or its link is gone.
    Unhealthy {
        /// The checks with their errors; known only for the answering server.
        checks: Vec<FailedCheck>,
        /// The problem of its link; known only for the answering server.
        trouble: Option<String>,
    },
    /// Too few health checks have completed there, or its link has not been back for long enough.
    Unproven {
        /// Time until it counts as healthy, ms, if known.
        returns_in_ms: Option<u64>,
    },
    /// The item's program under `notify` is still preparing that server, or its checks have not
    /// completed.
    Preparing {
        /// Time until the program times out, ms; known only for the answering server.
        for_ms: Option<u64>,
    },
    /// Its hooks failed too often there.
    HooksFailing {
        /// The last error; known only for the answering server.
        error: Option<String>,
    },
    /// The item may still be on a server that should have released it, so no other server takes it.
    Unclean {
        /// Id of that server.
        on: String,
    },
    /// The address is set up on a host outside of flip, so no server takes it.
    HostHas {
        /// Id of that server.
        on: String,
    },
}

/// A health check that fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct FailedCheck {
    /// Its kind and target.
    pub check: String,
    /// Its error.
    pub error: Option<String>,
}

/// The reason for a choice of placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Because))]
#[serde(rename_all = "snake_case")]
pub enum PlacementReason {
    /// Its home may have it.
    Home,
    /// Its home may not have it; of the servers that may, this one has the fewest items.
    Fewest,
    /// Every server that may have it holds it.
    Replicated,
    /// No server may have it.
    Nobody,
    /// There is no quorum, and the item goes to a reachable server (`"isolated": "take"`).
    InReach,
}

/// Something that an item waits for.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Wait))]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum WaitReason {
    /// The answering server sees no quorum: it takes nothing.
    NoQuorum {
        /// Number of voters that it reaches.
        live: usize,
        /// Number that is needed.
        quorum: usize,
    },
    /// More servers may be down: placement waits a moment, to move everything once.
    Settling,
    /// No server may have it.
    NobodyMay,
    /// The address is set up on a host outside of flip, which leaves it alone.
    HostHas {
        /// Id of the server.
        on: String,
    },
    /// The item may still be there; an operator has to make sure that it is not.
    Unclean {
        /// Id of the server.
        on: String,
    },
    /// The server does not answer, and no quorum has agreed yet that it is down.
    Case {
        /// Id of the server.
        server: String,
        /// Number of votes that it is down.
        ballots: usize,
        /// Number that is needed.
        quorum: usize,
        /// Ids of the servers that still reach it: only its path to the answering server is broken.
        #[serde(default)]
        heard_by: Vec<String>,
    },
    /// A server is to take it and does not hold it yet.
    NotYet {
        /// Id of the server.
        server: String,
        /// Its state there, as that server reports it.
        state: ItemState,
    },
    /// A hook runs on the answering server.
    HookRuns {
        /// The hook: `alive`, `down` or `announce`.
        action: String,
        /// Its age, ms.
        since_ms: u64,
    },
    /// A hook failed on the answering server.
    Retry {
        /// Its error.
        error: String,
        /// Time until the next try, ms.
        in_ms: u64,
    },
    /// The system runs as many hooks at once as `parallel` allows.
    Parallel {
        /// Number of hooks that run.
        running: usize,
        /// Number of hooks that may run.
        limit: usize,
    },
    /// A planned move is about to begin: first the current holder has to answer a ping.
    AsksHolder {
        /// Id of the holder.
        holder: String,
    },
    /// The holder's check or link fails. Before the answering server takes over, it makes sure that
    /// it does not have the same fault.
    Rechecking {
        /// Id of the holder.
        holder: String,
    },
    /// Its system is to replace another one, which some server still serves.
    ReplacedSystem,
    /// The present holder runs a different config and may keep the item, so it is not taken over.
    OtherConfig {
        /// Id of the holder.
        holder: String,
    },
    /// The facts of a live server are missing: it may still hold the item, and its latest item list
    /// has not arrived.
    WordMissing {
        /// Id of that server.
        server: String,
    },
    /// UDP or TCP does not pass between the answering server and another server.
    PathBlocked {
        /// The problem and its remedy.
        what: String,
    },
    /// Another host still answers ARP or NDP probes for the address (`arp_witness`).
    StillAnswered {
        /// Id of the server; none if no known server has that MAC address.
        by: Option<String>,
        /// Its MAC address.
        mac: String,
        /// Time since then, ms.
        since_ms: u64,
        /// Time until the address is taken over anyway, ms.
        taken_in_ms: u64,
    },
    /// The lease is not granted by enough voters.
    Lease {
        /// Number of voters that granted it.
        granted: usize,
        /// Number that is needed.
        needed: usize,
    },
    /// The holder keeps it until its successor holds it.
    Handover {
        /// Id of the holder.
        from: String,
        /// Ids of the successors.
        to: Vec<String>,
    },
    /// The holder has to release it first, because only one server may hold it.
    Releasing {
        /// Id of the holder.
        from: String,
    },
    /// The holder keeps it until others can get its lease: the voters have changed, and grant no
    /// new leases yet.
    VotersChanged {
        /// Id of the holder.
        from: String,
        /// Time until it may be released, ms.
        in_ms: u64,
    },
    /// Its successor holds it, and the former holder releases it once the move has been announced.
    Lingers {
        /// Id of the former holder.
        from: String,
        /// Ids of the successors.
        to: Vec<String>,
    },
    /// The item fails back, once its `notify` program has finished on that server.
    Notify {
        /// Id of the server.
        server: String,
    },
    /// An edit may have given it a resource of another item, which has to stop first.
    FormerDefinition {
        /// That item.
        item: String,
        /// The server on which that item may still run.
        on: String,
    },
    /// One of its resources runs outside of flip, so flip starts no further copy.
    RunsOutside {
        /// That resource.
        resource: String,
        /// The server on which it runs.
        on: String,
    },
    /// A server has not said yet whether a new resource runs there.
    ResourceProbe {
        /// That server.
        on: String,
    },
    /// An edit has changed it, and the voters have not yet allowed its new definition to start.
    Clearance,
    /// An operator has stopped or removed it, but a server may still have its lease.
    Stopping {
        /// That server, if it is known.
        on: Option<String>,
    },
    /// An operator has stopped it, and its last holder has fallen silent without confirming that.
    UnconfirmedStop {
        /// That server.
        on: String,
    },
    /// Its former holder is silent. The voters wait for the end of that server's lease, and of the
    /// item's `stop_timeout`.
    FormerHolder {
        /// Id of the former holder.
        from: String,
        /// Id of the successor.
        to: String,
        /// Time until the voters grant the lease, ms.
        in_ms: u64,
    },
    /// An item that an edit has removed or changed may still have one of its addresses.
    FormerLease {
        /// The server that may still have the address.
        on: String,
    },
    /// There is no quorum, and the holder answers and keeps it by a different config.
    KeptWithoutQuorum {
        /// Id of the holder.
        holder: String,
    },
    /// The answering server has been away, and first asks whether it was drained meanwhile.
    CatchingUp {
        /// Id of the holder, which keeps the item until then.
        holder: String,
    },
    /// It is new, and waits until the items of its system are distributed.
    FirstHome {
        /// The longest time that this may still take, ms.
        in_ms: u64,
    },
    /// A reason that was added in a later release of flip.
    #[serde(other)]
    Other,
}

/// The lease of an item, as the answering server knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = LeaseWhy))]
pub struct LeaseExplanation {
    /// True if the answering server claims it.
    pub claimed: bool,
    /// Time for which the answering server may still hold the item, ms.
    pub held_for_ms: Option<u64>,
    /// Number of voters that must grant it.
    pub needed: usize,
    /// Ids of the voters that have granted it.
    pub granted: Vec<String>,
    /// The voters that have refused it.
    pub refused: Vec<RefusedLease>,
    /// Id of the server to which the answering server, as a voter, has granted it.
    pub promised_to: Option<String>,
    /// Time for which the answering server, as a voter, grants nothing because it has just started,
    /// ms.
    pub silent_for_ms: Option<u64>,
}

/// A voter that refused a lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct RefusedLease {
    /// Id of the voter.
    pub voter: String,
    /// Time for which it refuses, ms.
    pub for_ms: u64,
}

/// An open case: the probing of a suspect server, and the votes against it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = CaseWhy))]
pub struct CaseExplanation {
    /// Id of the suspect server.
    pub server: String,
    /// The event that opened it.
    pub cause: String,
    /// Age, ms.
    pub since_ms: u64,
    /// Ids of the voters that voted it down.
    pub ballots: Vec<String>,
    /// Number that is needed.
    pub quorum: usize,
    /// True if the answering server gets no answer either, but does not vote because the fault may
    /// be its own.
    pub abstains: bool,
}

/// One move of the item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = Moved))]
pub struct MoveSummary {
    /// Age, ms.
    pub ago_ms: u64,
    /// Id of the server.
    pub server: String,
    /// The kind of move.
    pub what: MoveKind,
    /// The cause, as `reason` in events, or `last_resort` if it came to a drained server; none if
    /// the answering server cannot know it.
    pub trigger: Option<String>,
}

/// One move of any item that the answering server remembers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = ItemMoved))]
pub struct ItemMoveSummary {
    /// The system's name.
    pub system: String,
    /// The item's name.
    pub item: String,
    /// Age, ms.
    pub ago_ms: u64,
    /// Id of the server.
    pub server: String,
    /// The kind of move.
    pub what: MoveKind,
    /// The cause, as `reason` in events, or `last_resort` if it came to a drained server; none if
    /// the answering server cannot know it.
    pub trigger: Option<String>,
}

/// The kinds of moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema), schema(as = What))]
#[serde(rename_all = "snake_case")]
pub enum MoveKind {
    /// It became active there.
    Came,
    /// It was released there.
    Went,
    /// The server was declared down while holding it.
    Died,
    /// It could not be held there.
    Failed,
    /// It could not be released there.
    Stuck,
}

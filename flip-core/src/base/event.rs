//! Events: everything that happens on a node, as one closed enum. The log, the counters, the status
//! and the event streams are made from it. `docs/events.md` is generated from the first paragraph
//! of each variant's doc comment.
//!
//! - An *item* is a resource that fails over, such as a floating IP. Its *home* is the server that
//!   holds it when all is well, and a *hook* is a call that brings it up or takes it down.
//! - A *member* is a server in one *generation*, a number that grows at each start of its daemon.
//! - A *case* is the suspicion that a member is down, a *ballot* is one vote for that, and a
//!   *verdict* is a quorum of ballots.
//! - The *catalog* is the cluster's replicated config.

use std::net::SocketAddr;
use std::time::Duration;

use crate::base::id::{CheckRef, ItemRef};

/// The field `what` of an [`Event::Asked`] about a request to join.
#[doc(hidden)]
pub const JOIN_ACTION: &str = "join";

/// Something that happened on this server. Servers and items are given by their positions in the
/// config.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The server has started.
    Started {
        /// The server's own generation.
        generation: u64,
    },
    /// A server is up in a new generation.
    MemberUp {
        /// Position of the server.
        server: usize,
        /// Its generation.
        generation: u64,
    },
    /// A quorum agreed that a server is down. `after_ms` is the time since it failed.
    MemberDown {
        /// Position of the server.
        server: usize,
        /// The generation that is down; zero if the server was never seen.
        generation: u64,
        /// Positions of the voters whose ballots made the verdict.
        voters: Vec<usize>,
    },
    /// A server shut down gracefully and sent a leave message.
    MemberLeft {
        /// Position of the server.
        server: usize,
        /// The generation that left.
        generation: u64,
    },
    /// This server opened a case: it suspects a server, and pings it before it votes.
    CaseOpened {
        /// Position of the server.
        server: usize,
        /// The reason.
        cause: CaseCause,
    },
    /// A case ended without a verdict: the server answered, or a newer generation replaced it.
    CaseClosed {
        /// Position of the server.
        server: usize,
        /// Age of the case.
        after: Duration,
    },
    /// This server voted that another one is down.
    BallotCast {
        /// Position of the server.
        server: usize,
        /// Number of ballots that count, this one included.
        ballots: usize,
        /// Number of ballots that a verdict needs.
        quorum: usize,
    },
    /// A server does not answer, but this server withholds its vote, because the fault may be its
    /// own.
    Abstained {
        /// Position of the server.
        server: usize,
        /// Why the fault may be local.
        reason: AbstainReason,
    },
    /// The clocks of this server and of a server that holds leases drift apart faster than leases
    /// allow.
    ///
    /// This breaks assumption A1.
    ClockDiffers {
        /// Position of the server.
        server: usize,
        /// How much faster the other clock runs, in parts per million.
        ppm: i64,
    },
    /// The others declared this server's generation down. It continues as a new one.
    DeclaredDown {
        /// The generation that ended.
        old: u64,
        /// The new generation.
        new: u64,
    },
    /// This server sees fewer live servers than the quorum. The key `isolated` says what becomes of
    /// its items.
    Isolated,
    /// This server sees a quorum again.
    QuorumSeen,
    /// The event loop of this server was late, because the process was stopped, suspended or
    /// starved. The log leaves out repetitions, and counts them in `left_out`.
    Stalled {
        /// The delay.
        late: Duration,
    },
    /// A second daemon runs under the id of this server or of another one.
    DuplicateId {
        /// Position of the server.
        server: usize,
        /// Source address of the second daemon.
        from: SocketAddr,
    },
    /// A server keeps running a different config. If its list of servers or its quorum differs,
    /// its ballots do not count.
    ConfigDiffers {
        /// Position of the server.
        server: usize,
    },
    /// This server runs a new config.
    ///
    /// Positions in later events refer to it.
    ConfigChanged {
        /// The differences, for the operator.
        what: String,
    },
    /// This server was removed from the config. It releases everything and leaves.
    Outcast,
    /// This server has no quorum, and is not in the config of the servers that have one. It holds
    /// nothing until it is added there.
    Outside,
    /// An item changed its state on this server. The record of an item that is active or released
    /// also has `cause`, and after a failover `after_ms`.
    Item {
        /// The item.
        item: ItemRef,
        /// The previous state.
        from: ItemState,
        /// The new state.
        to: ItemState,
        /// The reason.
        reason: Reason,
    },
    /// A hook failed and will run again.
    HookFailed {
        /// The item.
        item: ItemRef,
        /// The kind of hook.
        action: HookAction,
        /// The error from the handler.
        error: String,
        /// Number of failures in a row.
        failures: u32,
        /// Time until the next try.
        retry_in: Duration,
    },
    /// The `post` hook of a system failed. It is not retried, but runs again after the next moves.
    PostFailed {
        /// Position of the system.
        system: usize,
        /// The error from the handler.
        error: String,
    },
    /// This server has reloaded its config file or its scripts, or has failed to.
    Reloaded {
        /// A summary of the changes; or the error, with file and line, if the old scripts stay in
        /// use.
        result: Result<String, String>,
    },
    /// Audit event: an API client requested a change.
    Asked {
        /// The client: the name of a token, or the user and process at the other end of the Unix
        /// socket.
        by: String,
        /// The address from which the request came.
        from: String,
        /// Method and path of the request.
        what: String,
        /// The outcome.
        result: Result<String, String>,
    },
    /// An item was announced again, because a former holder released it or the network healed.
    Reannounced {
        /// The item.
        item: ItemRef,
    },
    /// Another server held the same item for a while, and this server keeps it.
    Kept {
        /// The item.
        item: ItemRef,
    },
    /// A server confirmed that this server, and no other host, answers for an item since it was
    /// announced.
    Confirmed {
        /// The item.
        item: ItemRef,
        /// Position of the server that checked.
        by: usize,
    },
    /// Another host answers for an item that is here, as a server reports. The item is announced
    /// again.
    AnsweredByOther {
        /// The item.
        item: ItemRef,
        /// Position of the server that checked.
        by: usize,
        /// The MAC address that answered.
        mac: [u8; 6],
    },
    /// A MAC address conflict began or ended: another host uses the item's virtual MAC address.
    SameMac {
        /// The item.
        item: ItemRef,
        /// That host, in one line for the operator; none if there is none any more.
        with: Option<String>,
    },
    /// A former holder still answers ARP or NDP probes for an item, though its daemon is
    /// unreachable (`arp_witness`).
    StillAnswered {
        /// The item.
        item: ItemRef,
        /// Position of the server; none if no server has reported this MAC address yet.
        by: Option<usize>,
        /// Its MAC address.
        mac: [u8; 6],
        /// True if the configured wait has expired, so the item is taken over anyway.
        taken: bool,
    },
    /// Drift: something other than flip added or removed an item on this host.
    Drift {
        /// The item.
        item: ItemRef,
        /// True if the item was added, false if it was removed.
        present: bool,
        /// Number of times that this happened with no gap as long as
        /// [`limits::DRIFT_WINDOW`](crate::base::limits::DRIFT_WINDOW), this time included.
        times: u32,
    },
    /// Something that an item needs on this server, such as its network link, has failed, so the
    /// item moves. Or it has recovered, and the hold-down is over.
    Usable {
        /// The item.
        item: ItemRef,
        /// The problem; none if there is none.
        trouble: Option<String>,
    },
    /// Something that an item needs here has recovered. The item may return after a hold-down.
    Returning {
        /// The item.
        item: ItemRef,
        /// Length of the hold-down.
        after: Duration,
    },
    /// A conflict: a host outside of the cluster uses an item that is here.
    Conflict {
        /// The item.
        item: ItemRef,
        /// The MAC address of that host.
        with: String,
        /// True if this server gives the item up.
        give_up: bool,
    },
    /// A majority granted this server the lease of an item, or the lease expired.
    Lease {
        /// The item.
        item: ItemRef,
        /// True if this server may hold the item.
        held: bool,
    },
    /// The machine was suspended.
    Suspended {
        /// Length of the suspend.
        by: Duration,
    },
    /// An operator drained a server, so that it gets no items, or undrained it.
    Drained {
        /// Position of the server.
        server: usize,
        /// True if the server is drained.
        drained: bool,
    },
    /// A server reported that it is unfit for items, or fit again, for a named reason.
    Inactive {
        /// Position of the server.
        server: usize,
        /// Name of the reason.
        reason: String,
        /// True if the reason applies, false if it was cleared.
        inactive: bool,
    },
    /// An item is unclean: it may still be on a server that should have released it. Or an operator
    /// confirmed that it is released.
    Unclean {
        /// Position of the server.
        server: usize,
        /// The item.
        item: ItemRef,
        /// True if no server may take the item.
        unclean: bool,
    },
    /// A health check failed on this server.
    CheckFailed {
        /// The check.
        check: CheckRef,
        /// The error.
        error: String,
        /// Number of failures in a row.
        failures: u32,
        /// Number of failures in a row that make the check unhealthy.
        fall: u32,
    },
    /// A health check became healthy or unhealthy on this server.
    Health {
        /// The check.
        check: CheckRef,
        /// True if it is healthy.
        healthy: bool,
    },
    /// The key ring changed, here or on another server.
    KeysChanged {
        /// Ids of all keys in the ring.
        ids: Vec<u8>,
        /// Id of the key that encrypts outgoing messages.
        active: u8,
    },
    /// A config file of a higher version is in effect in the whole cluster.
    CatalogFile {
        /// Its version.
        version: u64,
        /// Position of the server that it came from; none if it is this server's own file.
        from: Option<usize>,
        /// Names of the entries whose edits it superseded. Those edits had changed an older file.
        ended: Vec<String>,
    },
    /// A server has another config file of the same version. Neither server applies the other's
    /// file.
    CatalogConflict {
        /// Position of the server.
        server: usize,
        /// The version.
        version: u64,
    },
    /// The catalog does not yield a valid config, so this server keeps the previous one.
    CatalogInvalid {
        /// All errors, by entry.
        why: String,
    },
    /// A catalog change could not be written to disk. This server refuses edits.
    CatalogNotStored {
        /// The error.
        why: String,
    },
    /// UDP or TCP is blocked between this server and another server, while the other one works; or
    /// it works again.
    Transport {
        /// Position of the server.
        server: usize,
        /// The protocol.
        transport: Transport,
        /// True if it is blocked.
        blocked: bool,
    },
    /// A datagram was refused. All refusals are counted; there is one event a second for each
    /// reason.
    Refused {
        /// Source address.
        from: SocketAddr,
        /// The reason.
        why: Refusal,
    },
}

/// The protocols that a firewall or a tunnel between two servers may block separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    /// UDP.
    Udp,
    /// UDP is blocked, or the peer rejects this server: TCP connects, but its daemon does not
    /// respond.
    UdpOrRefused,
    /// TCP.
    Tcp,
    /// Full-size TCP packets, as in a path MTU black hole: connections open, but large transfers
    /// stall.
    LongPackets,
}

impl Transport {
    /// Returns the problem and its remedy in one line for the operator.
    #[must_use]
    pub fn blocked(self, server: &str, at: SocketAddr) -> String {
        let port = at.port();
        match self {
            Self::Udp => format!(
                "UDP is blocked between this server and {server} ({at}), but TCP works; open UDP port {port} \
                 in both firewalls"
            ),
            Self::UdpOrRefused => format!(
                "{server} ({at}) accepts TCP connections but does not answer: either flip there rejects this \
                 server (see its log), or a firewall blocks UDP port {port}"
            ),
            Self::Tcp => format!(
                "TCP to {server} ({at}) is blocked, but UDP works; open TCP port {port} in its firewall"
            ),
            Self::LongPackets => format!(
                "full-size TCP packets are lost between this server and {server} ({at}); lower the interface \
                 MTU to the path MTU, or allow ICMP in the firewalls"
            ),
        }
    }

    /// Returns the line for the operator when the protocol passes again.
    #[must_use]
    pub fn open(self, server: &str, at: SocketAddr) -> String {
        let protocol = match self {
            Self::Udp => "UDP",
            Self::UdpOrRefused => return format!("{server} ({at}) is responding again"),
            Self::Tcp => "TCP",
            Self::LongPackets => "full-size TCP traffic",
        };
        format!("{protocol} between this server and {server} ({at}) is working again")
    }
}

/// The events that open a case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CaseCause {
    /// The server did not answer a ping of this server.
    ProbeFailed,
    /// Another server suspects it.
    Suspicion,
    /// Another voter sent its suspicion or its ballot against it.
    Ballot,
    /// Its host sent an ICMP port unreachable.
    PortUnreachable,
    /// It is in the config and was never seen since this server started.
    NeverSeen,
}

/// Why a voter withholds its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbstainReason {
    /// It has two-way contact with too few other servers to form a quorum.
    NoContact,
    /// Its own event loop stalled within the window of the case.
    Stalled,
    /// Its witness did not answer within the window of the case.
    WitnessSilent,
}

/// The reasons to refuse a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// It is shorter than a header and a tag, or longer than the limit.
    Length,
    /// It has another wire version.
    Version,
    /// Its header is of another cluster or key, is for another server, or was modified in transit.
    Cluster,
    /// Its sender is unknown: no server in the config matches the id in its header.
    Sender,
    /// Its source exceeded the rate limit for decryption.
    Budget,
    /// Its counter was seen before or is too old.
    Replay,
    /// It fails authentication, because it is forged or corrupt.
    Seal,
    /// It is authentic, but its session has not completed the challenge handshake.
    Session,
    /// It is authentic, but its content is malformed.
    Malformed,
    /// It has this server's own id, but comes from elsewhere.
    OwnId,
}

impl Refusal {
    /// All reasons.
    pub const ALL: [Self; 10] = [
        Self::Length,
        Self::Version,
        Self::Cluster,
        Self::Sender,
        Self::Budget,
        Self::Replay,
        Self::Seal,
        Self::Session,
        Self::Malformed,
        Self::OwnId,
    ];
}

/// The state of an item on one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ItemState {
    /// The item is not here and does not belong here.
    Standby,
    /// The `alive` hook runs, or waits for its next try.
    Acquiring,
    /// The item is here.
    Active,
    /// The `down` hook runs, or waits for its next try.
    Releasing,
    /// The `alive` hook failed too often, or a health check fails: the item goes to another server.
    Failing,
    /// The `down` hook did not finish before the lease expired. The item may still be here, and no
    /// other server takes it until an operator confirms that it is released.
    Unclean,
}

/// The reasons for a change of an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// It belongs on this server, and comes from no other one.
    Home,
    /// Its holder has died.
    Failover,
    /// Its holder shuts down gracefully.
    Leave,
    /// Its home is back, or it was given another home.
    Failback,
    /// It was here already: the server found it when it started, another server had it too, or its
    /// `notify` program is new.
    Adopted,
    /// This server shuts down.
    Shutdown,
    /// Something other than flip added or removed it.
    Drift,
    /// There is no quorum, and no reachable server holds it (`"isolated": "take"`).
    Isolated,
    /// Its lease expires (`"isolated": "drop"`).
    LeaseLost,
    /// An operator confirmed that it is released.
    Confirmed,
    /// Its holder is drained.
    Drain,
    /// Its health checks fail on its holder, or have started failing or recovered here.
    HealthCheck,
    /// Its holder reports that it is unfit for items.
    Inactive,
    /// Something that it needs is gone on its holder, or is gone or back here: its interface, or
    /// the carrier of that interface.
    Unusable,
    /// A host outside of the cluster uses it, and the config says to give it up.
    Conflict,
    /// A server that runs another config has it too.
    OtherConfig,
    /// The config does not name it, or the config of the other servers does not name this server.
    Removed,
    /// The config defines it differently. The old form is released before the new one comes up.
    Redefined,
    /// A hook failed, here or on its holder.
    HookFailed,
    /// The hook succeeded.
    HookDone,
}

/// The kinds of hooks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookAction {
    /// Brings the item up and announces it.
    Alive,
    /// Takes the item down.
    Down,
    /// Repeats the announcement of an item that is held here.
    Announce,
}

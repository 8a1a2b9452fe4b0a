//! The released interface between a node and its driver: [`Input`] goes in, [`Output`] comes out.
//!
//! The driver passes in one input, and carries out all outputs before the next input. flip's own
//! drivers use a superset of these two enums (`interface.rs`), and share the other types of this
//! file.
//!
//! A *position* is an index into the lists of the present config. Rules such as R6 are in
//! `docs/internals/guarantees.md`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

pub use crate::aliases::io::*;
pub use crate::base::event::HookAction;
use crate::base::event::{Event, Reason};
use crate::base::id::{CheckRef, ItemId, ItemRef};
use crate::base::time::Time;
use crate::catalog::{Edit, ResolvedScript};
use crate::config::{ClusterKey, Config};
use crate::wire::stored::{StoredFlags, StoredKeys};

/// An input that the driver passes to [`Node::handle`](crate::node::Node::handle).
#[derive(Debug)]
pub enum Input<'a> {
    /// A datagram arrived.
    Datagram {
        /// Source address.
        from: SocketAddr,
        /// Its content. It is refused if it is longer than
        /// [`limits::MAX_DATAGRAM_LEN`](crate::base::limits::MAX_DATAGRAM_LEN).
        data: &'a [u8],
    },
    /// The time of [`Node::poll_timeout`](crate::node::Node::poll_timeout) has come.
    Timeout,
    /// The kernel reports that nothing listens at an address to which this node sent a datagram
    /// (ICMP port unreachable).
    Unreachable {
        /// Destination of the lost datagram.
        addr: SocketAddr,
    },
    /// A hook finished.
    HookDone {
        /// From `HookCall::id`.
        hook: u64,
        /// The error is one line for the operator.
        result: Result<(), String>,
    },
    /// The driver found an item on this host, or found it missing. Sent at start for everything
    /// that a previous run of the daemon left behind, and later whenever the kernel reports a
    /// change.
    Observed {
        /// The item.
        item: ItemRef,
        /// True if the item is on this host.
        present: bool,
    },
    /// A local dependency of an item, such as its link, failed or recovered. Sent on each change,
    /// and at start for everything that is missing.
    Usable {
        /// The item.
        item: ItemRef,
        /// The problem in one line for the operator, such as `eth0 has no carrier`; none if there
        /// is no problem.
        trouble: Option<String>,
    },
    /// The item's `notify` program started or finished handling the standby state on this host.
    /// While it runs, the item stays on its current holder.
    Preparing {
        /// The item.
        item: ItemId,
        /// True if it runs.
        runs: bool,
    },
    /// Reports whether the item's interface lacks ARP (as with WireGuard), so that announcements
    /// reach nobody.
    Quiet {
        /// The item.
        item: ItemRef,
        /// The interface, if it has no ARP.
        on: Option<String>,
    },
    /// A MAC address conflict began or ended: another host uses the item's virtual MAC address.
    SameMac {
        /// The item.
        item: ItemRef,
        /// That host, in one line for the operator; none if there is none any more.
        with: Option<String>,
    },
    /// An item was set up on this host, or removed from it, by something other than flip. flip
    /// leaves such an item alone, and no other server takes it while this host has it.
    HostHas {
        /// The item.
        item: ItemRef,
        /// The item as found, for the operator: `10.0.0.9/24 on eth0`; none if it is gone.
        found: Option<String>,
    },
    /// The address that this node uses to talk to its peers appeared on this host or vanished from
    /// it.
    OwnAddress {
        /// True if the host has the address.
        present: bool,
    },
    /// A conflict: a host outside of the cluster uses an item that is here.
    Conflict {
        /// The item.
        item: ItemRef,
        /// The MAC address of that host.
        with: String,
        /// True if the config says to give the item up. Otherwise the driver defends it.
        give_up: bool,
    },
    /// A peer opened a TCP connection and sent one frame. The answer is [`Output::StreamReply`].
    StreamRequest {
        /// The driver's id of the connection.
        conn: u64,
        /// The frame.
        data: &'a [u8],
    },
    /// The answer to an `Output::Stream`.
    StreamReply {
        /// The frame.
        data: &'a [u8],
    },
    /// An [`Output::Stream`] got no answer.
    StreamFailed {
        /// Its destination.
        to: SocketAddr,
        /// The reason.
        fault: StreamFault,
    },
    /// Shut down: hand over all items, run the `down` hooks, send the leave message.
    /// [`Output::Left`] follows.
    Leave,
    /// The machine was suspended: CLOCK_BOOTTIME has advanced further than CLOCK_MONOTONIC since
    /// the last input. This must be the first input after a suspend, because the kernel's own
    /// timers were paused meanwhile (rule R7).
    Suspended {
        /// Length of the suspend.
        by: Duration,
    },
    /// An [`Output::Refresh`] is done.
    Refreshed {
        /// From `RefreshCall::id`.
        id: u64,
        /// Positions of the items that are not on this host: they had vanished before the call, or
        /// their [`Lifetime::latest`] had passed.
        gone: Vec<usize>,
    },
    /// The witness answered an [`Output::PingWitness`].
    WitnessAnswered {
        /// From the output.
        nonce: u16,
    },
    /// Like [`Input::Checked`], with every failure taken as a [`CheckFault::Failed`].
    CheckDone {
        /// From `CheckCall::id`.
        id: u64,
        /// The error is one line for the operator.
        result: Result<(), String>,
    },
    /// A health check has run.
    Checked {
        /// From `CheckCall::id`.
        id: u64,
        /// The fault, if the check has not succeeded.
        result: Result<(), CheckFault>,
    },
    /// Another member checked which host answers for an item that is here.
    Confirmed {
        /// The item.
        item: ItemRef,
        /// Position of the server that checked.
        by: usize,
        /// The host that answered.
        answered: AddressResponder,
    },
    /// The result of an ARP or NDP probe ([`Output::Look`]).
    Looked {
        /// The item.
        item: ItemRef,
        /// The host that has the item; none if nobody answered.
        answered: Option<Neighbour>,
    },
    /// Sends a user message from a system of this node to the same system on other nodes, which
    /// receive it as [`Output::Heard`]. It is sent once and may be lost or reordered. The core does
    /// not depend on it.
    Say {
        /// Position of the receiver; none for all servers. Only servers that are up receive it.
        to: Option<usize>,
        /// The subject of the message. `flip_systems::system::bus::topic` lists the numbers in use.
        topic: u8,
        /// The message, of at most
        /// [`limits::MAX_USER_MESSAGE_LEN`](crate::base::limits::MAX_USER_MESSAGE_LEN) bytes. A
        /// longer one is not sent.
        data: Vec<u8>,
    },
    /// An [`Output::StoreCatalog`] is done.
    Stored {
        /// From the output.
        id: u64,
        /// The error is one line for the operator. After an error the data is missing or incomplete
        /// on the disk.
        result: Result<(), String>,
    },
    /// The embedding program's response to a query
    /// ([`Node::poll_question`](crate::node::Node::poll_question)).
    Answered {
        /// From the query.
        id: u64,
        /// The response, in a format that the program defines.
        text: String,
    },
    /// The result of resolving a host name ([`Node::poll_lookup`](crate::node::Node::poll_lookup)).
    LookedUp {
        /// The host name.
        name: String,
        /// All of its addresses. The error is one line for the operator.
        result: Result<Vec<IpAddr>, String>,
    },
    /// An authorized command. The answer is [`Output::Done`] or [`Output::Late`].
    Command {
        /// The driver's id of the request, below 2^63.
        asker: u64,
        /// The command.
        command: Command,
    },
}

/// The reason why a health check has not succeeded, with one line for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckFault {
    /// The service did not respond as expected. That may be transient, so only several failures in
    /// a row count.
    Failed(String),
    /// The service reports a different role. That is conclusive, so one result is enough.
    OtherRole(String),
    /// Inconclusive: the check could not query the service, for example because the database has no
    /// free connection or a name did not resolve.
    NotAsked(String),
}

impl CheckFault {
    /// Returns the line for the operator.
    #[must_use]
    pub fn text(self) -> String {
        match self {
            Self::Failed(text) | Self::OtherRole(text) | Self::NotAsked(text) => text,
        }
    }

    /// Changes the line for the operator.
    #[must_use]
    pub fn map(self, change: impl FnOnce(String) -> String) -> Self {
        match self {
            Self::Failed(text) => Self::Failed(change(text)),
            Self::OtherRole(text) => Self::OtherRole(change(text)),
            Self::NotAsked(text) => Self::NotAsked(change(text)),
        }
    }
}

impl From<String> for CheckFault {
    fn from(text: String) -> Self {
        Self::Failed(text)
    }
}

/// The reason why a stream got no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamFault {
    /// No connection was possible. Contains the kernel's error.
    Unreachable(String),
    /// A connection was made, but the exchange did not finish in time.
    Stuck,
    /// The peer closed the connection without an answer, as it does if it has none.
    Closed,
}

/// A command of an operator, or of a script of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Moves all items away from a server, in planned moves, and keeps them away until
    /// [`Command::Undrain`].
    Drain {
        /// Id of the server.
        server: String,
    },
    /// Lets a drained server take items again.
    Undrain {
        /// Id of the server.
        server: String,
    },
    /// Confirms that an item in state [`Unclean`](crate::base::event::ItemState::Unclean) is
    /// released.
    ConfirmReleased {
        /// The item's name.
        item: String,
    },
    /// Publishes a fact about this node to all servers, or withdraws it.
    SetFact {
        /// Name of the fact.
        key: String,
        /// Its value, a short text; none to withdraw the fact.
        value: Option<String>,
    },
    /// Declares this node fit or unfit for items, for one named reason. The node gets no items
    /// while any reason is set.
    SetActive {
        /// False sets the reason, true clears it.
        active: bool,
        /// Name of the reason.
        reason: String,
    },
    /// Runs the failed hooks of an item on this node again at once, because their cause is fixed.
    Retry {
        /// The item's name.
        item: String,
    },
    /// Reports that the driver has reloaded its scripts. It is published as an event.
    Reloaded {
        /// A summary of the changes; or the error, with file and line, if the old scripts stay in
        /// use.
        result: Result<String, String>,
    },
    /// Audits a change request that the daemon has answered. It is published as an event.
    Asked {
        /// The user or token that asked.
        by: String,
        /// The address from which the request came.
        from: String,
        /// The request.
        what: String,
        /// The outcome, or the reason for the refusal.
        result: Result<String, String>,
    },
    /// Announces an item that is here to the neighbours again, from the first announcement on.
    Announce {
        /// The item's name; none for all items that are here.
        item: Option<String>,
    },
    /// Adds a key to the ring of the whole cluster. From then on the key decrypts messages, but
    /// does not encrypt any yet.
    KeyAdd {
        /// The key.
        key: ClusterKey,
    },
    /// Adds the key in this server's config file to the ring again.
    KeyAddOwn,
    /// Encrypts outgoing messages with another key of the ring.
    KeyUse {
        /// The id that `wire::ring::key_id` gives the key.
        id: u8,
    },
    /// Removes a key from the ring.
    KeyRemove {
        /// The id that `wire::ring::key_id` gives the key.
        id: u8,
    },
    /// Changes the catalog of the whole cluster. Either all of the edits apply or none.
    Edit {
        /// The edits, in the order in which they apply.
        edits: Vec<Edit>,
        /// True if the answer waits for this node's disk only. Otherwise it waits for the disks of
        /// a majority.
        local: bool,
        /// True to allow edits that change more than one vote at once.
        force: bool,
        /// Time after which the node answers even if too few disks have the change.
        timeout: Duration,
    },
    /// Applies a reloaded config file. If any part of it is wrong, nothing changes.
    File {
        /// Its text.
        text: String,
        /// The scripts that were found under the names in the file.
        scripts: Vec<ResolvedScript>,
    },
    /// Runs a command with `--force`: it is not refused because unreachable servers cannot confirm
    /// it or report their state.
    ByForce(Box<Self>),
}

impl Command {
    /// Returns the command without any `ByForce` around it, and whether it is forced.
    pub(crate) fn split_force(&self) -> (&Self, bool) {
        match self {
            Self::ByForce(command) => (command.split_force().0, true),
            Self::Edit { force, .. } => (self, *force),
            _ => (self, false),
        }
    }
}

/// The command as the log shows it: without keys, and without values of settings, which may be
/// secrets.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Drain { server } => write!(f, "drain {server}"),
            Self::Undrain { server } => write!(f, "undrain {server}"),
            Self::ConfirmReleased { item } => write!(f, "confirm that {item} is released"),
            Self::SetFact { key, .. } => write!(f, "set fact {key}"),
            Self::SetActive { active: true, reason } => {
                write!(f, "clear the server's inactive mark (reason: {reason})")
            }
            Self::SetActive { active: false, reason } => {
                write!(f, "mark the server as inactive (reason: {reason})")
            }
            Self::Retry { item } => write!(f, "retry {item}"),
            Self::Reloaded { .. } => f.write_str("record a script reload"),
            Self::Asked { what, .. } => write!(f, "record a request: {what}"),
            Self::Announce { item: Some(item) } => write!(f, "announce {item}"),
            Self::Announce { item: None } => f.write_str("announce all items"),
            Self::KeyAdd { .. } => f.write_str("add a key"),
            Self::KeyAddOwn => f.write_str("add the key from the config file"),
            Self::KeyUse { id } => write!(f, "use key {id:02x}"),
            Self::KeyRemove { id } => write!(f, "remove key {id:02x}"),
            Self::Edit { edits, .. } => write_edits(f, edits),
            Self::File { .. } => f.write_str("reload the config file"),
            Self::ByForce(command) => write!(f, "by force: {command}"),
        }
    }
}

/// Number of edits of one command that the log names.
const MAX_LOGGED_EDITS: usize = 5;

fn write_edits(f: &mut fmt::Formatter<'_>, edits: &[Edit]) -> fmt::Result {
    for (index, edit) in edits.iter().take(MAX_LOGGED_EDITS).enumerate() {
        let separator = if index > 0 { "; " } else { "" };
        write!(f, "{separator}{edit}")?;
    }

    if edits.len() > MAX_LOGGED_EDITS {
        write!(f, "; and {} more", edits.len() - MAX_LOGGED_EDITS)?;
    }
    Ok(())
}

/// A host on the network that answers for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Neighbour {
    /// Position of the server; none if no member has reported this MAC address yet.
    pub server: Option<usize>,
    /// Its MAC address.
    pub mac: [u8; 6],
}

/// The host that answers for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum AddressResponder {
    /// This node and no other host.
    Here,
    /// The host with this MAC address, instead of this node or in addition to it.
    Other([u8; 6]),
}

/// A task for the driver, which takes it from
/// [`Node::poll_output`](crate::node::Node::poll_output).
#[derive(Debug)]
pub enum Output {
    /// Send a datagram.
    Datagram {
        /// Destination.
        to: SocketAddr,
        /// Content.
        data: Vec<u8>,
    },
    /// Run a hook, and answer with [`Input::HookDone`]. Hooks of one item never overlap.
    Hook(HookCall),
    /// Stop announcing an item (gratuitous ARP, unsolicited neighbour advertisements) at once,
    /// because another server is about to take it. The item stays here. [`HookAction::Announce`]
    /// starts the announcements again.
    Hush {
        /// The item.
        item: ItemRef,
    },
    /// Probe with ARP or NDP whether a member still has an item that is about to be taken over
    /// (`arp_witness`). Answer with [`Input::Looked`] within a second.
    Look {
        /// The item.
        item: ItemRef,
    },
    /// Run the `post` hook of a system, because all changes of a plan are done. Answer with
    /// [`Input::HookDone`].
    Post(PostCall),
    /// Abort a running hook at once, and answer with [`Input::HookDone`] and an error.
    Cancel {
        /// From `HookCall::id`.
        hook: u64,
    },
    /// Something happened.
    Event(Event),
    /// The node uses this config from here on. Positions in later inputs and outputs refer to it.
    /// Retired entries may still be in use, so they still need the driver's work. Entries that the
    /// previous config does not have are new.
    Config(Arc<Config>),
    /// Store this generation durably, because the next start must use a larger one. If that fails,
    /// the driver logs the failure and continues: the generation of the next start then comes from
    /// the clock.
    StoreGeneration(u64),
    /// Store this lease duration durably, before any later output. The next start passes it to
    /// [`Node::set_longest_lease`](crate::node::Node::set_longest_lease), because it has to wait
    /// until all grants of this run have expired (rule R4).
    StoreLease(Duration),
    /// Store these keys durably, before any later output. The next start gets them.
    StoreKeys(StoredKeys),
    /// Store these flags durably, soon. The next start passes them to
    /// [`Node::set_flags`](crate::node::Node::set_flags), because it is possible that no other
    /// server remembers them.
    StoreMarks(StoredFlags),
    /// Write this part of the catalog to the disk, and answer with [`Input::Stored`]. The next
    /// start gets all that was written. There is one write at a time.
    StoreCatalog {
        /// Repeated in the answer.
        id: u64,
        /// The data to write.
        bytes: Vec<u8>,
        /// True to replace the whole file in one step, false to append to it.
        whole: bool,
    },
    /// Connect to `to` over TCP, send one frame (u32 big-endian length, then the bytes) and read
    /// one frame. Answer with [`Input::StreamReply`], or with [`Input::StreamFailed`] if there is
    /// none.
    Stream {
        /// Destination.
        to: SocketAddr,
        /// The frame.
        data: Vec<u8>,
    },
    /// The answer to an [`Input::StreamRequest`].
    StreamReply {
        /// From the input.
        conn: u64,
        /// The frame.
        data: Vec<u8>,
    },
    /// This node has released everything, and all servers that answer know that it left. The driver
    /// may exit.
    Left,
    /// Give items that are here a new lifetime, at once and before any later output. Answer with
    /// [`Input::Refreshed`] before any other input.
    Refresh(RefreshCall),
    /// Send one ICMP echo request to the witness of the config. Pass its reply on as
    /// [`Input::WitnessAnswered`].
    PingWitness {
        /// Repeated in the answer.
        nonce: u16,
    },
    /// A user message was received from the same system on another node, which sent it with
    /// [`Input::Say`].
    Heard {
        /// Position of the server that sent it.
        from: usize,
        /// The subject of the message.
        topic: u8,
        /// The message, as the sender made it. The sender has the cluster's key; nothing else about
        /// it is checked.
        data: Vec<u8>,
    },
    /// Run a health check once, and answer with [`Input::Checked`].
    Check(CheckCall),
    /// The answer to an [`Input::Command`].
    Done {
        /// From the input.
        asker: u64,
        /// One line for the operator: what was done, or the reason for the refusal and the remedy.
        result: Result<String, String>,
    },
    /// The answer to a [`Command::Edit`] that is in effect and on this node's disk, but did not
    /// reach the disks of a majority in time.
    Late {
        /// From the input.
        asker: u64,
        /// The progress of the edit in one line for the operator.
        how_far: String,
    },
    /// This node must not run, because another daemon has its id. It has taken no items. The driver
    /// exits.
    Refused {
        /// The address of the other daemon.
        other: SocketAddr,
    },
}

/// The time for which the kernel keeps an address without a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// Whole seconds from the system call on (`valid_lft`); [`Lifetime::FOREVER`] for no expiry.
    /// Zero if less than a second is left, or if a kernel might expire the address too late: then a
    /// fence must disable it at `latest`. A node gives such a lifetime only if its driver has a
    /// fence ([`Node::set_fenced`](crate::node::Node::set_fenced)).
    pub seconds: u32,
    /// The last moment at which this lifetime may be given. An address that gets it later would
    /// outlive the lease (rule R6 b). If that moment has passed before or after the system call,
    /// the driver removes the address at once and reports a failure, before anything is announced.
    pub latest: Option<Time>,
}

impl Lifetime {
    /// The value of `seconds` for an infinite lifetime, as in the kernel (`INFINITY_LIFE_TIME`).
    pub const FOREVER: u32 = u32::MAX;
    /// An infinite lifetime.
    pub const ENDLESS: Self = Self { seconds: Self::FOREVER, latest: None };

    /// Returns when the address's lease expires; none if it needs no lease.
    #[must_use]
    pub fn deadline(self) -> Option<Time> {
        // An address that gets the lifetime at `latest` is gone `seconds` later, plus the delay
        // with which the kernel removes it. With zero seconds, a fence ends the address, and
        // `latest` itself counts as the deadline.
        let lasts = match self.seconds {
            0 => Duration::ZERO,
            seconds => Duration::from_secs(seconds.into()) + crate::base::limits::MAX_KERNEL_EXPIRY_DELAY,
        };
        self.latest.map(|latest| latest + lasts)
    }

    /// Returns the whole seconds to pass to the kernel. If `seconds` is zero, the fence disables
    /// the address in time, and the kernel gets two seconds, so that it keeps the address for a
    /// moment longer than the lease.
    #[must_use]
    pub const fn kernel_seconds(self) -> u32 {
        if self.seconds == 0 { 2 } else { self.seconds }
    }

    /// Returns whether the last moment to give this lifetime has passed (rule R6 b). Drivers ask
    /// right before the system call, and [`Lifetime::may_stay`] right after it.
    #[must_use]
    pub fn is_late(self, now: Time) -> bool {
        self.latest.is_some_and(|latest| latest < now)
    }

    /// Returns whether an address that was given this lifetime may stay (rule R6). `same` is false
    /// if the address was there before and the kernel may have created it anew (rule R6 a).
    #[must_use]
    pub fn may_stay(self, same: bool, now: Time) -> bool {
        same && !self.is_late(now)
    }
}

/// Items of one system that get a new lifetime together.
///
/// A refresh must not bring an item back. If the kernel had already removed an address, the call
/// removes it again and reports it (rule R6 a).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefreshCall {
    /// Repeated in [`Input::Refreshed`].
    pub id: u64,
    /// Position of the system.
    pub system: usize,
    /// Positions of the items.
    pub items: Vec<usize>,
    /// Their new lifetime.
    pub lifetime: Lifetime,
}

/// Connection draining: the open connections that a former holder still serves after an item has
/// moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainingConnections {
    /// The item.
    pub item: ItemRef,
    /// Position of the server.
    pub server: usize,
    /// Their number.
    pub connections: u32,
    /// Deadline for the remaining connections.
    pub until: Time,
}

/// One run of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckCall {
    /// Repeated in [`Input::Checked`].
    pub id: u64,
    /// The check; [`Config::check`] returns its settings.
    pub check: CheckRef,
    /// The driver must abort the run and report an error after this time. A later result counts as
    /// an error.
    pub timeout: Duration,
}

/// One call of a system's `post` hook, which runs once after a batch of items was acquired or
/// released (as in the tool Wackamole). Each system runs one such hook at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PostCall {
    /// Repeated in [`Input::HookDone`].
    pub id: u64,
    /// Position of the system.
    pub system: usize,
    /// The changes since the last `post` hook, item by item.
    pub changes: Vec<Change>,
    /// The driver must abort the hook and report an error after this time.
    pub timeout: Duration,
}

/// A change to one item on this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Position of the item in its system.
    pub item: usize,
    /// True if the item came to this server, false if it left.
    pub here: bool,
    /// The reason for the change.
    pub reason: Reason,
}

/// One hook to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookCall {
    /// Repeated in [`Input::HookDone`].
    pub id: u64,
    /// The item.
    pub item: ItemRef,
    /// The kind of hook.
    pub action: HookAction,
    /// The reason for the change.
    pub reason: Reason,
    /// The driver must abort the hook and report an error after this time.
    pub timeout: Duration,
    /// The time for which the item may be here without a refresh. It matters only to systems whose
    /// items the kernel releases.
    pub lifetime: Lifetime,
}

//! The interface between a node and its driver: one [`Input`] goes in, [`Output`]s come
//! out.
//!
//! The enums are exhaustive on purpose: a driver that matches them without `_` stops compiling when
//! the node needs something new. `io.rs` has the commands and calls that they carry.
//!
//! The *program* is the process around the node: flip's daemon, or an application that embeds flip
//! as a library.
//!
//! A `usize` for a server is its position in the present config. Rules such as R7 are in
//! `docs/internals/guarantees.md`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crate::base::event::Event;
use crate::base::id::{CheckRef, ItemId, ItemRef};
use crate::catalog::FileLayer;
use crate::catalog::LocalSettings;
use crate::catalog::MergeScope;
use crate::config::Config;
use crate::config::scripts::ScriptRules;
use crate::io::{
    AddressResponder, CheckCall, CheckFault, Command, DrainingConnections, HookCall, Neighbour, PostCall,
    RefreshCall, StreamFault,
};
use crate::wire::stored::{StoredFlags, StoredKeys};

/// Something that has happened to a node.
#[derive(Debug)]
pub enum Input<'a> {
    /// The time of `Node::poll_timeout` has come.
    Timeout,
    /// The machine was suspended for this long. It must be the first input after the resume,
    /// because leases may have expired meanwhile (rule R7).
    Suspended { by: Duration },
    /// Hand over all items and leave the cluster. [`Output::Stopped`] follows.
    Leave,
    /// An authorized command. The answer is a [`Output::Response`].
    Command { request: u64, command: Command },
    /// Like [`Self::Command`], for a command with edits or a config file.
    Change { request: u64, command: Command, options: ChangeOptions },
    /// An operator's command for the item of this name. The answer is a [`Output::Response`].
    ItemCommand { request: u64, item: String, action: ItemAction },
    /// The program vouches that the silent voters are gone. The answer is a
    /// [`Output::Response`].
    ForceQuorum { request: u64 },
    /// The operator or the program vouches that no cluster runs at the seeds that do not answer.
    /// That applies to the force that follows.
    VouchForSeeds,
    /// Another config file waits for the answer to a reload. So that reload does not wait for
    /// hooks, which the other file may be about to correct.
    FileQueued,
    /// Another config of the same cluster, for a node without a catalog. Voters must change by one
    /// server at a time, and the next only when a quorum of the previous voters runs the last
    /// change. Otherwise two of them might grant the same lease to two servers.
    Config(Arc<Config>),

    /// A datagram has arrived.
    Datagram { from: SocketAddr, data: &'a [u8] },
    /// Nothing listens where a datagram was sent (ICMP port unreachable).
    Unreachable { addr: SocketAddr },
    /// A peer has sent a frame over TCP. The node answers at once or never.
    StreamRequest { conn: u64, data: &'a [u8] },
    /// The answer to a [`Output::Stream`] or a [`Output::Poll`].
    StreamReply { data: &'a [u8] },
    /// A [`Output::Stream`] got no answer.
    StreamFailed { to: SocketAddr, fault: StreamFault },
    /// The host of a [`Output::Poll`] has reset the connection, so nothing listens there. A
    /// firewall's ICMP error does not count.
    PortClosed { addr: SocketAddr },
    /// The result of a [`Output::Lookup`].
    LookedUp { name: String, result: Result<Vec<IpAddr>, String> },

    /// The result of a [`StateWrite::Catalog`].
    CatalogStored { id: u64, result: Result<(), String> },
    /// The result of a [`StateWrite::VoterState`].
    VoterStateStored { succeeded: bool },

    /// The result of an [`Output::Hook`] or an [`Effect::Post`]. An error is one line for the
    /// operator.
    HookDone { hook: u64, result: Result<(), String> },
    /// An `alive` hook asks for a delay, right before its [`Self::HookDone`]. After an error, that
    /// is the time until `alive` is called again (`flip.later`). After a success, it is the time
    /// until `observe` is called.
    HookDelay { hook: u64, delay: Duration },
    /// The result of an [`Effect::Refresh`]. It comes before any other input. `gone` has the
    /// positions of the items that are no longer on this host.
    Refreshed { id: u64, gone: Vec<usize> },
    /// The result of an [`Effect::Check`].
    Checked { id: u64, result: Result<(), CheckFault> },
    /// The result of an [`Effect::Monitor`]; none if `observe` has failed.
    Monitored { item: ItemId, present: Option<bool> },
    /// The result of an [`Effect::ProbeResources`].
    ResourcesProbed { item: ItemId, copies: Vec<ResourceCopy> },
    /// The driver has looked at the units of a service that is here, because one has exited or a
    /// check has failed. In the second case this comes before the result of the check.
    ServiceSeen { item: ItemId, sight: ServiceSight },
    /// The result of an [`Effect::InspectHost`].
    HostInspected { id: u64, findings: HostFindings },
    /// The result of an [`Effect::Probe`].
    Probed { item: ItemRef, answered: Option<Neighbour> },
    /// The result of an [`Effect::PingWitness`].
    WitnessAnswered { nonce: u16 },
    /// The program's response to an [`Effect::Query`].
    QueryAnswered { id: u64, text: String },
    /// A message for the same system on one other node, or on all. They get an [`Effect::Message`].
    SendMessage { to: Option<usize>, topic: u8, data: Vec<u8> },

    /// An item has appeared on this host or vanished, without a hook.
    Observed { item: ItemRef, present: bool },
    /// A local dependency of an item, such as its link, has failed, or has recovered (`trouble` is
    /// none).
    Usable { item: ItemRef, trouble: Option<String> },
    /// The program that embeds flip has joined, or has changed its systems.
    Declares(ProgramSystems),
    /// This process cannot serve any item of the system of this name, or can again (`fault` is none).
    Serves { system: String, fault: Option<SystemFault> },
    /// The `preflight` hook of the item's script has ended. It tests whether this server could take
    /// the item over.
    Preflight { item: ItemRef, result: Result<(), String> },
    /// The item's `notify` program has started or finished preparing this host as a standby. While
    /// it runs, the item stays on its current holder.
    Preparing { item: ItemId, runs: bool },
    /// The `alive` hook of an address has begun to wait for answers to its probes.
    Probing { item: ItemRef },
    /// A command of an item has failed right after its start, or a program's handler has failed.
    CommandFailed { item: ItemId, why: String },
    /// A program's task for an item has failed, and starts again by itself.
    TaskFailed { item: ItemId, why: String },
    /// A program's handler wants another member to have its item.
    Resigned { item: ItemId },
    /// The item's interface has no ARP (`on` is then its name), or has ARP again.
    Quiet { item: ItemRef, on: Option<String> },
    /// Another host uses the item's virtual MAC address, or has stopped.
    SameMac { item: ItemRef, with: Option<String> },
    /// Something other than flip has set the item up on this host, or removed it.
    HostHas { item: ItemRef, found: Option<String> },
    /// A host outside of the cluster uses an item that is here. `give_up` is true if the config
    /// says that this server releases the item then.
    Conflict { item: ItemRef, with: String, give_up: bool },
    /// Another member has checked which host answers for an item that is here.
    Confirmed { item: ItemRef, by: usize, answered: AddressResponder },
    /// The address from which this node sends has appeared or vanished.
    OwnAddress { present: bool },
    /// The present state of something around the node. It causes no output, so it is cheap to
    /// repeat.
    Host(HostState<'a>),
}

/// An operator's request for one item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemAction {
    /// Takes it down on all servers.
    Stop,
    /// Ends a stop.
    Start,
    /// Ends its checks and repairs.
    Pause,
    /// Ends a pause.
    Resume,
    /// Takes it down on this server, and brings it up again.
    Restart,
    /// Calls its `alive` hook on this server. The driver has told the script which resources to
    /// restart.
    RestartInPlace,
}

/// How a change of the config is made.
#[derive(Clone, Debug, Default)]
pub struct ChangeOptions {
    pub mode: ChangeMode,
    /// How much of a config file counts.
    pub scope: MergeScope,
    /// True to make the change even if an item loses its last server.
    pub allows_unserved: bool,
    /// True if the verification also waits for as long as the hooks of its items may take.
    pub awaits_hooks: bool,
    /// The scripts that come with the change, if they are not those in use.
    pub scripts: Option<Arc<dyn ScriptRules>>,
    /// The result of [`LocalSettings::read`] for the command's file, if the caller has it. The node
    /// then need not parse the file.
    pub parsed_file: Option<Arc<(FileLayer, LocalSettings)>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeMode {
    /// The answer comes when the change is stored.
    #[default]
    Apply,
    /// The answer comes when the affected items are served again.
    ApplyAndVerify,
    /// Nothing changes. The answer is the refusal that the change would get, or its effect.
    DryRun,
}

/// The systems that a program has declared, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProgramSystems(pub BTreeMap<String, SystemRole>);

/// The reason why a program is not ready yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ProgramWait {
    /// It may still declare a system.
    #[default]
    Declarations,
    /// The handler of this item has failed.
    FailedItem { system: String, item: String },
    /// It serves too few items of this system.
    Share { system: String, served: usize, share: usize },
}

/// A program's part in a system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SystemRole {
    /// It has a handler for the items.
    Serves,
    /// It only wants to know their owners.
    Observes,
    /// It has had a handler, and has withdrawn that.
    Stopped,
}

impl ProgramSystems {
    pub(crate) fn role(&self, system: &str) -> Option<SystemRole> {
        self.0.get(system).copied()
    }

    pub(crate) fn serves(&self, system: &str) -> bool {
        self.role(system) == Some(SystemRole::Serves)
    }

    pub(crate) fn served(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, role)| **role == SystemRole::Serves).map(|(name, _)| name.as_str())
    }

    /// Returns whether there are systems, and the program serves none of them.
    pub(crate) fn only_observes(&self) -> bool {
        !self.0.is_empty() && self.served().next().is_none()
    }
}

/// Why a process cannot serve a system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemFault {
    /// One line for the operator.
    pub problem: String,
    /// True if it may come back by itself. Its end is then followed by a hold-down.
    pub may_recur: bool,
}

/// A driver's inspection of its host for a config that is not in use. All positions are those of
/// that config.
#[derive(Debug)]
pub struct HostInspection {
    pub config: Arc<Config>,
    /// The items whose interfaces, routes and files have to be there.
    pub items: Vec<ItemRef>,
    /// The health checks to run once.
    pub checks: Vec<CheckRef>,
    /// The addresses that no other host may have, each with its item. The first ones matter most.
    pub addresses: Vec<(ItemRef, IpAddr)>,
}

/// The result of a [`HostInspection`].
#[derive(Clone, Debug, Default)]
pub struct HostFindings {
    pub problems: Vec<HostProblem>,
    /// The checks that did not pass, each with its error.
    pub failed_checks: BTreeMap<CheckRef, String>,
}

/// Something that a host lacks for an item, such as an interface or a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostProblem {
    /// The item's position in the config that was inspected.
    pub item: ItemRef,
    /// One line for the operator.
    pub reason: String,
    /// False if the item can come up nevertheless.
    pub is_fatal: bool,
}

/// A state that the driver reports in each turn, whether it has changed or not.
#[derive(Debug)]
pub enum HostState<'a> {
    /// Whether this host has a fence.
    Fenced(bool),
    /// Whether the longest lease that this node may grant is stored on disk. Otherwise it grants
    /// none (rule R4).
    LeaseStored(bool),
    /// How many commands of each item run here.
    RunningCommands(BTreeMap<ItemId, usize>),
    /// Which servers are still draining connections of items that have moved.
    DrainingConnections(&'a [DrainingConnections]),
}

/// A task for the driver.
#[derive(Debug)]
pub enum Output {
    /// Send a datagram.
    Datagram { to: SocketAddr, data: Vec<u8> },
    /// Send a frame over TCP, and read one. A frame is a big-endian `u32`, and that many bytes.
    Stream { to: SocketAddr, data: Vec<u8> },
    /// Like [`Self::Stream`], but the only failure that is reported is [`Input::PortClosed`].
    Poll { to: SocketAddr, data: Vec<u8> },
    /// The answer to a [`Input::StreamRequest`].
    StreamReply { conn: u64, data: Vec<u8> },
    /// Resolve a host name.
    Lookup { name: String },
    /// Write to the disk.
    Store(StateWrite),
    /// Run a hook, and answer with [`Input::HookDone`]. Hooks of one item never overlap.
    Hook(HookCall),
    /// Do something else on the host, or in the program.
    Effect(Effect),
    /// The answer to a [`Input::Command`]: one line for the operator.
    Response { request: u64, result: Result<String, CommandFailure> },
    /// Log this as an error.
    Alert(Alert),
    /// The node has released everything, and takes no more inputs.
    Stopped(StopReason),
}

/// Something that the next start must know.
#[derive(Debug)]
pub enum StateWrite {
    /// The generation. It is stored before any later output.
    Generation(u64),
    /// The longest lease that this node may have promised. It is stored before any later output.
    LongestLease(Duration),
    /// The key ring. It is stored before any later output.
    Keys(StoredKeys),
    /// The drained servers and the unclean items. They are stored soon.
    Flags(StoredFlags),
    /// Like [`Self::LongestLease`], for the leases of items with a `stop_timeout`, and including
    /// that time. Zero if there are none.
    LongestStop(Duration),
    /// The services that have failed on this server. They are stored soon.
    Bans(Vec<u8>),
    /// In which configs each definition of a script's item was valid. It is stored soon.
    Definitions(Vec<u8>),
    /// Replaces the catalog's file if `whole`, or else appends to it. Only one such write is in
    /// progress at a time.
    Catalog { id: u64, bytes: Vec<u8>, whole: bool },
    /// The config file that was merged last; empty if there is none. It is stored after earlier
    /// writes of the catalog.
    LoadedFile(Vec<u8>),
    /// Replaces the voter's state atomically. Only one such write is in progress at a time.
    VoterState(Vec<u8>),
}

/// A resource of a service that runs on a host, although flip has not started it there.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct ResourceCopy {
    /// Its position in the service's `group`.
    pub position: usize,
    /// The name that the status shows.
    pub name: String,
    /// True if it is a fault even beside a holder. A mount may be meant to be everywhere.
    pub is_exclusive: bool,
}

/// The state of a service's units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServiceSight {
    /// Each one runs as before, or was stopped cleanly.
    Settled,
    /// One is between two runs, or has begun a new one since the last look.
    Restarting,
    /// Somebody else is starting or stopping one.
    Pending,
    /// One has failed, and systemd does not restart it.
    Crashed,
}

/// An output for the user of a node: the daemon's systems, or a program's handlers.
#[derive(Debug)]
pub enum Effect {
    /// The node uses this config from here on. Positions in later inputs and outputs refer to it.
    Config(Arc<Config>),
    /// Something has happened.
    Event(Event),
    /// Run the `post` hook of a system.
    Post(PostCall),
    /// Abort a hook. The driver still reports the end of that hook.
    Cancel { hook: u64 },
    /// Extend the time for which the kernel keeps these items, before any later output.
    Refresh(RefreshCall),
    /// Run a health check.
    Check(CheckCall),
    /// Call the `observe` of an item's script.
    Monitor { id: ItemId, item: ItemRef },
    /// Find the resources of a service that run on this host outside of flip. Only a driver that
    /// has set `HostSetup::inspects_host` is asked.
    ProbeResources { id: ItemId, item: ItemRef },
    /// Find out what this host lacks to bring up the items of a config that is not in use. Only a
    /// driver that has set `HostSetup::inspects_host` is asked.
    InspectHost { id: u64, inspection: HostInspection },
    /// Stop announcing an item, because another server is about to take it.
    StopAnnouncing { item: ItemRef },
    /// Probe with ARP or NDP whether a host still has an item.
    Probe { item: ItemRef },
    /// Send an ICMP echo request to the witness, which must answer for this node's votes against
    /// other servers to count.
    PingWitness { nonce: u16 },
    /// A message from the same system on another node.
    Message { from: usize, topic: u8, data: Vec<u8> },
    /// A query for the program, from a holder of the cluster's key. It has a minute to answer.
    Query { id: u64, text: String },
}

impl From<StateWrite> for Output {
    fn from(write: StateWrite) -> Self {
        Self::Store(write)
    }
}

impl From<Effect> for Output {
    fn from(effect: Effect) -> Self {
        Self::Effect(effect)
    }
}

impl From<Alert> for Output {
    fn from(alert: Alert) -> Self {
        Self::Alert(alert)
    }
}

/// Something that has happened to the cluster as a whole, and that its operator must hear of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Alert {
    /// Another cluster with the same name and key has a member at this address. `prevails` is true
    /// if this server's cluster wins, and false if this server follows the other cluster.
    SplitBrain { other: SocketAddr, prevails: bool },
    /// These systems of this server's former cluster conflict with the config of its new one.
    SystemsNotMerged { systems: Vec<String> },
    /// A node that is embedded as a library has no quorum, because these voters are missing.
    /// `recover_after` waits for the silent addresses in `listed`.
    NoQuorum { missing: Vec<String>, listed: Vec<SocketAddr> },
    /// A forced change of the voters is in the config, but has no effect, for this reason.
    ForceRefused(String),
    /// This member has given up on these voters, and has started a new set of voters without them.
    Recovered { missing: Vec<String>, cause: RecoveryCause },
}

/// The reason why a member considers the missing voters permanently gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryCause {
    /// Its program has called `force_quorum`.
    Forced,
    /// They have been absent from DNS for `recover_after`.
    Unlisted,
    /// The other voters had stopped and left a single voter, and nothing listens at its address any
    /// more.
    PortClosed,
}

impl fmt::Display for Alert {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SplitBrain { other, prevails } => {
                let outcome = if *prevails {
                    "it gives up its leases, and this cluster's holders draw new fencing tokens"
                } else {
                    "this server gives up its leases, and follows that cluster"
                };
                write!(
                    f,
                    "split brain: {other} is in another cluster with the same name and key; {outcome}; \
                     check what the holders on both sides wrote while they were apart"
                )
            }
            Self::SystemsNotMerged { systems } => write!(
                f,
                "cannot merge the items of {} into the other cluster: they conflict with its config; add them \
                 again",
                systems.join(", ")
            ),
            Self::NoQuorum { missing, listed } if !listed.is_empty() => write!(
                f,
                "no quorum, so no leases: waiting for the voters {}; `recover_after` waits while DNS lists {}, \
                 where voters may still run; if those pods are gone for good, delete them",
                missing.join(", "),
                list_addresses(listed)
            ),
            Self::ForceRefused(why) => write!(f, "cannot go on without the missing voters: {why}"),
            Self::NoQuorum { missing, .. } => write!(
                f,
                "no quorum, so no leases: waiting for the voters {}; if they run, check that UDP reaches the \
                 addresses that they `advertise`; if they are gone for good, call `Cluster::force_quorum` on \
                 one member, or stop all members and start them without state",
                missing.join(", ")
            ),
            Self::Recovered { missing, cause } => {
                let why = match cause {
                    RecoveryCause::Forced => "`force_quorum` was called",
                    RecoveryCause::Unlisted => {
                        "they have lost their state or been absent from DNS for `recover_after`"
                    }
                    RecoveryCause::PortClosed => "the port of the last voter to stop is closed",
                };
                write!(f, "continuing without the voters {}: {why}", missing.join(", "))
            }
        }
    }
}

/// Returns the first of these addresses, for a message.
pub(crate) fn list_addresses(addresses: &[SocketAddr]) -> String {
    const MAX_LISTED: usize = 8;

    let first: Vec<_> = addresses.iter().take(MAX_LISTED).map(SocketAddr::to_string).collect();
    match addresses.len() - first.len() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Why a node has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// It was asked to leave.
    Left,
    /// The cluster's config no longer names it.
    Removed,
    /// The node at this address has the same id.
    Duplicate(SocketAddr),
}

/// Why a command has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandFailure {
    /// The kind of failure, for callers that act on it.
    pub kind: FailureKind,
    /// One line for the operator, with the remedy.
    pub message: String,
}

/// The kinds of [`CommandFailure`] that a caller can tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Nothing has changed.
    Refused,
    /// Nothing has changed, because this server has not got the cluster's catalog yet.
    CatalogIncomplete,
    /// Nothing has changed, because the voters accept no change of their set for some seconds.
    VotersBusy,
    /// Nothing has changed, because a cluster may still run at the seeds.
    SeedsMayRun,
    /// A concurrent edit has replaced this one.
    Overwritten,
    /// The edit is in effect and on this disk, but has not reached a majority in time, or its items
    /// are not up yet.
    Late,
    /// The edit is in effect, and has left an item unserved.
    Unserved,
}

impl CommandFailure {
    pub(crate) fn new(kind: FailureKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into() }
    }
}

impl From<String> for CommandFailure {
    fn from(message: String) -> Self {
        Self::new(FailureKind::Refused, message)
    }
}

impl From<&str> for CommandFailure {
    fn from(message: &str) -> Self {
        Self::new(FailureKind::Refused, message)
    }
}

impl fmt::Display for CommandFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for CommandFailure {}

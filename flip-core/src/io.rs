//! The commands, calls and results that [`Input`](crate::Input) and [`Output`](crate::Output)
//! carry.
//!
//! A *position* is an index into the lists of the present config. Rules such as R6 are in
//! `docs/internals/guarantees.md`.

use std::fmt;
use std::time::Duration;

pub use crate::base::event::HookAction;
use crate::base::event::Reason;
use crate::base::id::{CheckRef, ItemRef};
use crate::base::time::Time;
use crate::catalog::{Edit, ResolvedScript};
use crate::config::ClusterKey;
#[cfg(doc)]
use crate::config::Config;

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

/// The time for which the kernel keeps an address without a refresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// Whole seconds from the system call on (`valid_lft`); [`Lifetime::FOREVER`] for no expiry.
    /// Zero if less than a second is left, or if a kernel might expire the address too late: then a
    /// fence must disable it at `latest`. A node gives such a lifetime only if its driver has a
    /// fence.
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
    /// Repeated in [`Input::Refreshed`](crate::Input::Refreshed).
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
    /// Repeated in [`Input::Checked`](crate::Input::Checked).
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
    /// Repeated in [`Input::HookDone`](crate::Input::HookDone).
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
    /// Repeated in [`Input::HookDone`](crate::Input::HookDone).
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

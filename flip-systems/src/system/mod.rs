//! The interface between a node and the resources that it manages.
//!
//! An *item* is a resource that fails over, such as an IP address. A [`System`] brings items of one
//! kind up and down on this server; these calls are the *hooks*. A [`Handler`] creates the systems
//! that a config names. Systems report changes that no hook made through [`Drift`].

pub mod bus;
pub(crate) mod delay;
pub mod memory;
pub mod post;
pub(crate) mod program_hooks;
pub mod tasks;
pub(crate) mod token;
pub(crate) mod trial;
pub(crate) mod via;

use std::collections::BTreeMap;
use std::fmt;

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use flip_core::Lifetime;
use flip_core::config::Config;
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use tokio::sync::Notify;

pub use self::bus::{Bus, BusMessage, TakeoverCheckResult};
pub use self::token::fencing_token;
pub use crate::aliases::system::*;

use flip_runtime::os::lock;

/// A running hook. It does nothing before it is polled; `Err` carries one line for the operator.
pub type HookFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// A running query for the items that are here. It does nothing before it is polled; `Err` carries
/// one line for the operator.
pub type ObserveFuture = Pin<Box<dyn Future<Output = Result<Vec<usize>, String>> + Send>>;

/// A running query whether one item is here; it yields none if that is unknown.
#[doc(hidden)]
pub type PresenceFuture = Pin<Box<dyn Future<Output = Option<bool>> + Send>>;

/// The parameters of one call of a hook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The reason for the call.
    pub reason: Reason,
    /// The hook is cancelled after this time. One that can fail by itself, with a better message,
    /// should do so earlier.
    pub timeout: std::time::Duration,
    /// How long the item may stay here without being refreshed. Systems whose items do not expire
    /// can ignore it.
    pub lifetime: Lifetime,
}

/// The implementation of one system of the config on this server. Its methods identify an item by
/// its position in the list with which the system was opened. Items that are added to the config of
/// a running node are served by another instance, which is opened for them alone.
///
/// All methods must be idempotent: bringing up an item that is up, and taking down one that is
/// down, succeed. A future that is dropped after its timeout may or may not have taken effect.
pub trait System: Send + Sync {
    /// Brings the item up here and starts to announce it. Completes when the item is up and was
    /// announced once, or is queued for that: many at once are announced at a limited pace.
    fn alive(&self, item: usize, context: &Context) -> HookFuture;

    /// Extends the lifetime of items that [`System::alive`] brought up or [`System::observe`]
    /// found, within this call. Returns the items that could not be extended, because they were
    /// gone or `latest` had passed; none of those is here afterwards. The default is for systems
    /// whose items do not expire.
    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let _ = (items, lifetime);
        Vec::new()
    }

    /// Takes the item down and stops announcing it. Completes when the item is gone.
    fn down(&self, item: usize, context: &Context) -> HookFuture;

    /// Announces an item that is here again, from the start. The default is for systems that
    /// announce nothing.
    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        let _ = (item, context);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Stops announcing the item, which another server is about to take, and leaves it as it is.
    /// The default is for systems that announce nothing.
    fn hush(&self, item: usize) {
        let _ = item;
    }

    /// Probes whether a member still answers for the item on the network, before the item is taken
    /// over from a server that is unreachable (`arp_witness`). Runs in the background and reports
    /// [`SystemReport::Looked`]. The default is for systems that cannot probe: the node then waits
    /// for at most two seconds.
    fn look(&self, item: usize) {
        let _ = item;
    }

    /// Returns the items that are really here, no matter who brought them up.
    fn observe(&self) -> ObserveFuture;

    /// Checks an item that should be here, every `observe_interval`. The default is for systems
    /// that report changes by themselves.
    #[doc(hidden)]
    fn observe_item(&self, _item: usize) -> PresenceFuture {
        Box::pin(std::future::ready(None))
    }

    /// Releases everything kept for this item. It is down, is no longer served, and its position
    /// will not be used again. The default is for systems that keep nothing.
    fn forget(&self, item: usize) {
        let _ = item;
    }

    /// Applies a change of the node's config. `items` are those that this instance continues to
    /// serve: the position and the current entry of each. The properties that hooks see are
    /// unchanged; other settings may be read again. Servers may have been added or removed.
    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &flip_core::config::Item)]) {
        let _ = (assigned, items);
    }

    /// Receives a message that a system on another server sent with [`Bus::send`]. `from` is that
    /// server's number ([`Bus::number`]). The message comes from a holder of the cluster's key, and
    /// arrives once, late or never. All systems receive all topics, and ignore those of others. The
    /// loop waits for this call, so it must not block.
    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        let _ = (from, topic, data);
    }
}

/// A system that this server takes part in, passed to [`Handler::open`].
#[derive(Clone, Copy, Debug)]
pub struct SystemAssignment<'a> {
    /// Its number, which is the `system` of its `ItemRef`s: the position in the config with which
    /// the node was started. Each instance that is opened later has another number.
    pub position: usize,
    /// Its part of the config.
    pub system: &'a flip_core::config::System,
    /// How many servers before this one in the list have the same IP address, and so share its
    /// host.
    pub siblings: usize,
    /// The whole config, for the other servers in it.
    pub config: &'a Config,
}

/// Creates systems: the implementation of the names under `alive` and `down` in a config.
pub trait Handler: Send + Sync {
    /// The name under `alive`.
    fn alive(&self) -> &str;

    /// The name under `down`.
    fn down(&self) -> &str;

    /// Creates all systems of this handler at once, so that they can share resources. They report
    /// external changes through `drift`, and send messages to other servers through `bus`.
    ///
    /// # Errors
    /// When one of them can't work here; then none is created.
    fn open(
        &self,
        systems: &[SystemAssignment<'_>],
        drift: &Arc<Drift>,
        bus: &Arc<Bus>,
    ) -> Result<OpenedSystems, OpenError>;
}

/// The result of [`Handler::open`].
pub struct OpenedSystems {
    /// One system for each assigned one, in the same order.
    pub systems: Vec<Arc<dyn System>>,
    /// Everything that was left behind by an earlier run of the daemon.
    pub leftovers: Vec<Leftover>,
}

/// Something that an earlier run of the daemon left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leftover {
    /// A description for the operator: `192.0.2.7/32 on eth0`.
    pub what: String,
    /// True if it was kept, because the config has it; otherwise it was removed.
    pub adopted: bool,
}

/// An unsolicited report of a system about an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SystemReport {
    /// Whether the links and other resources that the item needs here are available. If not, one
    /// line for the operator gives the reason.
    Usable(Option<String>),
    /// The interface of the item, if no neighbour receives announcements there.
    Quiet(Option<String>),
    /// Another host that has the MAC address of the item, in one line for the operator; `None` if
    /// it does not answer any more.
    SameMac(Option<String>),
    /// Set if the item is configured on this host outside of flip, with one line for the operator
    /// that describes it.
    HostHas(Option<String>),
    /// A host outside the cluster uses the item, which is here.
    Conflict {
        /// Its MAC address.
        with: String,
        /// True if the item must leave this server.
        give_up: bool,
    },
    /// The result of [`System::look`]: the holder of the item; `None` if nobody answered.
    Looked(Option<RespondingHost>),
}

/// A member that answers for an item on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RespondingHost {
    /// Its number ([`Bus::number`]); `None` for an unknown host, which may be a member that has not
    /// sent its MAC addresses yet.
    pub server: Option<usize>,
    /// Its MAC address.
    pub mac: [u8; 6],
}

/// The unsolicited reports of systems: changes that no hook made, and [`SystemReport`]s. Only the
/// last of each kind is kept for each item.
#[derive(Debug, Default)]
pub struct Drift {
    // There is at most one entry of a kind for each item, so no map needs a limit.
    changes: Mutex<BTreeMap<ItemRef, bool>>,
    change_ready: Notify,
    reports: Mutex<BTreeMap<(ItemRef, SystemReportKind), SystemReport>>,
    report_ready: Notify,
    preflights: Mutex<BTreeMap<ItemRef, Result<(), String>>>,
    preflight_ready: Notify,
}

/// The kind of a report. A later one replaces an earlier one of the same kind that was not taken
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SystemReportKind {
    Usable,
    Quiet,
    SameMac,
    HostHas,
    Conflict,
    ProbeResult,
}

impl Drift {
    /// Reports whether `item` is here. This replaces an earlier report about the same item that was
    /// not taken yet.
    pub fn put(&self, item: ItemRef, present: bool) {
        lock(&self.changes).insert(item, present);
        self.change_ready.notify_one();
    }

    /// Discards a pending report about `item`, which is out of date because its system has changed
    /// the item.
    pub fn forget(&self, item: ItemRef) {
        lock(&self.changes).remove(&item);
    }

    /// Queues a report about an item. This replaces an earlier one of the same kind that was not
    /// taken yet.
    pub fn report(&self, item: ItemRef, report: SystemReport) {
        let kind = match report {
            SystemReport::Usable(_) => SystemReportKind::Usable,
            SystemReport::Quiet(_) => SystemReportKind::Quiet,
            SystemReport::SameMac(_) => SystemReportKind::SameMac,
            SystemReport::HostHas(_) => SystemReportKind::HostHas,
            SystemReport::Conflict { .. } => SystemReportKind::Conflict,
            SystemReport::Looked(_) => SystemReportKind::ProbeResult,
        };
        lock(&self.reports).insert((item, kind), report);
        self.report_ready.notify_one();
    }

    pub(crate) fn take_report(&self) -> Option<(ItemRef, SystemReport)> {
        let first = lock(&self.reports).pop_first();
        first.map(|((item, _), report)| (item, report))
    }

    pub(crate) async fn next_report(&self) -> (ItemRef, SystemReport) {
        wait_for(&self.report_ready, || self.take_report()).await
    }

    /// Queues the result of a script's `preflight`.
    #[cfg(feature = "lua")]
    pub(crate) fn report_preflight(&self, item: ItemRef, result: Result<(), String>) {
        lock(&self.preflights).insert(item, result);
        self.preflight_ready.notify_one();
    }

    pub(crate) async fn next_preflight(&self) -> (ItemRef, Result<(), String>) {
        wait_for(&self.preflight_ready, || lock(&self.preflights).pop_first()).await
    }

    pub(crate) async fn next_change(&self) -> (ItemRef, bool) {
        wait_for(&self.change_ready, || lock(&self.changes).pop_first()).await
    }
}

/// Waits until `take` returns an entry of a queue whose writers notify `ready`. Cancel safe.
async fn wait_for<T>(ready: &Notify, take: impl Fn() -> Option<T>) -> T {
    loop {
        if let Some(entry) = take() {
            return entry;
        }
        ready.notified().await;
    }
}

/// The reason why the systems could not be opened.
#[derive(Debug)]
pub enum OpenError {
    /// The config names a handler that does not exist. Nothing was changed.
    UnknownHandler {
        /// Name of the system.
        system: String,
        /// `alive`, `down` or `post`.
        key: &'static str,
        /// The handler.
        name: String,
        /// The existing handlers.
        known: Vec<String>,
    },
    /// `alive` and `down` of a system do not match. Nothing was changed.
    Mismatch {
        /// Name of the system.
        system: String,
        /// The name under `alive`.
        alive: String,
        /// The name under `down`.
        down: String,
        /// The name that `down` should have.
        expected: String,
    },
    /// The system cannot handle an item. Nothing was changed.
    Item {
        /// Name of the system.
        system: String,
        /// The item.
        item: String,
        /// The expected kind of item.
        what: &'static str,
    },
    /// A setting of a system is wrong. Nothing was changed.
    Setting {
        /// Name of the system.
        system: String,
        /// The key within its `config`.
        key: &'static str,
        /// The expected and the actual value.
        what: String,
    },
    /// This process lacks a capability that the system needs. Nothing was changed.
    Capability {
        /// The missing capability.
        missing: &'static str,
    },
    /// The kernel refused something else.
    Kernel {
        /// The attempted action, to be read after "cannot".
        doing: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownHandler { system, key, name, known } => {
                let known = known.join(", ");
                write!(f, "system {system}: unknown handler {name:?} under {key:?}; available: {known}")
            }
            Self::Mismatch { system, alive, down, expected } => write!(
                f,
                "system {system}: the \"down\" handler {down:?} does not match the \"alive\" handler \
                 {alive:?}; expected {expected:?}"
            ),
            Self::Item { system, item, what } => write!(f, "system {system}: item {item:?}: expected {what}"),
            Self::Setting { system, key, what } => write!(f, "system {system}: config.{key}: {what}"),
            Self::Capability { missing } => write!(f, "{}", capability_missing(missing)),
            Self::Kernel { doing, source: _ } => write!(f, "cannot {doing}"),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        if let Self::Kernel { source, .. } = self { Some(source) } else { None }
    }
}

/// Returns the message for a missing capability, with the remedy.
pub(crate) fn capability_missing(missing: &str) -> String {
    format!(
        "{missing} is missing: restart flip as root, or grant it the required capabilities (systemd: \
         AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW; otherwise: setcap cap_net_admin,cap_net_raw+ep)"
    )
}

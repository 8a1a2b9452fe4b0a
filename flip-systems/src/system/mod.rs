//! The interface between a node and the resources that it manages.
//!
//! A [`System`] brings items of one kind up and down on this server; these calls are the *hooks*.
//!
//! "Here" means on this server.

#[doc(hidden)]
pub mod bus;
pub(crate) mod delay;
mod drift;
mod error;
pub(crate) mod guest;
#[doc(hidden)]
pub mod memory;
#[doc(hidden)]
pub mod post;
pub(crate) mod program_hooks;
pub mod tasks;
pub(crate) mod token;
pub(crate) mod trial;
pub(crate) mod via;

use std::pin::Pin;
use std::sync::Arc;

#[doc(inline)]
pub use flip_core::Lifetime;
use flip_core::config::Config;
use flip_core::event::Reason;
use tokio::sync::Notify;

#[doc(hidden)]
pub use self::bus::{Bus, BusMessage, TakeoverCheckResult};
pub(crate) use self::drift::Reporter;
#[doc(hidden)]
pub use self::drift::{Drift, RespondingHost, SystemReport};
pub use self::error::OpenError;
pub(crate) use self::error::capability_missing;
pub use self::token::fencing_token;

/// A running hook. It does nothing before it is polled; `Err` carries one line for the operator.
pub type HookFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// A running query for the items that are here. It does nothing before it is polled; `Err` carries
/// one line for the operator.
pub type ObserveFuture = Pin<Box<dyn Future<Output = Result<Vec<usize>, String>> + Send>>;

/// A running query whether one item is here; it yields none if that is unknown.
#[doc(hidden)]
pub type PresenceFuture = Pin<Box<dyn Future<Output = Option<bool>> + Send>>;

/// A question to the script of a service. It does nothing before it is polled, and yields none if
/// the script has no answer.
#[doc(hidden)]
pub type AnswerFuture = Pin<Box<dyn Future<Output = Option<serde_json::Value>> + Send>>;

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
/// its position in the list with which the system was opened.
///
/// Items that are added to the config of a running node are served by another instance. Its list
/// begins with all items that the node has known before, so no two items of a system ever have the
/// same position.
///
/// The hooks run on the runtime that has started the node, and a panic is an error of that call.
/// All methods must be idempotent: bringing up an item that is up, and taking down one that is
/// down, succeed. A future that is dropped after its timeout may or may not have taken effect.
pub trait System: Send + Sync {
    /// Brings the item up here and starts to announce it. Completes when the item is up and was
    /// announced once, or is queued for that: many at once are announced at a limited pace.
    fn alive(&self, item: usize, context: &Context) -> HookFuture;

    /// Extends the lifetime of items that [`System::alive`] brought up or [`System::observe`]
    /// found, within this call. Returns the items that could not be extended, because they were
    /// gone or the time `lifetime.latest` had passed; none of those is here afterwards. The default
    /// is for systems whose items do not expire.
    #[doc(hidden)]
    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let _ = (items, lifetime);
        Vec::new()
    }

    /// Takes the item down and stops announcing it. Completes when the item is gone.
    fn down(&self, item: usize, context: &Context) -> HookFuture;

    /// Announces an item that is here again, from the start. The default is for systems that
    /// announce nothing.
    #[doc(hidden)]
    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        let _ = (item, context);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Stops announcing the item, which another server is about to take, and leaves it as it is.
    /// The default is for systems that announce nothing.
    #[doc(hidden)]
    fn hush(&self, item: usize) {
        let _ = item;
    }

    /// Probes whether a member still answers for the item on the network, before the item is taken
    /// over from a server that is unreachable (`arp_witness`). Runs in the background and reports
    /// [`SystemReport::Looked`]. The default is for systems that cannot probe: the node then waits
    /// for at most two seconds.
    #[doc(hidden)]
    fn look(&self, item: usize) {
        let _ = item;
    }

    /// Returns the items that are really here, no matter who brought them up. The node asks at its
    /// start, and takes down those that belong to another server.
    fn observe(&self) -> ObserveFuture;

    /// Checks an item that should be here, every `observe_interval`. `None` means that the check
    /// has failed. The default is for systems that report changes by themselves.
    #[doc(hidden)]
    fn observe_item(&self, _item: usize) -> PresenceFuture {
        Box::pin(std::future::ready(Some(true)))
    }

    /// Asks one of the `QUESTIONS` of `resource_group.lua`.
    #[doc(hidden)]
    fn ask_service(&self, _item: usize, _question: &'static str) -> AnswerFuture {
        Box::pin(std::future::ready(None))
    }

    /// Releases everything kept for this item. It is down, is no longer served, and its position
    /// will not be used again. The default is for systems that keep nothing.
    #[doc(hidden)]
    fn forget(&self, item: usize) {
        let _ = item;
    }

    /// Applies a change of the node's config. `items` are those that this instance continues to
    /// serve: the position and the current entry of each. The properties that hooks see are
    /// unchanged; other settings may be read again. Servers may have been added or removed.
    #[doc(hidden)]
    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &flip_core::config::Item)]) {
        let _ = (assigned, items);
    }

    /// Receives a message that a system on another server sent with [`Bus::send`]. `from` is that
    /// server's number ([`Bus::number`]). The message comes from a holder of the cluster's key, and
    /// arrives once, late or never. All systems receive all topics, and ignore those of others. The
    /// loop waits for this call, so it must not block.
    #[doc(hidden)]
    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        let _ = (from, topic, data);
    }
}

/// A system that this server takes part in, passed to
/// [`Registry::register_with`](crate::Registry::register_with).
#[derive(Clone, Copy, Debug)]
pub struct SystemAssignment<'a> {
    /// The number that the system puts into `ItemRef::system` of its reports. For a system that is
    /// opened at the start, it is the position in the config. Each instance that is opened later
    /// gets a new number, which is no position.
    #[doc(hidden)]
    pub position: usize,
    /// Its part of the config.
    pub system: &'a flip_core::config::System,
    /// How many servers before this one in the list have the same IP address, and so share its
    /// host.
    #[doc(hidden)]
    pub siblings: usize,
    /// The whole config, for the other servers in it.
    pub config: &'a Config,
}

/// Creates systems: the implementation of the names under `alive` and `down` in a config.
#[doc(hidden)]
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
#[doc(hidden)]
pub struct OpenedSystems {
    /// One system for each assigned one, in the same order.
    pub systems: Vec<Arc<dyn System>>,
    /// Everything that was left behind by an earlier run of the daemon.
    pub leftovers: Vec<Leftover>,
}

/// Something that an earlier run of the daemon left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Leftover {
    /// A description for the operator: `192.0.2.7/32 on eth0`.
    pub what: String,
    /// True if it was kept, because the config has it; otherwise it was removed.
    pub adopted: bool,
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

/// Returns whether an item is taken from a server on which clients cannot use it, so that they
/// wait.
pub(crate) const fn is_rescue(reason: Reason) -> bool {
    matches!(reason, Reason::Failover | Reason::HealthCheck | Reason::Unusable)
}

//! The systems that this process has declared, and what their handles can read of them.
//!
//! The agent, which runs this process's member of the cluster, keeps a `DeclaredSystem` for each
//! system, and shares its `SystemView` with the program's `System` values. A *handler* is the
//! program's function that serves one item while this member owns it. The handler gets a `Lease`,
//! and a *grant* is the state behind that.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use flip_core::config::{Item, System};
use flip_core::internal::{Declaration, DeclarationKind, SystemRole, handler_conflict};
use flip_runtime::os::lock;
use serde_json::{Map, Value};
use tokio::sync::{mpsc, watch};

use super::hooks::UnfinishedHandlers;
use super::task::Handler;
use super::{OwnerSnapshot, Reply, wake_streams};
use crate::error::Error;
use crate::lease::{Grant, ItemSettings};

/// The state of a system that the agent writes, and the program reads.
#[derive(Default)]
pub(crate) struct SystemView {
    pub(crate) owners: ArcSwap<OwnerSnapshot>,
    /// The leases of the handlers in this process, by the name of the item.
    grants: RwLock<HashMap<Box<str>, Arc<Grant>>>,
    /// The last errors of the handlers that fail, likewise.
    failures: Mutex<BTreeMap<String, Error>>,
}

impl SystemView {
    pub(crate) fn grant(&self, item: &str) -> Option<Arc<Grant>> {
        self.grants.read().unwrap_or_else(PoisonError::into_inner).get(item).cloned()
    }

    pub(super) fn has_handlers(&self) -> bool {
        !self.grants.read().unwrap_or_else(PoisonError::into_inner).is_empty()
    }

    pub(crate) fn insert_grant(&self, item: &str, grant: Arc<Grant>) {
        self.grants.write().unwrap_or_else(PoisonError::into_inner).insert(item.into(), grant);
    }

    pub(crate) fn remove_grant(&self, item: &str) {
        self.grants.write().unwrap_or_else(PoisonError::into_inner).remove(item);
    }

    pub(crate) fn failures(&self) -> Vec<(String, Error)> {
        lock(&self.failures).clone().into_iter().collect()
    }

    pub(super) fn insert_failure(&self, item: &str, error: Error) {
        lock(&self.failures).insert(item.to_owned(), error);
    }

    pub(super) fn remove_failure(&self, item: &str) {
        lock(&self.failures).remove(item);
    }
}

/// The program's limits for the start and the stop of a system's handlers.
#[derive(Clone, Copy, Default)]
pub(crate) struct HandlerLimits {
    pub(crate) grace: Option<Duration>,
    pub(crate) warm_up: Option<Duration>,
    /// True if a handler waits for its turn before it loads. Its warm-up counts from then.
    pub(crate) queues_loads: bool,
    /// True if `warm_up` is only a default, which the system's `timeout` replaces.
    pub(crate) has_default_warm_up: bool,
    /// True if `leave` fails when a handler fails or is dropped. Otherwise that is only logged.
    pub(crate) must_finish: bool,
}

/// The agent's state of one system.
pub(crate) struct DeclaredSystem {
    pub(super) role: SystemRole,
    /// True if an earlier declaration of this name was stopped.
    pub(super) was_stopped: bool,
    /// None unless this process serves the system.
    pub(super) handler: Option<Handler>,
    pub(super) limits: HandlerLimits,
    pub(super) view: Arc<SystemView>,
    /// None unless its items are shards.
    pub(super) shard_count: Option<usize>,
    is_replicated: bool,
    /// The settings of the last item that has none of its own. Such handlers share them.
    common_settings: ItemSettings,
    /// The system's `config` from which those were made.
    config: Map<String, Value>,
    /// The calls of `stop` that wait for handlers, and the handlers that have not finished since.
    pub(super) stop_replies: Vec<Reply>,
    pub(super) unfinished: UnfinishedHandlers,
    /// True while the system gets no owners, because members still run another version of it
    /// (`SystemBuilder::replaces`).
    pub(super) waits_for_other_version: bool,
    /// Wakes the callers that wait for an owner.
    owners_changed: watch::Sender<()>,
    /// Wakes the streams of owners.
    pub(super) watchers: Vec<mpsc::Sender<()>>,
}

impl DeclaredSystem {
    pub(crate) fn new(
        handler: Option<Handler>,
        limits: HandlerLimits,
        declaration: &Declaration<'_>,
    ) -> Self {
        Self {
            role: if handler.is_some() { SystemRole::Serves } else { SystemRole::Observes },
            was_stopped: false,
            stop_replies: Vec::new(),
            unfinished: UnfinishedHandlers::default(),
            waits_for_other_version: false,
            handler,
            limits,
            view: Arc::default(),
            shard_count: (declaration.kind == DeclarationKind::Shards).then_some(declaration.items.len()),
            is_replicated: declaration.is_replicated,
            common_settings: ItemSettings::default(),
            config: Map::new(),
            owners_changed: watch::Sender::new(()),
            watchers: Vec::new(),
        }
    }

    /// Returns the view, and a channel that reports its changes and closes when the agent stops.
    pub(crate) fn subscribe(&self) -> (Arc<SystemView>, watch::Receiver<()>) {
        (Arc::clone(&self.view), self.owners_changed.subscribe())
    }

    pub(super) fn publish(&mut self, owners: OwnerSnapshot) {
        self.view.owners.store(Arc::new(owners));
        self.owners_changed.send_replace(());
        wake_streams(&mut self.watchers);
    }

    pub(super) fn settings_of(&mut self, system: &System, item: &Item) -> ItemSettings {
        if item.own.is_some() {
            return Arc::new(system.handler_settings(item));
        }

        if self.config != system.config {
            self.config.clone_from(&system.config);
            self.common_settings = Arc::new(system.handler_settings(item));
        }
        Arc::clone(&self.common_settings)
    }

    /// Returns why the handler cannot serve the cluster's `system`, which may have changed since
    /// the declaration.
    pub(super) fn conflict(&self, system: &System) -> Option<String> {
        let of_kind = handler_conflict(system, self.is_replicated).map(|conflict| conflict.to_string());
        of_kind.or_else(|| self.shard_count_conflict(system))
    }

    /// Returns a message if this process has declared another number of shards than the cluster's
    /// `system` has. It then serves none, because it would map keys to other shards than the rest
    /// of the cluster.
    pub(super) fn shard_count_conflict(&self, system: &System) -> Option<String> {
        let own = self.shard_count?;
        let theirs = system.shard_count();
        if own == theirs {
            return None;
        }
        let name = &system.name;
        Some(format!(
            "the cluster has {theirs} shards of {name}, and this process {own}; use the same count, or a new name with `replaces`"
        ))
    }
}

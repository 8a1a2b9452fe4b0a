//! The hooks for global items.
//!
//! The leader of a site runs a node in the federation, and that node calls these hooks when the
//! site gains or loses an item. The hooks do not touch the host. They edit the catalog of the
//! site's own cluster:
//!
//! - `alive` adds the item, and waits until a server of the cluster has it active.
//! - `down` removes the item, and waits until all servers have released it.
//! - `observe` reports which global items the cluster has.
//!
//! A removed item stays in the cluster's status as `retired` until all servers have released it.

use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::Edit;
use flip_core::config::{IsolationPolicy, ReleaseMechanism, SITE_HANDLERS};
use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, Status};
use flip_systems::system::{Context, HookFuture, ObserveFuture, System, SystemAssignment};
use flip_systems::{Handle, Registry};
use serde_json::{Map, Value};

/// The handlers of all systems of a federation.
pub const HANDLERS: [&str; 2] = [SITE_HANDLERS.0, SITE_HANDLERS.1];
/// Keys of a global item that control its placement among the sites. All other keys are passed on
/// to the cluster that holds the item, and so is `drop`.
const SITE_LEVEL_KEYS: [&str; 6] = ["global", "prefer", "servers", "apart", "isolated", "failback"];
/// How often the status is polled between events.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Adds the systems of a federation to a registry. `node` is that of the site's own cluster.
pub fn register(registry: &mut Registry, node: &Handle) {
    let node = node.clone();
    let [up, down] = HANDLERS;
    registry.register_with(up, down, move |assignment| GlobalItemHooks::new(node.clone(), assignment));
}

struct GlobalItemHooks {
    node: Handle,
    system: String,
    items: Vec<Arc<GlobalItem>>,
}

struct GlobalItem {
    name: String,
    /// Its settings for the cluster that holds it.
    settings: Map<String, Value>,
    /// True if it is `drop` among the sites.
    is_exclusive: bool,
}

impl System for GlobalItemHooks {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        let config = self.node.config();
        let system = config.systems.iter().find(|system| system.name == self.system);
        // Only the items of an ip system are released by the kernel.
        let is_ip = system.is_some_and(|system| system.release == ReleaseMechanism::Kernel);

        // Without a lease of the site too, a server that is cut off there would keep the item.
        let GlobalItem { name, is_exclusive, .. } = &*self.items[item];
        let needs_lease = *is_exclusive && system.is_some_and(|system| config.allows_drop(system));
        let present = system.and_then(|it| it.items.iter().find(|item| item.name == *name && !item.retired));
        let is_set = present.is_some_and(|it| !needs_lease || it.policy.isolated == IsolationPolicy::Drop);

        let value = self.items[item].catalog_entry(is_ip, needs_lease);
        let edit = (!is_set).then(|| Edit::SetItem { system: self.system.clone(), value, new: false });
        self.edit_and_wait(item, edit, context.timeout)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        let edit = Edit::RemoveItem { system: self.system.clone(), item: self.items[item].name.clone() };
        self.edit_and_wait(item, Some(edit), context.timeout)
    }

    fn observe(&self) -> ObserveFuture {
        let node = self.node.clone();
        let system = self.system.clone();
        let items = self.items.clone();
        Box::pin(async move {
            let status = node.status().await.ok_or("the daemon is shutting down")?;
            Ok((0..items.len())
                .filter(|at| {
                    find_item(&status, &system, &items[*at].name).is_some_and(|found| !found.retired)
                })
                .collect())
        })
    }
}

impl GlobalItemHooks {
    fn new(node: Handle, assignment: &SystemAssignment<'_>) -> Self {
        let items = assignment.system.items.iter().map(|item| {
            // `own` has the keys that are written in the item's own entry.
            let mut settings = item.own.clone().unwrap_or_default();
            for key in SITE_LEVEL_KEYS {
                settings.remove(key);
            }
            let is_exclusive = item.policy.isolated == IsolationPolicy::Drop;
            Arc::new(GlobalItem { name: item.name.clone(), settings, is_exclusive })
        });
        Self { node, system: assignment.system.name.clone(), items: items.collect() }
    }

    /// Submits the edit that adds or removes an item, if one is needed, and waits until the item is
    /// active in this cluster or has left its status.
    fn edit_and_wait(&self, item: usize, edit: Option<Edit>, limit: Duration) -> HookFuture {
        let node = self.node.clone();
        let system = self.system.clone();
        let name = self.items[item].name.clone();
        let is_removal = matches!(edit, Some(Edit::RemoveItem { .. }));

        Box::pin(async move {
            let mut events = node.events();
            let status = node.status().await.ok_or("the daemon is shutting down")?;
            if is_removal && find_item(&status, &system, &name).is_none() {
                return Ok(());
            }

            if let Some(edit) = edit {
                super::submit_edits(&node, vec![edit], limit).await?;
            }

            loop {
                let status = node.status().await.ok_or("the daemon is shutting down")?;
                let is_complete = match find_item(&status, &system, &name) {
                    Some(item) => !is_removal && is_active(item),
                    None => is_removal,
                };
                if is_complete {
                    return Ok(());
                }
                // The hook's timeout bounds this loop.
                let _ = tokio::time::timeout(STATUS_POLL_INTERVAL, events.recv()).await;
            }
        })
    }
}

impl GlobalItem {
    /// Returns the item's entry for the catalog of the cluster that holds it. An address without an
    /// `ip` key is named by its address. Another item without settings is written as a plain name.
    fn catalog_entry(&self, is_ip: bool, needs_lease: bool) -> Value {
        let mut entry = self.settings.clone();
        if needs_lease {
            entry.insert("isolated".to_owned(), "drop".into());
        }
        if is_ip {
            entry.entry("ip").or_insert_with(|| self.name.as_str().into());
            // The flag tells a merge of the cluster's config file that the federation added this
            // item.
            entry.insert("global".to_owned(), true.into());
        } else if entry.keys().all(|key| key == "name") {
            return self.name.as_str().into();
        }
        entry.insert("name".to_owned(), self.name.as_str().into());
        Value::Object(entry)
    }
}

fn find_item<'s>(status: &'s Status, system: &str, name: &str) -> Option<&'s ItemStatus> {
    status.items.iter().find(|item| item.system == system && item.item == name)
}

fn is_active(item: &ItemStatus) -> bool {
    !item.retired && item.holders.iter().any(|holder| holder.state == ItemState::Active)
}

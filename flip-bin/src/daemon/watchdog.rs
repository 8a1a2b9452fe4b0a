//! Keeps [the watchdog](crate::commands::watchdog) armed for each item with `"fence": "watchdog"`
//! that may be up, at the deadline that the node gives.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use flip_core::config::Config;
use flip_core::id::{ItemId, ItemRef};
use flip_core::{HookAction, HookCall, Node, Time};
use flip_systems::internal::watchdog::{WatchdogOrder, check_host};
use flip_systems::system::HookFuture;

use super::guard::may_be_up;
use crate::shared::lock;

/// Clones share their state.
#[derive(Clone)]
pub struct Watchdog {
    server_dir: PathBuf,
    items: Arc<Mutex<BTreeMap<ItemId, FencedItem>>>,
}

struct FencedItem {
    order: WatchdogOrder,
    /// False until an `alive` hook has found the host fit. An earlier daemon may have armed it.
    is_armed: bool,
    is_sent: bool,
}

impl Watchdog {
    pub fn new(server_dir: &Path) -> Self {
        Self { server_dir: server_dir.to_owned(), items: Arc::default() }
    }

    /// Arms the watchdog before `alive`, and disarms it after `down`.
    pub fn wrap_hook(&self, node: &Node, config: &Config, call: &HookCall, hook: HookFuture) -> HookFuture {
        let system = &config.systems[call.item.system];
        let spec = &system.items[call.item.item];
        if !spec.needs_watchdog || call.action == HookAction::Announce {
            return hook;
        }

        let (id, deadline) = (spec.id, node.reset_deadline(call.item).map(Time::as_nanos));
        let mut items = lock(&self.items);
        let item = items.entry(id).or_insert_with(|| {
            let (server, system, item) = (self.server_dir.clone(), system.name.clone(), spec.name.clone());
            FencedItem {
                order: WatchdogOrder { server, system, item, deadline },
                is_armed: false,
                is_sent: false,
            }
        });
        item.move_deadline(deadline);

        let watchdog = self.clone();
        if call.action == HookAction::Alive {
            Box::pin(async move {
                watchdog.arm(id).await?;
                hook.await
            })
        } else {
            // The next turn would be too late: the guard's record of the item goes before it.
            Box::pin(async move { hook.await.inspect(|()| watchdog.disarm(id)) })
        }
    }

    /// Follows the leases. Call it after each turn of the event loop.
    pub fn turn(&self, node: &Node) {
        lock(&self.items).retain(|id, item| {
            // `flip confirm-released` and an edit end the fence without a hook.
            let Some(at) = node.item_ref(*id).filter(|at| is_fenced(node, *at)) else {
                return !item.disarm();
            };

            item.move_deadline(node.reset_deadline(at).map(Time::as_nanos));
            // After a failure, the next turn tries again.
            if item.is_armed && !item.is_sent {
                item.is_sent = item.order.send().is_ok();
            }
            true
        });
    }

    async fn arm(&self, id: ItemId) -> Result<(), String> {
        check_host().await?;
        let confirmed = match lock(&self.items).get_mut(&id) {
            // An edit has just removed the fence.
            None => return Ok(()),
            Some(item) if item.order.deadline.is_none() => {
                return Err("`fence` needs a newer release of flip on all voters".to_owned());
            }
            Some(item) => {
                item.is_armed = true;
                item.order.send_confirmed()
            }
        };
        confirmed.await
    }

    fn disarm(&self, id: ItemId) {
        lock(&self.items).retain(|known, item| *known != id || !item.disarm());
    }
}

fn is_fenced(node: &Node, at: ItemRef) -> bool {
    node.config().systems[at.system].items[at.item].needs_watchdog && may_be_up(node, at)
}

impl FencedItem {
    /// The last deadline stands if there is no new one.
    fn move_deadline(&mut self, deadline: Option<u64>) {
        if deadline.is_some() && deadline != self.order.deadline {
            self.order.deadline = deadline;
            self.is_sent = false;
        }
    }

    /// Returns false if this has to be tried again. A host without the socket has nothing armed.
    fn disarm(&mut self) -> bool {
        self.is_armed = false;
        let sent = WatchdogOrder { deadline: None, ..self.order.clone() }.send();
        !sent.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

//! Runs the `notify` program of an item when the item's state on this server changes. The event
//! loop passes each event of the node to the `Notifier`.
//!
//! The program gets one of the events `acquired`, `released`, `failing` and `standby`. It runs in
//! the background, so no takeover waits for it. While it runs for `standby` or `released`, it may
//! be preparing its service for a later takeover. The node is informed of that, and leaves the item
//! on its current server meanwhile.
//!
//! Runs for one item never overlap. If the state changes during a run, the next run gets only the
//! newest state: after `released` and then `acquired`, it gets `acquired`.
//!
//! A program also gets the initial state of its item: after the daemon starts, and when the config
//! names a new program or item. That is the *catch-up*, and the only source of `standby`, which
//! means that the item is not here. So a service does not stay in the role that it had before a
//! reboot until the next failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, Executable};
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use crate::process::external;
use crate::process::launcher::Launcher;
use crate::system::program_hooks::{item_environment, reason};

/// How many programs run at once.
const MAX_CONCURRENT_PROGRAMS: usize = 64;

/// The items that have a program, each with its latest notification.
pub(crate) struct Notifier {
    /// For each item, the channel to the task that runs its program. It keeps one entry.
    items: BTreeMap<ItemId, watch::Sender<Option<ItemNotification>>>,
    tasks: JoinSet<()>,
    update_sender: mpsc::UnboundedSender<PreparationUpdate>,
    updates: mpsc::UnboundedReceiver<PreparationUpdate>,
    /// Limits how many programs run at once.
    permits: Arc<Semaphore>,
    /// True if there may be programs that have not received their initial state yet.
    catch_up_pending: bool,
}

impl Default for Notifier {
    fn default() -> Self {
        let (update_sender, updates) = mpsc::unbounded_channel();
        Self {
            items: BTreeMap::new(),
            tasks: JoinSet::new(),
            update_sender,
            updates,
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PROGRAMS)),
            catch_up_pending: true,
        }
    }
}

/// Reports that the program of an item has started or finished preparing this server.
pub struct PreparationUpdate {
    pub(crate) item: ItemId,
    pub(crate) is_preparing: bool,
}

/// A change of an item, with everything that its program gets.
#[derive(Clone)]
struct ItemNotification {
    program: Arc<Executable>,
    event: &'static str,
    item: String,
    environment: Vec<(&'static str, String)>,
    launcher: Launcher,
    timeout: Duration,
}

/// Returns the event name that programs get for a state; `None` for transitional states.
const fn event_name(state: ItemState) -> Option<&'static str> {
    match state {
        ItemState::Active => Some("acquired"),
        ItemState::Standby => Some("released"),
        ItemState::Failing | ItemState::Unclean => Some("failing"),
        ItemState::Acquiring | ItemState::Releasing => None,
    }
}

impl Notifier {
    /// Notifies the program of an item of a change, if it has one. `cause` is the root cause of the
    /// move, if known, and replaces the event's own reason. `outage` is how long no server held the
    /// item.
    pub(crate) fn handle_event(
        &mut self,
        event: &Event,
        cause: Option<Reason>,
        outage: Option<Duration>,
        config: &Config,
    ) {
        match event {
            Event::Item { item, to, reason, .. } => {
                if let Some(name) = event_name(*to) {
                    self.notify(*item, name, cause.unwrap_or(*reason), outage, config);
                }
            }
            // Two servers held the item, and this server keeps it. The program on the other server
            // may have taken a resource that only one host can have, so the program here runs
            // again.
            Event::Kept { item } => self.notify(*item, "acquired", Reason::Adopted, None, config),
            _ => {}
        }
    }

    /// Notes that the config may name other programs or items.
    pub(crate) const fn config_changed(&mut self) {
        self.catch_up_pending = true;
    }

    /// Returns whether [`Self::catch_up`] is to be called.
    pub(crate) const fn needs_catch_up(&self) -> bool {
        self.catch_up_pending
    }

    /// Sends the initial state to each program that has not been notified yet. If the item is being
    /// acquired or released, the notification follows when that completes.
    pub(crate) fn catch_up(&mut self, config: &Config, state: impl Fn(ItemRef) -> ItemState) {
        self.catch_up_pending = false;

        // Entries that are not put back are dropped, which ends their tasks.
        let mut previous = std::mem::take(&mut self.items);
        for system in config.my().systems.iter().copied() {
            for (item, spec) in config.systems[system].items.iter().enumerate() {
                let Some(program) = &spec.notify else { continue };

                let mut is_notified = false;
                if let Some(sender) = previous.remove(&spec.id) {
                    is_notified = sender.borrow().as_ref().is_some_and(|last| last.program == *program);
                    self.items.insert(spec.id, sender);
                }

                if !is_notified && !spec.retired {
                    let at = ItemRef { system, item };
                    self.notify_initial_state(at, state(at), config);
                }
            }
        }
    }

    fn notify_initial_state(&mut self, at: ItemRef, state: ItemState, config: &Config) {
        // No move has caused this state, so the reason is that of a start: programs see `Home` as
        // "start", and `Adopted` means that the item was found on this server.
        if state == ItemState::Standby {
            self.notify(at, "standby", Reason::Home, None, config);
        } else if let Some(event) = event_name(state) {
            self.notify(at, event, Reason::Adopted, None, config);
        }
    }

    fn notify(
        &mut self,
        at: ItemRef,
        event: &'static str,
        cause: Reason,
        outage: Option<Duration>,
        config: &Config,
    ) {
        let system = &config.systems[at.system];
        let item = &system.items[at.item];
        let Some(program) = &item.notify else { return };
        // In a trial, another tool manages the items, and flip must have no effect on the host.
        if system.trial {
            return;
        }

        let mut environment = item_environment(&config.my().id, &system.name, &item.name);
        environment.extend([("FLIP_EVENT", event.to_owned()), ("FLIP_REASON", reason(cause).to_owned())]);
        if let Some(outage) = outage {
            environment.push(("FLIP_AFTER_MS", outage.as_millis().to_string()));
        }
        let notification = ItemNotification {
            program: Arc::clone(program),
            event,
            item: item.name.clone(),
            environment,
            launcher: Launcher::of(system),
            timeout: system.hook_timeout(&config.timing),
        };

        // The first notification of an item starts the task that runs its program.
        let sender = self.items.entry(item.id).or_insert_with(|| {
            let (sender, changes) = watch::channel(None);
            let permits = Arc::clone(&self.permits);
            self.tasks.spawn(run_notifications(changes, permits, item.id, self.update_sender.clone()));
            sender
        });
        sender.send_replace(Some(notification));
    }

    /// Waits until an item's program starts or finishes preparing this server.
    pub(crate) async fn next_preparation(&mut self) -> Option<PreparationUpdate> {
        self.updates.recv().await
    }

    /// Waits until every program has run for the last change of its item.
    pub(crate) async fn finish(mut self) {
        self.items.clear();
        while self.tasks.join_next().await.is_some() {}
    }
}

impl ItemNotification {
    async fn run(self) {
        let Self { program, event, item, environment, launcher, timeout } = self;
        let args = [&program.args[..], &[event.to_owned(), item.clone()]].concat();
        let run = launcher.scope(external::run(&program.path, &args, &environment, ""));

        let timeout_message = format!("{program} timed out after {timeout:?}");
        let error = match external::with_timeout(timeout, &timeout_message, run).await {
            Ok(Ok(None)) => return,
            Ok(Ok(Some(stderr_line))) => {
                // A shell script that continues after a failed command still exits with 0, so this
                // may be the only trace.
                tracing::info!(item, event, said = stderr_line, "the `notify` program wrote to stderr");
                return;
            }
            Ok(Err(fault)) => fault.text(),
            Err(why) => why,
        };
        tracing::warn!(item, event, error, "the `notify` program failed");
    }
}

/// Runs the program of one item for each change, until the item's entry is dropped.
async fn run_notifications(
    mut changes: watch::Receiver<Option<ItemNotification>>,
    permits: Arc<Semaphore>,
    item: ItemId,
    updates: mpsc::UnboundedSender<PreparationUpdate>,
) {
    while changes.changed().await.is_ok() {
        // The semaphore is never closed.
        let _permit = permits.acquire().await;
        let newest = changes.borrow_and_update().clone();
        let Some(notification) = newest else { continue };

        // A send fails only if the loop has stopped.
        if matches!(notification.event, "standby" | "released") {
            let _ = updates.send(PreparationUpdate { item, is_preparing: true });
        }
        notification.run().await;

        // If another run follows, the preparation is reported as finished only after that run.
        let has_next_run = changes.has_changed().unwrap_or(false);
        if !has_next_run {
            let _ = updates.send(PreparationUpdate { item, is_preparing: false });
        }
    }
}

//! Tells programs where items are (`notify`).
//!
//! An item's program runs beside everything else, so no takeover waits for it. But while it is told
//! that the item is not here, it may be getting its service ready for it: the node hears of that,
//! and leaves the item to a server that has it. It runs once at a time. If the item changes
//! meanwhile, the program is then told the newest state only:
//!
//! ```text
//!  acquired ─► program runs ─────────────► runs with "acquired"
//!                 released, acquired ──────┘
//! ```
//!
//! A program that has heard nothing of its item yet is told where the item is: after the start of
//! the daemon, and when the config names another program or item. So a service does not go on in
//! the role that it had before a reboot, and nobody has to wait for the next failover.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, Executable};
use flip_core::event::{Event, ItemState, Reason};
use flip_core::id::{ItemId, ItemRef};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;

use crate::process::external;
use crate::system::program_hooks::{item_environment, reason};

/// How many programs run at once.
const MAX_CONCURRENT_PROGRAMS: usize = 64;

/// The items with a program, and what each program has to be told.
pub(crate) struct Notifier {
    items: BTreeMap<ItemId, watch::Sender<Option<ItemNotification>>>,
    programs: JoinSet<()>,
    /// Items whose program begins to get this server ready (true), or has nothing more to do.
    preparing: (mpsc::UnboundedSender<PreparationUpdate>, mpsc::UnboundedReceiver<PreparationUpdate>),
    /// Limits how many of them run.
    permits: Arc<Semaphore>,
    /// True if there may be programs that have heard nothing of their item yet.
    catch_up_pending: bool,
}

impl Default for Notifier {
    fn default() -> Self {
        Self {
            items: BTreeMap::new(),
            programs: JoinSet::new(),
            preparing: mpsc::unbounded_channel(),
            permits: Arc::new(Semaphore::new(MAX_CONCURRENT_PROGRAMS)),
            catch_up_pending: true,
        }
    }
}

type PreparationUpdate = (ItemId, bool);

/// A change of an item, with everything that its program gets.
#[derive(Clone)]
struct ItemNotification {
    program: Arc<Executable>,
    event: &'static str,
    item: String,
    environment: Vec<(&'static str, String)>,
    timeout: Duration,
}

/// Returns the word for a state that programs are told.
const fn event_name(state: ItemState) -> Option<&'static str> {
    match state {
        ItemState::Active => Some("acquired"),
        ItemState::Standby => Some("released"),
        ItemState::Failing | ItemState::Unclean => Some("failing"),
        ItemState::Acquiring | ItemState::Releasing => None,
    }
}

impl Notifier {
    /// Tells the program of an item about a change, if it has one. The cause is missing if the
    /// change has only a reason. `outage` is for how long nobody had the item.
    pub(crate) fn handle_event(
        &mut self,
        event: &Event,
        cause: Option<Reason>,
        outage: Option<Duration>,
        config: &Config,
    ) {
        match event {
            Event::Item { item, to, reason, .. } => {
                if let Some(event) = event_name(*to) {
                    self.notify(*item, event, (cause.unwrap_or(*reason), outage), config);
                }
            }
            // The other server's program may have taken away what only one host can have.
            Event::Kept { item } => self.notify(*item, "acquired", (Reason::Adopted, None), config),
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

    /// Tells each program that has heard nothing of its item yet where the item is. If the item is
    /// just coming or going, the program is told when that has ended.
    pub(crate) fn catch_up(&mut self, config: &Config, state: impl Fn(ItemRef) -> ItemState) {
        self.catch_up_pending = false;
        let mut known = std::mem::take(&mut self.items);
        for system in config.my().systems.iter().copied() {
            for (item, spec) in config.systems[system].items.iter().enumerate() {
                let Some(program) = &spec.notify else { continue };
                if let Some(news) = known.remove(&spec.id) {
                    let has_heard = news.borrow().as_ref().is_some_and(|last| last.program == *program);
                    self.items.insert(spec.id, news);
                    if has_heard {
                        continue;
                    }
                }
                let at = ItemRef { system, item };
                match state(at) {
                    _ if spec.retired => {}
                    ItemState::Standby => self.notify(at, "standby", (Reason::Home, None), config),
                    state => {
                        if let Some(event) = event_name(state) {
                            self.notify(at, event, (Reason::Adopted, None), config);
                        }
                    }
                }
            }
        }
    }

    fn notify(&mut self, at: ItemRef, event: &'static str, why: (Reason, Option<Duration>), config: &Config) {
        let system = &config.systems[at.system];
        let item = &system.items[at.item];
        let Some(program) = item.notify.as_ref().filter(|_| !system.trial) else { return };
        let timeout = system.hooks.timeout.unwrap_or(config.timing.hook_timeout);
        let notice =
            ItemNotification::new(program, event, (&config.my().id, &system.name, &item.name), why, timeout);
        let (programs, places, preparing) = (&mut self.programs, &self.permits, &self.preparing.0);
        let news = self.items.entry(item.id).or_insert_with(|| {
            let (news, changes) = watch::channel(None);
            programs.spawn(run_notifications(changes, Arc::clone(places), item.id, preparing.clone()));
            news
        });
        news.send_replace(Some(notice));
    }

    /// Returns the next item whose program gets this server ready for it (true), or has ended.
    pub(crate) async fn next_preparation(&mut self) -> PreparationUpdate {
        match self.preparing.1.recv().await {
            Some(preparing) => preparing,
            None => std::future::pending().await,
        }
    }

    /// Waits until every program has been told the last change of its item.
    pub(crate) async fn finish(mut self) {
        self.items.clear();
        while self.programs.join_next().await.is_some() {}
    }
}

impl ItemNotification {
    fn new(
        program: &Arc<Executable>,
        event: &'static str,
        (node, system, item): (&str, &str, &str),
        (why, outage): (Reason, Option<Duration>),
        timeout: Duration,
    ) -> Self {
        let mut environment = item_environment(node, system, item);
        environment.extend([("FLIP_EVENT", event.to_owned()), ("FLIP_REASON", reason(why).to_owned())]);
        environment.extend(outage.map(|outage| ("FLIP_AFTER_MS", outage.as_millis().to_string())));
        Self { program: Arc::clone(program), event, item: item.to_owned(), environment, timeout }
    }

    async fn run(self) {
        let Self { program, event, item, environment, timeout } = self;
        let args = [&program.args[..], &[event.to_owned(), item.clone()]].concat();
        let run = external::run(&program.path, &args, &environment, "");
        let late = format!("{} took longer than {timeout:?} and was ended", program.path);
        let error = match external::with_timeout(timeout, &late, run).await {
            Ok(Ok(None)) => return,
            Ok(Ok(Some(said))) => {
                // A script that goes on after a failure ends well, and nobody else would tell.
                return tracing::info!(
                    item,
                    event,
                    said,
                    "the program under `notify` wrote to standard error"
                );
            }
            Ok(Err(fault)) => fault.text(),
            Err(late) => late,
        };
        tracing::warn!(item, event, error, "the program under `notify` failed");
    }
}

/// Runs the program of one item for each change, until the item's entry is dropped.
async fn run_notifications(
    mut changes: watch::Receiver<Option<ItemNotification>>,
    places: Arc<Semaphore>,
    item: ItemId,
    preparing: mpsc::UnboundedSender<PreparationUpdate>,
) {
    while changes.changed().await.is_ok() {
        // The semaphore is never closed.
        let _place = places.acquire().await;
        let notice = changes.borrow_and_update().clone();
        if let Some(notice) = notice {
            let say = |runs| {
                // The loop may have ended.
                let _ = preparing.send((item, runs));
            };
            if matches!(notice.event, "standby" | "released") {
                say(true);
            }
            notice.run().await;
            if !changes.has_changed().unwrap_or(false) {
                say(false);
            }
        }
    }
}

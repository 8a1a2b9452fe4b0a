//! Plugins: scripts that stay loaded, with timers and event handlers.
//!
//! A plugin's state lives as long as the engine. Its functions run one after the other, each with a
//! deadline of its own. If one takes too long or fails, the error is logged, and the plugin
//! continues. A plugin that cannot be loaded is tried again.
//!
//! This file has the daemon's end: `Plugins` starts one task per plugin, and sends it events.
//! `instance.rs` is that task, `reload.rs` replaces it, and `callbacks.rs` has the functions by
//! which a script registers its timers and handlers. `view.rs` decides when it is told the state of
//! the cluster, and `health.rs` whether it counts as failing.

mod callbacks;
mod health;
mod instance;
mod reload;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub(super) use self::callbacks::{PluginRegistry, create_function};
use self::health::{FIRST_RETRY_DELAY, FailureSender, MAX_RETRY_DELAY, PluginHealth};
use self::instance::Plugin;
use super::engine::{Engine, EngineContext};
use super::limits;
use super::script::Script;

/// Whether a hook is about to run, or has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookPhase {
    /// The hook is about to run.
    Will,
    /// The hook ended.
    Did,
}

/// An event for plugins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PluginEvent {
    /// An item comes up here (`up`) or goes down (`down`).
    Item {
        /// True if it comes up.
        up: bool,
        /// Before or after the hook.
        phase: HookPhase,
        /// The system.
        system: String,
        /// The item.
        item: String,
        /// The reason, with the name that scripts see.
        reason: String,
        /// The error, if it failed.
        error: Option<String>,
    },
    /// The members, their facts or the holders of items may have changed (`view`).
    View,
}

impl PluginEvent {
    const fn name(&self) -> &'static str {
        match self {
            Self::Item { up: true, .. } => "up",
            Self::Item { up: false, .. } => "down",
            Self::View => "view",
        }
    }
}

/// The running plugins of a node. Dropping it stops them.
pub struct Plugins {
    running: Vec<RunningPlugin>,
    /// The time limit for each call of a handler or timer.
    timeout: Duration,
    view_changes: watch::Sender<()>,
    failures: FailureSender,
}

struct RunningPlugin {
    script: Arc<Script>,
    events: mpsc::Sender<PluginEvent>,
    /// Asks the plugin to stop; `None` once that was done.
    stop: Option<oneshot::Sender<StopReply>>,
    /// True if events were dropped since the last one was accepted, so that the warning is logged
    /// only once.
    is_dropping_events: bool,
}

/// The channel on which a plugin reports that its `stop` handlers have run.
type StopReply = oneshot::Sender<()>;

/// A plugin's own ends of its channels.
struct PluginInbox {
    events: mpsc::Receiver<PluginEvent>,
    stop_request: oneshot::Receiver<StopReply>,
    view_changes: watch::Receiver<()>,
    health: PluginHealth,
}

/// A plugin could not be loaded.
struct LoadFailure {
    why: String,
    /// Its channels, for another version of it.
    inbox: PluginInbox,
}

impl RunningPlugin {
    fn new(script: &Arc<Script>, plugins: &Plugins) -> (Self, PluginInbox) {
        let (event_sender, events) = mpsc::channel(limits::PLUGIN_QUEUE_CAPACITY);
        let (stop, stop_request) = oneshot::channel();

        let running = Self {
            script: Arc::clone(script),
            events: event_sender,
            stop: Some(stop),
            is_dropping_events: false,
        };
        let view_changes = plugins.view_changes.subscribe();
        let health = PluginHealth::new(&script.name, &plugins.failures);
        (running, PluginInbox { events, stop_request, view_changes, health })
    }

    /// Asks the plugin to stop; returns `None` if it is not running.
    fn request_stop(&mut self) -> Option<oneshot::Receiver<()>> {
        let (done, stopped) = oneshot::channel();
        self.stop.take()?.send(done).ok()?;
        Some(stopped)
    }
}

impl Plugins {
    /// Loads the plugins of these names and starts them, as soon as the engine's node runs. Errors
    /// in a plugin go to the log. `timeout` limits each call of a handler or timer.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn start(engine: &Engine, names: &[String], timeout: Duration) -> Result<Self, String> {
        let mut plugins = Self {
            running: Vec::new(),
            timeout,
            view_changes: watch::Sender::default(),
            failures: FailureSender::default(),
        };
        for name in names {
            let script = engine.script(name).ok_or_else(|| name.clone())?;
            let (running, inbox) = RunningPlugin::new(&script, &plugins);
            engine.spawn(run_plugin(Arc::clone(&engine.shared), script, timeout, inbox, None));
            plugins.running.push(running);
        }
        Ok(plugins)
    }

    /// Returns the error of each plugin that cannot be loaded or keeps failing, by its name.
    #[doc(hidden)]
    #[must_use]
    pub fn failures(&self) -> watch::Receiver<BTreeMap<String, String>> {
        self.failures.subscribe()
    }

    /// Passes an event to all plugins. Never waits: a plugin that is too slow misses events, with a
    /// warning in the log.
    pub fn notify(&mut self, event: &PluginEvent) {
        if *event == PluginEvent::View {
            self.view_changes.send_replace(());
            return;
        }

        for plugin in &mut self.running {
            match plugin.events.try_send(event.clone()) {
                Ok(()) => plugin.is_dropping_events = false,
                Err(mpsc::error::TrySendError::Full(_)) if !plugin.is_dropping_events => {
                    plugin.is_dropping_events = true;
                    tracing::warn!(plugin = plugin.script.name, "the plugin is too slow: dropping events");
                }
                // The queue is still full, which was logged before, or the plugin has stopped.
                Err(_) => {}
            }
        }
    }

    /// Runs the `stop` handlers and waits for them. Each may take as long as any other call.
    pub fn stop(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let mut stops = Vec::new();
        for plugin in &mut self.running {
            if let Some(stopped) = plugin.request_stop() {
                stops.push(stopped);
            }
        }

        async move {
            for stopped in stops {
                // This wait is bounded, because every call has a time limit.
                let _ = stopped.await;
            }
        }
    }
}

/// Loads a plugin and runs it until it is stopped. The result of loading goes to `loaded`; without
/// that, loading is repeated until it succeeds.
async fn run_plugin(
    shared: Arc<EngineContext>,
    script: Arc<Script>,
    timeout: Duration,
    mut inbox: PluginInbox,
    loaded: Option<oneshot::Sender<Result<(), LoadFailure>>>,
) {
    // The script's first line may use the cluster. Events wait in the inbox meanwhile.
    tokio::select! {
        biased;
        () = shared.host.started() => {}
        _ = &mut inbox.stop_request => return,
    }

    let mut retry_delay = FIRST_RETRY_DELAY;
    let plugin = loop {
        let error = match Plugin::load(Arc::clone(&shared), &script, timeout).await {
            Ok(plugin) => break plugin,
            Err(error) => error,
        };
        if let Some(loaded) = loaded {
            let _ = loaded.send(Err(LoadFailure { why: error, inbox }));
            return;
        }

        tracing::error!(plugin = script.name, error, "cannot start the plugin");
        inbox.health.publish(Some(&error));
        tokio::select! {
            () = tokio::time::sleep(retry_delay) => {}
            _ = &mut inbox.stop_request => return,
        }
        retry_delay = (2 * retry_delay).min(MAX_RETRY_DELAY);

        // These events are out of date. The first `view` tells the plugin what has come of them.
        while inbox.events.try_recv().is_ok() {}
    };

    inbox.health.publish(None);
    if let Some(loaded) = loaded {
        // The caller may be gone; the plugin runs anyway.
        let _ = loaded.send(Ok(()));
    }
    plugin.run(inbox).await;
}

/// Waits until a deadline; forever without one.
async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

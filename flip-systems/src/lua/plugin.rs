//! Plugins: scripts that stay loaded, with timers and event handlers.
//!
//! A plugin's state lives as long as the engine. Its functions run one after the other, each with a
//! deadline of its own. If one takes too long or fails, the error is logged, and the plugin
//! continues.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mlua::{Function, Lua, Value};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::api::{ApiContext, NativeLookup, cluster, millis, text, to_lua_result};
use super::call::{describe_error, stop_message};
use super::engine::{Engine, EngineContext};
use super::host::{ScriptLogLevel, ScriptLogLine};
use super::limits;
use super::meter::{Meter, MeteredCall};
use super::sandbox::Sandbox;
use super::script::{Script, Scripts};
use flip_runtime::os::lock;

pub use crate::aliases::lua_plugin::*;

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
    /// The list of members changed (`view`).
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

/// The events for which a plugin may register.
const EVENT_NAMES: [&str; 4] = ["up", "down", "view", "stop"];

/// The functions that a plugin has registered.
#[derive(Default)]
pub(in crate::lua) struct PluginRegistry {
    callbacks: Mutex<PluginCallbacks>,
}

#[derive(Default)]
struct PluginCallbacks {
    handlers: Vec<(&'static str, Function)>,
    timers: Vec<PluginTimer>,
}

struct PluginTimer {
    interval: Duration,
    due: Instant,
    function: Function,
}

/// Creates `flip.every` and `flip.on`, which only plugins have.
pub(super) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let Some(registry) = context.plugin.clone() else { return Ok(None) };
    let f = match name {
        "every" => lua.create_function(move |lua, (ms, function): (Value, Value)| {
            to_lua_result(lua, register_timer(&registry, &ms, function))
        })?,
        "on" => lua.create_function(move |lua, (event, function): (Value, Value)| {
            to_lua_result(lua, register_handler(&registry, &event, function))
        })?,
        _ => return Ok(None),
    };
    Ok(Some((Value::Function(f), false)))
}

fn register_timer(registry: &PluginRegistry, ms: &Value, function: Value) -> Result<(), String> {
    let interval = millis("every", ms)?;
    if interval < limits::MIN_TIMER_INTERVAL {
        let min = limits::MIN_TIMER_INTERVAL;
        return Err(format!("every: expected an interval of at least {min:?}, found {interval:?}"));
    }
    let Value::Function(function) = function else {
        return Err(format!("every: expected a function, found {}", function.type_name()));
    };
    let mut registered = lock(&registry.callbacks);
    if registered.timers.len() >= limits::MAX_PLUGIN_HANDLERS {
        return Err(format!("every: too many timers (maximum {})", limits::MAX_PLUGIN_HANDLERS));
    }
    registered.timers.push(PluginTimer { interval, due: Instant::now() + interval, function });
    Ok(())
}

fn register_handler(registry: &PluginRegistry, event: &Value, function: Value) -> Result<(), String> {
    let event = text("on", event)?;
    let Some(event) = EVENT_NAMES.iter().find(|known| **known == event) else {
        return Err(format!("on: unknown event {event:?}; available: {}", EVENT_NAMES.join(", ")));
    };
    let Value::Function(function) = function else {
        return Err(format!("on: expected a function, found {}", function.type_name()));
    };
    let mut registered = lock(&registry.callbacks);
    if registered.handlers.len() >= limits::MAX_PLUGIN_HANDLERS {
        return Err(format!("on: too many handlers (maximum {})", limits::MAX_PLUGIN_HANDLERS));
    }
    registered.handlers.push((event, function));
    Ok(())
}

/// The running plugins of a node. Dropping it stops them.
pub struct Plugins {
    running: Vec<RunningPlugin>,
    /// The time limit for each call of a handler or timer.
    timeout: Duration,
}

struct RunningPlugin {
    script: Arc<Script>,
    events: mpsc::Sender<PluginEvent>,
    /// Asks the plugin to stop. It answers when its `stop` handlers have run.
    stop: Option<oneshot::Sender<oneshot::Sender<()>>>,
    /// True if events were dropped since the last one was accepted, so that the warning is logged
    /// only once.
    is_dropping_events: bool,
}

/// The receiving ends of a plugin's channels.
struct PluginInbox {
    events: mpsc::Receiver<PluginEvent>,
    stop_request: oneshot::Receiver<oneshot::Sender<()>>,
}

/// The result of loading a plugin. On failure: the reason, and the channels for another version of
/// it.
type PluginLoadResult = Result<(), (String, PluginInbox)>;

impl RunningPlugin {
    fn new(script: &Arc<Script>) -> (Self, PluginInbox) {
        let (events, inbox) = mpsc::channel(limits::PLUGIN_QUEUE_CAPACITY);
        let (stop, stopped) = oneshot::channel();
        let running =
            Self { script: Arc::clone(script), events, stop: Some(stop), is_dropping_events: false };
        (running, PluginInbox { events: inbox, stop_request: stopped })
    }

    /// Asks the plugin to stop; returns `None` if it is not running.
    fn request_stop(&mut self) -> Option<oneshot::Receiver<()>> {
        let (done, stopped) = oneshot::channel();
        self.stop.take()?.send(done).is_ok().then_some(stopped)
    }
}

impl Plugins {
    /// Loads the plugins of these names and starts them. Errors in a plugin go to the log.
    /// `timeout` limits each call of a handler or timer.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub fn start(engine: &Engine, names: &[String], timeout: Duration) -> Result<Self, String> {
        let mut all = Vec::new();
        for name in names {
            let script = engine.script(name).ok_or_else(|| name.clone())?;
            let (running, inbox) = RunningPlugin::new(&script);
            engine.spawn(run_plugin(Arc::clone(&engine.shared), script, timeout, inbox, None));
            all.push(running);
        }
        Ok(Self { running: all, timeout })
    }

    /// Passes an event to all plugins. Never waits: a plugin that is too slow misses events, with a
    /// warning in the log.
    pub fn notify(&mut self, event: &PluginEvent) {
        for plugin in &mut self.running {
            match plugin.events.try_send(event.clone()) {
                Ok(()) => plugin.is_dropping_events = false,
                Err(mpsc::error::TrySendError::Full(_)) if !plugin.is_dropping_events => {
                    plugin.is_dropping_events = true;
                    tracing::warn!(plugin = plugin.script.name, "the plugin is too slow: dropping events");
                }
                // The plugin could not be loaded, which was logged before.
                Err(_) => {}
            }
        }
    }

    /// Runs the `stop` handlers and waits for them. Each may take as long as any other call.
    pub fn stop(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let stops: Vec<_> = self.running.iter_mut().filter_map(RunningPlugin::request_stop).collect();
        async move {
            for stopped in stops {
                // This wait is bounded, because every call has a time limit.
                let _ = stopped.await;
            }
        }
    }

    /// Replaces each plugin whose script differs in `scripts`: stops it, and starts the new
    /// version, which also gets the events from in between. Returns the names of the replaced
    /// plugins.
    ///
    /// # Errors
    /// When one of them cannot be loaded: the reason, with file and line. In this case the previous
    /// versions run again; those that had been replaced were restarted.
    pub async fn reload(
        plugins: &Mutex<Self>,
        engine: &Engine,
        scripts: &Scripts,
    ) -> Result<Vec<String>, String> {
        let changed: Vec<_> = {
            let running = lock(plugins);
            let newer = running.running.iter().map(|running| {
                scripts.get(&running.script.name).filter(|script| !script.is_same(&running.script)).cloned()
            });
            newer.enumerate().filter_map(|(at, script)| Some((at, script?))).collect()
        };
        let mut before: Vec<(usize, Arc<Script>)> = Vec::new();
        let mut names = Vec::new();
        for (at, script) in changed {
            match Self::replace_plugin(plugins, engine, at, &script).await {
                Ok(old) => before.push((at, old)),
                Err(why) => {
                    for (at, old) in before {
                        if let Err(error) = Self::replace_plugin(plugins, engine, at, &old).await {
                            tracing::error!(plugin = old.name, error, "cannot start the plugin");
                        }
                    }
                    return Err(why);
                }
            }
            names.push(script.name.clone());
        }
        Ok(names)
    }

    /// Stops the plugin at this position, and starts another version of it. Returns the previous
    /// version, which is started again if the other one cannot be loaded.
    async fn replace_plugin(
        plugins: &Mutex<Self>,
        engine: &Engine,
        at: usize,
        script: &Arc<Script>,
    ) -> Result<Arc<Script>, String> {
        let (stopped, inbox, old, timeout) = {
            let mut plugins = lock(plugins);
            let timeout = plugins.timeout;
            // The stop is requested before its event channel closes, so that its `stop` handlers
            // run.
            let stopped = plugins.running[at].request_stop();
            let (running, inbox) = RunningPlugin::new(script);
            let old = std::mem::replace(&mut plugins.running[at], running);
            (stopped, inbox, old.script, timeout)
        };
        if let Some(stopped) = stopped {
            let _ = stopped.await;
        }
        let (loaded, load_result) = oneshot::channel();
        let shared = || Arc::clone(&engine.shared);
        engine.spawn(run_plugin(shared(), Arc::clone(script), timeout, inbox, Some(loaded)));
        let (why, inbox) = match load_result.await {
            Ok(Ok(())) => return Ok(old),
            Ok(Err(failure)) => failure,
            Err(_) => return Err("the script engine is shutting down".to_owned()),
        };
        lock(plugins).running[at].script = Arc::clone(&old);
        engine.spawn(run_plugin(shared(), old, timeout, inbox, None));
        Err(why)
    }
}

async fn run_plugin(
    shared: Arc<EngineContext>,
    script: Arc<Script>,
    timeout: Duration,
    inbox: PluginInbox,
    loaded: Option<oneshot::Sender<PluginLoadResult>>,
) {
    let plugin = match (Plugin::load(shared, &script, timeout).await, loaded) {
        (Ok(plugin), None) => plugin,
        (Ok(plugin), Some(loaded)) => {
            // The caller may be gone; the plugin runs anyway.
            let _ = loaded.send(Ok(()));
            plugin
        }
        (Err(error), Some(loaded)) => return drop(loaded.send(Err((error, inbox)))),
        (Err(error), None) => return tracing::error!(plugin = script.name, error, "cannot start the plugin"),
    };
    let PluginInbox { mut events, mut stop_request } = inbox;
    loop {
        let due = lock(&plugin.registry.callbacks).timers.iter().map(|timer| timer.due).min();
        let timer = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            reply = &mut stop_request => {
                // Queued events are handled before the plugin stops.
                while let Ok(event) = events.try_recv() {
                    plugin.handle_event(&event).await;
                }
                plugin.call_handlers("stop", |_| Ok(Value::Nil)).await;
                if let Ok(reply) = reply {
                    // The daemon may no longer wait.
                    let _ = reply.send(());
                }
                return;
            }
            event = events.recv() => match event {
                Some(event) => plugin.handle_event(&event).await,
                None => return,
            },
            () = timer => plugin.run_due_timers().await,
        }
    }
}

struct Plugin {
    sandbox: Sandbox,
    registry: Arc<PluginRegistry>,
    context: Arc<ApiContext>,
    timeout: Duration,
}

impl Plugin {
    async fn load(shared: Arc<EngineContext>, script: &Script, timeout: Duration) -> Result<Self, String> {
        let registry = Arc::new(PluginRegistry::default());
        let meter = Arc::new(Meter::new(shared.limits.steps, false));
        let plugin = Some(Arc::clone(&registry));
        let context = Arc::new(ApiContext { plugin, ..ApiContext::new(&shared, meter, script) });
        let describe = |error: mlua::Error| describe_error(&error, &context);
        let sandbox = shared.sandbox(script.libraries, &context).map_err(describe)?;
        let chunk = sandbox.load(script).map_err(describe)?;
        let globals = sandbox.lua.create_table().map_err(describe)?;
        globals.raw_set("node", shared.node.as_str()).map_err(describe)?;
        let plugin = Self { sandbox, registry, context: Arc::clone(&context), timeout };
        plugin.sandbox.set_globals.call::<()>(globals).map_err(describe)?;
        plugin.call(&chunk, Value::Nil).await?;
        Ok(plugin)
    }

    /// Calls one function, and stops it at its deadline.
    async fn call(&self, function: &Function, argument: Value) -> Result<(), String> {
        let ApiContext { shared, meter, file, .. } = &*self.context;
        self.sandbox.lua.set_memory_limit(shared.limits.memory).map_err(|e| e.to_string())?;
        meter.start(self.timeout);
        self.context.logged_lines.store(0, std::sync::atomic::Ordering::Relaxed);
        let call = self.sandbox.enter.call_async::<Value>((function, argument));
        let call = MeteredCall { call, meter: Arc::clone(meter), lua: self.sandbox.lua.clone() };
        let result = match tokio::time::timeout_at(meter.deadline().into(), call).await {
            Ok(Ok(_)) => stop_message(&self.context).map_or(Ok(()), Err),
            Ok(Err(error)) => Err(describe_error(&error, &self.context)),
            Err(_) => Err(format!("{file}: took longer than {:?} and was stopped", self.timeout)),
        };
        meter.finish();
        result
    }

    async fn handle_event(&self, event: &PluginEvent) {
        match event {
            PluginEvent::Item { phase, system, item, reason, error, .. } => {
                let make_argument = |lua: &Lua| {
                    let table = lua.create_table()?;
                    table.raw_set("phase", if *phase == HookPhase::Will { "will" } else { "did" })?;
                    table.raw_set("system", system.as_str())?;
                    table.raw_set("item", item.as_str())?;
                    table.raw_set("reason", reason.as_str())?;
                    table.raw_set("error", error.as_deref())?;
                    Ok(Value::Table(table))
                };
                self.call_handlers(event.name(), make_argument).await;
            }
            PluginEvent::View => {
                if !lock(&self.registry.callbacks).handlers.iter().any(|(name, _)| *name == "view") {
                    return;
                }
                let status = match self.context.shared.host.status().await {
                    Ok(status) => status,
                    Err(error) => return self.log_error(&error),
                };
                self.call_handlers("view", |lua| cluster::members(lua, &status).map(Value::Table)).await;
            }
        }
    }

    /// Calls all handlers of an event, in the order of their registration.
    async fn call_handlers(&self, name: &str, make_argument: impl Fn(&Lua) -> mlua::Result<Value>) {
        let handlers: Vec<Function> = {
            let registered = lock(&self.registry.callbacks);
            registered.handlers.iter().filter(|(on, _)| *on == name).map(|(_, f)| f.clone()).collect()
        };
        for handler in handlers {
            let result = match make_argument(&self.sandbox.lua) {
                Ok(argument) => self.call(&handler, argument).await,
                Err(error) => Err(error.to_string()),
            };
            if let Err(error) = result {
                self.log_error(&error);
            }
        }
    }

    async fn run_due_timers(&self) {
        let now = Instant::now();
        let mut due = Vec::new();
        for timer in lock(&self.registry.callbacks).timers.iter_mut().filter(|timer| timer.due <= now) {
            // Missed intervals are skipped.
            timer.due = now + timer.interval;
            due.push(timer.function.clone());
        }
        for function in due {
            if let Err(error) = self.call(&function, Value::Nil).await {
                self.log_error(&error);
            }
        }
    }

    fn log_error(&self, error: &str) {
        let ApiContext { shared, file, .. } = &*self.context;
        let level = ScriptLogLevel::Error;
        shared.log.line(&ScriptLogLine { level, script: file, system: "", item: "", text: error });
    }
}

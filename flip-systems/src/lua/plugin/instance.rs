//! One loaded plugin: it runs its handlers and timers in its own Lua state, one after the other.
//!
//! `plugin.rs` runs one task for each plugin, which calls `Plugin::load` and then `Plugin::run`.
//! The *chunk* is the script's top-level code. The *meter* stops a function at its time or step
//! limit, and is reset for each call.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mlua::{Function, IntoLuaMulti, Lua, Value};
use tokio::time::Instant;

use super::health::PluginHealth;
use super::view::ViewTracker;
use super::{HookPhase, PluginEvent, PluginInbox, PluginRegistry, sleep_until};
use crate::lua::api::{ApiContext, cluster};
use crate::lua::engine::EngineContext;
use crate::lua::errors::{describe_error, stop_message};
use crate::lua::host::{ScriptLogLevel, ScriptLogLine};
use crate::lua::meter::{Meter, MeteredCall};
use crate::lua::sandbox::Sandbox;
use crate::lua::script::Script;

pub(super) struct Plugin {
    sandbox: Sandbox,
    registry: Arc<PluginRegistry>,
    context: Arc<ApiContext>,
    timeout: Duration,
}

impl Plugin {
    /// Creates the state of a plugin and runs its chunk, which registers its functions.
    pub(super) async fn load(
        shared: Arc<EngineContext>,
        script: &Script,
        timeout: Duration,
    ) -> Result<Self, String> {
        let registry = Arc::new(PluginRegistry::default());
        let meter = Arc::new(Meter::new(shared.limits.steps));
        let context = Arc::new(ApiContext {
            plugin: Some(Arc::clone(&registry)),
            ..ApiContext::new(&shared, meter, script)
        });

        let (sandbox, chunk) =
            prepare_state(script, &context).map_err(|error| describe_error(&error, &context))?;
        let plugin = Self { sandbox, registry, context, timeout };
        plugin.call(&chunk, Value::Nil).await?;
        Ok(plugin)
    }

    /// Handles events and timers until the plugin is asked to stop, or its channels close.
    pub(super) async fn run(self, inbox: PluginInbox) {
        let PluginInbox { mut events, mut stop_request, view_changes, mut health } = inbox;
        let mut view = ViewTracker::new(view_changes);
        loop {
            let next_timer = self.registry.next_deadline();
            tokio::select! {
                biased;
                reply = &mut stop_request => {
                    // Queued events are handled before the plugin stops.
                    while let Ok(event) = events.try_recv() {
                        self.handle_event(&event).await;
                    }
                    self.call_handlers("stop", |_| Ok(Value::Nil)).await;

                    if let Ok(reply) = reply {
                        // The daemon may no longer wait.
                        let _ = reply.send(());
                    }
                    return;
                }
                event = events.recv() => match event {
                    Some(event) => self.handle_event(&event).await,
                    None => return,
                },
                () = view.due() => self.handle_view(&mut view, &mut health).await,
                () = sleep_until(next_timer) => self.run_due_timers(&mut health).await,
            }
        }
    }

    /// Calls one function, and stops it at its deadline.
    async fn call(&self, function: &Function, arguments: impl IntoLuaMulti) -> Result<(), String> {
        let ApiContext { shared, meter, file, .. } = &*self.context;
        // The end of the previous call has lifted the memory limit.
        self.sandbox.lua.set_memory_limit(shared.limits.memory).map_err(|error| error.to_string())?;
        meter.start(self.timeout);
        self.context.logged_lines.store(0, Ordering::Relaxed);

        let call = self.sandbox.enter.call_async::<Value>((function, arguments));
        let metered = MeteredCall { call, meter: Arc::clone(meter), lua: self.sandbox.lua.clone() };
        let result = match tokio::time::timeout_at(meter.deadline().into(), metered).await {
            // A function that the meter has stopped counts as failed, even if it has returned.
            Ok(Ok(_)) => stop_message(&self.context).map_or(Ok(()), Err),
            Ok(Err(error)) => Err(describe_error(&error, &self.context)),
            Err(_) => Err(format!("{file}: took longer than {:?} and was stopped", self.timeout)),
        };

        meter.finish();
        // A call that was stopped inside `flip.lock` or `flip.cached` still has that lock.
        self.context.locks.release_all();
        result
    }

    /// Calls a handler or a timer if its arguments could be made, and logs a failure.
    async fn call_and_log(
        &self,
        function: &Function,
        arguments: mlua::Result<impl IntoLuaMulti>,
    ) -> Result<(), String> {
        let result = match arguments {
            Ok(arguments) => self.call(function, arguments).await,
            Err(error) => Err(error.to_string()),
        };
        result.inspect_err(|error| self.log_error(error))
    }

    async fn handle_event(&self, event: &PluginEvent) {
        // `View` has a channel of its own.
        let PluginEvent::Item { phase, system, item, reason, error, .. } = event else { return };

        self.call_handlers(event.name(), |lua| {
            let table = lua.create_table()?;
            table.raw_set("phase", if *phase == HookPhase::Will { "will" } else { "did" })?;
            table.raw_set("system", system.as_str())?;
            table.raw_set("item", item.as_str())?;
            table.raw_set("reason", reason.as_str())?;
            table.raw_set("error", error.as_deref())?;
            Ok(Value::Table(table))
        })
        .await;
    }

    async fn handle_view(&self, view: &mut ViewTracker, health: &mut PluginHealth) {
        // The status is fetched only if a handler needs it.
        let handlers = self.registry.handlers_of("view");
        if handlers.is_empty() {
            return;
        }

        let asked_at = Instant::now();
        let status = match self.context.shared.host.status().await {
            Ok(status) => status,
            Err(error) => return self.log_error(&error),
        };
        view.record_cost(asked_at.elapsed());
        if !view.has_changed(&status) {
            return;
        }

        let mut has_failed = false;
        for handler in handlers {
            let result = self.call_and_log(&handler, cluster::view(&self.sandbox.lua, &status)).await;
            has_failed |= result.is_err();
            health.record_call(&handler, result);
        }

        if has_failed {
            view.record_failure();
        } else {
            view.record_success(status);
        }
    }

    /// Calls all handlers of an event, in the order of their registration.
    async fn call_handlers(&self, name: &str, make_argument: impl Fn(&Lua) -> mlua::Result<Value>) {
        for handler in self.registry.handlers_of(name) {
            let _logged = self.call_and_log(&handler, make_argument(&self.sandbox.lua)).await;
        }
    }

    async fn run_due_timers(&self, health: &mut PluginHealth) {
        for function in self.registry.take_due_timers(Instant::now()) {
            let result = self.call_and_log(&function, Ok(Value::Nil)).await;
            health.record_call(&function, result);
        }
    }

    fn log_error(&self, error: &str) {
        let ApiContext { shared, file, .. } = &*self.context;
        let level = ScriptLogLevel::Error;
        shared.log.line(&ScriptLogLine { level, script: file, system: "", item: "", text: error });
    }
}

/// Returns a new state that has the values of `flip`, and the script's chunk in it.
fn prepare_state(script: &Script, context: &Arc<ApiContext>) -> mlua::Result<(Sandbox, Function)> {
    let sandbox = context.shared.sandbox(script.libraries, context)?;
    let chunk = sandbox.load(script)?;

    let globals = sandbox.lua.create_table()?;
    globals.raw_set("node", context.shared.node.as_str())?;
    sandbox.set_globals.call::<()>(globals)?;
    Ok((sandbox, chunk))
}

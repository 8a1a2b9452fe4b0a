//! `flip.every` and `flip.on`, by which a plugin registers its timers and event handlers.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_runtime::os::lock;
use mlua::{Function, Lua, Value};
use tokio::time::Instant;

use crate::lua::api::arguments::{millis, text};
use crate::lua::api::{ApiContext, NativeLookup, synchronous, to_lua_result};
use crate::lua::limits;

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

impl PluginRegistry {
    /// Returns the handlers of an event, in the order of their registration.
    pub(super) fn handlers_of(&self, event: &str) -> Vec<Function> {
        let registered = lock(&self.callbacks);
        let of_event = registered.handlers.iter().filter(|(name, _)| *name == event);
        of_event.map(|(_, function)| function.clone()).collect()
    }

    /// Returns when the next timer is due.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        lock(&self.callbacks).timers.iter().map(|timer| timer.due).min()
    }

    /// Returns the functions of the timers that are due, and schedules their next calls.
    pub(super) fn take_due_timers(&self, now: Instant) -> Vec<Function> {
        let mut due = Vec::new();
        for timer in lock(&self.callbacks).timers.iter_mut().filter(|timer| timer.due <= now) {
            // Missed intervals are skipped.
            timer.due = now + timer.interval;
            due.push(timer.function.clone());
        }
        due
    }
}

/// Creates `flip.every` and `flip.on`, which only plugins have.
pub(in crate::lua) fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let Some(registry) = context.plugin.clone() else { return Ok(None) };

    let function = match name {
        "every" => lua.create_function(move |lua, (ms, function): (Value, Value)| {
            to_lua_result(lua, register_timer(&registry, &ms, function))
        })?,
        "on" => lua.create_function(move |lua, (event, function): (Value, Value)| {
            to_lua_result(lua, register_handler(&registry, &event, function))
        })?,
        _ => return Ok(None),
    };
    synchronous(function)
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

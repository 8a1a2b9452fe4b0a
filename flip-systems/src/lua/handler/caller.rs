//! Turns a hook for one item into calls of the system's script, with the current settings.
//!
//! A `LuaSystem` shares its `ScriptCaller` with its running hooks and its preflight tasks. An item
//! with several addresses gets one call for each.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::ItemList;
use flip_core::config::{Interface, Item, System};
use flip_core::id::ItemId;
use flip_runtime::os::lock;
use serde_json::{Map, Value};

use super::hook_result;
use crate::lua::call::EntryPoint;
use crate::lua::engine::{Engine, ScriptCall, ScriptHook};
use crate::system::SystemAssignment;

/// Shorter than the time for which other servers wait for the result of a probe.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(55);

/// Makes the calls of a system's scripts.
pub(in crate::lua) struct ScriptCaller {
    pub(in crate::lua) engine: Arc<Engine>,
    /// Names of scripts: each call uses the script that has the name at that time.
    pub(super) alive: String,
    pub(super) down: String,
    /// True if the script gets one call for a whole item, although that may have addresses.
    pub(super) is_service: bool,
    /// The script under `via` of such a system, whose `preflight` counts too.
    pub(super) via_of_service: Option<String>,
    pub(super) system: String,
    pub(super) settings: Mutex<CallSettings>,
}

/// The parts of the config that may change while items are up.
pub(super) struct CallSettings {
    pub(super) config: Arc<Map<String, Value>>,
    pub(super) items: ItemList,
    /// The items that this server may not hold.
    pub(super) ineligible: BTreeSet<usize>,
    /// The time limit of `observe` and `preflight`.
    pub(super) timeout: Duration,
    /// The way to call `observe` and `check`, which decides whether a script that returns nothing
    /// means yes or no. `handler` and `observe` read it.
    pub(super) query_entry: EntryPoint,
}

impl ScriptCaller {
    /// Returns the calls of a hook for an item; none if the item or the script does not exist. All
    /// hooks but `down` use the script under `alive`.
    pub(super) fn calls(
        &self,
        hook: ScriptHook,
        item: usize,
        reason: &str,
        timeout: Duration,
    ) -> Vec<ScriptCall> {
        let name = if hook == ScriptHook::Down { &self.down } else { &self.alive };
        self.calls_of(name, !self.is_service, hook, item, reason, timeout)
    }

    fn calls_of(
        &self,
        script: &str,
        is_per_address: bool,
        hook: ScriptHook,
        item: usize,
        reason: &str,
        timeout: Duration,
    ) -> Vec<ScriptCall> {
        let settings = lock(&self.settings);
        let Some(script) = self.engine.script(script) else { return Vec::new() };
        let Some(spec) = settings.items.get(item) else { return Vec::new() };

        let arguments = if is_per_address { item_arguments(spec) } else { vec![spec.own.clone()] };
        arguments
            .into_iter()
            .map(|item_argument| ScriptCall {
                own: item_argument,
                config: Arc::clone(&settings.config),
                reason: reason.to_owned(),
                timeout,
                ..ScriptCall::new(&script, hook, &self.system, &spec.name)
            })
            .collect()
    }

    /// Runs calls one after the other, up to the first failure.
    pub(super) async fn run_in_order(&self, calls: Vec<ScriptCall>) -> Result<(), String> {
        for call in calls {
            hook_result(self.engine.call(call).await)?;
        }
        Ok(())
    }

    pub(super) fn clear_item_state(&self, item: usize) {
        self.engine.clear_item_state(&self.system, &self.item_name(item));
    }

    pub(in crate::lua) fn item_count(&self) -> usize {
        lock(&self.settings).items.len()
    }

    pub(in crate::lua) fn item_name(&self, item: usize) -> String {
        lock(&self.settings).items.get(item).map(|item| item.name.clone()).unwrap_or_default()
    }

    pub(super) fn item_id(&self, item: usize) -> ItemId {
        ItemId::of(&self.system, &self.item_name(item))
    }

    /// Asks the script of a service by a call of `observe` whose reason is the question.
    pub(super) async fn ask_service(&self, item: usize, question: &str) -> Option<Value> {
        if !self.is_service {
            return None;
        }

        let call = self.calls(ScriptHook::Observe, item, question, QUESTION_TIMEOUT).pop()?;
        if let Err(error) = hook_result(self.engine.call_once(call, EntryPoint::Hook).await.report) {
            tracing::warn!(
                item = self.item_name(item),
                error,
                "cannot look at the resources of this service"
            );
            return None;
        }
        self.engine.groups().with(self.item_id(item), |group| group.answers.get(question).cloned())
    }

    pub(in crate::lua) fn needs_preflight(&self, item: usize) -> bool {
        let has_hook = self.engine.script(&self.alive).is_some_and(|script| script.has_function("preflight"));
        (has_hook || self.needs_watchdog(item)) && !lock(&self.settings).ineligible.contains(&item)
    }

    fn needs_watchdog(&self, item: usize) -> bool {
        lock(&self.settings).items.get(item).is_some_and(|item| item.needs_watchdog)
    }

    pub(in crate::lua) fn preflight_interval(&self) -> Option<Duration> {
        self.engine.script(&self.alive)?.declarations.preflight_interval
    }

    /// Calls `preflight` for each address of an item, up to the first failure. The watchdog is
    /// tested first, if the item needs it.
    pub(in crate::lua) async fn preflight(&self, item: usize, reason: &str) -> Result<(), String> {
        if self.needs_watchdog(item) {
            crate::watchdog::check_host().await?;
        }

        let (timeout, has_addresses) = {
            let settings = lock(&self.settings);
            (settings.timeout, settings.items.get(item).is_some_and(|item| item.ip.is_some()))
        };

        // The hook `Observe` only selects the engine's separate permits for observations, so that a
        // slow `preflight` holds up no hook that moves an item.
        let hook = ScriptHook::Observe;
        let mut calls = self.calls(hook, item, reason, timeout);
        if let Some(via) = self.via_of_service.as_ref().filter(|_| has_addresses) {
            let is_per_address = true;
            calls.extend(self.calls_of(via, is_per_address, hook, item, reason, timeout));
        }

        for call in calls.into_iter().filter(|call| call.script.has_function("preflight")) {
            hook_result(self.engine.call_entry_point(call, EntryPoint::Preflight).await)?;
        }
        Ok(())
    }
}

/// Like [`item_arguments`], for the scripts under `alive` and `down` of a system, or under `via`.
pub(in crate::lua) fn main_arguments(system: &System, item: &Item) -> Vec<Option<Map<String, Value>>> {
    if system.hooks.runs_groups { vec![item.own.clone()] } else { item_arguments(item) }
}

/// Returns the argument `item` of each call that a hook makes for an item. An item with addresses
/// has one entry per address. Any other item has a single entry, which is `None` if the item has no
/// settings for its hooks.
pub(in crate::lua) fn item_arguments(item: &Item) -> Vec<Option<Map<String, Value>>> {
    let Some(ip) = &item.ip else { return vec![item.own.clone()] };

    let mut entries = Vec::new();
    for part in &ip.parts {
        let mut entry = item.own.clone().unwrap_or_default();
        entry.insert("name".into(), item.name.clone().into());
        entry.insert("ip".into(), part.net.addr().to_string().into());
        if let Interface::Name(name) = &part.interface {
            entry.insert("interface".into(), name.to_string().into());
        }
        entries.push(Some(entry));
    }
    entries
}

/// Returns whether the config lets this server hold an item.
pub(super) fn is_eligible(assigned: &SystemAssignment<'_>, item: &Item) -> bool {
    let config = assigned.config;
    let takes_part = config.my().systems.iter().any(|at| config.systems[*at].name == assigned.system.name);
    takes_part && item.may_be_on(config.me) && !item.retired
}

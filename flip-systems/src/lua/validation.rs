//! Asks the scripts of a system whether they accept its config, by calling their optional function
//! `validate_config(config, items)`. That happens when a config file is checked, and for each edit
//! of a running cluster.
//!
//! The function runs on the caller's thread, which is the node's loop for an edit. So it runs in a
//! dry run, in which it can neither wait nor act, and has far less time than a hook.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::System;
use flip_core::internal::ScriptRules;
use mlua::{FromLuaMulti as _, LuaString};
use serde_json::{Map, Value};

use super::call::settings_of_script;
use super::dry_run::DryRun;
use super::errors::{describe_error, returned_reason};
use super::handler::{item_arguments, main_arguments};
use super::json;
use super::meter::StopReason;
use super::script::{Script, Scripts};

pub(super) const VALIDATE_FUNCTION: &str = "validate_config";

const MAX_STEPS: u64 = 5_000_000;
const TIMEOUT: Duration = Duration::from_millis(200);

/// The rules of the scripts that a function finds by name. A dry run has no effects, so a panic in
/// one leaves nothing half done.
struct RulesOf<F>(AssertUnwindSafe<F>);

impl<F> fmt::Debug for RulesOf<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScriptRules").finish_non_exhaustive()
    }
}

impl<F: Fn(&str) -> Option<Arc<Script>> + Send + Sync> ScriptRules for RulesOf<F> {
    fn validate(&self, system: &System) -> Result<(), String> {
        // Few scripts can object, and a copy of all items is costly.
        let may_object = |it: &Arc<Script>| it.has_function(VALIDATE_FUNCTION) || it.problem().is_some();
        if !scripts_of(system, &*self.0).iter().any(may_object) {
            return Ok(());
        }
        validate(system, &*self.0)
    }

    fn has_settings_section(&self, script: &str) -> bool {
        (*self.0)(script).is_some_and(|script| script.has_settings_section())
    }
}

pub(super) fn rules(
    find: impl Fn(&str) -> Option<Arc<Script>> + Send + Sync + 'static,
) -> Arc<dyn ScriptRules> {
    Arc::new(RulesOf(AssertUnwindSafe(find)))
}

impl Scripts {
    /// Returns the means by which a node asks these scripts about a change of the config.
    #[doc(hidden)]
    #[must_use]
    pub fn rules(self) -> Arc<dyn ScriptRules> {
        rules(move |name| self.get(name).cloned())
    }
}

/// Returns the scripts that a system names for its hooks and its pool, each once.
pub(super) fn scripts_of(system: &System, find: impl Fn(&str) -> Option<Arc<Script>>) -> Vec<Arc<Script>> {
    let hooks = &system.hooks;
    let others = [&hooks.via, &hooks.pool, &hooks.post].into_iter().flatten();

    let mut names: Vec<_> = [&system.alive, &system.down].into_iter().chain(others).collect();
    names.sort();
    names.dedup();
    names.into_iter().filter_map(|name| find(name)).collect()
}

/// Returns the first objection of a system's scripts.
pub(super) fn validate(system: &System, find: impl Fn(&str) -> Option<Arc<Script>>) -> Result<(), String> {
    for script in scripts_of(system, find) {
        if let Some(why) = script.problem() {
            return Err(why);
        }
        if script.has_function(VALIDATE_FUNCTION) {
            validate_with(&script, system)?;
        }
    }
    Ok(())
}

fn validate_with(script: &Script, system: &System) -> Result<(), String> {
    let dry_run =
        DryRun::start(script, MAX_STEPS, TIMEOUT).map_err(|error| format!("{}: {error}", script.file))?;
    let answer = call_validate_config(&dry_run, script, system);

    // A timeout depends on the load of this host, and is no reason to refuse anything.
    let meter = &dry_run.sandbox.meter;
    let has_timed_out = meter.expired() && meter.stop_reason() != Some(StopReason::Steps);
    if answer.is_err() && has_timed_out {
        tracing::warn!(
            script = script.file,
            "`{VALIDATE_FUNCTION}` took longer than {TIMEOUT:?}, and was skipped; make it faster, or move its slow \
             checks to `preflight`"
        );
        return Ok(());
    }

    match answer {
        Ok((Some(true), _)) => Ok(()),
        Ok((_, why)) => Err(returned_reason(why, &script.file)),
        Err(error) => Err(describe_error(&error, &dry_run.context)),
    }
}

/// Returns whether the script accepts the system, and its reason if it does not.
fn call_validate_config(
    dry_run: &DryRun,
    script: &Script,
    system: &System,
) -> mlua::Result<(Option<bool>, Option<LuaString>)> {
    let lua = &dry_run.sandbox.lua;
    let meter = &dry_run.sandbox.meter;

    let items = lua.create_table()?;
    for item in system.items.iter().filter(|item| !item.retired) {
        // The script under `via` of a service hears only of addresses.
        let entries = match (system.hooks.via.as_ref() == Some(&script.name), &item.ip) {
            (true, Some(_)) => item_arguments(item),
            (true, None) => Vec::new(),
            (false, _) => main_arguments(system, item),
        };
        for entry in entries {
            let mut entry = entry.unwrap_or_default();
            entry.insert("name".into(), item.name.clone().into());
            items.raw_push(json::object(lua, &entry, meter)?)?;
        }
    }

    let config = json::object(lua, &settings_of_script(script, &system.config), meter)?;
    let globals = Map::from_iter([("system".to_owned(), Value::from(system.name.clone()))]);
    let globals = json::object(lua, &globals, meter)?;

    // The call goes through `run` of `prelude.luau`, as that of a hook does:
    // `run(chunk, hook, optional, item, config, globals)`. The list of all items takes the place of
    // `item`.
    let is_optional = true;
    let arguments = (dry_run.sandbox.load(script)?, VALIDATE_FUNCTION, is_optional, items, config, globals);
    let prelude_run = dry_run.sandbox.run.clone();
    let results = dry_run.call(prelude_run, arguments)?;
    <_>::from_lua_multi(results, lua)
}

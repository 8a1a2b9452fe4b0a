//! Lets the scripts of a system refuse a change of the config, by their `validate_config` hook. The
//! core runs no script, so its driver passes [`ScriptRules`] that do.

use std::sync::Arc;

use crate::config::ItemProperty;
use crate::config::scripts::ScriptRules;
use crate::config::{Config, Item, System};
use crate::node::replica::ReplicaManager;

impl ReplicaManager {
    pub(crate) fn set_script_rules(&mut self, scripts: Arc<dyn ScriptRules>) {
        self.replica.scripts = Some(scripts);
    }
}

/// Returns an error if a change gives a script a new reason to refuse its system.
pub(super) fn check_systems(
    scripts: &dyn ScriptRules,
    running: &Config,
    wanted: &Config,
) -> Result<(), String> {
    for system in &wanted.systems {
        if let Some(why) = new_objection(scripts, running, system) {
            return Err(format!("nothing was changed: system {}: {why}", system.name));
        }
    }
    Ok(())
}

/// Returns why the scripts refuse the new definition of a system. An error that they had before
/// blocks nothing, because it may take several edits to fix.
pub(super) fn new_objection(scripts: &dyn ScriptRules, running: &Config, system: &System) -> Option<String> {
    let before = running.systems.iter().find(|before| before.name == system.name);
    let has_script = system.has_script() || system.hooks.pool.is_some();
    if !has_script || before.is_some_and(|before| !needs_validation(before, system)) {
        return None;
    }

    let why = scripts.validate(system).err()?;
    before.is_none_or(|before| scripts.validate(before).err().as_ref() != Some(&why)).then_some(why)
}

/// Refuses a reload that would lose a script that running systems use: their hooks could not run.
pub(super) fn check_scripts_present(before: &Config, after: &Config) -> Result<(), String> {
    for name in &after.lua.missing {
        let was_present = !before.lua.missing.contains(name);
        if was_present && before.systems.iter().any(|system| system.alive == *name || system.down == *name) {
            return Err(format!(
                "nothing was changed: the script \"{name}\" is missing on this server, but items still use \
                 it; restore the script, or use --force"
            ));
        }
    }
    Ok(())
}

/// Returns whether a change of a system shows its scripts anything new: other settings, or an added
/// or changed item. The removal of an item is always allowed.
fn needs_validation(before: &System, after: &System) -> bool {
    let has_same_settings =
        before.is_same_for_hooks(after) && before.config == after.config && before.hooks == after.hooks;
    if !has_same_settings {
        return true;
    }

    let changes = before.items.changes_to(&after.items);
    let mut modified = changes.modified().iter();
    !changes.added().is_empty()
        || modified.any(|(old, new)| !is_same_for_scripts(&before.items[*old], &after.items[*new]))
}

fn is_same_for_scripts(old: &Item, new: &Item) -> bool {
    // `own` has the settings of the item itself, as opposed to those of its system.
    old.name == new.name && old.own == new.own && old.ip == new.ip
}

/// Refuses a change that gives an item the key `first`, which is only kept where it is stored.
pub(super) fn check_no_new_first(present: &Config, wanted: &Config) -> Result<(), String> {
    let with_first = |config: &Config| -> Vec<_> {
        let addressed = config.items_with(ItemProperty::Addressed).map(|at| config.item_at(at));
        addressed.filter(|item| !item.first.is_empty()).map(|item| (item.id, item.name.clone())).collect()
    };

    let known = with_first(present);
    match with_first(wanted).into_iter().find(|item| !known.contains(item)) {
        Some((_, name)) => {
            Err(format!("nothing was changed: {name} has `first`, which is no longer run; make it a service"))
        }
        None => Ok(()),
    }
}

/// Returns the name of a system that a change makes `native`.
pub(super) fn new_native_system<'c>(present: &Config, wanted: &'c Config) -> Option<&'c str> {
    let was_native = |name: &str| present.systems.iter().any(|it| it.name == name && it.hooks.is_native);
    let mut native = wanted.systems.iter().filter(|system| system.hooks.is_native);
    native.find(|system| !was_native(&system.name)).map(|system| system.name.as_str())
}

//! Lets the scripts of a system refuse a change of the config, by their `validate_config` hook. The
//! core runs no script, so its driver passes a function that does. `batch` calls `validate_systems`
//! before it accepts a request.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use crate::config::{Config, Item, System};
use crate::node::replica::{Replica, ReplicaManager};

/// Returns why the scripts of a system refuse it. It must have no effect, and depend on nothing but
/// the system and its scripts.
pub type SystemValidator = Arc<dyn Fn(&System) -> Result<(), String> + Send + Sync>;

impl ReplicaManager {
    pub(crate) fn set_validator(&mut self, validator: SystemValidator) {
        self.replica.validator = Some(AssertUnwindSafe(validator));
    }
}

impl Replica {
    /// Returns an error if a change gives a script a new reason to refuse its system. An error that
    /// the script had before the change blocks nothing, because it may take several edits to fix.
    pub(super) fn validate_systems(&self, running: &Config, wanted: &Config) -> Result<(), String> {
        let Some(AssertUnwindSafe(validate)) = &self.validator else { return Ok(()) };

        for system in &wanted.systems {
            if !system.has_script() && system.hooks.pool.is_none() {
                continue;
            }

            let before = running.systems.iter().find(|before| before.name == system.name);
            if before.is_some_and(|before| !needs_validation(before, system)) {
                continue;
            }

            let Err(why) = validate(system) else { continue };
            let is_new_error = before.is_none_or(|before| validate(before).err().as_ref() != Some(&why));
            if is_new_error {
                return Err(format!("nothing was changed: system {}: {why}", system.name));
            }
        }
        Ok(())
    }
}

/// Returns whether a change of a system shows its scripts anything new: other settings, or an added
/// or changed item. The removal of an item is always allowed.
fn needs_validation(before: &System, after: &System) -> bool {
    let has_same_settings =
        before.is_same_for_hooks(after) && before.config == after.config && before.hooks == after.hooks;
    if !has_same_settings {
        return true;
    }

    // Both systems have their common items in the same order. So one iterator over the old items
    // serves all searches, and each `any` continues where the previous one stopped.
    let mut old_items = before.items.iter();
    !after.items.iter().all(|item| old_items.any(|old| is_same_for_scripts(old, item)))
}

fn is_same_for_scripts(old: &Item, new: &Item) -> bool {
    // `own` has the settings of the item itself, as opposed to those of its system.
    old.name == new.name && old.own == new.own && old.ip == new.ip
}

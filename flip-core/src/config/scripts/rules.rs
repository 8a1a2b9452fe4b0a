//! The questions about a config that only its scripts can answer.

use std::fmt;
use std::panic::RefUnwindSafe;

use crate::config::System;

/// The answers of the driver's scripts about a config. The methods must have no effect.
pub trait ScriptRules: fmt::Debug + RefUnwindSafe + Send + Sync {
    /// Calls `validate_config` of the scripts of a system.
    ///
    /// # Errors
    /// The first objection.
    fn validate(&self, system: &System) -> Result<(), String>;

    /// Returns whether a script of this name reads the object `config.NAME`.
    fn has_settings_section(&self, script: &str) -> bool;
}

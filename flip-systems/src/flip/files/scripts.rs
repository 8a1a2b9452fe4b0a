//! Looks for the scripts that a config names.

use std::path::Path;

use flip_core::config::ScriptFileStatus;

use crate::lua::Scripts;
use crate::lua::script;

/// The result of looking for a script by name.
pub(super) enum ScriptLookup {
    /// The script's top-level code is the body of one hook.
    Body,
    /// The script returns a table of functions and flags with these names.
    Functions(Vec<String>),
    /// There is no file at this path, and no built-in script of the name.
    Missing(String),
    /// The script cannot be used, for this reason.
    Invalid(String),
}

impl ScriptLookup {
    pub(super) fn status(&self) -> ScriptFileStatus<'_> {
        match self {
            Self::Body => ScriptFileStatus::Body,
            Self::Functions(names) => ScriptFileStatus::Functions(names),
            Self::Missing(path) => ScriptFileStatus::Missing(path),
            Self::Invalid(why) => ScriptFileStatus::Wrong(why),
        }
    }
}

/// Compiles the script of this name into `scripts`, if there is one.
pub(super) fn load_script(dir: &Path, name: &str, scripts: &mut Scripts) -> ScriptLookup {
    // A program without Lua may share its file with daemons. It fails only to open a system of its
    // own that needs the script.
    if !cfg!(feature = "lua") && dir.join(format!("{name}.lua")).exists() {
        return ScriptLookup::Body;
    }

    match script::find(dir, name) {
        Ok(Some(script)) => scripts.add(script),
        // Without a file, `get` below may still find a built-in script.
        Ok(None) => {}
        Err(why) => return ScriptLookup::Invalid(why),
    }

    let Some(script) = scripts.get(name) else {
        return ScriptLookup::Missing(dir.join(format!("{name}.lua")).display().to_string());
    };
    script.exports().map_or(ScriptLookup::Body, ScriptLookup::Functions)
}

/// Returns the remedy if a script is missing only because of the suffix of its name or of its file.
pub(super) fn misnamed_script(dir: &Path, name: &str) -> Option<String> {
    if let Some(stem) = name.strip_suffix(".lua")
        && dir.join(name).exists()
    {
        return Some(format!("a script is named without its suffix: write \"{stem}\""));
    }

    let stem = name.strip_suffix(".luau").unwrap_or(name);
    let file = dir.join(format!("{stem}.luau"));
    if !file.exists() {
        return None;
    }
    Some(format!("flip does not read {}: rename it to {stem}.lua, and write \"{stem}\"", file.display()))
}

//! The Lua scripts that a config names, and the top-level settings for scripts.
//!
//! This crate reads no files, so loading a config with scripts has three steps:
//!
//! 1. [`script_names`] scans the text for the names of scripts.
//! 2. The caller looks for each file, and describes what it finds as a `NamedScript`.
//! 3. [`super::load`] gets these results. It checks that each script exists and has the function
//!    that its use requires.
//!
//! A script is either the plain body of one hook, or returns a table of functions such as `alive`,
//! `down` and `check`. `rows.rs` explains the syntax of `settings!`.

mod rules;
mod scan;

pub use self::rules::ScriptRules;
pub(crate) use self::scan::script_names_in;
pub use self::scan::{ScriptNames, script_names};
pub(super) use self::scan::{ScriptUse, find_uses};
use super::bounds;
use super::forms::{Custom, Optional, Text, TrueOrFalse, ValueForm, WholeNumber, WithLocation};
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::raw::{self, JsonNode, read_texts};
use super::reference::Values;
use super::rows::settings;
use super::source::LocatedValue;

/// The default of `lua_memory`, in MiB.
pub const DEFAULT_LUA_MEMORY_MIB: u32 = 64;
/// The default of `lua_steps`: about 20 s of a busy loop.
pub const DEFAULT_LUA_STEPS: u64 = 200_000_000;

pub(super) const RUNS_SERVICES: &str = "runs_services";
pub(super) const NEEDS_HOST: &str = "needs_host";
/// Its items are lists of resources, and its `alive` applies a change of that list.
pub(super) const RUNS_GROUPS: &str = "runs_groups";
/// No script sets this flag itself. It has it if it lists its `settings`, and none of flip's own
/// keys of an item is among them.
pub const DECLARES_SETTINGS: &str = "declares_settings";
/// The flags by which a script changes the defaults of its system. The caller of the loader lists
/// those that a script sets among its functions.
pub const SCRIPT_FLAGS: [&str; 3] = [RUNS_SERVICES, NEEDS_HOST, RUNS_GROUPS];

/// The permissions of scripts, and the plugins to run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LuaConfig {
    /// Memory of one call's state, in MiB (`lua_memory`).
    pub memory_mib: Option<u32>,
    /// Number of loop iterations and function calls in one call (`lua_steps`).
    pub steps: Option<u64>,
    /// True if scripts may use the whole standard library (`unsafe_lua`).
    pub unsafe_lua: bool,
    /// Names of the scripts that stay loaded (`plugins`).
    pub plugins: Vec<String>,
    /// Names of the scripts that bring items up and down and are not on this server. It cannot hold
    /// any item of their systems.
    pub missing: Vec<String>,
}

/// A script that a config names, and the file that the caller found for it.
#[derive(Clone, Copy, Debug)]
pub struct NamedScript<'a> {
    /// The name.
    pub name: &'a str,
    /// The file.
    pub found: ScriptFileStatus<'a>,
}

/// The kinds of files that a caller can find under a name.
#[derive(Clone, Copy, Debug)]
pub enum ScriptFileStatus<'a> {
    /// The body of one hook, or of a plugin.
    Body,
    /// A script that returns functions with these names.
    Functions(&'a [String]),
    /// No file. Contains the path where it would be.
    Missing(&'a str),
    /// An invalid script. Contains the error in one line for the operator.
    Wrong(&'a str),
}

settings! {
    /// The top-level keys for scripts.
    pub(super) struct ParsedLua {
        /// The folder of the [Lua scripts](scripts.md).
        dir: Option<String> = "scripts_dir",
            Optional(Text("the path of a directory", "the path of a directory")), r#""/etc/flip/scripts""#,
            default_text "`scripts` in the config directory";
        /// Scripts that run [as long as the daemon](lua.md#plugins).
        plugins: Vec<LocatedValue<String>> = "plugins",
            Custom(format_args!("an array of up to {} script names", bounds::PLUGINS), read_plugins),
            r#"["watch"]"#, default_json [];
        /// Memory that one call of a script may use.
        memory_mib: Option<u32> = "lua_memory", Optional(MemoryForm), "128",
            default_json DEFAULT_LUA_MEMORY_MIB;
        /// Loop iterations and function calls that one call of a script may take.
        steps: Option<u64> = "lua_steps", Optional(WholeNumber("a number of steps", bounds::LUA_STEPS)),
            "1000000000", default_json DEFAULT_LUA_STEPS;
        /// Gives scripts the whole library of Luau, also `loadstring` and `debug`, and
        /// lets them change it.
        unsafe_lua: Option<LocatedValue<bool>> = "unsafe_lua", WithLocation(TrueOrFalse), "true",
            default_json false;
    }
}

/// A number of MiB.
struct MemoryForm;

impl ValueForm<u32> for MemoryForm {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<u32> {
        WholeNumber("a number of MiB", bounds::LUA_MEMORY).read(node, problems)
    }

    fn values(&self) -> Values {
        Values::Number(bounds::LUA_MEMORY, "MiB")
    }
}

fn read_plugins(node: &JsonNode, problems: &mut Problems) -> Option<Vec<LocatedValue<String>>> {
    let names = node.elements("an array of script names", problems)?;
    node.require_at_most(names.len(), bounds::PLUGINS, "plugins", problems)?;
    Some(read_texts(&names, "the name of a script", problems))
}

impl ParsedLua {
    pub(super) fn resolve(&self) -> LuaConfig {
        LuaConfig {
            memory_mib: self.memory_mib,
            steps: self.steps,
            unsafe_lua: self.unsafe_lua.as_ref().is_some_and(|given| given.value),
            plugins: self.plugins.iter().map(|name| name.value.clone()).collect(),
            missing: Vec::new(),
        }
    }
}

/// Checks that every script exists and has the function for its job.
pub(super) fn check_uses(uses: &[ScriptUse], scripts: &[NamedScript], problems: &mut Problems) {
    for ScriptUse { name, function } in uses {
        match file_status(&name.value, scripts) {
            Some(ScriptFileStatus::Body) => {}
            Some(ScriptFileStatus::Functions(functions))
                if functions.iter().any(|given| given == function) => {}
            Some(ScriptFileStatus::Functions(functions)) => {
                let names = raw::format_names(functions.iter().map(String::as_str));
                let message =
                    format!("script \"{name}\" returns {names}, but no function named `{function}`");
                problems.error_without_help(&name.at, message);
            }
            other => reject_script(name, other, problems),
        }
    }
}

fn reject_script(name: &LocatedValue<String>, found: Option<ScriptFileStatus>, problems: &mut Problems) {
    let expected = format!("found \"{name}\", expected the name of a script");
    let message = match found {
        Some(ScriptFileStatus::Wrong(why)) => why.to_owned(),
        Some(ScriptFileStatus::Missing(path)) => format!("{expected}; {path} does not exist"),
        Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)) | None => expected,
    };
    problems.error_without_help(&name.at, message);
}

/// Returns the file that was found under a name.
pub(super) fn file_status<'s>(name: &str, scripts: &[NamedScript<'s>]) -> Option<ScriptFileStatus<'s>> {
    scripts.iter().find(|script| script.name == name).map(|script| script.found)
}

/// Returns whether a script exists, and returns a function of this name.
pub(super) fn has_function(script: &str, function: &str, scripts: &[NamedScript]) -> bool {
    let Some(ScriptFileStatus::Functions(functions)) = file_status(script, scripts) else { return false };
    functions.iter().any(|name| name == function)
}

/// Warns of an `observe_interval` without a function to call.
pub(super) fn warn_unused_observe_interval(
    system: &ParsedSystem,
    scripts: &[NamedScript],
    problems: &mut Problems,
) {
    let Some(at) = system.given_keys.location_of("observe_interval") else { return };
    let name = system.main_script();
    if !has_function(&name, "observe", scripts) {
        let message = format!("`observe_interval` has no effect: `{name}` has no function `observe`");
        problems.warning(at, message, "remove this key");
    }
}

/// Warns of `unsafe_lua`, and checks that every plugin exists.
pub(super) fn check_lua(lua: &ParsedLua, scripts: &[NamedScript], problems: &mut Problems) {
    if let Some(LocatedValue { value: true, at }) = &lua.unsafe_lua {
        let message = "the Lua sandbox is disabled: scripts can use and modify the whole standard library";
        problems.warning(at, message, "remove `unsafe_lua` unless a script requires it (docs/lua.md)");
    }

    for (at, name) in lua.plugins.iter().enumerate() {
        if lua.plugins[..at].iter().any(|other| other.value == name.value) {
            let message = format!("plugin \"{name}\" is listed twice");
            problems.error(&name.at, message, "remove the duplicate");
            continue;
        }
        match file_status(&name.value, scripts) {
            Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)) => {}
            other => reject_script(name, other, problems),
        }
    }
}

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

use jsonc_parser::ast::Value;

use super::bounds;
use super::forms::{Custom, Optional, Text, TrueOrFalse, ValueForm, WholeNumber, WithLocation};
use super::handlers::is_native;
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::programs::is_program;
use super::raw::{self, JsonNode, read_texts};
use super::reference::Values;
use super::rows::settings;
use super::source::{ConfigSource, LocatedValue};

/// The default of `lua_memory`, in MiB.
pub const DEFAULT_LUA_MEMORY_MIB: u32 = 64;
/// The default of `lua_steps`: about 20 s of a busy loop.
pub const DEFAULT_LUA_STEPS: u64 = 200_000_000;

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

/// Everything that a caller needs to look for scripts before [`super::load`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptNames {
    /// The value of `scripts_dir`, relative to the config's own folder. The default is `scripts`.
    pub dir: Option<String>,
    /// Names that are not native handlers, in the order of the file.
    pub names: Vec<String>,
}

/// Returns the scripts that a config names. Invalid parts are left out here and reported by
/// [`super::load`].
#[must_use]
pub fn script_names(source: &ConfigSource) -> ScriptNames {
    if source.text.len() > bounds::FILE_BYTES {
        return ScriptNames::default();
    }
    script_names_in(source.text)
}

/// Like [`script_names`], for a text of any length.
pub(crate) fn script_names_in(text: &str) -> ScriptNames {
    let Some(root) = raw::try_parse(text) else { return ScriptNames::default() };
    let root = JsonNode::root(&root);

    let mut mentioned = Vec::new();
    let systems = root.descendant(&["cluster", "system"]);
    if let Some(Value::Object(systems)) = systems.map(|node| node.value) {
        for property in &systems.properties {
            let name = property.name.as_str();
            let system = JsonNode::root(&property.value);
            mentioned.push(handler_name(&system, "alive").unwrap_or_else(|| format!("{name}_up")));
            mentioned.push(handler_name(&system, "down").unwrap_or_else(|| format!("{name}_down")));
        }
    }
    mentioned.extend(find_uses(&root).into_iter().map(|used| used.name.value));
    mentioned.extend(array_under(&root, "plugins").filter_map(text_of));

    let mut names = Vec::new();
    for name in mentioned {
        if !is_native(&name) && !is_program(&name) && !names.contains(&name) {
            names.push(name);
        }
    }
    ScriptNames { dir: root.child("scripts_dir").and_then(text_of), names }
}

/// Returns the handler under `alive` or `down` of a system.
fn handler_name(system: &JsonNode, key: &str) -> Option<String> {
    let node = system.child(key)?;
    // An array has a program and its arguments.
    text_of(node.child("0").unwrap_or(node))
}

fn text_of(node: JsonNode) -> Option<String> {
    Some(node.value.as_string_lit()?.value.clone().into_owned())
}

settings! {
    /// The top-level keys for scripts.
    pub(super) struct ParsedLua {
        /// The folder of the [Lua scripts](scripts.md).
        dir: Option<String> = "scripts_dir",
            Optional(Text("the path of a directory", "the path of a directory")), r#""/etc/flip/scripts""#,
            default_text "`scripts` in the config directory";
        /// Scripts that run [as long as the daemon](scripts.md#plugins).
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
    node.at_most(names.len(), bounds::PLUGINS, "plugins", problems)?;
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

/// A reference to a script other than `alive` and `down`: `post`, `via`, a pool or a check.
#[derive(Debug)]
pub(super) struct ScriptUse {
    name: LocatedValue<String>,
    /// The function that it must have, if it returns functions.
    function: &'static str,
}

/// Returns the scripts under `post`, `via` and `pool`, and in checks of type `lua`.
pub(super) fn find_uses(root: &JsonNode) -> Vec<ScriptUse> {
    let mut uses = Vec::new();
    let Some(systems) = root.descendant(&["cluster", "system"]) else { return uses };
    let Value::Object(object) = systems.value else { return uses };

    for property in &object.properties {
        let Some(system) = systems.child(property.name.as_str()) else { continue };
        push_use(&mut uses, system.child("post"), "post");
        // A `via` script runs after an address was added, through its function `alive`.
        push_use(&mut uses, system.child("via"), "alive");
        push_use(&mut uses, system.descendant(&["pool", "script"]), "items");
        push_checks(&mut uses, &system);
        for item in array_under(&system, "data") {
            push_checks(&mut uses, &item);
        }
    }
    uses
}

/// Returns the elements of the array under a key; none if the value is missing or not an array.
fn array_under<'t>(node: &JsonNode<'t>, key: &str) -> impl Iterator<Item = JsonNode<'t>> {
    let array = node.child(key).filter(|child| matches!(child.value, Value::Array(_)));
    (0_usize..).map_while(move |at| array.as_ref()?.child(&at.to_string()))
}

fn push_checks(uses: &mut Vec<ScriptUse>, of: &JsonNode) {
    for check in array_under(of, "checks") {
        let kind = check.child("type").and_then(|node| node.value.as_string_lit());
        if kind.is_some_and(|kind| kind.value == "lua") {
            push_use(uses, check.child("script"), "check");
        }
    }
}

fn push_use(uses: &mut Vec<ScriptUse>, node: Option<JsonNode>, function: &'static str) {
    let Some(node) = node else { return };
    if let Some(text) = node.value.as_string_lit() {
        uses.push(ScriptUse { name: node.spanned(text.value.clone().into_owned()), function });
    }
}

/// Checks that every script exists and has the function for its job.
pub(super) fn check_uses(uses: &[ScriptUse], scripts: &[NamedScript], problems: &mut Problems) {
    for ScriptUse { name, function } in uses {
        match find(&name.value, scripts) {
            Some(ScriptFileStatus::Body) => {}
            Some(ScriptFileStatus::Functions(functions))
                if functions.iter().any(|given| given == function) => {}
            Some(ScriptFileStatus::Functions(functions)) => {
                let names = raw::format_names(functions.iter().map(String::as_str));
                let message =
                    format!("script \"{name}\" returns {names}, but no function named `{function}`");
                problems.plain_error(&name.at, message);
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
    problems.plain_error(&name.at, message);
}

/// Returns the file that was found under a name.
pub(super) fn find<'s>(name: &str, scripts: &[NamedScript<'s>]) -> Option<ScriptFileStatus<'s>> {
    scripts.iter().find(|script| script.name == name).map(|script| script.found)
}

/// Returns whether a script exists, and returns a function of this name.
pub(super) fn has_function(script: &str, function: &str, scripts: &[NamedScript]) -> bool {
    let Some(ScriptFileStatus::Functions(functions)) = find(script, scripts) else { return false };
    functions.iter().any(|name| name == function)
}

/// Warns of an `observe_interval` without a function to call.
pub(super) fn check_observe(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    let Some(at) = system.given_keys.at("observe_interval") else { return };
    let name = system.hooks.via.clone().unwrap_or_else(|| super::handlers::alive_name(system));
    if !has_function(&name, "observe", scripts) {
        let message = format!("`observe_interval` has no effect: `{name}` has no function `observe`");
        problems.warning(at, message, "remove this key");
    }
}

/// Warns of `unsafe_lua`, and checks that every plugin exists.
pub(super) fn check_lua(lua: &ParsedLua, scripts: &[NamedScript], problems: &mut Problems) {
    if let Some(LocatedValue { value: true, at }) = &lua.unsafe_lua {
        let message = "the Lua sandbox is disabled: scripts can use and modify the whole standard library";
        problems.warning(at, message, "remove `unsafe_lua` unless a script requires it (docs/scripts.md)");
    }

    for (at, name) in lua.plugins.iter().enumerate() {
        if lua.plugins[..at].iter().any(|other| other.value == name.value) {
            let message = format!("plugin \"{name}\" is listed twice");
            problems.error(&name.at, message, "remove the duplicate");
            continue;
        }
        match find(&name.value, scripts) {
            Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)) => {}
            other => reject_script(name, other, problems),
        }
    }
}

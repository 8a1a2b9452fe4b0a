//! The scripts of a config: their names and the settings for them. The caller reads the files: it
//! looks for the names that [`script_names`] returns, and passes the results to [`super::load`].

use jsonc_parser::ast::Value;

use super::problem::Problems;
use super::programs::is_program;
use super::raw::{self, Fields, JsonNode, abbreviate};
use super::source::{ConfigSource, LocatedValue};
use super::{HANDLERS, bounds};

/// The default of `lua_memory`, in MiB.
pub const DEFAULT_LUA_MEMORY_MIB: u32 = 64;
/// The default of `lua_steps`: about 20 s of a busy loop.
pub const DEFAULT_LUA_STEPS: u64 = 200_000_000;

/// The permissions of scripts, and the plugins to run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LuaConfig {
    /// Memory of one call's state, in MiB (`lua_memory`).
    pub memory_mib: Option<u32>,
    /// Number of loop turns and calls in one call (`lua_steps`).
    pub steps: Option<u64>,
    /// True if scripts may use the whole standard library (`unsafe_lua`).
    pub unsafe_lua: bool,
    /// Names of the scripts that stay loaded (`plugins`).
    pub plugins: Vec<String>,
    /// Names of the scripts that bring items up and down and are not on this server. It is fit for
    /// no item of their systems.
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
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let Ok(Some(root)) = raw::parse(text) else { return ScriptNames::default() };
    let root = JsonNode::root(&root);
    let text_of = |node: JsonNode| node.value.as_string_lit().map(|text| text.value.clone().into_owned());
    let mut names = ScriptNames { dir: root.child("scripts_dir").and_then(text_of), names: Vec::new() };
    let mut add = |name: String| {
        let native = HANDLERS.iter().any(|(alive, down)| *alive == name || *down == name);
        if !native && !is_program(&name) && !names.names.contains(&name) {
            names.names.push(name);
        }
    };
    let cluster = root.child("cluster");
    let systems = cluster.and_then(|cluster| cluster.child("system").or_else(|| cluster.child("systems")));
    if let Some(Value::Object(systems)) = systems.map(|node| node.value) {
        for property in &systems.properties {
            let name = property.name.as_str();
            let system = JsonNode::root(&property.value);
            // An array has a program and its arguments.
            let given = |key| {
                let node = system.child(key)?;
                node.child("0").or(Some(node)).and_then(text_of)
            };
            add(given("alive").unwrap_or_else(|| format!("{name}_up")));
            add(given("down").unwrap_or_else(|| format!("{name}_down")));
        }
    }
    find_uses(&root).into_iter().for_each(|used| add(used.name.value));
    if let Some(Value::Array(plugins)) = root.child("plugins").map(|node| node.value) {
        for plugin in &plugins.elements {
            if let Some(name) = text_of(JsonNode::root(plugin)) {
                add(name);
            }
        }
    }
    names
}

/// The keys about scripts, as written.
#[derive(Debug, Default)]
pub(super) struct ParsedLua {
    memory_mib: Option<u64>,
    steps: Option<u64>,
    unsafe_lua: bool,
    plugins: Vec<LocatedValue<String>>,
}

pub(super) fn read(fields: &Fields, problems: &mut Problems) -> ParsedLua {
    let whole = |key, what, range, problems: &mut Problems| {
        fields
            .get(key)
            .and_then(|node: &JsonNode| node.integer(what, range, problems))
            .map(|number| number.value)
    };
    if let Some(node) = fields.get("scripts_dir") {
        // `script_names` reads it; here it is only checked.
        node.text("the path of a directory", problems);
    }
    let unsafe_lua = fields.get("unsafe_lua").is_some_and(|node| match node.value {
        Value::BooleanLit(given) => {
            if given.value {
                problems.warning(
                    &node.at,
                    "scripts have the whole standard library, which nothing protects from them any more",
                    "remove it where the functions of `flip` are enough (docs/scripts.md)",
                );
            }
            given.value
        }
        _ => {
            node.reject("true or false", problems);
            false
        }
    });
    let plugins = fields.get("plugins").and_then(|node| {
        let names = node.elements("an array of names of scripts", problems)?;
        if names.len() > bounds::PLUGINS {
            let message = format!("found {} plugins, expected at most {}", names.len(), bounds::PLUGINS);
            problems.error(&node.at, message);
        }
        Some(names.iter().filter_map(|name| name.text("the name of a script", problems)).collect())
    });
    ParsedLua {
        memory_mib: whole("lua_memory", "a number of MiB", bounds::LUA_MEMORY, problems),
        steps: whole("lua_steps", "a number of steps", bounds::LUA_STEPS, problems),
        unsafe_lua,
        plugins: plugins.unwrap_or_default(),
    }
}

impl ParsedLua {
    pub(super) fn resolve(&self) -> LuaConfig {
        LuaConfig {
            memory_mib: self.memory_mib.and_then(|mib| u32::try_from(mib).ok()),
            steps: self.steps,
            unsafe_lua: self.unsafe_lua,
            plugins: self.plugins.iter().map(|name| name.value.clone()).collect(),
            missing: Vec::new(),
        }
    }
}

/// A script with another job than the hooks of items.
#[derive(Debug)]
pub(super) struct ScriptUse {
    name: LocatedValue<String>,
    /// The function that it must have, if it returns functions.
    function: &'static str,
}

/// Returns the scripts under `post` and in checks of type `lua`.
pub(super) fn find_uses(root: &JsonNode) -> Vec<ScriptUse> {
    let mut uses = Vec::new();
    let Some(systems) = root.child("cluster").and_then(|cluster| cluster.child("system")) else {
        return uses;
    };
    let Value::Object(object) = systems.value else { return uses };
    for property in &object.properties {
        let Some(system) = systems.child(property.name.as_str()) else { continue };
        push_use(&mut uses, system.child("post"), "post");
        push_checks(&mut uses, &system);
        let data = system.child("data");
        let Some((data, Value::Array(items))) = data.as_ref().map(|data| (data, data.value)) else {
            continue;
        };
        for item in (0..items.elements.len()).filter_map(|at| data.child(&at.to_string())) {
            push_checks(&mut uses, &item);
        }
    }
    uses
}

fn push_checks(uses: &mut Vec<ScriptUse>, of: &JsonNode) {
    let Some(checks) = of.child("checks") else { return };
    let Value::Array(elements) = checks.value else { return };
    for check in (0..elements.elements.len()).filter_map(|at| checks.child(&at.to_string())) {
        let is_lua = |node: &JsonNode| node.value.as_string_lit().is_some_and(|text| text.value == "lua");
        if check.child("type").as_ref().is_some_and(is_lua) {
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
                let message = format!(
                    "script \"{}\" gives {}, expected a function `{function}`",
                    abbreviate(&name.value),
                    raw::format_names(functions.iter().map(String::as_str)),
                );
                problems.error(&name.at, message);
            }
            other => reject_script(name, other, problems),
        }
    }
}

fn reject_script(name: &LocatedValue<String>, found: Option<ScriptFileStatus>, problems: &mut Problems) {
    match found {
        Some(ScriptFileStatus::Wrong(why)) => problems.error(&name.at, why.to_owned()),
        Some(ScriptFileStatus::Missing(path)) => problems.error(
            &name.at,
            format!(
                "found \"{}\", expected the name of a script; there is no {path}",
                abbreviate(&name.value)
            ),
        ),
        Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)) | None => {
            problems.error(
                &name.at,
                format!("found \"{}\", expected the name of a script", abbreviate(&name.value)),
            );
        }
    }
}

/// Returns the file that was found under a name.
pub(super) fn find<'s>(name: &str, scripts: &[NamedScript<'s>]) -> Option<ScriptFileStatus<'s>> {
    scripts.iter().find(|script| script.name == name).map(|script| script.found)
}

/// Checks that every plugin exists.
pub(super) fn check_plugins(lua: &ParsedLua, scripts: &[NamedScript], problems: &mut Problems) {
    for (at, name) in lua.plugins.iter().enumerate() {
        if lua.plugins[..at].iter().any(|other| other.value == name.value) {
            let message = format!("plugin \"{}\" is named twice", abbreviate(&name.value));
            problems.error_with_help(&name.at, message, "remove one of the two");
            continue;
        }
        match find(&name.value, scripts) {
            Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)) => {}
            other => reject_script(name, other, problems),
        }
    }
}

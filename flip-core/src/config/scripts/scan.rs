//! Finds the names of Lua scripts in the text of a config. This crate reads no files, so the caller
//! needs the names first, to look for the scripts before it loads the config. The scan skips
//! invalid parts of the text, which the loader reports later.
//!
//! Scripts are named under `alive`, `down`, `post`, `via` and `pool` of a system, in health checks
//! of type `lua`, as resources of services, and under `plugins`.

use jsonc_parser::ast::Value;

use crate::config::handlers::is_built_in;
use crate::config::programs::is_program;
use crate::config::raw::{self, JsonNode};
use crate::config::source::{ConfigSource, LocatedValue};
use crate::config::{SERVICES_UP, bounds};

/// Everything that a caller needs to look for scripts before [`load`](crate::config::load).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptNames {
    /// The value of `scripts_dir`, relative to the config's own folder. The default is `scripts`.
    pub dir: Option<String>,
    /// Names that are not built-in handlers, in the order of the file.
    pub names: Vec<String>,
}

/// Returns the scripts that a config names. Invalid parts are left out here and reported by
/// [`load`](crate::config::load).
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
            // A system without these keys uses the handlers `<system>_up` and `<system>_down`.
            mentioned.push(handler_name(&system, "alive").unwrap_or_else(|| format!("{name}_up")));
            mentioned.push(handler_name(&system, "down").unwrap_or_else(|| format!("{name}_down")));
        }
    }
    mentioned.extend(find_uses(&root).into_iter().map(|used| used.name.value));
    mentioned.extend(array_under(&root, "plugins").filter_map(text_of));

    let mut names = Vec::new();
    for name in mentioned {
        // The same keys can name a handler that is built into flip, or an external program.
        if !is_built_in(&name) && !is_program(&name) && !names.contains(&name) {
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

/// A reference to a script other than `alive` and `down`: `post`, `via`, a pool or a check.
#[derive(Debug)]
pub(in crate::config) struct ScriptUse {
    pub name: LocatedValue<String>,
    /// The function that it must have, if it returns functions.
    pub function: &'static str,
}

/// Returns the scripts under `post`, `via` and `pool`, in checks of type `lua`, and in
/// the groups of services.
pub(in crate::config) fn find_uses(root: &JsonNode) -> Vec<ScriptUse> {
    let mut uses = Vec::new();
    let Some(systems) = root.descendant(&["cluster", "system"]) else { return uses };
    let Value::Object(object) = systems.value else { return uses };

    for property in &object.properties {
        let Some(system) = systems.child(property.name.as_str()) else { continue };
        push_use(&mut uses, system.child("post"), "post");
        // A `via` script runs after an address was added, through its function `alive`.
        push_use(&mut uses, system.child("via"), "alive");
        push_use(&mut uses, system.descendant(&["pool", "script"]), "items");
        push_lua_checks(&mut uses, &system);
        for item in array_under(&system, "data") {
            push_lua_checks(&mut uses, &item);
            // In other systems, `group` may be any setting of a script.
            if handler_name(&system, "alive").unwrap_or_else(|| format!("{}_up", property.name.as_str()))
                == SERVICES_UP
            {
                for resource in array_under(&item, "group") {
                    push_use(&mut uses, resource.child("script"), "alive");
                }
            }
        }
    }
    uses
}

fn push_lua_checks(uses: &mut Vec<ScriptUse>, system_or_item: &JsonNode) {
    for check in array_under(system_or_item, "checks") {
        let kind = check.child("type").and_then(|node| node.value.as_string_lit());
        if kind.is_some_and(|kind| kind.value == "lua") {
            push_use(uses, check.child("script"), "check");
        }
    }
}

fn push_use(uses: &mut Vec<ScriptUse>, node: Option<JsonNode>, function: &'static str) {
    let Some(node) = node else { return };
    if let Some(text) = node.value.as_string_lit() {
        uses.push(ScriptUse { name: node.located(text.value.clone().into_owned()), function });
    }
}

/// Returns the elements of the array under a key; none if the value is missing or not an array.
fn array_under<'t>(node: &JsonNode<'t>, key: &str) -> impl Iterator<Item = JsonNode<'t>> {
    let array = node.child(key).filter(|child| matches!(child.value, Value::Array(_)));
    (0_usize..).map_while(move |at| array.as_ref()?.child(&at.to_string()))
}

fn text_of(node: JsonNode) -> Option<String> {
    Some(node.value.as_string_lit()?.value.clone().into_owned())
}

//! Validates the handlers of a system. `alive` and `down` must be of one kind: a built-in pair such
//! as `ip_up` and `ip_down`, Lua scripts, or paths of programs. `"alive": "native"` needs no
//! `down`: both hooks are in a program that embeds flip-cluster.
//!
//! A system that omits these keys gets the handlers `<name>_up` and `<name>_down`, so a system
//! named `ip` needs neither key. While the config is loaded, `resolve` calls `check` for each
//! system. The caller of the loader has looked for the script files before, and passes the results
//! as `scripts`.
//!
//! A script that is named explicitly but is missing on this server is only a warning
//! (`warn_dangling`). The config stays valid, and this server holds no items of that system.

use serde_json::Value;

use super::nearest::nearest;
use super::parsed::{ParsedConfig, ParsedSystem};
use super::problem::Problems;
use super::programs::{ParsedHandler, abbreviate_handler, is_program};
use super::raw::format_names;
use super::scripts::{self, NamedScript, ScriptFileStatus};
use super::{HANDLERS, IP_UP, IsolationPolicy, NATIVE, RUN_HANDLERS, RUN_UP, SITE_HANDLERS, SystemKind};

/// Returns the name of the handler that brings an item up; by default `<name>_up`.
pub(super) fn alive_name(system: &ParsedSystem) -> String {
    alive_name_or_default(&system.name.value, system.alive.as_ref().map(|alive| alive.name.as_str()))
}

/// Like `alive_name`, for the JSON of a system with this name.
pub(crate) fn alive_name_in_json(name: &str, system: &Value) -> String {
    // An array has a program and its arguments.
    let alive = system.get("alive").map(|alive| alive.get(0).unwrap_or(alive));
    alive_name_or_default(name, alive.and_then(Value::as_str))
}

/// Returns whether the items of a system with this name and this JSON are addresses.
pub(crate) fn is_ip_in_json(name: &str, system: &Value) -> bool {
    alive_name_in_json(name, system) == IP_UP
}

/// Returns `alive` if it is given, else the default for a system with this name.
fn alive_name_or_default(name: &str, alive: Option<&str>) -> String {
    alive.map_or_else(|| format!("{name}_up"), str::to_owned)
}

/// Returns the name of the handler that takes an item down; by default `<name>_down`.
pub(super) fn down_name(system: &ParsedSystem) -> String {
    system.down.as_ref().map_or_else(|| format!("{}_down", system.name.value), |down| down.name.clone())
}

/// Returns whether this handler is a user's script or program. The items of such a handler may have
/// settings with any name.
pub(crate) fn is_user_defined(alive: &str) -> bool {
    HANDLERS.iter().chain([&SITE_HANDLERS]).all(|(built_in, _)| *built_in != alive)
}

/// Returns whether a name is that of a built-in handler, for `alive` or for `down`.
pub(super) fn is_built_in(name: &str) -> bool {
    HANDLERS.iter().any(|(up, down)| [*up, *down].contains(&name))
}

/// Returns whether a system has the built-in handler of `flip run`, which starts nothing by itself.
/// A script named `run_up` has precedence, because configs that are older than the built-in handler
/// may use such a script.
pub(super) fn has_run_handler(system: &ParsedSystem, scripts: &[NamedScript]) -> bool {
    system.is_native || (alive_name(system) == RUN_UP && !has_script_file(RUN_UP, scripts))
}

/// Gives each `native` system the handler of `flip run`, as the systems have that a program
/// declares. A script of that name has precedence.
pub(super) fn resolve_native(parsed: &mut ParsedConfig, scripts: &[NamedScript], problems: &mut Problems) {
    for system in &mut parsed.cluster.systems {
        let is_native =
            |alive: &&mut ParsedHandler| alive.name == NATIVE && !has_script_file(NATIVE, scripts);
        let Some(alive) = system.alive.as_mut().filter(is_native) else { continue };

        if let Some(down) = system.down.as_ref().filter(|down| down.name != NATIVE) {
            let message =
                format!("`down` cannot be \"{}\" in a native system", abbreviate_handler(&down.name));
            problems.error(&down.at, message, "remove this key; the program has both hooks");
        }

        let (run_up, run_down) = RUN_HANDLERS;
        run_up.clone_into(&mut alive.name);
        system.down = Some(ParsedHandler { name: run_down.to_owned(), ..alive.clone() });
        system.is_native = true;
    }
}

/// Defaults `isolated` to `drop` for the items of `flip run` and of programs, which must run on at
/// most one server.
pub(super) fn apply_default_isolation(parsed: &mut ParsedConfig, scripts: &[NamedScript]) {
    for system in &mut parsed.cluster.systems {
        let runs_everywhere = system.is_native && system.kind == SystemKind::Replicate;
        if !system.given_keys.has("isolated") && has_run_handler(system, scripts) && !runs_everywhere {
            imply_drop(system);
        }
    }
}

/// Makes `drop` the default of a system that does not set `isolated`.
pub(super) fn imply_drop(system: &mut ParsedSystem) {
    system.policy.isolated = IsolationPolicy::Drop;
    // Later messages about `drop` need a location in the file, and point at the system's name.
    system.given_keys.add_implied("isolated", system.name.at.clone());
    // The items have inherited the system's policy before this default was set.
    for item in system.items.iter_mut().filter(|item| !item.given_keys.has("isolated")) {
        item.policy.isolated = IsolationPolicy::Drop;
    }
}

/// Returns whether a name under `alive` is a program, a built-in handler or a valid script.
pub(super) fn is_valid_alive_handler(alive: &str, scripts: &[NamedScript]) -> bool {
    let script = scripts::file_status(alive, scripts);
    is_program(alive)
        || HANDLERS.iter().any(|(up, _)| *up == alive)
        || matches!(script, Some(ScriptFileStatus::Body | ScriptFileStatus::Functions(_)))
}

/// Returns the scripts that systems name and this server does not have.
pub(super) fn missing_scripts(systems: &[ParsedSystem], scripts: &[NamedScript]) -> Vec<String> {
    let names = systems.iter().flat_map(|system| [alive_name(system), down_name(system)]);

    names.filter(|name| !is_program(name) && !is_built_in(name) && !has_script_file(name, scripts)).collect()
}

/// Checks that both handlers are known and belong together: a pair of built-in ones, or scripts.
pub(super) fn check(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    if system.is_native {
        return;
    }

    let alive = alive_name(system);
    let down = down_name(system);
    if is_program(&alive) {
        check_program(system, &down, problems);
        return;
    }

    if let Some(expected_down) = built_in_down_name(&alive, scripts) {
        if down != expected_down {
            reject_unmatched_down(system, &alive, expected_down, problems);
        }
    } else if has_script_file(&alive, scripts) {
        check_scripts(system, scripts, problems);
    } else {
        report_unknown_handler(system, scripts, problems);
    }
}

/// Returns the `down` handler that belongs to a built-in `alive` handler.
fn built_in_down_name(alive: &str, scripts: &[NamedScript]) -> Option<&'static str> {
    let is_shadowed_by_script = alive == RUN_UP && has_script_file(alive, scripts);
    if is_shadowed_by_script {
        return None;
    }
    HANDLERS.iter().find(|(up, _)| *up == alive).map(|(_, down)| *down)
}

/// Reports that `down` is not the handler that belongs to the built-in handler `alive`.
fn reject_unmatched_down(system: &ParsedSystem, alive: &str, expected_down: &str, problems: &mut Problems) {
    let Some(handler) = &system.down else {
        reject_default_handler(system, "down", &[expected_down], problems);
        return;
    };

    let found = abbreviate_handler(&handler.name);
    let message = format!("found \"{found}\", expected \"{expected_down}\" to match `{alive}`");
    problems.error_without_help(&handler.at, message);
}

/// Checks that `down` is a program, because `alive` is one.
fn check_program(system: &ParsedSystem, down: &str, problems: &mut Problems) {
    let Some(handler) = &system.down else {
        let message = format!("`down` is not set for system `{}`", system.name);
        let help = "specify the program that stops an item, for example \"down\": \"/etc/flip/down.sh\"";
        problems.error(&system.name.at, message, help);
        return;
    };

    if !is_program(down) {
        let found = abbreviate_handler(down);
        let message =
            format!("found \"{found}\", expected the path of a program, because `alive` is set to a program");
        problems.error_without_help(&handler.at, message);
    }
}

/// Returns whether a file with this name exists, valid or not.
fn has_script_file(name: &str, scripts: &[NamedScript]) -> bool {
    scripts::file_status(name, scripts).is_some_and(|found| !matches!(found, ScriptFileStatus::Missing(_)))
}

/// Reports that no handler has the name under `alive`.
fn report_unknown_handler(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    if let (Some(handler), Some(down)) = (&system.alive, &system.down)
        && is_program(&down.name)
    {
        let found = abbreviate_handler(&handler.name);
        let message =
            format!("found \"{found}\", expected the path of a program, because `down` is a program");
        let help = "use an absolute path, for example \"/etc/flip/up.sh\"";
        problems.error(&handler.at, message, help);
        return;
    }

    match &system.alive {
        Some(handler) => reject_handler(handler, "alive", scripts, problems),
        None => reject_default_handler(system, "alive", &HANDLERS.map(|(up, _)| up), problems),
    }

    if let Some(down) = &system.down
        && !HANDLERS.iter().any(|(_, name)| *name == down.name)
        && !has_script_file(&down.name, scripts)
    {
        reject_handler(down, "down", scripts, problems);
    }
}

/// Checks a system whose `alive` is a script: `down` must be a script too. A script is either the
/// plain body of one hook, or returns functions, of which one must have the name of the key.
fn check_scripts(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    let handlers = [("alive", alive_name(system), &system.alive), ("down", down_name(system), &system.down)];
    for (key, name, given) in handlers {
        let at = given.as_ref().map_or(&system.name.at, |given| &given.at);
        match scripts::file_status(&name, scripts) {
            Some(ScriptFileStatus::Body) => {}
            Some(ScriptFileStatus::Functions(functions)) if functions.iter().any(|known| known == key) => {}
            Some(ScriptFileStatus::Functions(functions)) => {
                let names = format_names(functions.iter().map(String::as_str));
                let message =
                    format!("script `{}` has no function `{key}` (found {names})", abbreviate_handler(&name));
                problems.error(at, message, format!("add the function, or use another script for `{key}`"));
            }
            Some(ScriptFileStatus::Wrong(why)) => problems.error_without_help(at, why.to_owned()),
            // The caller has found the script of `alive`, so the missing script is that of `down`.
            Some(ScriptFileStatus::Missing(_)) | None => {
                report_missing_down_script(system, scripts, problems)
            }
        }
    }
}

/// Reports that the script under `alive` has no counterpart.
fn report_missing_down_script(system: &ParsedSystem, scripts: &[NamedScript], problems: &mut Problems) {
    let down = down_name(system);
    let found = abbreviate_handler(&down);
    let path_hint = match scripts::file_status(&down, scripts) {
        Some(ScriptFileStatus::Missing(path)) => format!("; {path} does not exist"),
        _ => String::new(),
    };

    if let Some(handler) = &system.down {
        let message = format!("found \"{found}\", expected a script, because `alive` is a script{path_hint}");
        if is_built_in(&down) {
            problems.error_without_help(&handler.at, message);
        } else {
            problems.warn_dangling(&handler.at, message, "create the script and run `flip reload`");
        }
        return;
    }

    let alive = alive_name(system);
    if scripts::has_function(&alive, "down", scripts) {
        let message = format!("`down` is not set for system `{}`", system.name);
        let help =
            format!("add \"down\": \"{}\" to use the script's `down` function", abbreviate_handler(&alive));
        problems.error(&system.name.at, message, help);
    } else {
        let message = format!(
            "`down` is not set for system `{}`, and the default `{found}` is not a script{path_hint}",
            system.name
        );
        problems.error(&system.name.at, message, "set `down` to the script that stops an item");
    }
}

/// Reports an unknown handler under `key`, which is `alive` or `down`.
fn reject_handler(handler: &ParsedHandler, key: &str, scripts: &[NamedScript], problems: &mut Problems) {
    let at = &handler.at;
    let found = handler.name.as_str();
    let known = HANDLERS.map(|(up, down)| if key == "alive" { up } else { down });
    let names = format_names(known);
    let message = format!("found \"{}\", expected a handler for `{key}`: {names}", abbreviate_handler(found));

    // This test comes first, so that a typo in a built-in name is an error, and not only a warning
    // about a missing script.
    if let Some(near) = nearest(found, known.into_iter().chain([NATIVE]).filter(|name| *name != found)) {
        problems.error(at, message, format!("did you mean \"{near}\"?"));
        return;
    }
    match scripts::file_status(found, scripts) {
        Some(ScriptFileStatus::Missing(path)) => {
            let message = format!("{message}, or a script");
            let help = match (found.strip_suffix(".lua"), path.strip_suffix(".lua")) {
                (Some(stem), Some(path)) => format!("write \"{stem}\", and create the script {path}"),
                _ => format!("create the script {path}"),
            };
            problems.warn_dangling(at, message, help);
        }
        Some(ScriptFileStatus::Wrong(why)) => problems.error_without_help(at, why.to_owned()),
        _ if found.contains('/') => {
            problems.error(at, message, "to run a program, specify its absolute path")
        }
        // The caller of the loader has not looked for a file with this name.
        None if !is_built_in(found) => {
            let help =
                format!("if `{}` is a new script, run `flip reload` to load it", abbreviate_handler(found));
            problems.warn_dangling(at, message, help);
        }
        _ => problems.error_without_help(at, message),
    }
}

/// Reports a system without `key` whose default handler does not exist.
fn reject_default_handler(system: &ParsedSystem, key: &str, known: &[&str], problems: &mut Problems) {
    let name = &system.name;
    let default = if key == "alive" { alive_name(system) } else { down_name(system) };
    let default = abbreviate_handler(&default);
    let names = format_names(known.iter().copied());
    let message = format!(
        "`{key}` is not set for system `{name}`, and the default `{default}` is not a known handler; \
         expected {names}"
    );
    problems.error(&name.at, message, format!("add the key, for example \"{key}\": \"{}\"", known[0]));
}

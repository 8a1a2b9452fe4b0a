//! Generates `scripts/flip.d.luau` for Luau's language server, and the table of functions in
//! `docs/lua.md`, from one list. `FLIP_WRITE_DOCS=1` writes both.

use std::fmt::Write as _;
use std::path::Path;

use flip_systems::lua::{Engine, EngineSetup, Script, ScriptCall, ScriptHook, ScriptOutcome, Scripts};

const TYPES: &str = "\
export type Request = {
\turl: string, method: string?, headers: { [string]: string }?, body: string?, timeout: number?,
\tca_file: string?, cert_file: string?, key_file: string?, lines: number?, proxy: string?,
}
export type Response = { status: number, headers: { [string]: string }, body: string }
export type ExecOptions = { timeout: number?, stdin: string?, env: { [string]: string }? }
export type Member = {
\tid: string, address: string, state: \"unknown\" | \"up\" | \"suspect\" | \"down\" | \"left\", is_self: boolean,
\tarbiter: boolean, drained: boolean, inactive: { string }, generation: string,
}
export type Item = { item: string, addresses: { string }, wanted: { string }, holders: { [string]: string } }
export type HttpErrorKind = \"local\" | \"tls\" | \"too_large\" | \"connection\" | \"timeout\"

export type Settings = { [string]: any }
export type Hook = (item: any, config: Settings) -> ...any
export type Script = {
\tsettings: { string }?, observe_interval: number?, preflight_interval: number?,
\talive: Hook?, down: Hook?, observe: Hook?, announce: Hook?, preflight: Hook?, check: Hook?, post: Hook?,
\titems: ((config: Settings, version: string?) -> ...any)?,
\tvalidate_config: ((config: Settings, items: { Settings }) -> ...any)?,
}
";

/// The types of the built-in modules. `scripts/dev/luau` checks the modules against them.
const MODULES: &str = include_str!("modules.d.luau");

/// The name below `flip`, the type and the meaning of each part of the API.
const API: &[(&str, &str, &str)] = &[
    ("item", "string", "The name of the item, always as a string."),
    ("system", "string", "The name of the system."),
    ("node", "string", "The id of this server."),
    ("action", "string", "The name of the hook."),
    (
        "reason",
        "string",
        "Why the hook runs: a reason of events, but `start` for `home`, `member_down` for `failover` and `member_left` for `leave`. `observe` has `adopted` at the start, and `drift` later.",
    ),
    ("timeout", "number", "How long the hook may take, in milliseconds."),
    ("token", "string?", "The fencing token of the item's lease."),
    (
        "later",
        "(ms: number, reason: string?) -> never",
        "Ends the call. flip makes it again after this time, unless the item has left; that is no failure before the system's `timeout` is over.",
    ),
    (
        "cached",
        "<T>(name: string, seconds: number, make: (() -> T)?) -> T",
        "Returns this daemon's value of that name if it is younger than `seconds`, else keeps the result of `make`, which runs once for all callers. Nil is not kept. Above 32 MiB, the oldest value is evicted.",
    ),
    (
        "http",
        "(request: Request) -> Response",
        "Sends one request, and follows no redirect. No answer is an error; a bad status is not. `lines` returns after so many lines of the body. Header names are in lower case.",
    ),
    (
        "try_http",
        "(request: Request) -> (Response?, string?, HttpErrorKind?)",
        "Like `http`, but returns nil, the error and its kind. Only errors of the kinds `connection` and `timeout` are worth a retry.",
    ),
    (
        "http_any",
        "(requests: { Request }) -> (number, Response?, string?, HttpErrorKind?)",
        "Sends up to 16 requests at once. Returns the position of the first one to end, and what `try_http` would. The others are cancelled.",
    ),
    (
        "exec",
        "(program: string, args: { string }?, options: ExecOptions?) -> (number, string, string)",
        "Runs a program without a shell, and returns its exit code, standard output and standard error. A signal gives 128 plus its number; a timeout is an error.",
    ),
    (
        "read",
        "(path: string) -> string",
        "Returns the content of a file. A relative path begins at the config, as in `exec` and `http`.",
    ),
    ("env", "(name: string) -> string?", "Returns a variable of the daemon's environment."),
    ("sleep", "(ms: number) -> ()", "Waits."),
    ("sha256", "(text: string) -> string", "Returns the digest in hexadecimal digits."),
    ("hmac_sha256", "(key: string, text: string) -> string", "Returns the 32 bytes of the HMAC."),
    ("hex", "(bytes: string) -> string", "Returns bytes as hexadecimal digits."),
    ("members", "() -> { Member }", "Returns all servers, as of at most 50 ms ago."),
    (
        "items",
        "(system: string?) -> { Item }",
        "Returns the items of a system, by default the hook's own, with their states by server.",
    ),
    (
        "set_fact",
        "(name: string, value: any) -> ()",
        "Tells all servers a value, which all their users can read; nil withdraws it. A server may have 32 facts of 900 bytes together.",
    ),
    (
        "get_facts",
        "(server: string?) -> { [string]: any }",
        "Returns the facts of one server, or those of all by server.",
    ),
    (
        "active",
        "(active: boolean, reason: string) -> ()",
        "Says whether this server is fit for items. While any reason says no, it counts as drained.",
    ),
    (
        "every",
        "(ms: number, callback: () -> ()) -> ()",
        "In a plugin: calls a function again and again, at least 10 ms apart.",
    ),
    (
        "on",
        "(event: \"up\" | \"down\" | \"view\" | \"stop\", callback: (any) -> ()) -> ()",
        "In a plugin: calls a function at an event.",
    ),
    (
        "state.get",
        "(name: string) -> any",
        "Returns a value that all scripts of this daemon share, until it ends.",
    ),
    (
        "state.set",
        "(name: string, value: any, seconds: number?) -> ()",
        "Stores a value, for so long if that is given; nil removes it. All state together may have 32 MiB.",
    ),
    (
        "state.add",
        "(name: string, value: any, seconds: number?) -> boolean",
        "Stores a value unless there is one, and returns whether it did. That serves as a lock.",
    ),
    (
        "state.incr",
        "(name: string, step: number, seconds: number?) -> number",
        "Adds to a number, and returns the sum. `seconds` counts only if there was none.",
    ),
    (
        "item_state.get",
        "(name: string) -> any",
        "Like `state`, for this item alone; under `via`, for this address. It is cleared after `down`.",
    ),
    ("item_state.set", "(name: string, value: any, seconds: number?) -> ()", "Like `state.set`."),
    ("item_state.add", "(name: string, value: any, seconds: number?) -> boolean", "Like `state.add`."),
    ("item_state.incr", "(name: string, step: number, seconds: number?) -> number", "Like `state.incr`."),
    ("log.debug", "(...any) -> ()", "Logs one line. Tables are shown as JSON."),
    ("log.info", "(...any) -> ()", "Logs one line, as `print` does."),
    ("log.warn", "(...any) -> ()", "Logs one line."),
    ("log.error", "(...any) -> ()", "Logs one line."),
    (
        "json.encode",
        "(value: any) -> string",
        "Returns JSON. An empty table is an object. Whole numbers are exact up to 2^53.",
    ),
    ("json.decode", "(text: string) -> any", "Parses JSON."),
    ("json.array", "<T>(list: { T }) -> { T }", "Marks a table as an array."),
    ("json.null", "any", "The `null` of JSON. It counts as true in a condition, so compare with it."),
    (
        "ip.add",
        "(address: string, interface: string) -> ()",
        "Adds an address. Nothing removes it if the daemon dies, so prefer `via`.",
    ),
    ("ip.del", "(address: string, interface: string) -> ()", "Removes an address."),
    ("ip.announce", "(address: string, interface: string) -> ()", "Announces an address to the neighbours."),
];

/// Native functions that only the prelude calls.
const INTERNAL: [&str; 5] = ["string_find", "string_split", "load_module", "cache_lookup", "cache_store"];

fn definitions() -> String {
    let mut text = format!(
        "-- The API of flip for luau-lsp. Generated by flip-systems/tests/lua/definitions.rs; do not edit.\n\n{TYPES}\ndeclare flip: {{\n"
    );
    let group_of = |name: &'static str| name.split_once('.').map(|(group, _)| group);
    for entries in API.chunk_by(|a, b| group_of(a.0) == group_of(b.0)) {
        let group = group_of(entries[0].0);
        let indent = if group.is_some() { "\t\t" } else { "\t" };
        text.extend(group.map(|group| format!("\t{group}: {{\n")));
        for (name, kind, meaning) in entries {
            writeln!(text, "{indent}--- {meaning}\n{indent}{}: {kind},", name.rsplit('.').next().unwrap())
                .unwrap();
        }
        text.extend(group.map(|_| "\t},\n"));
    }
    format!("{text}}}\n\n{MODULES}")
}

fn page() -> String {
    let mut text = "<!-- generated by flip-systems/tests/lua/definitions.rs -->\n# Lua API\n\n\
        This page lists the values and functions that [scripts](scripts.md) find in the table `flip`. \
        Times are milliseconds. `exec` and `http` have a \
        `timeout` of 10 s by default; files, output, bodies and JSON may have 1 MiB. Functions that wait cannot run \
        in a coroutine of your own.\n\n| name | type | meaning |\n| --- | --- | --- |\n".to_owned();
    for (name, kind, meaning) in API {
        writeln!(text, "| `flip.{name}` | `{}` | {meaning} |", kind.replace('|', "\\|")).unwrap();
    }
    format!("{text}\n~~~lua\n{TYPES}~~~\n\n## Modules\n\n~~~lua\n{MODULES}~~~\n")
}

#[test]
fn the_definition_file_and_the_page_are_current() {
    for (file, text) in [("scripts/flip.d.luau", definitions()), ("docs/lua.md", page())] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
        if std::env::var_os("FLIP_WRITE_DOCS").is_some() {
            std::fs::write(&path, &text).unwrap();
        }
        assert!(
            std::fs::read_to_string(path).is_ok_and(|old| old == text),
            "{file} is stale: run this test with FLIP_WRITE_DOCS=1"
        );
    }
}

#[test]
fn the_list_has_what_scripts_have() {
    let is_always_there =
        |(_, kind, meaning): &&(&str, &str, &str)| *kind != "string?" && !meaning.starts_with("In a plugin");
    let checks = API.iter().filter(is_always_there).map(|(name, kind, _)| match *kind {
        "any" => format!("assert(flip.{name} ~= nil, '{name}')"),
        "string" | "number" => format!("assert(type(flip.{name}) == '{kind}', '{name}')"),
        _ => format!("assert(type(flip.{name}) == 'function', '{name}')"),
    });
    let mut scripts = Scripts::default();
    scripts.add(Script::compile("all", "all.lua", checks.collect::<Vec<_>>().join("\n").as_bytes()).unwrap());
    let engine = Engine::new(EngineSetup { scripts, ..EngineSetup::new("web1") }).unwrap();
    let call = engine.call(ScriptCall::new(&engine.script("all").unwrap(), ScriptHook::Alive, "s", "x"));
    let report = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(call);
    assert_eq!(report.result, Ok(ScriptOutcome::Yes));

    // Native functions are created by name, in the arms of these matches.
    let sources = [
        include_str!("../../src/lua/api/mod.rs"),
        include_str!("../../src/lua/api/cluster.rs"),
        include_str!("../../src/lua/api/address.rs"),
        include_str!("../../src/lua/api/encoding.rs"),
    ];
    let arms = sources.iter().flat_map(|source| source.lines());
    let names: Vec<_> =
        arms.filter_map(|line| Some(line.strip_prefix("        \"")?.split_once("\" => ")?.0)).collect();
    assert!(names.len() > 20, "{names:?}");
    for name in names.iter().flat_map(|names| names.split("\" | \"")) {
        assert!(
            INTERNAL.contains(&name) || API.iter().any(|(known, ..)| *known == name),
            "flip.{name} is not listed"
        );
    }
}

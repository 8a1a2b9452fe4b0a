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
    ("item", "string", "The name of the item for which the hook runs, always as a string."),
    ("system", "string", "The name of the item's system."),
    ("node", "string", "The id of this server."),
    ("action", "string", "The name of the hook that runs, such as `alive`."),
    (
        "reason",
        "string",
        "Why the hook runs, such as `drain` or `health_check`. The values are the [reasons of events](events.md#reasons), except that `start` stands for `home`, `member_down` for `failover`, and `member_left` for `leave`. The hook `observe` gets `adopted` when the daemon starts, and `drift` later.",
    ),
    ("timeout", "number", "How long the hook may take, in milliseconds."),
    (
        "token",
        "string?",
        "The item's [fencing token](run.md#fencing-tokens), a number that grows from one holder of the item to the next. Only items with `\"isolated\": \"drop\"` have one.",
    ),
    (
        "later",
        "(ms: number, reason: string?) -> never",
        "Ends the hook. flip calls it again after `ms`, unless the item has left this server. Such waiting counts as a failure only when the system's `timeout` is over.",
    ),
    (
        "cached",
        "<T>(name: string, seconds: number, make: (() -> T)?) -> T",
        "Returns the value that this daemon has cached under `name`, if it is younger than `seconds`. Otherwise calls `make`, once for all callers, and caches and returns its result. Nil is not cached. Above 32 MiB, the oldest value is evicted.",
    ),
    (
        "http",
        "(request: Request) -> Response",
        "Sends one request, and follows no redirect. Raises an error if there is no response, but not for a status such as 500. With `lines` in the request, it returns after that many lines of the body. Header names are in lower case.",
    ),
    (
        "try_http",
        "(request: Request) -> (Response?, string?, HttpErrorKind?)",
        "Like `http`, but instead of raising an error, it returns nil, the message and the kind of the error. Only errors of the kinds `connection` and `timeout` are worth a retry.",
    ),
    (
        "http_any",
        "(requests: { Request }) -> (number, Response?, string?, HttpErrorKind?)",
        "Sends up to 16 requests at once. Returns the position of the first one to end, followed by the results of `try_http` for it. The others are cancelled.",
    ),
    (
        "exec",
        "(program: string, args: { string }?, options: ExecOptions?) -> (number, string, string)",
        "Runs a program without a shell, and returns its exit code, standard output and standard error. If a signal ends the program, the code is 128 plus the signal's number. A timeout raises an error.",
    ),
    (
        "read",
        "(path: string) -> string",
        "Returns the content of a file. A relative path begins at the directory of the config file, as in `exec` and `http`.",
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
        "Publishes a *fact*: a named value that all servers get, and that all their users can read. Nil withdraws it. A server may have up to 32 facts, with 900 bytes in total.",
    ),
    (
        "get_facts",
        "(server: string?) -> { [string]: any }",
        "Returns the facts of one server. Without `server`, returns a table with the facts of each server.",
    ),
    (
        "active",
        "(active: boolean, reason: string) -> ()",
        "Says whether this server is fit for items. After a call with false, it is kept free of items, as by `flip drain`, until a call with true and the same `reason`.",
    ),
    (
        "every",
        "(ms: number, callback: () -> ()) -> ()",
        "In a plugin: calls a function again and again, at least 10 ms apart.",
    ),
    (
        "on",
        "(event: \"up\" | \"down\" | \"view\" | \"stop\", callback: (any) -> ()) -> ()",
        "In a plugin: calls a function at each [event](scripts.md#plugins) of this kind.",
    ),
    (
        "state.get",
        "(name: string) -> any",
        "Returns a value that all scripts of this daemon share. Values last until the daemon exits.",
    ),
    (
        "state.set",
        "(name: string, value: any, seconds: number?) -> ()",
        "Stores a value, which expires after `seconds` if that is given. Nil removes it. All state together may have 32 MiB.",
    ),
    (
        "state.add",
        "(name: string, value: any, seconds: number?) -> boolean",
        "Stores a value unless there is one, and returns whether it did. That serves as a lock.",
    ),
    (
        "state.incr",
        "(name: string, step: number, seconds: number?) -> number",
        "Adds to a number, and returns the sum. `seconds` sets the expiry only if the number did not exist yet.",
    ),
    (
        "item_state.get",
        "(name: string) -> any",
        "Like `state.get`, but each item has its own values, which are cleared after its `down` hook. In a script under [`via`](scripts.md#addresses-with-a-script-via), each address has its own.",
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
    (
        "json.array",
        "<T>(list: { T }) -> { T }",
        "Marks a table as an array, so that it is encoded as `[]` if it is empty.",
    ),
    ("json.null", "any", "The `null` of JSON. It counts as true in a condition, so compare with it."),
    (
        "ip.add",
        "(address: string, interface: string) -> ()",
        "Adds an address. Nothing removes it if the daemon dies, so rather let flip add the address, and name your script under [`via`](scripts.md#addresses-with-a-script-via).",
    ),
    ("ip.del", "(address: string, interface: string) -> ()", "Removes an address."),
    (
        "ip.announce",
        "(address: string, interface: string) -> ()",
        "Tells the other hosts of the network that the address is here, as by gratuitous ARP.",
    ),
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

/// The page up to the first row of its table.
const INTRODUCTION: &str = r#"<!-- generated by flip-systems/tests/lua/definitions.rs -->
# Lua API

This page lists the values and functions that a Lua script finds in the global table `flip`.
[Scripts](scripts.md) shows how to write and test one.

A script starts and stops *items*: services, DNS names or anything else that flip keeps on one server. A
*system* is a list of such items in the config. flip calls the script's functions, its *hooks*: `alive` when an
item comes to this server, and `down` when it leaves. A [*plugin*](scripts.md#plugins) is a script that instead
runs as long as the daemon. This script treats each item as a systemd unit:

~~~lua
local function systemctl(verb)
  local code, _, stderr = flip.exec("/usr/bin/systemctl", { verb, flip.item })
  return code == 0, stderr
end

return {
  alive = function() return systemctl("start") end,
  down = function() return systemctl("stop") end,
}
~~~

- Times are in milliseconds, unless the parameter is called `seconds`.
- `flip.exec` and `flip.http` have a `timeout` of 10 s by default.
- A file, a program's output, an HTTP body or a JSON text may have up to 1 MiB.
- Functions that wait, such as `flip.sleep`, cannot run in a coroutine of your own.
- Types are written as in [Luau](https://luau.org): `T?` may be nil, `{ T }` is a list, and `-> ()` returns nothing.

| name | type | meaning |
| --- | --- | --- |
"#;

/// The text above the types.
const ABOUT_TYPES: &str = "
The table above uses these types. `Script` is the table of hooks that a script returns. In an `Item`, `wanted`
lists the servers that should hold the item, and `holders` maps the id of each server that has it to its
[state](events.md#states-of-an-item) there. In a `Member`, `arbiter` is true if the server only votes,
`inactive` has the reasons given to `flip.active`, and `generation` grows with each start of its daemon.
";

/// The text above the types of the modules.
const ABOUT_MODULES: &str = r#"
## Modules

A script loads a built-in module by its name, as in `local api = require("api")`.
[Scripts](scripts.md#modules) explains how `api` handles failures.

| module | is for |
| --- | --- |
| `api` | requests to a web service, with retries; required settings and secrets |
| `encode` | Base64, percent-encoding and form bodies |
| `ip_range` | IP addresses, and ranges of them such as `10.0.0.10-10.0.0.20` or `10.0.0.0/24` |
| `xml` | finding an element in XML, and escaping text |
| `aws_api` | signed requests to AWS, and the metadata of the instance |
| `kube_api` | requests to the Kubernetes API, with lists and watches |

These are their signatures:
"#;

fn page() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (name, kind, meaning) in API {
        writeln!(text, "| `flip.{name}` | `{}` | {meaning} |", kind.replace('|', "\\|")).unwrap();
    }
    format!("{text}{ABOUT_TYPES}\n~~~lua\n{TYPES}~~~\n{ABOUT_MODULES}\n~~~lua\n{MODULES}~~~\n")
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

//! Generates `scripts/flip.d.luau` for Luau's language server, and the tables of functions in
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
        "Why the hook runs. For example, it is `start` if the item simply belongs on this server, `member_down` if another server has died, and `member_left` if one has shut down. [Events](events.md#reasons) lists all values, but calls these three `home`, `failover` and `leave`. In `observe`, it is `adopted` when the daemon starts, and `drift` in the periodic calls.",
    ),
    ("timeout", "number", "How long the hook may take, in milliseconds."),
    (
        "token",
        "string?",
        "The item's [fencing token](run.md#fencing-tokens), a number that grows each time another server gets the item. Send it with a write, so that the receiver can refuse a former holder. It is nil unless the item has `\"isolated\": \"drop\"`, which lets a server hold it only while a majority agrees.",
    ),
    (
        "later",
        "(ms: number, reason: string?) -> never",
        "Ends this call of the hook, and asks flip to call the hook again from its beginning after `ms`. Use it while a service is busy, with a `reason` that says so. If the hook still asks for more time when the system's `timeout` (10 s) has passed since its first call, it has failed. `alive` is not called again if the item has left this server meanwhile.",
    ),
    ("sleep", "(ms: number) -> ()", "Waits for `ms`, and then continues the script."),
    (
        "http",
        "(request: Request) -> Response",
        "Sends one request, and follows no redirect. If an address of the host is silent for 250 ms, its next one is tried as well. Raises an error if there is no response, but not for a status such as 500. Header names in the response are in lower case.",
    ),
    (
        "try_http",
        "(request: Request) -> (Response?, string?, HttpErrorKind?)",
        "Like `http`, but instead of raising an error, it returns nil, the message and the kind of the error. The kinds are listed under [Types](#types).",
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
    ("sha256", "(text: string) -> string", "Returns the digest in hexadecimal digits."),
    ("hmac_sha256", "(key: string, text: string) -> string", "Returns the 32 bytes of the HMAC."),
    ("hex", "(bytes: string) -> string", "Returns bytes as hexadecimal digits."),
    ("members", "() -> { Member }", "Returns all servers of the cluster. The list may be up to 50 ms old."),
    (
        "items",
        "(system: string?) -> { Item }",
        "Returns the items of a system, and which servers have them. The default is the system for which the hook runs. Raises an error if the system has no items.",
    ),
    (
        "set_fact",
        "(name: string, value: any) -> ()",
        "Publishes a *fact*: a named value about this server, such as its zone, which scripts on all servers can read with `get_facts`. Nil withdraws it. Facts are visible even to users with read-only access to flip, so publish no secrets. A server may have up to 32 facts, with 900 bytes in total.",
    ),
    (
        "get_facts",
        "(server: string?) -> { [string]: any }",
        "Returns the facts of one server. Without `server`, returns a table that maps the id of each server to its facts.",
    ),
    (
        "active",
        "(active: boolean, reason: string) -> ()",
        "Says whether this server is fit for items. After a call with false, flip moves its items to other servers and keeps it free of items, until a call with true and the same `reason`.",
    ),
    (
        "every",
        "(ms: number, callback: () -> ()) -> ()",
        "In a plugin: calls `callback` every `ms`, which must be at least 10.",
    ),
    (
        "on",
        "(event: \"up\" | \"down\" | \"view\" | \"stop\", callback: (any) -> ()) -> ()",
        "In a plugin: calls `callback` with the [details](scripts.md#plugins) of each such event. The events are that an item comes `up` or goes `down`, that a server comes or goes (`view`), and that the plugin ends (`stop`).",
    ),
    (
        "cached",
        "<T>(name: string, seconds: number, make: (() -> T)?) -> T",
        "Returns the value that this daemon has cached under `name`, if it is younger than `seconds`. Otherwise calls `make`, and caches and returns its result. Other callers wait for that result instead of calling `make` too. Nil is not cached. Above 32 MiB, the oldest value is evicted.",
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
        "Like `state.get`, but each item has its own values, which are cleared after its `down` hook. If an item consists of several addresses, each address has its own.",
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
        "Adds an IP address to an interface. Nothing removes it if the daemon dies. So it is better to list the address in the config, and name your script under the system's key [`via`](scripts.md#addresses-with-a-script-via): flip then adds the address itself, and calls the script afterwards.",
    ),
    ("ip.del", "(address: string, interface: string) -> ()", "Removes an IP address from an interface."),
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
        "-- The API of flip for luau-lsp. Generated by flip-systems/tests/basic/lua/definitions.rs; do not edit.\n\n{TYPES}\ndeclare flip: {{\n"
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

/// The page up to its first table of functions.
const INTRODUCTION: &str = r#"<!-- generated by flip-systems/tests/basic/lua/definitions.rs -->
# Lua API

This is the reference for flip's scripts: the functions that a script provides, those that it finds in the
global table `flip`, and the built-in modules. [Scripts](scripts.md) shows how to write and test one.

The language is [Luau](https://luau.org), a dialect of Lua with type annotations. This page writes types as
Luau does: `T?` may be nil, `{ T }` is a list, `{ [string]: T }` is a map, and `<T>` stands for any one type.
A function with `-> ()` returns nothing, and one with `-> never` does not return.

A script starts and stops *items*: services, DNS names or anything else that flip keeps on one server, the
item's *holder*. A *system* is a list of such items in the config. flip calls the script's functions, its
*hooks*, when an item comes or goes. This script treats each item as a systemd unit:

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

A [*plugin*](scripts.md#plugins) is another kind of script. It has no items or hooks, and runs as long as the
daemon.

## Hooks

A script returns a table of its hooks. Each hook must be safe to repeat, and is called as `hook(item, config)`.
`item` is the item's name, or a table if the item has settings of its own. `config` has the
[settings](scripts.md#settings) that the config file gives to the script.

| hook | is called | has to |
| --- | --- | --- |
| `alive` | when the item comes to this server | start it |
| `down` | when the item leaves this server | stop it |
| `observe` (optional) | when the daemon starts, and then [at intervals](scripts.md#observe) on the holder | return whether the item is on this server |
| `preflight` (optional) | when the daemon starts or reloads, and every 10 minutes | test whether this server could take the item, without changing anything |
| `announce` (optional) | when others should be told again where the item is, as after a split network has healed | tell them |
| `check` | when a [health check](checks.md) that names this script is due | return whether the item is healthy |
| `post` | after items have come or gone here, if the system's key `post` names this script | tell other services of the moves, which are in `item.changes` |

A hook returns `true` for success or "yes", and `false` and a reason for a failure or "no". An error is a
failure too. Returning nothing is a success, except that from `observe` and `check` it means "no" if the config
has `"edition": 2028`. [Scripts](scripts.md#failures-and-waiting) says how flip retries a hook that has failed.

The script's table may also have these entries:

| entry | meaning |
| --- | --- |
| `settings` | The names of the script's settings, so that `flip check` can find typos in the config. |
| `observe_interval`, `preflight_interval` | The milliseconds between two calls of `observe`, or of `preflight`. |
| `validate_config(config, items)` | Refuses a wrong config, by raising an error or by returning `false` and a reason. |
| `items(config, version)` | Returns a system's list of addresses, if that comes [from the script](scripts.md#pools) instead of the config. |

## The table `flip`

- Times are in milliseconds, unless the parameter is called `seconds`.
- A file, a program's output, an HTTP body or a JSON text may have up to 1 MiB.
- Functions that wait, such as `flip.sleep`, cannot run in a coroutine of your own.
- Types such as `Request` are explained [below](#types).
"#;

/// The headings that divide `API` on the page, each with the name of the first entry below it.
const HEADINGS: &[(&str, &str)] = &[
    ("item", "The current call"),
    ("later", "Waiting"),
    ("http", "HTTP, programs and files"),
    ("sha256", "Hashes"),
    ("members", "The cluster"),
    ("every", "Plugins"),
    ("cached", "Values that outlast a call"),
    ("log.debug", "Logging"),
    ("json.encode", "JSON"),
    ("ip.add", "IP addresses"),
];

/// The text above the types.
const ABOUT_TYPES: &str = "
## Types

These fields of the types below need an explanation:

| type | field | meaning |
| --- | --- | --- |
| `Request`, `ExecOptions` | `timeout` | How long the request or the program may take. The default is 10 s. |
| `Request` | `method` | The default is `GET`. |
| | `ca_file` | The certificates with which the server is verified. |
| | `cert_file`, `key_file` | A client certificate and its key. |
| | `lines` | Ends the request after this many lines of the body, for responses that are streams. |
| | `proxy` | The URL of an HTTP proxy. |
| `Member` (a server) | `arbiter` | The server holds no items, and only votes on which servers are down. |
| | `drained` | The server was emptied by the command `flip drain`. |
| | `inactive` | The reasons for which it is unfit for items, as given to `flip.active`. |
| | `generation` | A number that grows with each start of its daemon. |
| `Item` | `wanted` | The servers that should hold the item. |
| | `holders` | Maps the id of each server that has the item to the item's [state](events.md#states-of-an-item) there. |

`HttpErrorKind` says why a request got no response. Only `connection` and `timeout` are worth a retry.

| kind | cause |
| --- | --- |
| `local` | This host cannot send the request: a setting is wrong, a file is missing, or there is no route. |
| `tls` | The two ends do not accept each other's certificate or protocol. |
| `too_large` | The response exceeds the limit. |
| `connection` | The name was not resolved, or the connection was refused or lost. |
| `timeout` | No whole response came in time. |

`Settings` is the type of a hook's `config`, and `Script` that of the table that a script returns.
";

/// The text above the types of the modules.
const ABOUT_MODULES: &str = r#"
## Modules

A script loads a built-in module by its name, as in `local api = require("api")`. A file `api.lua` among your
scripts would replace that module, but `require("@flip/api")` always loads the built-in one. The parameter
`config` is always the hook's own `config`. The [types of all functions](#signatures) are at the end.

### `api`

This module sends requests to a web service, and reads settings. Its requests treat a lost connection, a
timeout, and the statuses 429 and 5xx as temporary: they end the hook by `flip.later`, so that it is called
again. With `retry` set to false, they raise an error instead. [Scripts](scripts.md#modules) has the details.

| function | meaning |
| --- | --- |
| `json(method, url, body, options)` | Sends `body` as JSON, and returns the decoded response and its status. A status from 300 on raises an error, unless it is temporary or listed in `options.accept`. |
| `request(name, request, accept, retry)` | Like `flip.http`, but with the retries described above. `name` stands for the service in messages. `accept` lists the temporary statuses that you want to get as a response. |
| `back_off(url, why, retry_after)` | Ends the hook by `flip.later`, with a pause that grows while the host of `url` keeps failing. `retry_after` is the shortest pause in seconds, as in the HTTP header. |
| `spend(budget, limit, seconds)` | Counts one request against the budget of this name, which all scripts of the daemon share. Returns false if more than `limit` were counted in the current period of `seconds`. |
| `need(config, name)` | Returns a setting, and raises an error if it is missing or empty. |
| `secret(config, name, variable)` | Returns the content of the file that the setting `NAME_file` names, or else the setting `NAME`, or else the environment variable `variable`. Raises an error if there is none of them. |
| `validate_urls(config, names)` | Raises an error if one of these settings is set, but is not an HTTP or HTTPS URL. |

The `options` of `json` are `name` and `retry` as in `request`, a bearer `token`, `accept`, and the fields of a
`Request` such as `headers`. Here `accept` may also list an `HttpErrorKind`. After such an error, `json` returns
nil and that kind.

### `encode`

| function | returns |
| --- | --- |
| `base64(text)` | the text in Base64 |
| `url(text)` | the text in percent-encoding |
| `form(fields)` | a query or the body of a form, such as `a=1&b=2`, sorted by name |

### `ip_range`

A range is one address, `10.0.0.10-10.0.0.20` or `10.0.0.0/24`. `ranges` is one range or a list of them.

| function | returns |
| --- | --- |
| `canonical(address)` | the usual spelling of an address, or nil if it is not an address |
| `family(address)` | `"IPv4"` or `"IPv6"` |
| `prefix_length(netmask)` | the length of a netmask, such as 24 for `255.255.255.0` |
| `contains(ranges, address)` | whether the address is in one of the ranges |
| `each(ranges, family)` | an iterator over the addresses of this family in the ranges |

### `xml`

| function | returns |
| --- | --- |
| `escape(text)` | the text with XML's special characters replaced by entities |
| `find(text, name)` | the raw text between the first `<name>` and its `</name>`, or nil; it finds no element that has attributes |

### `aws_api`

This module sends requests to AWS. [Clouds](clouds.md#aws) says where it finds its access keys.

| function | meaning |
| --- | --- |
| `request(config, name, service, region, request, accept)` | Signs a request for this service and region, sends it as `api.request` does, and returns the body and the status. An error that is not temporary is raised, unless `accept` lists its code, such as `DryRunOperation`, or its status. Prefer the code: AWS has one status for many errors. Build the URL's query with `encode.form`. |
| `ec2(config, action, fields, accept)` | Like `request`, for an action of EC2 with the parameters `fields`. Returns the XML of the response. The region is `config.region`, or else that of the instance. |
| `metadata(config, path, retry)` | Returns an entry of the instance's metadata, such as `placement/region`, or nil if there is none. |
| `fact(config, path)` | Like `metadata`, but caches the entry, so use it for those that never change. It is unrelated to `flip.set_fact`. |
| `source(config)` | Returns where the access keys come from: `keys` (the config or the environment), `profile`, `web identity`, `container` or `instance`. |
| `partition(region)` | Returns the AWS partition of a region: its `domain`, the `region` for which global services are signed, and the host of `route53` if that is a special one. |

### `kube_api`

This module sends requests to the Kubernetes API. It uses the service account of its pod, unless `config` has
[other credentials](kubernetes.md#outside-a-pod). `path` is a path of the API such as `/api/v1/services`,
`query` has the parameters of the URL, and `version` is a `resourceVersion`.

| function | meaning |
| --- | --- |
| `request(config, method, path, body, options)` | Like `api.json`, for the API server. A `PATCH` is sent as a merge patch. |
| `list(config, path, query, options)` | Returns all objects at `path`, and the version of that list. |
| `wait_for_change(config, path, query, version)` | Returns true as soon as the list differs from this version, or false after a minute. |
| `next_event(config, watches, seconds)` | Watches several lists. Returns the position of the first one that changes and its event, or nil after `seconds`. If the event's `type` is `ERROR`, read the list again. |
| `set_status(config, resource, object, status, retry)` | Merges `status` into the status of an object. `resource` is its plural, such as `services`. Returns false if the object has changed or was deleted since it was read. |
| `warn(config, kind, object, reason, message)` | Logs a warning, and adds it to the object's events, which `kubectl describe` shows. `kind` is that of the object, such as `Service`. The same message is written once in ten minutes at most. |

`list` has these options:

- `summarize` is a function that gets each object, and returns the value to keep in its place.
- `summarize_row` does the same for an object that is too large to read. It gets the cells that `kubectl get`
  would print. Without this function, such an object is left out.
- With `is_optional`, `list` returns nil instead of raising an error if the request is forbidden (403).

### Signatures
"#;

fn page() -> String {
    let mut text = INTRODUCTION.to_owned();
    for (name, kind, meaning) in API {
        if let Some((_, heading)) = HEADINGS.iter().find(|(first, _)| first == name) {
            writeln!(text, "\n### {heading}\n\n| name | type | meaning |\n| --- | --- | --- |").unwrap();
        }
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
        include_str!("../../../src/lua/api/mod.rs"),
        include_str!("../../../src/lua/api/cluster.rs"),
        include_str!("../../../src/lua/api/address.rs"),
        include_str!("../../../src/lua/api/encoding.rs"),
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

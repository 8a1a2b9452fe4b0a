//! The functions of the Lua table `flip`. Each returns `true` and its results, or `false` and a
//! message, which the prelude turns into an error with the line of the script. A function is
//! created when a script first uses its name, because most calls need none.

mod address;
pub(super) mod cache;
pub(super) mod cluster;
pub(super) mod exec;
mod http;
pub(super) mod state;
mod strings;

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use mlua::{BString, FromLuaMulti, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Table, Value};

use super::engine::EngineContext;
use super::host::{ScriptLogLevel, ScriptLogLine};
use super::json;
use super::limits::{self, MAX_TEXT_BYTES};
use super::meter::Meter;
use super::plugin::PluginRegistry;
use super::sandbox;
use super::script::{Modules, Script};

/// The context for the functions of one state.
pub(super) struct ApiContext {
    pub(super) shared: Arc<EngineContext>,
    pub(super) meter: Arc<Meter>,
    /// The script's file.
    pub(super) file: String,
    /// The system; empty for a plugin.
    pub(super) system: String,
    /// The item; empty for a plugin.
    pub(super) item: String,
    /// The address of the item that this call is for; empty if it has none.
    pub(super) address: String,
    pub(super) logged_lines: AtomicU32,
    /// True if the script is only inspected: then no function has an effect.
    pub(super) is_dry_run: bool,
    /// Collects the functions that a plugin registers.
    pub(super) plugin: Option<Arc<PluginRegistry>>,
    pub(super) modules: Arc<Modules>,
    pub(super) cache_locks: cache::CacheLocks,
    pub(super) deferral: Deferral,
}

/// The arguments of `flip.later`, which ends the call.
#[derive(Default)]
pub(super) struct Deferral(tokio::sync::watch::Sender<Option<(Duration, String)>>);

impl Deferral {
    /// Waits until the script calls `flip.later`.
    pub(super) async fn wait(&self) -> (Duration, String) {
        // The sender is alive, so this does not fail.
        let arguments = self.0.subscribe().wait_for(Option::is_some).await.map(|given| given.clone());
        arguments.ok().flatten().unwrap_or_default()
    }
}

impl ApiContext {
    /// Returns the context of a script that runs for no system or item.
    pub(super) fn new(shared: &Arc<EngineContext>, meter: Arc<Meter>, script: &Script) -> Self {
        Self {
            shared: Arc::clone(shared),
            meter,
            file: script.file.clone(),
            system: String::new(),
            item: String::new(),
            address: String::new(),
            logged_lines: AtomicU32::new(0),
            is_dry_run: false,
            plugin: None,
            modules: Arc::clone(&script.modules),
            cache_locks: cache::CacheLocks::default(),
            deferral: Deferral::default(),
        }
    }

    /// Keeps what a script has read out of a recording, because it may be a secret.
    fn note_secret(&self, bytes: &[u8]) {
        if let Some(recording) = self.shared.recording.get() {
            recording.add_secret(&String::from_utf8_lossy(bytes));
        }
    }
}

/// Creates the prelude's function `native`. It takes a name, and returns the function of that name
/// and whether it is asynchronous.
pub(super) fn create_native_loader(lua: &Lua, context: Arc<ApiContext>) -> mlua::Result<Function> {
    lua.create_function(move |lua, name: String| {
        Ok(create_function(lua, &name, &context)?.unwrap_or((Value::Nil, false)))
    })
}

/// The names in the table `flip`.
pub(super) const NAMES: [&str; 31] = [
    "item",
    "system",
    "node",
    "action",
    "reason",
    "timeout",
    "token",
    "later",
    "cached",
    "state",
    "item_state",
    "http",
    "try_http",
    "http_any",
    "exec",
    "read",
    "env",
    "sleep",
    "sha256",
    "hmac_sha256",
    "hex",
    "members",
    "items",
    "set_fact",
    "get_facts",
    "active",
    "every",
    "on",
    "log",
    "json",
    "ip",
];

/// Functions without side effects whose results never change.
const PURE_FUNCTIONS: [&str; 11] = [
    "load_module",
    "string_find",
    "string_split",
    "json.null",
    "json.array",
    "json.encode",
    "json.decode",
    "env",
    "hex",
    "sha256",
    "hmac_sha256",
];

/// The result of a function: its values, or one line for the operator.
pub(super) type ApiResult<T> = Result<T, String>;

/// The value of a name in the table `flip`, and whether it is an asynchronous function; `None` if
/// there is no such name.
pub(super) type NativeLookup = mlua::Result<Option<(Value, bool)>>;

/// Converts a result to the values that the prelude expects.
pub(super) fn to_lua_result<T: IntoLuaMulti>(lua: &Lua, result: ApiResult<T>) -> mlua::Result<MultiValue> {
    match result {
        Ok(values) => {
            let mut values = values.into_lua_multi(lua)?;
            values.push_front(Value::Boolean(true));
            Ok(values)
        }
        Err(message) => (false, message).into_lua_multi(lua),
    }
}

fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let context = Arc::clone(context);
    let synchronous = |f: Function| Ok(Some((Value::Function(f), false)));
    let asynchronous = |f: Function| Ok(Some((Value::Function(f), true)));
    let log_level = ScriptLogLevel::NAMES.iter().find(|(known, _)| name.strip_prefix("log.") == Some(known));
    if let Some(&(_, level)) = log_level {
        let write = move |lua: &Lua, parts: MultiValue| to_lua_result(lua, log(lua, &context, level, &parts));
        return synchronous(lua.create_function(write)?);
    }
    if context.is_dry_run && !PURE_FUNCTIONS.contains(&name) {
        return synchronous(lua.create_function(|lua, _: MultiValue| {
            let why = "this function is not available while the script is being loaded";
            to_lua_result::<()>(lua, Err(why.to_owned()))
        })?);
    }
    let meter = Arc::clone(&context.meter);
    match name {
        "string_find" => synchronous(lua.create_function(move |_, args| strings::find(args, &meter))?),
        "string_split" => {
            synchronous(lua.create_function(move |lua, args| strings::split(lua, args, &meter))?)
        }
        "json.null" => Ok(Some((Value::NULL, false))),
        "json.array" => {
            synchronous(lua.create_function(|lua, table| to_lua_result(lua, as_array(lua, table)))?)
        }
        "json.encode" => synchronous(
            lua.create_function(move |lua, value: Value| to_lua_result(lua, encode(lua, &value, &meter)))?,
        ),
        "json.decode" => synchronous(lua.create_function(move |lua, text: Value| match decode(&text) {
            Ok(value) => to_lua_result(lua, Ok(json::to_lua(lua, &value, &meter)?)),
            Err(error) => to_lua_result::<()>(lua, Err(error)),
        })?),
        "env" => synchronous(
            lua.create_function(move |lua, name: Value| to_lua_result(lua, env(lua, &name, &context)))?,
        ),
        "hex" => synchronous(lua.create_function(|lua, text: Value| {
            to_lua_result(lua, bytes("hex", &text).map(|bytes| strings::hex(&bytes)))
        })?),
        "sha256" => synchronous(lua.create_function(|lua, text: Value| {
            let digest = |bytes: Vec<u8>| ring::digest::digest(&ring::digest::SHA256, &bytes);
            to_lua_result(lua, bytes("sha256", &text).map(|bytes| strings::hex(digest(bytes).as_ref())))
        })?),
        "hmac_sha256" => synchronous(lua.create_function(|lua, (key, text): (Value, Value)| {
            let result = || {
                let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &bytes("hmac_sha256", &key)?);
                let tag = ring::hmac::sign(&key, &bytes("hmac_sha256", &text)?);
                lua.create_string(tag.as_ref()).map_err(|error| error.to_string())
            };
            to_lua_result(lua, result())
        })?),
        "load_module" => synchronous(lua.create_function(move |lua, name: String| {
            let module = context.modules.get(&name);
            module.map(|(file, bytecode)| sandbox::load_bytecode(lua, bytecode, file)).transpose()
        })?),
        "cache_lookup" => cache::create_lookup(lua, context),
        "cache_store" => cache::create_store(lua, context),
        "sleep" => asynchronous(async_function(lua, context, |context, ms: Value| async move {
            context.shared.sleep(millis("sleep", &ms)?).await;
            Ok(())
        })?),
        "later" => {
            asynchronous(async_function(lua, context, |context, (ms, why): (Value, Value)| async move {
                if context.plugin.is_some() {
                    return Err("later: not available in a plugin; use flip.every".to_owned());
                }
                let why = if why.is_nil() {
                    "the script is waiting".to_owned()
                } else {
                    text("later: reason", &why)?
                };
                context
                    .deferral
                    .0
                    .send_replace(Some((millis("later", &ms)?.max(limits::MIN_TIMER_INTERVAL), why)));
                std::future::pending::<ApiResult<()>>().await
            })?)
        }
        "read" => asynchronous(async_function(lua, context, |context, path: Value| async move {
            let path = OsString::from_vec(bytes("read", &path)?);
            let content = read(context.shared.resolve_path(path.into())).await?;
            context.note_secret(&content);
            Ok(BString::from(content))
        })?),
        "exec" => {
            asynchronous(async_function(lua, context, |context, (command, args, options)| async move {
                let request = parse_exec_request(&context, &command, &args, &options)?;
                let output = match context.shared.recording.get() {
                    Some(recording) => recording.exec(request).await?,
                    None => exec::run(request).await?,
                };
                Ok((output.code, BString::from(output.stdout), BString::from(output.stderr)))
            })?)
        }
        "http" => asynchronous(async_function(lua, context, http::send)?),
        "try_http" => asynchronous(async_function(lua, context, http::try_send)?),
        "http_any" => asynchronous(async_function(lua, context, http::send_any)?),
        "every" | "on" => super::plugin::create_function(lua, name, &context),
        _ if name.starts_with("state.") || name.starts_with("item_state.") => {
            state::create_function(lua, name, context)
        }
        _ if name.starts_with("ip.") && context.shared.replay().is_some() => {
            let note = format!("flip.{name} is skipped with --answers").into_lua_multi(lua)?;
            synchronous(lua.create_function(move |lua, ()| {
                to_lua_result(lua, log(lua, &context, ScriptLogLevel::Info, &note))
            })?)
        }
        _ if name.starts_with("ip.") => address::create_function(lua, name, &context),
        _ => cluster::create_function(lua, name, &context),
    }
}

/// Creates a function that waits, from one that returns an [`ApiResult`].
fn async_function<A, T, F>(
    lua: &Lua,
    context: Arc<ApiContext>,
    function: fn(Arc<ApiContext>, A) -> F,
) -> mlua::Result<Function>
where
    A: FromLuaMulti + 'static,
    T: IntoLuaMulti,
    F: Future<Output = ApiResult<T>> + Send + 'static,
{
    lua.create_async_function(move |lua, arguments| {
        let result = function(Arc::clone(&context), arguments);
        async move { to_lua_result(&lua, result.await) }
    })
}

/// Writes all arguments in one line, with a space between them, as `print` does.
fn log(lua: &Lua, context: &ApiContext, level: ScriptLogLevel, parts: &MultiValue) -> ApiResult<()> {
    let lines = context.logged_lines.fetch_add(1, Relaxed);
    if lines > limits::MAX_LOG_LINES {
        return Ok(());
    }
    let parts = parts.iter().map(|part| describe_value(lua, part, &context.meter));
    let text = parts.collect::<Vec<_>>().join(" ");
    let mut text: String = text.chars().map(|c| if c.is_control() && c != '\t' { ' ' } else { c }).collect();
    if text.len() > limits::MAX_LOG_LINE_BYTES {
        let end =
            (0..=limits::MAX_LOG_LINE_BYTES).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
        let omitted = text.len() - end;
        text.truncate(end);
        text.push_str(&format!(" … ({omitted} more bytes)"));
    }
    if lines == limits::MAX_LOG_LINES {
        text = format!("the script logged {lines} lines in one call; suppressing further lines");
    }
    let ApiContext { shared, file, system, item, .. } = context;
    shared.log.line(&ScriptLogLine { level, script: file, system, item, text: &text });
    Ok(())
}

/// Returns a value as text. Tables and `null` are shown as JSON, because their addresses tell nothing.
fn describe_value(lua: &Lua, value: &Value, meter: &Meter) -> String {
    let is_json = match value {
        Value::String(text) => return text.to_string_lossy(),
        Value::Table(table) => {
            table.metatable().is_none_or(|meta| !meta.contains_key("__tostring").unwrap_or(true))
        }
        other => other.is_null(),
    };

    let json = is_json.then(|| json::from_lua(lua, value, meter).ok()).flatten();
    let text = json.map_or_else(|| value.to_string(), |json| Ok(json.to_string()));
    text.unwrap_or_else(|_| format!("a {}", value.type_name()))
}

/// Marks a table as a JSON array.
fn as_array(lua: &Lua, table: Value) -> ApiResult<Table> {
    let Value::Table(table) = table else {
        return Err(format!("json.array: expected a table, found a {}", table.type_name()));
    };
    let metatable = json::array(lua).map_err(|error| error.to_string())?;
    table.set_metatable(Some(metatable)).map_err(|error| format!("json.array: {error}"))?;
    Ok(table)
}

fn encode(lua: &Lua, value: &Value, meter: &Meter) -> ApiResult<String> {
    let value = json::from_lua(lua, value, meter).map_err(|error| format!("json.encode: {error}"))?;
    let text = value.to_string();
    if text.len() > MAX_TEXT_BYTES {
        return Err(format!("json.encode: the result exceeds {} bytes", MAX_TEXT_BYTES));
    }
    Ok(text)
}

fn decode(text: &Value) -> ApiResult<serde_json::Value> {
    let text = bytes("json.decode", text)?;
    if text.len() > MAX_TEXT_BYTES {
        let (length, max) = (text.len(), MAX_TEXT_BYTES);
        return Err(format!("json.decode: the input is {length} bytes long, expected at most {max}"));
    }
    serde_json::from_slice(&text).map_err(|error| format!("json.decode: {error}"))
}

fn env(lua: &Lua, name: &Value, context: &ApiContext) -> ApiResult<Option<LuaString>> {
    let name = OsString::from_vec(bytes("env", name)?);
    let Some(value) = std::env::var_os(name) else { return Ok(None) };
    context.note_secret(value.as_encoded_bytes());
    lua.create_string(value.into_vec()).map(Some).map_err(|error| error.to_string())
}

async fn read(path: PathBuf) -> ApiResult<Vec<u8>> {
    let work = tokio::task::spawn_blocking(move || {
        let failed = |error: std::io::Error| format!("read: {}: {error}", path.display());
        // Opened without blocking: a FIFO would occupy the thread forever.
        let file = std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path);
        let file = file.map_err(failed)?;
        if !file.metadata().map_err(failed)?.is_file() {
            return Err(format!("read: {} is not a regular file", path.display()));
        }
        let mut content = Vec::new();
        file.take(MAX_TEXT_BYTES as u64 + 1).read_to_end(&mut content).map_err(failed)?;
        if content.len() > MAX_TEXT_BYTES {
            return Err(format!("read: {} is longer than {} bytes", path.display(), MAX_TEXT_BYTES));
        }
        Ok(content)
    });
    work.await.map_err(|error| format!("read: {error}"))?
}

/// Returns the bytes of a string or a number.
fn bytes(function: &str, value: &Value) -> ApiResult<Vec<u8>> {
    match value {
        Value::String(text) => Ok(text.as_bytes().to_vec()),
        Value::Integer(number) => Ok(number.to_string().into_bytes()),
        Value::Number(number) => Ok(number.to_string().into_bytes()),
        other => Err(format!("{function}: expected a string, found {}", other.type_name())),
    }
}

pub(super) fn text(function: &str, value: &Value) -> ApiResult<String> {
    String::from_utf8(bytes(function, value)?)
        .map_err(|_| format!("{function}: the string is not valid UTF-8"))
}

/// Parses a number of milliseconds.
pub(super) fn millis(function: &str, value: &Value) -> ApiResult<Duration> {
    const MAX_MILLIS: f64 = 365.0 * 24.0 * 3600.0 * 1000.0;
    let number = match value {
        #[expect(clippy::cast_precision_loss, reason = "a year of milliseconds is exact")]
        Value::Integer(number) => *number as f64,
        Value::Number(number) => *number,
        other => return Err(format!("{function}: expected milliseconds, found {}", other.type_name())),
    };
    if (0.0..=MAX_MILLIS).contains(&number) {
        Ok(Duration::from_secs_f64(number / 1000.0))
    } else {
        Err(format!("{function}: expected a duration in milliseconds (at most one year), found {number}"))
    }
}

/// Returns a field of a table of options.
fn field(options: &Table, key: &str) -> ApiResult<Value> {
    options.get::<Value>(key).map_err(|error| error.to_string())
}

fn timeout(function: &str, options: Option<&Table>) -> ApiResult<Duration> {
    let Some(options) = options else { return Ok(limits::DEFAULT_IO_TIMEOUT) };
    Ok(optional_field(function, options, "timeout", millis)?.unwrap_or(limits::DEFAULT_IO_TIMEOUT))
}

/// Parses the option `key` of `function`, unless it is nil.
fn optional_field<T>(
    function: &str,
    options: &Table,
    key: &str,
    parse: fn(&str, &Value) -> ApiResult<T>,
) -> ApiResult<Option<T>> {
    match field(options, key)? {
        Value::Nil => Ok(None),
        value => parse(&format!("{function}: {key}"), &value).map(Some),
    }
}

/// Returns the pairs of a table of strings.
fn string_pairs(function: &str, value: &Value) -> ApiResult<Vec<(String, Vec<u8>)>> {
    let table = match value {
        Value::Nil => return Ok(Vec::new()),
        Value::Table(table) => table,
        other => return Err(format!("{function}: expected a table, found {}", other.type_name())),
    };
    let mut pairs = Vec::new();
    for pair in table.pairs::<Value, Value>() {
        let (key, value) = pair.map_err(|error| error.to_string())?;
        pairs.push((text(function, &key)?, bytes(function, &value)?));
        if pairs.len() > 256 {
            return Err(format!("{function}: more than 256 entries"));
        }
    }
    pairs.sort();
    Ok(pairs)
}

fn reject_unknown_keys(function: &str, options: &Table, known: &[&str]) -> ApiResult<()> {
    for pair in options.pairs::<Value, Value>() {
        let (key, _) = pair.map_err(|error| error.to_string())?;
        let key = text(function, &key)?;
        if !known.contains(&key.as_str()) {
            return Err(format!("{function}: unknown option {key:?}; available: {}", known.join(", ")));
        }
    }
    Ok(())
}

fn parse_exec_request(
    context: &ApiContext,
    command: &Value,
    args: &Value,
    options: &Value,
) -> ApiResult<exec::ExecRequest> {
    let program = bytes("exec", command)?;
    let is_path = program.contains(&b'/');
    let program = PathBuf::from(OsString::from_vec(program));
    let program = if is_path { context.shared.resolve_path(program) } else { program };

    let mut command = tokio::process::Command::new(program);
    match args {
        Value::Nil => {}
        Value::Table(table) => {
            if table.raw_len() > 1000 {
                return Err("exec: too many arguments (maximum 1000)".to_owned());
            }
            for at in 1..=table.raw_len() {
                let value = table.raw_get::<Value>(at).map_err(|error| error.to_string())?;
                command.arg(OsString::from_vec(bytes(&format!("exec: argument {at}"), &value)?));
            }
        }
        other => return Err(format!("exec: expected a list of arguments, found {}", other.type_name())),
    }
    let options = match options {
        Value::Nil => None,
        Value::Table(table) => Some(table),
        other => return Err(format!("exec: expected a table of options, found {}", other.type_name())),
    };
    let mut stdin = Vec::new();
    if let Some(options) = options {
        reject_unknown_keys("exec", options, &["timeout", "stdin", "env"])?;
        for (name, value) in string_pairs("exec: env", &field(options, "env")?)? {
            command.env(name, OsString::from_vec(value));
        }
        stdin = optional_field("exec", options, "stdin", bytes)?.unwrap_or_default();
    }
    Ok(exec::ExecRequest { command, stdin, timeout: timeout("exec", options)? })
}

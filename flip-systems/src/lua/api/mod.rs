//! The functions of the Lua table `flip`, by which scripts act: `flip.http`, `flip.exec` and so on.
//!
//! The table itself is made by the *prelude*, flip's own Lua code in `prelude.luau`, and starts
//! empty, because most calls use few of the functions. When a script first uses a name, the prelude
//! asks `create_function` for it. Each function returns `true` and its results, or `false` and a
//! message, which the prelude turns into an error with the line of the script.
//!
//! Some names are only for the prelude, such as `load_module`, `string_find` and `cache_lookup`.

mod address;
pub(super) mod arguments;
pub(super) mod cache;
pub(super) mod cluster;
mod encoding;
pub(super) mod exec;
mod group;
mod http;
pub(super) mod locks;
mod log;
mod os;
pub(super) mod state;
mod strings;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mlua::{FromLuaMulti, Function, IntoLuaMulti, Lua, MultiValue, Value};

use self::arguments::{millis, text};
use super::engine::EngineContext;
use super::host::ScriptLogLevel;
use super::meter::Meter;
use super::plugin::{self, PluginRegistry};
use super::script::{Modules, Script};
use super::{limits, sandbox};

/// The context that the functions of one Lua state share.
pub(super) struct ApiContext {
    /// The state that all calls of the engine share.
    pub(super) shared: Arc<EngineContext>,
    /// Counts the time and the steps of the script.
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
    /// True once a dry run has refused a call.
    pub(super) has_refused_call: AtomicBool,
    /// Collects the functions that a plugin registers.
    pub(super) plugin: Option<Arc<PluginRegistry>>,
    pub(super) modules: Arc<Modules>,
    pub(super) locks: locks::HeldLocks,
    pub(super) retry_signal: RetrySignal,
    /// Why the latest program of `flip.exec` has failed; none if it has not.
    pub(super) last_program_failure: Mutex<Option<String>>,
}

/// The arguments of `flip.later`, by which a script ends its call and asks for another one.
#[derive(Clone, Default)]
pub(super) struct RetryRequest {
    pub(super) delay: Duration,
    pub(super) why: String,
}

/// Carries a [`RetryRequest`] from the script to the code that runs its call.
#[derive(Default)]
pub(super) struct RetrySignal(tokio::sync::watch::Sender<Option<RetryRequest>>);

impl RetrySignal {
    /// Waits until the script calls `flip.later`.
    pub(super) async fn wait(&self) -> RetryRequest {
        // The sender is alive, so this does not fail.
        let request = self.0.subscribe().wait_for(Option::is_some).await.map(|given| given.clone());
        request.ok().flatten().unwrap_or_default()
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
            has_refused_call: AtomicBool::new(false),
            plugin: None,
            modules: Arc::clone(&script.modules),
            locks: locks::HeldLocks::default(),
            retry_signal: RetrySignal::default(),
            last_program_failure: Mutex::default(),
        }
    }

    /// Notes a text that a script has read from a file, from the environment, or by `api.secret`.
    /// `flip hook run` redacts it in the programs that it prints, and in the requests that it records.
    fn note_secret(&self, bytes: &[u8]) {
        self.shared.log.secret(bytes);
        if let Some(recording) = self.shared.recording.get() {
            recording.add_secret(&String::from_utf8_lossy(bytes));
        }
    }
}

/// Creates the prelude's function `native`. It takes a name, and returns the function of that name
/// and whether it is asynchronous.
pub(super) fn create_native_loader(lua: &Lua, context: Arc<ApiContext>) -> mlua::Result<Function> {
    lua.create_function(move |lua, name: String| {
        let found = create_function(lua, &name, &context)?;
        let is_async = matches!(found, Some(NativeValue::Asynchronous(_)));
        let value = match found {
            Some(NativeValue::Synchronous(function) | NativeValue::Asynchronous(function)) => {
                Value::Function(function)
            }
            Some(NativeValue::Constant(value)) => value,
            None => Value::Nil,
        };
        Ok((value, is_async))
    })
}

/// The names in the table `flip` that scripts may use. `lint.rs` finds typos with this list.
pub(super) const NAMES: [&str; 35] = [
    "item",
    "system",
    "node",
    "action",
    "reason",
    "timeout",
    "time_left",
    "token",
    "later",
    "lock",
    "cached",
    "state",
    "item_state",
    "http",
    "try_http",
    "http_any",
    "exec",
    "read",
    "write",
    "env",
    "sleep",
    "sha1",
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

/// The functions that work in a dry run, because they have no side effects and their results never
/// change.
const PURE_FUNCTIONS: [&str; 19] = [
    "codec.base64",
    "codec.from_base64",
    "codec.parse_ip",
    "codec.format_ip",
    "group.duration",
    "group.kind",
    "note_secret",
    "load_module",
    "string_find",
    "string_split",
    "json.null",
    "json.array",
    "json.encode",
    "json.decode",
    "env",
    "hex",
    "sha1",
    "sha256",
    "hmac_sha256",
];

/// The result of a function: its values, or one line for the operator.
pub(super) type ApiResult<T> = Result<T, String>;

/// A value of the table `flip`. The prelude wraps each function, and has to know whether it waits.
pub(super) enum NativeValue {
    Constant(Value),
    Synchronous(Function),
    Asynchronous(Function),
}

/// The value of a name in the table `flip`; `None` if there is no such name.
pub(super) type NativeLookup = mlua::Result<Option<NativeValue>>;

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

/// Returns a function that never waits, as the prelude expects it.
pub(super) fn synchronous(function: Function) -> NativeLookup {
    Ok(Some(NativeValue::Synchronous(function)))
}

/// Returns a function that may wait, as the prelude expects it.
fn asynchronous(function: Function) -> NativeLookup {
    Ok(Some(NativeValue::Asynchronous(function)))
}

/// Creates the value of a name such as `http` or `log.info`.
fn create_function(lua: &Lua, name: &str, context: &Arc<ApiContext>) -> NativeLookup {
    let context = Arc::clone(context);

    // The log works in a dry run too, whose engine discards the lines.
    if let Some(level) = log::level_of(name) {
        return synchronous(lua.create_function(move |lua, parts: MultiValue| {
            log::write(lua, &context, level, &parts);
            to_lua_result(lua, Ok(()))
        })?);
    }
    // The dry run of a plugin registers its functions, which are never called.
    let only_registers = context.plugin.is_some() && matches!(name, "on" | "every");
    if context.is_dry_run && !PURE_FUNCTIONS.contains(&name) && !only_registers {
        return synchronous(lua.create_function(move |lua, _: MultiValue| {
            context.has_refused_call.store(true, Ordering::Relaxed);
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
        "json.null" | "json.array" | "json.encode" | "json.decode" => {
            encoding::create_function(lua, name, meter)
        }
        "hex" | "sha1" | "sha256" | "hmac_sha256" => encoding::create_function(lua, name, meter),
        "env" => synchronous(
            lua.create_function(move |lua, name: Value| to_lua_result(lua, os::env(lua, &name, &context)))?,
        ),
        "note_secret" => synchronous(lua.create_function(move |lua, text: mlua::BString| {
            context.note_secret(&text);
            to_lua_result(lua, Ok(()))
        })?),
        "load_module" => {
            synchronous(lua.create_function(move |lua, name: String| load_module(lua, &context, &name))?)
        }
        "cache_lookup" => cache::create_lookup(lua, context),
        "cache_store" => cache::create_store(lua, context),
        "lock_acquire" => async_function(lua, context, locks::acquire),
        "lock_release" => locks::create_release(lua, context),
        "time_left" => {
            synchronous(lua.create_function(move |lua, ()| {
                to_lua_result(lua, Ok(meter.time_left().as_millis() as u64))
            })?)
        }
        "sleep" => async_function(lua, context, sleep),
        "later" => async_function(lua, context, later),
        "write" if context.shared.replay().is_some() => create_replay_stub(lua, name, context),
        "write" => async_function(lua, context, os::write),
        "read" => async_function(lua, context, os::read),
        "read_text" => async_function(lua, context, os::read_text),
        "exec" => async_function(lua, context, exec::exec),
        "http" => async_function(lua, context, http::send),
        "try_http" => async_function(lua, context, http::try_send),
        "http_any" => async_function(lua, context, http::send_any),
        "every" | "on" => plugin::create_function(lua, name, &context),
        _ if name.starts_with("state.") || name.starts_with("item_state.") => {
            state::create_function(lua, name, context)
        }
        _ if name.starts_with("ip.") && context.shared.replay().is_some() => {
            create_replay_stub(lua, name, context)
        }
        _ if name.starts_with("codec.") => encoding::create_function(lua, name, meter),
        _ if name.starts_with("group.") => group::create_function(lua, name, context),
        _ if name.starts_with("ip.") => address::create_function(lua, name, &context),
        _ => cluster::create_function(lua, name, &context),
    }
}

/// Creates a stand-in that only logs. With `--answers`, a script gets recorded answers instead of
/// using the network and programs, so it must not change the host's addresses or files either.
fn create_replay_stub(lua: &Lua, name: &str, context: Arc<ApiContext>) -> NativeLookup {
    let note = format!("flip.{name} is skipped with --answers").into_lua_multi(lua)?;
    synchronous(lua.create_function(move |lua, ()| {
        log::write(lua, &context, ScriptLogLevel::Info, &note);
        to_lua_result(lua, Ok(()))
    })?)
}

/// Creates a function that waits, from one that returns an [`ApiResult`].
fn async_function<A, T, F>(
    lua: &Lua,
    context: Arc<ApiContext>,
    function: fn(Arc<ApiContext>, A) -> F,
) -> NativeLookup
where
    A: FromLuaMulti + 'static,
    T: IntoLuaMulti,
    F: Future<Output = ApiResult<T>> + Send + 'static,
{
    asynchronous(lua.create_async_function(move |lua, arguments| {
        let result = function(Arc::clone(&context), arguments);
        async move { to_lua_result(&lua, result.await) }
    })?)
}

fn load_module(lua: &Lua, context: &ApiContext, name: &str) -> mlua::Result<Option<Function>> {
    let Some(module) = context.modules.get(name) else { return Ok(None) };
    sandbox::load_bytecode(lua, &module.bytecode, &module.file).map(Some)
}

async fn sleep(context: Arc<ApiContext>, ms: Value) -> ApiResult<()> {
    context.shared.sleep(millis("sleep", &ms)?).await;
    Ok(())
}

async fn later(context: Arc<ApiContext>, (ms, why): (Value, Value)) -> ApiResult<()> {
    if context.plugin.is_some() {
        return Err("later: not available in a plugin; use flip.every".to_owned());
    }
    let why = if why.is_nil() { "the script is waiting".to_owned() } else { text("later: reason", &why)? };
    let delay = millis("later", &ms)?.max(limits::MIN_TIMER_INTERVAL);

    // The script is never resumed: the receiver of the request drops its call.
    context.retry_signal.0.send_replace(Some(RetryRequest { delay, why }));
    std::future::pending().await
}

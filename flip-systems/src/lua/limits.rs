//! Limits for scripts. Reaching one stops the call, or makes the function that reached it fail with
//! a message; nothing is cut off silently.

use std::time::Duration;

use flip_core::config::{DEFAULT_LUA_MEMORY_MIB, DEFAULT_LUA_STEPS};

/// Memory of one call's state, in bytes (config: `lua_memory`, MiB).
pub const DEFAULT_MEMORY_LIMIT: usize = (DEFAULT_LUA_MEMORY_MIB as usize) << 20;
/// Loop iterations and function calls of one call (config: `lua_steps`).
pub const DEFAULT_STEP_LIMIT: u64 = DEFAULT_LUA_STEPS;
/// The time after which a busy script lets others on its thread run.
pub const YIELD_INTERVAL: Duration = Duration::from_millis(1);
/// How many calls run at the same time; further ones wait.
pub const MAX_CONCURRENT_CALLS: usize = 64;
/// How many calls of the hook `observe` run at the same time. They do not count towards
/// `MAX_CONCURRENT_CALLS`.
pub const MAX_CONCURRENT_OBSERVATIONS: usize = 32;
/// The maximum number of values in `flip.cached`. The oldest one gives way.
pub const MAX_CACHE_ENTRIES: usize = 4096;
/// The memory of all values in `flip.cached`, in bytes. The oldest one gives way.
pub const MAX_CACHE_BYTES: usize = 32 << 20;
/// The memory of all values in `flip.state` and `flip.item_state`, in bytes.
pub const MAX_STATE_BYTES: usize = 32 << 20;
/// The longest recording, in bytes. A recording has a script's requests and their answers, so that
/// `flip hook run` can replay them.
pub const MAX_RECORDING_BYTES: usize = 32 << 20;
/// The maximum number of requests in one call of `flip.http_any`.
pub const MAX_CONCURRENT_REQUESTS: usize = 16;
/// Longest script, in bytes.
pub const MAX_SCRIPT_BYTES: usize = 1 << 20;
/// The maximum number of scripts of one config.
pub const MAX_SCRIPTS: usize = 256;
/// The longest text that `flip.json.decode` accepts and `flip.json.encode` creates, and the longest
/// file, HTTP body or process output.
pub const MAX_TEXT_BYTES: usize = 1 << 20;
/// The maximum nesting depth of a JSON value.
pub const MAX_JSON_DEPTH: usize = 64;
/// The maximum number of values in one JSON document.
pub const MAX_JSON_VALUES: usize = 50_000;
/// The longest line of the log, in bytes. The rest is left out, and the line says so.
pub const MAX_LOG_LINE_BYTES: usize = 2048;
/// Lines of the log that one call may write.
pub const MAX_LOG_LINES: u32 = 1000;
/// The default `timeout` of `flip.http`. It leaves a long hook the time to ask another server.
pub const DEFAULT_IO_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest error of a hook, in bytes.
pub const MAX_ERROR_BYTES: usize = flip_core::internal::text::MAX_QUOTED_BYTES;
/// The maximum number of handlers of one plugin, and that of its timers.
pub const MAX_PLUGIN_HANDLERS: usize = 64;
/// Shortest interval of `flip.every`.
pub const MIN_TIMER_INTERVAL: Duration = Duration::from_millis(10);
/// How many events may wait for one plugin. Further ones are dropped, with a warning.
pub const PLUGIN_QUEUE_CAPACITY: usize = 1024;

/// The limits that a config may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScriptLimits {
    /// Memory of one call's state, in bytes.
    pub memory: usize,
    /// Loop iterations and function calls of one call.
    pub steps: u64,
    /// True to open the whole standard library, without its protection.
    pub unsafe_lua: bool,
}

impl Default for ScriptLimits {
    fn default() -> Self {
        Self { memory: DEFAULT_MEMORY_LIMIT, steps: DEFAULT_STEP_LIMIT, unsafe_lua: false }
    }
}

//! Determines the form of a script without running a hook: its chunk runs in an isolated state in
//! which the functions of flip have no effect. A chunk that only defines functions returns them.
//! The body of a hook fails at its first action, or returns no table.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_core::config::bounds::OBSERVE_INTERVAL;
use mlua::thread::ThreadStatus;
use mlua::{MultiValue, Value};

use super::api::ApiContext;
use super::engine::{EngineContext, EngineSetup};
use super::host::{Log, ScriptLogLine};
use super::limits::ScriptLimits;
use super::meter::Meter;
use super::script::{Form, Script};

/// The limits for a chunk that defines its functions.
const MAX_STEPS: u64 = 100_000;
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(1);

struct NullLog;

impl Log for NullLog {
    fn line(&self, _: &ScriptLogLine<'_>) {}
}

/// The values beside the functions in the table that a script returns.
#[derive(Clone, Debug, Default)]
pub(super) struct ScriptShape {
    /// The keys of the config that it reads.
    pub(super) settings: Option<Vec<String>>,
    /// How often it wants `observe` to be called.
    pub(super) observe_interval: Option<Duration>,
}

/// Returns the form of a chunk that returned nothing or a table; `None` if it failed, tried to
/// have a side effect, or returned another value.
pub(super) fn inspect(script: &Script) -> Option<(Form, ScriptShape)> {
    let setup =
        EngineSetup { log: Arc::new(NullLog), limits: ScriptLimits::default(), ..EngineSetup::new("") };
    let shared = Arc::new(EngineContext::new(&setup).ok()?);
    let meter = Arc::new(Meter::new(MAX_STEPS, false));
    let context = Arc::new(ApiContext { is_dry_run: true, ..ApiContext::new(&shared, meter, script) });
    let sandbox = shared.sandbox(script.libraries, &context).ok()?;
    let chunk = sandbox.load(script).ok()?;
    let thread = sandbox.lua.create_thread(chunk).ok()?;
    sandbox.meter.start(DRY_RUN_TIMEOUT);
    let deadline = Instant::now() + DRY_RUN_TIMEOUT;
    let mut returned = thread.resume::<MultiValue>(("", sandbox.lua.create_table().ok()?)).ok()?;
    let may_run = || sandbox.meter.stop_reason().is_none() && Instant::now() < deadline;
    while thread.status() == ThreadStatus::Resumable && may_run() {
        returned = thread.resume::<MultiValue>(()).ok()?;
    }
    if thread.status() != ThreadStatus::Finished {
        return None;
    }
    let table = match returned.front() {
        None | Some(Value::Nil) => return Some((Form::Body, ScriptShape::default())),
        Some(Value::Table(table)) => table,
        Some(_) => return None,
    };
    sandbox.meter.finish();
    let mut names = Vec::new();
    for pair in table.pairs::<Value, Value>().take(100) {
        // Entries that are not functions are ignored.
        if let Ok((Value::String(name), Value::Function(_))) = pair {
            names.push(name.to_string_lossy());
        }
    }
    names.sort();
    let interval = table.raw_get("observe_interval").ok().flatten();
    let shape = ScriptShape {
        settings: table.raw_get("settings").ok().flatten(),
        observe_interval: interval.map(|ms: u64| Duration::from_millis(ms.max(*OBSERVE_INTERVAL.start()))),
    };
    Some((Form::Functions(names), shape))
}

//! Enforces the time limit and the step limit of a script.
//!
//! A *step* is a function call or a loop iteration. Luau calls [`Meter::interrupt`] at each step,
//! which lets the script continue, makes it yield its thread to other scripts, or stops it and
//! records the line. [`MeteredCall`] wraps the future of the call, and measures its CPU time.
//!
//! A script is stopped by making its coroutine yield, and never resuming it. An error would not be
//! enough, because the script could catch it with `pcall`.
//!
//! ```text
//! start ──► RUNNING ──a limit is reached──► OUT_OF_TIME or OUT_OF_STEPS
//!              └──────────finish──► FINISHED ◄──finish──┘
//! ```

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use flip_runtime::os::lock;
use mlua::{Lua, VmState};

use super::limits;

const RUNNING: u8 = 0;
const OUT_OF_TIME: u8 = 1;
const OUT_OF_STEPS: u8 = 2;
/// The call has finished, and nothing is counted any more.
const FINISHED: u8 = 3;

/// The value of `main_coroutine` before the first step.
const NO_COROUTINE: usize = 0;
/// The cap on a deadline, which keeps it within the range of an `Instant`.
const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The reason for stopping a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopReason {
    Time,
    Steps,
}

/// The counters of one Lua state. Only the thread that runs it writes them, so no memory ordering
/// is needed.
#[derive(Debug)]
pub(super) struct Meter {
    /// The creation of the meter. All points in time are stored as nanoseconds since then.
    base: Instant,
    /// Nanoseconds since `base`.
    deadline: AtomicU64,
    timeout: AtomicU64,
    /// The start of the script's time slice on its thread.
    slice_start: AtomicU64,
    steps: AtomicU64,
    max_steps: u64,
    /// Whether processor time is measured.
    measure_cpu: bool,
    /// [`RUNNING`], [`OUT_OF_TIME`], [`OUT_OF_STEPS`] or [`FINISHED`].
    state: AtomicU8,
    /// The address of the coroutine in which the call runs, which its first step records. Only this
    /// coroutine can yield to other scripts.
    main_coroutine: AtomicUsize,
    /// True if a stopped script was asked to yield and did not, because it was in a place that
    /// cannot yield.
    yield_requested: AtomicBool,
    /// The place where it was stopped.
    stop_location: Mutex<Option<String>>,
    /// Memory of the state when the script ended.
    memory: AtomicU64,
    /// Processor time in nanoseconds: in total, and after the deadline.
    cpu: AtomicU64,
    overrun: AtomicU64,
}

impl Meter {
    pub(super) fn new(max_steps: u64) -> Self {
        Self {
            base: Instant::now(),
            deadline: AtomicU64::new(u64::MAX),
            timeout: AtomicU64::new(0),
            slice_start: AtomicU64::new(0),
            steps: AtomicU64::new(0),
            max_steps,
            measure_cpu: false,
            state: AtomicU8::new(RUNNING),
            main_coroutine: AtomicUsize::new(NO_COROUTINE),
            yield_requested: AtomicBool::new(false),
            stop_location: Mutex::new(None),
            memory: AtomicU64::new(0),
            cpu: AtomicU64::new(0),
            overrun: AtomicU64::new(0),
        }
    }

    /// Sets whether processor time is measured, which is slow on some machines.
    pub(super) fn measuring_cpu(self, measure_cpu: bool) -> Self {
        Self { measure_cpu, ..self }
    }

    /// Resets the counters and starts the time, for the coroutine that runs next.
    pub(super) fn start(&self, timeout: Duration) {
        let now = self.now();
        self.deadline.store(now.saturating_add(nanos(timeout)), Relaxed);
        self.timeout.store(nanos(timeout), Relaxed);
        self.slice_start.store(now, Relaxed);

        self.main_coroutine.store(NO_COROUTINE, Relaxed);
        self.yield_requested.store(false, Relaxed);
        for counter in [&self.steps, &self.cpu, &self.overrun] {
            counter.store(0, Relaxed);
        }
        self.state.store(RUNNING, Relaxed);
        *lock(&self.stop_location) = None;
    }

    /// Brings the deadline forward by the time that earlier attempts of the same hook have used.
    pub(super) fn deduct(&self, spent: Duration) {
        let deadline = self.deadline.load(Relaxed);
        self.deadline.store(deadline.saturating_sub(nanos(spent)), Relaxed);
    }

    /// Ends the call: code that runs in the state after this belongs to flip, and is not counted.
    pub(super) fn finish(&self) {
        self.state.store(FINISHED, Relaxed);
    }

    pub(super) fn stop_reason(&self) -> Option<StopReason> {
        match self.state.load(Relaxed) {
            OUT_OF_TIME => Some(StopReason::Time),
            OUT_OF_STEPS => Some(StopReason::Steps),
            _ => None,
        }
    }

    pub(super) fn stop_location(&self) -> Option<String> {
        lock(&self.stop_location).clone()
    }

    pub(super) fn deadline(&self) -> Instant {
        // The cap counts from now, because a plugin keeps its meter for as long as the daemon runs.
        let latest = self.now().saturating_add(nanos(MAX_CALL_TIMEOUT));
        self.base + Duration::from_nanos(self.deadline.load(Relaxed).min(latest))
    }

    /// Returns the time limit of the call.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_nanos(self.timeout.load(Relaxed))
    }

    pub(super) fn time_left(&self) -> Duration {
        self.deadline().saturating_duration_since(Instant::now())
    }

    /// Returns whether the deadline has passed. Long-running functions of flip poll this.
    pub(super) fn expired(&self) -> bool {
        self.now() >= self.deadline.load(Relaxed)
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.load(Relaxed)
    }

    /// Returns the memory of the state when the script ended, in bytes.
    pub(super) fn memory(&self) -> usize {
        usize::try_from(self.memory.load(Relaxed)).unwrap_or(usize::MAX)
    }

    pub(super) fn cpu(&self) -> Duration {
        Duration::from_nanos(self.cpu.load(Relaxed))
    }

    /// Returns the processor time that was used after the deadline.
    pub(super) fn overrun(&self) -> Duration {
        Duration::from_nanos(self.overrun.load(Relaxed))
    }

    fn now(&self) -> u64 {
        nanos(self.base.elapsed())
    }

    /// Called at every function call and loop iteration, and during pattern matching.
    pub(super) fn interrupt(&self, lua: &Lua) -> mlua::Result<VmState> {
        match self.state.load(Relaxed) {
            RUNNING => {}
            FINISHED => return Ok(VmState::Continue),
            _ => return self.yield_or_raise(lua),
        }

        let steps = self.steps.load(Relaxed) + 1;
        self.steps.store(steps, Relaxed);
        let now = self.now();
        if now >= self.deadline.load(Relaxed) {
            return self.stop_script(lua, OUT_OF_TIME);
        }
        if steps > self.max_steps {
            return self.stop_script(lua, OUT_OF_STEPS);
        }

        let is_slice_over = now - self.slice_start.load(Relaxed) >= limits::YIELD_INTERVAL.as_nanos() as u64;
        if is_slice_over {
            self.slice_start.store(now, Relaxed);
            let may_yield = self.in_main_coroutine(lua) && !is_in_mlua_async_glue(lua);
            return Ok(if may_yield { VmState::Yield } else { VmState::Continue });
        }

        if self.main_coroutine.load(Relaxed) == NO_COROUTINE {
            self.main_coroutine.store(running_coroutine(lua), Relaxed);
        }
        Ok(VmState::Continue)
    }

    /// Records why and where a script is stopped, and stops it.
    fn stop_script(&self, lua: &Lua, reason: u8) -> mlua::Result<VmState> {
        self.state.store(reason, Relaxed);
        *lock(&self.stop_location) = script_location(lua);
        self.yield_or_raise(lua)
    }

    /// Stops a script, by a yield if possible. A yield that is never resumed ends the call in a way
    /// that no `pcall` can catch, however deep the stack is. A yield does not work during pattern
    /// matching, or in a coroutine that the script has created. There an error unwinds the stack
    /// towards a place where it works.
    fn yield_or_raise(&self, lua: &Lua) -> mlua::Result<VmState> {
        // Yields and errors alternate. If the script runs another step after a request to yield,
        // that request had no effect, so an error follows.
        let was_requested = self.yield_requested.fetch_xor(true, Relaxed);
        if !was_requested && self.in_main_coroutine(lua) {
            Ok(VmState::Yield)
        } else {
            Err(mlua::Error::runtime("stopped"))
        }
    }

    /// Returns whether the call's own coroutine is running: a yield in another one would return to
    /// the script. The first coroutine seen is the call's own, because it starts all others.
    fn in_main_coroutine(&self, lua: &Lua) -> bool {
        let running = running_coroutine(lua);
        match self.main_coroutine.load(Relaxed) {
            NO_COROUTINE => {
                self.main_coroutine.store(running, Relaxed);
                true
            }
            main => main == running,
        }
    }
}

/// Returns the address of the coroutine that is running.
fn running_coroutine(lua: &Lua) -> usize {
    lua.current_thread().to_pointer() as usize
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Returns whether mlua's own code around an async function is running. Yielding there would lose a
/// wake-up: when the coroutine continues, it would yield as pending without having polled the
/// future again.
fn is_in_mlua_async_glue(lua: &Lua) -> bool {
    let is_mlua_frame = lua.inspect_stack(0, |debug| {
        debug.source().short_src.is_some_and(|source| source.starts_with("__mlua"))
    });
    is_mlua_frame.unwrap_or_default()
}

/// Returns the innermost line of the script itself.
fn script_location(lua: &Lua) -> Option<String> {
    (0..20).find_map(|level| lua.inspect_stack(level, frame_location)?)
}

/// Returns the file and line of a stack frame, unless it belongs to flip or to mlua.
fn frame_location(debug: &mlua::debug::Debug<'_>) -> Option<String> {
    let source = debug.source();
    let file = source.short_src?;
    let line = debug.current_line()?;

    let is_lua = source.what == "Lua" || source.what == "main";
    let is_internal = file == super::sandbox::PRELUDE_NAME || file.starts_with("__mlua");
    (is_lua && !is_internal).then(|| format!("{file}:{line}"))
}

/// A running call whose processor time is measured.
pub(super) struct MeteredCall<F> {
    pub(super) call: F,
    pub(super) meter: Arc<Meter>,
    pub(super) lua: Lua,
}

impl<F> Drop for MeteredCall<F> {
    fn drop(&mut self) {
        self.meter.memory.store(self.lua.used_memory() as u64, Relaxed);
        // The coroutine is about to be reset, and mlua does not expect the state to be out of
        // memory then. The script has ended, so the limit is lifted: 0 means none.
        let _ = self.lua.set_memory_limit(0);
    }
}

impl<T, F: Future<Output = mlua::Result<T>> + Unpin> Future for MeteredCall<F> {
    type Output = mlua::Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<mlua::Result<T>> {
        let measure_cpu = self.meter.measure_cpu;
        let cpu_before = if measure_cpu { thread_cpu() } else { 0 };
        let start = self.meter.now();
        self.meter.slice_start.store(start, Relaxed);

        let result = Pin::new(&mut self.call).poll(cx);

        let used = if measure_cpu { thread_cpu().saturating_sub(cpu_before) } else { 0 };
        let meter = &self.meter;
        meter.cpu.fetch_add(used, Relaxed);
        // Processor time beyond what was left until the deadline counts as overrun.
        let remaining = meter.deadline.load(Relaxed).saturating_sub(start);
        meter.overrun.fetch_add(used.saturating_sub(remaining), Relaxed);

        // A script that was stopped has yielded, and is never resumed.
        if result.is_pending() && meter.stop_reason().is_some() {
            return Poll::Ready(Err(mlua::Error::runtime("stopped")));
        }
        result
    }
}

/// Returns the processor time of this thread, in nanoseconds.
fn thread_cpu() -> u64 {
    u64::try_from(flip_runtime::clock::thread_cpu_time().as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_gets_its_whole_timeout_after_years_of_uptime() {
        let mut meter = Meter::new(u64::MAX);
        meter.base -= 2 * MAX_CALL_TIMEOUT;

        let before = Instant::now();
        meter.start(Duration::from_secs(10));
        assert!(meter.deadline() >= before + Duration::from_secs(10));
    }
}

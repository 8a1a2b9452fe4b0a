//! `flip hook run`: runs one hook by hand, outside any cluster. It is either native or a script,
//! which runs in the same sandbox as in the daemon.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use flip_core::config::{CheckKind, Config};
use flip_core::event::Reason;
use flip_core::id::{CheckRef, ItemRef};
use flip_core::io::CheckCall;
use flip_core::status::Status;
use flip_core::{HookAction, HookCall, Lifetime, Node, Start};
use flip_systems::files::ConfigBundle;
use flip_systems::lua::host::{HostFuture, ScriptLogLine};
use flip_systems::lua::{
    CallReport, Engine, EngineSetup, Host, Log, LuaChecks, LuaSystem, ScriptHook, ScriptOutcome,
};
use flip_systems::system::Context;
use flip_systems::{Checks, OpenError, Systems, clock};

use crate::cli::{HookArg, HookRunArgs};
use crate::commands::output::exit_with;
use crate::config::{self, ConfigLoadError};
use crate::shared::outcome::Outcome;

/// The hook could not run at all.
const EXIT_NOT_RUN: u8 = 2;

pub fn run(args: &HookRunArgs) -> Outcome {
    let ConfigBundle { config, warnings, scripts, .. } = match config::read_cluster_config(&args.config) {
        Ok(read) => read,
        Err(ConfigLoadError(text)) => return not_run(&text),
    };
    if !warnings.is_empty() {
        config::print_problems(&warnings);
    }
    let config = Arc::new(config);
    let Some(index) = config.systems.iter().position(|system| system.name == args.system) else {
        let known: Vec<_> = config.systems.iter().map(|system| system.name.as_str()).collect();
        return not_run(&format!("error: unknown system {}; available: {}", args.system, known.join(", ")));
    };
    let system = &config.systems[index];
    let Some(item) = system.items.iter().position(|item| item.is_called(&args.item)) else {
        return not_run(&format!("error: system {} has no item {}", args.system, args.item));
    };
    let host = Arc::new(StandaloneHost { config: Arc::clone(&config), facts: Mutex::default() });
    let setup = EngineSetup { host, log: Arc::new(StdoutLog), ..EngineSetup::of(&config, scripts) };
    let engine = Arc::new(Engine::new(setup)?);
    let timeout = system.hooks.timeout.unwrap_or(config.timing.hook_timeout);
    let hook = match args.hook {
        HookArg::Alive => ScriptHook::Alive,
        HookArg::Down => ScriptHook::Down,
        HookArg::Check => ScriptHook::Check,
    };
    let Ok(scripted) = LuaSystem::new(Arc::clone(&engine), system, timeout) else {
        let at = ItemRef { system: index, item };
        return match args.hook {
            HookArg::Alive | HookArg::Down => run_native_hook(args, &config, at, hook, timeout),
            HookArg::Check => run_checks(args, &config, at, engine),
        };
    };
    let context = Context { reason: Reason::Home, timeout, lifetime: Lifetime::ENDLESS };
    let Some(call) = scripted.call(hook, item, &context) else { return not_run("error: no such item") };
    if !call.script.has(hook) {
        return not_run(&format!("error: {} has no function `{}`", call.script.file, hook.name()));
    }
    let Some(report) = unless_interrupted(engine.call(call))? else { return not_run("interrupted") };
    print_report(args, hook, &report)
}

/// Runs `work` on a runtime of its own. Returns none if the user interrupts it, which also kills
/// the programs that it has started.
fn unless_interrupted<T>(work: impl Future<Output = T>) -> io::Result<Option<T>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(async {
        tokio::select! {
            done = work => Some(done),
            _ = tokio::signal::ctrl_c() => None,
        }
    }))
}

/// Runs a native hook, which really acts on this host.
fn run_native_hook(
    args: &HookRunArgs,
    config: &Config,
    at: ItemRef,
    hook: ScriptHook,
    timeout: Duration,
) -> Outcome {
    let mut standalone = config.clone();
    let me = standalone.me;
    standalone.servers[me].systems = vec![at.system];
    // Do not touch what a previous or running daemon has set up on this host.
    standalone.systems[at.system].hooks.remove_on_start = false;
    standalone.systems[at.system].hooks.post = None;
    let action = if hook == ScriptHook::Alive { HookAction::Alive } else { HookAction::Down };
    let lifetime = Lifetime::ENDLESS;
    let call = HookCall { id: 0, item: at, action, reason: Reason::Home, timeout, lifetime };
    let run = unless_interrupted(async {
        let systems = Systems::open(&standalone)?;
        let start = Instant::now();
        let result = systems.run(call).await;
        Ok::<_, OpenError>((result, start.elapsed()))
    })?;
    let what = format!("{} {} {}", args.system, hook.name(), args.item);
    if config.systems[at.system].hooks.programs.is_some() {
        print_privileges_note()?;
    }
    match run {
        None => not_run("interrupted"),
        Some(Err(error)) => not_run(&format!("error: {:#}", anyhow::Error::new(error))),
        Some(Ok((result, took))) => print_result(&what, result, &format!("in {}", format_millis(took))),
    }
}

/// Runs the checks of the config that an item depends on, one after the other.
fn run_checks(args: &HookRunArgs, config: &Arc<Config>, at: ItemRef, engine: Arc<Engine>) -> Outcome {
    let scripts = Arc::new(LuaChecks::new(engine, Arc::clone(config)));
    let checks = Checks::new(Arc::clone(config), Some(scripts)).map_err(|why| anyhow::anyhow!(why))?;
    let system = &config.systems[at.system];
    let own = &system.items[at.item].checks;
    let of = |item, checks: &[flip_core::config::Check]| {
        (0..checks.len()).map(|check| CheckRef { system: at.system, item, check }).collect::<Vec<_>>()
    };
    let all = [of(None, &system.checks), of(Some(at.item), own)].concat();
    if all.is_empty() {
        let HookRunArgs { item, system, .. } = args;
        return not_run(&format!("error: {item} of system {system} has no `checks` in the config"));
    }
    let mut code = ExitCode::SUCCESS;
    let mut runs_programs = false;
    for check in all {
        let Some(spec) = config.check(check) else { continue };
        runs_programs |= matches!(spec.kind, CheckKind::Exec { .. });
        let start = Instant::now();
        let run = checks.run(CheckCall { id: 0, check, timeout: spec.timeout });
        let Some(result) = unless_interrupted(run)? else { return not_run("interrupted") };
        let what = format!("{} check {}: {}", args.system, args.item, spec.kind);
        if result.is_err() {
            code = ExitCode::from(1);
        }
        print_result(&what, result, &format!("in {}", format_millis(start.elapsed())))?;
    }
    if runs_programs {
        print_privileges_note()?;
    }
    Ok(code)
}

/// Warns that a program that works here may lack privileges in the daemon.
fn print_privileges_note() -> io::Result<()> {
    let note = "note: programs ran with the privileges of this shell. The daemon's systemd unit is more \
                restrictive: see \"The unit\" in docs/install.md";
    writeln!(io::stderr(), "{note}")
}

fn print_result(what: &str, result: Result<(), String>, took: &str) -> Outcome {
    match &result {
        Ok(()) => writeln!(io::stdout(), "{what}: ok {took}")?,
        Err(why) => writeln!(io::stdout(), "{what}: failed {took}\n  {why}")?,
    }
    Ok(ExitCode::from(u8::from(result.is_err())))
}

fn print_report(args: &HookRunArgs, hook: ScriptHook, report: &CallReport) -> Outcome {
    let CallReport { steps, memory, .. } = report;
    let (wall, cpu) = (format_millis(report.wall), format_millis(report.cpu));
    let took = format!("in {wall} ({cpu} CPU, {} KiB, {steps} steps)", memory / 1024);
    let what = format!("{} {} {}", args.system, hook.name(), args.item);
    let result = match &report.result {
        Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Ok(()),
        Ok(ScriptOutcome::No(why)) | Err(why) => Err(why.clone()),
    };
    print_result(&what, result, &took)
}

fn format_millis(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1000.0)
}

fn not_run(why: &str) -> Outcome {
    exit_with(EXIT_NOT_RUN, why)
}

/// Prints the log of the script to standard output.
struct StdoutLog;

impl Log for StdoutLog {
    fn line(&self, line: &ScriptLogLine<'_>) {
        let level = format!("{:?}", line.level).to_lowercase();
        // A closed standard output is no reason to fail.
        let _ = writeln!(io::stdout(), "{level:5} {}", line.text);
    }
}

/// The script's host without a cluster: a node that has no contact with any other server.
struct StandaloneHost {
    config: Arc<Config>,
    facts: Mutex<BTreeMap<String, String>>,
}

impl Host for StandaloneHost {
    fn status(&self) -> HostFuture<Arc<Status>> {
        let now = clock::now();
        let start = Start { generation: 1, seed: [0; 32], keys: None };
        let mut status = Node::new(Arc::clone(&self.config), start, now).status(now);
        status.members[self.config.me].facts =
            self.facts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        Box::pin(std::future::ready(Ok(Arc::new(status))))
    }

    fn set_fact(&self, key: String, value: Option<String>) -> HostFuture<()> {
        let shown = value.as_deref().unwrap_or("nil");
        let _ = writeln!(io::stdout(), "fact  {key} = {shown}");
        let mut facts = self.facts.lock().unwrap_or_else(PoisonError::into_inner);
        match value {
            Some(value) => facts.insert(key, value),
            None => facts.remove(&key),
        };
        Box::pin(std::future::ready(Ok(())))
    }

    fn set_active(&self, active: bool, reason: String) -> HostFuture<()> {
        let _ = writeln!(io::stdout(), "active {active}: {reason}");
        Box::pin(std::future::ready(Ok(())))
    }
}

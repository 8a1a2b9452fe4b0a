//! `flip hook run`: runs one hook by hand, outside any cluster, so that an operator can test it.
//!
//! A hook is either native (built in, or an external program) or a function of a Lua script, which
//! runs in the same sandbox as in the daemon. Hooks really act on this host. Only with `--answers`
//! does a script get the results of its HTTP requests and programs from a recording, which
//! `--record` makes.

mod sandbox;
mod standalone;

use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flip_core::config::{CheckKind, Config, System};
use flip_core::event::Reason;
use flip_core::id::{CheckRef, ItemRef};
use flip_core::io::CheckCall;
use flip_core::{Change, HookAction, HookCall, Lifetime, PostCall};
use flip_runtime::text_file;
use flip_systems::check::Checks;
use flip_systems::flip::files::{ConfigBundle, UnlistedHost};
use flip_systems::internal::{Secrets, Systems, UnitSandbox};
use flip_systems::lua::limits::MAX_RECORDING_BYTES;
use flip_systems::lua::recording::Recording;
use flip_systems::lua::{
    CallReport, Engine, EngineSetup, LuaChecks, LuaPost, LuaSystem, ScriptCall, ScriptHook, ScriptOutcome,
    pool,
};
use flip_systems::system::post::Post;
use flip_systems::system::{Context, OpenError};
use serde_json::{Map, Value};

use crate::cli::{HookArg, HookRunArgs};
use crate::commands::output::exit_with;
use crate::config::{self, ConfigLoadError, EffectiveConfig};
use crate::shared::outcome::Outcome;
use sandbox::TransientSandbox;
use standalone::{StandaloneHost, StdoutLog};

/// The hook could not run at all.
const EXIT_NOT_RUN: u8 = 2;

/// Runs `flip hook run`. Exit code: 0 success, 1 the hook failed, 2 it could not run.
pub fn run(args: &HookRunArgs) -> Outcome {
    let path = &args.config.config;
    let read = EffectiveConfig::read(&args.config, path, &args.state, UnlistedHost::ReadAsItself);
    let bundle = match read.and_then(EffectiveConfig::into_cluster_config) {
        Ok(read) => read,
        Err(ConfigLoadError(text)) => return cannot_run(&text),
    };
    config::print_problems(&bundle.script_errors());

    let ConfigBundle { config, scripts, .. } = bundle;
    let config = Arc::new(config);
    let Some(system) = config.systems.iter().position(|system| system.name == args.system) else {
        let known: Vec<_> = config.systems.iter().map(|system| system.name.as_str()).collect();
        return cannot_run(&format!(
            "error: unknown system {}; available: {}",
            args.system,
            known.join(", ")
        ));
    };
    if let Some(name) = config.missing_script(system) {
        let help = "install it on this host, or correct its name in the config";
        return cannot_run(&format!(
            "error: the script \"{name}\" of system {} is missing; {help}",
            args.system
        ));
    }

    let recording = match args.answers.as_deref().map(read_recording).transpose() {
        Ok(recording) => Arc::new(recording.unwrap_or_default()),
        Err(error) => return cannot_run(&format!("error: {error:#}")),
    };
    let spec = &config.systems[system];
    let item = spec.items.iter().position(|item| args.item.as_ref().is_some_and(|name| item.is_called(name)));
    let secrets = Secrets::default();
    secrets.add_fields_of(&settings_of(spec, item).into());

    let host = Arc::new(StandaloneHost::new(Arc::clone(&config)));
    let (log, siblings) = (Arc::new(StdoutLog(secrets)), config::last_mark(&config, &args.state));
    let setup = EngineSetup { host, log, siblings, ..EngineSetup::of(&config, scripts) };
    let engine = Arc::new(Engine::new(setup)?);
    engine.set_contexts(&config);
    if args.answers.is_some() || args.record.is_some() {
        engine.set_recording(Arc::clone(&recording));
    }

    let _sandbox = match args.answers {
        Some(_) => None,
        None => TransientSandbox::enter(&args.config.config, &config).unwrap_or_else(|error| {
            let _ = writeln!(io::stderr(), "warning: programs run outside of the unit's sandbox: {error:#}");
            None
        }),
    };

    // Two hooks need no item, because they belong to the system's pool script: `items`, and
    // `preflight` if no item is named.
    let code = match item {
        _ if args.hook == HookArg::Items => print_pool(&engine, spec)?,
        None if args.hook == HookArg::Preflight && args.item.is_none() => {
            run_preflight(&config, spec, None, engine)?
        }
        Some(item) => run_hook(args, &config, ItemRef { system, item }, engine)?,
        None => {
            return cannot_run(&format!(
                "error: system {} has no item {}",
                args.system,
                args.item.as_deref().unwrap_or_default()
            ));
        }
    };

    if let Some(path) = &args.record {
        std::fs::write(path, recording.to_text(settings_of(spec, item)))
            .with_context(|| format!("cannot write {}", path.display()))?;
    }

    match args.answers.as_ref().zip(recording.mismatch()) {
        Some((path, why)) => cannot_run(&format!("error: {}: {why}", path.display())),
        None => Ok(code),
    }
}

fn read_recording(path: &Path) -> anyhow::Result<Recording> {
    parse_recording_file(path).with_context(|| format!("cannot read the answers in {}", path.display()))
}

fn parse_recording_file(path: &Path) -> anyhow::Result<Recording> {
    Ok(Recording::parse(&text_file::open(path, MAX_RECORDING_BYTES)?)?)
}

/// Returns the settings that a script gets. Their names tell which ones are secrets.
fn settings_of(system: &System, item: Option<usize>) -> Map<String, Value> {
    let mut settings = system.config.clone();
    settings.extend(item.and_then(|item| system.items[item].own.clone()).unwrap_or_default());
    settings
}

/// Runs a hook for one item: by the item's script if that has the function, and otherwise natively.
fn run_hook(args: &HookRunArgs, config: &Arc<Config>, target: ItemRef, engine: Arc<Engine>) -> Outcome {
    let system = &config.systems[target.system];
    let timeout = system.hook_timeout(&config.timing);
    // The reason is one that the daemon could pass to this hook.
    let (hook, reason) = match args.hook {
        HookArg::Alive => (ScriptHook::Alive, Reason::Home),
        HookArg::Down => (ScriptHook::Down, Reason::Home),
        HookArg::Check => (ScriptHook::Check, Reason::Home),
        HookArg::Observe => (ScriptHook::Observe, Reason::Drift),
        HookArg::Preflight => return run_preflight(config, system, Some(target.item), engine),
        HookArg::Announce => (ScriptHook::Announce, Reason::HookDone),
        // `Items` never gets here, because `run` handles it.
        HookArg::Post | HookArg::Items => (ScriptHook::Post, Reason::Home),
    };

    let label = format!("{} {} {}", system.name, hook.name(), args.item.as_deref().unwrap_or_default());
    let context = Context { reason, timeout, lifetime: Lifetime::ENDLESS };
    // `scripted` is none if the system's hooks are native. A hook may take several calls of the
    // same script, one for each address of a group.
    let scripted = LuaSystem::new(Arc::clone(&engine), system, timeout).ok();
    let calls =
        scripted.as_ref().map(|scripted| scripted.calls(hook, target.item, &context)).unwrap_or_default();
    let script = scripted.as_ref().zip(calls.first()).map(|(scripted, call)| (scripted, &call.script));

    let mut checks = system.checks.iter().chain(&system.items[target.item].checks);
    // A recording replaces only the actions of scripts. `acts_for_real` is needed below only if no
    // script has the function: a native hook, or a check that is not written in Lua, would then act
    // on the host in spite of `--answers`.
    let acts_for_real =
        hook != ScriptHook::Check || checks.any(|check| !matches!(check.kind, CheckKind::Lua { .. }));
    let has_checks = !system.checks.is_empty() || !system.items[target.item].checks.is_empty();

    if hook == ScriptHook::Post {
        return run_post(&engine, system, target, &label, timeout);
    }
    if let Some((scripted, script)) = script
        && script.has(hook)
    {
        return run_script(scripted, calls, &label);
    }

    // No script has the function. For `check`, the checks of the config run instead. For any other
    // hook, a system with a script fails, and a system without one runs its native hook.
    let is_check = hook == ScriptHook::Check;
    if args.answers.is_some() && acts_for_real && (is_check || script.is_none()) {
        return cannot_run("error: --answers is for scripts, but this hook would act for real");
    }
    if is_check && (has_checks || script.is_none()) {
        return run_checks(config, target, engine);
    }
    match (hook, script) {
        (_, Some((_, script))) => {
            cannot_run(&format!("error: {} has no function `{}`", script.file, hook.name()))
        }
        (ScriptHook::Alive | ScriptHook::Down, None) => {
            run_native_hook(config, target, hook, &label, timeout)
        }
        (_, None) => {
            cannot_run(&format!("error: system {} has no script with `{}`", system.name, hook.name()))
        }
    }
}

/// Runs the `preflight` of an item's script or, without an item, that of the system's pool.
fn run_preflight(config: &Config, system: &System, item: Option<usize>, engine: Arc<Engine>) -> Outcome {
    let start = Instant::now();
    let run = match item {
        Some(item) => {
            let scripted = LuaSystem::new(engine, system, system.hook_timeout(&config.timing)).ok();
            run_interruptibly(async { scripted?.run_preflight(item).await })?
        }
        None => run_interruptibly(async {
            let (_interval, result) = pool::preflight(&engine, system).await?;
            Some(result)
        })?,
    };
    let Some(result) = run else { return cannot_run("interrupted") };

    let name = &system.name;
    let Some(result) = result else {
        return cannot_run(&match item {
            Some(_) => format!("error: system {name} has no script with `preflight`"),
            None => format!("error: system {name} has no pool with `preflight`: name an item"),
        });
    };

    let label = match item {
        Some(item) => format!("{name} preflight {}", system.items[item].name),
        None => format!("{name} preflight"),
    };
    print_result(&label, result, &describe_duration(start.elapsed()))
}

fn run_script(system: &LuaSystem, calls: Vec<ScriptCall>, label: &str) -> Outcome {
    for call in calls {
        let Some(report) = run_interruptibly(system.run_call(call))? else {
            return cannot_run("interrupted");
        };
        let code = print_report(label, &report)?;
        if code != ExitCode::SUCCESS {
            return Ok(code);
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn run_post(
    engine: &Arc<Engine>,
    system: &System,
    target: ItemRef,
    label: &str,
    timeout: Duration,
) -> Outcome {
    let Some(post) = system.hooks.post.as_ref().and_then(|name| LuaPost::new(engine, name)) else {
        return cannot_run(&format!("error: system {} has no script under `post`", system.name));
    };

    let changes = vec![Change { item: target.item, here: true, reason: Reason::Home }];
    let start = Instant::now();
    let run = post.run(system, &PostCall { id: 0, system: target.system, changes, timeout });
    let Some(result) = run_interruptibly(run)? else { return cannot_run("interrupted") };
    print_result(label, result, &describe_duration(start.elapsed()))
}

/// Prints the list of a pool's script, one item on each line.
fn print_pool(engine: &Engine, system: &System) -> Outcome {
    let start = Instant::now();
    let Some(list) = run_interruptibly(pool::list(engine, system, None))? else {
        return cannot_run("interrupted");
    };

    for item in list.iter().filter_map(|list| list.items.as_ref()).flatten() {
        writeln!(io::stdout(), "{}", serde_json::to_string(item)?)?;
    }
    let result = list.map(drop).map_err(|error| error.message);
    print_result(&format!("{} items", system.name), result, &describe_duration(start.elapsed()))
}

/// Runs `work` on a runtime of its own. Returns none if the user interrupts it, which also kills
/// the programs that it has started.
fn run_interruptibly<T>(work: impl Future<Output = T>) -> io::Result<Option<T>> {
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
    config: &Config,
    target: ItemRef,
    hook: ScriptHook,
    label: &str,
    timeout: Duration,
) -> Outcome {
    let mut standalone = config.clone();
    let me = standalone.me;
    standalone.servers[me].systems = vec![target.system];
    // Do not touch what a previous or running daemon has set up on this host.
    standalone.systems[target.system].hooks.remove_on_start = false;
    standalone.systems[target.system].hooks.post = None;

    let action = if hook == ScriptHook::Alive { HookAction::Alive } else { HookAction::Down };
    let lifetime = Lifetime::ENDLESS;
    let call = HookCall { id: 0, item: target, action, reason: Reason::Home, timeout, lifetime };
    let run = run_interruptibly(async {
        let systems = Systems::open(&standalone)?;
        let start = Instant::now();
        let result = systems.run(call).await;
        Ok::<_, OpenError>((result, start.elapsed()))
    })?;

    if config.systems[target.system].hooks.programs.is_some() {
        print_privileges_note()?;
    }
    match run {
        None => cannot_run("interrupted"),
        Some(Err(error)) => cannot_run(&format!("error: {:#}", anyhow::Error::new(error))),
        Some(Ok((result, took))) => print_result(label, result, &describe_duration(took)),
    }
}

/// Runs the checks of the config that an item depends on, one after the other.
fn run_checks(config: &Arc<Config>, target: ItemRef, engine: Arc<Engine>) -> Outcome {
    let scripts = Arc::new(LuaChecks::new(engine, Arc::clone(config)));
    let checks = Checks::new(Arc::clone(config), Some(scripts)).map_err(|why| anyhow::anyhow!(why))?;

    let system = &config.systems[target.system];
    let name = &system.name;
    let item = &system.items[target.item].name;
    let mut all = Vec::new();
    for check in 0..system.checks.len() {
        all.push(CheckRef { system: target.system, item: None, check });
    }
    for check in 0..system.items[target.item].checks.len() {
        all.push(CheckRef { system: target.system, item: Some(target.item), check });
    }
    if all.is_empty() {
        return cannot_run(&format!("error: {item} of system {name} has no `checks` in the config"));
    }

    let mut code = ExitCode::SUCCESS;
    let mut runs_programs = false;
    for check in all {
        let Some(spec) = config.check(check) else { continue };
        runs_programs |= matches!(spec.kind, CheckKind::Exec { .. });

        let start = Instant::now();
        let run = checks.run(CheckCall { id: 0, check, timeout: spec.timeout });
        let Some(result) = run_interruptibly(run)? else { return cannot_run("interrupted") };

        let label = format!("{name} check {item}: {}", spec.kind);
        if result.is_err() {
            code = ExitCode::from(1);
        }
        print_result(&label, result, &describe_duration(start.elapsed()))?;
    }

    if runs_programs {
        print_privileges_note()?;
    }
    Ok(code)
}

/// Warns that a program that works here may lack privileges in the daemon.
fn print_privileges_note() -> io::Result<()> {
    if UnitSandbox::is_declared() {
        return Ok(());
    }

    let note = "note: programs ran with the privileges of this shell. The daemon's systemd unit is more \
                restrictive: see \"The sandbox\" in docs/security.md";
    writeln!(io::stderr(), "{note}")
}

fn print_result(label: &str, result: Result<(), String>, took: &str) -> Outcome {
    match &result {
        Ok(()) => writeln!(io::stdout(), "{label}: ok {took}")?,
        Err(why) => writeln!(io::stdout(), "{label}: failed {took}\n  {why}")?,
    }
    Ok(ExitCode::from(u8::from(result.is_err())))
}

fn print_report(label: &str, report: &CallReport) -> Outcome {
    let CallReport { steps, memory, .. } = report;
    let wall = format_millis(report.wall);
    let cpu = format_millis(report.cpu);
    let took = format!("in {wall} ({cpu} CPU, {} KiB, {steps} steps)", memory / 1024);
    let result = match &report.result {
        // `Absent` means that the script lacks a function which is optional.
        Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Ok(()),
        Ok(ScriptOutcome::No(why)) | Err(why) => Err(why.clone()),
    };
    print_result(label, result, &took)
}

fn describe_duration(duration: Duration) -> String {
    format!("in {}", format_millis(duration))
}

fn format_millis(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1000.0)
}

fn cannot_run(why: &str) -> Outcome {
    exit_with(EXIT_NOT_RUN, why)
}

//! The flip daemon and its command line. This crate parses arguments, runs the event loop and
//! prints results; the decisions are made in flip-core, whose [`glossary`](flip_core::glossary)
//! explains the terms.

#![deny(unsafe_code)]

mod cli;
mod client;
mod commands;
mod config;
mod daemon;
mod guard;
mod import;
mod log;
mod paths;
mod shared;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::parser::ValueSource;
use clap::{ArgMatches, CommandFactory, FromArgMatches};

use cli::{Cli, CliCommand, HookCommand, help, man};
use commands::{
    check, dc, demo, drain, edit, executor, export, freeze, hook, init, inspect, key, move_item, operate,
    release, run, simulate, status, top, trial,
};
use shared::outcome::{Failure, Outcome};

pub fn main() -> ExitCode {
    let mut command = help::command();
    let mut matches = command.get_matches_mut();
    // Only the raw matches tell whether `--config` was given, and parsing them below consumes them.
    let has_default_config = has_default_config(&matches);

    let parsed = Cli::from_arg_matches_mut(&mut matches);
    let mut cli = parsed.unwrap_or_else(|error| error.format(&mut command).exit());
    if has_default_config {
        choose_config(&mut cli);
    }

    match dispatch(cli) {
        Ok(code) => code,
        Err(Failure { error, .. }) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(Failure { code, error }) => {
            // A closed standard error is no reason to fail.
            let _ = writeln!(io::stderr(), "error: {error:#}");
            ExitCode::from(code)
        }
    }
}

/// Runs the command or, with only options, the daemon.
fn dispatch(cli: Cli) -> Outcome {
    match cli.command {
        Some(CliCommand::Init(args)) => init::run(&args),
        Some(CliCommand::Check(args)) => check::run(&args),
        Some(CliCommand::Simulate(args)) => simulate::run(&args),
        Some(CliCommand::Status(args)) => status::run(&args),
        Some(CliCommand::Members(args)) => inspect::members(&args),
        Some(CliCommand::Items(args)) => inspect::items(&args),
        Some(CliCommand::Events(args)) => inspect::events(&args),
        Some(CliCommand::Outages(args)) => inspect::outages(&args),
        Some(CliCommand::Why(args)) => inspect::why(&args),
        Some(CliCommand::Holds(args)) => inspect::holds(&args),
        Some(CliCommand::Run(args)) => run::run(&args),
        Some(CliCommand::Plan(args)) => inspect::plan(&args),
        Some(CliCommand::Metrics(args)) => inspect::metrics(&args),
        Some(CliCommand::Top(args)) => top::run(args),
        Some(CliCommand::Item(cli::ItemCommand::Edit(edit))) => edit::item(edit),
        Some(CliCommand::Item(cli::ItemCommand::Operate(operation))) => operate::item(operation),
        Some(CliCommand::Server(command)) => edit::server(command),
        Some(CliCommand::Leave(args)) => edit::leave(&args),
        Some(CliCommand::System(command)) => edit::system(command),
        Some(CliCommand::Move(args)) => move_item::run(&args),
        Some(CliCommand::Drain(args)) => drain::drain(args),
        Some(CliCommand::Undrain(args)) => drain::undrain(args),
        Some(CliCommand::Freeze(args)) => freeze::freeze(&args),
        Some(CliCommand::Unfreeze(args)) => freeze::unfreeze(&args),
        Some(CliCommand::Trial(command)) => trial::run(command),
        Some(CliCommand::Retry(args)) => operate::retry(args),
        Some(CliCommand::Reload(args)) => operate::reload(&args),
        Some(CliCommand::Export(args)) => export::run(&args),
        Some(CliCommand::Announce(args)) => operate::announce(args),
        Some(CliCommand::ConfirmReleased(args)) => operate::confirm_released(args),
        Some(CliCommand::Release(args)) => release::run(&args),
        Some(CliCommand::Guard(args)) => guard::run(&args),
        Some(CliCommand::Executor) => executor::run(),
        Some(CliCommand::Watchdog) => commands::watchdog::run(),
        Some(CliCommand::Key(command)) => key::run(command),
        Some(CliCommand::Hook(HookCommand::Run(args))) => hook::run(&args),
        Some(CliCommand::Demo(args)) => demo::run(&args),
        Some(CliCommand::Keygen(args)) => key::generate(&args),
        Some(CliCommand::Dc(command)) => dc::run(command),
        Some(CliCommand::Import(args)) => import::run(&args),
        Some(CliCommand::Man) => man::run(),
        Some(CliCommand::Completions { shell }) => completions(shell),
        None => daemon::run(cli.config, cli.daemon),
    }
}

/// Returns whether the command has `--config`, and it was not given.
fn has_default_config(matches: &ArgMatches) -> bool {
    match matches.subcommand() {
        Some((_, arguments)) => has_default_config(arguments),
        None => {
            matches.ids().any(|id| id == "config")
                && matches.value_source("config") == Some(ValueSource::DefaultValue)
        }
    }
}

/// Gives the commands that read a config the file of the daemon that runs here, if there is one. A
/// cluster on loopback goes into the current folder, so that it needs no root.
fn choose_config(cli: &mut Cli) {
    let (config, state, id) = match &mut cli.command {
        Some(CliCommand::Init(args)) if args.is_on_loopback() => {
            args.config = "cluster.json".into();
            return;
        }
        Some(CliCommand::Check(args)) => (&mut args.config.config, &args.state, &args.config.id),
        Some(CliCommand::Simulate(args)) => (&mut args.config.config, &args.state, &args.config.id),
        Some(CliCommand::Hook(HookCommand::Run(args))) => {
            (&mut args.config.config, &args.state, &args.config.id)
        }
        Some(CliCommand::Export(args)) if args.daemon.api.is_none() => {
            (&mut args.config, &args.daemon.state, &args.daemon.id)
        }
        _ => return,
    };
    if let Some(path) = paths::daemon_config_path(state, id.as_deref()) {
        *config = path;
    }
}

/// Returns whether the reader of the output is gone: `flip status | head` is no failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

fn completions(shell: clap_complete::Shell) -> Outcome {
    // The generator would also offer the commands that only flip itself runs.
    let all = Cli::command();
    let visible = all.get_subcommands().filter(|command| !command.is_hide_set()).cloned();
    let mut command = clap::Command::new("flip").args(all.get_arguments()).subcommands(visible);

    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "flip", &mut script);
    io::stdout().write_all(&script)?;
    Ok(ExitCode::SUCCESS)
}

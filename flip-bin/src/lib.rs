//! The flip daemon and its command line. This crate parses, drives and shows; flip-core decides.

#![deny(unsafe_code)]

mod cli;
mod client;
mod commands;
mod config;
mod daemon;
mod import;
mod paths;
mod shared;

use std::io::{self, Write};
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches};

use cli::{Cli, Command, HookCommand, help, man};
use commands::{
    check, dc, demo, edit, export, freeze, hook, key, operate, release, run, see, simulate, status, top,
    trial,
};
use shared::outcome::{Failure, Outcome};

pub fn main() -> ExitCode {
    let mut command = help::command();
    let cli = match Cli::from_arg_matches_mut(&mut command.get_matches_mut()) {
        Ok(cli) => cli,
        Err(error) => error.format(&mut command).exit(),
    };
    let outcome = match cli.command {
        Some(Command::Check(args)) => check::run(&args),
        Some(Command::Simulate(args)) => simulate::run(&args),
        Some(Command::Status(args)) => status::run(&args),
        Some(Command::Members(args)) => see::members(&args),
        Some(Command::Items(args)) => see::items(&args),
        Some(Command::Events(args)) => see::events(&args),
        Some(Command::Outages(args)) => see::outages(&args),
        Some(Command::Why(args)) => see::why(&args),
        Some(Command::Holds(args)) => see::holds(&args),
        Some(Command::Run(args)) => run::run(&args),
        Some(Command::Plan(args)) => see::plan(&args),
        Some(Command::Metrics(args)) => see::metrics(&args),
        Some(Command::Top(args)) => top::run(args),
        Some(Command::Evict(args)) => see::evict(&args),
        Some(Command::Item { command }) => edit::item(command),
        Some(Command::Server { command }) => edit::server(command),
        Some(Command::System { command }) => edit::system(command),
        Some(Command::Move(args)) => edit::move_item(&args),
        Some(Command::Drain(args)) => operate::drain(args),
        Some(Command::Undrain(args)) => operate::undrain(args),
        Some(Command::Freeze(args)) => freeze::freeze(&args),
        Some(Command::Unfreeze(args)) => freeze::unfreeze(&args),
        Some(Command::Trial { command }) => trial::run(command),
        Some(Command::Retry(args)) => operate::retry(args),
        Some(Command::Reload(args)) => operate::reload(&args),
        Some(Command::Export(args)) => export::run(&args),
        Some(Command::Announce(args)) => operate::announce(args),
        Some(Command::ConfirmReleased(args)) => operate::confirm_released(args),
        Some(Command::Release(args)) => release::run(&args),
        Some(Command::Key { command }) => key::run(command),
        Some(Command::Hook { command: HookCommand::Run(args) }) => hook::run(&args),
        Some(Command::Demo(args)) => demo::run(&args),
        Some(Command::Keygen(args)) => key::generate(&args),
        Some(Command::Dc { command }) => dc::run(command),
        Some(Command::Import(args)) => import::run(&args),
        Some(Command::Man) => man::run(),
        Some(Command::Completions { shell }) => completions(shell),
        None => daemon::run(cli.config, cli.daemon),
    };
    match outcome {
        Ok(code) => code,
        Err(Failure { error, .. }) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(Failure { code, error }) => {
            // A closed standard error is no reason to fail.
            let _ = writeln!(io::stderr(), "error: {error:#}");
            ExitCode::from(code)
        }
    }
}

/// Returns whether the reader of the output is gone: `flip status | head` is no failure.
fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
}

fn completions(shell: clap_complete::Shell) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "flip", &mut script);
    io::stdout().write_all(&script)?;
    Ok(ExitCode::SUCCESS)
}

//! `flip demo`: shows what happens in a small cluster on this machine when a server dies.
//! All of it fits one screen of 24 lines and 80 columns.

mod lab;
mod local;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use flip_core::event::ItemState;
use flip_core::status::{ItemStatus, MemberState, Status};

use crate::cli::DemoArgs;
use crate::shared::outcome::Outcome;

/// Far longer than any step takes.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs the demo with real addresses in network namespaces (`lab`) if this host allows that, and
/// otherwise on loopback (`local`).
pub fn run(args: &DemoArgs) -> Outcome {
    let binary = std::env::current_exe()?;
    match lab::prepare(&binary, &args.profile) {
        Ok(cluster) => lab::run(cluster)?,
        Err(reason) => {
            writeln!(io::stdout(), "Running on loopback, without real addresses: {reason}.")?;
            local::run(&binary, &args.profile)?;
        }
    }
    writeln!(io::stdout(), "\nEverything is cleaned up.")?;
    Ok(ExitCode::SUCCESS)
}

/// Prints a step of the demo.
fn print_step(text: &str) -> io::Result<()> {
    let bold = io::stdout().is_terminal();
    let (on, off) = if bold { ("\x1b[1m", "\x1b[0m") } else { ("", "") };
    writeln!(io::stdout(), "\n{on}==> {text}{off}")
}

/// Prints in one line the state of each server, and where the first item is.
fn print_status(status: &Status) -> io::Result<()> {
    let servers: Vec<_> = status
        .members
        .iter()
        .map(|member| format!("{} {}", member.id, describe_state(member.state)))
        .collect();
    let item = &status.items[0];
    let place = holder(item).map_or_else(|| "is moving".to_owned(), |server| format!("is on {server}"));
    writeln!(io::stdout(), "    {}; {} {place}", servers.join(", "), item.item)
}

fn describe_state(state: MemberState) -> &'static str {
    match state {
        MemberState::Unknown => "not seen yet",
        MemberState::Up => "up",
        MemberState::Suspect => "suspect",
        MemberState::Down => "down",
        MemberState::Left => "stopped",
    }
}

/// Returns the server on which an item is active, unless another one has it too.
fn holder(item: &ItemStatus) -> Option<&str> {
    match &item.holders[..] {
        [one] if one.state == ItemState::Active => Some(&one.server),
        _ => None,
    }
}

/// Formats a measured time, more precisely than the status does.
fn format_duration(time: Duration) -> String {
    if time < Duration::from_secs(1) {
        format!("{} ms", time.as_millis())
    } else {
        format!("{:.2} s", time.as_secs_f64())
    }
}

//! `flip status`: gets the status of a daemon and shows it.

pub mod table;
mod vippy;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use flip_core::status::Status;

use crate::cli::StatusArgs;
use crate::client::{ApiClient, next_status, parse_response};
use crate::commands::output::{print, print_line};
use crate::shared::outcome::Outcome;
use table::{render, use_colour};

pub fn run(args: &StatusArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    if args.watch { watch(&client, args) } else { print_once(&client, args) }
}

fn print_once(client: &ApiClient, args: &StatusArgs) -> Outcome {
    let line = client.get_text("/v1/status")?;
    let status: Status = parse_response(&line)?;
    if args.vippy {
        return print(&vippy::render(&status));
    }
    print(&if args.json { line } else { render(&status, Duration::ZERO, use_colour(), args.verbose) })?;
    Ok(ExitCode::from(u8::from(!status.healthy())))
}

/// Shows every change. On a terminal it redraws the table in place, and once a second because ages
/// grow.
fn watch(client: &ApiClient, args: &StatusArgs) -> Outcome {
    let inbox = client.watch_status()?;
    let redraw = io::stdout().is_terminal() && !args.json;
    let mut shown: Option<(Status, Instant)> = None;
    let lost = "the daemon has exited, or the connection was lost";
    loop {
        if let Some(json) = next_status(&inbox, Duration::from_secs(1), lost)? {
            let status = parse_response(&json)?;
            if args.json {
                print_line(&json)?;
            } else if !redraw {
                print_line(&render(&status, Duration::ZERO, use_colour(), args.verbose))?;
            }
            shown = Some((status, Instant::now()));
        }
        if redraw && let Some((status, at)) = &shown {
            // Moves to the top, draws the table, and clears the rest of a longer one.
            let table = render(status, at.elapsed(), use_colour(), args.verbose).replace('\n', "\x1b[K\n");
            print(&format!("\x1b[H{table}\x1b[J"))?;
        }
    }
}

//! `flip status`: gets the status of a daemon and shows it.

pub mod table;
mod vippy;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use flip_core::status::Status;

pub use table::{
    BOLD, RED, TableCell, YELLOW, colourize, describe_draining, header_row, items_table, members_table,
    render, write_sites, write_table,
};

use crate::cli::StatusArgs;
use crate::client::{ApiClient, parse_response};
use crate::commands::output::{daemon_lost, print};
use crate::shared::outcome::Outcome;

pub fn run(args: &StatusArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    if args.watch { watch(client, args) } else { print_once(&client, args) }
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
fn watch(client: ApiClient, args: &StatusArgs) -> Outcome {
    let inbox = client.watch_status()?;
    let redraw = io::stdout().is_terminal() && !args.json;
    let mut shown: Option<(Status, Instant)> = None;
    loop {
        match inbox.recv_timeout(Duration::from_secs(1)) {
            // This event has the reason why the stream ends. It is the last one.
            Ok(event) if event.kind == "error" => {}
            Ok(event) => {
                let status = parse_response(&event.data)?;
                if args.json {
                    writeln!(io::stdout(), "{}", event.data)?;
                } else if !redraw {
                    writeln!(
                        io::stdout(),
                        "{}",
                        render(&status, Duration::ZERO, use_colour(), args.verbose)
                    )?;
                }
                shown = Some((status, Instant::now()));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(daemon_lost("the daemon has exited, or the connection was lost"));
            }
        }
        if redraw && let Some((status, at)) = &shown {
            // Moves to the top, draws the table, and clears the rest of a longer one.
            let table = render(status, at.elapsed(), use_colour(), args.verbose).replace('\n', "\x1b[K\n");
            print(&format!("\x1b[H{table}\x1b[J"))?;
        }
    }
}

/// Returns whether to write colours to standard output.
pub fn use_colour() -> bool {
    io::stdout().is_terminal() && !crate::shared::no_color()
}

//! `flip status`: gets the status of a daemon and shows it.

pub mod table;
mod vippy;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flip_core::status::Status;

pub use table::{
    BOLD, Cell, RED, YELLOW, has_loss, head, items_table, member_row, painted, render, sites, still_serves,
    table,
};

use crate::cli::StatusArgs;
use crate::client::{Client, Error, parse};
use crate::shared::outcome::Outcome;

pub fn run(args: &StatusArgs) -> Outcome {
    let client = Client::of(&args.daemon)?;
    if args.watch { watch(client, args) } else { once(&client, args) }
}

fn once(client: &Client, args: &StatusArgs) -> Outcome {
    let line = client.text("/v1/status")?;
    let status: Status = parse(&line)?;
    let mut out = io::stdout().lock();
    if args.vippy {
        out.write_all(vippy::render(&status).as_bytes())?;
        out.flush()?;
        return Ok(ExitCode::SUCCESS);
    }
    if args.json {
        out.write_all(line.as_bytes())?;
    } else {
        out.write_all(render(&status, Duration::ZERO, colour()).as_bytes())?;
    }
    out.flush()?;
    Ok(ExitCode::from(u8::from(!status.healthy())))
}

/// Shows every change. On a terminal it redraws the table in place, and once a second because ages
/// grow.
fn watch(client: Client, args: &StatusArgs) -> Outcome {
    let inbox = client.statuses()?;
    let redraw = io::stdout().is_terminal() && !args.json;
    let mut shown: Option<(Status, Instant)> = None;
    loop {
        match inbox.recv_timeout(Duration::from_secs(1)) {
            // This event has the reason why the stream ends. It is the last one.
            Ok(event) if event.kind == "error" => {}
            Ok(event) => {
                let status = parse(&event.data)?;
                if args.json {
                    writeln!(io::stdout(), "{}", event.data)?;
                } else if !redraw {
                    writeln!(io::stdout(), "{}", render(&status, Duration::ZERO, colour()))?;
                }
                shown = Some((status, Instant::now()));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                return Err(
                    Error::NoDaemon(anyhow!("the daemon has ended, or its answer was cut off")).into()
                );
            }
        }
        if let (true, Some((status, at))) = (redraw, &shown) {
            // Moves to the top, draws the table, and clears the rest of a longer one.
            let table = render(status, at.elapsed(), colour()).replace('\n', "\x1b[K\n");
            write!(io::stdout(), "\x1b[H{table}\x1b[J")?;
            io::stdout().flush()?;
        }
    }
}

/// Returns whether to write colours to standard output.
pub fn colour() -> bool {
    io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

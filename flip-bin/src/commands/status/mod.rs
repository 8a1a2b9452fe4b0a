//! `flip status`: gets the status of a daemon and shows it.

pub mod details;
pub mod table;
mod vippy;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use flip_core::internal::HealthSummary;
use flip_core::status::{HealthLevel, Status};
use flip_core::time::format_duration;
use serde_json::{Map, Value, json};

use crate::cli::StatusArgs;
use crate::client::{ApiClient, next_status, parse_response};
use crate::commands::output::{exit_with, print, print_line};
use crate::commands::table::use_colour;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::printable;
use details::ItemDetails;
use table::render;

/// The exit code of a Nagios plugin that could not find out.
const NAGIOS_UNKNOWN: u8 = 3;
const WAIT_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub fn run(args: &StatusArgs) -> Outcome {
    if args.nagios {
        report_to_nagios(args)
    } else if let Some(limit) = args.wait {
        wait_until_safe(args, limit)
    } else if args.watch {
        watch(&ApiClient::from_args(&args.daemon)?, args)
    } else {
        print_once(args)
    }
}

fn print_once(args: &StatusArgs) -> Outcome {
    let (line, status) = fetch(args)?;
    if args.vippy {
        return print(&vippy::render(&status));
    }
    show(args, line, &status)?;
    Ok(ExitCode::from(u8::from(!status.healthy())))
}

/// Returns the status as JSON, and parsed.
fn fetch(args: &StatusArgs) -> Result<(String, Status), Failure> {
    let line = ApiClient::from_args(&args.daemon)?.get_text("/v1/status")?;
    let status = parse_response(&line)?;
    Ok((line, status))
}

/// Prints a status as JSON, which is `line`, or as tables.
fn show(args: &StatusArgs, line: String, status: &Status) -> Outcome {
    let details = ItemDetails::fetch(&ApiClient::from_args(&args.daemon)?, &line);
    if !args.json {
        return print(&render(status, &details, Duration::ZERO, use_colour(), args.verbose));
    }
    if details.resources.is_empty() {
        return print(&line);
    }

    let mut object: Map<String, Value> = parse_response(&line)?;
    object.insert("resources".to_owned(), json!(details.resources));
    print_line(&serde_json::to_string(&object)?)
}

/// Acts as a Nagios plugin: one line on standard output, also for an error.
fn report_to_nagios(args: &StatusArgs) -> Outcome {
    let (state, code, text) = match fetch(args) {
        Ok((_, status)) => (status.level().name(), status.level().code(), nagios_text(&status)),
        Err(Failure { error, .. }) => ("unknown", NAGIOS_UNKNOWN, format!("{error:#}")),
    };

    // To Nagios, a bar begins the performance data.
    let text = printable(&text).replace('|', "/");
    print_line(&format!("FLIP {}: {text}", state.to_uppercase()))?;
    Ok(ExitCode::from(code))
}

/// Returns what follows the level in the line for Nagios.
fn nagios_text(status: &Status) -> String {
    let summary = HealthSummary::of(status);
    let mut text = match (&summary.problems, &summary.outlook) {
        // "healthy" after "WARNING" would be a second rating.
        (None, Some(outlook)) if summary.level != HealthLevel::Ok => outlook.clone(),
        _ => summary.line(),
    };

    // A forgotten drain is no fault, but the next maintenance stumbles over it.
    for member in status.members.iter().filter(|member| member.drained && summary.level == HealthLevel::Ok) {
        text += &format!("; {} is drained", member.id);
    }
    text
}

/// Waits until any one server may be taken away, and shows the last status. It polls, because the
/// daemon may not run yet after a reboot.
fn wait_until_safe(args: &StatusArgs, limit: Duration) -> Outcome {
    let began = Instant::now();
    let (line, status) = loop {
        let fetched = fetch(args);
        let is_safe = fetched.as_ref().is_ok_and(|(_, status)| status.can_spare_a_server());
        if is_safe || began.elapsed() >= limit {
            break fetched?;
        }
        std::thread::sleep(WAIT_POLL_INTERVAL);
    };

    show(args, line, &status)?;
    if !status.can_spare_a_server() {
        let why = format!("after {}, it is still not safe to take a server away", format_duration(limit));
        let help = match status.members.iter().find(|member| member.drained) {
            Some(member) if status.healthy() => format!("run `flip undrain {}` when it is ready", member.id),
            _ => "fix what the first lines of the status name, and run this command again".to_owned(),
        };
        return exit_with(1, &format!("error: {why}\n  help: {help}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Shows every change. On a terminal it redraws the table in place, and once a second because ages
/// grow.
fn watch(client: &ApiClient, args: &StatusArgs) -> Outcome {
    let inbox = client.watch_status()?;
    let redraw = io::stdout().is_terminal();
    let mut shown: Option<(Status, ItemDetails, Instant)> = None;
    let lost = "the daemon has exited, or the connection was lost";
    loop {
        if let Some(json) = next_status(&inbox, Duration::from_secs(1), lost)? {
            if args.json {
                print_line(&json)?;
                continue;
            }

            let (status, details) = (parse_response(&json)?, ItemDetails::fetch(client, &json));
            if !redraw {
                print_line(&render(&status, &details, Duration::ZERO, use_colour(), args.verbose))?;
            }
            shown = Some((status, details, Instant::now()));
        }
        if redraw && let Some((status, details, at)) = &shown {
            // Moves to the top, draws the table, and clears the rest of a longer one.
            let table =
                render(status, details, at.elapsed(), use_colour(), args.verbose).replace('\n', "\x1b[K\n");
            print(&format!("\x1b[H{table}\x1b[J"))?;
        }
    }
}

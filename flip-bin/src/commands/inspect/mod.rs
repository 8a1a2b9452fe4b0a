//! Read-only commands: `flip members`, `items`, `events`, `outages`, `why`, `holds`, `plan` and
//! `metrics`.

mod events;
mod outages;
mod plan;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use flip_core::config::ItemMode;
use flip_core::plan::{Plan, WhatIf};
use flip_core::status::Status;
use flip_core::why::ItemExplanation;
use flip_systems::internal::clock;
use hyper::Method;
use serde_json::{Value, json};

use crate::cli::{ClientArgs, EventsArgs, HoldsArgs, InspectArgs, OutagesArgs, PlanArgs, WhyArgs};
use crate::client::{ApiClient, ClientError, REQUEST_TIMEOUT, parse_response};
use crate::commands::output::{daemon_lost, print, print_line};
use crate::commands::status::details::{ItemDetails, describe_failures};
use crate::commands::status::table::{items_table, members_table};
use crate::commands::table::{TableCell, use_colour, write_table};
use crate::shared::explain;
use crate::shared::outcome::Outcome;
use crate::shared::status_queries::active_servers;
use crate::shared::{percent_encode, printable};

/// The exit code if this server does not hold the item.
const EXIT_NOT_HELD: u8 = 1;
/// The exit code of a plan that leaves an item without a holder.
const EXIT_UNHELD_ITEMS: u8 = 3;

pub fn members(args: &InspectArgs) -> Outcome {
    let status: Status = ApiClient::from_args(&args.daemon)?.get("/v1/status")?;
    if args.json {
        return print_line(&serde_json::to_string(&status.members)?);
    }
    print_table(&members_table(&status, Duration::ZERO))
}

pub fn items(args: &InspectArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let line = client.get_text("/v1/status")?;
    let status: Status = parse_response(&line)?;
    if args.json {
        return print_line(&serde_json::to_string(&status.items)?);
    }
    print_table(&items_table(&status, &ItemDetails::fetch(&client, &line), Duration::ZERO))
}

pub fn why(args: &WhyArgs) -> Outcome {
    let client = ApiClient::from_args(&args.inspect.daemon)?;
    let line = client.get_text(&format!("/v1/why/{}", percent_encode(&args.item)))?;
    if args.inspect.json {
        return print_line(line.trim_end());
    }
    let why: ItemExplanation = parse_response(&line)?;
    // A problem of the server may be the reason, so its hints are shown for every item.
    let line = client.get_text("/v1/status")?;
    let status: Status = parse_response(&line)?;
    let details = ItemDetails::fetch(&client, &line);

    let mut text = explain::render(&why, args.verbose);
    if details.modes.get(&why.system, &why.item) == ItemMode::Stopped {
        // All else would only say that no server may have it.
        text = explain::render_stopped(&why);
    }
    let resources = details.resources_of(&why.system, &why.item).map(|resource| {
        let failures = describe_failures(resource).map(|text| format!("; {text}")).unwrap_or_default();
        printable(&format!("{} on {}: {}{failures}", resource.name, resource.server, resource.state))
    });
    explain::section(&mut text, "Resources", &Vec::from_iter(resources));
    print(&(text + &explain::render_hints(&status)))
}

/// Asks the daemon why an item is where it is. `item` is a name, an address or SYSTEM/NAME.
pub fn explain_item(client: &ApiClient, item: &str) -> Result<ItemExplanation, ClientError> {
    client.get(&format!("/v1/why/{}", percent_encode(item)))
}

pub fn holds(args: &HoldsArgs) -> Outcome {
    let why = explain_item(&ApiClient::from_args(&args.daemon)?, &args.item)?;
    // In a trial, flip only reports where it would put the item.
    let is_held = !why.trial && active_servers(&why.holders).contains(&why.node.as_str());
    Ok(if is_held { ExitCode::SUCCESS } else { ExitCode::from(EXIT_NOT_HELD) })
}

pub fn plan(args: &PlanArgs) -> Outcome {
    let mut what_if = Vec::new();
    what_if.extend(args.down.iter().cloned().map(WhatIf::Down));
    what_if.extend(args.up.iter().cloned().map(WhatIf::Up));
    what_if.extend(args.drain.iter().cloned().map(WhatIf::Drain));
    what_if.extend(args.undrain.iter().cloned().map(WhatIf::Undrain));
    what_if.extend_from_slice(&args.add);
    let request = json!({ "what_if": what_if });
    let client = ApiClient::from_args(&args.inspect.daemon)?;
    let plan: Plan = client.send(Method::POST, "/v1/plan", Some(&request), REQUEST_TIMEOUT)?;

    if args.inspect.json {
        print_line(&serde_json::to_string(&plan)?)?;
    } else {
        print(&plan::render(&plan, use_colour()))?;
    }
    Ok(if plan.unheld.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNHELD_ITEMS) })
}

pub fn outages(args: &OutagesArgs) -> Outcome {
    let since = args.since.map_or(0, |since| clock::wall_millis().saturating_sub(since.as_millis() as u64));
    let client = ApiClient::from_args(&args.inspect.daemon)?;
    let line = client.get_text(&format!("/v1/outages?since_ms={since}"))?;
    if args.inspect.json {
        return print_line(line.trim_end());
    }
    print(&outages::render(&parse_response(&line)?, use_colour()))
}

pub fn events(args: &EventsArgs) -> Outcome {
    let path = format!("/v1/events?from={}&follow={}", args.from, args.follow);
    let mut out = io::stdout().lock();
    for event in ApiClient::from_args(&args.daemon)?.stream(&path)? {
        if event.kind == "error" {
            // This event has the API error that ends the stream.
            let why: Value = parse_response(&event.data)?;
            return Err(daemon_lost(why["error"]["message"].as_str().unwrap_or("the stream ended")));
        }
        let line = if args.json { event.data } else { events::render(&event.data)? };
        writeln!(out, "{line}")?;
        out.flush()?;
    }
    if args.follow {
        return Err(daemon_lost("the daemon has exited, or the connection was lost"));
    }
    Ok(ExitCode::SUCCESS)
}

pub fn metrics(args: &ClientArgs) -> Outcome {
    print(&ApiClient::from_args(args)?.get_text("/metrics")?)
}

/// Formats a time of the wall clock: `23:59:59.999Z`.
pub fn format_time_of_day(wall_ms: u64) -> String {
    events::format_utc(wall_ms).split_off(11)
}

fn print_table(rows: &[Vec<TableCell>]) -> Outcome {
    let mut out = String::new();
    write_table(&mut out, rows, use_colour());
    print(&out)
}

//! `flip item`, `flip server`, `flip system`, `flip leave` and `flip move`: change the config of
//! the running cluster.
//!
//! Each command line becomes one or more [`Edit`]s, which are posted to the daemon and applied
//! atomically. The daemon responds when a majority of the voters has saved them. If that takes too
//! long, the response is the error `UNACKNOWLEDGED`: the edits are in effect nevertheless, and the
//! exit code is `EXIT_PENDING`.
//!
//! `flip move` changes an item's home, the server that holds the item when all is well, and then
//! waits for the item to arrive there.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flip_core::catalog::{Edit, HOME, Listing};
use flip_core::event::ItemState;
use flip_core::hint::shell_operand;
use flip_core::status::Status;
use flip_core::why::ItemExplanation;
use hyper::Method;
use serde_json::{Map, Value, json};

use crate::cli::{
    EditArgs, HostPortArg, ItemCommand, KeyValueArg, MoveArgs, ServerCommand, SetArgs, SystemCommand,
};
use crate::client::{ApiClient, ClientError, EXIT_PENDING, EXIT_REFUSED, next_status, parse_response};
use crate::commands::inspect::explain_item;
use crate::commands::operate::PROGRESS_DELAY;
use crate::commands::output::exit_with;
use crate::commands::pending::WaitProgress;
use crate::shared::api::{CommandResponse, ErrorBody, UNACKNOWLEDGED};
use crate::shared::explain::describe_candidate;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::printable;
use crate::shared::remaining::holds;

/// Added to an edit's timeout for the HTTP request. It exceeds the time that the daemon waits for
/// its event loop.
const EDIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);
/// How long the item may be placed elsewhere before the command reports that.
const PLACEMENT_SETTLE_DELAY: Duration = Duration::from_secs(3);

pub fn item(command: ItemCommand) -> Outcome {
    let (mut edit, args) = item_edit(command);
    let client = ApiClient::from_args(&args.daemon)?;

    if let Edit::SetItem { system, .. } = &mut edit
        && system.is_empty()
    {
        *system = only_system(&client)?;
    }
    if let Edit::ChangeItem { system, item, .. } | Edit::RemoveItem { system, item } = &mut edit {
        // Replace the item as typed (a name or an address) with its system and name.
        let typed = if system.is_empty() { item.clone() } else { format!("{system}/{item}") };
        match explain_item(&client, &typed) {
            Ok(why) => {
                *system = why.system;
                *item = why.item;
            }
            // The item is unknown. Send the edit anyway: the daemon's refusal suggests the right
            // name.
            Err(ClientError::Refused(_)) if !system.is_empty() => {}
            Err(error) => return report_refusal(&args, error),
        }
    }

    submit_edits(&client, &args, &[edit])
}

pub fn server(command: ServerCommand) -> Outcome {
    let (edits, args) = server_edits(command);
    submit_edits(&ApiClient::from_args(&args.daemon)?, &args, &edits)
}

pub fn leave(args: &EditArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;
    submit_edits(&client, args, &[Edit::RemoveServer { id: status.node }])
}

pub fn system(command: SystemCommand) -> Outcome {
    let (edit, args) = system_edit(command);
    submit_edits(&ApiClient::from_args(&args.daemon)?, &args, &[edit])
}

/// Returns the edit for a command line. The item name is not resolved yet, and the system is empty
/// if it was omitted.
pub fn item_edit(command: ItemCommand) -> (Edit, EditArgs) {
    match command {
        ItemCommand::Add { system, value, edit } => {
            (Edit::SetItem { system: system.unwrap_or_default(), value, new: true }, edit)
        }
        ItemCommand::Set { system, item, settings, edit } => {
            (Edit::ChangeItem { system, item, change: settings_to_change(settings) }, edit)
        }
        ItemCommand::Remove { system, item, edit } => {
            (Edit::RemoveItem { system: system.unwrap_or_default(), item }, edit)
        }
    }
}

/// Returns the edits that a command line asks for.
pub fn server_edits(command: ServerCommand) -> (Vec<Edit>, EditArgs) {
    match command {
        ServerCommand::Add { server, address: HostPortArg(ip, port), systems, priority, settings, edit } => {
            let mut value = Map::from_iter([("ip".to_owned(), Value::from(ip))]);
            if let Some(port) = port {
                value.insert("port".to_owned(), port.into());
            }
            if !systems.is_empty() {
                value.insert("systems".to_owned(), systems.into());
            }
            if let Some(priority) = priority {
                value.insert("priority".to_owned(), priority.into());
            }
            value.extend(settings_to_change(settings));
            (vec![Edit::SetServer { id: server, value, new: true }], edit)
        }
        ServerCommand::Set(SetArgs { name, settings, edit }) => {
            (vec![Edit::ChangeServer { id: name, change: settings_to_change(settings) }], edit)
        }
        ServerCommand::Remove { ids, edit } => {
            (ids.into_iter().map(|id| Edit::RemoveServer { id }).collect(), edit)
        }
    }
}

/// Returns the edit that a command line asks for.
pub fn system_edit(command: SystemCommand) -> (Edit, EditArgs) {
    match command {
        SystemCommand::Add { name, handler, settings, edit } => {
            let mut value = handler.as_deref().map(handlers).unwrap_or_default();
            value.extend(settings_to_change(settings));
            (Edit::SetSystem { name, value, new: true }, edit)
        }
        SystemCommand::Set(SetArgs { name, settings, edit }) => {
            (Edit::ChangeSystem { name, change: settings_to_change(settings) }, edit)
        }
        SystemCommand::Remove { name, edit } => (Edit::RemoveSystem { name }, edit),
    }
}

/// Runs `flip move`. The word `home` in place of a server sends the item back to its current home.
pub fn move_item(args: &MoveArgs) -> Outcome {
    let client = ApiClient::from_args(&args.edit.daemon)?;
    let why = match explain_item(&client, &args.item) {
        Ok(why) => why,
        Err(error) => return report_refusal(&args.edit, error),
    };
    let ItemExplanation { system, item, .. } = &why;
    let to = args.server.clone();
    let edit = Edit::MoveItem { system: system.clone(), item: item.clone(), to };

    let code = match send_edits(&client, &args.edit, &[edit]) {
        Ok(()) => ExitCode::SUCCESS,
        // The new home is in effect, so the command can still wait for the item.
        Err(ClientError::Refused(detail)) if detail.code == UNACKNOWLEDGED => {
            report_refusal(&args.edit, ClientError::Refused(detail))?
        }
        Err(error) => return report_refusal(&args.edit, error),
    };

    if args.server == HOME
        && let Some(text) = already_home_message(&why)
    {
        writeln!(io::stderr(), "{text}")?;
    }

    if args.no_wait {
        return Ok(code);
    }

    let to = if args.server == HOME { home_of(&client, system, item)? } else { args.server.clone() };
    let has_arrived = wait_for_move(&client, system, item, &to)?;
    Ok(if has_arrived { code } else { ExitCode::from(EXIT_PENDING) })
}

/// Returns the keys `alive` and `down` for the argument of `--handler`. A built-in name such as
/// `ip` stands for a pair of handlers; any other name is a script that has both functions.
fn handlers(name: &str) -> Map<String, Value> {
    let native =
        flip_core::config::HANDLERS.iter().find(|(alive, _)| alive.strip_suffix("_up") == Some(name));
    let (alive, down) = native.copied().unwrap_or((name, name));
    Map::from_iter([("alive".to_owned(), alive.into()), ("down".to_owned(), down.into())])
}

/// Turns settings into a change of an entry: `config.interface=eth1` has the same effect as
/// `config={"interface": "eth1"}`.
fn settings_to_change(settings: Vec<KeyValueArg>) -> Map<String, Value> {
    let mut change = Map::new();
    for KeyValueArg(key, value) in settings {
        match key.strip_prefix("config.") {
            Some(name) if !name.is_empty() => {
                let config = change.entry("config").or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(config) = config {
                    config.insert(name.to_owned(), value);
                }
            }
            Some(_) | None => {
                change.insert(key, value);
            }
        }
    }
    change
}

/// Returns a hint on how to move an item that is already on its home server; none if it is
/// elsewhere.
fn already_home_message(why: &ItemExplanation) -> Option<String> {
    let home = &why.home.as_ref()?.server;
    let is_at_home = !why.holders.is_empty() && why.holders.iter().all(|holder| holder.server == *home);
    if !is_at_home {
        return None;
    }

    let other = why.servers.iter().find(|other| other.eligible && other.server != *home);
    let other = other.map_or("SERVER", |other| &other.server);
    let item = &why.item;
    let operand = shell_operand(item);
    Some(format!(
        "{item} is already on its preferred server {home}. To move it, run: flip move {operand} {other}"
    ))
}

/// Returns the id of the server that is an item's home.
fn home_of(client: &ApiClient, system: &str, item: &str) -> Result<String, ClientError> {
    let why = explain_item(client, &format!("{system}/{item}"))?;
    Ok(why.home.map(|home| home.server).unwrap_or_default())
}

/// Returns the name of the only system.
fn only_system(client: &ApiClient) -> Result<String, Failure> {
    let list: Listing = client.get("/v1/catalog")?;
    let names: Vec<_> = list.systems.into_iter().map(|system| system.name).collect();
    match &names[..] {
        [only] => Ok(only.clone()),
        [] => Err(anyhow!("no systems are configured: add one with `flip system add ip`").into()),
        _ => {
            let usage = "flip item add SYSTEM VALUE";
            Err(anyhow!("specify the system with `{usage}`; available systems: {}", names.join(", ")).into())
        }
    }
}

/// Makes edits and prints the result.
pub fn submit_edits(client: &ApiClient, args: &EditArgs, edits: &[Edit]) -> Outcome {
    match send_edits(client, args, edits) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) => report_refusal(args, error),
    }
}

/// Sends edits, which take effect together or not at all, and prints which servers have saved them.
fn send_edits(client: &ApiClient, args: &EditArgs, edits: &[Edit]) -> Result<(), ClientError> {
    let body = json!({
        "edits": edits, "local": args.local, "force": args.force, "timeout_ms": args.timeout * 1000,
    });
    let began = Instant::now();
    let response = post_edits(client, &body, Duration::from_secs(args.timeout))?;

    let line = if args.json { json!(response).to_string() } else { response.done };
    // A closed standard output is no reason to fail.
    let _ = writeln!(io::stdout(), "{line}");

    if !args.json && edits.iter().any(sets_checks) {
        // Ignore an error here, because the edit has succeeded.
        let _ = super::first_results::print(client, began);
    }
    Ok(())
}

fn sets_checks(edit: &Edit) -> bool {
    match edit {
        Edit::ChangeItem { change, .. } | Edit::ChangeSystem { change, .. } => change.contains_key("checks"),
        Edit::SetItem { value, .. } => value.get("checks").is_some(),
        _ => false,
    }
}

/// Makes edits, which take effect together or not at all, without printing anything. Returns when a
/// majority of the voters has saved them.
pub fn send_edits_quietly(client: &ApiClient, edits: &[Edit], timeout: Duration) -> Result<(), ClientError> {
    let body = json!({ "edits": edits, "timeout_ms": timeout.as_millis() as u64 });
    post_edits(client, &body, timeout).map(drop)
}

fn post_edits(client: &ApiClient, body: &Value, timeout: Duration) -> Result<CommandResponse, ClientError> {
    client.send(Method::POST, "/v1/edit", Some(body), timeout + EDIT_TIMEOUT_MARGIN)
}

/// Prints the refusal of the daemon, as JSON if that was asked for.
fn report_refusal(args: &EditArgs, error: ClientError) -> Outcome {
    match error {
        ClientError::Refused(error) if args.json => {
            let code = if error.code == UNACKNOWLEDGED { EXIT_PENDING } else { EXIT_REFUSED };
            writeln!(io::stdout(), "{}", serde_json::to_string(&ErrorBody { error })?)?;
            Ok(ExitCode::from(code))
        }
        ClientError::Refused(error) if error.code == UNACKNOWLEDGED => {
            exit_with(EXIT_PENDING, &format!("{}; {}", error.message, error.hint))
        }
        error => Err(error.into()),
    }
}

/// The progress of an item on its way to a server.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MoveProgress {
    Arrived,
    /// It is placed on the target. These servers still hold it.
    InProgress(Vec<String>),
    /// It is placed on these servers instead.
    PlacedElsewhere(Vec<String>),
    /// A server is suspect, and placement waits until the voters declare it down or it answers.
    AwaitingVerdict,
    Removed,
}

impl MoveProgress {
    fn of(status: &Status, system: &str, item: &str, to: &str) -> Self {
        let Some(item) = status.items.iter().find(|found| found.system == system && found.item == item)
        else {
            return Self::Removed;
        };

        let holders: Vec<_> = item.holders.iter().filter(|holder| holds(holder.state)).collect();
        if let [one] = holders[..]
            && one.server == to
            && one.state == ItemState::Active
        {
            return Self::Arrived;
        }
        if item.wanted.iter().any(|wanted| wanted == to) {
            return Self::InProgress(holders.iter().map(|holder| holder.server.clone()).collect());
        }
        if status.members.iter().any(|member| member.case.is_some()) {
            return Self::AwaitingVerdict;
        }
        Self::PlacedElsewhere(item.wanted.clone())
    }
}

/// Waits until an item is active on a server and nowhere else. Returns false if that server may not
/// have it now.
fn wait_for_move(client: &ApiClient, system: &str, item: &str, to: &str) -> Result<bool, Failure> {
    let started = Instant::now();
    let inbox = client.watch_status()?;
    let mut progress = None;
    let mut since = started;
    let mut reported = None;
    let mut pending = WaitProgress::new();
    let lost = format!("lost contact with the daemon before {item} moved to {to}");

    loop {
        if let Some(json) = next_status(&inbox, PROGRESS_DELAY, &lost)? {
            let current = MoveProgress::of(&parse_response(&json)?, system, item, to);
            if progress.as_ref() != Some(&current) {
                progress = Some(current);
                since = Instant::now();
            }
        }

        let is_slow = started.elapsed() >= PROGRESS_DELAY;
        match &progress {
            Some(MoveProgress::Arrived) => {
                if reported.is_some() {
                    writeln!(io::stderr(), "{item} is on {to} after {:.1?}", started.elapsed())?;
                }
                return Ok(true);
            }
            Some(MoveProgress::Removed) => {
                writeln!(io::stderr(), "{item} was removed during the move")?;
                return Ok(false);
            }
            Some(MoveProgress::PlacedElsewhere(wanted)) if since.elapsed() >= PLACEMENT_SETTLE_DELAY => {
                report_placed_elsewhere(client, system, item, to, wanted)?;
                return Ok(false);
            }
            Some(current) if is_slow && reported.as_ref() != Some(current) => {
                let text = match current {
                    MoveProgress::InProgress(on) if on.is_empty() => format!("is moving to {to}"),
                    MoveProgress::InProgress(on) => format!("is moving from {} to {to}", on.join(", ")),
                    MoveProgress::AwaitingVerdict => {
                        "is waiting for the vote on whether an unresponsive server is down".to_owned()
                    }
                    _ => continue,
                };
                writeln!(io::stderr(), "{item} {text}")?;
                reported = Some(current.clone());
            }
            Some(MoveProgress::InProgress(_) | MoveProgress::AwaitingVerdict) => {
                pending.report(client, &[format!("{system}/{item}")])?
            }
            _ => {}
        }
    }
}

/// Tells why an item is assigned to the servers `wanted`, and not to its new home `to`.
fn report_placed_elsewhere(
    client: &ApiClient,
    system: &str,
    item: &str,
    to: &str,
    wanted: &[String],
) -> Result<(), Failure> {
    let place = if wanted.is_empty() { "no server".to_owned() } else { wanted.join(", ") };
    writeln!(
        io::stderr(),
        "{to} is now the preferred server of {item}, but cannot acquire it yet; the item is \
         currently assigned to {place} (see flip why {})",
        shell_operand(item)
    )?;

    let why = explain_item(client, &format!("{system}/{item}"))?;
    if let Some(target) = why.servers.iter().find(|candidate| candidate.server == to && !candidate.eligible) {
        writeln!(io::stderr(), "{}", printable(&describe_candidate(target)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_of_config_may_be_named_one_by_one() {
        let settings = ["isolated=drop", "config.interface=eth1", "config.secret_key=null"];
        let change =
            settings_to_change(settings.iter().map(|text| text.parse().expect("a setting")).collect());
        let wanted =
            serde_json::json!({ "isolated": "drop", "config": { "interface": "eth1", "secret_key": null } });
        assert_eq!(Value::Object(change), wanted);
    }

    #[test]
    fn a_word_names_both_handlers() {
        let pair = |word: &str| {
            let map = handlers(word);
            (
                map["alive"].as_str().unwrap_or_default().to_owned(),
                map["down"].as_str().unwrap_or_default().to_owned(),
            )
        };
        for (word, alive, down) in
            [("ip", "ip_up", "ip_down"), ("memory", "memory_up", "memory_down"), ("job", "job", "job")]
        {
            assert_eq!(pair(word), (alive.to_owned(), down.to_owned()), "{word}");
        }
    }
}

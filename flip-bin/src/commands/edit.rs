//! `flip item`, `flip server`, `flip system` and `flip leave`: change the config of the running
//! cluster.
//!
//! Each command line becomes one or more [`Edit`]s, which are posted to the daemon and applied
//! atomically. The daemon responds when a majority of the voters has saved them. If that takes too
//! long, the response is the error `UNACKNOWLEDGED`: the edits are in effect nevertheless, and the
//! exit code is `EXIT_PENDING`.

pub mod key_path;
mod new_host;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flip_core::catalog::{Edit, Listing};
use flip_core::status::Status;
use hyper::Method;
use serde_json::{Map, Value, json};

use crate::cli::{EditArgs, HostPortArg, ItemEdit, KeyValueArg, ServerCommand, SetArgs, SystemCommand};
use crate::client::{ApiClient, ClientError, EXIT_PENDING, EXIT_REFUSED};
use crate::commands::inspect::explain_item;
use crate::commands::output::exit_with;
use crate::shared::api::{CommandResponse, ErrorBody, UNACKNOWLEDGED};
use crate::shared::outcome::{Failure, Outcome};

/// Added to an edit's timeout for the HTTP request. It exceeds the time that the daemon waits for
/// its event loop.
const EDIT_TIMEOUT_MARGIN: Duration = Duration::from_secs(10);

pub fn item(mut command: ItemEdit) -> Outcome {
    if let ItemEdit::Set { system, item, settings, edit } = &mut command {
        // Without a system, the parser has taken the first setting for the item. But the name of an
        // item may contain `=` too.
        if let Ok(setting) = item.parse()
            && explain_item(&ApiClient::from_args(&edit.daemon)?, &format!("{system}/{item}")).is_err()
        {
            settings.insert(0, setting);
            *item = std::mem::take(system);
        }
        if settings.is_empty() {
            return exit_with(
                2,
                "error: expected KEY=VALUE after the item, as in `flip item set 10.0.0.50 prefer=web2`",
            );
        }
    }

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

    submit_typed_edits(&client, &args, vec![edit])
}

pub fn server(command: ServerCommand) -> Outcome {
    match &command {
        ServerCommand::Add { server, .. } => add_server(&server.clone(), command),
        ServerCommand::Replace { server, .. } => replace_server(&server.clone(), command),
        ServerCommand::Set(_) | ServerCommand::Remove { .. } => {
            let (edits, args) = server_edits(command);
            submit_typed_edits(&ApiClient::from_args(&args.daemon)?, &args, edits)
        }
    }
}

fn add_server(id: &str, command: ServerCommand) -> Outcome {
    let (edits, args) = server_edits(command);
    let client = ApiClient::from_args(&args.daemon)?;
    let code = submit_typed_edits(&client, &args, edits)?;

    // The server is added even if this fails, so the exit code stays that of the edit.
    if shows_join_steps(&args, code)
        && let Err(Failure { error, .. }) = new_host::print_steps(&client, &args.daemon, id)
    {
        let remedy = format!("`flip server replace {id}` tries again");
        let _ = writeln!(io::stderr(), "warning: cannot print the commands for {id}: {error:#}; {remedy}");
    }
    Ok(code)
}

fn replace_server(id: &str, command: ServerCommand) -> Outcome {
    let (edits, args) = server_edits(command);
    let client = ApiClient::from_args(&args.daemon)?;
    refuse_running_server(&client, id)?;

    // There is no edit if the new host has the address of the old one.
    let code = if edits.is_empty() { ExitCode::SUCCESS } else { submit_typed_edits(&client, &args, edits)? };

    if shows_join_steps(&args, code) {
        new_host::print_steps(&client, &args.daemon, id)?;
    }
    Ok(code)
}

/// Returns whether an edit that has ended with `code` is followed by the commands for a new host.
fn shows_join_steps(args: &EditArgs, code: ExitCode) -> bool {
    let is_in_effect = [ExitCode::SUCCESS, EXIT_PENDING.into()].contains(&code);
    // The sites of a federation are clusters, and join in another way.
    is_in_effect && !args.json && !args.daemon.global
}

/// Two daemons with one id would fight for its items.
fn refuse_running_server(client: &ApiClient, id: &str) -> Result<(), Failure> {
    let status: Status = client.get("/v1/status")?;
    let Some(member) = status.members.iter().find(|member| member.id == id) else {
        let ids: Vec<_> = status.members.iter().map(|member| member.id.as_str()).collect();
        return Err(anyhow!("there is no server {id}; the servers are {}", ids.join(", ")).into());
    };

    if member.state.is_up() {
        let remedy = "run `systemctl disable --now flip` there, and this command on another server";
        return Err(anyhow!("{id} is still running: {remedy}").into());
    }
    Ok(())
}

pub fn leave(args: &EditArgs) -> Outcome {
    let client = ApiClient::from_args(&args.daemon)?;
    let status: Status = client.get("/v1/status")?;
    submit_edits(&client, args, &[Edit::RemoveServer { id: status.node }])
}

pub fn system(command: SystemCommand) -> Outcome {
    let members = match &command {
        SystemCommand::Add { name, on, .. } if !on.is_empty() => Some((name.clone(), on.clone())),
        _ => None,
    };
    let (edit, args) = system_edit(command);
    let client = ApiClient::from_args(&args.daemon)?;

    let mut edits = vec![edit];
    if let Some((system, servers)) = members {
        let running = match client.get::<Listing>("/v1/catalog") {
            Ok(listing) => listing,
            Err(error) => return report_refusal(&args, error),
        };
        edits.extend(servers.into_iter().map(|id| add_system_to_server(&running, id, &system)));
    }
    submit_typed_edits(&client, &args, edits)
}

/// Returns the edit that adds a system to those of a server. The daemon refuses an unknown server.
fn add_system_to_server(running: &Listing, id: String, system: &str) -> Edit {
    let server = running.servers.iter().find(|server| server.id == id);
    let entry = server.map_or(&Value::Null, |server| &server.entry.value);
    // The key has an older name, and may have a single system instead of a list.
    let key = if entry.get("system").is_some() { "system" } else { "systems" };
    let mut systems = match &entry[key] {
        Value::Null => Vec::new(),
        Value::Array(list) => list.clone(),
        single => vec![single.clone()],
    };

    if !systems.iter().any(|name| name == system) {
        systems.push(system.into());
    }
    Edit::ChangeServer { id, change: Map::from_iter([(key.to_owned(), systems.into())]) }
}

/// Returns the edit for a command line. The item name is not resolved yet, and the system is empty
/// if it was omitted.
pub fn item_edit(command: ItemEdit) -> (Edit, EditArgs) {
    match command {
        ItemEdit::Add { system, value, edit } => {
            (Edit::SetItem { system: system.unwrap_or_default(), value, new: true }, edit)
        }
        ItemEdit::Set { system, item, settings, edit } => {
            (Edit::ChangeItem { system, item, change: settings_to_change(settings) }, edit)
        }
        ItemEdit::Remove { system, item, edit } => {
            (Edit::RemoveItem { system: system.unwrap_or_default(), item }, edit)
        }
    }
}

/// Returns the edits that a command line asks for.
pub fn server_edits(command: ServerCommand) -> (Vec<Edit>, EditArgs) {
    match command {
        ServerCommand::Add { server, address, systems, priority, settings, edit } => {
            let mut value = address_keys(address);
            if !systems.is_empty() {
                value.insert("systems".to_owned(), systems.into());
            }
            if let Some(priority) = priority {
                value.insert("priority".to_owned(), priority.into());
            }
            value.extend(settings_to_change(settings));
            (vec![Edit::SetServer { id: server, value, new: true }], edit)
        }
        ServerCommand::Replace { server, address, edit } => {
            let change =
                address.map(|address| Edit::ChangeServer { id: server, change: address_keys(address) });
            (Vec::from_iter(change), edit)
        }
        ServerCommand::Set(SetArgs { name, settings, edit }) => {
            (vec![Edit::ChangeServer { id: name, change: settings_to_change(settings) }], edit)
        }
        ServerCommand::Remove { ids, edit } => {
            (ids.into_iter().map(|id| Edit::RemoveServer { id }).collect(), edit)
        }
    }
}

fn address_keys(HostPortArg(ip, port): HostPortArg) -> Map<String, Value> {
    let mut keys = Map::from_iter([("ip".to_owned(), Value::from(ip))]);
    keys.extend(port.map(|port| ("port".to_owned(), port.into())));
    keys
}

/// Returns the edit that a command line asks for.
pub fn system_edit(command: SystemCommand) -> (Edit, EditArgs) {
    match command {
        SystemCommand::Add { name, handler, settings, edit, .. } => {
            let mut value = handler.as_deref().map(handler_keys).unwrap_or_default();
            value.extend(settings_to_change(settings));
            (Edit::SetSystem { name, value, new: true }, edit)
        }
        SystemCommand::Set(SetArgs { name, settings, edit }) => {
            (Edit::ChangeSystem { name, change: settings_to_change(settings) }, edit)
        }
        SystemCommand::Remove { name, edit } => (Edit::RemoveSystem { name }, edit),
    }
}

/// Returns the keys `alive` and `down` for the argument of `--handler`. A built-in name such as
/// `ip` stands for a pair of handlers; any other name is a script that has both functions.
fn handler_keys(name: &str) -> Map<String, Value> {
    let native =
        flip_core::config::HANDLERS.iter().find(|(alive, _)| alive.strip_suffix("_up") == Some(name));
    let (alive, down) = native.copied().unwrap_or((name, name));
    Map::from_iter([("alive".to_owned(), alive.into()), ("down".to_owned(), down.into())])
}

/// Collects settings under their keys as typed. [`key_path::expand`] then nests those with dots.
fn settings_to_change(settings: Vec<KeyValueArg>) -> Map<String, Value> {
    settings.into_iter().map(|KeyValueArg(key, value)| (key, value)).collect()
}

/// Makes edits whose keys are still as they were typed, and prints the result.
fn submit_typed_edits(client: &ApiClient, args: &EditArgs, mut edits: Vec<Edit>) -> Outcome {
    let mut running = None;
    if edits.iter_mut().any(key_path::depends_on_running_config) {
        match client.get::<Listing>("/v1/catalog") {
            Ok(listing) => running = Some(listing),
            Err(error) => return report_refusal(args, error),
        }
    }

    for edit in &mut edits {
        key_path::expand(edit, running.as_ref())?;
    }
    submit_edits(client, args, &edits)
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
pub(super) fn send_edits(client: &ApiClient, args: &EditArgs, edits: &[Edit]) -> Result<(), ClientError> {
    let body = json!({
        "edits": edits, "local": args.local, "force": args.force,
        "without_seeds": args.without_seeds, "allow_unserved": args.allow_unserved,
    });

    let began = Instant::now();
    let response = post_edits(client, body, args.timeout)?;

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
    post_edits(client, json!({ "edits": edits }), Some(timeout)).map(drop)
}

/// Without a `timeout`, the daemon decides how long to wait, by the hooks of the items.
fn post_edits(
    client: &ApiClient,
    mut body: Value,
    timeout: Option<Duration>,
) -> Result<CommandResponse, ClientError> {
    let Some(timeout) = timeout else { return client.post_patiently("/v1/edit", Some(&body)) };
    body["timeout_ms"] = json!(timeout.as_millis() as u64);
    client.send(Method::POST, "/v1/edit", Some(&body), timeout + EDIT_TIMEOUT_MARGIN)
}

/// Prints the refusal of the daemon, as JSON if that was asked for.
pub(super) fn report_refusal(args: &EditArgs, error: ClientError) -> Outcome {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_names_both_handlers() {
        let pair = |word: &str| {
            let map = handler_keys(word);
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

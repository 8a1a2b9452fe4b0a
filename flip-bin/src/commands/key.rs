//! `flip key` and `flip keygen`: make, list and change the keys that encrypt the cluster's traffic.
//!
//! A cluster can know several keys. Servers encrypt with the active one, and decrypt with all. So a
//! key is replaced without an outage by `add`, `use` and `remove`.

use std::io::{self, Write};
use std::process::ExitCode;

use flip_core::status::{KeyStatus, Status};
use flip_core::wire::ring::key_id;
use hyper::Method;
use serde_json::json;
use zeroize::Zeroizing;

use crate::cli::{InspectArgs, KeyAddArgs, KeyCommand, KeyIdArgs, KeySource, KeygenArgs};
use crate::client::{ApiClient, REQUEST_TIMEOUT};
use crate::commands::operate::send_command;
use crate::commands::output::{print, print_line};
use crate::shared::api::CommandResponse;
use crate::shared::keys::{HexKey, KEY_FROM_CONFIG, random, read, to_hex, write};
use crate::shared::outcome::Outcome;

pub fn run(command: KeyCommand) -> Outcome {
    match command {
        KeyCommand::Add(args) => add(args),
        KeyCommand::List(args) => list(&args),
        KeyCommand::Use(KeyIdArgs { key, force, daemon }) => {
            let path = force.append_query(&format!("/v1/keys/{:02x}/use", key.0));
            send_command(&daemon, Method::POST, &path, None, REQUEST_TIMEOUT)
        }
        KeyCommand::Remove(args) => remove(&args),
    }
}

/// `flip keygen`.
pub fn generate(args: &KeygenArgs) -> Outcome {
    let key = random()?;
    let Some(file) = &args.out else { return print_line(&Zeroizing::new(String::from(key))) };

    write(file, &key)?;
    Ok(ExitCode::SUCCESS)
}

fn add(args: KeyAddArgs) -> Outcome {
    let path = args.force.append_query("/v1/keys");
    // For `KeySource::Config`, the request has a placeholder, and the daemon takes the key from its
    // own config file.
    let existing_key = match (&args.file, args.generate) {
        (Some(file), _) => Some(String::from(read(file)?)),
        (None, Some(KeySource::Config)) => Some(KEY_FROM_CONFIG.to_owned()),
        (None, Some(KeySource::Generate) | None) => None,
    };
    if let Some(key) = existing_key {
        return send_command(&args.daemon, Method::POST, &path, Some(json!({ "key": key })), REQUEST_TIMEOUT);
    }

    let client = ApiClient::from_args(&args.daemon)?;
    let key = key_with_unused_id(&client.get::<Status>("/v1/status")?.keys)?;
    let body = json!({ "key": String::from(key.clone()) });
    let CommandResponse { done } = client.send(Method::POST, &path, Some(&body), REQUEST_TIMEOUT)?;
    writeln!(io::stderr(), "{done}")?;
    // The operator has to put the key into the config, or a server that starts without its state
    // dir can never join again. It is printed alone, so that the output is a key file.
    print_line(&String::from(key))
}

fn remove(args: &KeyIdArgs) -> Outcome {
    let id = to_hex(&[args.key.0]);
    let status: Status = ApiClient::from_args(&args.daemon)?.get("/v1/status")?;
    let is_in_file = status.keys.iter().any(|key| key.id == id && key.in_config);

    let path = args.force.append_query(&format!("/v1/keys/{id}"));
    let code = send_command(&args.daemon, Method::DELETE, &path, None, REQUEST_TIMEOUT)?;
    if is_in_file {
        writeln!(
            io::stderr(),
            "warning: the key file of {} had key {id} at the last start or reload. No new server, and \
             none with an empty state directory, can join with that key. Make sure that the key file of \
             each server has the active key now. If this was a mistake, run `flip key add config`",
            status.node
        )?;
    }
    Ok(code)
}

/// Generates a key whose id differs from those of `keys`. An id has only one byte.
fn key_with_unused_id(keys: &[KeyStatus]) -> anyhow::Result<HexKey> {
    loop {
        let key = random()?;
        let id = to_hex(&[key_id(&key.0)]);
        if keys.iter().all(|other| other.id != id) {
            return Ok(key);
        }
    }
}

fn list(args: &InspectArgs) -> Outcome {
    let status: Status = ApiClient::from_args(&args.daemon)?.get("/v1/status")?;
    if args.json {
        return print_line(&serde_json::to_string(&status.keys)?);
    }
    print(&table(&status.keys, status.members.len()))
}

fn table(keys: &[KeyStatus], servers: usize) -> String {
    let mut text = String::from("KEY  USE     CONFIG  KNOWN TO\n");
    for key in keys {
        let used = if key.in_use { "active" } else { "spare" };
        let config = if key.in_config { "yes" } else { "no" };
        let known = if key.servers.len() == servers { "all".to_owned() } else { key.servers.join(", ") };
        text.push_str(&format!("{:<4} {used:<7} {config:<7} {known}\n", key.id));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_who_lacks_a_key() {
        let key = |id: &str, in_use, servers: &[&str]| KeyStatus {
            id: id.into(),
            in_use,
            in_config: in_use,
            servers: servers.iter().map(ToString::to_string).collect(),
        };
        let table = table(&[key("7f", true, &["a", "b", "c"]), key("01", false, &["a", "c"])], 3);
        assert_eq!(
            table,
            "KEY  USE     CONFIG  KNOWN TO\n7f   active  yes     all\n01   spare   no      a, c\n"
        );
    }
}

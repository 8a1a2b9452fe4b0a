//! The commands that `flip server add` and `flip server replace` print for the new host: a
//! `flip init --join` with the key and the other settings that are not replicated.

use std::path::Path;

use anyhow::Context as _;
use flip_core::catalog::{ListedServer, Listing};
use flip_core::config::DEFAULT_PORT;
use flip_core::status::Status;
use flip_core::wire::ring::key_id;
use flip_systems::flip::files::ConfigBundle;
use serde_json::Value;

use crate::cli::{ClientArgs, ConfigArgs, DEFAULT_CONFIG_PATH};
use crate::client::ApiClient;
use crate::commands::init::steps::InitCommand;
use crate::commands::output::print;
use crate::shared::keys::{HexKey, to_hex};
use crate::shared::outcome::Outcome;
use crate::{config, paths};

/// Enough that one of them still runs when the server has to join again.
const MAX_SEEDS: usize = 5;

/// The keys of one server alone that the new host gets as they are here.
const COPIED_KEYS: [&str; 9] = [
    "cluster_id",
    "log_level",
    "user",
    "privileges",
    "scripts_dir",
    "plugins",
    "lua_memory",
    "lua_steps",
    "unsafe_lua",
];

/// Those that have addresses of this host, or name files with secrets.
const UNCOPIED_KEYS: [&str; 2] = ["admin", "federation"];

/// Prints the commands that make a host the server `id`, which the cluster knows.
pub(super) fn print_steps(client: &ApiClient, daemon: &ClientArgs, id: &str) -> Outcome {
    let listing: Listing = client.get("/v1/catalog")?;
    let status: Status = client.get("/v1/status")?;
    let own = own_config(daemon, &status.node);
    let local_keys = own.as_ref().map(|own| own.files.local_keys()).unwrap_or_default();

    let server = listing.servers.iter().find(|server| server.id == id);
    let entry = &server.with_context(|| format!("there is no server {id}"))?.entry.value;
    let mut command = InitCommand::new(vec![format!("{id}={}", host(entry))], Path::new(DEFAULT_CONFIG_PATH));
    command.add("--join", seeds(&listing, &status, id).join(","));

    let systems: Vec<_> =
        entry["systems"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if !systems.is_empty() {
        command.add("--systems", systems.join(","));
    }

    let mut settings = Vec::new();
    settings.extend(entry.get("port").map(|port| ("port", port)));
    settings.extend(entry.get("ip").filter(|ip| ip.is_array()).map(|all| ("bind", all)));
    settings.extend(COPIED_KEYS.iter().filter_map(|key| Some((*key, local_keys.get(*key)?))));
    // A holder needs the witness if it is ever one of two. An arbiter may be in another network.
    settings.extend(local_keys.get("witness").filter(|_| !systems.is_empty()).map(|it| ("witness", it)));
    for (key, value) in settings {
        command.add("--set", format!("{key}={value}"));
    }

    let mut steps = command.steps(id, own.and_then(|own| key_in_use(&own, &status)).as_ref());
    if !systems.is_empty() {
        steps
            .push_str("\nIt also needs your services, and the scripts and programs that the config names.\n");
    }
    for key in UNCOPIED_KEYS.iter().filter(|key| local_keys.contains_key(**key)) {
        steps.push_str(&format!(
            "\nThis server's file has `{key}`. If {id} needs that too, add it to its file.\n"
        ));
    }
    print(&steps)
}

/// Reads the file of the daemon that has answered, if that runs here and this user may read it.
fn own_config(daemon: &ClientArgs, id: &str) -> Option<ConfigBundle> {
    let config = paths::daemon_config_path(&daemon.state, Some(id)).filter(|_| daemon.api.is_none())?;
    config::read_for_this_server(&ConfigArgs { config, id: Some(id.to_owned()) }, &daemon.state).ok()
}

/// Returns the key of a file, unless the cluster no longer accepts it.
fn key_in_use(own: &ConfigBundle, status: &Status) -> Option<HexKey> {
    let id = to_hex(&[key_id(&own.config.key)]);
    status.keys.iter().any(|key| key.id == id).then(|| HexKey(own.config.key.clone()))
}

/// Returns the addresses of the other servers, beginning with those that are up.
fn seeds(listing: &Listing, status: &Status, new_id: &str) -> Vec<String> {
    let is_up = |id: &str| status.members.iter().any(|member| member.id == id && member.state.is_up());
    let mut others: Vec<_> = listing.servers.iter().filter(|server| server.id != new_id).collect();
    others.sort_by_key(|server| !is_up(&server.id));
    others.into_iter().take(MAX_SEEDS).map(seed).collect()
}

fn seed(server: &ListedServer) -> String {
    let entry = &server.entry.value;
    let host = host(entry);
    match entry["port"].as_u64().filter(|port| *port != u64::from(DEFAULT_PORT)) {
        Some(port) if host.contains(':') => format!("[{host}]:{port}"),
        Some(port) => format!("{host}:{port}"),
        None => host.to_owned(),
    }
}

/// Returns the host name or the first address in the entry of a server.
fn host(entry: &Value) -> &str {
    let ip = &entry["ip"];
    ip.get(0).unwrap_or(ip).as_str().unwrap_or_default()
}

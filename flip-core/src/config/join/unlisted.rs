//! The key `join_systems`, which lets a server start from the cluster's common config file although
//! `servers` does not list it. The file is rewritten into a file for joining, in which the listed
//! servers are the seeds:
//!
//! ```text
//! {"servers": {"web1": {"ip": "10.0.0.1"}}, "join_systems": ["ip"], "cluster": …}
//!     becomes, on web3:
//! {"id": "web3", "bind": "10.0.0.3", "systems": ["ip"], "join": ["10.0.0.1:2200"]}
//! ```

use std::net::IpAddr;

use serde_json::{Value, json};

use super::{BIND, SeedAddress};
use crate::config::hosts::own_address;
use crate::config::{DEFAULT_PORT, LOCAL_KEYS, to_json};

const JOIN_SYSTEMS: &str = "join_systems";

/// Turns a file with `join_systems` into a file for joining, if it does not list the server `id`.
/// `address_towards` returns this host's address on the route to a listed server.
///
/// # Errors
/// One line for the operator, if this host has no route to any of them.
#[doc(hidden)]
pub fn join_config_of_unlisted(
    text: &str,
    id: &str,
    address_towards: impl Fn(&SeedAddress) -> Option<IpAddr>,
) -> Result<Option<String>, String> {
    // Most files need not be parsed for this.
    if !text.contains(JOIN_SYSTEMS) {
        return Ok(None);
    }
    // `Ok(None)` means that the file is used as it is. The normal loader then reports any errors.
    let Some(Value::Object(mut root)) = to_json(text) else { return Ok(None) };
    let Some(systems) = root.remove(JOIN_SYSTEMS) else { return Ok(None) };
    let Some(Value::Object(servers)) = root.remove("servers") else { return Ok(None) };
    if servers.contains_key(id) {
        return Ok(None);
    }

    let seeds: Vec<_> = servers.values().filter_map(seed_of_server).collect();
    let Some(bind) = own_address(seeds.iter().map(address_towards)) else {
        return Err(format!(
            "{id} is not in `servers`, and cannot join: it has no route to them; connect this host to their \
             network, or correct their `ip`"
        ));
    };

    // Only the keys for this one server are kept, because the cluster provides the others. `reload`
    // is dropped too, because a file for joining has nothing to merge into the cluster's config.
    root.retain(|key, _| key != "reload" && LOCAL_KEYS.contains(&key.as_str()));
    root.insert("id".into(), id.into());
    root.insert(BIND.into(), json!(bind));
    root.insert("systems".into(), systems);
    root.entry("join").or_insert_with(|| seeds.iter().map(format_seed).collect());
    Ok(Some(format!("{:#}", Value::Object(root))))
}

fn seed_of_server(server: &Value) -> Option<SeedAddress> {
    let ip = &server["ip"];
    // `ip` is one address, or an array with one address for each network.
    let host = ip.get(0).unwrap_or(ip).as_str()?.to_owned();
    let port = server["port"].as_u64().and_then(|port| port.try_into().ok());
    Some(SeedAddress { host, port: port.unwrap_or(DEFAULT_PORT) })
}

/// Formats a seed as in a config, with an IPv6 address in brackets.
fn format_seed(seed: &SeedAddress) -> String {
    let SeedAddress { host, port } = seed;
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

//! Looks up single values in the text of a config, without loading it.
//!
//! This crate does no I/O. So before it calls [`load`](super::load), the daemon asks here which key
//! file to read, and which of the listed servers this host is. These functions report no errors:
//! an invalid text gives `None` or false, and `load` explains the problem afterwards.

use std::net::IpAddr;

use jsonc_parser::ast::Value;

use super::raw::{self, JsonNode};
use super::source::ConfigSource;
use super::{bounds, resolve};

/// Returns the value of `key_file`, so that the caller can read that file before loading. `None`
/// if the key is missing or invalid.
#[must_use]
pub fn key_file_path(source: &ConfigSource) -> Option<String> {
    let root = parse_if_small_enough(source)?;
    let node = JsonNode::root(&root).child("key_file")?;
    node.value.as_string_lit().map(|path| path.value.clone().into_owned())
}

/// Returns the id of the server that the key `id` or the host name selects. `None` if there is no
/// such server.
#[doc(hidden)]
#[must_use]
pub fn selected_server_id(source: &ConfigSource, host_name: &str) -> Option<String> {
    let root = parse_if_small_enough(source)?;
    let root = JsonNode::root(&root);
    if let Some(id) = root.child("id") {
        return id.value.as_string_lit().map(|id| id.value.clone().into_owned());
    }

    let label = resolve::first_label(host_name);
    // A file for joining has no list to choose from.
    let Some(servers) = root.child("servers") else { return Some(label.to_owned()) };
    [host_name, label].into_iter().find(|id| servers.child(id).is_some()).map(str::to_owned)
}

/// Returns the first server's id if neither `id` nor the host name selects a server, so that the
/// config can be checked on any host. `None` if a server is selected, or if there are no servers.
#[must_use]
pub fn fallback_server_id(source: &ConfigSource, host_name: &str) -> Option<String> {
    let root = parse_if_small_enough(source)?;
    let root = JsonNode::root(&root);
    let Value::Object(servers) = root.child("servers")?.value else { return None };
    let first = servers.properties.first()?.name.as_str();

    let is_selected = root.child("id").is_some() || selected_server_id(source, host_name).is_some();
    if is_selected { None } else { Some(first.to_owned()) }
}

/// Identifies this server by its address, for a host whose name matches no server (at boot, the
/// name may be set later than the address). Returns the id of the only server for whose address
/// `is_here` is true; loopback addresses are ignored. `None` if `id` or the host name already
/// selects a server.
#[must_use]
pub fn find_local_server(
    source: &ConfigSource,
    host_name: &str,
    is_here: impl Fn(IpAddr) -> bool,
) -> Option<String> {
    // There is no fallback if `id` or the host name selects a server, and then nothing is searched.
    fallback_server_id(source, host_name)?;
    let root = raw::try_parse(source.text)?;
    let servers = JsonNode::root(&root).child("servers")?;
    let Value::Object(listed) = servers.value else { return None };

    let ids = listed.properties.iter().map(|server| server.name.as_str());
    let mut local_ids = ids.filter(|id| {
        let Some(ip) = servers.descendant(&[id, "ip"]) else { return false };
        literal_addresses(ip.value).any(|ip| !ip.is_loopback() && is_here(ip))
    });

    let first = local_ids.next()?;
    let is_ambiguous = local_ids.next().is_some();
    if is_ambiguous { None } else { Some(first.to_owned()) }
}

/// Returns the IP addresses in the value of a server's `ip`, which may be an array.
fn literal_addresses(value: &Value) -> impl Iterator<Item = IpAddr> {
    let elements = value.as_array().map_or(std::slice::from_ref(value), |array| &array.elements);
    elements.iter().filter_map(|element| element.as_string_lit()?.value.parse().ok())
}

/// Returns whether the file has a value at this key path, for callers that want to point at it with
/// [`ConfigProblem::at`](super::ConfigProblem::at).
#[must_use]
pub fn has_key(source: &ConfigSource, path: &[&str]) -> bool {
    let Some(root) = raw::try_parse(source.text) else { return false };
    JsonNode::root(&root).descendant(path).is_some()
}

/// Parses a file, unless it is too large or is not valid JSON.
fn parse_if_small_enough<'t>(source: &ConfigSource<'t>) -> Option<Value<'t>> {
    if source.text.len() > bounds::FILE_BYTES { None } else { raw::try_parse(source.text) }
}

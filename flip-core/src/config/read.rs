//! The entry of the config loader: `load` turns the text of a config file into a [`Config`], or
//! into a list of all errors. It parses the JSON (`raw`), reads the single values (`parsed`), and
//! resolves the references between them (`resolve`).
//!
//! This crate does no I/O. So the caller first asks which other files the config needs
//! (`key_file_path`, `script_names`), reads them, and passes them in `ConfigOverrides`. Such
//! preliminary functions report no errors, because `load` does that afterwards.

use std::net::IpAddr;

use jsonc_parser::ast::Value;

use super::problem::{ConfigProblem, Problems};
use super::raw::{self, JsonNode};
use super::resolve::{self, ClusterKeyOrigin};
use super::scripts::NamedScript;
use super::source::{ConfigSource, SourceLocation, Span};
use super::{ClusterKey, Config, SeedAddress, bounds, key, parsed, syntax};

/// Everything that the config depends on beside its own text. The caller reads the files and asks
/// the host.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConfigOverrides<'a> {
    /// The id from the command line. It has precedence over the key `id`.
    pub id: Option<&'a str>,
    /// The name of this host. If there is no id, this name or its first label must be the id of a
    /// server.
    pub host_name: Option<&'a str>,
    /// The content of the file that [`key_file_path`] names. White space around the key is ignored.
    pub key_file: Option<&'a [u8]>,
    /// The scripts found under the names from [`super::script_names`].
    pub scripts: &'a [NamedScript<'a>],
}

/// A valid config.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    /// The config.
    pub config: Config,
    /// Warnings, in the order of the file.
    pub warnings: Vec<ConfigProblem>,
    /// The addresses under the key `join`, at which this server looks for its cluster.
    pub members: Vec<SeedAddress>,
}

/// Returns the value of `key_file`, so that the caller can read that file before [`load`]. `None`
/// if the key is missing or invalid; [`load`] then reports that.
#[must_use]
pub fn key_file_path(source: &ConfigSource) -> Option<String> {
    let root = parse_file(source)?;
    let node = JsonNode::root(&root).child("key_file")?;
    node.value.as_string_lit().map(|path| path.value.clone().into_owned())
}

/// Returns the first server's id if neither `id` nor the host name selects a server, so that the
/// config can be checked on any host. `None` if a server is selected, or if there are no servers.
#[must_use]
pub fn fallback_server_id(source: &ConfigSource, host_name: &str) -> Option<String> {
    let root = parse_file(source)?;
    let root = JsonNode::root(&root);
    let Value::Object(servers) = root.child("servers")?.value else { return None };
    let first = servers.properties.first()?.name.as_str();

    let mut ids = servers.properties.iter().map(|server| server.name.as_str());
    let is_selected =
        root.child("id").is_some() || ids.any(|id| id == host_name || id == resolve::first_label(host_name));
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

/// Parses a file, unless it is too large or is not valid JSON.
fn parse_file<'t>(source: &ConfigSource<'t>) -> Option<Value<'t>> {
    if source.text.len() > bounds::FILE_BYTES { None } else { raw::try_parse(source.text) }
}

/// Returns whether the file has a value at this key path, for callers that want to point at it with
/// [`ConfigProblem::at`].
#[must_use]
pub fn has_key(source: &ConfigSource, path: &[&str]) -> bool {
    let Some(root) = raw::try_parse(source.text) else { return false };
    JsonNode::root(&root).descendant(path).is_some()
}

/// Reads a config.
///
/// # Errors
/// All problems of the file, in its order: at least one error, and the warnings. For a file that is
/// not JSON, the first syntax error.
pub fn load(source: &ConfigSource, overrides: &ConfigOverrides) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    load_with(source, overrides, ClusterKeyOrigin::Derive(key::derive))
}

/// Like `load`, for a caller that has the cluster's key already; a key in the text is ignored. The
/// text may be longer than a file, because it can be composed from the catalog, the config that a
/// running cluster stores with all its edits.
///
/// # Errors
/// As [`load`].
pub(crate) fn load_with_key(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
    key: &ClusterKey,
) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    load_with(source, overrides, ClusterKeyOrigin::Known(key))
}

/// Parses a text as JSON. If a key is there twice, the first one counts.
pub fn to_json(text: &str) -> Option<serde_json::Value> {
    let source = ConfigSource { file: "", text: raw::without_bom(text) };
    let root = raw::parse(source.text).ok()??;
    JsonNode::root(&root).json(&mut Problems::new(&source))
}

/// Returns the name of an entry of `data`, given as JSON; none if the entry is invalid.
pub(crate) fn item_name(text: &str, is_ip: bool) -> Option<String> {
    let source = ConfigSource { file: "", text };
    let root = raw::parse(text).ok()??;
    parsed::item_name(&JsonNode::root(&root), is_ip, &mut Problems::new(&source))
}

pub(super) fn load_with(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
    key_origin: ClusterKeyOrigin<'_>,
) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let max_bytes = match key_origin {
        ClusterKeyOrigin::Derive(_) => bounds::FILE_BYTES,
        ClusterKeyOrigin::Known(_) => bounds::CATALOG_BYTES,
    };

    let ((config, members), warnings) = read_source(source, max_bytes, "servers", |root, problems| {
        let parsed = parsed::read(root, overrides.scripts, problems)?;
        let config = resolve::resolve(root, &parsed, overrides, key_origin, problems)?;
        Some((config, parsed.local.seeds))
    })?;
    Ok(LoadedConfig { config, warnings, members })
}

/// Parses a text as JSON, and turns its root value into a result with `read`. Returns the result
/// with the warnings, or all problems if one of them is an error. `required_key` only selects the
/// message for an empty file.
pub(super) fn read_source<T>(
    source: &ConfigSource,
    max_bytes: usize,
    required_key: &str,
    read: impl FnOnce(&JsonNode, &mut Problems) -> Option<T>,
) -> Result<(T, Vec<ConfigProblem>), Vec<ConfigProblem>> {
    let mut problems = Problems::new(source);
    let result = read_root(max_bytes, required_key, &mut problems, read);

    let (problems, failed) = problems.finish();
    match result {
        Some(value) if !failed => Ok((value, problems)),
        Some(_) | None => Err(problems),
    }
}

fn read_root<T>(
    max_bytes: usize,
    required_key: &str,
    problems: &mut Problems,
    read: impl FnOnce(&JsonNode, &mut Problems) -> Option<T>,
) -> Option<T> {
    let text = problems.text.text();
    let start = SourceLocation { span: Span::new(0, 1), path: String::new() };
    if text.len() > max_bytes {
        let message = format!("the file has {} bytes, expected at most {max_bytes}", text.len());
        problems.error(&start, message, "check that this is a flip config file");
        return None;
    }

    let root = match raw::parse(text) {
        Ok(Some(root)) => root,
        Ok(None) => {
            let message = format!("the file is empty, expected an object with the key `{required_key}`");
            let help = match required_key {
                "servers" => "minimal config: {\"servers\": {\"web1\": {\"ip\": \"10.0.0.1\"}}}",
                _ => "minimal config: {\"id\": \"web1\", \"bind\": \"10.0.0.1\"}",
            };
            problems.error(&start, message, help);
            return None;
        }
        Err(error) => {
            problems.text.redact_likely_secrets();
            syntax::report(&error, problems);
            return None;
        }
    };
    read(&JsonNode::root(&root), problems)
}

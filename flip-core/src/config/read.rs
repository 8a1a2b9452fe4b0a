//! The entry of the config loader: `load` turns the text of a config file into a [`Config`], or
//! into a list of all errors. It parses the JSON (`raw`), reads the single values (`parsed`), and
//! resolves the references between them (`resolve`).
//!
//! This crate does no I/O. So the caller first asks which other files the config needs
//! (`key_file_path`, `script_names`), reads them, and passes them in `ConfigOverrides`.

use super::key_path::KeyPath;
use super::problem::{ConfigProblem, Problems};
use super::raw::{self, JsonNode};
use super::resolve::{self, ClusterKeyOrigin};
use super::scripts::NamedScript;
use super::source::{ConfigSource, SourceLocation, Span};
use super::{BIND, ClusterKey, Config, SeedAddress, bounds, key, parsed, syntax};

/// Everything that the config depends on beside its own text. The caller reads the files and asks
/// the host.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConfigOverrides<'a> {
    /// The id from the command line. It has precedence over the key `id`.
    pub id: Option<&'a str>,
    /// The name of this host. If there is no id, this name or its first label must be the id of a
    /// server.
    pub host_name: Option<&'a str>,
    /// The content of the file that [`super::key_file_path`] names. White space around the key is
    /// ignored.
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

/// Reads a config.
///
/// # Errors
/// All problems of the file, in its order: at least one error, and the warnings. For a file that is
/// not JSON, the first syntax error.
pub fn load(source: &ConfigSource, overrides: &ConfigOverrides) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    load_with(source, overrides, ClusterKeyOrigin::Derive(key::derive))
}

/// Like `load`, for a caller that has the cluster's key already; a key in the text is ignored. The
/// text may be longer than a file, because it can be composed from the catalog.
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

pub(super) fn load_with(
    source: &ConfigSource,
    overrides: &ConfigOverrides,
    key_origin: ClusterKeyOrigin<'_>,
) -> Result<LoadedConfig, Vec<ConfigProblem>> {
    let kind = match key_origin {
        ClusterKeyOrigin::Derive(_) => FileKind::Config,
        ClusterKeyOrigin::Known(_) => FileKind::Catalog,
    };

    let ((config, members), warnings) = read_file(source, kind, |root, problems| {
        let parsed = parsed::read(root, overrides.scripts, problems)?;
        let config = resolve::resolve(root, &parsed, overrides, key_origin, problems)?;
        Some((config, parsed.local.seeds))
    })?;
    Ok(LoadedConfig { config, warnings, members })
}

/// The kinds of texts that are loaded. They differ in their size limit and their required key.
#[derive(Clone, Copy)]
pub(super) enum FileKind {
    /// A file that lists all servers.
    Config,
    /// The same form, but possibly composed from the catalog.
    Catalog,
    /// The file of a server that joins a running cluster.
    Join,
}

/// Parses a text as JSON, and turns its root value into a result with `read`. Returns the result
/// with the warnings, or all problems if one of them is an error.
pub(super) fn read_file<T>(
    source: &ConfigSource,
    kind: FileKind,
    read: impl FnOnce(&JsonNode, &mut Problems) -> Option<T>,
) -> Result<(T, Vec<ConfigProblem>), Vec<ConfigProblem>> {
    let mut problems = Problems::new(source);
    let result = read_root(kind, &mut problems, read);

    match result {
        Some(value) if !problems.has_errors() => Ok((value, problems.into_sorted())),
        Some(_) | None => Err(problems.into_sorted()),
    }
}

fn read_root<T>(
    kind: FileKind,
    problems: &mut Problems,
    read: impl FnOnce(&JsonNode, &mut Problems) -> Option<T>,
) -> Option<T> {
    let text = problems.text.text();
    let start = SourceLocation::new(Span::new(0, 1), KeyPath::default());
    let max_bytes = match kind {
        FileKind::Config | FileKind::Join => bounds::FILE_BYTES,
        FileKind::Catalog => bounds::CATALOG_BYTES,
    };
    if text.len() > max_bytes {
        // The message quotes the beginning of the text, which is not parsed.
        problems.text.hide_all();
        let message = format!("the file has {} bytes, expected at most {max_bytes}", text.len());
        problems.error(&start, message, "check that this is a flip config file");
        return None;
    }

    let root = match raw::parse(text) {
        Ok(Some(root)) => root,
        Ok(None) => {
            report_empty_file(kind, &start, problems);
            return None;
        }
        Err(error) => {
            problems.text.mark_secrets(None);
            syntax::report(&error, problems);
            return None;
        }
    };

    problems.text.mark_secrets(Some(&root));
    read(&JsonNode::root(&root), problems)
}

fn report_empty_file(kind: FileKind, at: &SourceLocation, problems: &mut Problems) {
    let (required_key, example) = match kind {
        FileKind::Config | FileKind::Catalog => ("servers", r#"{"servers": {"web1": {"ip": "10.0.0.1"}}}"#),
        FileKind::Join => (BIND, r#"{"id": "web1", "bind": "10.0.0.1"}"#),
    };
    let message = format!("the file is empty, expected an object with the key `{required_key}`");
    problems.error(at, message, format!("minimal config: {example}"));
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

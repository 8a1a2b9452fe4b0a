//! The files to import: their text, and the tool that each belongs to.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use flip_runtime::text_file;

use crate::cli::ImportSource;

/// A larger file is no configuration.
const MAX_FILE_BYTES: usize = 4 << 20;

/// A file and its text.
#[derive(Clone, Debug)]
pub struct SourceFile {
    pub path: PathBuf,
    pub text: String,
}

impl SourceFile {
    /// Reads a file.
    ///
    /// # Errors
    ///
    /// The file cannot be read, is no text, or is too large.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = text_file::open(path, MAX_FILE_BYTES)
            .with_context(|| format!("cannot read {}", path.display()))?;
        Ok(Self { path: path.to_owned(), text: text.replace("\r\n", "\n").replace('\r', "\n") })
    }

    /// Guesses the name of the file's server from the path: the file's name or, if that is generic,
    /// the nearest folder with a name that is not. So `web1.conf` and
    /// `web1/etc/keepalived/keepalived.conf` both give `web1`.
    pub fn guess_server_id(&self) -> String {
        let parts = self.path.ancestors().take(4).filter_map(|part| part.file_name()?.to_str());
        let name = parts.map(without_generic_parts).find(|name| !name.is_empty());
        sanitize_id(&name.unwrap_or_default())
    }
}

/// Returns what is particular to one server in the name of a file or folder.
fn without_generic_parts(name: &str) -> String {
    let parts: Vec<_> = name
        .split('.')
        .filter(|part| !GENERIC_PATH_PARTS.iter().any(|word| part.eq_ignore_ascii_case(word)))
        .collect();
    let name = parts.join(".");
    let name = name.trim_start_matches("keepalived").trim_end_matches("keepalived");
    name.trim_matches(['-', '_']).to_owned()
}

/// Names that files and folders have on every server.
const GENERIC_PATH_PARTS: [&str; 12] = [
    "keepalived",
    "vippy",
    "yaim",
    "wackamole",
    "link",
    "etc",
    "conf",
    "config",
    "cfg",
    "yml",
    "yaml",
    "env",
];

/// Turns a text into a valid server id. Each character that an id may not have becomes `-`.
pub fn sanitize_id(text: &str) -> String {
    let id: String = text
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || ".-_".contains(c) { c } else { '-' })
        .take(64)
        .collect();
    let id = id.trim_matches(['-', '.']).to_owned();
    if id.is_empty() { "server1".to_owned() } else { id }
}

/// Returns the tool that all files belong to.
pub fn detect_common_tool(files: &[SourceFile]) -> anyhow::Result<ImportSource> {
    let mut found: Option<(ImportSource, &SourceFile)> = None;
    for file in files {
        let name = file.path.display();
        let Some(tool) = detect_tool(file) else {
            bail!(
                "{name}: not recognized as a config of keepalived, vippy, yaim, wackamole or LINK; specify \
                 the tool with --from"
            );
        };

        let (first, other) = *found.get_or_insert((tool, file));
        if first != tool {
            let other = other.path.display();
            bail!("{other} is a {first} config, but {name} is a {tool} config: import them separately");
        }
    }
    found.map(|(tool, _)| tool).context("expected at least one file")
}

/// Returns the tool whose keywords start the lines of a file.
pub fn detect_tool(file: &SourceFile) -> Option<ImportSource> {
    const KEEPALIVED_PREFIXES: [&str; 8] =
        ["vrrp_", "virtual_server", "global_defs", "static_", "include", "garp_group", "@", "$"];
    const WACKAMOLE_WORDS: [&str; 5] = ["VirtualInterfaces", "VifS", "Vips", "Spread", "SpreadRetryInterval"];
    const YAIM_WORDS: [&str; 6] =
        ["dcs-endpoints", "dcs-type", "checker-type", "endpoints", "pgbouncer_address", "dcs-namespace"];
    const LINK_WORDS: [&str; 4] = ["INTERFACE", "ETCD_HOSTS", "KEEPALIVE_INTERVAL", "export"];

    let text = &file.text;
    // The first match wins, and the order matters, because the formats share words. wackamole's
    // `Vips` also matches vippy's key `vips:`, hence the exception. LINK comes last, because its
    // `INTERFACE` matches in any case, and keepalived and yaim have an `interface` too.
    if content_lines(text).any(|line| KEEPALIVED_PREFIXES.iter().any(|prefix| line.starts_with(prefix))) {
        Some(ImportSource::Keepalived)
    } else if has_first_word(text, &WACKAMOLE_WORDS) && !has_object_key(text, &["vips"]) {
        Some(ImportSource::Wackamole)
    } else if has_object_key(text, &["vips", "chat", "nodes"]) {
        Some(ImportSource::Vippy)
    } else if has_first_word(text, &YAIM_WORDS) || has_older_yaim_key(text) {
        Some(ImportSource::Yaim)
    } else if has_first_word(text, &LINK_WORDS) {
        Some(ImportSource::Link)
    } else {
        None
    }
}

/// Returns the trimmed lines that are neither empty nor comments.
fn content_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', '!']))
}

/// Returns whether a line begins with one of these words, in any case.
fn has_first_word(text: &str, words: &[&str]) -> bool {
    content_lines(text).any(|line| {
        let word = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '-').next();
        word.is_some_and(|word| words.iter().any(|known| word.eq_ignore_ascii_case(known)))
    })
}

/// Returns whether an object has one of these keys. Several keys may stand in one line.
fn has_object_key(text: &str, keys: &[&str]) -> bool {
    const PADDING: [char; 3] = [' ', '\'', '"'];
    content_lines(text).flat_map(|line| line.split([',', '{', '('])).any(|entry| {
        let entry = entry.trim_start_matches(PADDING);
        let mut rests = keys.iter().filter_map(|key| entry.strip_prefix(key));
        rests.any(|rest| rest.trim_start_matches(PADDING).starts_with(':'))
    })
}

/// Returns whether a text has a key of an older yaim. Other formats have these words too, so they
/// count only as keys at the top level of YAML.
fn has_older_yaim_key(text: &str) -> bool {
    const KEYS: [&str; 4] = ["service", "etcd_endpoints", "etcd_user", "pgbouncer_port"];
    text.lines().filter_map(|line| line.split_once(':')).any(|(key, _)| KEYS.contains(&key.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_after_its_file_or_folder() {
        for (path, name) in [
            ("web1.conf", "web1"),
            ("web1.example.org.conf", "web1.example.org"),
            ("keepalived.conf.web1", "web1"),
            ("keepalived-web1.conf", "web1"),
            ("web1/etc/keepalived/keepalived.conf", "web1"),
            ("/etc/keepalived/keepalived.conf", "server1"),
            ("web 1.conf", "web-1"),
        ] {
            assert_eq!(
                SourceFile { path: path.into(), text: String::new() }.guess_server_id(),
                name,
                "{path}"
            );
        }
    }
}

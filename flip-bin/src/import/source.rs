//! The files to import: their text, and the tool that each belongs to.

use std::io::Read;
use std::path::{Path, PathBuf};

use crate::cli::ImportSource;
use anyhow::{Context, bail};

/// A larger file is no configuration.
const MAX_FILE_BYTES: u64 = 4 << 20;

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
        let name = path.display();
        let mut bytes = Vec::new();
        let cannot_read = || format!("cannot read {name}");
        let file = std::fs::File::open(path).with_context(cannot_read)?;
        file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).with_context(cannot_read)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            bail!("{name} is larger than {} MiB: expected a configuration file", MAX_FILE_BYTES >> 20);
        }
        let text = decode(&bytes).with_context(cannot_read)?;
        Ok(Self { path: path.to_owned(), text })
    }

    /// Returns the name of its server, as far as the path tells: that of the file, or of the first
    /// folder above it that is not named after the tool.
    pub fn guess_server_id(&self) -> String {
        let common = |part: &str| GENERIC_PATH_PARTS.iter().any(|word| part.eq_ignore_ascii_case(word));
        let parts = self.path.ancestors().take(4).filter_map(|part| part.file_name()?.to_str());
        let mut named = parts.map(|name| {
            let name = name.split('.').filter(|part| !common(part)).collect::<Vec<_>>().join(".");
            let name = name.trim_start_matches("keepalived").trim_end_matches("keepalived");
            name.trim_matches(['-', '_']).to_owned()
        });
        sanitize_id(&named.find(|name| !name.is_empty()).unwrap_or_default())
    }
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

/// Returns a text as the id of a server: other characters than those of an id become `-`.
pub fn sanitize_id(text: &str) -> String {
    let fits = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    let id: String = text.chars().map(|c| if fits(c) { c } else { '-' }).take(64).collect();
    let id = id.trim_matches(['-', '.']).to_owned();
    if id.is_empty() { "server1".to_owned() } else { id }
}

/// Returns the text of a file in UTF-8, else in Latin-1, with plain line ends.
fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    if bytes.starts_with(b"\xff\xfe") || bytes.starts_with(b"\xfe\xff") {
        bail!("the file is UTF-16; expected UTF-8 or Latin-1");
    }
    if bytes.contains(&0) {
        bail!("not a text file");
    }
    let bytes = bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes);
    let text = match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().map(|&byte| char::from(byte)).collect(),
    };
    Ok(text.replace("\r\n", "\n").replace('\r', "\n"))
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
    let comments = |c: char| c == '#' || c == '!';
    let lines =
        || file.text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(comments));
    let begins = |words: &[&str]| {
        lines().any(|line| {
            let word = line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '-').next();
            word.is_some_and(|word| words.iter().any(|known| word.eq_ignore_ascii_case(known)))
        })
    };
    let of_keepalived = |line: &str| {
        let words = ["vrrp_", "virtual_server", "global_defs", "static_", "include", "garp_group", "@", "$"];
        words.iter().any(|word| line.starts_with(word))
    };
    // Keys of an object, which may stand in one line.
    let padding = [' ', '\'', '"'];
    let has_key = |words: &[&str]| {
        let keys = lines().flat_map(|line| line.split([',', '{', '(']));
        let keys = keys.map(|key| key.trim_start_matches(padding));
        let mut rests = keys.flat_map(|key| words.iter().filter_map(move |word| key.strip_prefix(word)));
        rests.any(|rest| rest.trim_start_matches(padding).starts_with(':'))
    };
    let yaim_keys =
        ["dcs-endpoints", "dcs-type", "checker-type", "endpoints", "pgbouncer_address", "dcs-namespace"];
    // Other formats have these words too, so they count only as keys at the top level of YAML.
    let has_older_yaim_key = file.text.lines().filter_map(|line| line.split_once(':')).any(|(key, _)| {
        ["service", "etcd_endpoints", "etcd_user", "pgbouncer_port"].contains(&key.trim_end())
    });
    if lines().any(of_keepalived) {
        Some(ImportSource::Keepalived)
    } else if begins(&["VirtualInterfaces", "VifS", "Vips", "Spread", "SpreadRetryInterval"])
        && !has_key(&["vips"])
    {
        Some(ImportSource::Wackamole)
    } else if has_key(&["vips", "chat", "nodes"]) {
        Some(ImportSource::Vippy)
    } else if begins(&yaim_keys) || has_older_yaim_key {
        Some(ImportSource::Yaim)
    } else if begins(&["INTERFACE", "ETCD_HOSTS", "KEEPALIVE_INTERVAL", "export"]) {
        Some(ImportSource::Link)
    } else {
        None
    }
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

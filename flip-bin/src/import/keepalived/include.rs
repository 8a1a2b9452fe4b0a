//! Finds and reads the files that match the pattern of an `include` line.
//!
//! The import often runs on a copy of /etc/keepalived. A pattern under that directory is then tried
//! next to the copy first.

use std::path::Path;

use anyhow::{Context, anyhow, bail};
use glob::{MatchOptions, Pattern};

use crate::import::source::SourceFile;

/// A pattern that matches more files is assumed to be a mistake.
const MAX_INCLUDED_FILES: usize = 1000;

/// The folder of keepalived.conf. A copy of that file mostly has the included ones beside it.
const KEEPALIVED_DIR: &str = "/etc/keepalived/";

/// Reads the files that a pattern names, in the order of their names. `folder` is that of the file
/// with the `include` line.
pub fn find(folder: &Path, pattern: &str) -> anyhow::Result<Vec<SourceFile>> {
    // True if the file is in /etc/keepalived itself, and not a copy from another host.
    let is_original = std::path::absolute(folder).is_ok_and(|folder| folder.starts_with(KEEPALIVED_DIR));
    let patterns = expand_braces(pattern);
    let mut files = Vec::new();
    for pattern in &patterns {
        let mut found = Vec::new();
        if !is_original && let Some(relative) = pattern.strip_prefix(KEEPALIVED_DIR) {
            found = read_glob(folder, relative)?;
        }
        if found.is_empty() {
            found = read_glob(folder, pattern)?;
        }
        files.append(&mut found);
    }

    // On the original host, an empty folder is no error: keepalived found no files there either.
    let may_be_empty =
        || is_original && patterns.iter().any(|pattern| pattern_folder_exists(folder, pattern));
    if files.is_empty() && !may_be_empty() {
        bail!("`include {pattern}` matches no files: copy the included files next to this file");
    }
    Ok(files)
}

/// Returns whether the folder in which a pattern looks is there.
fn pattern_folder_exists(folder: &Path, pattern: &str) -> bool {
    let parts = pattern.rsplit_once('/').map_or("", |(parts, _)| parts);
    folder.join(if pattern.starts_with('/') { format!("{parts}/") } else { parts.to_owned() }).is_dir()
}

/// Returns the patterns that one with `{a,b}` stands for.
fn expand_braces(pattern: &str) -> Vec<String> {
    let parts = pattern.split_once('{').and_then(|(before, rest)| Some((before, rest.split_once('}')?)));
    let Some((before, (list, after))) = parts else { return vec![pattern.to_owned()] };
    list.split(',').flat_map(|one| expand_braces(&format!("{before}{one}{after}"))).collect()
}

/// Reads the files that match a pattern with `*`, `?` or `[...]`, or a path.
fn read_glob(folder: &Path, pattern: &str) -> anyhow::Result<Vec<SourceFile>> {
    // Only the pattern has wildcards. The name of the folder may look like one.
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let whole = Path::new(&Pattern::escape(&folder.to_string_lossy())).join(pattern);
    let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::new() };
    let paths = glob::glob_with(&whole.to_string_lossy(), options);
    let paths = paths.map_err(|error| anyhow!("`include {pattern}` was skipped: {}", error.msg))?;

    let found: Vec<_> = paths.flatten().take(MAX_INCLUDED_FILES + 1).collect();
    if found.len() > MAX_INCLUDED_FILES {
        bail!("`include {pattern}` matches more than {MAX_INCLUDED_FILES} files");
    }

    let files = found.iter().filter(|path| path.is_file()).map(|path| SourceFile::read(path));
    files.collect::<anyhow::Result<_>>().with_context(|| format!("`include {pattern}` was skipped"))
}

#[cfg(test)]
mod tests {
    use super::{expand_braces, find};

    #[test]
    fn braces_stand_for_several_patterns() {
        assert_eq!(expand_braces("a/*.conf"), ["a/*.conf"]);
        assert_eq!(expand_braces("{a,b}/{x,y}.conf"), ["a/x.conf", "a/y.conf", "b/x.conf", "b/y.conf"]);
        assert_eq!(expand_braces("a{b"), ["a{b"]);
    }

    #[test]
    fn patterns_match_as_in_a_shell() {
        let dir = tempfile::Builder::new().prefix("copy[1]").tempdir().unwrap();
        for name in ["b7.conf", "a.conf", "a.conf~", ".hidden.conf"] {
            std::fs::write(dir.path().join(name), name).unwrap();
        }

        let found = |pattern| {
            find(dir.path(), pattern).unwrap().into_iter().map(|file| file.text).collect::<Vec<_>>()
        };
        assert_eq!(found("*.conf"), ["a.conf", "b7.conf"]);
        assert_eq!(found("/etc/keepalived/[!a][0-9]*"), ["b7.conf"]);
        assert!(find(dir.path(), "[a").is_err());
    }
}

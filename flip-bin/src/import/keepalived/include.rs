//! Finds and reads the files that match the pattern of an `include` line.
//!
//! The import often runs on a copy of /etc/keepalived. A pattern under that directory is then tried
//! next to the copy first.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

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
    let mut found = vec![if pattern.starts_with('/') { PathBuf::from("/") } else { folder.to_owned() }];
    for part in pattern.split('/').filter(|part| !part.is_empty()) {
        if !part.contains(['*', '?', '[']) {
            for path in &mut found {
                path.push(part);
            }
            continue;
        }

        found = found.iter().flat_map(|folder| matching_entries(folder, part)).collect();
        found.sort();
        if found.len() > MAX_INCLUDED_FILES {
            bail!("`include {pattern}` matches more than {MAX_INCLUDED_FILES} files");
        }
    }

    let files = found.iter().filter(|path| path.is_file()).map(|path| SourceFile::read(path));
    files.collect::<anyhow::Result<_>>().with_context(|| format!("`include {pattern}` was skipped"))
}

/// Returns the entries of a folder that match a pattern of one part of a path.
fn matching_entries(folder: &Path, pattern: &str) -> Vec<PathBuf> {
    let folder = if folder.as_os_str().is_empty() { Path::new(".") } else { folder };
    let Ok(entries) = std::fs::read_dir(folder) else { return Vec::new() };

    let mut matching = Vec::new();
    for entry in entries.flatten() {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let is_hidden = name.starts_with('.') && !pattern.starts_with('.');
        if !is_hidden && glob_matches(pattern.as_bytes(), name.as_bytes()) {
            matching.push(entry.path());
        }
    }
    matching
}

/// Returns whether a name matches a pattern of one part of a path.
fn glob_matches(pattern: &[u8], name: &[u8]) -> bool {
    match pattern {
        [] => name.is_empty(),
        [b'*', rest @ ..] => (0..=name.len()).any(|skipped| glob_matches(rest, &name[skipped..])),
        [b'?', rest @ ..] => !name.is_empty() && glob_matches(rest, &name[1..]),
        [b'[', rest @ ..] => {
            let (Some(end), Some(&first)) = (rest.iter().position(|&b| b == b']'), name.first()) else {
                return false;
            };
            let (set, negated) = match &rest[..end] {
                [b'!' | b'^', set @ ..] => (set, true),
                set => (set, false),
            };
            let listed = set.contains(&first)
                || set.windows(3).any(|range| range[1] == b'-' && (range[0]..=range[2]).contains(&first));
            listed != negated && glob_matches(&rest[end + 1..], &name[1..])
        }
        [byte, rest @ ..] => name.first() == Some(byte) && glob_matches(rest, &name[1..]),
    }
}

#[cfg(test)]
mod tests {
    use super::{expand_braces, glob_matches};

    #[test]
    fn braces_stand_for_several_patterns() {
        assert_eq!(expand_braces("a/*.conf"), ["a/*.conf"]);
        assert_eq!(expand_braces("{a,b}/{x,y}.conf"), ["a/x.conf", "a/y.conf", "b/x.conf", "b/y.conf"]);
        assert_eq!(expand_braces("a{b"), ["a{b"]);
    }

    #[test]
    fn patterns_match_as_in_a_shell() {
        for (pattern, name, expected) in [
            ("*.conf", "a.conf", true),
            ("*.conf", "a.conf~", false),
            ("?[0-9]*", "a7.conf", true),
            ("[!a]*", "a7", false),
            ("a*b*c", "a--b-c", true),
            ("[a", "a", false),
        ] {
            assert_eq!(glob_matches(pattern.as_bytes(), name.as_bytes()), expected, "{pattern} {name}");
        }
    }
}

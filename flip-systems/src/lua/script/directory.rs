//! Finds scripts by their names in one directory, and never reads a file outside of it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{DirEntry, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use flip_core::internal::without_arguments;
use flip_runtime::text_file;

use super::Script;
use crate::lua::library::Source;
use crate::lua::limits::{self, MAX_SCRIPT_BYTES};
use crate::process::trust;

/// Returns whether a name is allowed for scripts: letters, digits, `.`, `_` and `-`, not hidden.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns the names of all scripts in `dir`, ascending. If there are more than
/// [`limits::MAX_SCRIPTS`], the first ones are returned.
#[must_use]
pub fn list(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir_or_cwd(dir)) else { return Vec::new() };

    let mut names: Vec<_> = entries.flatten().filter_map(|entry| script_name(&entry)).collect();
    names.sort_unstable();
    names.truncate(limits::MAX_SCRIPTS);
    names
}

fn script_name(entry: &DirEntry) -> Option<String> {
    let file_name = entry.file_name().into_string().ok()?;
    let name = file_name.strip_suffix(".lua")?;
    is_valid_name(name).then(|| name.to_owned())
}

/// Finds `<dir>/<name>.lua` and compiles it. Returns `None` if there is no such file.
///
/// # Errors
/// One line for the operator if the file exists and cannot be used.
pub fn find(dir: &Path, name: &str) -> Result<Option<Script>, String> {
    if !is_valid_name(name) {
        return Err(format!(
            "\"{}\" is not a valid script name; expected letters, digits, `.`, `_` and `-`: scripts are \
             loaded only from {}",
            without_arguments(name).escape_default(),
            dir.display()
        ));
    }

    let Some(source) = read_source(dir, name)? else { return Ok(None) };
    let files = RefCell::new(BTreeMap::from([(name.to_owned(), source.clone())]));
    let script = Script::compile_with(name, source, &|module| {
        let source = read_module(dir, module)?;
        files.borrow_mut().extend(source.clone().map(|source| (module.to_owned(), source)));
        Ok(source)
    })?;
    Ok(Some(Script { files: files.into_inner(), ..script }))
}

/// A module whose name is not valid counts as missing.
fn read_module(dir: &Path, name: &str) -> Result<Option<Source>, String> {
    if is_valid_name(name) { read_source(dir, name) } else { Ok(None) }
}

fn read_source(dir: &Path, name: &str) -> Result<Option<Source>, String> {
    let path = dir.join(format!("{name}.lua"));
    let file = path.display().to_string();
    let text = match read_beneath(dir, name) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(Errno::XDEV.raw_os_error()) => {
            let dir = dir.display();
            return Err(format!(
                "{file} is a symlink that points outside {dir}; replace it with the script itself"
            ));
        }
        Err(error) => return Err(format!("cannot read {file}: {error}")),
    };

    // A privileged process refuses a script that other users may change.
    if let Some(why) = trust::refusal(&path) {
        return Err(why);
    }
    Ok(Some(Source { file, text }))
}

/// Reads a file that really is in `dir`: the kernel itself refuses links that point out of it.
fn read_beneath(dir: &Path, name: &str) -> io::Result<String> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(CWD, dir_or_cwd(dir), flags | OFlags::DIRECTORY, Mode::empty())?;

    // It is opened without blocking, so that a FIFO of this name cannot hold up the caller.
    let flags = flags | OFlags::NONBLOCK;
    let file_name = format!("{name}.lua");
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let file = match rustix::fs::openat2(&dir, &file_name, flags, Mode::empty(), resolve) {
        // systemd denies this call to services with RestrictSUIDSGID=yes. Sandboxes and old kernels
        // lack it too.
        Err(Errno::NOSYS | Errno::PERM) => open_beneath(&dir, &file_name, flags)?,
        opened => opened?,
    };
    let file = File::from(file);
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    text_file::read(file, MAX_SCRIPT_BYTES)
}

/// Opens a file of a directory without openat2. A link is accepted if its target is beneath the
/// directory.
fn open_beneath(dir: &OwnedFd, name: &str, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let file = rustix::fs::openat(dir, name, flags, Mode::empty())?;

    // Without /proc, the place of the file cannot be checked.
    let file_path = real_path(&file).map_err(|_| Errno::NOSYS)?;
    let dir_path = real_path(dir).map_err(|_| Errno::NOSYS)?;
    if file_path.starts_with(&dir_path) { Ok(file) } else { Err(Errno::XDEV) }
}

fn real_path(file: &OwnedFd) -> io::Result<PathBuf> {
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

pub(super) fn dir_or_cwd(dir: &Path) -> PathBuf {
    if dir.as_os_str().is_empty() { PathBuf::from(".") } else { dir.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names() {
        for name in ["a", "web_up", "web-2.old", "A9"] {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", ".", "..", ".hidden", "a/b", "../a", "/etc/x", "a b", "ä", "a\0"] {
            assert!(!is_valid_name(name), "{name}");
        }
    }

    #[test]
    fn scripts_are_read_beneath_their_directory_only() {
        let dir = tempfile::tempdir().unwrap();
        let scripts = dir.path().join("scripts");
        std::fs::create_dir(&scripts).unwrap();
        std::fs::write(scripts.join("good.lua"), "return true").unwrap();
        std::fs::write(dir.path().join("outside.lua"), "return true").unwrap();
        std::os::unix::fs::symlink("good.lua", scripts.join("inside.lua")).unwrap();
        std::os::unix::fs::symlink("../outside.lua", scripts.join("leaves.lua")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", scripts.join("absolute.lua")).unwrap();
        std::fs::create_dir(scripts.join("folder.lua")).unwrap();
        rustix::fs::mkfifoat(CWD, scripts.join("fifo.lua"), Mode::RUSR).unwrap();
        assert!(find(&scripts, "good").unwrap().is_some());
        assert!(find(&scripts, "inside").unwrap().is_some(), "a link within the directory");
        assert!(find(&scripts, "none").unwrap().is_none());
        let dir = rustix::fs::open(&scripts, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        let plain = |name: &str| open_beneath(&dir, name, OFlags::RDONLY | OFlags::NONBLOCK).map(drop);
        assert_eq!(plain("inside.lua"), Ok(()), "where the kernel refuses openat2");
        assert_eq!((plain("leaves.lua"), plain("absolute.lua")), (Err(Errno::XDEV), Err(Errno::XDEV)));
        assert_eq!(plain("none.lua"), Err(Errno::NOENT));
        for name in ["leaves", "absolute"] {
            let error = find(&scripts, name).unwrap_err();
            assert!(error.contains("is a symlink that points outside"), "{error}");
        }
        for name in ["folder", "fifo"] {
            let error = find(&scripts, name).unwrap_err();
            assert!(error.contains("not a regular file"), "{error}");
        }
        let error = find(&scripts, "../outside").unwrap_err();
        assert!(error.contains("is not a valid script name"), "{error}");
    }
}

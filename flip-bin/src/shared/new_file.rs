//! Writes files that must not replace any other.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use anyhow::{Result, anyhow};

/// The users who may read a file.
#[derive(Clone, Copy)]
pub enum Readers {
    Owner,
    All,
}

/// Returns whether the name is taken, even by a link that leads nowhere.
pub fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

/// Creates a file, and its folder if that is missing. After an error, no partial file remains.
pub fn write(path: &Path, text: &str, readers: Readers) -> Result<()> {
    let name = path.display();
    let cannot_write = |error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied => anyhow!("cannot write {name}: {error}; try it with sudo"),
        _ => anyhow!("cannot write {name}: {error}"),
    };

    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) {
        fs::create_dir_all(folder).map_err(cannot_write)?;
    }

    let mode = match readers {
        Readers::Owner => 0o600,
        Readers::All => 0o644,
    };
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let mut file = file.map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            anyhow!("{name} already exists and may be in use: choose another name, or remove it first")
        }
        _ => cannot_write(error),
    })?;

    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path))).map_err(cannot_write)
}

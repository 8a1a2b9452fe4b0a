//! Reads the key file, and checks who else may read the files that contain secrets.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use flip_core::config::{self, ConfigProblem, ConfigSource, Severity};
use flip_core::hint::shell_path;

/// How many bytes of a key file are read. Validation rejects a file that is longer than a key.
const MAX_KEY_FILE_BYTES: u64 = 64 * 1024;

const WORLD_READABLE: u32 = 0o004;
const GROUP_READABLE: u32 = 0o040;

pub(super) struct KeyFile {
    pub(super) content: Vec<u8>,
    /// The message of [`check_mode`], if the file's permissions are too open.
    mode_warning: Option<String>,
}

impl KeyFile {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let file = File::open(path).map_err(|error| describe_read_error(path, &error))?;
        let metadata = file.metadata().map_err(|error| describe_read_error(path, &error))?;
        if metadata.is_dir() {
            return Err(format!("`key_file` must be a file, but {} is a directory", path.display()));
        }
        let mode_warning = check_mode(path, &metadata)?;

        let mut content = Vec::new();
        file.take(MAX_KEY_FILE_BYTES)
            .read_to_end(&mut content)
            .map_err(|error| describe_read_error(path, &error))?;
        Ok(Self { content, mode_warning })
    }

    /// Returns the warning about its permissions, at the place where a config names the file.
    pub(super) fn warning(&self, source: &ConfigSource<'_>) -> Option<ConfigProblem> {
        let message = self.mode_warning.as_ref()?;
        let help = "anyone who can read the key can forge cluster messages: run chmod 600 on the file, \
            unless you trust all members of the file's group";
        Some(ConfigProblem::at(source, Severity::Warning, &["key_file"], message, Some(help)))
    }
}

fn describe_read_error(path: &Path, error: &io::Error) -> String {
    let help = match error.kind() {
        ErrorKind::NotFound => format!(
            "\n  help: copy it from another server of the cluster; on the first server, create it with \
             `flip keygen --out {}`",
            shell_path(path)
        ),
        ErrorKind::PermissionDenied => "\n  help: run this as root, or as the daemon's user".to_owned(),
        _ => String::new(),
    };
    format!("cannot read the key file {}: {error}{help}", path.display())
}

/// Refuses a key that every user of this host can read. A group may be allowed to read it on
/// purpose (root:flip 0640), so this only returns a warning for that.
pub(super) fn check_mode(path: &Path, metadata: &Metadata) -> Result<Option<String>, String> {
    let mode = permission_bits(metadata);
    let file = path.display();

    if mode & WORLD_READABLE != 0 {
        return Err(format!(
            "the key file {file} is world-readable (mode {mode:03o}), so any local user can forge cluster \
             messages; run: chmod 600 {}",
            shell_path(path)
        ));
    }
    if mode & GROUP_READABLE != 0 {
        return Ok(Some(format!("the key file {file} is group-readable (mode {mode:03o})")));
    }
    Ok(None)
}

/// Warns about a secret in a config that every user of this host can read.
pub(super) fn exposed_secret_warning(path: &Path, source: &ConfigSource<'_>) -> Option<ConfigProblem> {
    let metadata = std::fs::metadata(path).ok()?;
    let mode = permission_bits(&metadata);
    if !metadata.is_file() || mode & WORLD_READABLE == 0 {
        return None;
    }

    let secrets = config::secret_paths(source);
    let key_path: Vec<_> = secrets.first()?.iter().map(String::as_str).collect();
    let (secret, alternative) = match key_path[..] {
        ["key"] => ("the cluster key, which can be used to forge cluster messages", ", or use `key_file`"),
        _ => ("a password or token", ""),
    };

    let message = format!("the config is world-readable (mode {mode:03o}) and contains {secret}");
    let help = format!("chmod o-r {}{alternative}", shell_path(path));
    Some(ConfigProblem::at(source, Severity::Warning, &key_path, &message, Some(&help)))
}

fn permission_bits(metadata: &Metadata) -> u32 {
    metadata.permissions().mode() & 0o777
}

//! Finds the state dir, and the folder of one server in it. The daemon and `Cluster::from_file`
//! have the same default, so that one can take the place of the other.

use std::env::split_paths;
use std::ffi::OsString;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flip_core::config::Config;
use flip_runtime::internal::replace_file;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The state dir of root.
pub const ROOT_STATE_DIR: &str = "/var/lib/flip";

/// The file in a server's folder that has the path of its config.
const CONFIG_PATH_FILE: &str = "config_path";
/// The file in a program's folder that has a hash of its key, and the name of its cluster.
const CLUSTER_FILE: &str = "cluster";

/// Returns the state dir from systemd (`StateDirectory=`), /var/lib/flip for root, else the user's;
/// none for a user without a home.
#[must_use]
pub fn default_state_dir() -> Option<PathBuf> {
    // A service that does not run as root has no other folder, and `flip status` finds it in the
    // same way.
    let from_systemd = std::env::var_os("STATE_DIRECTORY").and_then(|dirs| split_paths(&dirs).next());
    if let Some(dir) = from_systemd.filter(|dir| dir.is_absolute()) {
        return Some(dir);
    }
    if rustix::process::geteuid().is_root() {
        return Some(ROOT_STATE_DIR.into());
    }

    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))?;
    Some(state.join("flip"))
}

/// Returns the folder of one server.
#[must_use]
pub fn server_dir(state_dir: &Path, id: &str) -> PathBuf {
    state_dir.join(file_name(id))
}

/// Turns an id into the name of a file. It never begins with a dot, and has no `~`.
#[must_use]
pub fn file_name(id: &str) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'_').remove(b'-');
    let name = utf8_percent_encode(id, ENCODED).to_string();
    if name.starts_with('.') { name.replacen('.', "%2E", 1) } else { name }
}

/// Notes which config a server runs, for commands such as `flip check`.
pub fn record_config_path(server_dir: &Path, config: &Path) {
    let Ok(config) = std::path::absolute(config) else { return };
    let record = server_dir.join(CONFIG_PATH_FILE);

    // The folder may belong to the daemon's user, who could plant a symbolic link for root to write
    // through. So remove the old file and create a new one. Errors are ignored; `flip check` and
    // `flip export` then need `--config`.
    let _ = fs::remove_file(&record);
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&record);
    let _ = file.and_then(|mut file| file.write_all(config.as_os_str().as_bytes()));
}

/// Returns the path that [`record_config_path`] has noted.
#[must_use]
pub fn read_config_path(server_dir: &Path) -> Option<PathBuf> {
    Some(OsString::from_vec(fs::read(server_dir.join(CONFIG_PATH_FILE)).ok()?).into())
}

/// The marks by which a program knows its folder in the default state dir, where other clusters may
/// have a server with the same id.
pub(super) struct ClusterIdentity {
    config_path: PathBuf,
    cluster_id: String,
    /// None for a cluster without a key.
    key_hash: Option<String>,
}

impl ClusterIdentity {
    pub(super) fn of(config: &Config, path: &Path) -> io::Result<Self> {
        let hash = || blake3::Hash::from(blake3::derive_key("flip state dir v1", &config.key.0)).to_string();
        Ok(Self {
            config_path: std::path::absolute(path)?,
            cluster_id: config.cluster_id.clone(),
            key_hash: config.has_secret_key().then(hash),
        })
    }

    /// Returns the folder of this cluster's server `id`, or else the first unused one.
    pub(super) fn find_folder(&self, state_dir: &Path, id: &str) -> PathBuf {
        let folders = folders_of(state_dir, id);
        if let Some(own) = folders.iter().find(|folder| self.owns(folder)) {
            return own.clone();
        }

        let first = server_dir(state_dir, id);
        let further =
            (2..=folders.len() + 1).map(|number| state_dir.join(format!("{}~{number}", file_name(id))));
        let is_unused =
            |folder: &PathBuf| read_config_path(folder).is_none() && !folder.join("catalog").exists();
        std::iter::once(first.clone()).chain(further).find(is_unused).unwrap_or(first)
    }

    /// A deployment may move the file, and an operator may change the key, but not both at once.
    fn owns(&self, folder: &Path) -> bool {
        let has_same_path = read_config_path(folder).is_some_and(|path| path == self.config_path);
        // Only a daemon has used a folder without this file.
        let Ok(text) = fs::read_to_string(folder.join(CLUSTER_FILE)) else { return has_same_path };

        let (key_hash, cluster_id) = text.trim_end().split_once(' ').unwrap_or_default();
        cluster_id == self.cluster_id && (has_same_path || self.key_hash.as_deref() == Some(key_hash))
    }

    pub(super) fn store(&self, folder: &Path) -> io::Result<()> {
        let text = format!("{} {}\n", self.key_hash.as_deref().unwrap_or("-"), self.cluster_id);
        if fs::read_to_string(folder.join(CLUSTER_FILE)).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        replace_file(folder, CLUSTER_FILE, text.as_bytes()).map(drop)
    }
}

/// Returns the folders that servers with this id have, in any cluster.
pub(super) fn folders_of(state_dir: &Path, id: &str) -> Vec<PathBuf> {
    let name = file_name(id);
    let entries = fs::read_dir(state_dir).into_iter().flatten().flatten();
    let of_id = entries.filter(|entry| entry.file_name().to_string_lossy().split('~').next() == Some(&name));

    let mut folders: Vec<_> = of_id.map(|entry| entry.path()).collect();
    folders.sort_unstable();
    folders
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(path: &str, cluster_id: &str, key_hash: Option<&str>) -> ClusterIdentity {
        ClusterIdentity {
            config_path: path.into(),
            cluster_id: cluster_id.into(),
            key_hash: key_hash.map(Into::into),
        }
    }

    #[test]
    fn a_program_finds_the_folder_of_its_own_cluster() {
        let state = tempfile::tempdir().unwrap();
        let of_daemon = state.path().join("a");
        fs::create_dir(&of_daemon).unwrap();
        record_config_path(&of_daemon, Path::new("/etc/flip/cluster.json"));

        let starts = [
            ("another cluster than the daemon's", identity("/one/cluster.json", "flip", Some("1")), "a~2"),
            ("a third cluster", identity("/two/cluster.json", "flip", Some("2")), "a~3"),
            ("the file has moved", identity("/moved/cluster.json", "flip", Some("1")), "a~2"),
            ("the key has changed", identity("/moved/cluster.json", "flip", Some("3")), "a~2"),
            ("the file has another name in it", identity("/moved/cluster.json", "shop", Some("3")), "a~4"),
            ("no key", identity("/three/cluster.json", "flip", None), "a~5"),
            ("no key either", identity("/four/cluster.json", "flip", None), "a~6"),
            ("in the daemon's place", identity("/etc/flip/cluster.json", "flip", Some("4")), "a"),
        ];
        for (case, identity, expected) in starts {
            let folder = identity.find_folder(state.path(), "a");
            assert_eq!(folder, state.path().join(expected), "{case}");

            fs::create_dir_all(&folder).unwrap();
            record_config_path(&folder, &identity.config_path);
            identity.store(&folder).unwrap();
        }
    }
}

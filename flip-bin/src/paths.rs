//! The paths of a daemon's files, and how commands find a running daemon. Several daemons can share
//! one state dir:
//!
//! ```text
//! /var/lib/flip/        the state dir
//!     web1/             the folder of the server web1, only for the daemon's user
//!         flip.sock     the API socket with full rights
//!         config_path   the path of the daemon's config file
//!     .look/web1        the read-only API socket, for every user
//! ```

use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
pub use flip_systems::flip::state_paths::{ROOT_STATE_DIR, server_dir};
use flip_systems::flip::state_paths::{default_state_dir, file_name, read_config_path};

use crate::cli::StateArgs;

/// The socket's name within a server's folder.
pub const SOCKET_NAME: &str = "flip.sock";

/// The subdirectory of the state dir that holds each daemon's read-only socket. No server's
/// directory can have this name.
const READ_ONLY_SOCKET_DIR: &str = ".look";

/// The directories and sockets of one daemon.
pub struct DaemonPaths {
    pub state_dir: PathBuf,
    /// This server's directory in the state dir.
    pub server_dir: PathBuf,
    /// The API socket with full rights.
    pub socket: PathBuf,
    pub read_only_socket: PathBuf,
}

impl DaemonPaths {
    pub fn new(args: &StateArgs, id: &str) -> anyhow::Result<Self> {
        let state_dir = state_dir(args)?;
        let server_dir = server_dir(&state_dir, id);
        let socket = args.socket.clone().unwrap_or_else(|| server_dir.join(SOCKET_NAME));
        Ok(Self { read_only_socket: read_only_socket_path(&state_dir, id), state_dir, server_dir, socket })
    }
}

/// Returns the state dir: from the command line, from systemd (`StateDirectory=`), /var/lib/flip
/// for root, else the user's.
pub fn state_dir(args: &StateArgs) -> anyhow::Result<PathBuf> {
    let dir = args.state_dir.clone().or_else(default_state_dir);
    dir.context("neither XDG_STATE_HOME nor HOME is set; specify a directory with --state-dir")
}

/// Returns the config of the daemon that runs on this host, if it is a file.
pub fn daemon_config_path(args: &StateArgs, id: Option<&str>) -> Option<PathBuf> {
    let socket = find_socket(args, id).ok().filter(|socket| UnixStream::connect(socket).is_ok())?;
    recorded_config_path(socket.parent()?)
}

/// Returns the config with which a server's daemon was last started, if it is a file.
pub fn recorded_config_path(server_dir: &Path) -> Option<PathBuf> {
    let config = read_config_path(server_dir)?;

    // A daemon that has dropped root could record the path of a file that it has written itself. So
    // trust only a file that belongs to root or to the current user.
    let metadata = config.metadata().ok()?;
    let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid());
    (metadata.is_file() && is_trusted).then_some(config)
}

/// Returns the path of the read-only socket, which every user of the host may use.
pub fn read_only_socket_path(state_dir: &Path, id: &str) -> PathBuf {
    state_dir.join(READ_ONLY_SOCKET_DIR).join(file_name(id))
}

/// Creates the directory for read-only sockets, owned by this user and group.
pub fn create_read_only_socket_dir(state_dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let dir = state_dir.join(READ_ONLY_SOCKET_DIR);
    if let Err(error) = std::fs::create_dir(&dir)
        && error.kind() != ErrorKind::AlreadyExists
    {
        return Err(error);
    }

    let found = dir.symlink_metadata()?;
    if !found.is_dir() {
        return Err(ErrorKind::NotADirectory.into());
    }
    if found.permissions().mode() & 0o777 != 0o755 {
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755))?;
    }
    if found.uid() == uid { Ok(()) } else { lchown(&dir, Some(uid), Some(gid)) }
}

/// Finds the socket of the daemon: the named one, that of the named id, or the only one there is.
/// Users who may not use any of those get the read-only socket.
pub fn find_socket(args: &StateArgs, id: Option<&str>) -> anyhow::Result<PathBuf> {
    if let Some(socket) = &args.socket {
        return Ok(socket.clone());
    }

    let dir = state_dir(args)?;
    let found = find_admin_socket(args, &dir, id);
    // The socket of a daemon that this user once tried, and killed, must not hide that of root.
    let is_stale =
        |path| UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
    if rustix::process::geteuid().is_root()
        || found.as_ref().is_ok_and(|path| path.exists() && !is_stale(path))
    {
        return found;
    }

    // This user has no socket with full rights. Look for a read-only one, also in root's state dir.
    let mut dirs = vec![dir];
    if args.state_dir.is_none() {
        dirs.push(PathBuf::from(ROOT_STATE_DIR));
    }
    for dir in &dirs {
        let sockets = live_read_only_sockets(dir, id)?;
        if !sockets.is_empty() {
            return single_socket(sockets, dir, |path| path.file_name());
        }
    }

    // A daemon has made the directory of the read-only sockets, so one that runs would answer
    // there.
    let is_listable = |dir: &&PathBuf| std::fs::read_dir(dir.join(READ_ONLY_SOCKET_DIR)).is_ok();
    if found.is_err()
        && let Some(dir) = dirs.iter().find(is_listable)
    {
        bail!("{}", no_daemon_message(args, dir));
    }
    found
}

/// Finds the socket with full rights of a daemon with this state dir.
fn find_admin_socket(args: &StateArgs, dir: &Path, id: Option<&str>) -> anyhow::Result<PathBuf> {
    if let Some(id) = id {
        return Ok(server_dir(dir, id).join(SOCKET_NAME));
    }

    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => bail!("{}", not_allowed_message(dir)),
        read => read.with_context(|| no_daemon_message(args, dir))?,
    };

    let mut found: Vec<_> = entries.flatten().map(|entry| entry.path().join(SOCKET_NAME)).collect();
    // Only the daemon's user can access its directory.
    let is_access_denied = found
        .iter()
        .any(|path| path.try_exists().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied));
    found.retain(|path| path.exists());
    // A daemon that was killed leaves its socket behind, but does not answer there.
    if found.len() > 1 {
        found.retain(|path| UnixStream::connect(path).is_ok());
    }

    match found.as_slice() {
        [] if is_access_denied => bail!("{}", not_allowed_message(dir)),
        [] => bail!("{}", no_daemon_message(args, dir)),
        _ => single_socket(found, dir, |path| path.parent()?.file_name()),
    }
}

/// Returns the read-only sockets in a state dir at which a daemon answers; with `id`, only its own.
fn live_read_only_sockets(dir: &Path, id: Option<&str>) -> anyhow::Result<Vec<PathBuf>> {
    let mut sockets: Vec<PathBuf> = match std::fs::read_dir(dir.join(READ_ONLY_SOCKET_DIR)) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        // The directory of root's daemon may be inaccessible.
        Err(_) if dir == Path::new(ROOT_STATE_DIR) && dir.exists() => {
            bail!("{}", not_allowed_message(dir))
        }
        Err(_) => Vec::new(),
    };

    sockets.retain(|path| id.is_none_or(|id| *path == read_only_socket_path(dir, id)));
    sockets.retain(|path| UnixStream::connect(path).is_ok());
    Ok(sockets)
}

/// Returns the only socket, or an error that lists the ids if there are several. `name` extracts
/// the id from a path.
fn single_socket(
    mut sockets: Vec<PathBuf>,
    dir: &Path,
    name: impl Fn(&Path) -> Option<&std::ffi::OsStr>,
) -> anyhow::Result<PathBuf> {
    if sockets.len() == 1 {
        return Ok(sockets.remove(0));
    }

    sockets.sort();
    let names: Vec<_> = sockets.iter().filter_map(|path| Some(name(path)?.to_string_lossy())).collect();
    bail!(
        "several daemons are using the state dir {}; select one with --id: {}",
        dir.display(),
        names.join(", ")
    )
}

fn not_allowed_message(dir: &Path) -> String {
    format!(
        "permission denied when accessing the daemon that uses the state dir {}: run this command as root or \
         as the daemon's user",
        dir.display()
    )
}

fn no_daemon_message(args: &StateArgs, dir: &Path) -> String {
    let is_root = rustix::process::geteuid().is_root();
    let alternative =
        if args.state_dir.is_none() && !is_root { format!(" or {ROOT_STATE_DIR}") } else { String::new() };
    format!(
        "no daemon is running with the state dir {}{alternative} (start one with `systemctl start flip` or \
         `flip --config FILE`; `flip init` writes a first config, and --socket names another daemon)",
        dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_become_names_that_stay_in_the_folder() {
        for (id, name) in [
            ("web1", "web1"),
            ("a.b", "a.b"),
            ("..", "%2E."),
            ("a/b", "a%2Fb"),
            ("ü", "%C3%BC"),
            (".x", "%2Ex"),
        ] {
            assert_eq!(file_name(id), name);
        }
    }
}

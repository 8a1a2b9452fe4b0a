//! The config as it would run, for the commands that judge one: the file merged into the config
//! that this server has stored, or the file alone if there is no such cluster.

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use flip_core::catalog::Catalog;
use flip_systems::flip::files::{ConfigBundle, UnlistedHost, stored_catalog};

use super::ConfigLoadError;
use crate::cli::{ConfigArgs, DEFAULT_CONFIG_PATH, StateArgs};
use crate::paths;

pub struct EffectiveConfig {
    /// The file as it is written.
    pub file: ConfigBundle,
    /// This host's catalog for the file's server, also if the file is of another cluster.
    pub stored: Option<Catalog>,
    pub basis: Basis,
    /// None if the file says all by itself.
    merged: Option<ConfigBundle>,
}

/// Which config a command judges. It prints as the end of a sentence that begins with the file.
pub enum Basis {
    Merged,
    /// The file alone, for this reason.
    Alone(String),
}

impl fmt::Display for Basis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Merged => f.write_str("merged into the running config"),
            Self::Alone(why) => write!(f, "alone, because {why}"),
        }
    }
}

impl EffectiveConfig {
    /// Reads a file that is, or will be, installed at `place`.
    pub fn read(
        args: &ConfigArgs,
        place: &Path,
        state: &StateArgs,
        unlisted: UnlistedHost,
    ) -> Result<Self, ConfigLoadError> {
        let mut files = super::open(args, place, unlisted)?;
        let Some(dir) = super::server_dir(&files, state) else {
            return Ok(Self::alone(super::read(&files)?, None, "this host is none of its servers"));
        };

        let daemon_file = paths::recorded_config_path(&dir).unwrap_or_else(|| DEFAULT_CONFIG_PATH.into());
        let is_daemon_file = is_same_file(place, &daemon_file);
        if is_daemon_file {
            files.set_server_dir(dir.clone());
        }
        let file = super::read(&files)?;

        let Some(stored) = stored_catalog(&dir, &file.local) else {
            return Ok(Self::alone(file, None, why_nothing_is_stored(&dir, state)));
        };
        if stored.file().is_empty() {
            return Ok(Self::alone(file, Some(stored), NO_CLUSTER));
        }
        if !is_daemon_file && !is_same_cluster(&file, daemon_file, state) {
            return Ok(Self::alone(file, Some(stored), "its key or `cluster_id` is that of another cluster"));
        }

        Ok(match file.merged_into(&stored) {
            Ok(merged) => Self { file, stored: Some(stored), basis: Basis::Merged, merged },
            Err(error) => Self::alone(file, Some(stored), &format!("a reload would refuse it ({error})")),
        })
    }

    fn alone(file: ConfigBundle, stored: Option<Catalog>, why: &str) -> Self {
        Self { file, stored, basis: Basis::Alone(why.to_owned()), merged: None }
    }

    /// Returns the config as it would run.
    pub fn running(&self) -> &ConfigBundle {
        self.merged.as_ref().unwrap_or(&self.file)
    }

    pub fn running_mut(&mut self) -> &mut ConfigBundle {
        self.merged.as_mut().unwrap_or(&mut self.file)
    }

    /// Returns the config of the whole cluster, and says on standard error which one that is.
    pub fn into_cluster_config(self) -> Result<ConfigBundle, ConfigLoadError> {
        let (path, basis) = (self.file.files.file(), self.basis);
        let bundle = self.merged.unwrap_or(self.file);
        if bundle.joining.is_some() {
            return Err(ConfigLoadError(format!(
                "error: {path} is a config for joining a cluster (it has `bind` but no `servers`), and counts \
                 {basis}; expected a config with `servers`"
            )));
        }

        super::print_note(&format!("using {path}, {basis}"));
        Ok(bundle)
    }
}

const NO_CLUSTER: &str = "this server has not run yet";

fn why_nothing_is_stored(server_dir: &Path, state: &StateArgs) -> &'static str {
    let is_denied =
        |dir: &Path| dir.read_dir().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    // Other users have a state dir of their own, but will mean the daemon of root.
    let of_root = server_dir.file_name().map(|name| Path::new(paths::ROOT_STATE_DIR).join(name));
    let of_root = of_root.filter(|_| state.state_dir.is_none());

    if is_denied(server_dir) || of_root.is_some_and(|dir| is_denied(&dir)) {
        "only root may read the running config"
    } else {
        NO_CLUSTER
    }
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

/// Returns whether a file, such as a draft, is for the cluster of the daemon's file.
fn is_same_cluster(file: &ConfigBundle, daemon_file: PathBuf, state: &StateArgs) -> bool {
    let args = ConfigArgs { config: daemon_file, id: Some(file.config.my().id.clone()) };
    super::read_for_this_server(&args, state)
        .is_ok_and(|own| own.config.key == file.config.key && own.config.cluster_id == file.config.cluster_id)
}

/// Removes the warnings about a daemon's file that do not apply to the config as it will run, such
/// as the advice to add a third server that a command has added long ago.
pub fn drop_outdated_warnings(bundle: &mut ConfigBundle, server_dir: &Path) {
    // The merge would delay the start of a large cluster.
    if bundle.warnings.is_empty() {
        return;
    }

    let stored = stored_catalog(server_dir, &bundle.local).filter(|stored| !stored.file().is_empty());
    let Some(Ok(Some(mut merged))) = stored.map(|stored| bundle.merged_into(&stored)) else { return };
    super::add_interface_warnings(&mut merged);
    bundle.warnings.retain(|own| merged.warnings.iter().any(|warning| warning.message == own.message));
}

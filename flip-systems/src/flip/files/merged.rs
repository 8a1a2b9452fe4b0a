//! The config as it would run: a server's file, merged into the config that the server has stored.
//! flip-core writes the result as a file, which is then loaded like any other.
//!
//! It also lets a file rely on what commands have added, such as a third voter.

use std::fmt;
use std::path::{Path, PathBuf};

use flip_core::catalog::{Catalog, FileLayer, FileRefusal, LOCAL_KEYS, LocalSettings, disk};
use flip_core::config::{self, ClusterKey, Config, ConfigProblem, Severity, bounds};
use flip_core::internal::merged_file;
use flip_runtime::internal::LOADED_FILE;
use serde_json::{Map, Value};

use super::secrets::exposed_secret_warning;
use super::{ConfigBundle, ConfigFiles, PLACEHOLDER_KEY, TextOrigin, script_names};

/// Why a file and a stored config make no config together.
#[derive(Debug)]
pub enum MergeError {
    /// A reload would refuse the file.
    Refused(FileRefusal),
    /// The result has these problems, of which at least one is an error.
    Invalid(Vec<ConfigProblem>),
}

impl fmt::Display for MergeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => refusal.fmt(f),
            Self::Invalid(problems) => {
                let error = problems.iter().find(|problem| problem.severity == Severity::Error);
                error.map_or(Ok(()), |error| write!(f, "{}: {}", error.path, error.message))
            }
        }
    }
}

/// Reads the catalog in a server's folder, with the file that the server has merged last. This
/// takes no lock, so it also works while the daemon runs.
#[must_use]
pub fn stored_catalog(server_dir: &Path, local: &LocalSettings) -> Option<Catalog> {
    let bytes = std::fs::read(server_dir.join("catalog")).ok()?;
    let (mut catalog, _) = disk::read(&bytes).ok()?;

    let loaded = std::fs::read(server_dir.join(LOADED_FILE)).unwrap_or_default();
    catalog.restore_loaded_file(&loaded, local);
    Some(catalog)
}

impl ConfigBundle {
    /// Returns the config as it would run; none if that is this one. The result is only for
    /// inspection, because it may lack the cluster's key.
    #[doc(hidden)]
    pub fn merged_into(&self, stored: &Catalog) -> Result<Option<Self>, MergeError> {
        let merged = self.files.load_merged(&self.file, &self.local, stored, Some(PLACEHOLDER_KEY))?;
        let Some(mut merged) = merged else { return Ok(None) };
        merged.add_script_warnings();
        point_into_file(&mut merged.warnings, &self.warnings);

        // A third voter overrules the `quorum` of a pair, which is right in the pair's file, and
        // applies again if that voter is removed.
        let file = self.files.file();
        let voters = merged.config.voters.len();
        let is_overruled = voters > 2 && merged.config.quorum == voters / 2 + 1;
        merged.warnings.retain(|warning| !(is_overruled && warning.path == "quorum" && warning.file != file));

        let exposed_secret = exposed_secret_warning(&self.files.path, &self.files.source(&file));
        let of_file =
            self.warnings.iter().filter(|warning| self.is_about_file_itself(warning, &merged.config));
        for warning in of_file.chain(&exposed_secret) {
            if !merged.warnings.contains(warning) {
                merged.warnings.push(warning.clone());
            }
        }
        Ok(Some(merged))
    }

    /// Returns whether a warning holds, although the merged config does not have it. A merge drops
    /// names that refer to nothing, which would hide a typo.
    fn is_about_file_itself(&self, warning: &ConfigProblem, merged: &Config) -> bool {
        let defines = |config: &Config, name: &str| {
            config.servers.iter().any(|server| server.id == name)
                || config.systems.iter().any(|system| system.name == name)
        };
        let is_unresolved = |name: String| defines(&self.config, &name) || !defines(merged, &name);
        warning.path == "key_file" || warning.dangling_name().is_some_and(is_unresolved)
    }
}

impl ConfigFiles {
    /// Returns the id of this server, before the config is loaded; none if this host is none of its
    /// servers.
    #[doc(hidden)]
    #[must_use]
    pub fn server_id(&self) -> Option<String> {
        let selected = || config::selected_server_id(&self.source(""), &self.host_name);
        self.id.clone().or_else(selected).filter(|_| !self.is_elsewhere)
    }

    /// Lets the file rely on the config that is stored in this server's folder.
    #[doc(hidden)]
    pub fn set_server_dir(&mut self, server_dir: PathBuf) {
        self.server_dir = Some(server_dir);
    }

    /// Returns that folder.
    #[doc(hidden)]
    #[must_use]
    pub fn server_dir(&self) -> Option<&Path> {
        self.server_dir.as_deref()
    }

    /// Loads a file that has `problems` by itself. If the stored config resolves them, the bundle
    /// is that of the file, with the merged `config`.
    pub(super) fn load_with_stored_config(
        &self,
        key_file: Option<&[u8]>,
        problems: Vec<ConfigProblem>,
    ) -> Result<ConfigBundle, Vec<ConfigProblem>> {
        let Some((file, local, stored)) = self.mergeable_parts(&problems) else { return Err(problems) };

        match self.load_merged(&file, &local, &stored, key_file) {
            Ok(Some(mut merged)) => {
                point_into_file(&mut merged.warnings, &problems);
                let mut local = local.with_scripts(merged.known.clone());
                local.key = merged.config.key.clone();
                Ok(ConfigBundle { file, local, files: self.clone(), ..merged })
            }
            Err(MergeError::Invalid(mut remaining)) => {
                point_into_file(&mut remaining, &problems);
                Err(remaining)
            }
            Ok(None) | Err(MergeError::Refused(_)) => Err(problems),
        }
    }

    /// Returns the parts of a file and the stored catalog, if a merge may resolve its problems.
    fn mergeable_parts(&self, problems: &[ConfigProblem]) -> Option<(FileLayer, LocalSettings, Catalog)> {
        let server_dir = self.server_dir.as_ref().filter(|_| ConfigProblem::are_all_mismatches(problems))?;

        // The key is not known before the config is loaded, and a merge does not need it.
        let keyless = LocalSettings::alone(&self.server_id()?, ClusterKey([0; 32]));
        let (file, local) = keyless.read_for_merge(&self.source(""))?;
        let stored = stored_catalog(server_dir, &local).filter(|stored| !stored.file().is_empty())?;
        Some((file, local, stored))
    }

    fn load_merged(
        &self,
        file: &FileLayer,
        local: &LocalSettings,
        stored: &Catalog,
        key_file: Option<&[u8]>,
    ) -> Result<Option<ConfigBundle>, MergeError> {
        let Some(shared) = merged_file(file, local, stored).map_err(MergeError::Refused)? else {
            return Ok(None);
        };

        let mut root = self.local_keys();
        root.extend(shared);
        let text = file_text(&Value::Object(root));

        let files = Self {
            script_names: script_names(&text, &self.registered_handlers),
            text,
            origin: TextOrigin::Merged,
            id: Some(local.id.clone()),
            ..self.clone()
        };
        files.load_alone(key_file).map(Some).map_err(MergeError::Invalid)
    }

    /// Returns the keys of the file that are for one server alone.
    #[doc(hidden)]
    #[must_use]
    pub fn local_keys(&self) -> Map<String, Value> {
        local_keys(&self.text)
    }
}

/// Returns the keys of a config file that are for one server alone.
#[doc(hidden)]
#[must_use]
pub fn local_keys(text: &str) -> Map<String, Value> {
    let Some(Value::Object(mut root)) = config::to_json(text) else { return Map::new() };
    root.retain(|key, _| LOCAL_KEYS.contains(&key.as_str()));
    root
}

/// Writes a config as the text of a file. It is indented only if that fits, with a final newline,
/// because indentation takes more room than the items themselves.
#[doc(hidden)]
#[must_use]
pub fn file_text(root: &Value) -> String {
    let indented = format!("{root:#}");
    if indented.len() < bounds::FILE_BYTES { indented } else { root.to_string() }
}

/// Replaces each problem of a merged config by its twin in the file, which has a line to edit.
fn point_into_file(merged: &mut [ConfigProblem], of_file: &[ConfigProblem]) {
    for problem in merged {
        let is_twin = |own: &&ConfigProblem| (&own.path, &own.message) == (&problem.path, &problem.message);
        if let Some(twin) = of_file.iter().find(is_twin) {
            problem.clone_from(twin);
        }
    }
}

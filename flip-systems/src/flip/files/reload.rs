//! Reads a config and its scripts again, after the daemon has started: for `flip reload`, and when
//! a server has joined a cluster and learned which scripts that cluster names.
//!
//! A *join config* describes only this server and where to find the cluster. Its systems come from
//! the catalog.

use flip_core::catalog::{self, Catalog, FileLayer, LocalSettings, ResolvedScript};
use flip_core::config::{self, ConfigProblem, ConfigSource, Severity};
use flip_core::wire::ring::key_id;

use super::secrets::{self, KeyFile};
use super::{ConfigBundle, ConfigFiles, PLACEHOLDER_KEY, script_names, text_for_server};
use crate::lua::Scripts;

/// The content of the files when they are read again.
#[derive(Debug)]
pub struct ConfigReload {
    /// The config's text.
    pub text: String,
    /// The part of it for the whole cluster.
    pub file: FileLayer,
    /// All scripts, as in [`ConfigBundle`].
    pub scripts: Scripts,
    /// The scripts found, as in [`ConfigBundle`].
    pub known: Vec<ResolvedScript>,
    /// True if the config, or its key file, has a different key from the first time.
    pub other_key: bool,
    /// Id of that key, if it could be read.
    pub key_id: Option<u8>,
}

impl ConfigFiles {
    /// Reads the config and its scripts again, compiles them, and checks that they fit together.
    ///
    /// # Errors
    /// Everything that is wrong with them: one line for each problem, with file and line.
    pub fn reread(&self) -> Result<ConfigReload, Vec<String>> {
        self.reread_with((self.reader)(&self.path).map_err(|why| vec![why])?)
    }

    /// Like [`ConfigFiles::reread`], as if the config's file had this text.
    #[doc(hidden)]
    pub fn reread_with(&self, text: String) -> Result<ConfigReload, Vec<String>> {
        let text = text_for_server(text, self.id.as_deref(), &self.host_name).map_err(|why| vec![why])?;
        let key = self.read_key_again(&text).map_err(|why| vec![why])?;

        let mut names = script_names(&text, &self.registered_handlers);
        if config::is_join_config(&text) {
            // The systems come from the cluster's catalog, so the scripts known before are kept.
            let known_before: Vec<_> =
                self.script_names.names.iter().filter(|name| !names.names.contains(name)).cloned().collect();
            names.names.extend(known_before);
        }

        let files = Self { text, script_names: names, ..self.clone() };
        // `load` needs the content of a key file. If there is none, a stand-in lets the rest of the
        // config be validated.
        let key_file = match &key {
            ReloadedKey::InFile(content) => content.as_slice(),
            ReloadedKey::InConfig | ReloadedKey::Unreadable => PLACEHOLDER_KEY,
        };
        let ConfigBundle { config, scripts, known, file, .. } =
            files.load(Some(key_file)).map_err(error_lines)?;

        let is_key_known = !matches!(key, ReloadedKey::Unreadable);
        let other_key = is_key_known && self.key.as_ref() != Some(&config.key);
        let key_id = is_key_known.then(|| key_id(&config.key));
        Ok(ConfigReload { text: files.text, file, scripts, known, other_key, key_id })
    }

    /// Reads the key file that `text` names. It fails only if the file is world-readable.
    fn read_key_again(&self, text: &str) -> Result<ReloadedKey, String> {
        let Some(named) = config::key_file_path(&ConfigSource { file: "", text }) else {
            return Ok(ReloadedKey::InConfig);
        };
        let path = self.resolve_path(&named);

        let Ok(metadata) = std::fs::metadata(&path) else { return Ok(ReloadedKey::Unreadable) };
        secrets::check_mode(&path, &metadata)?;

        // Reading a pipe could block forever.
        if metadata.is_file()
            && let Ok(key_file) = KeyFile::read(&path)
        {
            return Ok(ReloadedKey::InFile(key_file.content));
        }
        Ok(ReloadedKey::Unreadable)
    }

    /// Reads the scripts that the cluster's catalog names, for a server that joined. The result is
    /// also stored in `local`.
    ///
    /// # Errors
    /// As [`ConfigFiles::reread`].
    pub fn with_catalog(
        &mut self,
        catalog: &Catalog,
        local: &mut LocalSettings,
    ) -> Result<Scripts, Vec<String>> {
        self.script_names = catalog::script_names(catalog, local);
        self.script_names.names.retain(|name| !self.registered_handlers.contains(name));

        let ConfigBundle { scripts, known, .. } = self.load(Some(PLACEHOLDER_KEY)).map_err(error_lines)?;
        *local = local.clone().with_scripts(known);
        Ok(scripts)
    }
}

/// The cluster's key, as a reload finds it.
enum ReloadedKey {
    /// The config names no key file.
    InConfig,
    InFile(Vec<u8>),
    /// A daemon that has dropped root may not be able to see or read the file. It still has its
    /// key.
    Unreadable,
}

/// Formats errors as one line each.
fn error_lines(problems: Vec<ConfigProblem>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut messages = Vec::new();
    for problem in problems.into_iter().filter(|problem| problem.severity == Severity::Error) {
        // A script that is used in several places is reported once.
        if messages.contains(&problem.message) {
            continue;
        }

        let ConfigProblem { file, line, column, message, help, .. } = problem;
        let help = help.map(|help| format!(" ({help})")).unwrap_or_default();
        lines.push(format!("{file}:{line}:{column}: {message}{help}"));
        messages.push(message);
    }
    lines
}

//! Turns the text of a config into a `ConfigBundle`: reads the key file, compiles the scripts, and
//! lets flip-core parse and validate the text with them. It runs at the start and at each reload.
//!
//! A *registered* handler is one that the embedding program has in Rust, so its name in a
//! config is not that of a script. A *join config* describes only this server and where to find the
//! cluster.

use std::collections::BTreeSet;

use flip_core::catalog::{self, ResolvedScript};
use flip_core::config::{self, ConfigOverrides, ConfigProblem, NamedScript, ScriptFileStatus};

use super::scripts::{ScriptLookup, load_script};
use super::secrets::{KeyFile, exposed_secret_warning};
use super::{ConfigBundle, ConfigFiles, ReadError};
use crate::lua::{Scripts, script};

impl ConfigBundle {
    /// Warns of settings that the scripts do not know.
    pub(super) fn add_script_warnings(&mut self) {
        #[cfg(feature = "lua")]
        {
            let file = self.files.file();
            let source = self.files.source(&file);
            self.warnings.extend(crate::lua::settings::warnings(&source, &self.config, &self.scripts));
        }
    }
}

impl ConfigFiles {
    /// Loads the config for the first time, with the key file that it names.
    #[doc(hidden)]
    pub fn read(&self) -> Result<ConfigBundle, ReadError> {
        let file = self.file();
        let source = self.source(&file);
        let key_file = match config::key_file_path(&source) {
            Some(path) => Some(KeyFile::read(&self.resolve_path(&path)).map_err(ReadError::File)?),
            None => None,
        };

        let key = key_file.as_ref().map(|key_file| key_file.content.as_slice());
        let mut bundle = self.load(key).map_err(ReadError::Config)?;
        // The key is kept so that a reload can tell whether the files now have another one.
        bundle.files.key = Some(bundle.config.key.clone());

        if let Some(warning) = key_file.and_then(|key_file| key_file.warning(&source)) {
            bundle.warnings.push(warning);
        }
        bundle.warnings.extend(exposed_secret_warning(&self.path, &source));
        bundle.add_script_warnings();
        Ok(bundle)
    }

    /// Compiles the scripts, and parses the config with them. `key_file` is the content of that
    /// file.
    pub(super) fn load(&self, key_file: Option<&[u8]>) -> Result<ConfigBundle, Vec<ConfigProblem>> {
        self.load_alone(key_file).or_else(|problems| self.load_with_stored_config(key_file, problems))
    }

    pub(super) fn load_alone(&self, key_file: Option<&[u8]>) -> Result<ConfigBundle, Vec<ConfigProblem>> {
        let mut scripts = Scripts::for_config_in(&self.dir);
        let lookups = self.load_scripts(&mut scripts);
        // The parser knows only flip's own handlers and scripts. So each registered handler is
        // presented to it as a script that exists, and serves any hook.
        let registered =
            self.registered_handlers.iter().map(|name| NamedScript { name, found: ScriptFileStatus::Body });
        let found = lookups.iter().map(|(name, lookup)| NamedScript { name, found: lookup.status() });
        let named_scripts: Vec<_> = registered.chain(found).collect();

        let file_name = self.file();
        let source = self.source(&file_name);
        // The parser refuses the content of a key file unless the config names such a file.
        let names_key_file = config::key_file_path(&source).is_some();
        let overrides = ConfigOverrides {
            id: self.id.as_deref(),
            host_name: Some(&self.host_name),
            key_file: if names_key_file { key_file } else { None },
            scripts: &named_scripts,
        };

        // `members` are the addresses under `join`. For a join config, `config` describes a cluster
        // of this server alone, and `entry` is this server's entry for the cluster's `servers`.
        let mut joining = None;
        let config::LoadedConfig { config, warnings, members } = if config::is_join_config(source.text) {
            let config::JoinConfig { config, entry, members, warnings } =
                config::load_join_config(&source, &overrides)?;
            joining = Some(entry);
            config::LoadedConfig { config, warnings, members }
        } else {
            config::load(&source, &overrides)?
        };

        // The config is split into the part for the whole cluster and the part for this server.
        let (file, local) = catalog::open(source.text, &config, &named_scripts);
        Ok(ConfigBundle {
            config,
            warnings,
            scripts,
            known: named_scripts.iter().map(ResolvedScript::of).collect(),
            file,
            local,
            files: self.clone(),
            joining,
            members,
            elsewhere: self.is_elsewhere,
        })
    }

    /// Compiles scripts into `scripts`. Returns each name with the result of looking for it.
    fn load_scripts(&self, scripts: &mut Scripts) -> Vec<(String, ScriptLookup)> {
        let dir = self.scripts_dir();

        // Edits of the catalog, earlier or later ones, may name scripts that the file does not. So
        // all scripts of the directory are loaded.
        let mut others = BTreeSet::from_iter(script::list(&dir));
        others.extend(script::built_in_names());
        others.retain(|name| {
            !self.script_names.names.contains(name) && !self.registered_handlers.contains(name)
        });

        let mut lookups = Vec::new();
        for name in self.script_names.names.iter().cloned().chain(others) {
            let lookup = load_script(&dir, &name, scripts);
            lookups.push((name, lookup));
        }
        lookups
    }
}

//! The ways to begin building a node from a config: a file, a text, or a parsed `Config`.
//!
//! Each returns a `Builder`. The `Registry` has the handlers that a config names under `alive` and
//! `down`.

use std::path::Path;
use std::sync::Arc;

use flip_core::catalog;
use flip_core::config::{
    self, Config, ConfigOverrides, ConfigProblem, ConfigSource, NamedScript, ScriptFileStatus,
};
use flip_core::internal::ServerFile;
use serde_json::{Map, Value};

use super::files::{self, ConfigBundle, UnlistedHost};
use super::lifecycle::{ConfigOrigin, StateLocation};
use super::registry::Registry;
use super::{Builder, Error, Flip, daemon_only};

/// A config file, with what a program says beside it.
#[doc(hidden)]
pub struct ProgramFile<'a> {
    pub path: &'a Path,
    /// The server's id. Without it the config's `id` counts, or else the name of the host.
    pub id: Option<&'a str>,
    /// Keys that replace those at the top level of the file.
    pub keys: &'a Map<String, Value>,
    pub state: &'a StateLocation,
}

impl ProgramFile<'_> {
    /// Reads the file with its key file and scripts.
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Config`].
    pub fn read(&self, registry: &Registry) -> Result<ConfigBundle, Error> {
        let Self { path, id, .. } = *self;
        let mut files = files::open(path, path, id, registry, UnlistedHost::ReadAsItself, files::read_text)?;
        files.override_keys(self.keys);
        if let Some(folder) = files.server_id().and_then(|id| self.state.known_folder(path, &id)) {
            files.set_server_dir(folder);
        }

        let bundle = files.read()?;
        refuse(daemon_only::refusals(&files.source(&files.file()), files.shared_text(), &bundle.config))?;
        Ok(bundle)
    }

    /// Starts building the node of the file that was [read](Self::read).
    #[must_use]
    pub fn builder(bundle: ConfigBundle, state: StateLocation) -> Builder {
        let mut builder = Builder::new(Arc::new(bundle.config.clone()), ConfigOrigin::File(Box::new(bundle)));
        builder.start.state = state;
        builder
    }
}

fn refuse(errors: Vec<ConfigProblem>) -> Result<(), Error> {
    if errors.is_empty() { Ok(()) } else { Err(Error::Config(errors)) }
}

/// Logs the warnings about a config.
pub fn log_warnings(warnings: &[ConfigProblem]) {
    for ConfigProblem { file, line, path, message, help, .. } in warnings {
        tracing::warn!(file, line, key = path, help, "{message}");
    }
}

impl Flip {
    /// Starts building a node from a config that was loaded elsewhere. The cluster then keeps that
    /// config and its voters, and has no fencing tokens. All of its nodes have to be built like
    /// this.
    #[must_use]
    pub fn builder(config: Arc<Config>) -> Builder {
        Builder::new(config, ConfigOrigin::Loaded)
    }

    /// Starts building a node from the text of a config, as server `id`. This is the short form of
    /// [`Flip::from_text`]: warnings about the config go to the log.
    ///
    /// # Errors
    /// As [`Flip::from_text`].
    pub fn node(id: &str, config: &str, registry: Registry) -> Result<Builder, Error> {
        let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
        let source = ConfigSource { file: "config", text: config };
        let (builder, warnings) = Self::from_text(&source, &overrides, registry)?;

        log_warnings(&warnings);
        Ok(builder)
    }

    /// Starts building a node from the file of a config. Like the daemon's, it may name a key file
    /// and scripts, and also the systems of `registry` in addition to those that are built in. `id`
    /// is this server's id; without it the config's `id` counts, or else the name of the host.
    /// Warnings about the config are returned as well.
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Config`]. That includes a key which only the daemon reads, such
    /// as `admin`, in a file that is for this server alone.
    pub fn from_file(
        path: &Path,
        id: Option<&str>,
        registry: Registry,
    ) -> Result<(Builder, Vec<ConfigProblem>), Error> {
        let file = ProgramFile { path, id, keys: &Map::new(), state: &StateLocation::Nowhere };
        let bundle = file.read(&registry)?;
        let warnings = bundle.warnings.clone();
        Ok((ProgramFile::builder(bundle, StateLocation::Nowhere).registry(registry), warnings))
    }

    /// Starts building a node from the text of a config, which may name the systems of `registry`
    /// in addition to those that are built in. Warnings about the config are returned as well.
    ///
    /// The caller has to read the files that the config names: `key_file` goes into
    /// [`ConfigOverrides::key_file`], scripts into [`ConfigOverrides::scripts`].
    ///
    /// # Errors
    /// [`Error::Config`]: the errors in it, each with its place.
    pub fn from_text(
        source: &ConfigSource<'_>,
        overrides: &ConfigOverrides<'_>,
        registry: Registry,
    ) -> Result<(Builder, Vec<ConfigProblem>), Error> {
        // The parser knows only flip's own handlers and scripts. So each handler of the program is
        // presented to it as a script that exists, and serves any hook.
        let known = registry.known().map(|name| NamedScript { name, found: ScriptFileStatus::Body });
        let scripts: Vec<_> = known.chain(overrides.scripts.iter().copied()).collect();
        let overrides = ConfigOverrides { scripts: &scripts, ..*overrides };

        let config::LoadedConfig { config, warnings, members } =
            config::load(source, &overrides).map_err(Error::Config)?;
        refuse(daemon_only::refusals(source, source.text, &config))?;

        let (layer, local) = catalog::open(source.text, &config, &scripts);
        let file = ServerFile { config: config.clone(), layer, local, entry: None, seeds: members };
        Ok((Builder::new(Arc::new(config), ConfigOrigin::Text(Box::new(file))).registry(registry), warnings))
    }
}

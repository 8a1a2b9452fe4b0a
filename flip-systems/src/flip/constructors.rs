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

use super::files::{self, ReadError};
use super::registry::Registry;
use super::{Builder, Error, Flip};

impl Flip {
    /// Starts building a node from a config that was loaded elsewhere.
    #[must_use]
    pub fn builder(config: Arc<Config>) -> Builder {
        Builder::new(config)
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

        for warning in warnings {
            tracing::warn!(line = warning.line, key = warning.path, "{}", warning.message);
        }
        Ok(builder)
    }

    /// Starts building a node from the file of a config. Like the daemon's, it may name a key file
    /// and scripts, and also the systems of `registry` in addition to the native ones. `id` is this
    /// server's id; without it the config's `id` counts, or else the name of the host. Warnings
    /// about the config are returned as well.
    ///
    /// # Errors
    /// [`Error::File`] and [`Error::Config`], or when the threads of scripts cannot be started.
    pub fn from_file(
        path: &Path,
        id: Option<&str>,
        registry: Registry,
    ) -> Result<(Builder, Vec<ConfigProblem>), Error> {
        let bundle = files::read(path, id, &registry).map_err(|error| match error {
            ReadError::File(why) => Error::File(why),
            ReadError::Config(problems) => Error::Config(problems),
        })?;
        if bundle.joining.is_some() {
            let why = "has no `servers`: a config for joining a cluster can only be used by the daemon \
                 (flip --join)";
            return Err(Error::File(format!("{} {why}", path.display())));
        }

        let mut builder = Self::builder(Arc::new(bundle.config)).registry(registry);
        builder.parsed_config = Some((bundle.file, bundle.local));

        // Without scripts, their threads are not needed.
        #[cfg(feature = "lua")]
        let builder = if bundle.scripts.is_empty() && bundle.files.names().is_empty() {
            builder
        } else {
            builder.scripts(bundle.scripts)?
        };
        Ok((builder, bundle.warnings))
    }

    /// Starts building a node from the text of a config, which may name the systems of `registry`
    /// in addition to the native ones. Warnings about the config are returned as well.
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

        let loaded = config::load(source, &overrides).map_err(Error::Config)?;
        let parsed = catalog::open(source.text, &loaded.config, &scripts);

        let mut builder = Self::builder(Arc::new(loaded.config)).registry(registry);
        builder.parsed_config = Some(parsed);
        Ok((builder, loaded.warnings))
    }
}

//! Reading a config from disk: its file, the key file that it names, and the scripts next to it.
//!
//! flip-core parses and validates the text; this module does the I/O. [`read`] returns a
//! [`ConfigBundle`] with everything that a node needs to start. Its [`ConfigFiles`] remembers the
//! paths, so that `flip reload` can read them again ([`ConfigFiles::reread`]).
//!
//! A config either lists all `servers`, or is a *join config*. That describes only this server and
//! where to find the cluster; the rest comes from the catalog. A *registered* handler is one that
//! the embedding program has registered in Rust, so its name in a config is not that of a script.

mod joining;
mod load;
mod merged;
mod reload;
mod scripts;
mod secrets;

use std::fmt;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};

use flip_core::catalog::{FileLayer, LocalSettings, ResolvedScript};
use flip_core::config::{
    self, ClusterKey, Config, ConfigProblem, ConfigSource, ScriptNames, SeedAddress, Severity,
};
use flip_runtime::internal::source_address;
use flip_runtime::text_file;
use serde_json::{Map, Value};

pub use self::joining::{NewClusterFault, bind_while_waiting, is_local};
#[doc(hidden)]
pub use self::merged::{MergeError, file_text, local_keys, stored_catalog};
pub use self::reload::ConfigReload;
use self::scripts::misnamed_script;
use crate::flip::registry::Registry;
use crate::lua::Scripts;
use crate::net::udp::is_local_address;
use crate::process::trust;

/// The directory of scripts, unless `scripts_dir` names another one.
const DEFAULT_SCRIPTS_DIR: &str = "scripts";
/// A stand-in for the content of the key file. It lets a config pass validation when the file
/// cannot be read, or when only the scripts matter.
const PLACEHOLDER_KEY: &[u8] = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A config that was read, with its warnings, scripts and source files.
#[derive(Debug)]
pub struct ConfigBundle {
    /// The config.
    pub config: Config,
    /// Settings that may have surprising effects, in the order of the file.
    pub warnings: Vec<ConfigProblem>,
    /// The scripts that it names and all others of the directory, compiled.
    pub scripts: Scripts,
    /// For each script name in the config: whether that script exists, and which functions it has.
    pub known: Vec<ResolvedScript>,
    /// The part that concerns the whole cluster.
    pub file: FileLayer,
    /// The part that concerns this server alone.
    pub local: LocalSettings,
    /// The files that it was read from.
    pub files: ConfigFiles,
    /// This server's entry, if the file is that of a server that joins a cluster. `config` then
    /// describes a cluster of this server alone.
    pub joining: Option<Map<String, Value>>,
    /// The members that the file names in `join`.
    pub members: Vec<SeedAddress>,
    /// True if [`inspect`] read the config on a host that is none of its servers. The bundle is
    /// then that of the first server.
    pub elsewhere: bool,
}

impl ConfigBundle {
    /// Returns the errors that do not stop a daemon: a
    /// system that its script refuses, and a script with a wrong suffix.
    #[doc(hidden)]
    #[must_use]
    pub fn script_errors(&self) -> Vec<ConfigProblem> {
        let file = self.files.file();
        let source = self.files.source(&file);

        let mut errors = Vec::new();
        for (position, system) in self.config.systems.iter().enumerate() {
            let Some(name) = self.config.missing_script(position) else { continue };
            let Some(help) = misnamed_script(&self.files.scripts_dir(), name) else { continue };

            let path = ["cluster", "system", &system.name];
            let message = format!("there is no script \"{name}\"");
            errors.push(ConfigProblem::at(&source, Severity::Error, &path, &message, Some(&help)));
        }

        #[cfg(feature = "lua")]
        errors.extend(crate::lua::settings::refusals(&source, &self.config, &self.scripts));
        errors
    }
}

/// The reason why a config could not be read.
#[derive(Debug)]
pub enum ReadError {
    /// A file could not be read: a message for the operator.
    File(String),
    /// The errors in the config, each with its place, and the warnings.
    Config(Vec<ConfigProblem>),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(why) => f.write_str(why),
            Self::Config(problems) => super::error::write_problems(f, problems),
        }
    }
}

impl std::error::Error for ReadError {}

/// A function that returns the text of a config, or one line for the operator that says why there
/// is none.
pub type ConfigReader = fn(&Path) -> Result<String, String>;

/// The files of a config that was read: its text at that time, and the paths of the rest.
#[derive(Clone)]
pub struct ConfigFiles {
    path: PathBuf,
    /// The directory against which relative paths in the config are resolved.
    dir: PathBuf,
    reader: ConfigReader,
    text: String,
    /// None if that is `text`.
    shared_text: Option<String>,
    origin: TextOrigin,
    id: Option<String>,
    /// True if this host is none of the servers, and `id` is that of the first one.
    is_elsewhere: bool,
    /// The server's folder in the state dir, if the file may rely on the config stored there.
    server_dir: Option<PathBuf>,
    host_name: String,
    script_names: ScriptNames,
    /// The names of the program's own handlers.
    registered_handlers: Vec<String>,
    /// The cluster's key from the first time that the config was read.
    key: Option<ClusterKey>,
}

/// How the text of a config relates to its file.
#[derive(Clone, Copy)]
enum TextOrigin {
    File,
    /// The reader has converted the file from another format.
    Converted,
    /// It is the cluster's config with the changes of the file.
    Merged,
    /// A program has set some of its keys.
    Overridden,
}

/// Leaves out the text, which may contain the cluster's key.
impl fmt::Debug for ConfigFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("path", &self.path).finish_non_exhaustive()
    }
}

impl ConfigFiles {
    /// Returns the path of the config's file as messages show it.
    #[must_use]
    pub fn file(&self) -> String {
        let path = self.path.display();
        // Line numbers in messages refer to the text, and not to the file.
        match self.origin {
            TextOrigin::File => path.to_string(),
            TextOrigin::Converted => format!("{path}, as converted by `flip import`"),
            TextOrigin::Merged => format!("{path}, merged into the running config"),
            TextOrigin::Overridden => format!("{path}, with the settings of the builder"),
        }
    }

    /// Returns the text as it was read, for messages that point into it; `file` comes from
    /// [`ConfigFiles::file`].
    #[must_use]
    pub fn source<'s>(&'s self, file: &'s str) -> ConfigSource<'s> {
        ConfigSource { file, text: &self.text }
    }

    /// Returns whether the file is that of another tool, which the reader has converted.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_converted(&self) -> bool {
        matches!(self.origin, TextOrigin::Converted)
    }

    /// Returns the names in the config's file that may be scripts.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.script_names.names
    }

    /// Returns the text of the config's file at the time when it was read.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the text as all servers have it, before it was adapted to one that it does not list.
    pub(super) fn shared_text(&self) -> &str {
        self.shared_text.as_deref().unwrap_or(&self.text)
    }

    /// Sets keys at the top level. A text that is no JSON object is left for the parser to report.
    pub(super) fn override_keys(&mut self, keys: &Map<String, Value>) {
        if let Some(Value::Object(mut root)) = config::to_json(&self.text).filter(|_| !keys.is_empty()) {
            root.extend(keys.clone());
            self.text = file_text(&root.into());
            self.origin = TextOrigin::Overridden;
        }
    }

    fn resolve_path(&self, path: &str) -> PathBuf {
        self.dir.join(path)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn scripts_dir(&self) -> PathBuf {
        self.resolve_path(self.script_names.dir.as_deref().unwrap_or(DEFAULT_SCRIPTS_DIR))
    }
}

/// Reads a config that may name the systems of `registry`. `id` is this server's id. Without it the
/// config's `id` counts, or else the name of this host.
///
/// # Errors
/// When a file cannot be read, or the config cannot be used.
pub fn read(path: &Path, id: Option<&str>, registry: &Registry) -> Result<ConfigBundle, ReadError> {
    open(path, path, id, registry, UnlistedHost::ReadAsItself, read_text)?.read()
}

/// Like [`read`], for programs that only show the config and may run on a host that is none of its
/// servers.
///
/// # Errors
/// As [`read`].
pub fn inspect(path: &Path, id: Option<&str>, registry: &Registry) -> Result<ConfigBundle, ReadError> {
    open(path, path, id, registry, UnlistedHost::ReadAsFirstServer, read_text)?.read()
}

/// Like [`read`], and with `anywhere` like [`inspect`], for a file that `reader` turns into a
/// config.
///
/// # Errors
/// As [`read`].
pub fn read_with(
    path: &Path,
    id: Option<&str>,
    registry: &Registry,
    anywhere: bool,
    reader: ConfigReader,
) -> Result<ConfigBundle, ReadError> {
    let unlisted = if anywhere { UnlistedHost::ReadAsFirstServer } else { UnlistedHost::ReadAsItself };
    open(path, path, id, registry, unlisted, reader)?.read()
}

/// Like [`read_with`] with `anywhere`, for a copy of a file that will be installed at `place`: its
/// relative paths are resolved from there.
///
/// # Errors
/// As [`read`].
pub fn inspect_copy(
    path: &Path,
    place: &Path,
    id: Option<&str>,
    registry: &Registry,
    reader: ConfigReader,
) -> Result<ConfigBundle, ReadError> {
    open(path, place, id, registry, UnlistedHost::ReadAsFirstServer, reader)?.read()
}

/// Returns the name of this host.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// How to read a config on a host that is none of its servers.
#[doc(hidden)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum UnlistedHost {
    /// For a daemon, which needs an identity of its own.
    ReadAsItself,
    /// For a program that only shows the config.
    ReadAsFirstServer,
}

/// Reads the text of the config at `path`, whose relative paths will be resolved as if it were at
/// `install_path`.
#[doc(hidden)]
pub fn open(
    path: &Path,
    install_path: &Path,
    id: Option<&str>,
    registry: &Registry,
    unlisted: UnlistedHost,
    reader: ConfigReader,
) -> Result<ConfigFiles, ReadError> {
    let text = reader(path).map_err(ReadError::File)?;
    // Scripts that other users may change are refused, but the owner of the config may change them.
    trust::trust_owner_of(path);

    let source = ConfigSource { file: "", text: &text };
    let host_name = host_name();
    // `own_id` stays `None` if the config's `id` or the host name selects a server, or if nothing
    // does. Only in the last case is there a fallback, the first server.
    let own_id =
        id.map(str::to_owned).or_else(|| config::find_local_server(&source, &host_name, is_local_address));
    let needs_fallback = own_id.is_none() && unlisted == UnlistedHost::ReadAsFirstServer;
    let fallback_id = if needs_fallback { config::fallback_server_id(&source, &host_name) } else { None };
    let is_elsewhere = fallback_id.is_some();
    let server_id = own_id.or(fallback_id);

    // The reader has converted the file if its result differs from the file's plain text. Only a
    // regular file is compared, because a pipe can be read only once.
    let is_converted = path.is_file() && self::read_text(path).is_ok_and(|raw| raw != text);

    let shared_text = text;
    let text =
        text_for_server(shared_text.clone(), server_id.as_deref(), &host_name).map_err(ReadError::File)?;
    let registered_handlers: Vec<_> = registry.known().map(str::to_owned).collect();
    Ok(ConfigFiles {
        path: path.to_owned(),
        dir: install_path.parent().unwrap_or(Path::new("")).to_owned(),
        reader,
        origin: if is_converted { TextOrigin::Converted } else { TextOrigin::File },
        id: server_id,
        is_elsewhere,
        server_dir: None,
        host_name,
        script_names: script_names(&text, &registered_handlers),
        registered_handlers,
        shared_text: (shared_text != text).then_some(shared_text),
        text,
        key: None,
    })
}

/// Returns the text of a config as the server `id` reads it. That is `text` itself, unless the
/// config does not list the server and has `join_systems`, the key that lets unlisted hosts join:
/// then the text is turned into a join config.
fn text_for_server(text: String, id: Option<&str>, host_name: &str) -> Result<String, String> {
    let source = ConfigSource { file: "", text: &text };
    let id = match id {
        Some(id) => id,
        // The config does not list this host, which then goes by its name without the domain.
        None if config::fallback_server_id(&source, host_name).is_some() => {
            host_name.split_once('.').map_or(host_name, |(name, _)| name)
        }
        None => return Ok(text),
    };

    Ok(config::join_config_of_unlisted(&text, id, address_towards)?.unwrap_or(text))
}

/// Returns the address from which this host would send to a member.
fn address_towards(member: &SeedAddress) -> Option<IpAddr> {
    (member.host.as_str(), member.port).to_socket_addrs().ok()?.find_map(source_address)
}

/// Returns the scripts that a config names, without the registered handlers.
fn script_names(text: &str, registered: &[String]) -> ScriptNames {
    let mut names = config::script_names(&ConfigSource { file: "", text });
    names.names.retain(|name| !registered.contains(name));
    names
}

/// Returns the text of a config file.
///
/// # Errors
/// When it cannot be read, is too large or is not UTF-8: one line for the operator.
pub fn read_text(path: &Path) -> Result<String, String> {
    text_file::open(path, config::bounds::FILE_BYTES)
        .map_err(|error| format!("cannot read the config {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::system::memory::Memory;

    const CONFIG: &str = r#"{
        "key": "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "servers": {"a": {"ip": "127.0.0.1", "systems": ["job", "s"]}},
        "cluster": {"system": {
            "job": {"data": ["x"], "post": "after"},
            "s": {"alive": "s", "down": "s", "data": ["y"]}
        }}
    }"#;

    fn registry() -> Registry {
        let mut registry = Registry::default();
        registry.register_tasks("job", |_| std::future::pending());
        registry.register_post("after", |_: &config::System, _: &flip_core::PostCall| {
            Box::pin(std::future::ready(Ok(()))) as crate::system::HookFuture
        });
        registry
    }

    #[test]
    fn a_file_may_name_what_the_program_registered() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        std::fs::write(&path, CONFIG).unwrap();
        std::fs::create_dir(dir.path().join("scripts")).unwrap();
        std::fs::write(dir.path().join("scripts/s.lua"), "return {alive = print, down = print}").unwrap();
        let read = super::read(&path, Some("a"), &registry()).unwrap();
        assert_eq!((read.config.systems[0].alive.as_str(), read.scripts.len()), ("job_up", 1));
        // Without these handlers the names mean nothing.
        let mut other = Registry::default();
        other.register(Memory::default());
        let error = super::read(&path, Some("a"), &other).unwrap_err().to_string();
        assert!(error.contains("job_up") && error.contains("\"after\""), "{error}");
    }

    #[test]
    fn scripts_are_read_again_and_the_file_is_compared() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        let key = dir.path().join("key");
        std::fs::write(&key, PLACEHOLDER_KEY).unwrap();
        let set_mode = |mode| std::fs::set_permissions(&key, PermissionsExt::from_mode(mode)).unwrap();
        set_mode(0o600);
        let text = CONFIG.replace(r#""key": "#, r#""key_file": "key", "cluster_id": "#);
        let text = text.replace(std::str::from_utf8(PLACEHOLDER_KEY).unwrap(), "c");
        std::fs::write(&path, &text).unwrap();
        std::fs::create_dir(dir.path().join("scripts")).unwrap();
        let script = dir.path().join("scripts/s.lua");
        std::fs::write(&script, "return {alive = print, down = print}").unwrap();
        let read = super::read(&path, Some("a"), &registry()).unwrap();
        let again = read.files.reread().unwrap().scripts;
        assert!(read.scripts.changed_in(&again).is_empty());
        std::fs::write(&script, "return {alive = print, down = function() end}").unwrap();
        assert_eq!(read.scripts.changed_in(&read.files.reread().unwrap().scripts), ["s"]);
        std::fs::write(&script, "return {\nalive = print, down =").unwrap();
        let why = read.files.reread().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("scripts/s.lua:2: "), "{why:?}");
        std::fs::write(&script, "return {alive = print}").unwrap();
        let why = read.files.reread().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("has no function `down`"), "{why:?}");
        std::fs::remove_file(&script).unwrap();
        let known = format!("{:?}", read.files.reread().unwrap().known);
        assert!(known.contains("Missing(") && known.contains("scripts/s.lua"), "{known}");

        // A script that no config names yet is available for systems that are added later. Until
        // then, an error in it matters to nobody.
        std::fs::write(&script, "return {alive = print, down = print}").unwrap();
        std::fs::write(dir.path().join("scripts/later.lua"), "return {alive = print}").unwrap();
        std::fs::write(dir.path().join("scripts/broken.lua"), "return {").unwrap();
        std::fs::write(dir.path().join("scripts/no name.lua"), "return {").unwrap();
        let again = read.files.reread().unwrap();
        assert_eq!((again.scripts.len(), again.known.len()), (2, read.known.len() + 2));

        set_mode(0o604);
        let why = read.files.reread().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("chmod 600 "), "{why:?}");
        set_mode(0o640);
        let again = read.files.reread().unwrap();
        assert_eq!((again.text.as_str(), again.other_key), (read.files.text(), false));
        std::fs::write(&key, [PLACEHOLDER_KEY, b"\n"].concat()).unwrap();
        assert!(!read.files.reread().unwrap().other_key);
        std::fs::write(&key, b"f".repeat(64)).unwrap();
        assert!(read.files.reread().unwrap().other_key);
        let write_key = |key: &str| {
            std::fs::write(&path, text.replace(r#""key_file": "key""#, &format!(r#""key": "{key}""#)))
        };
        write_key(std::str::from_utf8(PLACEHOLDER_KEY).unwrap()).unwrap();
        assert!(!read.files.reread().unwrap().other_key, "it is the same key at another place");
        write_key(&"f".repeat(64)).unwrap();
        assert!(read.files.reread().unwrap().other_key);
        std::fs::write(&path, &text).unwrap();
        std::fs::write(&key, "").unwrap();
        let why = read.files.reread().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("key"), "{why:?}");
        std::fs::write(&key, PLACEHOLDER_KEY).unwrap();
        std::fs::write(&path, text + "\n").unwrap();
        assert_ne!(read.files.reread().unwrap().text, read.files.text());
        std::fs::write(&path, "{").unwrap();
        assert!(read.files.reread().unwrap_err()[0].contains("cluster.json:1:"));
        std::fs::remove_file(&path).unwrap();
        assert!(read.files.reread().unwrap_err()[0].contains("cannot read the config"));
    }
}

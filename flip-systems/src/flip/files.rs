//! Reading a config from disk: its file, the key file that it names, and the scripts next to it.

use std::fmt;
use std::fs::Metadata;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use flip_core::catalog::{self, Catalog, File, Known, Local};
use flip_core::config::{
    self, ClusterKey, Config, Overrides, Peer, Problem, Script, ScriptFound, ScriptNames, Severity, Source,
};

use flip_core::wire::ring::key_id;
use serde_json::{Map, Value};

use crate::flip::registry::Registry;
use crate::lua::Scripts;
use crate::lua::script::{self, Form};
use crate::net::udp::is_here;
use crate::process::trust;

/// The directory of scripts, unless `scripts_dir` names another one.
const DIR: &str = "scripts";
/// How many bytes of a key file are read. The rules refuse a file that is longer than a key.
const KEY: u64 = 64 * 1024;
/// A stand-in for the key when only the scripts matter.
const SOME_KEY: &[u8] = b"0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A config that was read, with everything found on the way.
#[derive(Debug)]
pub struct Read {
    /// The config.
    pub config: Config,
    /// Settings that may have surprising effects, in the order of the file.
    pub warnings: Vec<Problem>,
    /// The scripts that it names and all others of the directory, compiled.
    pub scripts: Scripts,
    /// Whether each of those names has a script, and which functions that has.
    pub known: Vec<Known>,
    /// The part that concerns the whole cluster.
    pub file: File,
    /// The part that concerns this server alone.
    pub local: Local,
    /// The files that it was read from.
    pub files: Files,
    /// This server's entry, if the file is that of a server that joins a cluster. `config` then
    /// describes a cluster of this server alone.
    pub joining: Option<Map<String, Value>>,
    /// The members that such a file names; they are asked to let this server in.
    pub members: Vec<Peer>,
    /// True if [`look`] read it on a host that is none of its servers. It is then read as on the
    /// first server.
    pub elsewhere: bool,
}

/// The reason why a config could not be read.
#[derive(Debug)]
pub enum ReadError {
    /// A file could not be read: a message for the operator.
    File(String),
    /// The errors in the config, each with its place, and the warnings.
    Config(Vec<Problem>),
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(why) => f.write_str(why),
            Self::Config(problems) => {
                let problems: Vec<_> = problems.iter().map(ToString::to_string).collect();
                f.write_str(&problems.join("\n\n"))
            }
        }
    }
}

impl std::error::Error for ReadError {}

/// A function that returns the text of a config, or one line for the operator that says why there
/// is none.
pub type Reader = fn(&Path) -> Result<String, String>;

/// The files of a config that was read: its text at that time, and the paths of the rest.
#[derive(Clone)]
pub struct Files {
    path: PathBuf,
    /// The folder where relative paths in the config begin.
    dir: PathBuf,
    reader: Reader,
    /// The text is not that of the file: the reader translated it.
    translated: bool,
    text: String,
    id: Option<String>,
    host_name: String,
    names: ScriptNames,
    /// The names of the program's own handlers.
    native: Vec<String>,
    /// The cluster's key from the first time that the config was read.
    key: Option<ClusterKey>,
}

/// Leaves out the text, which may contain the cluster's key.
impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").field("path", &self.path).finish_non_exhaustive()
    }
}

/// Reads a config that may name the systems of `registry`. `id` is this server's id. Without it the
/// config's `id` counts, or else the name of this host.
///
/// # Errors
/// When a file cannot be read, or the config cannot be used.
pub fn read(path: &Path, id: Option<&str>, registry: &Registry) -> Result<Read, ReadError> {
    read_as((path, path), id, registry, (false, text))
}

/// Like [`read`], for programs that only show the config and may run on a host that is none of its
/// servers.
///
/// # Errors
/// As [`read`].
pub fn look(path: &Path, id: Option<&str>, registry: &Registry) -> Result<Read, ReadError> {
    read_as((path, path), id, registry, (true, text))
}

/// Like [`read`], and with `anywhere` like [`look`], for a file that `reader` turns into a config.
///
/// # Errors
/// As [`read`].
pub fn read_by(
    path: &Path,
    id: Option<&str>,
    registry: &Registry,
    anywhere: bool,
    reader: Reader,
) -> Result<Read, ReadError> {
    read_as((path, path), id, registry, (anywhere, reader))
}

/// Like [`read_by`] with `anywhere`, for a copy of the file that will lie at `place`: relative
/// paths in it begin there.
///
/// # Errors
/// As [`read`].
pub fn look_at_copy(
    path: &Path,
    place: &Path,
    id: Option<&str>,
    registry: &Registry,
    reader: Reader,
) -> Result<Read, ReadError> {
    read_as((path, place), id, registry, (true, reader))
}

/// Returns the name of this host.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn read_as(
    (path, place): (&Path, &Path),
    id: Option<&str>,
    registry: &Registry,
    (anywhere, reader): (bool, Reader),
) -> Result<Read, ReadError> {
    let text = reader(path).map_err(ReadError::File)?;
    trust::trust_owner_of(path);
    let native: Vec<_> = registry.known().map(str::to_owned).collect();
    let source = Source { file: "", text: &text };
    let names = names(&source, &native);
    let host_name = host_name();
    let id = id.map(str::to_owned).or_else(|| config::server_here(&source, &host_name, is_here));
    let other = if anywhere && id.is_none() { config::first_of_others(&source, &host_name) } else { None };
    let elsewhere = other.is_some();
    let id = id.or(other);
    // A pipe can be read only once.
    let translated = path.is_file() && self::text(path).is_ok_and(|own| own != text);
    let dir = place.parent().unwrap_or(Path::new("")).to_owned();
    let path = path.to_owned();
    let mut files = Files { path, dir, reader, translated, id, host_name, names, native, text, key: None };
    let key_file = match config::key_file_path(&files.source(&files.file())) {
        Some(path) => Some(read_key(&files.beside(&path)).map_err(ReadError::File)?),
        None => None,
    };
    let key = key_file.as_ref().map(|(content, _)| content.as_slice());
    let Loaded { config, mut warnings, joining, members, scripts, known, parts: (file, local) } =
        files.load(key).map_err(ReadError::Config)?;
    files.key = Some(config.key.clone());
    if let Some((_, Some(message))) = &key_file {
        let help = "chmod 600 the file, unless all of the group may forge messages of this cluster";
        let source = files.file();
        let source = files.source(&source);
        warnings.push(Problem::at(&source, Severity::Warning, &["key_file"], message, Some(help)));
    }
    warnings.extend(exposed_secret(&files));
    Ok(Read { config, warnings, scripts, known, file, local, files, joining, members, elsewhere })
}

/// Warns about a secret in a config that every user of this host can read. It is no error, because
/// such a config has always started.
fn exposed_secret(files: &Files) -> Option<Problem> {
    use std::os::unix::fs::PermissionsExt as _;
    let found = std::fs::metadata(&files.path).ok().filter(Metadata::is_file)?;
    let mode = Some(found.permissions().mode() & 0o777).filter(|mode| mode & 0o004 != 0)?;
    let file = files.file();
    let source = files.source(&file);
    let secrets = config::secret_paths(&source);
    let path: Vec<_> = secrets.first()?.iter().map(String::as_str).collect();
    let (secret, or) = match path[..] {
        ["key"] => ("the key in it, and so forge messages of this cluster", ", or use `key_file`"),
        _ => ("the password or token in it", ""),
    };
    let message = format!("everybody on this host can read this config (mode {mode:03o}) and {secret}");
    let help = format!("chmod o-r {}{or}", files.path.display());
    Some(Problem::at(&source, Severity::Warning, &path, &message, Some(&help)))
}

/// Returns the scripts that a config names, without the native handlers.
fn names(source: &Source<'_>, native: &[String]) -> ScriptNames {
    let mut names = config::script_names(source);
    names.names.retain(|name| !native.contains(name));
    names
}

impl Files {
    /// Returns the path of the config's file as messages show it.
    #[must_use]
    pub fn file(&self) -> String {
        let path = self.path.display();
        // Lines in messages are those of the translation.
        if self.translated { format!("{path}, as `flip import` writes it") } else { path.to_string() }
    }

    /// Returns the text as it was read, for messages that point into it; `file` comes from
    /// [`Files::file`].
    #[must_use]
    pub fn source<'s>(&'s self, file: &'s str) -> Source<'s> {
        Source { file, text: &self.text }
    }

    /// Reads the config and its scripts again, compiles them, and checks that they fit together.
    ///
    /// # Errors
    /// Everything that is wrong with them: one line for each problem, with file and line.
    pub fn again(&self) -> Result<Again, Vec<String>> {
        let text = (self.reader)(&self.path).map_err(|why| vec![why])?;
        let (mut key, mut is_known) = (SOME_KEY.to_vec(), true);
        if let Some(path) = config::key_file_path(&Source { file: "", text: &text }) {
            let path = self.beside(&path);
            is_known = false;
            // A daemon that has dropped root may not be able to see or read the file. It still has
            // its key.
            if let Ok(found) = std::fs::metadata(&path) {
                check_mode(&path, &found).map_err(|why| vec![why])?;
                // Reading a pipe could block forever.
                if found.is_file()
                    && let Ok((content, _)) = read_key(&path)
                {
                    (key, is_known) = (content, true);
                }
            }
        }
        let mut names = names(&Source { file: "", text: &text }, &self.native);
        if config::is_joining(&text) {
            // The cluster decides on the systems, so scripts that were known before stay.
            let more = self.names.names.iter().filter(|name| !names.names.contains(name)).cloned();
            names.names.extend(more.collect::<Vec<_>>());
        }
        let files = Self { text, names, ..self.clone() };
        let Loaded { config, scripts, known, parts: (file, _), .. } =
            files.load(Some(&key)).map_err(lines)?;
        let other_key = is_known && self.key.as_ref() != Some(&config.key);
        let key_id = is_known.then(|| key_id(&config.key));
        Ok(Again { text: files.text, file, scripts, known, other_key, key_id })
    }

    /// Reads the scripts that the cluster's catalog names, for a server that joined. The result is
    /// also stored in `local`.
    ///
    /// # Errors
    /// As [`Files::again`].
    pub fn with_catalog(&mut self, catalog: &Catalog, local: &mut Local) -> Result<Scripts, Vec<String>> {
        self.names = catalog::script_names(catalog, local);
        self.names.names.retain(|name| !self.native.contains(name));
        let Loaded { scripts, known, .. } = self.load(Some(SOME_KEY)).map_err(lines)?;
        *local = local.clone().with_scripts(known);
        Ok(scripts)
    }

    /// Returns the names in the config's file that may be scripts.
    #[must_use]
    pub fn names(&self) -> &[String] {
        &self.names.names
    }

    /// Returns the text of the config's file at the time when it was read.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    fn beside(&self, path: &str) -> PathBuf {
        self.dir.join(path)
    }

    fn load(&self, key_file: Option<&[u8]>) -> Result<Loaded, Vec<Problem>> {
        let file = self.file();
        let dir = self.beside(self.names.dir.as_deref().unwrap_or(DIR));
        let mut scripts = Scripts::default();
        // A change of the cluster may name scripts that the file does not, either later or before
        // this start.
        let more = script::list(&dir).into_iter().filter(|name| {
            let names = [&self.names.names, &self.native];
            !names.iter().any(|names| names.contains(name))
        });
        let names: Vec<_> = self.names.names.iter().cloned().chain(more).collect();
        let find = |name: &String| match find(&dir, name, &mut scripts) {
            // Without scripts, only the handlers of this program can be meant.
            FoundScript::Wrong(why) if !cfg!(feature = "lua") => {
                FoundScript::Wrong(format!("{why}; its handlers are {}", self.native.join(", ")))
            }
            found => found,
        };
        let found: Vec<_> = names.iter().map(String::as_str).zip(names.iter().map(find)).collect();
        let native = self.native.iter().map(|name| Script { name, found: ScriptFound::Body });
        let told = found.iter().map(|(name, found)| Script { name, found: found.told() });
        let told: Vec<_> = native.chain(told).collect();
        let source = self.source(&file);
        let overrides = Overrides {
            id: self.id.as_deref(),
            host_name: Some(&self.host_name),
            // A key file that the config does not name would be refused.
            key_file: key_file.filter(|_| config::key_file_path(&source).is_some()),
            scripts: &told,
        };
        let (config, warnings, joining, members) = if config::is_joining(source.text) {
            let config::Joining { config, entry, members, warnings } =
                config::load_joining(&source, &overrides)?;
            (config, warnings, Some(entry), members)
        } else {
            let config::Loaded { config, warnings } = config::load(&source, &overrides)?;
            (config, warnings, None, Vec::new())
        };
        let parts = catalog::open(source.text, &config, &told);
        let known = told.iter().map(Known::of).collect();
        Ok(Loaded { config, warnings, joining, members, scripts, known, parts })
    }
}

/// The result of loading a config's file.
struct Loaded {
    config: Config,
    warnings: Vec<Problem>,
    joining: Option<Map<String, Value>>,
    members: Vec<Peer>,
    scripts: Scripts,
    known: Vec<Known>,
    /// The parts for the cluster and for this server.
    parts: (File, Local),
}

/// The content of the files when they are read again.
#[derive(Debug)]
pub struct Again {
    /// The config's text.
    pub text: String,
    /// The part of it for the whole cluster.
    pub file: File,
    /// All scripts, as in [`Read`].
    pub scripts: Scripts,
    /// The scripts found, as in [`Read`].
    pub known: Vec<Known>,
    /// True if the config, or its key file, has a different key from the first time.
    pub other_key: bool,
    /// Id of that key, if it could be read.
    pub key_id: Option<u8>,
}

/// Formats errors as one line each.
fn lines(problems: Vec<Problem>) -> Vec<String> {
    let mut lines = Vec::new();
    let mut messages = Vec::new();
    for problem in problems.into_iter().filter(|problem| problem.severity == Severity::Error) {
        // A script that is used in several places is reported once.
        if messages.contains(&problem.message) {
            continue;
        }
        let Problem { file, line, column, message, help, .. } = problem;
        let help = help.map(|help| format!(" ({help})")).unwrap_or_default();
        lines.push(format!("{file}:{line}:{column}: {message}{help}"));
        messages.push(message);
    }
    lines
}

/// The result of looking for a script by name.
enum FoundScript {
    Body,
    Functions(Vec<String>),
    Missing(String),
    Wrong(String),
}

impl FoundScript {
    fn told(&self) -> ScriptFound<'_> {
        match self {
            Self::Body => ScriptFound::Body,
            Self::Functions(names) => ScriptFound::Functions(names),
            Self::Missing(path) => ScriptFound::Missing(path),
            Self::Wrong(why) => ScriptFound::Wrong(why),
        }
    }
}

fn find(dir: &Path, name: &str, scripts: &mut Scripts) -> FoundScript {
    match script::find(dir, name) {
        Ok(None) => FoundScript::Missing(dir.join(format!("{name}.lua")).display().to_string()),
        Err(why) => FoundScript::Wrong(why),
        Ok(Some(script)) => {
            let found = match &script.form {
                Form::Body => FoundScript::Body,
                Form::Functions(names) => FoundScript::Functions(names.clone()),
            };
            scripts.add(script);
            found
        }
    }
}

/// Returns the text of a config file.
///
/// # Errors
/// When it cannot be read or is no text: one line for the operator.
pub fn text(path: &Path) -> Result<String, String> {
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read the config {file}: {error}"))?;
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        let line = error.as_bytes()[..at].iter().filter(|byte| **byte == b'\n').count() + 1;
        format!("{file}:{line}: byte {at} is not UTF-8; save the file as UTF-8")
    })
}

/// Returns the content of the key file, and a warning if its permissions are too open.
fn read_key(path: &Path) -> Result<(Vec<u8>, Option<String>), String> {
    use std::io::Read as _;
    let refused = |error: std::io::Error| {
        let path = path.display();
        let help = match error.kind() {
            ErrorKind::NotFound => format!(
                "\n  help: copy it from another server of the cluster; on the first one, `flip keygen --out {path}` makes it"
            ),
            ErrorKind::PermissionDenied => "\n  help: run this as root, or as the daemon's user".to_owned(),
            _ => String::new(),
        };
        format!("cannot read the key file {path}: {error}{help}")
    };
    let file = std::fs::File::open(path).map_err(refused)?;
    let found = file.metadata().map_err(refused)?;
    if found.is_dir() {
        return Err(format!("`key_file` is the folder {}: name the file in it", path.display()));
    }
    let warning = check_mode(path, &found)?;
    let mut content = Vec::new();
    file.take(KEY).read_to_end(&mut content).map_err(refused)?;
    Ok((content, warning))
}

/// Refuses a key that every user of this host can read. A group may be allowed to read it on
/// purpose (root:flip 0640), so this only returns a warning for that.
fn check_mode(path: &Path, found: &Metadata) -> Result<Option<String>, String> {
    use std::os::unix::fs::PermissionsExt as _;
    let (mode, path) = (found.permissions().mode() & 0o777, path.display());
    if mode & 0o004 != 0 {
        return Err(format!(
            "everybody on this host can read the key file {path} (mode {mode:03o}), and so forge messages of this \
             cluster; chmod 600 {path}"
        ));
    }
    Ok((mode & 0o040 != 0).then(|| format!("its group can read the key file {path} (mode {mode:03o})")))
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
            "job": {"data": ["x"], "post": "told"},
            "s": {"alive": "s", "down": "s", "data": ["y"]}
        }}
    }"#;

    fn registry() -> Registry {
        let mut registry = Registry::default();
        registry.register_tasks("job", |_| std::future::pending());
        registry.register_post("told", |_: &config::System, _: &flip_core::PostCall| {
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
        assert!(error.contains("job_up") && error.contains("\"told\""), "{error}");
    }

    #[test]
    fn scripts_are_read_again_and_the_file_is_compared() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        let key = dir.path().join("key");
        std::fs::write(&key, SOME_KEY).unwrap();
        let set_mode = |mode| std::fs::set_permissions(&key, PermissionsExt::from_mode(mode)).unwrap();
        set_mode(0o600);
        let text = CONFIG.replace(r#""key": "#, r#""key_file": "key", "cluster_id": "#);
        let text = text.replace(std::str::from_utf8(SOME_KEY).unwrap(), "c");
        std::fs::write(&path, &text).unwrap();
        std::fs::create_dir(dir.path().join("scripts")).unwrap();
        let script = dir.path().join("scripts/s.lua");
        std::fs::write(&script, "return {alive = print, down = print}").unwrap();
        let read = super::read(&path, Some("a"), &registry()).unwrap();
        let again = read.files.again().unwrap().scripts;
        assert!(read.scripts.changed_in(&again).is_empty());
        std::fs::write(&script, "return {alive = print, down = function() end}").unwrap();
        assert_eq!(read.scripts.changed_in(&read.files.again().unwrap().scripts), ["s"]);
        std::fs::write(&script, "return {\nalive = print, down =").unwrap();
        let why = read.files.again().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("scripts/s.lua:2: "), "{why:?}");
        std::fs::write(&script, "return {alive = print}").unwrap();
        let why = read.files.again().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("has no function `down`"), "{why:?}");
        std::fs::remove_file(&script).unwrap();
        let known = format!("{:?}", read.files.again().unwrap().known);
        assert!(known.contains("Missing(") && known.contains("scripts/s.lua"), "{known}");

        // A script that no config names yet is available for systems that are added later. Until
        // then, an error in it matters to nobody.
        std::fs::write(&script, "return {alive = print, down = print}").unwrap();
        std::fs::write(dir.path().join("scripts/later.lua"), "return {alive = print}").unwrap();
        std::fs::write(dir.path().join("scripts/broken.lua"), "return {").unwrap();
        std::fs::write(dir.path().join("scripts/no name.lua"), "return {").unwrap();
        let again = read.files.again().unwrap();
        assert_eq!((again.scripts.len(), again.known.len()), (2, read.known.len() + 2));

        set_mode(0o604);
        let why = read.files.again().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("chmod 600 "), "{why:?}");
        set_mode(0o640);
        let again = read.files.again().unwrap();
        assert_eq!((again.text.as_str(), again.other_key), (read.files.text(), false));
        std::fs::write(&key, [SOME_KEY, b"\n"].concat()).unwrap();
        assert!(!read.files.again().unwrap().other_key);
        std::fs::write(&key, b"f".repeat(64)).unwrap();
        assert!(read.files.again().unwrap().other_key);
        let said = |key: &str| {
            std::fs::write(&path, text.replace(r#""key_file": "key""#, &format!(r#""key": "{key}""#)))
        };
        said(std::str::from_utf8(SOME_KEY).unwrap()).unwrap();
        assert!(!read.files.again().unwrap().other_key, "it is the same key at another place");
        said(&"f".repeat(64)).unwrap();
        assert!(read.files.again().unwrap().other_key);
        std::fs::write(&path, &text).unwrap();
        std::fs::write(&key, "").unwrap();
        let why = read.files.again().unwrap_err();
        assert!(why.len() == 1 && why[0].contains("key"), "{why:?}");
        std::fs::write(&key, SOME_KEY).unwrap();
        std::fs::write(&path, text + "\n").unwrap();
        assert_ne!(read.files.again().unwrap().text, read.files.text());
        std::fs::write(&path, "{").unwrap();
        assert!(read.files.again().unwrap_err()[0].contains("cluster.json:1:"));
        std::fs::remove_file(&path).unwrap();
        assert!(read.files.again().unwrap_err()[0].contains("cannot read the config"));
    }
}

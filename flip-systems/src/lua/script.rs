//! Scripts, which are found by plain names in one directory and compiled once.
//!
//! A script runs once when it is read, because only that shows whether it returns functions or is
//! the body of a hook. The API does nothing in that run, so `observe` and `announce` never run a
//! body.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mlua::StdLib;
use mlua::chunk::Compiler;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use super::dry_run::ScriptShape;
use super::engine::ScriptHook;
use super::library::{self, Source, SourceReader};
use super::limits::{self, MAX_SCRIPT_BYTES};
use super::{dry_run, lint, sandbox};
pub use crate::aliases::lua_script::*;
use crate::process::trust;

/// The form of a script, which its chunk reveals when it is read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Form {
    /// The body of one hook.
    Body,
    /// A table of functions with these names.
    Functions(Vec<String>),
}

/// A compiled script.
pub struct Script {
    /// The name in the config.
    pub name: String,
    /// The path of the file as messages show it.
    pub file: String,
    /// Created by our own compiler from text a moment ago. Bytecode from anywhere else is not safe
    /// to run, so none is ever read from a file.
    pub(super) bytecode: Vec<u8>,
    /// Its form.
    pub form: Form,
    pub(super) shape: ScriptShape,
    pub(super) libraries: StdLib,
    pub(super) modules: Arc<Modules>,
    /// A hook function that the script defines but does not return.
    unreturned_hook: Option<&'static str>,
    /// Hints for lines that use a function which the sandbox lacks, by line number.
    hints: BTreeMap<usize, String>,
}

/// The file and the bytecode of each module that a script requires, by name.
pub(super) type Modules = BTreeMap<String, (String, Vec<u8>)>;

impl std::fmt::Debug for Script {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Script({})", self.file)
    }
}

impl Script {
    /// Compiles a text. `file` is its name in messages.
    ///
    /// # Errors
    /// One line for the operator, with file and line.
    pub fn compile(name: &str, file: &str, text: &[u8]) -> Result<Self, String> {
        Self::compile_with(name, decode(file.to_owned(), text)?, &|_| Ok(None))
    }

    fn compile_with(name: &str, source: Source, read: SourceReader<'_>) -> Result<Self, String> {
        let bytecode = compile_source(&source)?;
        let Source { file, text } = source;
        let mut libraries = sandbox::required_libraries(&text);
        let mut modules = Modules::new();
        for (name, module) in library::required_by(&text, read)? {
            libraries |= sandbox::required_libraries(&module.text);
            modules.insert(name, (module.file.clone(), compile_source(&module)?));
        }
        let (name, hints) = (name.to_owned(), lint::hints_by_line(&text));
        let (form, shape, modules) = (Form::Body, ScriptShape::default(), Arc::new(modules));
        let mut script =
            Self { name, file, bytecode, form, shape, libraries, modules, unreturned_hook: None, hints };
        match dry_run::inspect(&script) {
            Some((Form::Body, _)) => script.unreturned_hook = lint::unused_hook(&text),
            Some((form, shape)) => (script.form, script.shape) = (form, shape),
            None => {}
        }
        Ok(script)
    }

    /// Returns why none of its functions can ever run; none if they can.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let (file, name) = (&self.file, self.unreturned_hook?);
        Some(format!(
            "{file}: the function `{name}` is never called because the script does not return \
             it; end the script with `return {{ \
             {name} = {name} }}`, or with `return M` if the function belongs to a table M"
        ))
    }

    /// Adds the remedy to an error that begins with file and line, if the line uses a function that
    /// scripts do not have. Luau reports the line number only as part of the message.
    pub(super) fn with_hint(&self, error: String) -> String {
        let line = error.strip_prefix(&self.file).and_then(|rest| rest.strip_prefix(':'));
        let line = line.and_then(|rest| rest.split(':').next()?.parse::<usize>().ok());
        match line.and_then(|line| self.hints.get(&line)) {
            Some(remedy) => format!("{error}; {remedy}"),
            None => error,
        }
    }

    /// Returns whether it does the same as another one. Differences in comments and blanks do not
    /// count, unless they move a line.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.name == other.name
            && self.bytecode == other.bytecode
            && self.form == other.form
            && self.modules == other.modules
    }

    /// Returns the memory in bytes that it uses while no call runs.
    #[must_use]
    pub fn size(&self) -> usize {
        size_of::<Self>() + self.name.capacity() + self.file.capacity() + self.bytecode.capacity()
    }

    pub(super) fn has_function(&self, name: &str) -> bool {
        matches!(&self.form, Form::Functions(names) if names.iter().any(|known| known == name))
    }

    /// Returns whether the key of `config` that has its name holds settings for it alone. A script that
    /// does not list its `settings` may use that key for something else.
    pub(super) fn has_own_settings(&self) -> bool {
        self.shape.settings.as_ref().is_some_and(|settings| !settings.contains(&self.name))
    }

    /// Returns whether it has something to run for this hook. The body of a hook works for bringing
    /// items up, taking them down and checking them, whatever its name.
    #[must_use]
    pub fn has(&self, hook: ScriptHook) -> bool {
        match &self.form {
            Form::Body => {
                matches!(hook, ScriptHook::Alive | ScriptHook::Down | ScriptHook::Check | ScriptHook::Post)
            }
            Form::Functions(_) => self.has_function(hook.name()),
        }
    }
}

fn decode(file: String, text: &[u8]) -> Result<Source, String> {
    if text.len() > MAX_SCRIPT_BYTES {
        let size = text.len();
        return Err(format!("{file}: the script is too large ({size} bytes, maximum {MAX_SCRIPT_BYTES})"));
    }
    let text = std::str::from_utf8(text).map_err(|error| {
        let line = text[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
        format!("{file}:{line}: not UTF-8; expected Lua source code, not bytecode")
    })?;
    // Some editors begin a file with a byte order mark.
    Ok(Source { text: text.trim_start_matches('\u{feff}').to_owned(), file })
}

fn compile_source(Source { file, text }: &Source) -> Result<Vec<u8>, String> {
    // Messages need line numbers, and nothing is reordered in a way that a debugger would notice.
    let compiler = Compiler::new().set_optimization_level(1).set_debug_level(1);
    compiler.compile(text).map_err(|error| {
        let message = match error {
            mlua::Error::SyntaxError { message, .. } => message,
            other => other.to_string(),
        };
        // The message begins with the line number.
        format!("{file}:{}", message.lines().next().unwrap_or(" syntax error"))
    })
}

/// The scripts of a config.
#[derive(Clone, Debug, Default)]
pub struct Scripts {
    by_name: BTreeMap<String, Arc<Script>>,
    config_dir: Option<PathBuf>,
}

impl Scripts {
    /// Returns an empty set for a config in this directory, at which the scripts' relative paths begin.
    pub(crate) fn for_config_in(dir: &Path) -> Self {
        Self { by_name: BTreeMap::new(), config_dir: std::path::absolute(dir_or_cwd(dir)).ok() }
    }

    pub(super) fn config_dir(&self) -> Option<&Path> {
        self.config_dir.as_deref()
    }

    /// Returns the script of this name, or else the built-in one.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<Script>> {
        self.by_name.get(name).or_else(|| library::script(name))
    }

    /// Returns all scripts, ordered by name.
    pub fn each(&self) -> impl Iterator<Item = &Arc<Script>> {
        self.by_name.values()
    }

    /// Adds the scripts of `other` whose names are missing here.
    #[must_use]
    pub fn or(mut self, other: &Self) -> Self {
        for (name, script) in &other.by_name {
            self.by_name.entry(name.clone()).or_insert_with(|| Arc::clone(script));
        }
        self
    }

    /// Returns the names of scripts that differ in `other`, or are missing there.
    #[must_use]
    pub fn changed_in(&self, other: &Self) -> Vec<String> {
        let same = |script: &Script| other.get(&script.name).is_some_and(|other| other.is_same(script));
        self.each().filter(|script| !same(script)).map(|script| script.name.clone()).collect()
    }

    /// Adds a script. It replaces one with the same name.
    pub fn add(&mut self, script: Script) {
        self.by_name.insert(script.name.clone(), Arc::new(script));
    }

    /// Returns the number of scripts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    /// Returns whether there are no scripts.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }
}

/// Returns whether a name is allowed for scripts: letters, digits, `.`, `_` and `-`, not hidden.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns the names of all scripts in `dir`, ascending. If there are more than
/// [`limits::MAX_SCRIPTS`], the first ones are returned.
#[must_use]
pub fn list(dir: &Path) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(dir_or_cwd(dir)) else { return Vec::new() };
    let name = |entry: std::fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        name.strip_suffix(".lua").filter(|name| is_valid_name(name)).map(str::to_owned)
    };
    let mut names: Vec<_> = entries.filter_map(|entry| name(entry.ok()?)).collect();
    names.sort_unstable();
    names.truncate(limits::MAX_SCRIPTS);
    names
}

/// Returns the names of the scripts that are built into the program.
pub(crate) fn built_in_names() -> impl Iterator<Item = String> {
    library::SCRIPTS.iter().map(|(name, _)| (*name).to_owned())
}

/// Finds `<dir>/<name>.lua` and compiles it. Returns `None` if there is no such file.
///
/// # Errors
/// One line for the operator if the file exists and cannot be used.
pub fn find(dir: &Path, name: &str) -> Result<Option<Script>, String> {
    if !is_valid_name(name) {
        return Err(format!(
            "\"{}\" is not a valid script name; expected letters, digits, `.`, `_` and `-`: scripts are \
             loaded only from {}",
            name.escape_default(),
            dir.display()
        ));
    }
    let read_module = |name: &str| if is_valid_name(name) { read_source(dir, name) } else { Ok(None) };
    read_source(dir, name)?.map(|source| Script::compile_with(name, source, &read_module)).transpose()
}

fn read_source(dir: &Path, name: &str) -> Result<Option<Source>, String> {
    let path = dir.join(format!("{name}.lua"));
    let file = path.display().to_string();
    let text = match read_beneath(dir, name) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) if error.raw_os_error() == Some(Errno::XDEV.raw_os_error()) => {
            let dir = dir.display();
            return Err(format!(
                "{file} is a symlink that points outside {dir}; replace it with the script itself"
            ));
        }
        Err(error) => return Err(format!("cannot read {file}: {error}")),
    };
    if let Some(why) = trust::refusal(&path) {
        return Err(why);
    }
    decode(file, &text).map(Some)
}

/// Reads a file that really is in `dir`: the kernel itself refuses links that point out of it.
fn read_beneath(dir: &Path, name: &str) -> io::Result<Vec<u8>> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC;
    let dir = rustix::fs::openat(CWD, dir_or_cwd(dir), flags | OFlags::DIRECTORY, Mode::empty())?;
    // Opened without blocking, so that a FIFO of this name cannot hold up the caller.
    let (flags, name) = (flags | OFlags::NONBLOCK, format!("{name}.lua"));
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    let file = match rustix::fs::openat2(&dir, &name, flags, Mode::empty(), resolve) {
        // systemd denies this call to services with RestrictSUIDSGID=yes. Sandboxes and old kernels
        // lack it too.
        Err(Errno::NOSYS | Errno::PERM) => open_beneath(&dir, &name, flags)?,
        opened => opened?,
    };
    let file = File::from(file);
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let mut text = Vec::new();
    file.take(MAX_SCRIPT_BYTES as u64 + 1).read_to_end(&mut text)?;
    Ok(text)
}

/// Opens a file of a directory without openat2. A link is accepted if its target is beneath the
/// directory.
fn open_beneath(dir: &OwnedFd, name: &str, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let path_of = |file: &OwnedFd| std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
    let file = rustix::fs::openat(dir, name, flags, Mode::empty())?;
    match (path_of(&file), path_of(dir)) {
        (Ok(file), Ok(dir)) if !file.starts_with(&dir) => Err(Errno::XDEV),
        (Ok(_), Ok(_)) => Ok(file),
        (Err(_), _) | (_, Err(_)) => Err(Errno::NOSYS),
    }
}

fn dir_or_cwd(dir: &Path) -> PathBuf {
    if dir.as_os_str().is_empty() { PathBuf::from(".") } else { dir.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names() {
        for name in ["a", "web_up", "web-2.old", "A9"] {
            assert!(is_valid_name(name), "{name}");
        }
        for name in ["", ".", "..", ".hidden", "a/b", "../a", "/etc/x", "a b", "ä", "a\0"] {
            assert!(!is_valid_name(name), "{name}");
        }
    }

    #[test]
    fn scripts_are_read_beneath_their_directory_only() {
        let dir = tempfile::tempdir().unwrap();
        let scripts = dir.path().join("scripts");
        std::fs::create_dir(&scripts).unwrap();
        std::fs::write(scripts.join("good.lua"), "return true").unwrap();
        std::fs::write(dir.path().join("outside.lua"), "return true").unwrap();
        std::os::unix::fs::symlink("good.lua", scripts.join("inside.lua")).unwrap();
        std::os::unix::fs::symlink("../outside.lua", scripts.join("leaves.lua")).unwrap();
        std::os::unix::fs::symlink("/etc/passwd", scripts.join("absolute.lua")).unwrap();
        std::fs::create_dir(scripts.join("folder.lua")).unwrap();
        rustix::fs::mkfifoat(CWD, scripts.join("fifo.lua"), Mode::RUSR).unwrap();
        assert!(find(&scripts, "good").unwrap().is_some());
        assert!(find(&scripts, "inside").unwrap().is_some(), "a link within the directory");
        assert!(find(&scripts, "none").unwrap().is_none());
        let dir = rustix::fs::open(&scripts, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).unwrap();
        let plain = |name: &str| open_beneath(&dir, name, OFlags::RDONLY | OFlags::NONBLOCK).map(drop);
        assert_eq!(plain("inside.lua"), Ok(()), "where the kernel refuses openat2");
        assert_eq!((plain("leaves.lua"), plain("absolute.lua")), (Err(Errno::XDEV), Err(Errno::XDEV)));
        assert_eq!(plain("none.lua"), Err(Errno::NOENT));
        for name in ["leaves", "absolute"] {
            let error = find(&scripts, name).unwrap_err();
            assert!(error.contains("is a symlink that points outside"), "{error}");
        }
        for name in ["folder", "fifo"] {
            let error = find(&scripts, name).unwrap_err();
            assert!(error.contains("not a regular file"), "{error}");
        }
        let error = find(&scripts, "../outside").unwrap_err();
        assert!(error.contains("is not a valid script name"), "{error}");
    }

    #[test]
    fn the_form_is_known_before_anything_runs() {
        let form = |text: &str| Script::compile("x", "x.lua", text.as_bytes()).unwrap().form;
        let functions = |names: &[&str]| Form::Functions(names.iter().map(|&name| name.to_owned()).collect());
        assert_eq!(form("return { alive = function() end, down = print }"), functions(&["alive", "down"]));
        assert_eq!(form("local M = {} function M.check() end M.n = 5 return M"), functions(&["check"]));
        assert_eq!(
            form("local m = flip.json.decode('[1]') return { down = function() end }"),
            functions(&["down"])
        );
        assert_eq!(form("flip.exec('/bin/true')"), Form::Body);
        assert_eq!(form("return true"), Form::Body);
        assert_eq!(form("error('x')"), Form::Body);
        assert_eq!(form("while true do end"), Form::Body);
        assert_eq!(form("pcall(flip.exec, '/usr/bin/touch', {'/tmp/flip-must-not-exist'})"), Form::Body);
        assert!(!Path::new("/tmp/flip-must-not-exist").exists());
    }

    #[test]
    fn functions_that_are_not_returned_are_found() {
        let problem = |text: &str| Script::compile("x", "x.lua", text.as_bytes()).unwrap().problem();
        let why = problem("function alive(item) return true end").unwrap();
        assert!(
            why.starts_with("x.lua: the function `alive` is never called because the script does not"),
            "{why}"
        );
        assert!(problem("local M = {} function M.down() end").is_some());
        assert_eq!(problem("local M = {} function M.down() end return M"), None);
        assert_eq!(problem("function alive() end flip.exec('/bin/true')"), None, "the body of a hook");
        assert_eq!(problem("if flip.action == 'alive' then flip.exec('/bin/true') end"), None);
    }

    #[test]
    fn a_syntax_error_names_file_and_line() {
        let error = Script::compile("x", "scripts/x.lua", b"local a = 1\nlocal = 2\n").unwrap_err();
        assert!(error.starts_with("scripts/x.lua:2: "), "{error}");
        let error = Script::compile("x", "scripts/x.lua", b"local a = 1\n\xff").unwrap_err();
        assert!(error.starts_with("scripts/x.lua:2: not UTF-8"), "{error}");
    }
}

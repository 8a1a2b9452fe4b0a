//! Compiles scripts, and keeps the set of scripts of a config. `directory.rs` finds their files.
//!
//! A script has one of two forms. Its *chunk*, the top-level code, either returns a table of
//! functions, or is itself the *body* of one hook. Only running the chunk shows which, so each
//! script runs once when it is read, in a dry run in which the functions of `flip` cannot act.
//! Knowing the form keeps flip from running a body as `observe` or `announce`, where it would bring
//! an item up or take it down.

mod directory;
mod incomplete;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use flip_runtime::os::lock;
use flip_runtime::text_file;
use mlua::StdLib;
use mlua::chunk::Compiler;

use self::directory::dir_or_cwd;
pub use self::directory::{find, is_valid_name, list};
use super::dry_run::{ChunkResult, ScriptDeclarations};
use super::engine::ScriptHook;
use super::library::{self, Source, SourceReader};
use super::limits::MAX_SCRIPT_BYTES;
use super::{dry_run, lint, sandbox};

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
    /// The keys and intervals that the script lists beside its functions.
    pub(super) declarations: ScriptDeclarations,
    /// The standard libraries that the script and its modules need.
    pub(super) libraries: StdLib,
    pub(super) modules: Arc<Modules>,
    /// The files from which it was compiled, by name: its own, and those of its modules. Empty unless
    /// it was read from a directory.
    pub(super) files: BTreeMap<String, Source>,
    /// Why it cannot do anything as a hook.
    problem: Option<String>,
    /// Hints for lines that use a function which the sandbox lacks, by line number.
    hints: BTreeMap<usize, String>,
}

/// The modules that a script requires, by name.
pub(super) type Modules = BTreeMap<String, CompiledModule>;

#[derive(PartialEq, Eq)]
pub(super) struct CompiledModule {
    /// The path as messages show it.
    pub(super) file: String,
    pub(super) bytecode: Vec<u8>,
}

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
        let text = text_file::read(text, MAX_SCRIPT_BYTES).map_err(|error| format!("{file}: {error}"))?;
        Self::compile_with(name, Source { file: file.to_owned(), text }, &|_| Ok(None))
    }

    pub(super) fn compile_with(name: &str, source: Source, read: SourceReader<'_>) -> Result<Self, String> {
        let bytecode = compile_source(&source)?;
        let Source { file, text } = source;

        let mut libraries = sandbox::required_libraries(&text);
        let mut modules = Modules::new();
        for (module_name, module) in library::required_by(&text, read)? {
            libraries |= sandbox::required_libraries(&module.text);
            let compiled = CompiledModule { bytecode: compile_module(&module)?, file: module.file };
            modules.insert(module_name, compiled);
        }

        // It counts as a body, unless its dry run returns a table.
        let mut script = Self {
            name: name.to_owned(),
            file,
            bytecode,
            form: Form::Body,
            declarations: ScriptDeclarations::default(),
            libraries,
            modules: Arc::new(modules),
            files: BTreeMap::new(),
            problem: None,
            hints: lint::hints_by_line(&text),
        };
        match dry_run::inspect(&script) {
            ChunkResult::Table { functions, declarations } => {
                script.form = Form::Functions(functions);
                script.declarations = declarations;
            }
            ChunkResult::Nothing => script.problem = incomplete::problem(&script.file, &text),
            ChunkResult::Other => {}
        }
        Ok(script)
    }

    /// Returns why none of its functions can ever run; none if they can.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        self.problem.clone()
    }

    /// Adds the remedy to an error that begins with file and line, if the line uses a function that
    /// scripts do not have. Luau reports the line number only as part of the message.
    pub(super) fn with_hint(&self, error: String) -> String {
        match self.line_of(&error).and_then(|line| self.hints.get(&line)) {
            Some(remedy) => format!("{error}; {remedy}"),
            None => error,
        }
    }

    /// Returns the line of an error that begins with `FILE:LINE:` of this script.
    fn line_of(&self, error: &str) -> Option<usize> {
        let after_file = error.strip_prefix(&self.file)?.strip_prefix(':')?;
        after_file.split(':').next()?.parse().ok()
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

    /// Returns the names of its functions, and of the flags that its table sets. A body has none.
    #[doc(hidden)]
    #[must_use]
    pub fn exports(&self) -> Option<Vec<String>> {
        let Form::Functions(names) = &self.form else { return None };
        Some([names, self.flags()].concat())
    }

    /// Returns the flags that its table sets, such as `runs_services`.
    pub(crate) fn flags(&self) -> &[String] {
        &self.declarations.flags
    }

    pub(super) fn has_function(&self, name: &str) -> bool {
        matches!(&self.form, Form::Functions(names) if names.iter().any(|known| known == name))
    }

    /// Returns whether `config.NAME`, with the name of this script, holds settings for this script
    /// alone. That needs a list of `settings` which lacks the name. Otherwise the script may read
    /// that key as an ordinary setting.
    pub(super) fn has_settings_section(&self) -> bool {
        self.declarations.settings.as_ref().is_some_and(|settings| !settings.contains(&self.name))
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

/// Most scripts share the built-in modules, so each of those is compiled only once.
fn compile_module(module: &Source) -> Result<Vec<u8>, String> {
    static BUILT_IN: Mutex<BTreeMap<String, Result<Vec<u8>, String>>> = Mutex::new(BTreeMap::new());

    if !module.file.starts_with(library::BUILT_IN_PREFIX) {
        return compile_source(module);
    }
    lock(&BUILT_IN).entry(module.file.clone()).or_insert_with(|| compile_source(module)).clone()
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
    /// Returns an empty set for a config in this directory, at which the scripts' relative paths
    /// begin.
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
        self.each()
            .filter(|script| other.get(&script.name).is_none_or(|newer| !newer.is_same(script)))
            .map(|script| script.name.clone())
            .collect()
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

/// Returns the names of the scripts that are built into the program.
pub(crate) fn built_in_names() -> impl Iterator<Item = String> {
    library::SCRIPTS.iter().map(|(name, _)| (*name).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(error.starts_with("scripts/x.lua: line 2 is not UTF-8"), "{error}");
    }
}

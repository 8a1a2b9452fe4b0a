//! Reads the external programs that a config names: under `alive`, `down` and `notify`, in a check
//! and in `first`. Everywhere, a program is an array of its absolute path and its first arguments,
//! `["/etc/flip/up.sh", "fast"]`, or the path alone. The leading slash tells a program from a Lua
//! script or a built-in handler.

use std::fmt;
use std::sync::Arc;

use jsonc_parser::ast::Value;

use super::bounds;
use super::forms::{Custom, Program};
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::raw::{JsonNode, abbreviate, read_all};
use super::source::SourceLocation;
use crate::base::secret::without_arguments;

/// A program, and the arguments that it gets before all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Executable {
    /// Its absolute path.
    pub path: String,
    /// Its first arguments.
    pub args: Vec<String>,
}

/// The program for a message. Its arguments are left out, also if they were written into the path.
impl fmt::Display for Executable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&without_arguments(&self.path))
    }
}

/// The hooks of a system that are programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookPrograms {
    /// Brings an item up.
    pub alive: Executable,
    /// Takes an item down.
    pub down: Executable,
}

/// Returns whether the name of a handler is the path of a program.
pub(super) fn is_program(name: &str) -> bool {
    name.starts_with('/')
}

/// Shortens the name of a handler for a message. It may be a whole command line.
pub(super) fn abbreviate_handler(name: &str) -> String {
    abbreviate(&without_arguments(name))
}

/// The value of `alive` or `down`.
#[derive(Clone)]
pub(super) struct ParsedHandler {
    /// The name of a handler or script, or the path of a program.
    pub name: String,
    /// The first arguments of a program.
    pub args: Vec<String>,
    pub at: SourceLocation,
}

impl ParsedHandler {
    fn to_program(&self) -> Option<Executable> {
        is_program(&self.name).then(|| Executable { path: self.name.clone(), args: self.args.clone() })
    }
}

/// Reads the value of `alive` or `down`. `handlers::check` later tests whether the name exists.
pub(super) fn read_handler(node: &JsonNode, problems: &mut Problems) -> Option<ParsedHandler> {
    let Executable { path: name, args } = match node.value {
        Value::Array(_) => read_executable(node, problems)?,
        _ => Executable { path: node.text("the name of a handler", problems)?.value, args: Vec::new() },
    };
    Some(ParsedHandler { name, args, at: node.at.clone() })
}

/// Returns the hooks of a system if both are programs. A config in which only one of them is a
/// program is refused by `handlers::check`.
pub(super) fn for_system(system: &ParsedSystem) -> Option<HookPrograms> {
    let alive = system.alive.as_ref()?.to_program()?;
    let down = system.down.as_ref()?.to_program()?;
    Some(HookPrograms { alive, down })
}

/// The form of a key that names a program, and nothing else.
pub(super) const PROGRAM: Program<Custom<&str, Arc<Executable>>> = Program(Custom(
    "the path of a program, or an array containing the path and its arguments",
    |node, problems| read_executable(node, problems).map(Arc::new),
));

/// Reads a program: its path, or an array of the path and arguments.
pub(super) fn read_executable(node: &JsonNode, problems: &mut Problems) -> Option<Executable> {
    const EXPECTED: &str = "the absolute path of a program, or an array containing the path and its \
        arguments";
    let expected = if matches!(node.value, Value::Array(_)) { "a string" } else { EXPECTED };
    let elements = node.one_or_many(problems);
    let words = read_all(&elements, problems, |word, problems| Some(word.text(expected, problems)?.value))?;

    let mut words = words.into_iter();
    let path = words.next().unwrap_or_default();
    if !is_program(&path) || path.contains('\0') {
        let help = if path.is_empty() || path.contains(' ') {
            r#"the program is not run through a shell: write it as in ["/etc/flip/up.sh", "fast"]"#
        } else {
            "PATH is not searched; use `command -v NAME` to find the absolute path"
        };
        return node.invalid_with_help(EXPECTED, help, problems);
    }

    let args: Vec<_> = words.collect();
    if args.iter().any(|arg| arg.contains('\0')) {
        let message = format!("an argument of {} contains a NUL character", abbreviate_handler(&path));
        problems.error(&node.at, message, "remove \\u0000: no program can receive it in an argument");
        return None;
    }
    if args.len() > bounds::ARGS {
        let message = format!(
            "{} has {} arguments, expected at most {}",
            abbreviate_handler(&path),
            args.len(),
            bounds::ARGS
        );
        problems.error_without_help(&node.at, message);
        return None;
    }
    Some(Executable { path, args })
}

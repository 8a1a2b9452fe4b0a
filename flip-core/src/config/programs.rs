//! Programs in place of scripts: absolute paths under `alive`, `down` and `notify`.

use jsonc_parser::ast::Value;

use super::bounds;
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::raw::{JsonNode, abbreviate};
use super::source::LocatedValue;

/// A program, and the arguments that it gets before all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Executable {
    /// Its absolute path.
    pub path: String,
    /// Its first arguments.
    pub args: Vec<String>,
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

/// Reads a value of `alive` or `down`: the name of a handler, or a program with its first
/// arguments.
pub(super) fn read_handler(
    node: Option<&JsonNode>,
    problems: &mut Problems,
) -> (Option<LocatedValue<String>>, Vec<String>) {
    let Some(node) = node else { return (None, Vec::new()) };
    if matches!(node.value, Value::Array(_)) {
        let found = read_executable(node, problems);
        return found.map(|found| (Some(node.spanned(found.path)), found.args)).unwrap_or_default();
    }
    (node.text("the name of a handler", problems), Vec::new())
}

/// Returns the hooks of a system that are programs.
pub(super) fn for_system(system: &ParsedSystem) -> Option<HookPrograms> {
    let program = |name: &Option<LocatedValue<String>>, args: &Vec<String>| {
        let path = name.as_ref().filter(|name| is_program(&name.value))?.value.clone();
        Some(Executable { path, args: args.clone() })
    };
    let [alive, down] = &system.args;
    Some(HookPrograms { alive: program(&system.alive, alive)?, down: program(&system.down, down)? })
}

/// Reads a program: its path, or an array of the path and arguments.
pub(super) fn read_executable(node: &JsonNode, problems: &mut Problems) -> Option<Executable> {
    const EXPECTED: &str = "the absolute path of a program, or an array of it and its arguments";
    let words: Vec<_> = match node.value {
        Value::Array(_) => {
            let elements = node.elements(EXPECTED, problems)?;
            let words: Vec<_> = elements.iter().filter_map(|word| word.text("a text", problems)).collect();
            if words.len() < elements.len() {
                return None;
            }
            words.into_iter().map(|word| word.value).collect()
        }
        _ => vec![node.text(EXPECTED, problems)?.value],
    };
    let mut words = words.into_iter();
    let path = words.next().filter(|path| is_program(path) && !path.contains('\0'));
    let args: Vec<_> = words.collect();
    let Some(path) = path else {
        let help = "no shell reads it: write the whole path, for instance \"/etc/flip/up.sh\"";
        node.reject_with_help(EXPECTED, help, problems);
        return None;
    };
    if args.len() > bounds::ARGS || args.iter().any(|arg| arg.contains('\0')) {
        let message =
            format!("{} has {} arguments, expected at most {}", abbreviate(&path), args.len(), bounds::ARGS);
        problems.error(&node.at, message);
        return None;
    }
    Some(Executable { path, args })
}

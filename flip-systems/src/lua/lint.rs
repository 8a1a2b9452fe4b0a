//! Finds common mistakes in the source of a script, and suggests fixes.
//!
//! It searches the text line by line, without a parser. `script.rs` calls it when a script is
//! compiled, also to find the modules that the script requires. A hint is shown only if the script
//! later fails in that line.

use std::collections::BTreeMap;

use flip_core::internal::nearest;

use super::api;
use super::engine::ScriptHook;

/// Standard Lua functions that the sandbox lacks, each with its replacement.
const UNAVAILABLE_FUNCTIONS: [(&str, &str); 6] = [
    ("os.execute", "use flip.exec"),
    ("io.popen", "use flip.exec"),
    ("io.open", "use flip.read or flip.write"),
    ("os.getenv", "use flip.env"),
    ("os.exit", "return false and a reason"),
    ("dofile", "use require"),
];

/// Returns the remedy for each line that names a function which scripts do not have.
pub(super) fn hints_by_line(text: &str) -> BTreeMap<usize, String> {
    let mut hints = BTreeMap::new();
    for (number, line) in (1..).zip(code_lines(text)) {
        if let Some(remedy) = unavailable_function(line).or_else(|| misspelt_function(line)) {
            hints.insert(number, remedy);
        }
    }
    hints
}

fn unavailable_function(line: &str) -> Option<String> {
    let (name, instead) =
        UNAVAILABLE_FUNCTIONS.iter().find(|(name, _)| word_matches(line, name).next().is_some())?;
    Some(format!("`{name}` is not available in scripts: {instead}"))
}

fn misspelt_function(line: &str) -> Option<String> {
    let members = word_matches(line, "flip").filter_map(|(_, after)| after.strip_prefix('.'));
    let mut names = members.filter_map(|member| member.split(|c| !is_identifier_char(c)).next());
    let name = names.find(|name| !name.is_empty() && !api::NAMES.contains(name))?;

    Some(match nearest(name, api::NAMES) {
        Some(near) => format!("`flip.{name}` does not exist: did you mean `flip.{near}`?"),
        None => format!("`flip.{name}` does not exist"),
    })
}

/// Returns a hook whose name the script uses only to define a function. If such a script returns
/// nothing, its author has forgotten to return the function.
pub(super) fn unreturned_hook(text: &str) -> Option<&'static str> {
    use ScriptHook::{Alive, Announce, Check, Down, Observe, Post};
    let names = [Alive, Down, Check, Observe, Announce, Post].map(ScriptHook::name);
    names.into_iter().find(|name| is_only_defined(text, name))
}

/// Returns whether a name occurs in the code, and each time defines a function.
fn is_only_defined(text: &str, name: &str) -> bool {
    let mut occurrences = code_lines(text).flat_map(|line| word_matches(line, name)).peekable();
    occurrences.peek().is_some() && occurrences.all(|(before, after)| is_definition(before, after))
}

/// Returns whether the name between these parts of a line is defined there, as in `function NAME`
/// or `NAME = function`.
fn is_definition(before: &str, after: &str) -> bool {
    // Of `function M.alive`, only `function` stays.
    let keyword = before.trim_end_matches(|c: char| is_identifier_char(c) || ".:".contains(c)).trim_end();
    let is_assigned = after.trim_start().strip_prefix('=').is_some_and(|rest| !rest.starts_with('='));

    keyword.ends_with("function") || (is_assigned && after.contains("function"))
}

/// Returns the names in all calls such as `require("name")`.
pub(super) fn required_names(text: &str) -> Vec<String> {
    let calls = code_lines(text).flat_map(|line| word_matches(line, "require"));
    calls.filter_map(|(_, after)| string_argument(after)).map(str::to_owned).collect()
}

/// Returns the string at the start of the arguments of a call, with or without parentheses.
fn string_argument(arguments: &str) -> Option<&str> {
    let after_quote = arguments.trim_start_matches([' ', '(']).strip_prefix(['"', '\''])?;
    after_quote.split(['"', '\'']).next()
}

/// Returns the lines without their comments.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(|line| line.split("--").next().unwrap_or_default())
}

/// Returns the text before and after each occurrence of a whole word.
fn word_matches<'t>(line: &'t str, word: &str) -> impl Iterator<Item = (&'t str, &'t str)> {
    let matches = line.match_indices(word).map(move |(at, found)| (&line[..at], &line[at + found.len()..]));
    let matches: Vec<_> = matches.collect();
    matches.into_iter().filter(|(before, after)| {
        !before.ends_with(is_identifier_char) && !after.starts_with(is_identifier_char)
    })
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_function_that_nobody_calls_was_to_be_returned() {
        for (text, expected) in [
            ("function alive(item) end\nfunction down(item) end", Some("alive")),
            ("local M = {}\nfunction M.down() end", Some("down")),
            ("local M = {}\nM.check = function() end", Some("check")),
            ("-- alive(item) brings it up\nlocal function alive() end", Some("alive")),
            ("local function alive() end\nif flip.action == 'alive' then alive() end", None),
            ("local function alive() end\nreturn pcall(alive)", None),
            ("local function start() end\nif flip.action == 'alive' then start() end", None),
            ("local alive = 5 == 5", None),
            ("", None),
        ] {
            assert_eq!(unreturned_hook(text), expected, "{text}");
        }
    }

    #[test]
    fn lines_have_the_remedy_for_what_scripts_lack() {
        let found = hints_by_line("local a = dofiles\nos.execute('x')\n-- io.open\nlocal c = dofile 'c'\n");
        let found: Vec<_> = found.iter().map(|(line, remedy)| format!("{line}: {remedy}")).collect();
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(found[0], "2: `os.execute` is not available in scripts: use flip.exec");
        assert!(found[1].starts_with("4: `dofile` is not available in scripts: "), "{found:?}");
    }
}

//! The preprocessor for keepalived.conf: returns the lines that apply to one host.
//!
//! It strips comments, inlines `include` files, drops the `@host` lines of other hosts, substitutes
//! `$NAME` variables, and unrolls `~SEQ` and `~LST` loops:
//!
//! ```text
//! @web1 priority 150           only for the host web1; `@^web1` means all other hosts
//! $NET=10.0.0                  defines a variable
//! ~SEQ(N, 1, 3) ${NET}.${N}    gives the lines 10.0.0.1, 10.0.0.2 and 10.0.0.3
//! ```

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Result, bail};

use super::{include, repeat};
use crate::import::source::SourceFile;

/// More lines than any real file has: a file that includes or repeats itself hits this limit.
const MAX_EXPANDED_LINES: usize = 1_000_000;
/// Nested definitions and files.
const MAX_EXPANSION_DEPTH: usize = 16;
const MAX_LINE_BYTES: usize = 64 << 10;

/// A file and line, as messages name it.
#[derive(Clone, Debug)]
pub struct LineLocation {
    pub file: Rc<str>,
    pub line: usize,
}

impl fmt::Display for LineLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

#[derive(Debug)]
pub struct ConfigLine {
    pub location: LineLocation,
    pub text: String,
}

/// The lines of a file that apply to one host.
#[derive(Debug, Default)]
pub struct PreprocessedLines {
    pub lines: Vec<ConfigLine>,
    /// The hosts that `@host` lines name.
    pub hosts: Vec<String>,
    /// Messages about lines that could not be interpreted.
    pub problems: Vec<String>,
    /// The `include` lines whose files are missing. Their addresses are lost.
    pub missing_includes: Vec<String>,
}

struct Preprocessor<'a> {
    /// The name that `@host` lines are compared with.
    host: &'a str,
    variables: HashMap<String, String>,
    /// How many lines were expanded, including those that gave no output.
    lines_read: usize,
    output: PreprocessedLines,
}

/// Reads a file as the host with this name does.
pub fn read(source: &SourceFile, host: &str) -> Result<PreprocessedLines> {
    let predefined = [("_INSTANCE", host), ("_HASH", "#"), ("_BANG", "!")];
    let variables = predefined.map(|(name, value)| (name.to_owned(), value.to_owned())).into();

    let mut preprocessor =
        Preprocessor { host, variables, lines_read: 0, output: PreprocessedLines::default() };
    preprocessor.expand_file(source, 0)?;
    Ok(preprocessor.output)
}

/// `depth` counts the nested includes and expansions, to detect recursion.
impl Preprocessor<'_> {
    fn expand_file(&mut self, source: &SourceFile, depth: usize) -> Result<()> {
        let name: Rc<str> = source.path.display().to_string().into();
        let path = std::path::absolute(&source.path)?;
        let folder = path.parent().unwrap_or(&path);
        let mut text = source.text.lines().zip(1..);
        while let Some((first, line)) = text.next() {
            let location = LineLocation { file: Rc::clone(&name), line };
            let mut whole = strip_comment(first).trim_end().to_owned();
            // A definition may continue after a backslash. Comments in it are skipped; an empty
            // line ends it.
            while is_definition(&whole) && whole.ends_with('\\') {
                let Some((next, _)) = text.next().filter(|(next, _)| !next.trim().is_empty()) else { break };
                let next = strip_comment(next).trim();
                if !next.is_empty() {
                    whole.pop();
                    whole.push('\n');
                    whole.push_str(next);
                }
            }

            let whole = whole.trim_end_matches('\\');
            self.variables.insert("_PWD".into(), folder.display().to_string());
            self.expand_line(whole, &location, depth)?;
        }
        Ok(())
    }

    fn expand_line(&mut self, text: &str, location: &LineLocation, depth: usize) -> Result<()> {
        self.lines_read += 1;
        let is_too_large = text.len() > MAX_LINE_BYTES || self.lines_read > MAX_EXPANDED_LINES;
        if depth > MAX_EXPANSION_DEPTH || is_too_large {
            let limit = format!("limit: {MAX_EXPANDED_LINES} lines");
            bail!("{location}: the definitions expand recursively or are too large ({limit})");
        }

        let text = text.trim();
        if let Some(rest) = text.strip_prefix('@') {
            let (condition, rest) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
            let is_negated = condition.starts_with('^');
            let name = condition.strip_prefix('^').unwrap_or(condition);
            self.note_host(name);

            let applies = (name == self.host) != is_negated;
            return if applies { self.expand_line(rest, location, depth + 1) } else { Ok(()) };
        }

        if is_definition(text) {
            if let Some((name, value)) = text[1..].split_once('=') {
                self.variables.insert(name.to_owned(), value.trim_start_matches('\n').to_owned());
            }
            return Ok(());
        }

        if let Some((iterations, rest)) = repeat::parse_loop(text) {
            for bindings in iterations {
                self.variables.extend(bindings);
                self.expand_line(rest, location, depth + 1)?;
            }
            return Ok(());
        }

        self.expand_plain_line(text, location, depth)
    }

    /// Substitutes the variables of a line that is no directive, and adds the result to the output.
    fn expand_plain_line(&mut self, text: &str, location: &LineLocation, depth: usize) -> Result<()> {
        let text = self.replace_env_references(text, location);
        let text = text.as_str();
        let replaced = self.substitute_variables(text);
        // A value may begin a comment, and so switch lines off.
        let replaced = if replaced == text { replaced } else { strip_comments(&replaced) };
        // A substituted value may contain further lines, directives or variables. Then expand it
        // again.
        let has_changed = replaced != text;

        if has_changed && (replaced.contains('\n') || replaced.starts_with(['@', '~', '$'])) {
            for part in replaced.split('\n') {
                self.expand_line(part, location, depth + 1)?;
            }
        } else if has_changed && replaced.contains('$') {
            self.expand_line(&replaced, location, depth + 1)?;
        } else if let Some(pattern) = include_pattern(&replaced) {
            self.include(pattern, location, depth)?;
        } else if !replaced.is_empty() {
            self.output.lines.push(ConfigLine { location: location.clone(), text: replaced });
        }
        Ok(())
    }

    fn include(&mut self, pattern: &str, location: &LineLocation, depth: usize) -> Result<()> {
        if depth >= MAX_EXPANSION_DEPTH {
            bail!("{location}: includes are nested more than {MAX_EXPANSION_DEPTH} levels deep");
        }

        let folder = Path::new(&*location.file).parent().unwrap_or(Path::new(""));
        match include::find(folder, pattern) {
            Ok(files) => {
                for file in &files {
                    self.expand_file(file, depth + 1)?;
                }
            }
            Err(why) => self.output.missing_includes.push(format!("{location}: {why:#}")),
        }
        Ok(())
    }

    /// Records the host that an `@` line names.
    fn note_host(&mut self, name: &str) {
        // `@` before anything else than a name leaves the line out for everybody.
        let is_host = !name.is_empty() && name.chars().all(|c| is_name_char(c) || c == '-' || c == '.');
        if is_host && !self.output.hosts.iter().any(|known| known == name) {
            self.output.hosts.push(name.to_owned());
        }
    }

    /// Replaces each `${_ENV NAME}` by `NAME` and reports it, because only the original host knows
    /// the value.
    fn replace_env_references(&mut self, text: &str, location: &LineLocation) -> String {
        let mut text = text.to_owned();
        while let Some((before, rest)) = text.split_once("${_ENV ")
            && let Some((name, after)) = rest.split_once('}')
        {
            self.output
                .problems
                .push(format!("{location}: replace the environment variable {name} with its value"));
            text = format!("{before}{}{after}", name.trim());
        }
        text
    }

    /// Replaces each `${NAME}`, and each `$NAME` before a space, by its value. Unknown names stay.
    fn substitute_variables(&self, text: &str) -> String {
        let mut out = String::new();
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            out.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            let (name, after) = match rest.strip_prefix('{') {
                Some(inner) => inner.split_once('}').unwrap_or(("", rest)),
                None => {
                    let end = rest.find(|c: char| !is_name_char(c)).unwrap_or(rest.len());
                    let (name, after) = rest.split_at(end);
                    let ends_word = after.is_empty() || after.starts_with(char::is_whitespace);
                    if ends_word { (name, after) } else { ("", rest) }
                }
            };
            match self.variables.get(name) {
                Some(value) => {
                    out.push_str(value);
                    rest = after;
                }
                None => out.push('$'),
            }
            // This bounds the memory for a line with many long values.
            if out.len() > MAX_LINE_BYTES {
                break;
            }
        }
        out.push_str(rest);
        out
    }
}

/// Returns the pattern of an `include` line.
fn include_pattern(text: &str) -> Option<&str> {
    let (word, pattern) = text.trim().split_once(char::is_whitespace)?;
    let word = word.strip_prefix("include")?;
    // keepalived also has the variants `includer`, `includem` and so on. All are read alike here.
    ["", "r", "m", "w", "b", "a"].contains(&word).then(|| pattern.trim().trim_matches('"'))
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Returns whether a line is `$NAME=value`.
fn is_definition(text: &str) -> bool {
    let name = text.trim_start().strip_prefix('$').and_then(|rest| rest.split_once('='));
    name.is_some_and(|(name, _)| !name.is_empty() && name.chars().all(is_name_char))
}

fn strip_comments(lines: &str) -> String {
    lines.split('\n').map(|line| strip_comment(line).trim()).collect::<Vec<_>>().join("\n")
}

/// Returns a line up to its comment. A `#` or `!` between double quotes begins none.
fn strip_comment(line: &str) -> &str {
    let mut quote = None;
    let mut characters = line.char_indices();
    while let Some((at, c)) = characters.next() {
        match (quote, c) {
            (_, '\\') => {
                characters.next();
            }
            (None, '#' | '!') => return &line[..at],
            (None, '"') if line[at + 1..].contains(c) => quote = Some(c),
            (Some(open), c) if open == c => quote = None,
            _ => {}
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str, host: &str) -> Vec<String> {
        let source = SourceFile { path: "a.conf".into(), text: text.into() };
        read(&source, host).unwrap().lines.into_iter().map(|line| line.text).collect()
    }

    #[test]
    fn comments_end_a_line_but_not_within_quotes() {
        let text = "a b # c\n! all\nd \"e # f\" ! g\nit's # h\n";
        assert_eq!(texts(text, ""), ["a b", "d \"e # f\"", "it's"]);
    }

    #[test]
    fn each_host_reads_its_own_lines() {
        let text = "@a one\n@b two\n@^a three\n@a $X=4\n@^a $X=5\nx ${X}0 $X $Y\n";
        assert_eq!(texts(text, "a"), ["one", "x 40 4 $Y"]);
        assert_eq!(texts(text, "b"), ["two", "three", "x 50 5 $Y"]);
    }

    #[test]
    fn definitions_of_several_lines_are_replaced_when_they_are_used() {
        let text = "$V= \\\n  block ${N} { \\\n @b only b \\\n }\n$N=1\n$V\n$N=2\n$V\n";
        assert_eq!(texts(text, "a"), ["block 1 {", "}", "block 2 {", "}"]);
    }

    #[test]
    fn a_value_can_switch_lines_off() {
        let text = "$OFF=${_HASH}\n$ON=\n$OFF a\n$ON b\n$V=x \\\n# a comment \\\n  y\n$V\n";
        assert_eq!(texts(text, ""), ["b", "x", "y"]);
    }

    #[test]
    fn sequences_repeat_their_line() {
        assert_eq!(texts("~SEQ(N, 0, 2) 10.0.${N}.1", ""), ["10.0.0.1", "10.0.1.1", "10.0.2.1"]);
        let nested = "~SEQx(A, 0x90, 0x10, 0xa0) ~SEQ(B, 2) fe80::${A}:${B}";
        assert_eq!(texts(nested, ""), ["fe80::90:1", "fe80::90:2", "fe80::a0:1", "fe80::a0:2"]);
    }

    #[test]
    fn definitions_that_contain_themselves_are_refused() {
        let source = SourceFile { path: "a.conf".into(), text: "$A=${A}${A}\nx ${A}\n".into() };
        let error = read(&source, "").unwrap_err().to_string();
        assert!(error.starts_with("a.conf:2: the definitions expand"), "{error}");
    }
}

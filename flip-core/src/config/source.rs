//! Locations in a config file, for error messages. `SourceText::problem` turns a byte range into a
//! line, a column and an excerpt of that line, in which secrets are replaced by `*`.
//!
//! In valid JSON, the module `secrets` finds the ranges to hide. After a syntax error there is no
//! structure to search, so the scanners at the end of this file hide everything that might be a
//! secret.

use std::fmt;

use super::problem::{ConfigProblem, Severity};
use super::secrets::SECRET_SUFFIXES;
use super::{nearest, raw};

/// The text of a config file.
#[derive(Clone, Copy, Debug)]
pub struct ConfigSource<'a> {
    /// Its name, for messages only.
    pub file: &'a str,
    /// Its content.
    pub text: &'a str,
}

/// A byte range of the text.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Span {
    pub start: usize,
    pub end: usize,
}

impl Span {
    pub(super) const fn new(start: usize, end: usize) -> Self {
        Self { start, end }
    }
}

/// A location that a message can point at.
#[derive(Clone, Debug, Default)]
pub(super) struct SourceLocation {
    pub span: Span,
    /// Key path; empty for the whole file.
    pub path: String,
}

/// A value and its location.
#[derive(Clone, Debug, Default)]
pub(super) struct LocatedValue<T> {
    pub value: T,
    pub at: SourceLocation,
}

/// Displays a text from the file as messages quote it: on one line, and abbreviated.
impl<T: AsRef<str>> fmt::Display for LocatedValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&raw::abbreviate(self.value.as_ref()))
    }
}

/// Longest excerpt of a line, in characters.
const MAX_EXCERPT_CHARS: usize = 120;
/// Number of characters before the marked location in an excerpt of a longer line.
const EXCERPT_CONTEXT_CHARS: usize = 60;

/// The text, with an index of its lines and a list of secrets to keep out of messages.
pub(super) struct SourceText<'a> {
    file: &'a str,
    text: &'a str,
    line_starts: Vec<usize>,
    secrets: Vec<Span>,
}

impl<'a> SourceText<'a> {
    pub(super) fn new(source: &ConfigSource<'a>) -> Self {
        let text = raw::without_bom(source.text);
        let line_starts = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        Self { file: source.file, text, line_starts, secrets: Vec::new() }
    }

    pub(super) fn text(&self) -> &'a str {
        self.text
    }

    /// Hides these ranges in every excerpt made from here on.
    pub(super) fn redact(&mut self, secrets: impl IntoIterator<Item = Span>) {
        self.secrets.extend(secrets);
    }

    /// Hides all values in a text that is not JSON, where nothing tells which of them are secrets.
    pub(super) fn redact_likely_secrets(&mut self) {
        self.secrets.extend(quoted_values(self.text));
        // The syntax error may be a missing quote, so the text after a word such as "password" is
        // hidden even if it is not quoted.
        for name in SECRET_SUFFIXES {
            self.secrets.extend(values_after(name, self.text));
        }
    }

    /// Returns the 1-based line of a byte offset.
    pub(super) fn line(&self, offset: usize) -> usize {
        self.line_starts.partition_point(|start| *start <= offset)
    }

    pub(super) fn problem(
        &self,
        severity: Severity,
        at: &SourceLocation,
        message: impl Into<String>,
        help: Option<String>,
    ) -> ConfigProblem {
        let start = floor_boundary(self.text, at.span.start);
        let line = self.line(start);
        let line_start = self.line_starts[line - 1];
        let rest = &self.text[line_start..];
        let content = rest.split('\n').next().unwrap_or(rest).trim_end_matches('\r');

        // From here on, positions and lengths count characters, not bytes.
        let length = content.chars().count();
        let before = self.text[line_start..start].chars().count();
        let marked = self.text[start..].char_indices().take_while(|(offset, _)| start + offset < at.span.end);

        // A long line is cut at the front, so that the marked location is visible, and `…` takes
        // the place of the skipped characters.
        let skipped =
            if length > MAX_EXCERPT_CHARS { before.saturating_sub(EXCERPT_CONTEXT_CHARS) } else { 0 };
        let ellipsis = usize::from(skipped > 0);
        let shown_from_caret = length.min(skipped + MAX_EXCERPT_CHARS).saturating_sub(before);

        ConfigProblem {
            severity,
            file: self.file.to_owned(),
            line,
            column: before + 1,
            path: at.path.clone(),
            message: message.into(),
            help,
            excerpt: self.excerpt(content, line_start, skipped),
            caret: before - skipped + ellipsis,
            width: marked.count().min(shown_from_caret).max(1),
            is_dangling_reference: false,
        }
    }

    /// Returns a line without its first `skipped` characters, with secrets hidden and cut to
    /// [`MAX_EXCERPT_CHARS`]. `line_start` is its byte offset in the text.
    fn excerpt(&self, line: &str, line_start: usize, skipped: usize) -> String {
        let line_end = line_start + line.len();
        let secrets: Vec<_> =
            self.secrets.iter().filter(|span| span.start < line_end && span.end > line_start).collect();

        let mut excerpt = String::new();
        if skipped > 0 {
            excerpt.push('…');
        }
        for (offset, c) in line.char_indices().skip(skipped).take(MAX_EXCERPT_CHARS) {
            let is_hidden =
                secrets.iter().any(|span| (span.start..span.end).contains(&(line_start + offset)));
            excerpt.push(printable(c, is_hidden));
        }
        if line.chars().count() > skipped + MAX_EXCERPT_CHARS {
            excerpt.push('…');
        }
        excerpt
    }
}

/// Returns the character that an excerpt shows for `c`: no control characters, and nothing of a
/// secret.
fn printable(c: char, hidden: bool) -> char {
    if hidden {
        '*'
    } else if c.is_control() && c != '\t' {
        '\u{fffd}'
    } else {
        c
    }
}

/// Returns true for a top-level key that holds the cluster's key, or that is probably a misspelt
/// name of it.
pub(super) fn is_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let named = ["key", "secret", "pass"].iter().any(|word| key.contains(word));
    key != "key_file" && (named || nearest::edit_distance(&key, "key") == 1 || key == "kye" || key == "eky")
}

/// Finds the quoted strings that are values, not keys (no colon follows them), in a file that may
/// not be JSON. A string without a closing quote ends with its line.
fn quoted_values(text: &str) -> Vec<Span> {
    let bytes = text.as_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(quote) = bytes.get(at) {
        at += 1;
        if !b"\"'".contains(quote) {
            continue;
        }

        let start = at;
        while bytes.get(at).is_some_and(|byte| byte != quote && *byte != b'\n') {
            at += if bytes[at] == b'\\' { 2 } else { 1 };
        }
        let rest = bytes.get(at + 1..).unwrap_or_default();
        if !rest.trim_ascii_start().starts_with(b":") {
            found.push(Span::new(start, at.min(bytes.len())));
        }
        at += 1;
    }
    found
}

/// Finds the texts that follow a word with this ending, such as `abc` in `db_password = abc`, in a
/// file that may not be JSON. Each text ends at a quote or at the end of its line.
fn values_after(ending: &str, text: &str) -> Vec<Span> {
    let bytes = text.as_bytes();
    let mut found: Vec<Span> = Vec::new();
    for (at, _) in text.to_ascii_lowercase().match_indices(ending) {
        let word_end = at + ending.len();
        let separators = bytes[word_end..].iter().take_while(|b| b" \t\r\n:=,\"'".contains(b)).count();
        // A match within the previous range is skipped, or a line with many matches would be
        // scanned once for each of them.
        let is_hidden = found.last().is_some_and(|last| at < last.end);
        if separators == 0 || is_hidden {
            continue;
        }

        let start = word_end + separators;
        let mut end = start;
        while bytes.get(end).is_some_and(|b| !b"\"'\n".contains(b)) {
            end += if bytes[end] == b'\\' { 2 } else { 1 };
        }
        found.push(Span::new(start, end.min(bytes.len())));
    }
    found
}

fn floor_boundary(text: &str, offset: usize) -> usize {
    (0..=offset.min(text.len())).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0)
}

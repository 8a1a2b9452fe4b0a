//! Locations in a config file, for error messages. `SourceText::problem` turns a byte range into a
//! line, a column and an excerpt of that line, in which secrets are replaced by `*`.
//! The module `secrets` finds the ranges to hide.

use std::fmt;

use jsonc_parser::ast::Value;

use super::key_path::KeyPath;
use super::problem::{ConfigProblem, Severity};
use super::secrets::invalid_json::possible_secrets;
use super::{raw, secrets};
use crate::base::text::split_at_most;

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
    /// Empty for the whole file.
    pub path: KeyPath,
    /// True if the value here may be a secret, so that messages must not show it.
    pub is_hidden: bool,
}

impl SourceLocation {
    pub(super) fn new(span: Span, path: KeyPath) -> Self {
        Self { span, path, is_hidden: false }
    }
}

/// A value and its location.
#[derive(Clone, Debug, Default)]
pub(super) struct LocatedValue<T> {
    pub value: T,
    pub at: SourceLocation,
}

/// Displays a text from the file as messages quote it: on one line and abbreviated, or hidden.
impl<T: AsRef<str>> fmt::Display for LocatedValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.at.is_hidden {
            return f.write_str("***");
        }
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
    /// In ascending order, without overlaps.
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

    /// Marks the values that no message may show. `root` is the parsed text, if it is JSON.
    pub(super) fn mark_secrets(&mut self, root: Option<&Value>) {
        self.secrets = root.map_or_else(|| possible_secrets(self.text), secrets::spans);
    }

    /// Marks the whole text.
    pub(super) fn hide_all(&mut self) {
        self.secrets = vec![Span::new(0, self.text.len())];
    }

    /// Returns whether the byte at an offset belongs to a marked value.
    fn is_hidden(&self, offset: usize) -> bool {
        let next = self.secrets.partition_point(|span| span.end <= offset);
        self.secrets.get(next).is_some_and(|span| span.start <= offset)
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
        let start = split_at_most(self.text, at.span.start).0.len();
        let line = self.line(start);
        let line_start = self.line_starts[line - 1];
        let rest = &self.text[line_start..];
        let content = rest.split('\n').next().unwrap_or(rest).trim_end_matches('\r');

        // From here on, positions and lengths count characters, not bytes.
        let length = content.chars().count();
        let chars_before = self.text[line_start..start].chars().count();
        let marked = self.text[start..].char_indices().take_while(|(offset, _)| start + offset < at.span.end);

        // A long line is cut at the front, so that the marked location is visible, and `…` takes
        // the place of the skipped characters.
        let skipped =
            if length > MAX_EXCERPT_CHARS { chars_before.saturating_sub(EXCERPT_CONTEXT_CHARS) } else { 0 };
        let ellipsis = usize::from(skipped > 0);
        let shown_from_caret = length.min(skipped + MAX_EXCERPT_CHARS).saturating_sub(chars_before);

        ConfigProblem {
            severity,
            file: self.file.to_owned(),
            line,
            column: chars_before + 1,
            path: at.path.to_string(),
            message: message.into(),
            help,
            excerpt: self.excerpt(content, line_start, skipped),
            caret: chars_before - skipped + ellipsis,
            width: marked.count().min(shown_from_caret).max(1),
            is_dangling_reference: false,
            is_mismatch: false,
        }
    }

    /// Returns a line without its first `skipped` characters, with secrets hidden and cut to
    /// [`MAX_EXCERPT_CHARS`]. `line_start` is its byte offset in the text.
    fn excerpt(&self, line: &str, line_start: usize, skipped: usize) -> String {
        let mut excerpt = String::new();
        if skipped > 0 {
            excerpt.push('…');
        }
        for (offset, c) in line.char_indices().skip(skipped).take(MAX_EXCERPT_CHARS) {
            excerpt.push(if self.is_hidden(line_start + offset) { '*' } else { printable(c) });
        }
        if line.chars().count() > skipped + MAX_EXCERPT_CHARS {
            excerpt.push('…');
        }
        excerpt
    }
}

/// Replaces a control character, other than a tab, by the replacement character.
fn printable(c: char) -> char {
    if c.is_control() && c != '\t' { '\u{fffd}' } else { c }
}

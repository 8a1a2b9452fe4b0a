//! Errors and warnings about a config. A [`ConfigProblem`] has a message, a location in the file
//! and optional help. Readers add them to [`Problems`] and continue, so one run reports all of
//! them.

use std::fmt;

use super::key_path::KeyPath;
use super::raw::{self, JsonNode};
use super::source::{ConfigSource, SourceLocation, SourceText, Span};

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The config cannot be used.
    Error,
    /// The config can be used, but may behave unexpectedly.
    Warning,
}

/// An error or warning about a config, with its location. `Display` renders it over several lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// Its severity.
    pub severity: Severity,
    /// Name of the file.
    pub file: String,
    /// Line in the file, from 1.
    pub line: usize,
    /// Column in the line, from 1, in characters.
    pub column: usize,
    /// Key path like `servers.flip1.port`; empty for the whole file.
    pub path: String,
    /// The value that was found, and the expected one.
    pub message: String,
    /// The remedy.
    pub help: Option<String>,
    /// The line of the file without its end. Secrets are shown as `*`. A very long line is cut to
    /// the part around the location.
    pub excerpt: String,
    /// Number of characters of `excerpt` before the location: `column - 1` unless the line is cut.
    pub caret: usize,
    /// Number of characters of `excerpt` that are marked, at least 1.
    pub width: usize,
    /// True for a warning about a name that refers to nothing, such as that of a removed server. A
    /// config with such a warning is valid, but the cluster refuses an edit that would add one.
    pub(crate) is_dangling_reference: bool,
    /// True if each value is valid by itself, and they only do not fit together.
    pub(crate) is_mismatch: bool,
}

impl ConfigProblem {
    /// Returns the name that refers to nothing, if the problem is such a warning.
    #[doc(hidden)]
    #[must_use]
    pub fn dangling_name(&self) -> Option<String> {
        let marked: String = self.excerpt.chars().skip(self.caret).take(self.width).collect();
        let name = marked.strip_prefix('"')?.strip_suffix('"')?;
        self.is_dangling_reference.then(|| name.to_owned())
    }

    /// Returns whether the rest of the cluster's config may resolve all errors of a file, as a
    /// third voter does for a `drop` item in the file of a pair.
    #[doc(hidden)]
    #[must_use]
    pub fn are_all_mismatches(problems: &[Self]) -> bool {
        problems.iter().all(|problem| problem.severity != Severity::Error || problem.is_mismatch)
    }

    /// Returns a problem that something outside this crate found with the value at a key path of
    /// the file, such as an interface that does not exist: `&["cluster", "system", "ip", "config",
    /// "interface"]`. If the file has only a part of the path, the location is that of the last key
    /// found.
    #[must_use]
    pub fn at(
        source: &ConfigSource,
        severity: Severity,
        path: &[&str],
        message: &str,
        help: Option<&str>,
    ) -> Self {
        let mut text = SourceText::new(source);
        let parsed = raw::try_parse(text.text());
        let mut at = SourceLocation::new(Span::new(0, 1), KeyPath::default());

        text.mark_secrets(parsed.as_ref());

        let mut node = parsed.as_ref().map(JsonNode::root);
        if let Some(root) = &node {
            at.span = root.at.span;
        }
        for key in path {
            let is_in_array = node.as_ref().is_some_and(|node| node.value.as_array().is_some());
            at.path = match key.parse() {
                Ok(index) if is_in_array => at.path.element(index),
                _ => at.path.key(key),
            };

            node = node.and_then(|node| node.child(key));
            if let Some(found) = &node {
                at.span = found.at.span;
            }
        }
        text.problem(severity, &at, message, help.map(str::to_owned))
    }
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Error => "error",
            Severity::Warning => "warning",
        };

        writeln!(f, "{severity}: {}", self.message)?;
        write!(f, " --> {}:{}:{}", self.file, self.line, self.column)?;
        if !self.path.is_empty() {
            write!(f, " (key {})", self.path)?;
        }

        // Tabs stay tabs, so that the marks are below the right characters at every tab width.
        let indent: String =
            self.excerpt.chars().take(self.caret).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
        let line = format!("  | {}", self.excerpt);
        write!(f, "\n{}\n  | {indent}{}", line.trim_end(), "^".repeat(self.width))?;
        if let Some(help) = &self.help {
            write!(f, "\n  help: {help}")?;
        }
        Ok(())
    }
}

/// Collects the problems of one file. Beyond [`MAX_REPORTED_PROBLEMS`], they are only counted.
pub(super) struct Problems<'a> {
    pub text: SourceText<'a>,
    /// True once the single values have been read, and are checked against each other.
    pub finds_mismatches: bool,
    errors: ProblemList,
    warnings: ProblemList,
}

/// Problems of one severity with their offsets in the text.
#[derive(Default)]
struct ProblemList {
    list: Vec<(usize, ConfigProblem)>,
    omitted: usize,
}

/// Number of errors, and of warnings, that are reported one by one.
const MAX_REPORTED_PROBLEMS: usize = 100;

impl<'a> Problems<'a> {
    pub(super) fn new(source: &ConfigSource<'a>) -> Self {
        let text = SourceText::new(source);
        Self {
            text,
            finds_mismatches: false,
            errors: ProblemList::default(),
            warnings: ProblemList::default(),
        }
    }

    pub(super) fn error_without_help(&mut self, at: &SourceLocation, message: impl ToString) {
        self.add(Severity::Error, at, message.to_string(), None);
    }

    pub(super) fn error(&mut self, at: &SourceLocation, message: impl ToString, help: impl ToString) {
        self.add(Severity::Error, at, message.to_string(), Some(help.to_string()));
    }

    pub(super) fn warning(&mut self, at: &SourceLocation, message: impl ToString, help: impl ToString) {
        self.add(Severity::Warning, at, message.to_string(), Some(help.to_string()));
    }

    /// Warns of a name that refers to nothing, or of a similar leftover of a removal, such as a
    /// quorum above the number of voters. The config stays valid, but the cluster refuses an edit
    /// that would add such a warning.
    pub(super) fn warn_dangling(&mut self, at: &SourceLocation, message: impl ToString, help: impl ToString) {
        let new_index = self.warnings.list.len();
        self.warning(at, message, help);
        // If the list was full, the warning was only counted, and has no entry.
        if let Some((_, problem)) = self.warnings.list.get_mut(new_index) {
            problem.is_dangling_reference = true;
        }
    }

    /// Adds a help text to the last error, if that error is at this location and has no help yet.
    pub(super) fn add_help(&mut self, at: &SourceLocation, help: &str) {
        if let Some((offset, error)) = self.errors.list.last_mut()
            && *offset == at.span.start
        {
            error.help.get_or_insert_with(|| help.to_owned());
        }
    }

    /// Formats a location for a message: its key path and line.
    pub(super) fn describe_location(&self, at: &SourceLocation) -> String {
        format!("{} on line {}", at.path, self.text.line(at.span.start))
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.errors.list.is_empty()
    }

    fn add(&mut self, severity: Severity, at: &SourceLocation, message: String, help: Option<String>) {
        let problems = match severity {
            Severity::Error => &mut self.errors,
            Severity::Warning => &mut self.warnings,
        };
        if problems.list.len() == MAX_REPORTED_PROBLEMS {
            problems.omitted += 1;
            return;
        }

        let problem = self.text.problem(severity, at, message, help);
        let problem = ConfigProblem { is_mismatch: self.finds_mismatches, ..problem };
        // An error is listed only once, although some objects are read twice: by their `settings!`
        // rows, and as plain JSON for hooks.
        let is_same = |(offset, listed): &(usize, ConfigProblem)| {
            (*offset, &listed.path, &listed.message) == (at.span.start, &problem.path, &problem.message)
        };
        if severity == Severity::Warning || !problems.list.iter().any(is_same) {
            problems.list.push((at.span.start, problem));
        }
    }

    /// Returns all problems in the order of the file.
    pub(super) fn into_sorted(self) -> Vec<ConfigProblem> {
        let mut all: Vec<(usize, ConfigProblem)> = Vec::new();
        for (problems, what) in [(self.errors, "errors"), (self.warnings, "warnings")] {
            let ProblemList { mut list, omitted } = problems;
            // The note about omitted problems borrows the location of the last listed problem.
            if let Some((offset, last)) = list.last()
                && omitted > 0
            {
                let message = format!("{omitted} more {what} are not shown");
                list.push((*offset, ConfigProblem { message, help: None, ..last.clone() }));
            }
            all.extend(list);
        }

        all.sort_by_key(|(offset, _)| *offset);
        all.into_iter().map(|(_, problem)| problem).collect()
    }
}

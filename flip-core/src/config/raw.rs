//! JSON with source positions. A [`JsonNode`] is a value and its location in the file; [`Fields`]
//! are the keys of an object. Each reader (`text`, `integer`, …) returns the value, or reports
//! "found …, expected …" to [`Problems`] and returns `None`.
//!
//! This is the lowest layer of the config loader. The parameter `expected` of a reader is the end
//! of that message, such as "an array of checks". Since a reader has reported its error, callers
//! only pass its `None` on with `?`.

use std::fmt::Write as _;
use std::ops::RangeInclusive;

use jsonc_parser::ast::Value;
use jsonc_parser::common::Ranged as _;
use jsonc_parser::errors::ParseError;
use jsonc_parser::{CollectOptions, ParseOptions, parse_to_ast};

use super::key_path::KeyPath;
use super::nearest::{help_for_other_tool_key, nearest};
use super::problem::Problems;
use super::reference;
use super::secrets::Place;
use super::source::{LocatedValue, SourceLocation, Span};
use crate::base::sorted_map::SortedMap;

/// Standard JSON with comments and trailing commas. Other extensions are off, because people type
/// them by mistake.
const PARSE_OPTIONS: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_loose_object_property_names: false,
    allow_trailing_commas: true,
    allow_missing_commas: false,
    allow_single_quoted_strings: false,
    allow_hexadecimal_numbers: false,
    allow_unary_plus_numbers: false,
    allow_bare_decimal_point_numbers: false,
    allow_non_finite_numbers: false,
    allow_extended_string_escapes: false,
};

pub(super) fn parse(text: &str) -> Result<Option<Value<'_>>, ParseError> {
    Ok(parse_to_ast(text, &CollectOptions::default(), &PARSE_OPTIONS)?.value)
}

/// Parses a file that may begin with a byte order mark. None if it is empty or not JSON.
pub(super) fn try_parse(text: &str) -> Option<Value<'_>> {
    parse(without_bom(text)).ok()?
}

/// Removes the byte order mark that some editors on Windows put first.
pub(super) fn without_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// A value of the file, with its location.
#[derive(Clone, Debug)]
pub(super) struct JsonNode<'t> {
    pub value: &'t Value<'t>,
    pub at: SourceLocation,
    place: Place,
}

/// One key of an object, with its location and its value.
#[derive(Clone, Debug)]
pub(super) struct JsonEntry<'t> {
    pub key: LocatedValue<&'t str>,
    pub node: JsonNode<'t>,
}

impl<'t> JsonNode<'t> {
    pub(super) fn root(value: &'t Value<'t>) -> Self {
        Self::new(value, KeyPath::default(), Place::ROOT)
    }

    fn new(value: &'t Value<'t>, path: KeyPath, place: Place) -> Self {
        let at = SourceLocation { span: highlight_span(value), path, is_hidden: place.hides(value) };
        Self { value, at, place }
    }

    fn under_key(&self, key: &str, value: &'t Value<'t>) -> Self {
        Self::new(value, self.at.path.key(&abbreviate(key)), self.place.of_key(key))
    }

    fn element(&self, index: usize, value: &'t Value<'t>) -> Self {
        Self::new(value, self.at.path.element(index), self.place.of_element(index))
    }

    /// Returns the value of a key or, for a number, of an array's element. `system` and `systems`
    /// are the same key.
    pub(super) fn child(&self, key: &str) -> Option<Self> {
        match self.value {
            Value::Object(object) => {
                let other = match key {
                    "system" => "systems",
                    "systems" => "system",
                    _ => key,
                };
                let found = object.get(key).or_else(|| object.get(other))?;
                Some(self.under_key(found.name.as_str(), &found.value))
            }
            Value::Array(array) => {
                let index = key.parse().ok()?;
                Some(self.element(index, array.elements.get::<usize>(index)?))
            }
            _ => None,
        }
    }

    /// Returns the value at a key path below this one.
    pub(super) fn descendant(&self, path: &[&str]) -> Option<Self> {
        path.iter().try_fold(self.clone(), |node, key| node.child(key))
    }

    /// Describes this value for a message. One that may be a secret is named by its key.
    fn describe(&self) -> String {
        match self.value {
            _ if self.at.is_hidden => format!("an invalid `{}`", self.at.path.tail()),
            Value::StringLit(text) => describe_string(&text.value),
            Value::NumberLit(number) => format!("the number {}", abbreviate(number.value)),
            Value::BooleanLit(bool) => format!("`{}`", bool.value),
            Value::NullKeyword(_) => "`null`".into(),
            Value::Object(_) => "an object".into(),
            Value::Array(_) => "an array".into(),
        }
    }

    /// Reports that this value is not what was `expected`.
    pub(super) fn reject(&self, expected: &str, problems: &mut Problems) {
        problems.error_without_help(&self.at, format!("found {}, expected {expected}", self.describe()));
    }

    /// Like [`Self::reject`], and returns `None` as the result of a reader.
    pub(super) fn invalid<T>(&self, expected: &str, problems: &mut Problems) -> Option<T> {
        self.reject(expected, problems);
        None
    }

    /// Like [`Self::invalid`], with a help text.
    pub(super) fn invalid_with_help<T>(
        &self,
        expected: &str,
        help: &str,
        problems: &mut Problems,
    ) -> Option<T> {
        problems.error(&self.at, format!("found {}, expected {expected}", self.describe()), help);
        None
    }

    /// Returns the entries of an object, in order. If a key is there twice, the first one counts.
    pub(super) fn entries(&self, expected: &str, problems: &mut Problems) -> Option<Vec<JsonEntry<'t>>> {
        let Value::Object(object) = self.value else { return self.invalid(expected, problems) };

        let mut seen = SortedMap::new();
        let mut entries = Vec::new();
        for property in &object.properties {
            let key = property.name.as_str();
            let range = property.name.range();
            let span = Span::new(range.start, range.end);
            let at = SourceLocation::new(span, self.at.path.key(&abbreviate(key)));
            if let Some(first) = seen.get(key) {
                let line = problems.text.line(*first);
                let message = format!("duplicate key `{}` (first defined on line {line})", abbreviate(key));
                problems.error(&at, message, "remove or rename the duplicate");
                continue;
            }

            seen.insert(key, at.span.start);
            let node = self.under_key(key, &property.value);
            entries.push(JsonEntry { key: LocatedValue { value: key, at }, node });
        }
        Some(entries)
    }

    /// Reads an object with any keys.
    pub(super) fn fields_with_any_keys(&self, expected: &str, problems: &mut Problems) -> Option<Fields<'t>> {
        let entries = self.entries(expected, problems)?;
        Some(Fields { at: self.at.clone(), entries, misspelled: Vec::new() })
    }

    /// Reads an object that may have the keys of these sections of the [`reference`], the table of
    /// all known keys. Any other key is reported as an error, but the object is still returned.
    pub(super) fn fields(
        &self,
        expected: &str,
        sections: &[&str],
        problems: &mut Problems,
    ) -> Option<Fields<'t>> {
        let mut fields = self.fields_with_any_keys(expected, problems)?;
        let known = reference::keys_at(sections);
        for JsonEntry { key, .. } in &fields.entries {
            if known.contains(&key.value) {
                continue;
            }
            if let Some(meant) = report_unknown_key(key, &known, problems) {
                fields.misspelled.push(meant);
            }
        }
        Some(fields)
    }

    pub(super) fn elements(&self, expected: &str, problems: &mut Problems) -> Option<Vec<Self>> {
        let Value::Array(array) = self.value else { return self.invalid(expected, problems) };

        let mut elements = Vec::with_capacity(array.elements.len());
        for (index, value) in array.elements.iter().enumerate() {
            elements.push(self.element(index, value));
        }
        Some(elements)
    }

    /// Returns the elements of an array, or else this value alone.
    pub(super) fn one_or_many(&self, problems: &mut Problems) -> Vec<Self> {
        match self.value {
            Value::Array(_) => self.elements("an array", problems).unwrap_or_default(),
            _ => vec![self.clone()],
        }
    }

    /// Reports an error and returns `None` if this value has more than `max` entries. `what` names
    /// the entries in the message.
    pub(super) fn require_at_most(
        &self,
        len: usize,
        max: usize,
        what: &str,
        problems: &mut Problems,
    ) -> Option<()> {
        if len > max {
            problems.error_without_help(&self.at, format!("found {len} {what}, expected at most {max}"));
            return None;
        }
        Some(())
    }

    pub(super) fn text(&self, expected: &str, problems: &mut Problems) -> Option<LocatedValue<String>> {
        match self.value {
            Value::StringLit(text) => Some(self.located(text.value.clone().into_owned())),
            Value::NumberLit(_) | Value::BooleanLit(_) => {
                self.invalid_with_help(expected, "enclose the value in double quotes", problems)
            }
            _ => self.invalid(expected, problems),
        }
    }

    /// Reads a whole number in `range`. `what` names it in messages.
    pub(super) fn integer(
        &self,
        what: &str,
        range: RangeInclusive<u64>,
        problems: &mut Problems,
    ) -> Option<u64> {
        let expected = format!("{what} from {} to {}", range.start(), range.end());
        let parse_in_range = |text: &str| text.parse().ok().filter(|number| range.contains(number));

        match self.value {
            Value::NumberLit(number) if number.value.contains(['.', 'e', 'E']) => {
                self.invalid_with_help(&expected, "use an integer without a fraction or exponent", problems)
            }
            Value::NumberLit(number) => match parse_in_range(number.value) {
                Some(number) => Some(number),
                None => self.invalid(&expected, problems),
            },
            Value::StringLit(text) if parse_in_range(&text.value).is_some() => {
                self.invalid_with_help(&expected, "remove the quotes", problems)
            }
            _ => self.invalid(&expected, problems),
        }
    }

    /// Reads one of several words.
    pub(super) fn one_of<T: Copy>(&self, table: &[(&str, T)], problems: &mut Problems) -> Option<T> {
        let words = table.iter().map(|(word, _)| *word);
        let expected = format!("one of {}", format_names(words.clone()));
        let Value::StringLit(text) = self.value else { return self.invalid(&expected, problems) };

        if let Some((_, meaning)) = table.iter().find(|(word, _)| *word == text.value) {
            return Some(*meaning);
        }
        match nearest(&text.value, words) {
            Some(near) => self.invalid_with_help(&expected, &format!("did you mean \"{near}\"?"), problems),
            None => self.invalid(&expected, problems),
        }
    }

    /// Reads `true` or `false`.
    pub(super) fn boolean(&self, problems: &mut Problems) -> Option<bool> {
        match self.value {
            Value::BooleanLit(bool) => Some(bool.value),
            Value::StringLit(text) if matches!(&*text.value, "true" | "false") => {
                self.invalid_with_help("`true` or `false`", "remove the quotes", problems)
            }
            _ => self.invalid("`true` or `false`", problems),
        }
    }

    /// Reads any JSON value. Objects must not have a key twice, and numbers must fit.
    pub(super) fn json(&self, problems: &mut Problems) -> Option<serde_json::Value> {
        Some(match self.value {
            Value::StringLit(text) => serde_json::Value::String(text.value.clone().into_owned()),
            Value::BooleanLit(bool) => serde_json::Value::Bool(bool.value),
            Value::NullKeyword(_) => serde_json::Value::Null,
            Value::NumberLit(number) => match number.value.parse() {
                Ok(number) => serde_json::Value::Number(number),
                Err(_) => return self.invalid("a number that fits in 64 bits", problems),
            },
            Value::Object(_) => {
                let mut object = serde_json::Map::new();
                for entry in self.entries("an object", problems)? {
                    if let Some(value) = entry.node.json(problems) {
                        object.insert(entry.key.value.to_owned(), value);
                    }
                }
                serde_json::Value::Object(object)
            }
            Value::Array(_) => {
                let elements = self.elements("an array", problems)?;
                serde_json::Value::Array(read_valid(&elements, problems, Self::json))
            }
        })
    }

    /// Attaches the location of this node to a value that was read from it.
    pub(super) fn located<T>(&self, value: T) -> LocatedValue<T> {
        LocatedValue { value, at: self.at.clone() }
    }
}

/// Reads each element, and returns the valid ones. `read` reports the others.
pub(super) fn read_valid<'t, T>(
    elements: &[JsonNode<'t>],
    problems: &mut Problems,
    read: impl Fn(&JsonNode<'t>, &mut Problems) -> Option<T>,
) -> Vec<T> {
    let mut values = Vec::with_capacity(elements.len());
    for element in elements {
        if let Some(value) = read(element, problems) {
            values.push(value);
        }
    }
    values
}

/// Like [`read_valid`], but returns none if any element is invalid. All are read even then, so that
/// each error is reported.
pub(super) fn read_all<'t, T>(
    elements: &[JsonNode<'t>],
    problems: &mut Problems,
    read: impl Fn(&JsonNode<'t>, &mut Problems) -> Option<T>,
) -> Option<Vec<T>> {
    let values = read_valid(elements, problems, read);
    (values.len() == elements.len()).then_some(values)
}

/// Returns the elements that are strings, and reports the others.
pub(super) fn read_texts(
    elements: &[JsonNode],
    expected: &str,
    problems: &mut Problems,
) -> Vec<LocatedValue<String>> {
    read_valid(elements, problems, |element, problems| element.text(expected, problems))
}

/// Reports a key that is not among `known`. Returns the known key that it is probably a typo of.
pub(super) fn report_unknown_key(
    key: &LocatedValue<&str>,
    known: &[&'static str],
    problems: &mut Problems,
) -> Option<&'static str> {
    let near = nearest(key.value, known.iter().copied());
    let help = match (help_for_other_tool_key(key.value, known), near) {
        (Some(help), _) => help.to_owned(),
        (None, Some(near)) => format!("did you mean `{near}`?"),
        (None, None) => {
            // Stored configs have these keys, but nobody should write them.
            let useful = known.iter().copied().filter(|key| !["edition", "first", "reload"].contains(key));
            format!("valid keys: {}", format_names(useful))
        }
    };
    problems.error(&key.at, format!("unknown key `{key}`"), help);
    near
}

/// The entries of an object.
pub(super) struct Fields<'t> {
    at: SourceLocation,
    entries: Vec<JsonEntry<'t>>,
    /// The known keys for which a typo has been reported.
    misspelled: Vec<&'static str>,
}

impl<'t> Fields<'t> {
    /// Returns all entries, in order.
    pub(super) fn all(&self) -> &[JsonEntry<'t>] {
        &self.entries
    }

    pub(super) fn get(&self, key: &str) -> Option<&JsonNode<'t>> {
        self.entries.iter().find(|entry| entry.key.value == key).map(|entry| &entry.node)
    }

    /// Reports that a required key is missing, unless a typo of it has been reported.
    pub(super) fn report_missing(&self, key: &str, what: &str, help: String, problems: &mut Problems) {
        if !self.misspelled.contains(&key) {
            problems.error(&self.at, format!("missing key `{key}`: expected {what}"), help);
        }
    }

    /// Removes a key if its value matches.
    pub(super) fn remove_if(&mut self, key: &str, matches: fn(&JsonNode) -> bool) -> Option<JsonNode<'t>> {
        let at = self.entries.iter().position(|entry| entry.key.value == key && matches(&entry.node))?;
        Some(self.entries.remove(at).node)
    }

    /// Reports an object that has only one of two keys that need each other.
    pub(super) fn require_together(&self, one: &str, other: &str, problems: &mut Problems) {
        for (given, missing) in [(one, other), (other, one)] {
            if let (Some(node), None) = (self.get(given), self.get(missing)) {
                problems.error_without_help(&node.at, format!("`{given}` requires `{missing}`"));
            }
        }
    }

    /// Returns the value of a key that has two spellings.
    pub(super) fn get_aliased(
        &self,
        key: &str,
        other: &str,
        problems: &mut Problems,
    ) -> Option<&JsonNode<'t>> {
        if let (Some(_), Some(second)) = (self.get(key), self.get(other)) {
            let message = format!("`{other}` is an alias of `{key}`; only one of them may be set");
            problems.error(&second.at, message, "merge both values under one key");
        }
        self.get(key).or_else(|| self.get(other))
    }
}

/// Returns the part of a value that a message marks: a whole scalar, or the opening bracket of an
/// object or array.
fn highlight_span(value: &Value) -> Span {
    let range = value.range();
    match value {
        Value::Object(_) | Value::Array(_) => Span::new(range.start, range.start + 1),
        _ => Span::new(range.start, range.end),
    }
}

/// Describes a string for a message.
pub(super) fn describe_string(text: &str) -> String {
    if text.is_empty() { "an empty string".into() } else { format!("\"{}\"", abbreviate(text)) }
}

/// Shortens a text from the file for a message: one line, and not too long.
pub(super) fn abbreviate(text: &str) -> String {
    const MAX_CHARS: usize = 64;
    let mut short = String::new();
    for (count, c) in text.chars().enumerate() {
        if count == MAX_CHARS {
            short.push('…');
            break;
        }
        if c.is_control() {
            let _infallible = write!(short, "{}", c.escape_default());
        } else {
            short.push(c);
        }
    }
    short
}

/// Formats names in backticks, with commas. If there are many, only the first ones are listed.
pub(super) fn format_names<'n>(names: impl IntoIterator<Item = &'n str>) -> String {
    const MAX_NAMES: usize = 24;
    let names: Vec<_> = names.into_iter().collect();
    let mut text =
        names.iter().take(MAX_NAMES).map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    if names.len() > MAX_NAMES {
        let _infallible = write!(text, " and {} more", names.len() - MAX_NAMES);
    }
    text
}

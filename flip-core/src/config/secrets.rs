//! Decides which values of a config no message may show. Each value gets its mark as it is read
//! (`JsonNode`), and the excerpts of the file follow the same rule (`spans`).
//!
//! A value is hidden by its place, whatever it looks like. Only the keys that flip knows and does
//! not mark as [`ValueKind::Secret`] are shown. So the settings of scripts, the arguments of
//! programs and the value of a misspelt key are hidden.
//!
//! `recognized` finds the values that look like secrets, wherever they are. `invalid_json` is for a
//! text that has no structure.

mod arguments;
pub(super) mod invalid_json;
mod recognized;

use jsonc_parser::ast::Value;
use jsonc_parser::common::Ranged;

pub use self::arguments::secrets_in_arguments;
pub use self::recognized::secret_paths;
use super::reference::{ValueKind, kinds_of};
use super::source::Span;

/// Returns the spans of the values that messages must not show, in ascending order.
pub(super) fn spans(root: &Value) -> Vec<Span> {
    let mut spans = Vec::new();
    collect(root, Place::ROOT, &mut spans);
    spans
}

/// What a value is, by the keys that lead to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// flip reads it. An object has the keys of these sections of the reference, or of any.
    Keys(Option<&'static [&'static str]>),
    /// Like `Keys`, where only objects are valid. A text may be a command in the wrong place.
    Objects(Option<&'static [&'static str]>),
    /// Servers or systems by name.
    Named,
    /// A program with its arguments.
    Program,
    /// flip does not know it.
    Unknown,
    Secret,
}

impl Place {
    pub(super) const ROOT: Self = Self::Keys(None);

    /// Returns the place of a key of an object.
    pub(super) fn of_key(self, key: &str) -> Self {
        let sections = match self {
            Self::Keys(sections) | Self::Objects(sections) => sections,
            Self::Named => return Self::Keys(None),
            Self::Unknown => Some(&[][..]),
            Self::Program | Self::Secret => return Self::Secret,
        };

        // A name may be that of a key in several sections. The most careful kind wins.
        let applies = |section: &str| sections.is_none_or(|sections| sections.contains(&section));
        let kinds = kinds_of(key).iter().filter(|(section, _)| applies(section));
        match (kinds.map(|(_, kind)| *kind).max(), key) {
            (None, _) if recognized::is_secret_name(key) => Self::Secret,
            (None, _) => Self::Unknown,
            (Some(ValueKind::Secret), _) => Self::Secret,
            (Some(ValueKind::Program), _) => Self::Program,
            (Some(_), "servers" | "system" | "systems") => Self::Named,
            (Some(_), "config") => Self::Objects(Some(&["settings"])),
            (Some(_), "data") => Self::Keys(Some(&["items", "ip-items", "addresses"])),
            (Some(_), "checks" | "first") => Self::Objects(None),
            (Some(_), _) => Self::Keys(None),
        }
    }

    /// Returns the place of an element of an array.
    pub(super) fn of_element(self, index: usize) -> Self {
        let is_argument = self == Self::Program && index > 0;
        if is_argument { Self::Secret } else { self }
    }

    /// Returns whether messages must not show this value here. Of an object or an array they never
    /// show more than that it is one.
    pub(super) fn hides(self, value: &Value) -> bool {
        let text = match value {
            // That a text is empty is often the mistake, and is no secret.
            Value::StringLit(text) if !text.value.is_empty() => &text.value,
            Value::NumberLit(_) => return self == Self::Secret,
            _ => return false,
        };

        // A URL in the wrong place may have a login, and the path of a webhook is its password.
        let looks_secret = text.contains("://") || recognized::contains_secret(text);
        match self {
            Self::Keys(_) | Self::Named => looks_secret,
            // The path of a program is shown, but not a whole command line.
            Self::Program => looks_secret || text.contains(char::is_whitespace),
            Self::Objects(_) | Self::Unknown | Self::Secret => true,
        }
    }
}

fn collect(value: &Value, place: Place, spans: &mut Vec<Span>) {
    match value {
        Value::Array(array) => {
            for (index, element) in array.elements.iter().enumerate() {
                collect(element, place.of_element(index), spans);
            }
        }
        Value::Object(object) => {
            for property in &object.properties {
                let key = property.name.as_str();
                // A whole header field, `NAME: VALUE`, may have been written as the key.
                if place == Place::Secret && key.contains(':') {
                    spans.push(span(&property.name));
                }
                collect(&property.value, place.of_key(key), spans);
            }
        }
        _ if place.hides(value) => spans.push(span(value)),
        _ => {}
    }
}

fn span(part: &impl Ranged) -> Span {
    Span::new(part.start(), part.end())
}

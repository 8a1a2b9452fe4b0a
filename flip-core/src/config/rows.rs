//! Structs of settings, of which each field is one row: its text, key, values and example.
//!
//! ```text
//! settings! {
//!     pub struct Timing {
//!         /// How often a server pings others.
//!         probe_interval: Duration = "gossip_interval", Millis(bounds::GOSSIP_INTERVAL), "500";
//!     }
//! }
//! ```
//!
//! Nothing else describes the key: files and edits are read by `read`, and the docs, the names of
//! known keys and the digest of a config are made from `rows`. The comment at the field is the text
//! in the docs, so notes for developers follow it as `//`.
//!
//! Before `read`, each field has the value that holds without its key: the default, that of the
//! profile, or for an item that of its system.

/// Defines a struct of settings. Files cannot set a field without a key.
macro_rules! settings {
    (
        $(#[$about:meta])*
        pub struct $name:ident {$(
            $(#[doc = $text:literal])+
            $field:ident: $type:ty
                $(= $key:literal, $form:expr, $example:literal $(, default $default:literal)?)?;
        )+}
    ) => {
        $(#[$about])*
        pub struct $name {
            $($(#[doc = $text])+ pub $field: $type,)+
        }

        impl $name {
            /// Takes the values of the keys that an object has, and returns the places of these.
            pub(in crate::config) fn read(
                &mut self,
                fields: &$crate::config::raw::Fields,
                problems: &mut $crate::config::problem::Problems,
            ) -> $crate::config::rows::GivenKeys {
                let mut given = $crate::config::rows::GivenKeys::default();
                $($(given.read($key, &$form, &mut self.$field, fields, problems);)?)+
                given
            }

            /// Describes the keys, with these settings as their defaults.
            pub(in crate::config) fn rows(&self) -> Vec<$crate::config::reference::Key> {
                let mut rows = Vec::new();
                $(
                    let text: &[&str] = &[$($text),+];
                    $(
                        let example = concat!("\"", $key, "\": ", $example);
                        let row = $crate::config::rows::row($key, &$form, &self.$field, text, example);
                        $(let row = $crate::config::rows::with_default(row, $default);)?
                        rows.push(row);
                    )?
                    let _ = text;
                )+
                rows
            }
        }
    };
}
pub(super) use settings;

use std::ops::RangeInclusive;
use std::time::Duration;

use serde_json::Value;

use super::problem::Problems;
use super::raw::{Fields, JsonNode};
use super::reference::{DefaultValue, Key, Values, substitute_limits};
use super::source::SourceLocation;

/// The places of the keys that an object has, for messages about how they fit together.
#[derive(Clone, Debug, Default)]
pub(super) struct GivenKeys(Vec<(&'static str, SourceLocation)>);

impl GivenKeys {
    /// Returns the place of a key; none if the object does not have it, or a wrong value.
    pub(super) fn at(&self, key: &str) -> Option<&SourceLocation> {
        self.0.iter().find(|(name, _)| *name == key).map(|(_, at)| at)
    }

    pub(super) fn read<T>(
        &mut self,
        key: &'static str,
        form: &impl ValueForm<T>,
        value: &mut T,
        fields: &Fields,
        problems: &mut Problems,
    ) {
        if let Some(node) = fields.get(key)
            && let Some(given) = form.read(node, problems)
        {
            *value = given;
            self.add(key, node.at.clone());
        }
    }

    pub(super) fn add(&mut self, key: &'static str, at: SourceLocation) {
        self.0.push((key, at));
    }
}

pub(super) fn row<T>(
    name: &'static str,
    form: &impl ValueForm<T>,
    default: &T,
    text: &[&str],
    example: &'static str,
) -> Key {
    let text = substitute_limits(text.concat().trim_start()).into();
    Key { name, values: form.values(), default: DefaultValue::Is(form.write(default)), text, example }
}

/// Describes a default that is not one value.
pub(super) fn with_default(row: Key, default: &'static str) -> Key {
    Key { default: DefaultValue::Text(default.into()), ..row }
}

/// The form of a value in a file.
pub(super) trait ValueForm<T> {
    /// Reads a value, or reports what is wrong with it.
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T>;
    /// Returns a value as in a file.
    fn write(&self, value: &T) -> Value;
    /// Describes all values.
    fn values(&self) -> Values;
}

/// `true` or `false`.
pub(super) struct TrueOrFalse;

impl ValueForm<bool> for TrueOrFalse {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<bool> {
        Some(node.boolean(problems)?.value)
    }

    fn write(&self, value: &bool) -> Value {
        (*value).into()
    }

    fn values(&self) -> Values {
        Values::Truth
    }
}

/// A time in milliseconds.
pub(super) struct Millis(pub RangeInclusive<u64>);

impl ValueForm<Duration> for Millis {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Duration> {
        let number = node.integer("a whole number of milliseconds", self.0.clone(), problems)?;
        Some(Duration::from_millis(number.value))
    }

    fn write(&self, value: &Duration) -> Value {
        (value.as_millis() as u64).into()
    }

    fn values(&self) -> Values {
        Values::Number(self.0.clone(), "ms")
    }
}

/// A whole number. The text names it in messages.
pub(super) struct WholeNumber(pub &'static str, pub RangeInclusive<u64>);

impl ValueForm<usize> for WholeNumber {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<usize> {
        usize::try_from(node.integer(self.0, self.1.clone(), problems)?.value).ok()
    }

    fn write(&self, value: &usize) -> Value {
        (*value).into()
    }

    fn values(&self) -> Values {
        Values::Number(self.1.clone(), "")
    }
}

/// One of these words, each with its meaning.
pub(super) struct OneOf<T: 'static>(pub &'static [(&'static str, T)]);

impl<T: Copy + PartialEq> ValueForm<T> for OneOf<T> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        Some(node.one_of(self.0, problems)?.value)
    }

    fn write(&self, value: &T) -> Value {
        self.0.iter().find(|(_, meaning)| meaning == value).map(|(word, _)| *word).into()
    }

    fn values(&self) -> Values {
        Values::Words(self.0.iter().map(|(word, _)| *word).collect())
    }
}

//! The value types for the rows of [`settings!`](super::rows::settings), called *forms*. A form,
//! such as [`WholeNumber`], parses and validates one JSON value, and describes the valid values for the
//! generated config reference. [`Optional`], [`WithLocation`], [`WithHelp`] and [`Confidential`]
//! wrap another form.

use std::fmt::Display;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::problem::Problems;
use super::raw::JsonNode;
use super::reference::{ValueKind, Values};
use super::source::LocatedValue;
use crate::base::secret::Secret;

/// The form of a value in a file.
pub(super) trait ValueForm<T> {
    /// Reads a value, or reports what is wrong with it.
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T>;

    /// Returns a default as a file would have it; null if the form cannot write its values.
    fn write(&self, _: &T) -> Value {
        Value::Null
    }

    /// Describes the valid values.
    fn values(&self) -> Values;

    /// Returns the kind of its values.
    fn kind(&self) -> ValueKind {
        ValueKind::Plain
    }
}

/// `true` or `false`.
pub(super) struct TrueOrFalse;

impl ValueForm<bool> for TrueOrFalse {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<bool> {
        node.boolean(problems)
    }

    fn write(&self, value: &bool) -> Value {
        (*value).into()
    }

    fn values(&self) -> Values {
        Values::Truth
    }
}

/// A whole number. The text names it in messages.
pub(super) struct WholeNumber(pub &'static str, pub RangeInclusive<u64>);

pub(super) const PORT: WholeNumber = WholeNumber("a port", super::bounds::PORT);

impl<T: Copy + TryFrom<u64> + Into<Value>> ValueForm<T> for WholeNumber {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        T::try_from(node.integer(self.0, self.1.clone(), problems)?).ok()
    }

    fn write(&self, value: &T) -> Value {
        (*value).into()
    }

    fn values(&self) -> Values {
        Values::Number(self.1.clone(), "")
    }
}

/// One of these words, each with its meaning. The reference lists the first word for each meaning.
pub(super) struct OneOf<T: 'static>(pub &'static [(&'static str, T)]);

impl<T: Copy + PartialEq> ValueForm<T> for OneOf<T> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        node.one_of(self.0, problems)
    }

    fn write(&self, value: &T) -> Value {
        self.0.iter().find(|(_, meaning)| meaning == value).map(|(word, _)| *word).into()
    }

    fn values(&self) -> Values {
        let mut table = self.0.to_vec();
        table.dedup_by_key(|(_, meaning)| *meaning);
        Values::Words(table.into_iter().map(|(word, _)| word).collect())
    }
}

/// One of these words, for a field that keeps the word.
pub(super) struct Keyword(pub &'static [&'static str]);

impl ValueForm<&'static str> for Keyword {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<&'static str> {
        let table: Vec<_> = self.0.iter().map(|word| (*word, *word)).collect();
        node.one_of(&table, problems)
    }

    fn write(&self, value: &&'static str) -> Value {
        (*value).into()
    }

    fn values(&self) -> Values {
        Values::Words(self.0.to_vec())
    }
}

/// Any string. The first text describes it in messages, the second in the reference.
pub(super) struct Text(pub &'static str, pub &'static str);

pub(super) const FILE_PATH: Text = Text("the path of a file", "the path of a file");

impl ValueForm<String> for Text {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<String> {
        Some(node.text(self.0, problems)?.value)
    }

    fn values(&self) -> Values {
        Values::Text(self.1.into())
    }
}

/// A value that a function reads. The text describes it in the reference.
pub(super) struct Custom<D, T>(pub D, pub fn(&JsonNode, &mut Problems) -> Option<T>);

impl<D: Display, T> ValueForm<T> for Custom<D, T> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        self.1(node, problems)
    }

    fn values(&self) -> Values {
        Values::Text(self.0.to_string().into())
    }
}

/// A value whose meaning depends on other keys. The row leaves the field empty, and the reader of
/// the object fills it in afterwards. The text describes the value in the reference.
pub(super) struct ReadLater<D>(pub D);

impl<D: Display, T: Default> ValueForm<T> for ReadLater<D> {
    fn read(&self, _: &JsonNode, _: &mut Problems) -> Option<T> {
        Some(T::default())
    }

    fn values(&self) -> Values {
        Values::Text(self.0.to_string().into())
    }
}

/// Another form, for a field that is `None` without the key.
pub(super) struct Optional<F>(pub F);

impl<T, F: ValueForm<T>> ValueForm<Option<T>> for Optional<F> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Option<T>> {
        self.0.read(node, problems).map(Some)
    }

    fn values(&self) -> Values {
        self.0.values()
    }

    fn kind(&self) -> ValueKind {
        self.0.kind()
    }
}

/// Like [`Optional`], and the field keeps the location for later messages.
pub(super) struct WithLocation<F>(pub F);

impl<T, F: ValueForm<T>> ValueForm<Option<LocatedValue<T>>> for WithLocation<F> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Option<LocatedValue<T>>> {
        let value = self.0.read(node, problems)?;
        Some(Some(node.located(value)))
    }

    fn values(&self) -> Values {
        self.0.values()
    }

    fn kind(&self) -> ValueKind {
        self.0.kind()
    }
}

/// Another form, with a help text for its error if that has none.
pub(super) struct WithHelp<F>(pub F, pub &'static str);

impl<T, F: ValueForm<T>> ValueForm<T> for WithHelp<F> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        let value = self.0.read(node, problems);
        if value.is_none() {
            problems.add_help(&node.at, self.1);
        }
        value
    }

    fn write(&self, value: &T) -> Value {
        self.0.write(value)
    }

    fn values(&self) -> Values {
        self.0.values()
    }

    fn kind(&self) -> ValueKind {
        self.0.kind()
    }
}

/// Another form, for a value that is a secret or may contain one. No message shows it.
pub(super) struct Confidential<F>(pub F);

impl<T, F: ValueForm<T>> ValueForm<Secret<T>> for Confidential<F> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Secret<T>> {
        self.0.read(node, problems).map(Secret::new)
    }

    fn write(&self, value: &Secret<T>) -> Value {
        self.0.write(value.expose())
    }

    fn values(&self) -> Values {
        self.0.values()
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Secret
    }
}

/// Another form, for a value that names a program.
pub(super) struct Program<F>(pub F);

impl<T, F: ValueForm<T>> ValueForm<T> for Program<F> {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<T> {
        self.0.read(node, problems)
    }

    fn values(&self) -> Values {
        self.0.values()
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Program
    }
}

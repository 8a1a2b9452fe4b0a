//! The `settings!` macro, which declares the keys of the config file. It defines a struct for one
//! JSON object of the file, with one *row* for each key. The same row serves to parse the key and
//! to document it in the generated config reference.
//!
//! ```text
//! settings! {
//!     struct ParsedHooks {
//!         /// How many hooks of the system may run at the same time on a server.
//!         parallel: usize = "parallel", WholeNumber("a number of hooks", bounds::PARALLEL), "4",
//!             default limits::DEFAULT_PARALLEL_HOOKS;
//!     }
//! }
//! ```
//!
//! A row has the field, the key, the [form](super::forms) of its value, and an example value. Files
//! and edits are read by the rows, and the reference and the lists of known keys are made from
//! them. The doc comment is the key's text in the reference, so notes for developers follow it as
//! `//`.
//!
//! Any of these may follow the example, in this order:
//!
//! | option | meaning |
//! | --- | --- |
//! | `alias "name"` | another spelling of the key |
//! | `required "what"` | without the key, the error is "missing key `key`: expected what" |
//! | `help "remedy"` | the help for that error, instead of the example |
//! | `default_text "words"` | the default in the reference, if no value stands for it |
//! | `default_json value` | the default in the reference, if the field does not show it |
//! | `default expression` | the field's value without the key, instead of `Default::default()` |
//!
//! `field: Type;` is a field without a key. `field: Type => flatten(defaults);` includes the keys
//! of another such struct.

use serde_json::Value;

use super::forms::ValueForm;
use super::problem::Problems;
use super::raw::Fields;
use super::reference::{DefaultValue, Key, ValueKind, Values, substitute_limits};
use super::source::SourceLocation;

/// Defines a struct and implements [`Settings`] for it.
macro_rules! settings {
    (
        $(#[$about:meta])*
        $vis:vis struct $name:ident {$(
            $(#[doc = $text:literal])*
            $(#[serde $serde:tt])?
            $field:ident: $type:ty
            $(= $key:literal, $form:expr, $example:literal
                $(, alias $alias:literal)?
                $(, required $what:literal)?
                $(, help $help:literal)?
                $(, default_text $default_text:literal)?
                $(, default_json $default_json:tt)?
            )?
            $(=> $flatten:ident($flattened:expr))?
            $(, default $default:expr)?;
        )+}
    ) => {
        $(#[$about])*
        $vis struct $name {$(
            $(#[doc = $text])*
            $(
                #[doc = ""]
                #[doc = concat!(" The key `", $key, "`." $(, " Default: ", $default_text, ".")?)]
            )?
            $(#[serde $serde])?
            pub $field: $type,
        )+}

        impl $crate::config::rows::Settings for $name {
            fn defaults() -> Self {
                // `@first` picks the first expression that is present.
                Self { $($field: settings!(@first $($flattened,)? $($default,)? Default::default()),)+ }
            }

            fn visit(&mut self, visitor: &mut impl $crate::config::rows::RowVisitor) {$(
                let _text: &[&str] = &[$($text),*];
                $(
                    let row = $crate::config::rows::Row {
                        name: $key,
                        text: _text,
                        example: concat!("\"", $key, "\": ", $example),
                        $(alias: Some(($alias, concat!("\"", $alias, "\": ", $example))),)?
                        $(required: Some($what),)?
                        $(help: Some($help),)?
                        $(default_text: Some($default_text),)?
                        $(default_json: Some(|| serde_json::json!($default_json)),)?
                        ..Default::default()
                    };
                    visitor.row(&row, &mut self.$field, &$form);
                )?
                // `$flatten` is always the word `flatten`. Capturing it tells the macro for which
                // rows to repeat this line.
                $(visitor.$flatten(&mut self.$field);)?
            )+}
        }
    };
    (@first $first:expr $(, $rest:expr)*) => { $first };
}
pub(super) use settings;

/// A struct that [`settings!`] defined.
pub(super) trait Settings: Sized {
    /// Returns the struct with the `default` of each row. Fields of required keys are placeholders.
    fn defaults() -> Self;

    /// Passes each row to the visitor, in order.
    fn visit(&mut self, visitor: &mut impl RowVisitor);

    /// Reads the keys of an object. Where a key is missing or invalid, the field keeps its value.
    fn update(&mut self, fields: &Fields, problems: &mut Problems) -> GivenKeys {
        let mut reader = RowReader { fields, problems, given: GivenKeys::default() };
        self.visit(&mut reader);
        reader.given
    }

    /// Like [`Self::update`], starting from the defaults.
    fn parse(fields: &Fields, problems: &mut Problems) -> (Self, GivenKeys) {
        let mut settings = Self::defaults();
        let given = settings.update(fields, problems);
        (settings, given)
    }

    /// Like [`Self::parse`], but returns none if a value is invalid or a required key is missing.
    fn parse_valid(fields: &Fields, problems: &mut Problems) -> Option<Self> {
        let (settings, given) = Self::parse(fields, problems);
        given.all_valid().then_some(settings)
    }

    /// Describes the keys for the reference, with these settings as their defaults.
    fn describe(self) -> Vec<Key> {
        self.describe_with_kinds().into_iter().map(|(key, _)| key).collect()
    }

    /// Like [`Self::describe`], with the kind of each value.
    fn describe_with_kinds(mut self) -> Vec<(Key, ValueKind)> {
        let mut keys = Vec::new();
        self.visit(&mut keys);
        keys
    }
}

/// The parts of a row that do not depend on the type of its field.
#[derive(Default)]
pub(super) struct Row {
    pub name: &'static str,
    /// The lines of the doc comment.
    pub text: &'static [&'static str],
    pub example: &'static str,
    /// The other spelling, and the example with it.
    pub alias: Option<(&'static str, &'static str)>,
    pub required: Option<&'static str>,
    pub help: Option<&'static str>,
    pub default_text: Option<&'static str>,
    pub default_json: Option<fn() -> Value>,
}

/// An operation on all rows of a struct: reading them, or describing them.
pub(super) trait RowVisitor: Sized {
    fn row<T>(&mut self, row: &Row, field: &mut T, form: &dyn ValueForm<T>);

    fn flatten(&mut self, settings: &mut impl Settings) {
        settings.visit(self);
    }
}

/// Reads the rows from an object of the file.
struct RowReader<'a, 't, 'p> {
    fields: &'a Fields<'t>,
    problems: &'a mut Problems<'p>,
    given: GivenKeys,
}

impl RowVisitor for RowReader<'_, '_, '_> {
    fn row<T>(&mut self, row: &Row, field: &mut T, form: &dyn ValueForm<T>) {
        let node = match row.alias {
            Some((alias, _)) => self.fields.get_aliased(row.name, alias, self.problems),
            None => self.fields.get(row.name),
        };

        if let Some(node) = node {
            match form.read(node, self.problems) {
                Some(value) => {
                    *field = value;
                    self.given.valid.push((row.name, node.at.clone()));
                }
                None => self.given.invalid.push(row.name),
            }
        } else if let Some(what) = row.required {
            self.given.invalid.push(row.name);
            let help =
                row.help.map_or_else(|| format!("add the key, for example {}", row.example), str::to_owned);
            self.fields.report_missing(row.name, what, help, self.problems);
        }
    }
}

/// Describes the rows.
impl RowVisitor for Vec<(Key, ValueKind)> {
    fn row<T>(&mut self, row: &Row, field: &mut T, form: &dyn ValueForm<T>) {
        // The field's present value is described as the key's default.
        let value = row.default_json.map_or_else(|| form.write(field), |json| json());
        let default = match row.default_text {
            _ if row.required.is_some() => DefaultValue::Required,
            Some(text) => DefaultValue::Text(substitute_limits(text).into()),
            None if value.is_null() => DefaultValue::Text("none".into()),
            None => DefaultValue::Is(value),
        };

        let text = substitute_limits(row.text.concat().trim_start()).into();
        let key = Key { name: row.name, values: form.values(), default, text, example: row.example };
        self.push((key, form.kind()));

        if let Some((name, example)) = row.alias {
            let text = format!("Another spelling of `{}`.", row.name).into();
            let default = DefaultValue::Text("".into());
            self.push((Key { name, values: Values::Text("".into()), default, text, example }, form.kind()));
        }
    }
}

/// The keys that an object has, for checks that involve several of them.
#[derive(Clone, Debug, Default)]
pub(super) struct GivenKeys {
    valid: Vec<(&'static str, SourceLocation)>,
    /// Keys whose value was rejected, and required keys that are missing.
    invalid: Vec<&'static str>,
}

impl GivenKeys {
    /// Returns the location of a key's value; none if the key is missing or invalid.
    pub(super) fn location_of(&self, key: &str) -> Option<&SourceLocation> {
        self.valid.iter().find(|(name, _)| *name == key).map(|(_, at)| at)
    }

    /// Returns whether the object has a key with a valid value.
    pub(super) fn has(&self, key: &str) -> bool {
        self.location_of(key).is_some()
    }

    pub(super) fn is_invalid(&self, key: &str) -> bool {
        self.invalid.contains(&key)
    }

    pub(super) fn all_valid(&self) -> bool {
        self.invalid.is_empty()
    }

    /// Adds a key that the file lacks, because another key implies its value. Later checks then
    /// treat the key as given, and their messages point at `at`.
    pub(super) fn add_implied(&mut self, key: &'static str, at: SourceLocation) {
        self.valid.push((key, at));
    }
}

//! Reads the durations of a config. Each is a text with a unit, such as `"5m"`, or a bare number.
//!
//! A bare number has the unit of its key, mostly milliseconds. Other tools count in seconds, so a
//! number that is implausible in this unit gets a warning.

use std::ops::RangeInclusive;
use std::time::Duration;

use jsonc_parser::ast::Value;

use super::forms::ValueForm;
use super::problem::Problems;
use super::raw::JsonNode;
use super::reference::{ValueKind, Values};
use crate::base::time::{format_duration, millis, parse_duration};

/// The form of a duration.
pub(super) struct DurationForm {
    unit: Unit,
    /// The valid numbers of units.
    range: RangeInclusive<u64>,
    /// True if zero is valid too, and turns something off.
    allows_zero: bool,
    /// A smaller bare number, other than zero, was probably meant as seconds.
    min_plausible: u64,
}

/// The unit of a bare number. It is also the resolution of the key.
#[derive(Clone, Copy)]
enum Unit {
    Milliseconds,
    Seconds,
}

impl Unit {
    const fn length(self) -> Duration {
        match self {
            Self::Milliseconds => Duration::from_millis(1),
            Self::Seconds => Duration::from_secs(1),
        }
    }

    const fn times(self, count: u64) -> Duration {
        match self {
            Self::Milliseconds => Duration::from_millis(count),
            Self::Seconds => Duration::from_secs(count),
        }
    }

    const fn symbol(self) -> &'static str {
        match self {
            Self::Milliseconds => "ms",
            Self::Seconds => "s",
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Milliseconds => "milliseconds",
            Self::Seconds => "seconds",
        }
    }
}

/// A duration as it is written.
#[derive(Clone, Copy)]
enum Written<'t> {
    Bare(&'t str),
    WithUnit(&'t str),
}

impl DurationForm {
    /// Returns the form of a key whose bare numbers are milliseconds.
    pub(super) const fn millis(range: RangeInclusive<u64>) -> Self {
        Self { unit: Unit::Milliseconds, range, allows_zero: false, min_plausible: 0 }
    }

    /// Returns the form of a key whose bare numbers are seconds.
    pub(super) const fn seconds(range: RangeInclusive<u64>) -> Self {
        Self { unit: Unit::Seconds, ..Self::millis(range) }
    }

    pub(super) const fn or_zero(self) -> Self {
        Self { allows_zero: true, ..self }
    }

    /// Warns of a bare number of milliseconds below this one.
    pub(super) const fn warn_below(self, min_plausible: u64) -> Self {
        Self { min_plausible, ..self }
    }

    /// Returns the duration of a setting, which handlers get as plain JSON. Its range is not
    /// checked: a program may have set it.
    pub(super) fn of_json(&self, value: &serde_json::Value) -> Option<Duration> {
        match value {
            serde_json::Value::String(text) => parse_duration(text),
            _ => Some(self.unit.times(value.as_u64()?)),
        }
    }

    /// Reads the end of a text such as `"expire:60"` or `"expire:1m"`. It reports no error.
    pub(super) fn read_part(&self, part: &str, node: &JsonNode, problems: &mut Problems) -> Option<Duration> {
        let is_bare = part.bytes().all(|byte| byte.is_ascii_digit());
        self.read_written(if is_bare { Written::Bare(part) } else { Written::WithUnit(part) }, node, problems)
    }

    /// Describes the valid range for a message: `10 ms to 1 h`.
    pub(super) fn describe_range(&self) -> String {
        let least = format_duration(self.unit.times(*self.range.start()));
        let most = format_duration(self.unit.times(*self.range.end()));
        format!("{least} to {most}")
    }

    fn read_written(&self, written: Written, node: &JsonNode, problems: &mut Problems) -> Option<Duration> {
        match written {
            Written::WithUnit(text) => self.validate(parse_duration(text)?),
            Written::Bare(digits) => {
                let count = digits.parse().ok()?;
                let duration = self.validate(self.unit.times(count))?;
                self.warn_if_implausible(count, node, problems);
                Some(duration)
            }
        }
    }

    /// Returns a duration if the key may have it.
    pub(super) fn validate(&self, duration: Duration) -> Option<Duration> {
        let count = u64::try_from(duration.as_nanos() / self.unit.length().as_nanos()).ok()?;
        let is_in_range = self.range.contains(&count) || (self.allows_zero && count == 0);
        (is_in_range && self.unit.times(count) == duration).then_some(duration)
    }

    fn warn_if_implausible(&self, count: u64, node: &JsonNode, problems: &mut Problems) {
        let (is_implausible, other) = match self.unit {
            Unit::Milliseconds => ((1..self.min_plausible).contains(&count), Unit::Seconds),
            // Nobody counts several hours in thousands of seconds.
            Unit::Seconds => (count >= 10_000 && count.is_multiple_of(1000), Unit::Milliseconds),
        };
        if !is_implausible {
            return;
        }

        let meaning = format_duration(self.unit.times(count));
        let message = format!("`{}` has no unit, so it means {meaning}", node.at.path.tail());
        let help =
            format!("write the unit: \"{count}{}\" or \"{count}{}\"", other.symbol(), self.unit.symbol());
        problems.warning(&node.at, message, help);
    }

    /// Returns the remedy for a value that is no valid duration, if the range is not all there is to
    /// say.
    fn help(&self, written: Option<Written>) -> Option<String> {
        let unit = self.unit.name();
        match written {
            Some(Written::Bare(digits)) if digits.parse::<u64>().is_ok() => {
                Some(format!("a number without a unit means {unit} here"))
            }
            Some(Written::WithUnit(text)) if text.parse::<u64>().is_ok() => {
                Some(format!("add a unit, or remove the quotes for {unit}"))
            }
            Some(Written::WithUnit(text)) if parse_duration(text).is_some() => {
                let has_fraction = parse_duration(text)?.as_nanos() % self.unit.length().as_nanos() != 0;
                has_fraction.then(|| format!("use whole {unit}"))
            }
            _ => {
                Some("write a number with its unit, such as \"500ms\", \"1.5s\", \"5m\" or \"2h\"".to_owned())
            }
        }
    }
}

impl ValueForm<Duration> for DurationForm {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Duration> {
        let written = match node.value {
            Value::NumberLit(number) => Some(Written::Bare(number.value)),
            Value::StringLit(text) => Some(Written::WithUnit(&text.value)),
            _ => None,
        };
        if let Some(duration) = written.and_then(|written| self.read_written(written, node, problems)) {
            return Some(duration);
        }

        let zero = if self.allows_zero { "0, or " } else { "" };
        let expected = format!("{zero}a duration from {}", self.describe_range());
        match self.help(written) {
            Some(help) => node.invalid_with_help(&expected, &help, problems),
            None => node.invalid(&expected, problems),
        }
    }

    fn write(&self, duration: &Duration) -> serde_json::Value {
        (millis(*duration) / millis(self.unit.length())).into()
    }

    fn values(&self) -> Values {
        let numbers = Values::Number(self.range.clone(), self.unit.symbol());
        if self.allows_zero { Values::Text(format!("0, or {numbers}").into()) } else { numbers }
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Duration
    }
}

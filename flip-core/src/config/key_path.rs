//! The one syntax of key paths, in which messages print them and commands read them:
//! `cluster.system.ip.data[3].checks`. A dot, a bracket or a backslash in a name has a backslash
//! before it.

use std::fmt;

/// The path from an object of the config to a value within it.
// It is kept as text, because each value of a large config has one, and few are taken apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPath(String);

/// One step of a [`KeyPath`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStep {
    /// To the value of a key.
    Key(String),
    /// To an element of an array.
    Index(usize),
}

const ESCAPED: [char; 3] = ['.', '[', '\\'];

impl KeyPath {
    /// Reads a path as it was typed or printed.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// Returns the path that leads through these keys.
    #[must_use]
    pub fn of_keys(names: &[impl AsRef<str>]) -> Self {
        names.iter().fold(Self::default(), |path, name| path.key(name.as_ref()))
    }

    /// Returns the path of a key of the object at this path.
    #[must_use]
    pub fn key(&self, name: &str) -> Self {
        let mut text = String::with_capacity(self.0.len() + 1 + name.len());
        text.push_str(&self.0);
        if !text.is_empty() {
            text.push('.');
        }

        for c in name.chars() {
            if ESCAPED.contains(&c) {
                text.push('\\');
            }
            text.push(c);
        }
        Self(text)
    }

    /// Returns the path of an element of the array at this path.
    #[must_use]
    pub fn element(&self, index: usize) -> Self {
        Self(format!("{}[{index}]", self.0))
    }

    /// Returns its steps. A dot without a name beside it gives an empty key.
    #[must_use]
    pub fn steps(&self) -> Vec<PathStep> {
        let mut steps = Vec::new();
        let mut rest = self.0.as_str();
        if rest.is_empty() {
            return steps;
        }

        loop {
            let (name, after_name) = split_name(rest);
            steps.push(PathStep::Key(name));
            rest = after_name;

            while let Some((index, after_index)) = split_index(rest) {
                steps.push(PathStep::Index(index));
                rest = after_index;
            }

            if rest.is_empty() {
                return steps;
            }
            rest = rest.strip_prefix('.').unwrap_or(rest);
        }
    }

    /// Returns the end of the path from its last key on: `args[1]`.
    pub(super) fn tail(&self) -> Self {
        let mut tail = Self::default();
        for step in self.steps() {
            tail = match step {
                PathStep::Key(name) => Self::default().key(&name),
                PathStep::Index(index) => tail.element(index),
            };
        }
        tail
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Splits a text after its first name, which ends at a dot or an index.
fn split_name(mut text: &str) -> (String, &str) {
    let mut name = String::new();
    while !text.starts_with('.') && split_index(text).is_none() {
        // Any other backslash stands for itself.
        let unescaped = text.strip_prefix('\\').filter(|rest| rest.starts_with(ESCAPED)).unwrap_or(text);
        let Some(c) = unescaped.chars().next() else { break };
        name.push(c);
        text = &unescaped[c.len_utf8()..];
    }
    (name, text)
}

/// Splits a text after a leading `[N]`. Brackets in the middle of a name are no index.
fn split_index(text: &str) -> Option<(usize, &str)> {
    let (digits, rest) = text.strip_prefix('[')?.split_once(']')?;
    let ends_step = rest.is_empty() || rest.starts_with(['.', '[']);
    digits.parse().ok().filter(|_| ends_step).map(|index| (index, rest))
}

#[cfg(test)]
mod tests {
    use super::PathStep::{Index, Key};
    use super::*;

    #[test]
    fn what_is_printed_is_read_again() {
        for name in ["a", "a.b", "a[0]", r"a\", r"a\.b", "[x", "ü"] {
            let path = KeyPath::of_keys(&["config", name]).element(3).element(0).key(name);
            let steps = [Key("config".into()), Key(name.into()), Index(3), Index(0), Key(name.into())];
            assert_eq!(KeyPath::parse(&path.to_string()).steps(), steps, "{path}");
        }
    }

    #[test]
    fn only_what_would_be_ambiguous_needs_a_backslash() {
        for name in [r"a\b", "a[x]", "a[0]b", "a]"] {
            assert_eq!(KeyPath::parse(name).steps(), [Key(name.into())]);
        }
        assert_eq!(KeyPath::parse("a.").steps(), [Key("a".into()), Key(String::new())]);
        assert_eq!(KeyPath::parse(r"checks[0].a\.b[1]").tail().to_string(), r"a\.b[1]");
    }
}

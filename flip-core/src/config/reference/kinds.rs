//! The kind of value that each key has, for code that walks the JSON of a config without loading
//! it. The kind comes from the form in the key's row.

use std::sync::LazyLock;

use super::described_sections;
use crate::base::sorted_map::SortedMap;

/// The kind of a key's value. The later kinds are hidden more carefully in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ValueKind {
    /// None of the others.
    Plain,
    /// It is a duration or contains some, as `failback` and `"expire:60"` do. Each may have a unit.
    Duration,
    /// A program, whose arguments may contain a secret.
    Program,
    /// It is a secret, or may contain one.
    Secret,
}

/// Returns each section that has a key of this name, with the kind of its value there.
#[must_use]
pub fn kinds_of(key: &str) -> &'static [(&'static str, ValueKind)] {
    // Cached, because each key of a large config needs them.
    static KINDS: LazyLock<SortedMap<&str, Vec<(&str, ValueKind)>>> = LazyLock::new(|| {
        let mut kinds: SortedMap<_, Vec<_>> = SortedMap::new();
        for described in described_sections() {
            for (key, kind) in described.section.keys.iter().zip(described.kinds) {
                kinds.entry(key.name).or_default().push((described.section.name, kind));
            }
        }
        kinds
    });

    KINDS.get(key).map_or(&[], Vec::as_slice)
}

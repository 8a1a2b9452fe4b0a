//! The rules for names. Servers, systems, clusters, sites and scripts have short ASCII names,
//! because these appear in messages, paths and command lines. The name of an item may be almost any
//! text.
//!
//! The `validate_*` functions are the rules. The config parser calls them through `check_name` and
//! `check_item_name`. The library flip-cluster, which has no config file, calls
//! `check_system_names`.

use super::bounds;
use super::key_path::KeyPath;
use super::problem::{ConfigProblem, Problems};
use super::raw::{abbreviate, describe_string};
use super::source::{ConfigSource, LocatedValue, SourceLocation};

/// Validates any name but that of an item. `what` describes the name in the error message, as in
/// "the id of a server".
fn validate_name(name: &str, what: &str) -> Result<(), String> {
    let has_valid_length = (1..=bounds::NAME_LENGTH).contains(&name.chars().count());
    let has_valid_characters = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    if has_valid_length && has_valid_characters {
        return Ok(());
    }
    Err(format!("found \"{}\", expected {what}: {}", abbreviate(name), name_syntax()))
}

/// Describes the names that `validate_name` accepts.
pub(super) fn name_syntax() -> String {
    format!("1 to {} of the characters A-Z a-z 0-9 . _ -", bounds::NAME_LENGTH)
}

/// Validates the name of an item.
pub(crate) fn validate_item_name(name: &str) -> Result<(), String> {
    if (1..=bounds::ITEM_NAME_BYTES).contains(&name.len()) && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(format!(
        "found {}, expected an item: 1 to {} bytes without control characters",
        describe_string(name),
        bounds::ITEM_NAME_BYTES
    ))
}

/// Returns whether a name in a config file is valid, and reports an error if it is not.
pub(super) fn check_name(name: &LocatedValue<String>, what: &str, problems: &mut Problems) -> bool {
    let Err(message) = validate_name(&name.value, what) else { return true };
    problems.error_without_help(&name.at, message);
    false
}

/// Like [`check_name`], for the name of an item.
pub(super) fn check_item_name(name: &LocatedValue<String>, problems: &mut Problems) -> bool {
    let Err(message) = validate_item_name(&name.value) else { return true };
    problems.error_without_help(&name.at, message);
    false
}

/// Checks the name of a system and the names of its items, by the rules for those in a config.
///
/// # Errors
/// The problems, with the key paths and messages that they would have in a config.
pub fn check_system_names(system: &str, items: &[&str]) -> Result<(), Vec<ConfigProblem>> {
    let mut problems = Problems::new(&ConfigSource { file: system, text: "" });
    let system_path = KeyPath::of_keys(&["cluster", "system", &abbreviate(system)]);

    if let Err(message) = validate_name(system, "the name of a system") {
        problems.error_without_help(&location(system_path.clone()), message);
    }
    for (index, item) in items.iter().enumerate() {
        if let Err(message) = validate_item_name(item) {
            problems.error_without_help(&location(system_path.key("data").element(index)), message);
        }
    }

    if problems.has_errors() { Err(problems.into_sorted()) } else { Ok(()) }
}

/// Returns a location that has a key path, but no place in a text.
fn location(path: KeyPath) -> SourceLocation {
    SourceLocation { path, ..SourceLocation::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::config::{ConfigOverrides, RUN_HANDLERS, Severity, load};

    fn first_error(problems: Vec<ConfigProblem>) -> Option<(String, String)> {
        let error = problems.into_iter().find(|problem| problem.severity == Severity::Error)?;
        Some((error.path, error.message))
    }

    #[test]
    fn names_get_the_same_errors_as_in_a_config() {
        let long = "x".repeat(256);
        let table: [(&str, &[&str]); 6] = [
            ("carts", &["a b", "ü"]),
            ("a b", &[""]),
            ("", &[]),
            (&long, &[]),
            ("carts", &["a b", &long]),
            ("carts", &["a\nb"]),
        ];

        for (system, items) in table {
            let settings = json!({"alive": RUN_HANDLERS.0, "down": RUN_HANDLERS.1, "data": items});
            let text =
                json!({"servers": {"a": {"ip": "192.0.2.1"}}, "cluster": {"system": {system: settings}}});
            let overrides = ConfigOverrides { id: Some("a"), ..ConfigOverrides::default() };
            let loaded = load(&ConfigSource { file: system, text: &text.to_string() }, &overrides);

            let expected = loaded.err().and_then(first_error);
            assert_eq!(check_system_names(system, items).err().and_then(first_error), expected, "{system:?}");
        }
    }
}

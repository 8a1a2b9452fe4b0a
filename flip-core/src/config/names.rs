//! Checks the names of systems and items that a program gives to the library flip-cluster, which
//! has no config file. To get the same rules and messages as for a file, this module wraps each
//! name in a made-up JSON node and calls the checks of the config parser.

use jsonc_parser::ast::{StringLit, Value};
use jsonc_parser::common::Range;

use super::problem::{ConfigProblem, Problems};
use super::raw::{JsonNode, abbreviate};
use super::source::{ConfigSource, LocatedValue, SourceLocation};
use super::{named_item, parsed};

/// Checks the name of a system and the names of its items, by the rules for those in a config.
///
/// # Errors
/// The problems, with the key paths and messages that they would have in a config.
pub fn check_system_names(system: &str, items: &[&str]) -> Result<(), Vec<ConfigProblem>> {
    let mut problems = Problems::new(&ConfigSource { file: system, text: "" });
    let system_path = format!("cluster.system.{}", abbreviate(system));

    let name = LocatedValue { value: system.to_owned(), at: location(system_path.clone()) };
    parsed::check_name(&name, "the name of a system", &mut problems);

    for (index, &item) in items.iter().enumerate() {
        let value = Value::StringLit(StringLit { range: Range { start: 0, end: 0 }, value: item.into() });
        let node = JsonNode { value: &value, at: location(format!("{system_path}.data[{index}]")) };
        named_item::check_name(&node, item, &mut problems);
    }

    let (found, has_errors) = problems.finish();
    if has_errors { Err(found) } else { Ok(()) }
}

/// Returns a location that has a key path, but no place in a text.
fn location(path: String) -> SourceLocation {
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

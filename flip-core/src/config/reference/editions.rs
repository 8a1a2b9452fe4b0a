//! The defaults that editions change, as the reference shows them. `config::edition` applies them,
//! and the tests of the reference compare the two.

use serde_json::json;

use super::{ConfigSection, DefaultValue, sections};
use crate::config::edition::{EDITION, FIRST_EDITION, MERGING_EDITION};

/// All editions, the oldest first. `None` stands for a file without one.
pub const EDITIONS: [Option<u64>; 3] = [None, Some(FIRST_EDITION), Some(EDITION)];

/// Returns all sections, with the defaults of an edition.
#[must_use]
pub fn sections_of(edition: Option<u64>) -> Vec<ConfigSection> {
    let mut sections = sections();
    for change in changes().into_iter().filter(|change| Some(change.since) <= edition) {
        let keys = sections.iter_mut().filter(|section| section.name == change.section);
        let key = keys.flat_map(|section| &mut section.keys).find(|key| key.name == change.key);
        key.expect("an edition changes only keys that exist").default = change.default;
    }
    sections
}

struct ChangedDefault {
    since: u64,
    section: &'static str,
    key: &'static str,
    default: DefaultValue,
}

/// Returns the changes in the order of their editions.
fn changes() -> Vec<ChangedDefault> {
    let text = |text: &'static str| DefaultValue::Text(text.into());
    let first = |section, key, default| ChangedDefault { since: FIRST_EDITION, section, key, default };
    let second = |section, key, default| ChangedDefault { since: MERGING_EDITION, section, key, default };

    vec![
        first("timings", "spread_systems", DefaultValue::Is(json!(true))),
        first("timings", "drained_as_last_resort", DefaultValue::Is(json!(true))),
        first("systems", "failback", text(r#"`"auto"`; `"never"` for jobs"#)),
        first(
            "systems",
            "when_all_fail",
            text(
                r#"`"keep"`; `"release"` for `drop` items, with a check for a role, and if the system's `interface` is `lo`"#,
            ),
        ),
        first("systems", "observe_interval", text("as the script says, or else 30000")),
        first("settings", "tickle", text("`true`, unless the system's `interface` is `lo`")),
        first("checks", "timeout", text("its `interval`, but 1000 to 5000")),
        first("checks", "passes_on", text(r#"`"one"` with `"role": "primary"`; else by what flip has seen"#)),
        first("checks.http", "status", DefaultValue::Is(json!("200-399"))),
        second("local", "reload", DefaultValue::Is(json!("merge"))),
        second("checks", "passes_on", text(r#"`"all"`; `"one"` with `"role": "primary"`"#)),
    ]
}

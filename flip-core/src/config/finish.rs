//! The setting `finish` of an `ip` system: how long the former holder of an address drains open
//! connections after a planned move.

use std::time::Duration;

use serde_json::Value;

use super::parsed::{ParsedSetting, ParsedSystem};
use super::problem::Problems;
use super::{IP_FINISH, IsolationPolicy, bounds};

/// Reads a `finish`: zero if connections are not drained. None if the value is wrong.
#[must_use]
pub fn read_finish(value: &Value) -> Option<Duration> {
    value.as_u64().filter(|millis| bounds::FINISH.contains(millis)).map(Duration::from_millis)
}

/// Rejects `finish` in a system whose items must never be on two servers: a draining connection
/// could still write to the old holder while the new one is active. Warns where it has no effect.
/// `shared` are the settings of all systems.
pub(super) fn check_system(shared: &[ParsedSetting], system: &ParsedSystem, problems: &mut Problems) {
    let effective = shared.iter().chain(&system.config).rfind(|setting| setting.key.value == IP_FINISH);
    if let Some(effective) = effective
        && effective.value.value != 0
        && super::ip::is_routed(shared, system)
    {
        let message = format!("`finish` has no effect in system `{}`: its addresses are routed", system.name);
        problems.warning(&effective.key.at, message, "remove `finish`: a move breaks their open connections");
    }

    let own = system.config.iter().find(|setting| setting.key.value == IP_FINISH);
    if let Some(own) = own
        && own.value.value != 0
        && system.policy.isolated == IsolationPolicy::Drop
    {
        let message = "`finish` cannot be used with \"isolated\": \"drop\"";
        let help = "remove `finish`: clients on draining connections could write to the old server while the \
             new one is active";
        problems.error(&own.key.at, message, help);
    }
}

//! The setting `finish` of an `ip` system: for how long the former holder of a floating IP keeps
//! serving its open TCP connections ("drains" them) after a planned move.
//!
//! The loader calls `check_system` for each `ip` system. The ip handler later gets the value with
//! `read_finish`.

use std::time::Duration;

use serde_json::Value;

use super::duration::DurationForm;
use super::parsed::{ParsedSetting, ParsedSystem};
use super::problem::Problems;
use super::{IP_FINISH, IsolationPolicy, bounds};

pub(super) const FINISH: DurationForm = DurationForm::millis(bounds::FINISH).warn_below(1000);

/// Reads a `finish`: zero if connections are not drained. None if the value is wrong.
#[must_use]
pub fn read_finish(value: &Value) -> Option<Duration> {
    FINISH.validate(FINISH.of_json(value)?)
}

fn is_on(finish: &ParsedSetting) -> bool {
    read_finish(finish.value.expose()) != Some(Duration::ZERO)
}

/// Warns of `finish` in a system whose addresses are routed, where it has no effect. Rejects it in
/// a system whose items must never be on two servers (`"isolated": "drop"`), because a draining
/// connection could still write to the old holder while the new holder is active.
///
/// `shared` are the settings in `cluster.config`, which all systems inherit.
pub(super) fn check_system(shared: &[ParsedSetting], system: &ParsedSystem, problems: &mut Problems) {
    // The last match wins, so the system's own setting overrides the inherited one. Either of them
    // promises a draining that does not happen, so either gets the warning.
    let effective = shared.iter().chain(&system.config).rfind(|setting| setting.key.value == IP_FINISH);
    if let Some(effective) = effective
        && is_on(effective)
        && super::ip::is_routed(shared, system)
    {
        let message = format!("`finish` has no effect in system `{}`: its addresses are routed", system.name);
        problems.warning(&effective.key.at, message, "remove `finish`: a move breaks their open connections");
    }

    // Only the system's own setting is an error. An inherited `finish` may be meant for the other
    // systems, and does no harm here, because the ip handler never drains an item that is `drop`.
    let own = system.config.iter().find(|setting| setting.key.value == IP_FINISH);
    if let Some(own) = own
        && is_on(own)
        && system.policy.isolated == IsolationPolicy::Drop
    {
        let message = "`finish` cannot be used with \"isolated\": \"drop\"";
        let help = "remove `finish`: clients on draining connections could write to the old server while the \
             new one is active";
        problems.error(&own.key.at, message, help);
    }
}

//! Reads the settings for address conflicts. `conflict` says whether to defend or release an
//! address that another host uses. `probe` says how long to wait for answers to the ARP or NDP
//! probes that look for such a host before the address is taken.

use std::time::Duration;

use flip_core::config::{
    DEFAULT_PROBE_MS, IsolationPolicy, Item, MAX_PROBE_MS, System, read_conflict, read_probe,
};

use super::decision::ConflictPolicy;
use crate::system::OpenError;

/// The settings of a system for conflicts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConflictSettings {
    pub(crate) policy: ConflictPolicy,
    /// How long to wait for answers before an address is taken in a planned move; zero disables
    /// probes.
    pub(crate) probe_wait: Duration,
    /// True if the item must never be on two servers, and so needs a lease (`"isolated": "drop"`).
    /// Its former holder releases it first even in a planned move, so probes are skipped then: they
    /// would lengthen the outage. `IpManager` also reads this flag to set up the fence.
    pub(crate) is_exclusive: bool,
}

impl ConflictSettings {
    /// Reads the settings `conflict` and `probe` of an item's system.
    pub(crate) fn read(system: &System, item: &Item) -> Result<Self, OpenError> {
        let is_exclusive = item.policy.isolated == IsolationPolicy::Drop;
        // Conflict detection is off where another host may rightly answer for the address:
        //
        // - Another failover tool has the item, or shares it with flip (`trial`, `both`).
        // - Another site of a federation may have the item for a moment (`global`).
        // - A cloud provider routes the item (`via`), and clouds answer ARP for every address.
        if system.trial || item.global || system.both || system.hooks.via.is_some() {
            // In a `trial`, flip only observes the other tool and adds no address, so it needs no
            // fence.
            let is_exclusive = is_exclusive && !system.trial;
            return Ok(Self { policy: ConflictPolicy::Ignore, probe_wait: Duration::ZERO, is_exclusive });
        }

        let gives_up = match system.config.get("conflict") {
            Some(value) => read_conflict(value)
                .ok_or_else(|| invalid_setting(system, "conflict", "\"defend\" or \"release\""))?,
            None => false,
        };
        let probe_wait = match system.config.get("probe") {
            Some(value) => read_probe(value).ok_or_else(|| {
                invalid_setting(system, "probe", &format!("a duration of at most {MAX_PROBE_MS} ms"))
            })?,
            None => Duration::from_millis(DEFAULT_PROBE_MS),
        };

        let policy = if gives_up { ConflictPolicy::Release } else { ConflictPolicy::Defend };
        Ok(Self { policy, probe_wait, is_exclusive })
    }
}

fn invalid_setting(system: &System, key: &'static str, expected: &str) -> OpenError {
    let what = format!("expected {expected}, found {}", system.config[key]);
    OpenError::Setting { system: system.name.clone(), key, what }
}

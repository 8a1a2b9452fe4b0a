//! Two keys of an `ip` system for a server whose daemon has failed while its kernel still has the
//! floating IPs:
//!
//! - `on_daemon_death`: how long the kernel keeps them after the daemon has died.
//! - `arp_witness`: how long other servers delay a takeover while that server still answers ARP.
//!
//! Neither applies to an item with `"isolated": "drop"`, which expires with its lease.

use std::time::Duration;

use super::duration::DurationForm;
use super::forms::ValueForm;
use super::nearest::nearest;
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::raw::JsonNode;
use super::reference::{ValueKind, Values};
use super::{DEFAULT_ORPHAN_TTL, IsolationPolicy, SystemKind, bounds, ip};

/// The value of `on_daemon_death`.
#[derive(Clone, Copy)]
pub(super) enum OnDaemonDeath {
    /// The kernel keeps the addresses for ever.
    Keep,
    /// The kernel removes the addresses after this time.
    ExpireAfter(Duration),
}

/// Why the keys about a failed holder have no effect in a system.
const ALL_DROP: &str = "all items have \"isolated\": \"drop\"";

const EXPIRY: DurationForm = DurationForm::seconds(bounds::ON_DAEMON_DEATH);
const VETO: DurationForm = DurationForm::seconds(bounds::ARP_WITNESS);

/// `"keep"`, or `"expire:"` and a duration.
pub(super) struct OnDaemonDeathForm;

impl ValueForm<OnDaemonDeath> for OnDaemonDeathForm {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<OnDaemonDeath> {
        let text = node.value.as_string_lit().map_or("", |text| &*text.value);
        if text == "keep" {
            return Some(OnDaemonDeath::Keep);
        }
        if let Some(expiry) =
            text.strip_prefix("expire:").and_then(|part| EXPIRY.read_part(part, node, problems))
        {
            return Some(OnDaemonDeath::ExpireAfter(expiry));
        }

        let example = format!("expire:{}s", DEFAULT_ORPHAN_TTL.as_secs());
        let first_word = text.split(':').next().unwrap_or_default();
        let help = match nearest(first_word, ["keep", "expire"]) {
            Some("keep") => "did you mean \"keep\"?".to_owned(),
            Some(_) | None => format!("for example: \"{example}\""),
        };
        let expected = format!("\"keep\", or \"expire:DURATION\" with {}", EXPIRY.describe_range());
        node.invalid_with_help(&expected, &help, problems)
    }

    fn values(&self) -> Values {
        Values::Text(format!("`\"keep\"`, or `\"expire:DURATION\"` with {}", EXPIRY.values()).into())
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Duration
    }
}

/// `"veto:"` and a duration.
pub(super) struct ArpWitnessForm;

impl ValueForm<Duration> for ArpWitnessForm {
    fn read(&self, node: &JsonNode, problems: &mut Problems) -> Option<Duration> {
        let part = node.value.as_string_lit().and_then(|text| text.value.strip_prefix("veto:"));
        if let Some(veto) = part.and_then(|part| VETO.read_part(part, node, problems)) {
            return Some(veto);
        }

        let help = "for example, \"veto:60s\" delays a takeover for up to 60 s while the previous holder \
            responds to ARP";
        node.invalid_with_help(&format!("\"veto:DURATION\" with {}", VETO.describe_range()), help, problems)
    }

    fn values(&self) -> Values {
        Values::Text(format!("`\"veto:DURATION\"` with {}", VETO.values()).into())
    }

    fn kind(&self) -> ValueKind {
        ValueKind::Duration
    }
}

pub(super) fn check_on_daemon_death(system: &ParsedSystem, problems: &mut Problems) {
    let Some(given) = &system.on_daemon_death else { return };
    let name = &system.name;
    if !ip::is_ip(system) {
        let message = format!("`on_daemon_death` is supported only in ip systems, not in system `{name}`");
        problems.error(&given.at, message, "remove this key: hooks cannot run after the daemon has died");
    } else if is_all_drop(system) {
        let message = format!("`on_daemon_death` has no effect in system `{name}`: {ALL_DROP}");
        let help = "remove this key; \"drop\" items are released when their `lease` expires";
        problems.warning(&given.at, message, help);
    }
}

pub(super) fn check_arp_witness(system: &ParsedSystem, problems: &mut Problems) {
    let Some(given) = &system.arp_witness else { return };
    let name = &system.name;
    if !ip::is_ip(system) {
        let message = format!("`arp_witness` is supported only in ip systems, not in system `{name}`");
        problems.error(&given.at, message, "remove this key");
    } else if system.kind == SystemKind::Replicate {
        let message = format!("`arp_witness` has no effect in replicated system `{name}`");
        problems.warning(&given.at, message, "remove this key");
    } else if is_all_drop(system) {
        let message = format!("`arp_witness` has no effect in system `{name}`: {ALL_DROP}");
        let help = "remove this key: leases already prevent two servers from holding the same item";
        problems.warning(&given.at, message, help);
    }
}

fn is_all_drop(system: &ParsedSystem) -> bool {
    !system.items.is_empty() && system.items.iter().all(|item| item.policy.isolated == IsolationPolicy::Drop)
}

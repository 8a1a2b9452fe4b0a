//! Two keys of an `ip` system for a server whose daemon has failed while its kernel still has the
//! floating IPs:
//!
//! - `on_daemon_death`: how long the kernel keeps them after the daemon has died.
//! - `arp_witness`: how long other servers delay a takeover while that server still answers ARP.
//!
//! Neither applies to an item with `"isolated": "drop"`, which expires with its lease.

use std::time::Duration;

use super::nearest::nearest;
use super::parsed::ParsedSystem;
use super::problem::Problems;
use super::raw::JsonNode;
use super::source::LocatedValue;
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

/// Reads the value of `on_daemon_death`.
pub(super) fn read_on_daemon_death(
    node: &JsonNode,
    problems: &mut Problems,
) -> Option<LocatedValue<OnDaemonDeath>> {
    let (least, most) = bounds::ON_DAEMON_DEATH.into_inner();
    let expected = format!("\"keep\", or \"expire:SECONDS\" with {least} to {most} seconds");

    let text = node.value.as_string_lit().map_or("", |text| &*text.value);
    if text == "keep" {
        return Some(node.located(OnDaemonDeath::Keep));
    }
    if let Some(digits) = digits_after("expire:", text) {
        return match digits.parse() {
            Ok(seconds) if (least..=most).contains(&seconds) => {
                Some(node.located(OnDaemonDeath::ExpireAfter(Duration::from_secs(seconds))))
            }
            _ => node.invalid(&expected, problems),
        };
    }

    let default = format!("expire:{}", DEFAULT_ORPHAN_TTL.as_secs());
    let first_word = text.split(':').next().unwrap_or_default();
    let help = match nearest(first_word, ["keep", "expire"]) {
        Some("keep") => "did you mean \"keep\"?".to_owned(),
        Some(_) => format!("did you mean \"{default}\"?"),
        None => format!("for example: \"{default}\""),
    };
    node.invalid_with_help(&expected, &help, problems)
}

/// Reads the value of `arp_witness`.
pub(super) fn read_arp_witness(node: &JsonNode, problems: &mut Problems) -> Option<LocatedValue<Duration>> {
    let (least, most) = bounds::ARP_WITNESS.into_inner();
    if let Some(text) = node.value.as_string_lit()
        && let Some(digits) = digits_after("veto:", &text.value)
        && let Ok(seconds) = digits.parse()
        && (least..=most).contains(&seconds)
    {
        return Some(node.located(Duration::from_secs(seconds)));
    }

    let help = "for example, \"veto:60\" delays a takeover for up to 60 s while the previous holder \
        responds to ARP";
    node.invalid_with_help(&format!("\"veto:SECONDS\" with {least} to {most} seconds"), help, problems)
}

/// Returns the rest of a text after a prefix, if the rest is one or more digits.
fn digits_after<'t>(prefix: &str, text: &'t str) -> Option<&'t str> {
    text.strip_prefix(prefix).filter(|rest| !rest.is_empty() && rest.bytes().all(|b| b.is_ascii_digit()))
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

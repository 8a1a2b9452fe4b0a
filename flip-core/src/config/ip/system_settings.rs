//! Validates the settings of systems whose items are floating IPs (`ip` systems).
//!
//! Settings are written under `config` at three levels: a server's settings override those of a
//! system, which override those of the `cluster`. The loader calls `check_settings` to validate all
//! three levels. `config/rows.rs` explains the syntax of `settings!`.

use std::time::Duration;

use super::{Interface, Ipv4Scope, is_ip, read_interface, takes_part};
use crate::config::forms::{Custom, Keyword, OneOf, Optional, TrueOrFalse, WithHelp};
use crate::config::nearest::nearest;
use crate::config::parsed::{ParsedConfig, ParsedSetting, ParsedSystem};
use crate::config::problem::Problems;
use crate::config::raw::{JsonEntry, JsonNode, abbreviate, format_names};
use crate::config::rows::{Settings, settings};
use crate::config::{
    AnnounceSchedule, CONFLICT_NAMES, DEFAULT_PROBE_MS, NotifySettings, announce, conflict, finish, reference,
};

const CONFLICT_HELP: &str = "use \"defend\" to re-announce the address, or \"release\" to release the item";

settings! {
    /// The keys of a `config` that an `ip` system reads. The rows only check and describe them:
    /// like any handler, the ip handler gets the merged settings as JSON.
    pub(in crate::config) struct IpSettings {
        /// The default interface; required, unless each address names its own. `auto` chooses the
        /// interface that is [in the same network](addresses.md#interfaces).
        interface: Option<Interface> = "interface",
            Optional(Custom("the name of an interface, or `\"auto\"`", read_interface)), r#""eth0""#;
        /// When addresses are [announced](#announce).
        announce: AnnounceSchedule = "announce", Custom("an object", announce::read_schedule),
            r#"{"count": 5, "interval": "200ms"}"#, default_json {};
        notify: NotifySettings => flatten(NotifySettings::default());
        /// The response when a host uses, outside of flip, [one of the system's
        /// addresses](network.md#conflicts). `defend`: it announces the address again. `release`: it
        /// gives the item up.
        conflict: &'static str = "conflict", WithHelp(Keyword(&CONFLICT_NAMES), CONFLICT_HELP),
            r#""release""#, default CONFLICT_NAMES[0];
        /// How long a server probes for another host that uses an address, before it takes the
        /// address in a planned move. 0 does not probe.
        probe: Duration = "probe", conflict::PROBE, r#""300ms""#,
            default Duration::from_millis(DEFAULT_PROBE_MS);
        /// Resets the [TCP connections](network.md#connections) to an address before it leaves in a
        /// planned move.
        kill_connections: bool = "kill_connections", TrueOrFalse, "true";
        /// Lets clients notice that an address has a new holder, so that they [connect
        /// again](network.md#connections) at once.
        tickle: bool = "tickle", TrueOrFalse, "false",
            default_text "`true`, unless the system's `interface` is `lo`";
        /// How long the old server keeps serving the open connections of an address after a
        /// [planned move](network.md#moves-that-break-no-connection). 0 drops them with the move.
        finish: Duration = "finish", finish::FINISH, r#""10m""#;
        /// The scope of IPv4 addresses without a prefix. With `host`, the server never uses them
        /// for its own connections.
        scope: Ipv4Scope = "scope", OneOf(&Ipv4Scope::NAMES), r#""host""#;
        /// Adds no route to the network of an address with a prefix.
        noprefixroute: bool = "noprefixroute", TrueOrFalse, "true";
    }
}

/// Checks all settings that an `ip` system reads, and that every server has an interface for it.
pub(in crate::config) fn check_settings(root: &JsonNode, parsed: &ParsedConfig, problems: &mut Problems) {
    let systems = &parsed.cluster.systems;
    if systems.iter().any(super::has_addresses) {
        check_config(root, &["cluster", "config"], readers_of(systems), problems);
    }

    for system in systems.iter().filter(|system| super::has_addresses(system)) {
        let path = ["cluster", "system", &system.name.value, "config"];
        check_config(root, &path, readers_of([system]), problems);
        finish::check_system(&parsed.cluster.config, system, problems);
        // The address of a service goes to the interface of its network by default.
        if is_ip(system) {
            check_has_interface(parsed, system, problems);
        }
    }

    for server in parsed.servers.iter().filter(|server| !server.config.is_empty()) {
        let own_systems = systems.iter().filter(|system| takes_part(server, system));
        if own_systems.clone().any(super::has_addresses) {
            check_config(root, &["servers", &server.id.value, "config"], readers_of(own_systems), problems);
        }
    }
}

/// The code that reads the settings in one `config` object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Readers {
    /// Only the built-in ip handler, so an unknown key is a mistake.
    IpHandlerOnly,
    /// Also a script or another handler, which may use any key.
    OthersToo,
}

/// Returns the readers of a `config` that applies to these systems.
fn readers_of<'s>(systems: impl IntoIterator<Item = &'s ParsedSystem>) -> Readers {
    let has_other_reader = systems.into_iter().any(|system| !is_ip(system) || system.has_address_script());
    if has_other_reader { Readers::OthersToo } else { Readers::IpHandlerOnly }
}

/// Checks the `config` at a key path.
fn check_config(root: &JsonNode, path: &[&str], readers: Readers, problems: &mut Problems) {
    let Some(node) = root.descendant(path) else { return };
    let Some(fields) = node.fields_with_any_keys("an object of settings", problems) else { return };
    // This only reports invalid values, so the result is dropped.
    IpSettings::parse(&fields, problems);
    if readers == Readers::OthersToo {
        return;
    }

    let known = reference::keys_at(&["settings"]);
    for JsonEntry { key, .. } in fields.all().iter().filter(|entry| !known.contains(&entry.key.value)) {
        // A likely typo of a known key is an error. Any other unknown key is only a warning.
        if let Some(near) = nearest(key.value, known.iter().copied()) {
            problems.error(&key.at, format!("unknown key `{key}`"), format!("did you mean `{near}`?"));
        } else {
            let help = format!("remove this key; ip systems support {}", format_names(known.iter().copied()));
            problems.warning(&key.at, format!("`{key}` has no effect here"), help);
        }
    }
}

fn check_has_interface(parsed: &ParsedConfig, system: &ParsedSystem, problems: &mut Problems) {
    let all_addresses_have_interface = !system.items.is_empty()
        && system.items.iter().flat_map(|item| &item.addresses).all(|part| part.interface.is_some());
    if all_addresses_have_interface || has_interface(&parsed.cluster.config) || has_interface(&system.config)
    {
        return;
    }

    let servers_without_interface: Vec<_> = parsed
        .servers
        .iter()
        .filter(|server| takes_part(server, system) && !has_interface(&server.config))
        .map(|server| server.id.value.as_str())
        .collect();
    let Some(first) = servers_without_interface.first() else { return };

    let name = &system.name;
    let first = abbreviate(first);
    let message =
        format!("`interface` is not set in system `{name}` for {}", format_names(servers_without_interface));
    let help = format!("add \"config\": {{\"interface\": \"eth0\"}} to system `{name}` or server `{first}`");
    problems.error(&system.name.at, message, help);
}

/// Returns whether settings have the key `interface`. A misspelt key counts, because it has been
/// reported already.
fn has_interface(settings: &[ParsedSetting]) -> bool {
    let mut keys = settings.iter().map(|setting| setting.key.value.as_str());
    keys.any(|key| key == "interface" || nearest(key, ["interface"]).is_some())
}

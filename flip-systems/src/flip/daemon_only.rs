//! The parts of a config that only the daemon carries out. One file may serve daemons and programs.
//! So a program refuses such a part only if it is meant for the program's own server.

use flip_core::config::{self, Config, ConfigProblem, ConfigSource, Severity, System};
use serde_json::Value;

/// The keys for one server that a program would ignore.
const KEYS: [&str; 6] = ["admin", "federation", "log_level", "plugins", "privileges", "user"];

/// Returns why only a daemon can take part in a system.
pub(super) fn need_of(system: &System) -> Option<String> {
    let need = if system.hooks.runs_groups {
        "its services need the guard"
    } else if system.is_run() && !system.is_embedded() {
        "its items are for `flip run`, which needs the API"
    } else if system.has_script() && system.items.iter().any(|item| item.needs_watchdog) {
        "its `fence` needs the watchdog"
    } else {
        return None;
    };
    Some(format!("a program cannot take part in system `{}`: {need} of the daemon", system.name))
}

/// Returns an error for each part that this server's program would have to carry out. `text` is
/// that of the file, before it was adapted to this server.
pub(super) fn refusals(source: &ConfigSource<'_>, text: &str, config: &Config) -> Vec<ConfigProblem> {
    let root = config::to_json(text).unwrap_or_default();
    let error = |path: &[&str], message: &str, help: &str| {
        ConfigProblem::at(source, Severity::Error, path, message, Some(help))
    };
    let own_systems = || config.my().systems.iter().map(|system| &config.systems[*system]);

    let mut errors = Vec::new();
    for key in KEYS.into_iter().filter(|key| root.get(key).is_some()) {
        // The holder of a site's address has to lead the site.
        let may_lead_site = key == "federation" && own_systems().any(System::has_addresses);
        if is_for_one_server(&root, config) || may_lead_site {
            let message = format!("`{key}` has no effect in a program: only the daemon reads it");
            errors.push(error(&[key], &message, "remove this key, or run the daemon on this server"));
        }
    }

    for system in own_systems() {
        let has_pool =
            system.hooks.pool.is_some() || config.pools.iter().any(|pool| pool.system == system.name);
        let of_pool = || {
            format!(
                "a program cannot take part in system `{}`: only the daemon reads its `pool`",
                system.name
            )
        };
        if let Some(message) = need_of(system).or_else(|| has_pool.then(of_pool)) {
            let help = format!("remove it from the `systems` of {}, or run the daemon there", config.my().id);
            errors.push(error(&["cluster", "system", &system.name], &message, &help));
        }
    }
    errors
}

/// Returns whether no other server can run with this file.
fn is_for_one_server(root: &Value, config: &Config) -> bool {
    let lists_others = config.servers.len() > 1 || root.get("join_systems").is_some();
    !lists_others || root["id"] == *config.my().id
}

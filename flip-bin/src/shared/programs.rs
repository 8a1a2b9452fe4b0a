//! Checks that the programs in a config can be run on this host.

use std::path::Path;

use flip_core::config::{Config, Executable, System};
pub use flip_systems::internal::spawn_error::check_executable;

/// Returns the programs of a system, each with its config key and the consequence if it cannot run.
pub fn programs(system: &System) -> impl Iterator<Item = (&'static str, &Executable, &'static str)> {
    let hooks = system.hooks.programs.iter().flat_map(|programs| {
        [
            ("alive", &programs.alive, "its items cannot start on this server"),
            ("down", &programs.down, "items cannot be released"),
        ]
    });
    let notify = system.items.iter().find_map(|item| item.notify.as_deref());
    hooks.chain(notify.map(|program| ("notify", program, "no notifications are sent")))
}

/// Returns a message for each program of this server's systems that cannot run, keyed by `SYSTEM
/// KEY`.
pub fn missing_programs(config: &Config) -> Vec<(String, String)> {
    let mut missing = Vec::new();
    for system in config.my().systems.iter().map(|system| &config.systems[*system]) {
        for (key, program, consequence) in programs(system) {
            if let Err(why) = check_executable(Path::new(&program.path)) {
                let message = format!("{program} {why}: {consequence}");
                missing.push((format!("{} {key}", system.name), message));
            }
        }
    }
    missing
}

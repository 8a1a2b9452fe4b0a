//! Checks that the programs in a config can be run on this host.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flip_core::config::{Config, Executable, System};
use flip_systems::internal::{spawn_error, trust};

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
                let message = format!("{} {why}: {consequence}", program.path);
                missing.push((format!("{} {key}", system.name), message));
            }
        }
    }
    missing
}

/// Returns an error if the file is not a program that can be run.
pub fn check_executable(path: &Path) -> Result<(), String> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound && path.to_string_lossy().contains(' ') => {
            Err("does not exist (it is not split at spaces: list the arguments separately)".to_owned())
        }
        Err(error) => Err(format!("cannot be read: {error}")),
        Ok(metadata) if !metadata.is_file() => Err("is not a file".to_owned()),
        Ok(metadata) if metadata.permissions().mode() & 0o111 == 0 => Err("is not executable".to_owned()),
        // A privileged process refuses a file that an untrusted user may change. `diagnose` finds
        // mistakes in the shebang line of a script.
        Ok(_) => match (trust::refusal(path), spawn_error::diagnose(path)) {
            (Some(why), _) => Err(format!("is refused: {why}")),
            (None, Some(why)) => Err(format!("cannot be run: {why}")),
            (None, None) => Ok(()),
        },
    }
}

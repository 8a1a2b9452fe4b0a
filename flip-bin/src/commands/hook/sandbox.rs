//! Gives the programs of `flip hook run` the context that they have under the daemon's unit, whether
//! or not the daemon runs. A transient unit with the same settings runs an executor for them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use flip_core::config::Config;
use flip_systems::internal::UnitSandbox;

/// The beginnings of the settings that describe the daemon's life cycle, and not its sandbox.
const LIFE_CYCLE_SETTINGS: [&str; 10] = [
    "Type",
    "ExecStart",
    "ExecStop",
    "ExecReload",
    "ExecCondition",
    "Restart",
    "Watchdog",
    "Kill",
    "Notify",
    "Standard",
];

/// A transient unit, which is stopped when this is dropped.
pub(super) struct TransientSandbox {
    unit: String,
}

impl TransientSandbox {
    /// Makes all programs run as under the daemon's unit. Returns none, and changes nothing, unless
    /// that unit has this config file and this process is root.
    pub(super) fn enter(config_file: &Path, config: &Config) -> anyhow::Result<Option<Self>> {
        let Some(settings) = settings_of_unit(config_file) else { return Ok(None) };
        let unit = format!("flip-hook-run-{}", std::process::id());
        let socket = format!("/run/{unit}");

        let mut properties: Vec<_> = settings
            .into_iter()
            .filter(|line| !LIFE_CYCLE_SETTINGS.iter().any(|prefix| line.starts_with(prefix)))
            .collect();
        properties
            .extend(["StandardInput=socket", "StandardOutput=journal", "KillMode=process"].map(String::from));
        properties.extend(privilege_settings(config));

        let mut command = Command::new("systemd-run");
        command.args(["--quiet", "--collect", "--unit", &unit]);
        for property in [&format!("ListenStream={socket}"), "SocketMode=0600", "RemoveOnStop=yes"] {
            command.args(["--socket-property", property]);
        }
        command.args(properties.iter().flat_map(|property| ["--property", property]));
        let output = command
            .arg(std::env::current_exe()?)
            .arg("executor")
            .output()
            .context("cannot run systemd-run")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());

        UnitSandbox::Behind(socket.into()).declare();
        Ok(Some(Self { unit }))
    }
}

impl Drop for TransientSandbox {
    fn drop(&mut self) {
        let units = ["socket", "service"].map(|kind| format!("{}.{kind}", self.unit));
        // The units are idle, and gone after the next boot.
        let _ = Command::new("systemctl").arg("stop").args(units).output();
    }
}

/// Returns the settings for what the daemon gives up by itself.
fn privilege_settings(config: &Config) -> Vec<String> {
    let plan = config.privilege_plan();
    if plan.keep.is_none() {
        return Vec::new();
    }

    let capabilities: Vec<_> = plan.pass_on.iter().map(ToString::to_string).collect();
    let capabilities = capabilities.join(" ");
    match plan.user {
        Some(user) => {
            // systemd would give the state dir of all servers to that user.
            vec![
                format!("User={user}"),
                format!("AmbientCapabilities={capabilities}"),
                "StateDirectory=".into(),
            ]
        }
        None => vec![format!("CapabilityBoundingSet={capabilities}")],
    }
}

/// Returns the lines under `[Service]` of flip's unit and its drop-ins, if it runs this config.
fn settings_of_unit(config_file: &Path) -> Option<Vec<String>> {
    if !rustix::process::geteuid().is_root() || !Path::new("/run/systemd/system").exists() {
        return None;
    }
    let output = Command::new("systemctl").args(["cat", "flip.service"]).output().ok()?;
    let mut settings = service_section(&String::from_utf8_lossy(&output.stdout));

    let config_file = config_file.canonicalize().ok()?;
    let start = settings.iter().rfind(|line| line.starts_with("ExecStart="))?;
    start
        .split([' ', '='])
        .find(|word| Path::new(word).canonicalize().is_ok_and(|path| path == config_file))?;

    // The lines of this setting add up in files, but the last one wins in a transient unit.
    let merged =
        Command::new("systemctl").args(["show", "--property=CapabilityBoundingSet", "flip.service"]).output();
    settings.extend(String::from_utf8_lossy(&merged.ok()?.stdout).lines().map(str::to_owned));
    Some(settings)
}

fn service_section(unit: &str) -> Vec<String> {
    let mut settings = Vec::new();
    let mut is_in_section = false;
    for line in unit.replace("\\\n", " ").lines().map(str::trim).filter(|line| !line.starts_with(['#', ';']))
    {
        if line.starts_with('[') {
            is_in_section = line == "[Service]";
        } else if is_in_section && let Some((key, value)) = line.split_once('=') {
            settings.push(format!("{}={}", key.trim(), value.trim()));
        }
    }
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_ins_follow_the_unit() {
        let unit =
            "[Unit]\nA=1\n[Service]\n# B=2\nC = 3\\\n4\n[Install]\nD=5\n\n# override.conf\n[Service]\nC=\n";
        assert_eq!(service_section(unit), ["C=3 4", "C="]);
    }
}

//! Finds the units of services that no host could run, as far as their names show that.

use flip_core::config::Config;

use super::HostProblem;
use super::host::system_key;

/// Returns a warning for each target. The preflight of `systemd_unit.lua` fails for one.
pub(super) fn problems(config: &Config) -> Vec<HostProblem> {
    let mut problems = Vec::new();
    for system in &config.systems {
        for (at, item) in system.items.iter().enumerate() {
            for target in system.units_of(item).iter().filter(|unit| unit.ends_with(".target")) {
                let path = system_key(&system.name, &["data", &at.to_string()]);
                let message = format!(
                    "{target} only stands for other units, so {} has no standby, and the cluster \
                     stays degraded",
                    item.name
                );
                let help =
                    format!("name those units instead; `systemctl list-dependencies {target}` shows them");
                problems.push(HostProblem::warning(path, message, help));
            }
        }
    }
    problems
}

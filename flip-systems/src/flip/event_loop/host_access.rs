//! Keeps a system's items off this server while its hooks need the host's context, and root has not
//! allowed that. Otherwise `alive` would fail, then `down` too, and the item would be unclean.

use std::collections::BTreeMap;
use std::time::Duration;

use flip_core::Time;
use flip_core::config::ReleaseMechanism;
use flip_core::id::ItemRef;
use flip_core::internal::NodeInput;
use flip_runtime::driver::Driver;

use super::EventLoop;
use crate::linux::clock;
use crate::process::launcher::Launcher;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct HostAccess {
    /// None after a change of the config, whose new items have had no report.
    checked_at: Option<Time>,
    /// The problems that the node knows of, by the name of the system.
    problems: BTreeMap<String, String>,
}

impl HostAccess {
    pub(super) const fn config_changed(&mut self) {
        self.checked_at = None;
    }
}

impl EventLoop {
    pub(super) fn check_host_access(&mut self, driver: &mut Driver) {
        let now = clock::now();
        let HostAccess { checked_at, problems } = &mut self.host_access;
        if checked_at.is_some_and(|at| now.since(at) < CHECK_INTERVAL) {
            return;
        }
        let is_new_config = checked_at.replace(now).is_none();
        let mut known = std::mem::take(problems);

        let mut reports = Vec::new();
        for system in self.config.my().systems.iter().copied() {
            let spec = &self.config.systems[system];
            let needs_hooks = spec.release == ReleaseMechanism::Hook && !spec.trial;
            let problem = if needs_hooks { Launcher::of(spec).problem() } else { None };

            if problem != known.remove(&spec.name) || (is_new_config && problem.is_some()) {
                let items = (0..spec.items.len()).map(|item| ItemRef { system, item });
                reports.extend(items.map(|item| NodeInput::Usable { item, trouble: problem.clone() }));
            }
            problems.extend(problem.map(|problem| (spec.name.clone(), problem)));
        }

        if !reports.is_empty() {
            driver.deliver_batch(self, reports);
        }
    }
}

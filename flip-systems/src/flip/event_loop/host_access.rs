//! Keeps a system's items off this server while its hooks cannot run: they need to leave the
//! sandbox and root has not allowed that, their script is incomplete, they need the daemon, or they
//! have `first`.
//! Otherwise `alive` would fail, then `down` too, and the item would be unclean.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flip_core::Input;
use flip_core::Time;
use flip_core::config::{Config, HookContext, Item, ReleaseMechanism, System};
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::SystemFault;
use flip_runtime::driver::Driver;

use super::EventLoop;
use crate::flip::daemon_only;
use crate::linux::clock;
use crate::process::launcher::Launcher;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct HostAccess {
    /// None after a change of the config, whose new items have had no report.
    checked_at: Option<Time>,
    /// The problems that the node knows of, by the name of the system.
    problems: BTreeMap<String, String>,
    /// Likewise, those of the scripts.
    script_problems: BTreeMap<String, String>,
    /// The problems of the links of services, which the node gets by the same report.
    link_problems: BTreeMap<ItemId, String>,
    /// The items that were reported for their `first`.
    unsupported: BTreeSet<ItemId>,
}

impl HostAccess {
    pub(super) const fn config_changed(&mut self) {
        self.checked_at = None;
    }

    /// Records the state of an item's link, and returns what keeps the item off this server.
    pub(super) fn merge_link_problem(
        &mut self,
        config: &Config,
        at: ItemRef,
        problem: Option<String>,
    ) -> Option<String> {
        let Some(system) = config.systems.get(at.system) else { return problem };
        let is_tracked = |item: &&Item| system.hooks.runs_groups || item.unsupported_key().is_some();
        let Some(item) = system.items.get(at.item).filter(is_tracked) else { return problem };

        match problem {
            Some(problem) => self.link_problems.insert(item.id, problem),
            None => self.link_problems.remove(&item.id),
        };
        self.problem(system, item)
    }

    fn problem(&self, system: &System, item: &Item) -> Option<String> {
        if let Some(why) = item.unsupported_key() {
            return Some(why.to_owned());
        }
        let of_host = self.problems.get(&system.name).filter(|_| system.needs_host(item));
        of_host.or_else(|| item.ip.as_ref().and(self.link_problems.get(&item.id))).cloned()
    }
}

impl EventLoop {
    pub(super) fn check_host_access(&mut self, driver: &mut Driver) {
        let now = clock::now();
        let access = &mut self.host_access;
        if access.checked_at.is_some_and(|at| now.since(at) < CHECK_INTERVAL) {
            return;
        }
        let is_new_config = access.checked_at.replace(now).is_none();
        let mut known = std::mem::take(&mut access.problems);

        let engine = self.registry.engine();
        let mut reports = Vec::new();
        for system in self.config.my().systems.iter().copied() {
            let spec = &self.config.systems[system];
            let mut hooks = [&spec.alive, &spec.down].into_iter().chain(&spec.hooks.via);
            let of_script = hooks.find_map(|name| engine.as_ref()?.script(name)?.problem());
            let of_program = daemon_only::need_of(spec).filter(|_| !self.program.is_daemon());
            let of_script = of_program.or(of_script);
            if of_script != access.script_problems.remove(&spec.name) {
                let fault = of_script.clone().map(|problem| SystemFault { problem, may_recur: false });
                reports.push(Input::Serves { system: spec.name.clone(), fault });
            }
            access.script_problems.extend(of_script.map(|problem| (spec.name.clone(), problem)));

            let may_have_first = is_new_config && spec.release == ReleaseMechanism::Kernel && !spec.is_run();
            for (item, entry) in spec.items.iter().enumerate().take_while(|_| may_have_first) {
                let was_unsupported = access.unsupported.remove(&entry.id);
                access.unsupported.extend(entry.unsupported_key().map(|_| entry.id));
                if was_unsupported || entry.unsupported_key().is_some() {
                    reports.push(Input::Usable {
                        item: ItemRef { system, item },
                        trouble: access.problem(spec, entry),
                    });
                }
            }

            let needs_hooks = spec.release == ReleaseMechanism::Hook && !spec.trial;
            let needs_host = needs_hooks && spec.items.iter().any(|item| spec.needs_host(item));
            let problem =
                if needs_host { Launcher::new(&spec.name, HookContext::Host).problem() } else { None };

            let has_changed = problem != known.remove(&spec.name) || (is_new_config && problem.is_some());
            access.problems.extend(problem.map(|problem| (spec.name.clone(), problem)));
            for (item, entry) in spec.items.iter().enumerate().take_while(|_| has_changed) {
                let trouble = access.problem(spec, entry);
                reports.push(Input::Usable { item: ItemRef { system, item }, trouble });
            }
        }

        driver.enqueue(reports);
    }
}

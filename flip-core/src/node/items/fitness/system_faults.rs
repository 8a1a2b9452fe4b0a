//! Whether this server can serve a system at all. It cannot if it lacks the system's script, or if
//! the program that embeds flip has no handler for it, or cannot run one.
//!
//! That is one fact for the system, however many items it has. Each of them is then unusable here,
//! as with a dead link (`link_state.rs`).

use std::sync::Arc;
use std::time::Duration;

use crate::base::event::Event;
use crate::base::id::ItemRef;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::interface::SystemFault;
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::items::fitness::FitnessTracker;
use crate::node::items::fitness::link_state::LinkFaults;
use crate::node::items::fitness::link_state::{ItemLinkFault, LinkTransition};
use crate::node::items::table::ItemTable;

#[derive(Debug, Default)]
pub(super) struct SystemFaults {
    /// The driver's last word on each system with a fault, by name. It outlasts the config.
    reported: SortedMap<String, SystemFault>,
    /// The faults of the systems in which this server takes part, by position.
    faults: SortedMap<usize, ActiveFault>,
}

#[derive(Debug)]
struct ActiveFault {
    fault: ItemLinkFault,
    may_recur: bool,
}

impl FitnessTracker {
    /// Handles the driver's report that it cannot serve a system, or that it can again.
    pub(crate) fn on_system_report(
        &mut self,
        base: &mut LowerLayers,
        table: &mut ItemTable,
        name: String,
        fault: Option<SystemFault>,
    ) {
        let reported = &mut self.links.systems.reported;
        match fault {
            Some(fault) => reported.insert(name, fault),
            None => reported.remove(&name),
        };
        self.update_system_faults(base, table);
    }

    /// Brings the faults of all systems in line with the config and the driver's reports.
    pub(crate) fn update_system_faults(&mut self, base: &mut LowerLayers, table: &mut ItemTable) {
        let config = Arc::clone(&base.cx.config);
        for system in 0..config.systems.len() {
            let fault = self.links.systems.present_fault(&base.cx, system);
            let trouble = fault.as_ref().map(|fault| fault.problem.clone());
            let transition = self.links.systems.apply(system, fault, base.cx.now);
            if transition == LinkTransition::Unchanged {
                continue;
            }

            for item in 0..config.systems[system].items.len() {
                let item = ItemRef { system, item };
                base.cx.event(transition.event(item, trouble.clone(), config.timing.mature));
            }
            table.mark_fitness_changed();
            self.run_link_timer(base, table);
        }
    }
}

impl LinkFaults {
    /// Makes the systems usable again whose hold-down is over.
    pub(super) fn end_system_hold_downs(&mut self, base: &mut LowerLayers, table: &mut ItemTable) {
        let (hold_down, now) = (base.cx.config.timing.mature, base.cx.now);
        for system in self.systems.take_recovered(hold_down, now) {
            for item in 0..base.cx.config.systems[system].items.len() {
                base.cx.event(Event::Usable { item: ItemRef { system, item }, trouble: None });
            }
            table.mark_fitness_changed();
        }
    }
}

impl SystemFaults {
    pub(super) fn reindex(&mut self, to: &IndexMap) {
        self.faults.rekey(|system| to.system(system));
    }

    pub(super) fn get(&self, system: usize) -> Option<&ItemLinkFault> {
        self.faults.get(&system).map(|active| &active.fault)
    }

    /// Returns the positions of the systems that have a fault.
    pub(super) fn affected(&self) -> impl Iterator<Item = usize> {
        self.faults.keys().copied()
    }

    /// Returns when the next hold-down ends.
    pub(super) fn next_deadline(&self, hold_down: Duration) -> Option<Time> {
        self.faults.values().filter_map(|active| active.fault.hold_down_end(hold_down)).min()
    }

    /// Removes and returns the systems that have had no problem for `hold_down`.
    fn take_recovered(&mut self, hold_down: Duration, now: Time) -> Vec<usize> {
        let mut systems = Vec::from_iter(self.affected());
        systems.retain(|system| self.faults[system].fault.has_recovered(hold_down, now));
        self.faults.retain(|system, _| !systems.contains(system));
        systems
    }

    fn present_fault(&self, cx: &Ctx, system: usize) -> Option<SystemFault> {
        let (config, spec) = (&cx.config, &cx.config.systems[system]);
        if !config.takes_part(config.me, system) {
            return None;
        }

        let problem = if let Some(script) = config.missing_script(system) {
            format!("script {script} is missing on this server: install it and run `flip reload`")
        } else if spec.hooks.is_native && !cx.program_systems.serves(&spec.name) {
            // A daemon would hold the items, and run nothing.
            "the system is native, and no program on this server has a handler for it".to_owned()
        } else {
            return self.reported.get(&spec.name).cloned();
        };
        Some(SystemFault { problem, may_recur: false })
    }

    fn apply(&mut self, system: usize, report: Option<SystemFault>, now: Time) -> LinkTransition {
        let Some(active) = self.faults.get_mut(&system) else {
            let Some(SystemFault { problem, may_recur }) = report else { return LinkTransition::Unchanged };
            self.faults.insert(system, ActiveFault { fault: ItemLinkFault::new(problem, now), may_recur });
            return LinkTransition::Lost;
        };

        match report {
            Some(SystemFault { problem, may_recur }) => {
                active.may_recur = may_recur;
                active.fault.apply_report(Some(problem), now)
            }
            None if active.may_recur => active.fault.apply_report(None, now),
            None => {
                self.faults.remove(&system);
                LinkTransition::Recovered
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::interface::Input;
    use crate::testing::cluster::{MS, TestCluster};

    const MATURE: Duration = Duration::from_secs(3);

    fn report(cluster: &mut TestCluster, fault: Option<SystemFault>) {
        let system = cluster[0].config().systems[0].name.clone();
        cluster.feed(0, Input::Serves { system, fault });
        cluster.run(MS(200));
    }

    #[test]
    fn only_a_fault_that_may_recur_is_followed_by_a_hold_down() {
        for may_recur in [false, true] {
            let mut cluster = TestCluster::fixed_config("abc", |config| {
                config.systems[0].items.edit(0).checks.clear();
                config.timing.mature = MATURE;
            });
            cluster.run(MS(1000));

            report(&mut cluster, Some(SystemFault { problem: "no handler".into(), may_recur }));
            assert_eq!(cluster.holders(), [1]);
            let status = cluster[0].status(cluster.now);
            assert_eq!(status.items[0].unusable.as_ref().expect("it says why").why, "no handler");

            // A new config does not end it.
            let config = Config::clone(cluster[0].config());
            cluster.adopt(0, config);
            cluster.run(MATURE * 2);
            assert_eq!(cluster.holders(), [1]);

            report(&mut cluster, None);
            assert_eq!(cluster.holders(), [usize::from(may_recur)]);
            cluster.run(MATURE);
            assert_eq!(cluster.holders(), [0]);
        }
    }
}

//! Tells the node which systems this process cannot serve, so that it leaves their items to other
//! members. The program serves a system by *declaring* it with a handler. The cluster's config may
//! list this member for a system that it cannot serve:
//!
//! - The member served the system in an earlier run, and has not declared it again yet.
//! - It has declared the system with another number of shards, or another type, than the cluster
//!   has.
//! - The program's runtime is blocked, so that no handler can run.

use flip_core::Input;
use flip_core::config::System;
use flip_core::internal::SystemFault;
use flip_runtime::driver::Driver;

use super::Agent;

impl Agent {
    /// Reports each system of this member that it cannot serve, or can serve again.
    pub(super) fn report_unserved_systems(&mut self, driver: &mut Driver) {
        let Some(config) = self.config.clone() else { return };

        for &position in &config.my().systems {
            let system = &config.systems[position];
            let fault = if self.host_of(system).is_some() { None } else { self.fault_of(system) };

            // A fault is reported each time, because its cause may have changed, or the node may be
            // a new one. That all is well is reported only once, after a fault.
            if fault.is_some() {
                self.note_unserved(system);
            } else if !self.unserved.remove(&system.name) {
                continue;
            }
            driver.deliver(self, Input::Serves { system: system.name.clone(), fault });
        }
    }

    /// Returns why this process cannot serve a system; none if it can.
    fn fault_of(&self, system: &System) -> Option<SystemFault> {
        let Some(declared) = self.systems.get(&system.name).filter(|declared| declared.handler.is_some())
        else {
            let problem = "this process has no handler for the system".to_owned();
            return Some(SystemFault { problem, may_recur: false });
        };
        if self.is_runtime_blocked() {
            let problem = "the runtime of this process is blocked".to_owned();
            return Some(SystemFault { problem, may_recur: true });
        }
        declared.conflict(system).map(|problem| SystemFault { problem, may_recur: false })
    }

    /// Records that a system is not served. The first time, it logs a conflict with the cluster.
    fn note_unserved(&mut self, system: &System) {
        let is_new = self.unserved.insert(system.name.clone());
        if is_new
            && let Some(declared) = self.systems.get(&system.name)
            && declared.handler.is_some()
            && let Some(conflict) = declared.conflict(system)
        {
            tracing::error!("this process serves no item of {}: {conflict}", system.name);
        }
    }
}

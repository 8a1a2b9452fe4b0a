//! Tells the node which items this process cannot serve, so that the node leaves them to other
//! members. The program serves a system by *declaring* it with a handler. The cluster's config may
//! list this member for a system that it cannot serve:
//!
//! - The member served the system in an earlier run, and has not declared it again yet.
//! - It has declared the system with another number of shards than the cluster has.
//! - The program's runtime is blocked, so that no handler can run.

use flip_core::config::System;
use flip_core::id::ItemRef;
use flip_core::internal::NodeInput;
use flip_runtime::driver::Driver;

use super::Agent;

impl Agent {
    /// Reports the items of this member's systems as unusable, or as usable again.
    pub(super) fn report_unserved_systems(&mut self, driver: &mut Driver) {
        let Some(config) = self.config.clone() else { return };

        for &position in &config.my().systems {
            let system = &config.systems[position];
            let trouble = self.why_unserved(system);

            // A problem is reported each time, because the system may have new items. That all is
            // well is reported only once, after a problem.
            if trouble.is_some() {
                self.note_unserved(system);
            } else {
                let was_unserved = self.unserved.remove(&system.name);
                if !was_unserved {
                    continue;
                }
            }

            for index in 0..system.items.len() {
                let item = ItemRef { system: position, item: index };
                driver.deliver(self, NodeInput::Usable { item, trouble: trouble.clone() });
            }
        }
    }

    /// Returns why this process cannot serve a system; none if it can.
    fn why_unserved(&self, system: &System) -> Option<String> {
        let Some(declared) = self.systems.get(&system.name).filter(|declared| declared.handler.is_some())
        else {
            return Some("this process has no handler for the system".to_owned());
        };
        if self.is_runtime_blocked() {
            return Some("the runtime of this process is blocked".to_owned());
        }
        declared.shard_count_conflict(system)
    }

    /// Records that a system is not served. The first time, it logs a conflict with the cluster.
    fn note_unserved(&mut self, system: &System) {
        let is_new = self.unserved.insert(system.name.clone());
        if is_new
            && let Some(declared) = self.systems.get(&system.name)
            && let Some(conflict) = declared.shard_count_conflict(system)
        {
            tracing::error!(
                "{conflict}, so it serves none of them; use the same count, or a new name with `replaces`"
            );
        }
    }
}

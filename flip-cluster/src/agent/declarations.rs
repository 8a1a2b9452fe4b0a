//! Adds the systems that the program declares, and stops them again.

use std::sync::Arc;

use flip_core::Input;
use flip_core::internal::{ProgramSystems, SystemRole};
use flip_runtime::driver::Driver;

use super::{Agent, DeclaredSystem, Reply, SystemView};
use crate::error::Error;

impl Agent {
    pub(super) fn declare(
        &mut self,
        driver: &mut Driver,
        name: String,
        mut system: DeclaredSystem,
        other_versions: &[String],
    ) -> Result<(), Error> {
        let role_of = |name: &String| self.systems.get(name).map(|declared| declared.role);
        if role_of(&name).is_some_and(|role| role != SystemRole::Stopped) {
            return Err(Error::invalid(format!("this process has declared the system {name} already")));
        }
        if self.systems.get(&name).is_some_and(|stopped| stopped.view.has_handlers()) {
            return Err(Error::invalid(format!("the system {name} is still stopping; await `System::stop`")));
        }
        if system.role == SystemRole::Serves
            && let Some(other) = other_versions.iter().find(|it| role_of(it) == Some(SystemRole::Serves))
        {
            return Err(Error::invalid(format!(
                "this process cannot run both {name} and {other}, because one replaces the other; \
                 `observe` the old one"
            )));
        }

        // The node has to go on taking the system out of this member's entry.
        system.was_stopped = role_of(&name).is_some();
        self.answer_stops();
        self.systems.insert(name, system);
        self.report_systems(driver);
        self.snapshot.invalidate();
        Ok(())
    }

    pub(super) fn stop(&mut self, driver: &mut Driver, name: &str, view: &Arc<SystemView>, reply: Reply) {
        // The handle may be that of an earlier declaration, which has stopped.
        let Some(system) = self.systems.get_mut(name).filter(|it| Arc::ptr_eq(&it.view, view)) else {
            let _ = reply.send(Ok(()));
            return;
        };

        system.role = SystemRole::Stopped;
        system.handler = None;
        system.stop_replies.push(reply);
        self.report_systems(driver);
        self.end_warm_ups(driver, Some(name));
    }

    /// Answers the calls of `stop` whose handlers have all ended.
    pub(super) fn answer_stops(&mut self) {
        let stopping = self.systems.values_mut().filter(|system| !system.stop_replies.is_empty());
        for system in stopping.filter(|system| !system.view.has_handlers()) {
            let result = std::mem::take(&mut system.unfinished).into_error().map_or(Ok(()), Err);
            for reply in system.stop_replies.drain(..) {
                // The caller may be gone.
                let _ = reply.send(result.clone());
            }
        }
    }

    /// Tells the node the program's part in each system.
    pub(super) fn report_systems(&mut self, driver: &mut Driver) {
        let roles = self.systems.iter().map(|(name, system)| {
            let is_stopped = system.was_stopped && system.role == SystemRole::Observes;
            (name.clone(), if is_stopped { SystemRole::Stopped } else { system.role })
        });
        let systems = ProgramSystems(roles.collect());
        driver.deliver(self, Input::Declares(systems));
        self.systems_changed = true;
    }
}

//! Looks at the resources of services: when the node asks for a probe, when a unit's main process
//! has exited, and when a check fails. The node decides what follows.

use std::time::Duration;

use flip_core::Input;
use flip_core::Node;
use flip_core::event::ItemState;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::{ServiceSight, limits};
use flip_core::io::CheckCall;
use flip_runtime::driver::Driver;
use tokio::time::{Instant, sleep, timeout_at};

use super::{EventLoop, Wakeup};

/// After an exit, the units are looked at until they have settled. The pause doubles in this range.
const FIRST_LOOK_DELAY: Duration = Duration::from_millis(25);
const MAX_LOOK_DELAY: Duration = Duration::from_secs(2);

/// The result of a look at the units of a service.
pub struct ServiceLook {
    id: ItemId,
    sight: ServiceSight,
    /// The pause before this look; none if a check has asked for it, and no other one follows.
    delay: Option<Duration>,
}

impl EventLoop {
    pub(super) fn probe_resources(&self, id: ItemId, item: ItemRef) {
        let copies = self.systems.ask_service(item, "probe");
        self.spawn_query(
            async move { Wakeup::ResourcesProbed { id, copies: copies.await.unwrap_or_default() } },
        );
    }

    pub(super) fn on_unit_exit(&self, node: &Node, item: ItemRef) {
        self.look_after(node, item, FIRST_LOOK_DELAY);
    }

    fn look_after(&self, node: &Node, item: ItemRef, delay: Duration) {
        if node.item_state(item) == ItemState::Active {
            let look = self.look(item, Some(delay));
            self.spawn_query(async move {
                sleep(delay).await;
                look.await
            });
        }
    }

    fn look(&self, item: ItemRef, delay: Option<Duration>) -> impl Future<Output = Wakeup> + Send + use<> {
        let id = self.config.systems[item.system].items[item.item].id;
        let sight = self.systems.ask_service(item, "look");
        async move {
            let sight = sight.await.unwrap_or(ServiceSight::Settled);
            Wakeup::ServiceSeen(ServiceLook { id, sight, delay })
        }
    }

    pub(super) fn on_service_seen(
        &mut self,
        driver: &mut Driver,
        ServiceLook { id, sight, delay }: ServiceLook,
    ) {
        driver.enqueue([Input::ServiceSeen { item: id, sight }]);

        if let Some(delay) = delay
            && matches!(sight, ServiceSight::Pending | ServiceSight::Restarting)
            && let Some(item) = self.position_of(id)
        {
            self.look_after(&driver.node, item, (2 * delay).min(MAX_LOOK_DELAY));
        }
    }

    fn position_of(&self, id: ItemId) -> Option<ItemRef> {
        let mut services = self.config.systems.iter().enumerate().filter(|(_, it)| it.hooks.runs_groups);
        services.find_map(|(system, spec)| {
            Some(ItemRef { system, item: spec.items.iter().position(|item| item.id == id)? })
        })
    }

    /// Runs a check. If one of a service fails, the node first learns whether a unit is starting.
    pub(super) fn run_check(&self, call: CheckCall) {
        let system = call.check.system;
        let service = call.check.item.filter(|_| self.config.systems[system].hooks.runs_groups);
        let look = service.map(|item| self.look(ItemRef { system, item }, None));
        // The node waits no longer than this margin for the result.
        let deadline = Instant::now() + call.timeout + limits::CHECK_TIMEOUT_MARGIN / 2;
        let (run, results) = (self.checks.probe(call), self.query_sender.clone());

        self.spawn_query(async move {
            let result = run.await;
            if let (Err(_), Some(look)) = (&result, look) {
                // A slow look goes on, and then cancels the failures before it.
                let _ =
                    timeout_at(deadline, tokio::spawn(async move { results.send(look.await).is_ok() })).await;
            }
            Wakeup::CheckDone { id: call.id, result }
        });
    }
}

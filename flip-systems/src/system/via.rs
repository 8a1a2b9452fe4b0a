//! Combines a system of addresses with the script under its key `via`.
//!
//! In a cloud, adding an address to an interface is not enough: the provider also has to route it
//! to this server. So each hook first changes the address on the host, and then runs the script,
//! which tells the provider. Methods that concern only the local network, such as `hush` (stop
//! announcing) and `look` (probe for another holder), go to the addresses alone.

use std::collections::BTreeSet;
use std::sync::Arc;

use flip_core::Lifetime;
use flip_core::config::Item;

use super::{Context, HookFuture, ObserveFuture, PresenceFuture, Reporter, System, SystemAssignment};

pub(crate) struct ViaSystem {
    pub(crate) addresses: Arc<dyn System>,
    pub(crate) script: Arc<dyn System>,
    /// Reports the *leftovers*: items that the provider still routes here from an earlier run.
    /// `None` if those are not to be taken down.
    pub(crate) leftover_reporter: Option<Reporter>,
}

/// The address comes first in both directions: it must be there when the provider sends traffic,
/// and no script may delay its release.
fn in_order(address: HookFuture, script: HookFuture) -> HookFuture {
    Box::pin(async move {
        address.await?;
        script.await
    })
}

impl System for ViaSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        in_order(self.addresses.alive(item, context), self.script.alive(item, context))
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        in_order(self.addresses.down(item, context), self.script.down(item, context))
    }

    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        in_order(self.addresses.announce(item, context), self.script.announce(item, context))
    }

    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        self.addresses.refresh(items, lifetime)
    }

    fn hush(&self, item: usize) {
        self.addresses.hush(item);
    }

    fn look(&self, item: usize) {
        self.addresses.look(item);
    }

    /// Returns the items whose address is on this host. The node may adopt those.
    ///
    /// An item that only the script finds is reported as a leftover instead: adopting it would add
    /// an address that another server may hold.
    fn observe(&self) -> ObserveFuture {
        let on_host = self.addresses.observe();
        let Some(reporter) = self.leftover_reporter.clone() else { return on_host };
        let routed_here = self.script.observe();

        Box::pin(async move {
            let on_host = on_host.await?;
            let report = report_leftovers(routed_here, BTreeSet::from_iter(on_host.clone()), reporter);

            if on_host.is_empty() {
                report.await;
            } else {
                // This server has restarted while it held addresses. It must be back before the
                // others miss it, so it does not wait for the script.
                tokio::spawn(report);
            }
            Ok(on_host)
        })
    }

    /// Asks only the script, because the system of addresses reports its changes by itself.
    fn observe_item(&self, item: usize) -> PresenceFuture {
        self.script.observe_item(item)
    }

    fn forget(&self, item: usize) {
        self.addresses.forget(item);
        self.script.forget(item);
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        self.addresses.configure(assigned, items);
        self.script.configure(assigned, items);
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        self.addresses.heard(from, topic, data);
    }
}

/// Reports each item that the provider routes here although its address is not on this host.
async fn report_leftovers(routed_here: ObserveFuture, on_host: BTreeSet<usize>, reporter: Reporter) {
    // The script logs its own failures.
    for item in routed_here.await.unwrap_or_default() {
        if !on_host.contains(&item) {
            reporter.report_present(item);
        }
    }
}

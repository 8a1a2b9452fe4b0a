//! [`Systems`]: all systems of this server behind one interface. The event loop names an item by
//! its position in the config; this module finds the [`System`](crate::system::System) that serves
//! it, runs hooks with their timeouts, and maps the systems' reports back to config positions.
//!
//! Positions in the config shift when it is edited, so systems know items and servers by *numbers*
//! that stay; `table.rs` and the bus translate.

mod addresses;
mod guest_items;
mod open;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use flip_core::id::ItemRef;
use flip_core::{HookAction, HookCall, PostCall, RefreshCall};
use serde::de::DeserializeOwned;

use self::guest_items::GuestItems;
use self::table::SystemTable;
use crate::process::external;
use crate::system::bus::{Bus, BusMessage, TakeoverCheckResult};
use crate::system::post::SystemPostHook;
use crate::system::{Context, Drift, Leftover, SystemReport};

/// All systems in which this server takes part.
///
/// Dropping it leaves everything in place, as a crash would, but stops the announcements.
pub struct Systems {
    table: SystemTable,
    /// The `post` hooks, by the position of their system in the config.
    posts: BTreeMap<usize, SystemPostHook>,
    /// The queue of the reports that systems make without being asked.
    drift: Arc<Drift>,
    bus: Arc<Bus>,
    leftovers: Vec<Leftover>,
    guest_items: GuestItems,
    /// How many servers before this one in the config share its host. `open` passes it to the
    /// systems, so that each daemon on a host marks its addresses differently.
    siblings: usize,
    /// The position of this server in the config.
    me: usize,
}

impl Systems {
    /// Returns everything that an earlier run of the daemon had left when this was opened.
    #[must_use]
    pub fn leftovers(&self) -> &[Leftover] {
        &self.leftovers
    }

    /// Runs a hook until it completes or `call.timeout` has passed. The future borrows nothing and
    /// may be spawned; dropping it cancels the hook.
    ///
    /// # Errors
    /// One line for the operator, for `Input::HookDone`.
    pub fn run(&self, call: HookCall) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let served = self.table.find(call.item);
        async move {
            let Some((instance, index)) = served else {
                let ItemRef { system, item } = call.item;
                return Err(format!("item {item} of system {system} does not exist on this server"));
            };

            let context = Context { reason: call.reason, timeout: call.timeout, lifetime: call.lifetime };
            let (name, hook) = match call.action {
                HookAction::Alive => ("alive", instance.alive(index, &context)),
                HookAction::Down => ("down", instance.down(index, &context)),
                HookAction::Announce => ("announce", instance.announce(index, &context)),
            };

            let timeout_message = format!("{name} timed out after {:?}", call.timeout);
            external::with_timeout(call.timeout, &timeout_message, hook).await?
        }
    }

    /// Asks the system of an item whether it is here.
    pub(crate) fn observe_item(&self, item: ItemRef) -> impl Future<Output = Option<bool>> + Send + use<> {
        let query = self.table.find(item).map(|(instance, item)| instance.observe_item(item));
        async move { query?.await }
    }

    /// Asks the script of a service; yields none if that has no answer.
    pub(crate) fn ask_service<T: DeserializeOwned>(
        &self,
        item: ItemRef,
        question: &'static str,
    ) -> impl Future<Output = Option<T>> + Send + use<T> {
        let answer = self.table.find(item).map(|(instance, item)| instance.ask_service(item, question));
        async move { serde_json::from_value(answer?.await?).ok() }
    }

    /// Runs a `post` hook until it completes or `call.timeout` has passed. The future borrows
    /// nothing and may be spawned; dropping it cancels the hook.
    ///
    /// # Errors
    /// One line for the operator, for `Input::HookDone`.
    pub fn post(&self, call: PostCall) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let hook = self.posts.get(&call.system).map(|hook| hook.post.run(&hook.system, &call));
        async move {
            let Some(hook) = hook else {
                return Err(format!("system {} has no `post` hook on this server", call.system));
            };

            match tokio::time::timeout(call.timeout, hook).await {
                Ok(result) => result,
                Err(_) => Err(format!("the `post` hook timed out after {:?}", call.timeout)),
            }
        }
    }

    /// Extends the lifetime of items at once, for `Output::Refresh`. Returns the items to pass on
    /// as `Input::Refreshed::gone`. Items that this server does not have count as gone.
    #[must_use]
    pub fn refresh(&self, call: &RefreshCall) -> Vec<usize> {
        self.table.refresh(call)
    }

    /// Stops announcing an item that another server is about to take, for `Output::Hush`.
    pub fn stop_announcing(&self, item: ItemRef) {
        if let Some((instance, item)) = self.table.find(item) {
            instance.hush(item);
        }
    }

    /// Probes whether another host answers for an item, for `Output::Look`. The answer comes
    /// through [`Systems::next_report`].
    pub fn probe(&self, item: ItemRef) {
        if let Some((instance, item)) = self.table.find(item) {
            instance.look(item);
        }
    }

    /// Returns all items of this server's systems, and whether they are really here, no matter who
    /// brought them up.
    ///
    /// # Errors
    /// One line for the operator when the kernel does not answer.
    pub async fn observe(&self) -> Result<Vec<(ItemRef, bool)>, String> {
        self.table.observe().await
    }

    /// Waits for the next report of a system about an item, other than the end of a hook or a
    /// change of what is here. Cancel safe.
    pub async fn next_report(&self) -> (ItemRef, SystemReport) {
        loop {
            let (item, report) = self.drift.next_report().await;
            if let Some(at) = self.locate(item) {
                return (at, report);
            }
        }
    }

    /// Returns the next report of [`Systems::next_report`] without waiting.
    #[must_use]
    pub fn try_next_report(&self) -> Option<(ItemRef, SystemReport)> {
        loop {
            let (item, report) = self.drift.take_report()?;
            if let Some(at) = self.locate(item) {
                return Some((at, report));
            }
        }
    }

    /// Waits for the next change that no hook made: an item that was added (true) or removed
    /// (false) outside of flip. Cancel safe.
    pub async fn drift(&self) -> (ItemRef, bool) {
        loop {
            let (item, present) = self.drift.next_change().await;
            if let Some(at) = self.locate(item) {
                return (at, present);
            }
        }
    }

    /// Returns the source of [`Systems::next_report`] and [`Systems::drift`], to wait for either.
    /// Its items still have to be located, because the config may change before they are handled.
    pub(crate) fn reports(&self) -> &Drift {
        &self.drift
    }

    /// Returns the position in the current config of an item that a system has reported by its
    /// stable numbers; `None` if it is no longer served.
    pub(crate) fn locate(&self, item: ItemRef) -> Option<ItemRef> {
        self.table.locate(item)
    }

    /// Returns the position of the server with this number ([`Bus::number`]).
    pub(crate) fn position_of(&self, number: usize) -> Option<usize> {
        self.bus.position(number)
    }

    /// Waits for the next message of a system to its counterparts, for `Input::Say`. Cancel safe.
    pub async fn next_message(&self) -> BusMessage {
        self.bus.next_message().await
    }

    /// Waits for the next result of another server's takeover check of an item that is here, for
    /// `Input::Confirmed`. Cancel safe.
    pub async fn confirmed(&self) -> TakeoverCheckResult {
        self.bus.next_confirmation().await
    }

    /// Returns the next results of [`Systems::next_message`] and [`Systems::confirmed`] without
    /// waiting.
    #[must_use]
    pub fn waiting(&self) -> (Option<BusMessage>, Option<TakeoverCheckResult>) {
        (self.bus.take_message(), self.bus.take_confirmation())
    }

    /// Sets the list of other servers that are up ([`Bus::members`]).
    pub fn set_members(&self, members: Vec<usize>) {
        let numbers = members.into_iter().map(|position| self.bus.number(position));
        self.bus.set_members(numbers.collect());
    }

    /// Passes a bus message from the server at position `from` to all systems, for `Output::Heard`.
    pub fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        let from = self.bus.number(from);
        for system in self.table.instances() {
            system.heard(from, topic, data);
        }
    }
}

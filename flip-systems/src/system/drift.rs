//! The reports that systems make without being asked, and the queue that takes them to the loop.
//!
//! *Drift* in the narrow sense means that an item has appeared or vanished without a hook, as when
//! an operator deletes an address. `Drift` also queues the other reports, and the results of
//! scripts' `preflight`. Any thread may add to it, and the event loop takes the entries out.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flip_core::id::ItemRef;
use flip_runtime::os::lock;
use tokio::sync::Notify;

use super::wait_for;
#[cfg(doc)]
use super::{Bus, System};

/// An unsolicited report of a system about an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SystemReport {
    /// `None` if the links and other resources that the item needs here are available. Otherwise
    /// one line for the operator, which says what is missing.
    Usable(Option<String>),
    /// The name of the item's interface if announcements reach no neighbour there, because it has
    /// no ARP; `None` once they do again.
    Quiet(Option<String>),
    /// Another host that has the MAC address of the item, in one line for the operator; `None` if
    /// it does not answer any more.
    SameMac(Option<String>),
    /// Set if the item is configured on this host outside of flip, with one line for the operator
    /// that describes it.
    HostHas(Option<String>),
    /// A host outside the cluster uses the item, which is here.
    Conflict {
        /// Its MAC address.
        with: String,
        /// True if the item must leave this server.
        give_up: bool,
    },
    /// The result of [`System::look`]: the holder of the item; `None` if nobody answered.
    Looked(Option<RespondingHost>),
}

/// A member that answers for an item on the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RespondingHost {
    /// Its number ([`Bus::number`]); `None` for an unknown host, which may be a member that has not
    /// sent its MAC addresses yet.
    pub server: Option<usize>,
    /// Its MAC address.
    pub mac: [u8; 6],
}

/// The unsolicited reports of systems: changes that no hook made, and [`SystemReport`]s. Only the
/// last of each kind is kept for each item.
#[derive(Debug, Default)]
pub struct Drift {
    // There is at most one entry of a kind for each item, so no map needs a limit.
    changes: Mutex<BTreeMap<ItemRef, bool>>,
    change_ready: Notify,
    reports: Mutex<BTreeMap<(ItemRef, SystemReportKind), SystemReport>>,
    report_ready: Notify,
    preflights: Mutex<BTreeMap<ItemRef, Result<(), String>>>,
    preflight_ready: Notify,
}

/// The kind of a report. A later one replaces an earlier one of the same kind that was not taken
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SystemReportKind {
    Usable,
    Quiet,
    SameMac,
    HostHas,
    Conflict,
    ProbeResult,
}

impl Drift {
    /// Reports whether `item` is here. This replaces an earlier report about the same item that was
    /// not taken yet.
    pub fn put(&self, item: ItemRef, present: bool) {
        lock(&self.changes).insert(item, present);
        self.change_ready.notify_one();
    }

    /// Discards a pending report about `item`, which is out of date because its system has changed
    /// the item.
    pub fn forget(&self, item: ItemRef) {
        lock(&self.changes).remove(&item);
    }

    /// Queues a report about an item. This replaces an earlier one of the same kind that was not
    /// taken yet.
    pub fn report(&self, item: ItemRef, report: SystemReport) {
        let kind = match report {
            SystemReport::Usable(_) => SystemReportKind::Usable,
            SystemReport::Quiet(_) => SystemReportKind::Quiet,
            SystemReport::SameMac(_) => SystemReportKind::SameMac,
            SystemReport::HostHas(_) => SystemReportKind::HostHas,
            SystemReport::Conflict { .. } => SystemReportKind::Conflict,
            SystemReport::Looked(_) => SystemReportKind::ProbeResult,
        };
        lock(&self.reports).insert((item, kind), report);
        self.report_ready.notify_one();
    }

    pub(crate) fn take_report(&self) -> Option<(ItemRef, SystemReport)> {
        let first = lock(&self.reports).pop_first();
        first.map(|((item, _), report)| (item, report))
    }

    pub(crate) async fn next_report(&self) -> (ItemRef, SystemReport) {
        wait_for(&self.report_ready, || self.take_report()).await
    }

    /// Queues the result of a script's `preflight`.
    #[cfg(feature = "lua")]
    pub(crate) fn report_preflight(&self, item: ItemRef, result: Result<(), String>) {
        lock(&self.preflights).insert(item, result);
        self.preflight_ready.notify_one();
    }

    pub(crate) async fn next_preflight(&self) -> (ItemRef, Result<(), String>) {
        wait_for(&self.preflight_ready, || lock(&self.preflights).pop_first()).await
    }

    pub(crate) async fn next_change(&self) -> (ItemRef, bool) {
        wait_for(&self.change_ready, || lock(&self.changes).pop_first()).await
    }
}

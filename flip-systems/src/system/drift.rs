//! The reports that systems make without being asked, and the queue that takes them to the event
//! loop.
//!
//! *Drift* in the narrow sense means that an item has appeared or vanished without a hook, as when
//! an operator deletes an address. `Drift` also queues the other reports, and the results of
//! scripts' `preflight`. Any thread may add to it, and the event loop takes the entries out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flip_core::id::ItemRef;
use flip_runtime::os::lock;
use tokio::sync::Notify;

#[cfg(doc)]
use super::{Bus, System};
use super::{SystemAssignment, wait_for};

/// An unsolicited report of a system about an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SystemReport {
    /// Whether this server has the links and other resources that the item needs. `Some` means
    /// that it does not, with one line for the operator that says what is missing.
    Usable(Option<String>),
    /// Announcements of the item reach no neighbour, because its interface, which is named here,
    /// has no ARP. `None` withdraws this report.
    Quiet(Option<String>),
    /// Another host has the MAC address of the item, as this line for the operator describes.
    /// `None` withdraws this report.
    SameMac(Option<String>),
    /// The item is configured on this host outside of flip, as this line for the operator
    /// describes. `None` withdraws this report.
    HostHas(Option<String>),
    /// A host outside the cluster uses the item, which is here.
    Conflict {
        /// Its MAC address.
        with: String,
        /// True if the item must leave this server.
        give_up: bool,
    },
    /// The result of a probe ([`System::look`]): the host that has answered for the item, if any.
    /// A host that answers for an item which is here may also be reported without a probe.
    Looked(Option<RespondingHost>),
    /// The task of the item has failed, and starts again by itself.
    TaskFailed(String),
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
    /// The services of which a unit's main process has exited.
    exits: Mutex<BTreeSet<ItemRef>>,
    exit_ready: Notify,
    /// The addresses whose `alive` hook has begun to wait for answers to its probes.
    probes: Mutex<BTreeSet<ItemRef>>,
    probe_ready: Notify,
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
    TaskFailed,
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
            SystemReport::TaskFailed(_) => SystemReportKind::TaskFailed,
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
    fn report_preflight(&self, item: ItemRef, result: Result<(), String>) {
        lock(&self.preflights).insert(item, result);
        self.preflight_ready.notify_one();
    }

    pub(crate) async fn next_preflight(&self) -> (ItemRef, Result<(), String>) {
        wait_for(&self.preflight_ready, || lock(&self.preflights).pop_first()).await
    }

    pub(crate) async fn next_exit(&self) -> ItemRef {
        wait_for(&self.exit_ready, || lock(&self.exits).pop_first()).await
    }

    #[cfg(feature = "ip")]
    pub(crate) fn report_probe(&self, item: ItemRef) {
        lock(&self.probes).insert(item);
        self.probe_ready.notify_one();
    }

    pub(crate) async fn next_probe(&self) -> ItemRef {
        wait_for(&self.probe_ready, || lock(&self.probes).pop_first()).await
    }

    pub(crate) async fn next_change(&self) -> (ItemRef, bool) {
        wait_for(&self.change_ready, || lock(&self.changes).pop_first()).await
    }
}

/// The queue, together with the number by which one system identifies itself in its reports.
#[derive(Clone)]
pub(crate) struct Reporter {
    drift: Arc<Drift>,
    system: usize,
}

impl Reporter {
    pub(crate) fn new(drift: &Arc<Drift>, assigned: &SystemAssignment<'_>) -> Self {
        Self { drift: Arc::clone(drift), system: assigned.position }
    }

    /// Reports that an item is on this server although no hook has brought it up.
    pub(crate) fn report_present(&self, item: usize) {
        self.drift.put(ItemRef { system: self.system, item }, true);
    }

    #[cfg(feature = "lua")]
    pub(crate) fn report_exit(&self, item: usize) {
        lock(&self.drift.exits).insert(ItemRef { system: self.system, item });
        self.drift.exit_ready.notify_one();
    }

    #[cfg(feature = "lua")]
    pub(crate) fn report_preflight(&self, item: usize, result: Result<(), String>) {
        self.drift.report_preflight(ItemRef { system: self.system, item }, result);
    }
}

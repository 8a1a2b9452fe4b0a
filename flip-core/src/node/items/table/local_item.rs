//! This node's state for one item. "Here" means on this node. The item table stores one `LocalItem`
//! for each item.
//!
//! This file has only data. A step of the item (`steps`) reads the fields, and may start a hook:
//! `alive`, `down` or `announce`. An item is *assigned* to the server that should hold it.

use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::id::ServerHash;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::io::AddressResponder;
use crate::node::items::table::monitor::MonitorState;
use crate::node::items::table::watchdog::ItemWatchdog;

/// An item of the config, as it is on this node.
#[derive(Debug, Hash)]
pub(crate) struct LocalItem {
    pub(crate) state: ItemState,
    pub(crate) since: Time,
    /// Why its last `alive` or `down` hook was started.
    pub(crate) reason: Reason,
    /// Why it last became `Failing`.
    pub(crate) failing_reason: Reason,
    pub(crate) hooks: HookRuns,
    pub(crate) acquisition: AcquisitionState,
    pub(crate) holding: HoldingState,
    pub(crate) announcement: AnnouncementState,
    pub(crate) drift: DriftState,
    pub(crate) monitor: MonitorState,
    pub(crate) watchdog: ItemWatchdog,
    /// The server to which the item was assigned before it was assigned here.
    pub(crate) previously_assigned_to: Option<ServerHash>,
    /// Its state has changed since this node started, other than by being found here.
    pub(crate) has_transitioned: bool,
}

/// The hooks of an item: the one that runs, and the results of the last ones.
#[derive(Debug, Default, Hash)]
pub(crate) struct HookRuns {
    /// The id of the hook that is running.
    pub(crate) running: Option<u64>,
    /// True if that hook counts towards `parallel`.
    pub(crate) has_slot: bool,
    /// When its last `alive` hook began.
    pub(crate) alive_started_at: Option<Time>,
    /// Number of failed `alive` or `down` hooks in a row.
    pub(crate) failures: u32,
    /// How many times in a row the item became `Failing` here after failures of hooks.
    pub(crate) give_up_count: u32,
    /// When the cool-down after the last of those times ends, or has ended.
    pub(crate) cool_down_end: Option<Time>,
    pub(crate) command_failures: Option<CommandFailures>,
    /// The error of the last hook that failed, until one succeeds.
    pub(crate) error: Option<String>,
    /// The delay that the running `alive` hook has asked for. If the hook ends unfinished, it is
    /// called again after that delay. If it succeeds, the delay is the interval of `observe`, the
    /// periodic call that checks whether the item is still here.
    pub(crate) requested_delay: Option<Duration>,
    pub(crate) down_limit: Option<DownLimit>,
    /// Since when the `alive` hook has asked to be called later.
    pub(crate) deferred_since: Option<Time>,
    /// No hook starts before this time.
    pub(crate) not_before: Option<Time>,
    /// This node gives the item up: `alive` or a command failed too often, the item keeps
    /// disappearing, its handler has resigned, or a foreign host uses its address. The item becomes
    /// `Failing` when the `down` hook has succeeded.
    pub(crate) giving_up: bool,
    pub(crate) restart: Option<Restart>,
    /// True if the running hook is that of [`Restart::StopObsolete`].
    pub(crate) is_stopping_obsolete: bool,
    /// True if its handler has resigned since the last `alive` hook began.
    pub(crate) has_resigned: bool,
}

impl HookRuns {
    /// Returns whether resources may run that an edit has taken from the item's group.
    pub(crate) fn has_obsolete_resources(&self) -> bool {
        self.is_stopping_obsolete || self.restart >= Some(Restart::StopObsolete)
    }
}

/// The condition on which a running `down` hook is cancelled before its timeout.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) enum DownLimit {
    /// The hook may run for as long as the lease is renewed.
    Lease,
    /// The item was found here without a lease. After this time, the hook may run only while another
    /// server has the item: that one has started it already, so an alarm would prevent nothing.
    Stray { until: Time },
}

/// A restart that has not begun. A whole one includes one in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Restart {
    /// Only `alive` runs, and the item keeps its lease. The script knows what to stop first.
    InPlace,
    /// `alive` only stops the resources that the group has lost, because another item may wait for
    /// that. [`Self::InPlace`] follows.
    StopObsolete,
    /// `down` runs, and the item then comes back as after any release.
    Whole,
}

/// The commands of `flip run` that have lately failed right after their start.
#[derive(Debug, Hash)]
pub(crate) struct CommandFailures {
    pub(crate) count: u32,
    pub(crate) last_at: Time,
}

/// The progress of taking an item.
#[derive(Debug, Default, Hash)]
pub(crate) struct AcquisitionState {
    /// Since when this node has wanted to take the item from a live holder.
    pub(crate) wanted_since: Option<Time>,
    /// When it may next ask that holder to release the item.
    pub(crate) next_request: Time,
    /// The probe whether another host still answers for the item.
    pub(crate) holder_probe: Option<HolderProbe>,
    /// Since when no server has held the item, because it is assigned only to servers that run
    /// another config.
    pub(crate) stranded_since: Option<Time>,
}

/// The probe for a former holder of an item that is to be taken over.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct HolderProbe {
    /// When the probe began; or when it ended, if it has.
    pub(crate) changed_at: Time,
    /// The probe has not finished.
    pub(crate) in_flight: bool,
    /// The previous probe did not finish either.
    pub(crate) is_retry: bool,
    /// The host that answers.
    pub(crate) responder: Option<ProbeResponder>,
}

/// A host that answers for an item which is wanted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ProbeResponder {
    /// None if no member has reported this MAC address yet.
    pub(crate) server: Option<ServerHash>,
    pub(crate) mac: [u8; 6],
    pub(crate) since: Time,
    /// It did not answer the last probe.
    pub(crate) missed_last_probe: bool,
}

/// Reasons for which an active item may have to leave this server.
#[derive(Debug, Default, Hash)]
pub(crate) struct HoldingState {
    /// The kernel reports that the item is gone.
    pub(crate) missing: bool,
    /// Another tool had the item on this host too, and no probe has shown since that the tool has
    /// not moved it to another host.
    pub(crate) had_external_copy: bool,
    /// Since when the item has been assigned to another server.
    pub(crate) assigned_elsewhere_since: Option<Time>,
    /// Since when this server, which is unfit for the item, has waited for its successor.
    pub(crate) awaits_successor_since: Option<Time>,
    /// When another host last used an address of the item.
    pub(crate) claimed_at: Option<Time>,
    pub(crate) last_handover_request: Option<ReceivedRequest>,
    /// Some if another server has the item too.
    pub(crate) duplicate_holder: Option<DuplicateHolder>,
    /// The hook of such a server may have taken the item away from this host, as where a cloud
    /// routes an address to one host.
    pub(crate) maybe_displaced: bool,
}

/// The record that another server has an item which is here.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(crate) struct DuplicateHolder {
    /// Since when such a server has been answering this node; none while all of them are silent.
    pub(crate) heard_since: Option<Time>,
}

/// Another server's request that this node release an item.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct ReceivedRequest {
    pub(crate) from: ServerHash,
    pub(crate) received_at: Time,
}

/// The announcements of an active item to its neighbours.
#[derive(Debug, Default, Hash)]
pub(crate) struct AnnouncementState {
    /// The item has to be announced as soon as no hook runs.
    pub(crate) due: bool,
    /// The item is not announced, because another server is about to take it.
    pub(crate) stopped: bool,
    /// When it was last announced again. Clients that received that send to this host.
    pub(crate) last_sent: Option<Time>,
    /// The newest report of another server about who answers for the item, since the last hook.
    pub(crate) last_report: Option<AnnouncementReport>,
    /// Another host that has the item's MAC address, in one line for the operator.
    pub(crate) mac_conflict: Option<String>,
    /// When it is announced next against a copy on another server; none while there is no copy.
    pub(crate) next_defense: Option<Time>,
    /// Number of failed announcements in a row.
    pub(crate) failures: u32,
    /// The earliest time for the next one.
    pub(crate) not_before: Option<Time>,
}

/// The newest report of a member about which host answers for an item that is here.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct AnnouncementReport {
    /// The member that has probed the address.
    pub(crate) by: usize,
    pub(crate) answered: AddressResponder,
    pub(crate) received_at: Time,
}

impl AnnouncementReport {
    /// Translates the member's position after a config change; none if it has left the config.
    fn reindex(self, to: &IndexMap) -> Option<Self> {
        let Self { by, answered, received_at } = self;
        Some(Self { by: to.server(by)?, answered, received_at })
    }
}

/// Differences between an item and the host that flip did not make.
#[derive(Debug, Hash)]
pub(crate) struct DriftState {
    /// The item is active, but its `alive` hook has to run again: the item was found on the host at
    /// the start, another server had it too for a while, or the last such call did not succeed.
    pub(crate) must_rerun_alive: bool,
    /// The item is here, though it should not be.
    pub(crate) stray: bool,
    /// How many times in a row something other than flip changed the item.
    pub(crate) count: u32,
    /// When it last did.
    pub(crate) last_at: Time,
}

impl Default for LocalItem {
    fn default() -> Self {
        Self::new(Time::ZERO)
    }
}

impl LocalItem {
    /// Returns an item that is not here, and of which nothing is known yet.
    pub(super) fn new(now: Time) -> Self {
        Self {
            state: ItemState::Standby,
            since: now,
            reason: Reason::Home,
            failing_reason: Reason::HookFailed,
            hooks: HookRuns::default(),
            acquisition: AcquisitionState::default(),
            holding: HoldingState::default(),
            announcement: AnnouncementState::default(),
            drift: DriftState { must_rerun_alive: false, stray: false, count: 0, last_at: now },
            monitor: MonitorState::default(),
            watchdog: ItemWatchdog::default(),
            previously_assigned_to: None,
            has_transitioned: false,
        }
    }

    /// Remaps the positions of servers after a config change.
    pub(super) fn reindex(&mut self, to: &IndexMap) {
        let Self {
            state: _,
            since: _,
            reason: _,
            failing_reason: _,
            hooks: _,
            acquisition: _,
            holding: _,
            announcement,
            drift: _,
            monitor: _,
            watchdog: _,
            previously_assigned_to: _,
            has_transitioned: _,
        } = self;
        announcement.last_report = announcement.last_report.and_then(|report| report.reindex(to));
    }
}

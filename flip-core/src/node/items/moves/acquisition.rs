//! The preconditions for acquiring an item (such as an address) that is assigned to this server.
//!
//! `Items::acquire_blocker` returns the first precondition that is not met. It has no side effects,
//! so that `flip why` can use it too. `Items::wait_to_acquire` then sends the request or sets the
//! timer that can end the wait.
//!
//! Most preconditions guard against a second holder. An item with a lease skips those, because the
//! lease excludes other holders. For other items, this node relies on the facts of its peers.
//!
//! Usually the present holder keeps serving an item until this node has taken it. So a known holder
//! does not block the item by itself; `planned_move_blocker` has the cases in which it does.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::balance::is_balanced_in_rounds;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::host::copies::CopyBlocker;
use crate::node::items::moves::holder_probe::ProbeDecision;
use crate::node::membership::cases::OPPOSING_BALLOT_WINDOWS;
use crate::rules::view::Liveness;

/// How long an item of a new system waits for a voter to write its home to the catalog. It is
/// longer than the first voters may take for that.
const FIRST_HOME_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it waits for members that may be about to declare the system too.
const GATHERING_TIMEOUT: Duration = Duration::from_secs(1);

/// Why this node does not yet acquire an item that is assigned to it. Each `usize` is a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AcquireBlocker {
    /// The newest facts of the server are missing, and that server may have the item.
    MissingFacts(usize),
    /// There is no quorum, and the server answers and holds the item by another config.
    KeptWithoutQuorum(usize),
    /// The server holds the item by another config, and keeps it.
    KeptByOtherConfig(usize),
    /// The server holds the item and is unfit for it, but this one may have the same fault.
    NotProvenBetter(usize),
    /// The server holds the item, and has to answer a ping first.
    HolderPong(usize),
    /// The server holds the item, and this node has not received the cluster's flags yet. They may
    /// say that an operator has drained this node while it was away.
    MissingFlags(usize),
    /// The server may still have an address of the item, under the lease of a former config.
    FormerLease(usize),
    /// Another item may still run as it was defined before an edit (R16).
    FormerDefinition,
    /// A resource that is new to the config runs on another server, or may.
    Copy(CopyBlocker),
    /// Another host may answer ARP or NDP probes for the item.
    Probe(ProbeDecision),
    /// The item is about to get its first home.
    FirstHome { deadline: Time },
    /// The item's system is to replace another one, which is still in use (`versions.rs`).
    OtherVersion,
    /// The item fails back, and its `notify` program is still running here.
    Notify,
    /// The lease is missing, or too short.
    Lease,
}

impl Items {
    /// Returns the first reason not to acquire an item now; none if this node may acquire it.
    pub(crate) fn acquire_blocker(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<AcquireBlocker> {
        if let Some(blocker) =
            self.first_home_blocker(base, at, now).or_else(|| self.gathering_blocker(base, at, now))
        {
            return Some(blocker);
        }

        // An item that is `Acquiring` retries a failed hook. It has passed the checks that
        // concern other holders.
        let is_retry = self.table.local_state(at) == ItemState::Acquiring;
        if !is_retry && self.assignment.waits_for_other_version(at.system) {
            return Some(AcquireBlocker::OtherVersion);
        }

        // A retry may be the first start of a new definition.
        if let Some(blocker) = self.copy_blocker(base, at, now) {
            return Some(AcquireBlocker::Copy(blocker));
        }
        if self.former.awaited_by(base.cx.item_id(at)).is_some() || base.leases.awaits_clearance(&base.cx, at)
        {
            return Some(AcquireBlocker::FormerDefinition);
        }

        // Right after a partition, a `keep` item may have a holder on each side.
        let holders = base.gossip.other_holders(&base.cx, &base.members, at);
        if holders.into_iter().any(|holder| self.awaits_notify(base, at, holder, base.cx.config.me)) {
            return Some(AcquireBlocker::Notify);
        }

        let needs_lease = base.needs_lease(at);
        if !needs_lease
            && !is_retry
            && let Some(blocker) = self.other_server_blocker(base, at, now)
        {
            return Some(blocker);
        }
        if let Some(decision) = self.probe_blocker(base, at, now) {
            return Some(AcquireBlocker::Probe(decision));
        }

        let lacks_lease =
            needs_lease && !base.leases.lease_allows_acquiring(&base.cx, &base.members, at, now);
        lacks_lease.then_some(AcquireBlocker::Lease)
    }

    /// Blocks the items of a new system until a voter (the *balancer*) has written their homes to
    /// the catalog. If members took the items earlier, they would claim and release most of them
    /// each time another member joins. Nothing waits if no balancer is expected, or if an operator
    /// has frozen the cluster (`flip freeze`).
    fn first_home_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<AcquireBlocker> {
        let slot = self.table.slot(at);
        let deadline = slot.known_since + FIRST_HOME_TIMEOUT;
        let awaits_home =
            self.assignment.awaits_homes()[at.system] && slot.last_holder.is_none() && now < deadline;

        let will_get_home = awaits_home && base.cx.config.frozen.is_none() && base.expects_balancer();
        will_get_home.then_some(AcquireBlocker::FirstHome { deadline })
    }

    /// Blocks the items of a new system for a moment while its members are still coming. The first
    /// one to declare it would load all items, and may lack the memory for them.
    fn gathering_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<AcquireBlocker> {
        let LowerLayers { cx, members, .. } = base;
        let slot = self.table.slot(at);
        let deadline = slot.known_since + GATHERING_TIMEOUT;
        let is_new = now < deadline && slot.last_holder.is_none() && self.fitness.is_on_probation();
        let system = &cx.config.systems[at.system];
        if !is_new || !is_balanced_in_rounds(system) || system.items.len() == 1 {
            return None;
        }

        // The homes follow a moment after a member's declaration.
        let loads = self.assignment.placement(at.system).homes().loads();
        let is_expected = |server: usize| {
            let lacks_homes = loads[server] + 1 < loads[cx.config.me];
            !members.is_gone(server) && (lacks_homes || !cx.config.takes_part(server, at.system))
        };
        cx.others().any(is_expected).then_some(AcquireBlocker::FirstHome { deadline })
    }

    /// Blocks an item without a lease while another server has it, or may have it.
    fn other_server_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<AcquireBlocker> {
        let LowerLayers { cx, members, gossip, leases } = base;
        let was_never_held = self.table.slot(at).last_holder.is_none();
        if let Some(server) = leases.former_lease_holder(cx, members, gossip, at, was_never_held, now) {
            return Some(AcquireBlocker::FormerLease(server));
        }
        if let Some(server) = self.possible_unreported_holder(base, at, now) {
            return Some(AcquireBlocker::MissingFacts(server));
        }
        self.unproven_advantage_blocker(base, at, now).or_else(|| self.planned_move_blocker(base, at, now))
    }

    /// Returns a server whose facts are missing, and which may therefore hold an item unseen.
    fn possible_unreported_holder(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<usize> {
        let LowerLayers { cx, members, gossip, .. } = base;
        // The first member to answer gives a starting node its quorum, before anybody has told it
        // who holds what. If that exchange fails, the item must not wait for long.
        let has_just_started =
            members.first_quorum_at.is_some_and(|at| now.since(at) < cx.config.timing.ping_timeout);
        if has_just_started && !gossip.sync.knows_flags {
            let mut peers = cx.config.allowed_servers(at).filter(|server| *server != cx.config.me);
            let unknown = peers.find(|server| members.view.get(*server).life == Liveness::Unknown);
            if unknown.is_some() && !members.up_others(cx).is_empty() {
                return unknown;
            }
        }

        let servers_with_missing_facts = &gossip.missing.0;
        if servers_with_missing_facts.is_empty() {
            return None;
        }
        // If the item came here because its previous server is gone, no other server has taken it.
        // If a holder is known, `planned_move_blocker` decides instead.
        if self.is_previous_server_gone(base, at) || gossip.other_holder(cx, members, at).is_some() {
            return None;
        }

        servers_with_missing_facts.keys().copied().find(|server| {
            cx.config.takes_part(*server, at.system) && gossip.has_stale_facts(cx, members, *server, now)
        })
    }

    /// Returns whether the server to which an item was assigned before this one is gone.
    pub(crate) fn is_previous_server_gone(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let Some(former) = self.table.item(at).previously_assigned_to else { return false };
        base.cx.server_with(former).is_none_or(|server| !base.members.view.is_live(server))
    }

    /// Blocks an item that another server still holds, until it is safe to take the item from that
    /// holder. Having a quorum is not enough for that, because a node that was cut off a moment ago
    /// still sees one. So the holder first has to answer a ping that was sent after the move was
    /// decided.
    fn planned_move_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<AcquireBlocker> {
        let LowerLayers { cx, members, gossip, .. } = base;

        // A holder may keep the item if it runs another config, by which the item may be its own.
        // Such a holder is looked at first.
        let may_keep = |holder: usize| gossip.may_keep(cx, members, holder);
        let holders = gossip.other_holders(cx, members, at);
        let holder = holders.iter().find(|holder| may_keep(**holder)).or(holders.first()).copied()?;
        if base.moves_without_verdict(at) {
            let is_kept = members.is_responsive(holder) && may_keep(holder);
            return is_kept.then_some(AcquireBlocker::KeptWithoutQuorum(holder));
        }

        // A holder that is drained, inactive or leaving has to give the item up in any case, so
        // this node does not wait for the flags then.
        let must_release = gossip.must_release_all(cx, members, holder);
        if !gossip.sync.knows_flags && !must_release {
            return Some(AcquireBlocker::MissingFlags(holder));
        }

        let decided_at = self.table.item(at).acquisition.wanted_since.unwrap_or(now);
        let alive_at = members.last_proven_alive(holder).filter(|alive_at| *alive_at >= decided_at);
        if alive_at.is_some() && may_keep(holder) {
            return Some(AcquireBlocker::KeptByOtherConfig(holder));
        }

        // `decided_at` may belong to an earlier move that was put off, so the answer has to be
        // recent too: at most one suspicion window and one retransmission old when it arrives. If
        // the move was decided at this very instant, no ping can have been answered since.
        let max_age = cx.config.timing.window() + limits::BROADCAST_RETRANSMIT_INTERVAL;
        let oldest_valid = now - (max_age + members.expected_round_trip(cx, holder));
        let has_answered = alive_at.is_some_and(|alive_at| alive_at >= oldest_valid) && decided_at < now;
        if has_answered || is_drained_and_heard_by_voters(base, holder, decided_at, now) {
            return None;
        }
        Some(AcquireBlocker::HolderPong(holder))
    }

    /// Sends the request that can end the wait, and schedules the next step of the item.
    pub(crate) fn wait_to_acquire(&mut self, base: &mut LowerLayers, at: ItemRef, blocker: AcquireBlocker) {
        match blocker {
            AcquireBlocker::Notify => base.retry_step_later(at),
            AcquireBlocker::MissingFacts(_) => {
                reached!("takeover: blocked by a missing item list from a live server");
                base.retry_step_later(at);
            }
            // No timer is needed: all items take another step when the quorum returns.
            AcquireBlocker::KeptWithoutQuorum(_) => {}
            AcquireBlocker::KeptByOtherConfig(holder) => {
                self.table.item_mut(at).acquisition.wanted_since.get_or_insert(base.cx.now);
                // The holder reports a change of its config, but the report may be lost.
                base.members.probe_config(&mut base.cx, holder);
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + limits::CONFIG_SKEW_DELAY);
            }
            AcquireBlocker::NotProvenBetter(holder) => self.prove_advantage(base, at, holder),
            AcquireBlocker::HolderPong(holder) => {
                let since = *self.table.item_mut(at).acquisition.wanted_since.get_or_insert(base.cx.now);
                base.members.ping_holder(&mut base.cx, at, holder, since);
            }
            AcquireBlocker::MissingFlags(holder) => {
                base.gossip.request_state(&mut base.cx, &base.members, holder);
                base.retry_step_later(at);
            }
            AcquireBlocker::FormerLease(server) => {
                if server != base.cx.config.me && base.members.view.is_up(server) {
                    base.members.probe_config(&mut base.cx, server);
                }
                base.retry_step_later(at);
            }
            AcquireBlocker::Copy(blocker) => {
                // The server with the copy may need the lease.
                if matches!(blocker, CopyBlocker::RunsOn(_))
                    && self.table.local_state(at) == ItemState::Standby
                {
                    self.cancel_acquisition(base, at);
                }
                self.wait_for_probes(base, at);
            }
            AcquireBlocker::Probe(step) => self.run_holder_probe(base, at, step),
            AcquireBlocker::FirstHome { deadline } => {
                base.cx.timers.set_earlier(NodeTimer::FirstHome, deadline)
            }
            // An item that is partly up keeps its lease. The end of the wait schedules its next step.
            AcquireBlocker::FormerDefinition if self.table.local_state(at) == ItemState::Acquiring => {}
            AcquireBlocker::OtherVersion | AcquireBlocker::FormerDefinition => {
                self.cancel_acquisition(base, at)
            }
            AcquireBlocker::Lease => base.leases.request_lease(&mut base.cx, at),
        }
    }

    /// Cancels the acquisition of an item: its holder and the network are not probed again, and a
    /// claim on its lease ends.
    pub(crate) fn cancel_acquisition(&mut self, base: &mut LowerLayers, at: ItemRef) {
        debug_assert!(
            matches!(self.table.local_state(at), ItemState::Standby | ItemState::Failing),
            "R8: a claim ends only while its item is down"
        );

        if let Some(item) = self.table.item_mut_if_allocated(at) {
            item.acquisition.wanted_since = None;
            item.acquisition.holder_probe = None;
        }
        if base.needs_lease(at) {
            base.leases.release_lease(&mut base.cx, at);
        }
    }
}

/// Returns whether a drained holder that does not answer this node is heard by other voters. Their
/// reports replace the holder's pong, because they also prove that this node is not cut off. The
/// reports must be newer than the move (`decided_at`). A report is valid for
/// `OPPOSING_BALLOT_WINDOWS` suspicion windows, so after that time all older ones have expired.
fn is_drained_and_heard_by_voters(base: &LowerLayers, holder: usize, decided_at: Time, now: Time) -> bool {
    let LowerLayers { cx, members, gossip, .. } = base;
    // The holder learns from the others that this node is alive only if the holder is a voter.
    let will_release = cx.config.voters.contains(&holder);

    gossip.is_drained(cx, holder)
        && will_release
        && now >= decided_at + cx.config.timing.window() * OPPOSING_BALLOT_WINDOWS
        && members.is_heard_indirectly(cx, holder, now)
}

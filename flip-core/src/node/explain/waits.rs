//! The reasons why an item is not yet where it belongs, for `flip why`.
//!
//! The *assigned* servers are those that should hold the item. For this node, the reasons come from
//! the functions that the item's state machine uses itself (`acquire_blocker`, `release_blocker`).
//! For other servers they are inferred from the published states.
//!
//! An *external copy* is the item's address, configured on a host by something other than flip.

use std::collections::BTreeSet;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::{Time, millis};
use crate::config::format_mac;
use crate::node::explain::Observer;
use crate::node::explain::stops::AwaitedStop;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::host::copies::CopyBlocker;
use crate::node::items::moves::acquisition::AcquireBlocker;
use crate::node::items::moves::handover::ReleaseBlocker;
use crate::node::membership::cases::Case;
use crate::report::why::WaitReason;

impl Observer<'_> {
    /// Returns everything that keeps an item from being on the `assigned` servers.
    pub(crate) fn wait_reasons(&self, at: ItemRef, assigned: &[usize], now: Time) -> Vec<WaitReason> {
        let LowerLayers { cx, members, .. } = self.base;
        let not_yet_holding: Vec<_> =
            assigned.iter().copied().filter(|server| !self.is_active_on(*server, at)).collect();
        let still_holding: Vec<_> = (0..cx.config.servers.len())
            .filter(|server| self.is_active_on(*server, at) && !assigned.contains(server))
            .collect();

        let is_misplaced = !not_yet_holding.is_empty() || !still_holding.is_empty();
        let mut waits = self.cluster_wait_reasons(at, assigned, is_misplaced);
        let failover_wait = self.failover_wait_reason(at, now);
        waits.extend(failover_wait.clone());
        waits.extend(self.stop_wait_reason(at, now));
        waits.extend(self.copy_wait_reasons(at));
        waits.extend(self.awaited_stop(at, now).map(|AwaitedStop { name, server, .. }| {
            WaitReason::FormerDefinition { item: name, on: cx.server_name(server) }
        }));

        // The present holder may be the server that does not answer.
        for server in assigned.iter().chain(&still_holding).copied().collect::<BTreeSet<_>>() {
            if members.cases.get(&server).is_some_and(Case::is_silent) {
                waits.push(WaitReason::Case {
                    server: cx.server_name(server),
                    ballots: members.down_ballots(cx, server, now).len(),
                    quorum: cx.config.quorum,
                    heard_by: self.server_names(members.voters_that_hear(cx, server, now)),
                });
            }
        }

        for server in not_yet_holding {
            if still_holding.iter().any(|holder| self.items.awaits_notify(self.base, at, *holder, server)) {
                waits.push(WaitReason::Notify { server: cx.server_name(server) });
            } else if server == cx.config.me {
                self.add_local_wait_reasons(at, now, &mut waits);
            } else if members.view.is_live(server) && failover_wait.is_none() {
                let state = self.items.table.state_on(self.base, server, at);
                waits.push(WaitReason::NotYet { server: cx.server_name(server), state });
            }
        }

        // Without an assigned server there is no handover to explain. `cluster_wait_reasons` has
        // said why there is none.
        if !assigned.is_empty() {
            for holder in still_holding {
                waits.push(self.release_wait_reason(at, holder, assigned, now));
            }
        }

        // A node that is releasing the item is no longer active, so `still_holding` lacks it.
        if self.items.table.local_state(at) == ItemState::Releasing
            && self.items.table.running_hook(at).is_some()
        {
            self.add_local_wait_reasons(at, now, &mut waits);
        }

        waits.dedup();
        waits
    }

    /// Returns whether an item is active on this server, or on another one that is up.
    pub(super) fn is_active_on(&self, server: usize, at: ItemRef) -> bool {
        let is_up = server == self.base.cx.config.me || self.base.members.view.is_up(server);
        is_up && self.items.table.state_on(self.base, server, at) == ItemState::Active
    }

    /// Returns the reasons that come from the state of the cluster, not from a step of one server.
    fn cluster_wait_reasons(&self, at: ItemRef, assigned: &[usize], is_misplaced: bool) -> Vec<WaitReason> {
        let LowerLayers { cx, members, gossip, .. } = self.base;
        let mut waits = Vec::new();
        // No server may take an item that is unclean, or that has an external copy. Either is a
        // more precise reason than `NobodyMay`.
        if let Some(on) = gossip.failed_stop_on(cx, &self.base.members, cx.item_id(at)) {
            waits.push(WaitReason::Unclean { on: cx.server_name(on) });
        } else if assigned.is_empty()
            && let Some(on) = self.items.host.server_with_external_copy(self.base, at)
        {
            waits.push(WaitReason::HostHas { on: cx.server_name(on) });
        } else if assigned.is_empty() {
            waits.push(WaitReason::NobodyMay);
        }

        if self.items.assignment.is_pending() {
            waits.push(WaitReason::Settling);
        }
        if !members.has_quorum && is_misplaced {
            // Without a quorum nobody is declared down, so silent voters still count as up.
            let live = cx.config.voters.len() - members.unreachable_voters(cx).len();
            waits.push(WaitReason::NoQuorum { live, quorum: cx.config.quorum });
        }

        // A blocked path is mentioned only if something is wrong with the item.
        if !waits.is_empty() || is_misplaced {
            for server in cx.others() {
                // Without a quorum, the path to any server may be the cause. With a quorum, only
                // the servers of the item's system matter.
                let matters = !members.has_quorum || cx.config.takes_part(server, at.system);
                if matters && let Some(what) = members.describe_blocked_transport(cx, server) {
                    waits.push(WaitReason::PathBlocked { what });
                }
            }
        }
        waits
    }

    /// Returns why a holder still has an item that belongs to other servers, its `successors`.
    fn release_wait_reason(&self, at: ItemRef, holder: usize, successors: &[usize], now: Time) -> WaitReason {
        let cx = &self.base.cx;
        let from = cx.server_name(holder);
        let to = self.server_names(successors.iter().copied());
        // An item that needs a lease must be released before its successor takes it. Any other
        // item stays until a successor has it (`Handover`), and then until the move has been
        // announced (`Lingers`).
        let releases_first = self.base.needs_lease(at);

        // Other servers do not report what they wait for.
        let local_wait =
            if holder == cx.config.me { self.items.release_blocker(self.base, at, now) } else { None };
        match local_wait {
            Some(ReleaseBlocker::SuccessorPong(successor)) => {
                WaitReason::AsksHolder { holder: cx.server_name(successor) }
            }
            Some(ReleaseBlocker::SuccessorsRunOtherConfig | ReleaseBlocker::UnknownSuccessorConfigs(_)) => {
                WaitReason::OtherConfig { holder: from }
            }
            Some(ReleaseBlocker::VoterSetChange { until }) => {
                WaitReason::VotersChanged { from, in_ms: millis(until.since(now)) }
            }
            _ if releases_first => WaitReason::Releasing { from },
            _ if successors.iter().any(|server| self.is_active_on(*server, at)) => {
                WaitReason::Lingers { from, to }
            }
            Some(_) | None => WaitReason::Handover { from, to },
        }
    }

    /// Adds what this node has to wait for before it can take or release an item.
    pub(crate) fn add_local_wait_reasons(&self, at: ItemRef, now: Time, waits: &mut Vec<WaitReason>) {
        if let Some((_, action)) = self.items.table.running_hook(at) {
            let since_ms = millis(now.since(self.items.table.item_state(at).1));
            waits.push(WaitReason::HookRuns { action: action.name().to_owned(), since_ms });
            return;
        }

        if let Some(failure) = self.items.table.failure(self.base, at, now)
            && let Some(in_ms) = failure.retry_ms
        {
            waits.push(WaitReason::Retry { error: failure.error, in_ms });
        }
        if let Some(running) = self.items.table.queue.blocking_hooks(at) {
            let limit = self.base.cx.config.systems[at.system].hooks.parallel;
            waits.push(WaitReason::Parallel { running, limit });
        }

        let is_being_taken = self.items.demand(self.base, at) == ItemDemand::Here
            && matches!(self.items.table.local_state(at), ItemState::Standby | ItemState::Acquiring);
        if is_being_taken && let Some(wait) = self.acquire_wait_reason(at, now) {
            waits.push(wait);
        }
    }

    /// Returns the precondition for taking an item that this node waits for.
    fn acquire_wait_reason(&self, at: ItemRef, now: Time) -> Option<WaitReason> {
        let cx = &self.base.cx;
        let reason = match self.items.acquire_blocker(self.base, at, now)? {
            AcquireBlocker::MissingFacts(server) => {
                WaitReason::WordMissing { server: cx.server_name(server) }
            }
            AcquireBlocker::KeptWithoutQuorum(holder) => {
                WaitReason::KeptWithoutQuorum { holder: cx.server_name(holder) }
            }
            AcquireBlocker::KeptByOtherConfig(holder) => {
                WaitReason::OtherConfig { holder: cx.server_name(holder) }
            }
            AcquireBlocker::FormerLease(server) => WaitReason::FormerLease { on: cx.server_name(server) },
            AcquireBlocker::HolderPong(holder) => WaitReason::AsksHolder { holder: cx.server_name(holder) },
            AcquireBlocker::MissingFlags(holder) => WaitReason::CatchingUp { holder: cx.server_name(holder) },
            AcquireBlocker::NotProvenBetter(holder) => {
                WaitReason::Rechecking { holder: cx.server_name(holder) }
            }
            AcquireBlocker::Probe(_) => self.probe_wait_reason(at, now)?,
            AcquireBlocker::FirstHome { deadline } => {
                WaitReason::FirstHome { in_ms: millis(deadline.since(now)) }
            }
            AcquireBlocker::Notify => WaitReason::Notify { server: cx.server_name(cx.config.me) },
            // `wait_reasons` has named the other item.
            AcquireBlocker::FormerDefinition | AcquireBlocker::Lease
                if self.awaited_stop(at, now).is_some() =>
            {
                return None;
            }
            AcquireBlocker::FormerDefinition => WaitReason::Clearance,
            // `wait_reasons` has named the copy.
            AcquireBlocker::Copy(CopyBlocker::RunsOn(_)) => return None,
            AcquireBlocker::Copy(CopyBlocker::NoAnswer(server)) => {
                WaitReason::ResourceProbe { on: cx.server_name(server) }
            }
            AcquireBlocker::OtherVersion => WaitReason::ReplacedSystem,
            // `wait_reasons` has named the former holder.
            AcquireBlocker::Lease if self.failover_wait_reason(at, now).is_some() => return None,
            AcquireBlocker::Lease => {
                let lease = self.base.leases.explain(cx, at, now);
                WaitReason::Lease { granted: lease.granted.len(), needed: lease.needed }
            }
        };
        Some(reason)
    }

    /// Returns the wait for another host that answers ARP or NDP probes for an item; none if nobody
    /// has answered yet.
    fn probe_wait_reason(&self, at: ItemRef, now: Time) -> Option<WaitReason> {
        let responder = self.items.table.responder(at)?;
        // flip never takes an item from the owner of an external copy, so that wait has no
        // deadline. Any other host that answers delays the takeover only for `timeout`.
        if let Some(on) = self.items.external_owner(self.base, at) {
            return Some(WaitReason::HostHas { on });
        }

        let timeout = self.items.takeover_delay_limit(self.base, at)?;
        let by = responder.server.and_then(|server| self.base.cx.server_with(server));
        Some(WaitReason::StillAnswered {
            by: by.map(|by| self.base.cx.server_name(by)),
            mac: format_mac(responder.mac),
            since_ms: millis(now.since(responder.since)),
            taken_in_ms: millis((responder.since + timeout).since(now)),
        })
    }
}

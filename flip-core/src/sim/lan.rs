//! One network for clients and hosts (`arp_witness`, rule K6). On it, a kernel answers for its
//! addresses, whatever happens to its daemon.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::plan::SimCase;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::base::event::{ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, SystemKind};
use crate::interface::Input;
use crate::io::{HookCall, Neighbour};

/// How long an ARP probe takes.
const ARP_PROBE_DELAY: Duration = Duration::from_millis(100);

/// The last result of a host's ARP probe for an item.
#[derive(Clone, Copy, Debug)]
pub(super) struct SimProbeResult {
    at: Time,
    /// Since when a host answers. None if no host does.
    answers: Option<Time>,
    /// True after a first miss: only the second one in a row counts.
    missed: bool,
}

/// Draws the setting for a case, from a random source of its own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x00A2_9E11);
    if case.plan.catalog.is_none() && rng.random_bool(0.15) {
        case.plan.arp_witness_ms = *[1_000, 3_000, 10_000].choose(&mut rng).unwrap_or(&3_000);
    }
}

impl SimWorld {
    /// Starts a probe for the host that answers for an item.
    pub(super) fn start_arp_probe(&mut self, index: usize, at: ItemRef) {
        let Some(item) = self.item_at(index, at) else { return };
        let run_id = self.hosts[index].run_id;
        self.queue.push(
            self.now + ARP_PROBE_DELAY,
            WorldEvent::Mail { host: index, run_id, mail: QueuedInput::Looked { item } },
        );
    }

    /// Reports the result of a probe.
    pub(super) fn finish_arp_probe(&mut self, index: usize, item: usize) {
        let Some(at) = self.place_at(index, item) else { return };
        let holder = self.truth.holders(item).iter().copied().find(|host| *host != index);
        let holder = holder.or_else(|| self.has_by_itself(item).find(|host| *host != index));
        let now = self.now;
        let before = self.checker.seen.get(&(index, item)).copied();
        let since = before.and_then(|seen| seen.answers);
        let missed = holder.is_none() && before.is_some_and(|seen| !seen.missed);
        let answers = if holder.is_some() { since.or(Some(now)) } else { since.filter(|_| missed) };
        self.checker.seen.insert((index, item), SimProbeResult { at: now, answers, missed });
        let neighbour = |server| Neighbour {
            server: (server < self.hosts[index].config.servers.len()).then_some(server),
            mac: [2, 0, 0, 0, 0, u8::try_from(server % 256).unwrap_or_default()],
        };
        let answered = holder.map(neighbour);
        self.feed(index, Input::Probed { item: at, answered });
    }

    /// K6: an item is not taken over from a host that answers for it, unless `arp_witness` has
    /// passed.
    pub(super) fn check_wire(&mut self, index: usize, item: usize, call: &HookCall) {
        let host = &self.hosts[index];
        let system = &host.config.systems[call.item.system];
        let Some(patience) = system.arp_witness.filter(|_| system.kind == SystemKind::Shard) else { return };
        let taken = matches!(
            call.reason,
            Reason::Home
                | Reason::Failover
                | Reason::Leave
                | Reason::HealthCheck
                | Reason::Unusable
                | Reason::Isolated
        );
        let Some(node) = host.node.as_ref().filter(|_| taken) else { return };
        if self.things[item].policy == IsolationPolicy::Drop {
            return;
        }
        let holders: Vec<_> =
            self.truth.holders(item).iter().copied().filter(|other| *other != index).collect();
        let lately = host.clock.ago(self.now, Duration::from_secs(1));
        // A holder in sight, also one that has just released the item, is asked by other means. So
        // is a server that does not know yet that somebody deleted the address from its kernel.
        let believes = |other: &usize| {
            let at = self.place_at(*other, item);
            let node = self.hosts[*other].node.as_ref().filter(|_| *other != index);
            node.zip(at).is_some_and(|(node, at)| node.parts.item_state(at).0 == ItemState::Active)
        };
        let believers = (0..self.hosts.len()).filter(believes);
        let known = || self.truth.others_since(item, index, lately).chain(believers);
        if holders.is_empty() || known().any(|other| super::config_change::sees(node, other)) {
            return;
        }
        // Clocks are read to the nanosecond, and rounded.
        let long_ago = host.clock.ago(self.now, patience) + Duration::from_micros(1);
        let may = match self.checker.seen.get(&(index, item)) {
            Some(SimProbeResult { answers: Some(since), .. }) => *since <= long_ago,
            // A host that took the item since then could not answer yet.
            Some(SimProbeResult { at, answers: None, .. }) => *at >= lately,
            None => false,
        };
        if !may {
            let what = format!("n{index} takes item {item} over, for which n{holders:?} answers on the wire");
            self.broken("K6", what);
        }
    }
}

//! Rule K6: before a takeover, this node checks on the network whether the former holder still
//! answers for the item. If it does, clients may still reach the holder, and a takeover would give
//! the item two of them. There are two reasons for a check:
//!
//! - The config asks for it (`arp_witness`): the daemons may only have lost each other.
//! - A host had the item outside of flip when its daemon was last heard
//!   ([`Items::may_be_host_owned`]). What set it up there does not end with that daemon.
//!
//! ```text
//!           wanted, and nobody in sight has it      no answer, or answers for too long
//!  unasked ─────────────────────────────────▶ asked ──────────────────────────────────▶ taken
//!                                             ▲   │ a host answers
//!                                             └───┘ after a pause
//! ```
//!
//! A check consists of a few frames, and any of them may be lost. So a host that has answered
//! before must miss two checks in a row.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemRef, ShortId};
use crate::base::time::Time;
use crate::config::{IsolationPolicy, SystemKind};
use crate::io::{HookAction, Neighbour, Output};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// Time that the driver has for a check. It gets a second one, because this process may have been
/// stopped meanwhile. Then the item is taken: a check that does not end must not keep it down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between an answer and the next check.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The longest such pause. A host may answer for days, and each question reaches all hosts.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The patience with a host that has an item outside of flip.
const INFINITE_TIMEOUT: Duration = Duration::MAX;

/// The check for a former holder of an item that is to be taken over.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct HolderProbe {
    /// When the check began; or when it ended, if it has.
    at: Time,
    /// The check has not ended.
    in_flight: bool,
    /// The check before it did not end either.
    is_retry: bool,
    /// The host that answers.
    responder: Option<ObservedHolder>,
}

/// A host that answers for an item which is wanted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ObservedHolder {
    /// None if no member has reported this hardware address yet.
    pub(crate) server: Option<ShortId>,
    pub(crate) mac: [u8; 6],
    pub(crate) since: Time,
    /// It did not answer the last check.
    missed: bool,
}

/// Returns the pause after an answer of a host that has answered for some time.
fn next_probe_delay(answered: Duration, patience: Duration) -> Duration {
    if patience == INFINITE_TIMEOUT {
        (answered / 8).clamp(PROBE_INTERVAL, MAX_PROBE_INTERVAL)
    } else {
        PROBE_INTERVAL
    }
}

/// The next step of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderProbeStep {
    Take,
    /// The host still answers, but it has had enough time.
    TakeAnyway(ObservedHolder),
    Probe,
    WaitUntil(Time),
}

impl HolderProbe {
    pub(crate) const fn responder(&self) -> Option<ObservedHolder> {
        self.responder
    }

    /// Returns the next step of the takeover. A host that answers can delay it for `patience`.
    fn step(&self, patience: Duration, now: Time) -> HolderProbeStep {
        match self.responder {
            Some(holder) if now.since(holder.since) >= patience => HolderProbeStep::TakeAnyway(holder),
            _ if self.in_flight && now.since(self.at) < PROBE_TIMEOUT => {
                HolderProbeStep::WaitUntil(self.at + PROBE_TIMEOUT)
            }
            Some(holder) if !self.in_flight && !holder.missed => {
                let next = self.at + next_probe_delay(self.at.since(holder.since), patience);
                if now < next {
                    HolderProbeStep::WaitUntil(next.min(holder.since + patience))
                } else {
                    HolderProbeStep::Probe
                }
            }
            Some(_) => HolderProbeStep::Probe,
            None if self.in_flight && !self.is_retry => HolderProbeStep::Probe,
            None if self.in_flight || now.since(self.at) < PROBE_INTERVAL => HolderProbeStep::Take,
            None => HolderProbeStep::Probe,
        }
    }
}

impl Items {
    /// Returns for how long a host that answers can delay the takeover of an item; none if no check
    /// is needed.
    pub(crate) fn takeover_delay_limit(&self, base: &LowerLayers, at: ItemRef) -> Option<Duration> {
        if self.may_be_host_owned(base, at) {
            return Some(INFINITE_TIMEOUT);
        }
        let system = &base.cx.config.systems[at.system];
        // A lease already says that nobody else has the item.
        system
            .arp_witness
            .filter(|_| {
                system.kind == SystemKind::Shard && base.cx.isolation_policy(at) != IsolationPolicy::Drop
            })
            .filter(|_| !system.trial)
    }

    pub(crate) fn needs_holder_probe(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.takeover_delay_limit(base, at).is_some()
    }

    /// Returns what this node has to do before it takes an item that no live server states to hold;
    /// none if it may take the item as far as the network shows.
    pub(crate) fn holder_probe_wait(
        &self,
        base: &LowerLayers,
        at: ItemRef,
        now: Time,
    ) -> Option<HolderProbeStep> {
        let patience = self.takeover_delay_limit(base, at)?;
        // In a planned move the present holder answers, as it should, even while it releases the
        // item. But a server also runs a `down` hook to undo an `alive` hook that has failed, while
        // one that is not seen may have the item. And without a quorum in sight, nobody knows
        // whether the last holder still has it.
        let id = base.cx.item_id(at);
        let says = |state| {
            base.cx.others().any(|other| {
                base.members.view.is_up(other)
                    && base.gossip.has_published_state(&base.members, other, id, state)
            })
        };
        let shares = |other: &usize| base.cx.config.servers[*other].systems.contains(&at.system);
        let all_seen = base.cx.others().filter(shares).all(|other| base.members.view.is_up(other));
        if base.members.has_quorum && (says(ItemState::Active) || all_seen && says(ItemState::Releasing)) {
            return None;
        }
        match self.holder_probe_step(at, patience, now) {
            HolderProbeStep::Take | HolderProbeStep::TakeAnyway(_) => None,
            step => Some(step),
        }
    }

    fn holder_probe_step(&self, at: ItemRef, patience: Duration, now: Time) -> HolderProbeStep {
        let check = self.table.at(at).acquisition.holder_probe;
        check.map_or(HolderProbeStep::Probe, |check| check.step(patience, now))
    }

    /// Starts a check whether another host answers for an item, or waits for its end.
    pub(crate) fn run_holder_probe(&mut self, base: &mut LowerLayers, at: ItemRef, step: HolderProbeStep) {
        match step {
            HolderProbeStep::Take | HolderProbeStep::TakeAnyway(_) => {}
            HolderProbeStep::Probe => {
                let check = &mut self.table.at_mut(at).acquisition.holder_probe;
                let holder = check.and_then(|check| check.responder);
                let again = check.is_some_and(|check| check.in_flight);
                *check = Some(HolderProbe {
                    at: base.cx.now,
                    in_flight: true,
                    is_retry: again,
                    responder: holder,
                });
                base.cx.outputs.push_back(Output::Look { item: at });
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + PROBE_TIMEOUT);
            }
            HolderProbeStep::WaitUntil(time) => base.cx.timers.set_earlier(NodeTimer::Item(at), time),
        }
    }

    /// Reports that an item is taken although another host still answers for it, if that is so.
    pub(crate) fn report_taken_anyway(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let patience = self.takeover_delay_limit(base, at);
        if let Some(HolderProbeStep::TakeAnyway(holder)) =
            patience.map(|patience| self.holder_probe_step(at, patience, base.cx.now))
        {
            reached!("wire: taken though somebody still answers");
            self.report_responder(base, at, holder, true);
        }
    }

    /// Finds out whether this host alone has an item: its owner took it away from here, perhaps to
    /// set it up on another host, and only flip's own copy is left.
    pub(crate) fn verify_sole_holder(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let step = self.holder_probe_step(at, INFINITE_TIMEOUT, base.cx.now);
        let item = self.table.at_mut(at);
        let answers = item.acquisition.holder_probe.and_then(|check| check.responder()).is_some();
        match step {
            HolderProbeStep::Take | HolderProbeStep::TakeAnyway(_) => {
                item.acquisition.holder_probe = None;
                item.holding.had_host_copy = false;
                self.table.schedule(at);
            }
            _ if answers => {
                self.suspect_host_owned(base, at);
                self.start_transition(base, at, HookAction::Down, Reason::Conflict);
            }
            step => self.run_holder_probe(base, at, step),
        }
    }

    /// Takes in the result of a check.
    pub(crate) fn on_probe_result(
        &mut self,
        base: &mut LowerLayers,
        at: ItemRef,
        answered: Option<Neighbour>,
    ) {
        let known = base.cx.config.has_item(at);
        let Some(mut look) =
            known.then(|| self.table.at(at).acquisition.holder_probe).flatten().filter(|look| look.in_flight)
        else {
            return;
        };
        (look.in_flight, look.at) = (false, base.cx.now);
        look.responder = match (answered, look.responder) {
            (Some(Neighbour { server, mac }), before) => {
                let server = server.and_then(|server| Some(base.cx.config.servers.get(server)?.short));
                let since = before.map_or(base.cx.now, |before| before.since);
                let holder = ObservedHolder { server, mac, since, missed: false };
                if before.is_none() {
                    reached!("wire: the former holder answers");
                    self.report_responder(base, at, holder, false);
                }
                Some(holder)
            }
            (None, Some(before)) if !before.missed => Some(ObservedHolder { missed: true, ..before }),
            (None, _) => None,
        };
        self.table.at_mut(at).acquisition.holder_probe = Some(look);
        self.table.schedule(at);
    }

    /// Reports that a host still answers for an item that is wanted here.
    pub(crate) fn report_responder(
        &mut self,
        base: &mut LowerLayers,
        item: ItemRef,
        holder: ObservedHolder,
        taken: bool,
    ) {
        let by = holder.server.and_then(|server| base.cx.config.server_index(server));
        base.cx.event(Event::StillAnswered { item, by, mac: holder.mac, taken });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    #[test]
    fn every_state_of_a_look() {
        let patience = Duration::from_secs(60);
        let on_wire = |since, missed| ObservedHolder { server: None, mac: [2; 6], since: at(since), missed };
        let holder = |since, missed| Some(on_wire(since, missed));
        let now = 100_000;
        // When the check began or ended, whether it runs, which host answers, and the next step.
        let table = [
            (now - 1, true, None, HolderProbeStep::WaitUntil(at(now - 1) + PROBE_TIMEOUT)),
            (now - 1_000, true, None, HolderProbeStep::Probe),
            (now, false, None, HolderProbeStep::Take),
            (now - 499, false, None, HolderProbeStep::Take),
            (now - 500, false, None, HolderProbeStep::Probe),
            (now, false, holder(now, false), HolderProbeStep::WaitUntil(at(now) + PROBE_INTERVAL)),
            (now, false, holder(now - 59_900, false), HolderProbeStep::WaitUntil(at(now + 100))),
            (now - 500, false, holder(now - 500, false), HolderProbeStep::Probe),
            (now, false, holder(now - 500, true), HolderProbeStep::Probe),
            (
                now - 1,
                true,
                holder(now - 500, false),
                HolderProbeStep::WaitUntil(at(now - 1) + PROBE_TIMEOUT),
            ),
            (now - 1_000, true, holder(now - 9_000, false), HolderProbeStep::Probe),
            (
                now,
                false,
                holder(now - 60_000, false),
                HolderProbeStep::TakeAnyway(on_wire(now - 60_000, false)),
            ),
            (
                now - 1,
                true,
                holder(now - 60_000, true),
                HolderProbeStep::TakeAnyway(on_wire(now - 60_000, true)),
            ),
        ];
        for (began, runs, holder, step) in table {
            let look = HolderProbe { at: at(began), in_flight: runs, is_retry: false, responder: holder };
            assert_eq!(look.step(patience, at(now)), step, "{look:?}");
        }
        let unanswered =
            HolderProbe { at: at(now - 1_000), in_flight: true, is_retry: true, responder: None };
        assert_eq!(unanswered.step(patience, at(now)), HolderProbeStep::Take, "nobody can look here");
    }
}

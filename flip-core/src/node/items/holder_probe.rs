//! Before a takeover, this node probes (ARP or NDP) whether the former holder still answers for the
//! address (rule K6). If it does, clients may still reach it, and a takeover would create a
//! duplicate address. There are two reasons to probe:
//!
//! - The config asks for it (`arp_witness`): perhaps only the daemons have lost contact.
//! - A host had the item outside of flip when its daemon was last heard
//!   ([`Items::may_be_host_owned`]). The tool that set it up may outlive that daemon.
//!
//! ```text
//!           wanted, and no live server has it       no answer, or answers for too long
//!  idle ──────────────────────────────────▶ probing ──────────────────────────────────▶ taken
//!                                             ▲   │ a host answers
//!                                             └───┘ after a pause
//! ```
//!
//! A probe consists of a few frames, and any of them may be lost. So a host that has answered
//! before must miss two probes in a row.
//!
//! The step of an item asks `Items::probe_wait` before it takes the item. The driver sends the
//! probe, and reports to `Items::on_probed`.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::{ItemRef, ServerHash};
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::interface::Effect;
use crate::io::{HookAction, Neighbour};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;

/// Time that the driver has for a probe. It gets a second attempt, because this process may have
/// been stopped meanwhile. Then the item is taken: a probe that never finishes must not keep it
/// down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between an answer and the next probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// The longest such pause. A host may answer for days, and each probe is a broadcast.
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// The takeover delay for a host that has an item outside of flip: the item is never taken while
/// that host answers.
const INFINITE_TIMEOUT: Duration = Duration::MAX;

/// The probe for a former holder of an item that is to be taken over.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct HolderProbe {
    /// When the probe began; or when it ended, if it has.
    at: Time,
    /// The probe has not finished.
    in_flight: bool,
    /// The previous probe did not finish either.
    is_retry: bool,
    /// The host that answers.
    pub(crate) responder: Option<ObservedHolder>,
}

/// A host that answers for an item which is wanted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ObservedHolder {
    /// None if no member has reported this MAC address yet.
    pub(crate) server: Option<ServerHash>,
    pub(crate) mac: [u8; 6],
    pub(crate) since: Time,
    /// It did not answer the last probe.
    missed: bool,
}

/// Returns the pause before the next probe, for a host that has been answering for the time
/// `answered`. The pause grows only if the wait has no limit.
fn next_probe_delay(answered: Duration, max_delay: Duration) -> Duration {
    if max_delay == INFINITE_TIMEOUT {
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
    /// Returns the next step of the takeover. A host that answers can delay it for `max_delay`.
    fn step(&self, max_delay: Duration, now: Time) -> HolderProbeStep {
        let Some(holder) = self.responder else { return self.step_without_responder(now) };
        if now.since(holder.since) >= max_delay {
            return HolderProbeStep::TakeAnyway(holder);
        }
        if self.is_awaited(now) {
            return HolderProbeStep::WaitUntil(self.at + PROBE_TIMEOUT);
        }
        // A probe that has timed out or got no answer is repeated without a pause.
        if self.in_flight || holder.missed {
            return HolderProbeStep::Probe;
        }

        let next = self.at + next_probe_delay(self.at.since(holder.since), max_delay);
        if now < next {
            HolderProbeStep::WaitUntil(next.min(holder.since + max_delay))
        } else {
            HolderProbeStep::Probe
        }
    }

    fn step_without_responder(&self, now: Time) -> HolderProbeStep {
        if self.is_awaited(now) {
            return HolderProbeStep::WaitUntil(self.at + PROBE_TIMEOUT);
        }
        if self.in_flight {
            // The probe has timed out, and gets one more attempt.
            return if self.is_retry { HolderProbeStep::Take } else { HolderProbeStep::Probe };
        }

        // No host has answered. If that result is no longer fresh, the probe is repeated.
        if now.since(self.at) < PROBE_INTERVAL { HolderProbeStep::Take } else { HolderProbeStep::Probe }
    }

    /// Returns whether the probe runs, and has not timed out.
    fn is_awaited(&self, now: Time) -> bool {
        self.in_flight && now.since(self.at) < PROBE_TIMEOUT
    }
}

impl Items {
    /// Returns for how long a host that answers can delay the takeover of an item; none if no probe
    /// is needed.
    pub(crate) fn takeover_delay_limit(&self, base: &LowerLayers, at: ItemRef) -> Option<Duration> {
        if self.may_be_host_owned(base, at) {
            return Some(INFINITE_TIMEOUT);
        }

        let system = &base.cx.config.systems[at.system];
        // A lease already guarantees that nobody else has the item.
        if system.kind != SystemKind::Shard || base.needs_lease(at) || system.trial {
            return None;
        }
        system.arp_witness
    }

    pub(crate) fn needs_holder_probe(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.takeover_delay_limit(base, at).is_some()
    }

    /// Returns what this node has to do before it takes an item that no live server reports
    /// holding; none if it may take the item as far as the network shows.
    pub(crate) fn probe_wait(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<HolderProbeStep> {
        let max_delay = self.takeover_delay_limit(base, at)?;
        if is_planned_move(base, at) {
            return None;
        }

        match self.holder_probe_step(at, max_delay, now) {
            HolderProbeStep::Take | HolderProbeStep::TakeAnyway(_) => None,
            step => Some(step),
        }
    }

    fn holder_probe_step(&self, at: ItemRef, max_delay: Duration, now: Time) -> HolderProbeStep {
        let probe = self.table.at(at).acquisition.holder_probe;
        probe.map_or(HolderProbeStep::Probe, |probe| probe.step(max_delay, now))
    }

    /// Starts a probe for another host that answers for an item, or waits for its result.
    pub(crate) fn run_holder_probe(&mut self, base: &mut LowerLayers, at: ItemRef, step: HolderProbeStep) {
        match step {
            HolderProbeStep::Take | HolderProbeStep::TakeAnyway(_) => {}
            HolderProbeStep::Probe => {
                let probe = &mut self.table.at_mut(at).acquisition.holder_probe;
                let holder = probe.and_then(|probe| probe.responder);
                let is_retry = probe.is_some_and(|probe| probe.in_flight);
                *probe = Some(HolderProbe { at: base.cx.now, in_flight: true, is_retry, responder: holder });
                base.cx.emit(Effect::Probe { item: at });
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + PROBE_TIMEOUT);
            }
            HolderProbeStep::WaitUntil(time) => base.cx.timers.set_earlier(NodeTimer::Item(at), time),
        }
    }

    /// Reports that an item is taken although another host still answers for it, if that is so.
    pub(crate) fn report_taken_anyway(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if let Some(max_delay) = self.takeover_delay_limit(base, at)
            && let HolderProbeStep::TakeAnyway(holder) = self.holder_probe_step(at, max_delay, base.cx.now)
        {
            reached!("takeover: forced although another host answers ARP");
            report_responder(base, at, holder, true);
        }
    }

    /// Probes whether another host answers for an item that is active here, and releases the item
    /// if so. It is called after another tool has removed its own copy of the address from this
    /// host, perhaps to set it up on another host.
    pub(crate) fn verify_sole_holder(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let step = self.holder_probe_step(at, INFINITE_TIMEOUT, base.cx.now);
        let item = self.table.at_mut(at);
        let answers = item.acquisition.holder_probe.and_then(|probe| probe.responder).is_some();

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

    /// Handles the result of a probe.
    pub(crate) fn on_probed(&mut self, base: &mut LowerLayers, at: ItemRef, answered: Option<Neighbour>) {
        if !base.cx.config.has_item(at) {
            return;
        }

        let probe = self.table.at(at).acquisition.holder_probe;
        let Some(mut probe) = probe.filter(|probe| probe.in_flight) else { return };
        probe.in_flight = false;
        probe.at = base.cx.now;

        probe.responder = match (answered, probe.responder) {
            (Some(Neighbour { server, mac }), before) => {
                let server = server.and_then(|server| base.cx.config.servers.hashes().get(server).copied());
                let since = before.map_or(base.cx.now, |before| before.since);
                let holder = ObservedHolder { server, mac, since, missed: false };
                if before.is_none() {
                    reached!("takeover: the previous holder still answers ARP");
                    report_responder(base, at, holder, false);
                }
                Some(holder)
            }
            // A single probe may be lost, so a host that has answered is forgotten only after the
            // second miss.
            (None, Some(before)) if !before.missed => Some(ObservedHolder { missed: true, ..before }),
            (None, _) => None,
        };

        self.table.at_mut(at).acquisition.holder_probe = Some(probe);
        self.table.schedule(at);
    }
}

/// Returns whether an item comes from a known holder. A probe would be useless then: the holder
/// rightly answers until it has released the item.
fn is_planned_move(base: &LowerLayers, at: ItemRef) -> bool {
    let LowerLayers { cx, members, .. } = base;
    // Without a quorum, nobody knows whether the last holder still has it.
    if !members.has_quorum {
        return false;
    }

    let is_published = |state| {
        cx.others().any(|other| members.view.is_up(other) && base.published_state(other, at) == Some(state))
    };
    // `Releasing` alone does not identify the holder: a server also runs `down` to undo a failed
    // `alive` hook, while a server that is not up in this view may have the item.
    let sees_all = cx
        .others()
        .filter(|other| cx.config.servers[*other].systems.contains(&at.system))
        .all(|other| members.view.is_up(other));

    is_published(ItemState::Active) || (sees_all && is_published(ItemState::Releasing))
}

/// Reports that a host still answers for an item that is wanted here.
fn report_responder(base: &mut LowerLayers, item: ItemRef, holder: ObservedHolder, taken: bool) {
    let by = holder.server.and_then(|server| base.cx.server_with(server));
    base.cx.event(Event::StillAnswered { item, by, mac: holder.mac, taken });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::from_millis(millis)
    }

    #[test]
    fn every_state_of_a_probe() {
        let max_delay = Duration::from_secs(60);
        let on_wire = |since, missed| ObservedHolder { server: None, mac: [2; 6], since: at(since), missed };
        let holder = |since, missed| Some(on_wire(since, missed));
        let now = 100_000;
        // When the probe began or ended, whether it runs, which host answers, and the next step.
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
            let probe = HolderProbe { at: at(began), in_flight: runs, is_retry: false, responder: holder };
            assert_eq!(probe.step(max_delay, at(now)), step, "{probe:?}");
        }
        let unanswered =
            HolderProbe { at: at(now - 1_000), in_flight: true, is_retry: true, responder: None };
        assert_eq!(unanswered.step(max_delay, at(now)), HolderProbeStep::Take, "this host cannot probe");
    }
}

//! Before a takeover, this node probes (ARP or NDP) whether the former holder still answers for the
//! address. If it does, clients may still reach it, and a takeover would create a duplicate
//! address. There are two reasons to probe:
//!
//! - The config asks for it (`arp_witness`): perhaps only the daemons have lost contact.
//! - Another tool (such as keepalived) had the address on a host when its daemon was last heard
//!   ([`HostNetwork::may_have_unreported_copy`]). The tool may outlive that daemon.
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
//! The step of an item asks `Items::probe_blocker` before it takes the item. The driver sends the
//! probe, and reports to `Items::on_probed`.

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::SystemKind;
use crate::interface::Effect;
use crate::io::{HookAction, Neighbour};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::table::local_item::{HolderProbe, ProbeResponder};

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

/// The decision whether to take the item, by the probes so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeDecision {
    Take,
    /// The host still answers, but it has had enough time.
    TakeAnyway(ProbeResponder),
    Probe,
    WaitUntil(Time),
}

impl Items {
    /// Returns for how long a host that answers can delay the takeover of an item; none if no probe
    /// is needed.
    pub(crate) fn takeover_delay_limit(&self, base: &LowerLayers, at: ItemRef) -> Option<Duration> {
        if self.host.may_have_unreported_copy(base, at) {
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
    pub(crate) fn probe_blocker(&self, base: &LowerLayers, at: ItemRef, now: Time) -> Option<ProbeDecision> {
        let max_delay = self.takeover_delay_limit(base, at)?;
        if is_planned_move(base, at) {
            return None;
        }

        match self.probe_decision(at, max_delay, now) {
            ProbeDecision::Take | ProbeDecision::TakeAnyway(_) => None,
            decision => Some(decision),
        }
    }

    fn probe_decision(&self, at: ItemRef, max_delay: Duration, now: Time) -> ProbeDecision {
        let probe = self.table.item(at).acquisition.holder_probe;
        probe.map_or(ProbeDecision::Probe, |probe| probe.decide(max_delay, now))
    }

    /// Starts a probe for another host that answers for an item, or waits for its result.
    pub(crate) fn run_holder_probe(&mut self, base: &mut LowerLayers, at: ItemRef, decision: ProbeDecision) {
        match decision {
            ProbeDecision::Take | ProbeDecision::TakeAnyway(_) => {}
            ProbeDecision::Probe => {
                let probe = &mut self.table.item_mut(at).acquisition.holder_probe;
                let responder = probe.and_then(|probe| probe.responder);
                let is_retry = probe.is_some_and(|probe| probe.in_flight);
                *probe = Some(HolderProbe { changed_at: base.cx.now, in_flight: true, is_retry, responder });
                base.cx.emit(Effect::Probe { item: at });
                base.cx.timers.set_earlier(NodeTimer::Item(at), base.cx.now + PROBE_TIMEOUT);
            }
            ProbeDecision::WaitUntil(time) => base.cx.timers.set_earlier(NodeTimer::Item(at), time),
        }
    }

    /// Reports that an item is taken although another host still answers for it, if that is so.
    pub(crate) fn report_taken_anyway(&mut self, base: &mut LowerLayers, at: ItemRef) {
        if let Some(max_delay) = self.takeover_delay_limit(base, at)
            && let ProbeDecision::TakeAnyway(responder) = self.probe_decision(at, max_delay, base.cx.now)
        {
            reached!("takeover: forced although another host answers ARP");
            report_responder(base, at, responder, Takeover::Forced);
        }
    }

    /// Probes whether another host answers for an item that is active here, and releases the item
    /// if so. It is called after another tool has removed its own copy of the address from this
    /// host, perhaps to set it up on another host.
    pub(crate) fn verify_sole_holder(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let decision = self.probe_decision(at, INFINITE_TIMEOUT, base.cx.now);
        let item = self.table.item_mut(at);
        let another_host_answers = item.acquisition.holder_probe.and_then(|probe| probe.responder).is_some();

        match decision {
            ProbeDecision::Take | ProbeDecision::TakeAnyway(_) => {
                item.acquisition.holder_probe = None;
                item.holding.had_external_copy = false;
                self.table.schedule(at);
            }
            _ if another_host_answers => {
                self.host.require_probe_for_external_copy(base, at);
                self.start_transition(base, at, HookAction::Down, Reason::Conflict);
            }
            decision => self.run_holder_probe(base, at, decision),
        }
    }

    /// Handles the result of a probe. The driver also reports unasked if another host uses an
    /// address of a group that is active here.
    pub(crate) fn on_probed(&mut self, base: &mut LowerLayers, at: ItemRef, answered: Option<Neighbour>) {
        if !base.cx.config.has_item(at) {
            return;
        }

        if answered.is_some() && self.table.local_state(at) == ItemState::Active {
            self.table.item_mut(at).holding.claimed_at = Some(base.cx.now);
            self.table.schedule(at);
        }

        let probe = self.table.item(at).acquisition.holder_probe;
        let Some(mut probe) = probe.filter(|probe| probe.in_flight) else { return };
        probe.in_flight = false;
        probe.changed_at = base.cx.now;

        // The answer of a silent holder comes from flip's own copy, and shows no other tool.
        let known_server = answered.and_then(|it| it.server).filter(|it| *it < base.cx.config.servers.len());
        if known_server.is_some_and(|server| was_last_active_on(base, server, at)) {
            self.host.clear_probe_requirement(base, at);
        }

        probe.responder = match (answered, probe.responder) {
            (Some(Neighbour { server, mac }), before) => {
                let server = server.and_then(|server| base.cx.config.servers.hashes().get(server).copied());
                let since = before.map_or(base.cx.now, |before| before.since);
                let responder = ProbeResponder { server, mac, since, missed_last_probe: false };
                if before.is_none() {
                    reached!("takeover: the previous holder still answers ARP");
                    report_responder(base, at, responder, Takeover::Delayed);
                }
                Some(responder)
            }
            // A single probe may be lost, so a host that has answered is forgotten only after the
            // second miss.
            (None, Some(before)) if !before.missed_last_probe => {
                Some(ProbeResponder { missed_last_probe: true, ..before })
            }
            (None, _) => None,
        };

        self.table.item_mut(at).acquisition.holder_probe = Some(probe);
        self.table.schedule(at);
    }
}

/// Returns whether the last facts of a server have an item as active.
fn was_last_active_on(base: &LowerLayers, server: usize, at: ItemRef) -> bool {
    let held = base.gossip.facts.of(server).held.get(&base.cx.item_id(at));
    held.is_some_and(|(state, _)| *state == ItemState::Active)
}

impl HolderProbe {
    /// Decides how the takeover goes on. A host that answers can delay it for `max_delay`.
    fn decide(&self, max_delay: Duration, now: Time) -> ProbeDecision {
        let Some(responder) = self.responder else { return self.decide_without_responder(now) };
        if now.since(responder.since) >= max_delay {
            return ProbeDecision::TakeAnyway(responder);
        }
        if self.is_running_within_timeout(now) {
            return ProbeDecision::WaitUntil(self.changed_at + PROBE_TIMEOUT);
        }
        // A probe that has timed out or got no answer is repeated without a pause.
        if self.in_flight || responder.missed_last_probe {
            return ProbeDecision::Probe;
        }

        let next = self.changed_at + next_probe_delay(self.changed_at.since(responder.since), max_delay);
        if now < next {
            ProbeDecision::WaitUntil(next.min(responder.since + max_delay))
        } else {
            ProbeDecision::Probe
        }
    }

    fn decide_without_responder(&self, now: Time) -> ProbeDecision {
        if self.is_running_within_timeout(now) {
            return ProbeDecision::WaitUntil(self.changed_at + PROBE_TIMEOUT);
        }
        if self.in_flight {
            // The probe has timed out, and gets one more attempt.
            return if self.is_retry { ProbeDecision::Take } else { ProbeDecision::Probe };
        }

        // No host has answered. If that result is no longer fresh, the probe is repeated.
        if now.since(self.changed_at) < PROBE_INTERVAL { ProbeDecision::Take } else { ProbeDecision::Probe }
    }

    /// Returns whether the probe runs, and has not timed out.
    fn is_running_within_timeout(&self, now: Time) -> bool {
        self.in_flight && now.since(self.changed_at) < PROBE_TIMEOUT
    }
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

/// Returns whether an item comes from a known holder. A probe would be useless then: the holder
/// rightly answers until it has released the item.
fn is_planned_move(base: &LowerLayers, at: ItemRef) -> bool {
    let LowerLayers { cx, members, .. } = base;
    // Without a quorum, nobody knows whether the last holder still has it.
    if base.moves_without_verdict(at) {
        return false;
    }

    let is_published = |state| {
        cx.others().any(|other| members.view.is_up(other) && base.published_state(other, at) == Some(state))
    };
    // `Releasing` alone does not identify the holder: a server also runs `down` to undo a failed
    // `alive` hook, while a server that is not up in this view may have the item.
    let are_all_up = cx
        .others()
        .filter(|other| cx.config.servers[*other].systems.contains(&at.system))
        .all(|other| members.view.is_up(other));

    is_published(ItemState::Active) || (are_all_up && is_published(ItemState::Releasing))
}

/// Reports that a host still answers for an item that is wanted here.
fn report_responder(base: &mut LowerLayers, item: ItemRef, responder: ProbeResponder, takeover: Takeover) {
    let by = responder.server.and_then(|server| base.cx.server_with(server));
    let taken = takeover == Takeover::Forced;
    base.cx.event(Event::StillAnswered { item, by, mac: responder.mac, taken });
}

/// The way in which a takeover goes on although a host answers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Takeover {
    Delayed,
    Forced,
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
        let on_wire = |since, missed_last_probe| ProbeResponder {
            server: None,
            mac: [2; 6],
            since: at(since),
            missed_last_probe,
        };
        let responder = |since, missed_last_probe| Some(on_wire(since, missed_last_probe));
        let now = 100_000;
        // When the probe began or ended, whether it runs, which host answers, and the next step.
        let table = [
            (now - 1, true, None, ProbeDecision::WaitUntil(at(now - 1) + PROBE_TIMEOUT)),
            (now - 1_000, true, None, ProbeDecision::Probe),
            (now, false, None, ProbeDecision::Take),
            (now - 499, false, None, ProbeDecision::Take),
            (now - 500, false, None, ProbeDecision::Probe),
            (now, false, responder(now, false), ProbeDecision::WaitUntil(at(now) + PROBE_INTERVAL)),
            (now, false, responder(now - 59_900, false), ProbeDecision::WaitUntil(at(now + 100))),
            (now - 500, false, responder(now - 500, false), ProbeDecision::Probe),
            (now, false, responder(now - 500, true), ProbeDecision::Probe),
            (
                now - 1,
                true,
                responder(now - 500, false),
                ProbeDecision::WaitUntil(at(now - 1) + PROBE_TIMEOUT),
            ),
            (now - 1_000, true, responder(now - 9_000, false), ProbeDecision::Probe),
            (
                now,
                false,
                responder(now - 60_000, false),
                ProbeDecision::TakeAnyway(on_wire(now - 60_000, false)),
            ),
            (
                now - 1,
                true,
                responder(now - 60_000, true),
                ProbeDecision::TakeAnyway(on_wire(now - 60_000, true)),
            ),
        ];
        for (began, runs, responder, decision) in table {
            let probe = HolderProbe { changed_at: at(began), in_flight: runs, is_retry: false, responder };
            assert_eq!(probe.decide(max_delay, at(now)), decision, "{probe:?}");
        }
        let unanswered =
            HolderProbe { changed_at: at(now - 1_000), in_flight: true, is_retry: true, responder: None };
        assert_eq!(unanswered.decide(max_delay, at(now)), ProbeDecision::Take, "this host cannot probe");
    }
}

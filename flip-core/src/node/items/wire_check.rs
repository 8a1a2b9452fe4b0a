//! Rule K6: before a takeover, this node checks on the network whether the former holder still
//! answers for the item. If it does, clients may still reach the holder, and a takeover would give
//! the item two of them. There are two reasons for a check:
//!
//! - The config asks for it (`arp_witness`): the daemons may only have lost each other.
//! - A host had the item outside of flip when its daemon was last heard
//!   ([`Items::may_be_left_to_a_host`]). What set it up there does not end with that daemon.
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
use crate::config::{Isolated, SystemKind};
use crate::io::{HookAction, Neighbour, Output};
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;

/// Time that the driver has for a check. It gets a second one, because this process may have been
/// stopped meanwhile. Then the item is taken: a check that does not end must not keep it down.
const PATIENCE: Duration = Duration::from_secs(1);

/// Pause between an answer and the next check.
const PAUSE: Duration = Duration::from_millis(500);

/// The longest such pause. A host may answer for days, and each question reaches all hosts.
const LONG_PAUSE: Duration = Duration::from_secs(3);

/// The patience with a host that has an item outside of flip.
const ENDLESS: Duration = Duration::MAX;

/// The check for a former holder of an item that is to be taken over.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct WireCheck {
    /// When the check began; or when it ended, if it has.
    at: Time,
    /// The check has not ended.
    runs: bool,
    /// The check before it did not end either.
    again: bool,
    /// The host that answers.
    holder: Option<OnWire>,
}

/// A host that answers for an item which is wanted here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct OnWire {
    /// None if no member has reported this hardware address yet.
    pub(crate) server: Option<ShortId>,
    pub(crate) mac: [u8; 6],
    pub(crate) since: Time,
    /// It did not answer the last check.
    missed: bool,
}

/// Returns the pause after an answer of a host that has answered for some time.
fn pause(answered: Duration, patience: Duration) -> Duration {
    if patience == ENDLESS { (answered / 8).clamp(PAUSE, LONG_PAUSE) } else { PAUSE }
}

/// The next step of a takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WireStep {
    Take,
    /// The host still answers, but it has had enough time.
    TakeAnyway(OnWire),
    Ask,
    WaitUntil(Time),
}

impl WireCheck {
    pub(crate) const fn holder(&self) -> Option<OnWire> {
        self.holder
    }

    /// Returns the next step of the takeover. A host that answers can delay it for `patience`.
    fn step(&self, patience: Duration, now: Time) -> WireStep {
        match self.holder {
            Some(holder) if now.since(holder.since) >= patience => WireStep::TakeAnyway(holder),
            _ if self.runs && now.since(self.at) < PATIENCE => WireStep::WaitUntil(self.at + PATIENCE),
            Some(holder) if !self.runs && !holder.missed => {
                let next = self.at + pause(self.at.since(holder.since), patience);
                if now < next {
                    WireStep::WaitUntil(next.min(holder.since + patience))
                } else {
                    WireStep::Ask
                }
            }
            Some(_) => WireStep::Ask,
            None if self.runs && !self.again => WireStep::Ask,
            None if self.runs || now.since(self.at) < PAUSE => WireStep::Take,
            None => WireStep::Ask,
        }
    }
}

impl Items {
    /// Returns for how long a host that answers can delay the takeover of an item; none if no check
    /// is needed.
    pub(crate) fn patience(&self, base: &Base, at: ItemRef) -> Option<Duration> {
        if self.may_be_left_to_a_host(base, at) {
            return Some(ENDLESS);
        }
        let system = &base.cx.config.systems[at.system];
        // A lease already says that nobody else has the item.
        system
            .arp_witness
            .filter(|_| system.kind == SystemKind::Shard && base.cx.isolated(at) != Isolated::Drop)
            .filter(|_| !system.trial)
    }

    pub(crate) fn asks_wire(&self, base: &Base, at: ItemRef) -> bool {
        self.patience(base, at).is_some()
    }

    /// Returns what this node has to do before it takes an item that no live server states to hold;
    /// none if it may take the item as far as the network shows.
    pub(crate) fn wire_wait(&self, base: &Base, at: ItemRef, now: Time) -> Option<WireStep> {
        let patience = self.patience(base, at)?;
        // In a planned move the present holder answers, as it should, even while it releases the
        // item. But a server also runs a `down` hook to undo an `alive` hook that has failed, while
        // one that is not seen may have the item. And without a quorum in sight, nobody knows
        // whether the last holder still has it.
        let id = base.cx.item_id(at);
        let says = |state| {
            base.cx.others().any(|other| {
                base.members.view.is_up(other) && base.gossip.states(&base.members, other, id, state)
            })
        };
        let shares = |other: &usize| base.cx.config.servers[*other].systems.contains(&at.system);
        let all_seen = base.cx.others().filter(shares).all(|other| base.members.view.is_up(other));
        if base.members.has_quorum && (says(ItemState::Active) || all_seen && says(ItemState::Releasing)) {
            return None;
        }
        match self.wire_step(at, patience, now) {
            WireStep::Take | WireStep::TakeAnyway(_) => None,
            step => Some(step),
        }
    }

    fn wire_step(&self, at: ItemRef, patience: Duration, now: Time) -> WireStep {
        let check = self.table.at(at).taking.wire_check;
        check.map_or(WireStep::Ask, |check| check.step(patience, now))
    }

    /// Starts a check whether another host answers for an item, or waits for its end.
    pub(crate) fn ask_wire(&mut self, base: &mut Base, at: ItemRef, step: WireStep) {
        match step {
            WireStep::Take | WireStep::TakeAnyway(_) => {}
            WireStep::Ask => {
                let check = &mut self.table.at_mut(at).taking.wire_check;
                let holder = check.and_then(|check| check.holder);
                let again = check.is_some_and(|check| check.runs);
                *check = Some(WireCheck { at: base.cx.now, runs: true, again, holder });
                base.cx.outputs.push_back(Output::Look { item: at });
                base.cx.timers.set_earlier(Timer::Item(at), base.cx.now + PATIENCE);
            }
            WireStep::WaitUntil(time) => base.cx.timers.set_earlier(Timer::Item(at), time),
        }
    }

    /// Reports that an item is taken although another host still answers for it, if that is so.
    pub(crate) fn report_taken_anyway(&mut self, base: &mut Base, at: ItemRef) {
        let patience = self.patience(base, at);
        if let Some(WireStep::TakeAnyway(holder)) =
            patience.map(|patience| self.wire_step(at, patience, base.cx.now))
        {
            reached!("wire: taken though somebody still answers");
            self.report_answer(base, at, holder, true);
        }
    }

    /// Finds out whether this host alone has an item: its owner took it away from here, perhaps to
    /// set it up on another host, and only flip's own copy is left.
    pub(crate) fn find_out(&mut self, base: &mut Base, at: ItemRef) {
        let step = self.wire_step(at, ENDLESS, base.cx.now);
        let item = self.table.at_mut(at);
        let answers = item.taking.wire_check.and_then(|check| check.holder()).is_some();
        match step {
            WireStep::Take | WireStep::TakeAnyway(_) => {
                item.taking.wire_check = None;
                item.here.beside = false;
                self.table.look_at(at);
            }
            _ if answers => {
                self.doubt_host_item(base, at);
                self.start(base, at, HookAction::Down, Reason::Conflict);
            }
            step => self.ask_wire(base, at, step),
        }
    }

    /// Takes in the result of a check.
    pub(crate) fn on_looked(&mut self, base: &mut Base, at: ItemRef, answered: Option<Neighbour>) {
        let known = base.cx.config.has_item(at);
        let Some(mut look) =
            known.then(|| self.table.at(at).taking.wire_check).flatten().filter(|look| look.runs)
        else {
            return;
        };
        (look.runs, look.at) = (false, base.cx.now);
        look.holder = match (answered, look.holder) {
            (Some(Neighbour { server, mac }), before) => {
                let server = server.and_then(|server| Some(base.cx.config.servers.get(server)?.short));
                let since = before.map_or(base.cx.now, |before| before.since);
                let holder = OnWire { server, mac, since, missed: false };
                if before.is_none() {
                    reached!("wire: the former holder answers");
                    self.report_answer(base, at, holder, false);
                }
                Some(holder)
            }
            (None, Some(before)) if !before.missed => Some(OnWire { missed: true, ..before }),
            (None, _) => None,
        };
        self.table.at_mut(at).taking.wire_check = Some(look);
        self.table.look_at(at);
    }

    /// Reports that a host still answers for an item that is wanted here.
    pub(crate) fn report_answer(&mut self, base: &mut Base, item: ItemRef, holder: OnWire, taken: bool) {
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
        let on_wire = |since, missed| OnWire { server: None, mac: [2; 6], since: at(since), missed };
        let holder = |since, missed| Some(on_wire(since, missed));
        let now = 100_000;
        // When the check began or ended, whether it runs, which host answers, and the next step.
        let table = [
            (now - 1, true, None, WireStep::WaitUntil(at(now - 1) + PATIENCE)),
            (now - 1_000, true, None, WireStep::Ask),
            (now, false, None, WireStep::Take),
            (now - 499, false, None, WireStep::Take),
            (now - 500, false, None, WireStep::Ask),
            (now, false, holder(now, false), WireStep::WaitUntil(at(now) + PAUSE)),
            (now, false, holder(now - 59_900, false), WireStep::WaitUntil(at(now + 100))),
            (now - 500, false, holder(now - 500, false), WireStep::Ask),
            (now, false, holder(now - 500, true), WireStep::Ask),
            (now - 1, true, holder(now - 500, false), WireStep::WaitUntil(at(now - 1) + PATIENCE)),
            (now - 1_000, true, holder(now - 9_000, false), WireStep::Ask),
            (now, false, holder(now - 60_000, false), WireStep::TakeAnyway(on_wire(now - 60_000, false))),
            (now - 1, true, holder(now - 60_000, true), WireStep::TakeAnyway(on_wire(now - 60_000, true))),
        ];
        for (began, runs, holder, step) in table {
            let look = WireCheck { at: at(began), runs, again: false, holder };
            assert_eq!(look.step(patience, at(now)), step, "{look:?}");
        }
        let unanswered = WireCheck { at: at(now - 1_000), runs: true, again: true, holder: None };
        assert_eq!(unanswered.step(patience, at(now)), WireStep::Take, "nobody can look here");
    }
}

//! Members that go away in a cluster with `forget_after`, and what is checked beside the usual.
//!
//! - **V13:** A daemon that is told to stop ends within its bound. Those that stay, or all that are
//!   started again, have a quorum without an operator. Three vote, if three members may.
//! - **V14:** A member is forgotten only if it was off or unreachable for `forget_after`, and never
//!   with an unclean item. At rest, the config names exactly the machines that run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::judge::Request;
use super::operator::choose;
use super::world::ChurnWorld;
use crate::base::event::Event;
use crate::base::time::Time;
use crate::catalog::Edit;
use crate::interface::Input;
use crate::io::Command;
use crate::lifecycle::WaitReason;
use crate::node::Node;
use crate::sim::fleet::Machine;
use crate::sim::fleet::files::name_of;

/// How long the others may take to see that a member is back.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(8);

/// A way in which members go away.
#[derive(Clone, Copy, Debug)]
pub enum Departure {
    /// The members with a bit in the mask, but not all, stop for good within so many milliseconds.
    ScaleIn { mask: u32, spread_ms: u64 },
    /// All stop, and start again with their disks.
    StopAll { spread_ms: u64 },
    /// A machine loses power for good, and a new one joins.
    Die { at: usize },
    /// A machine is off or cut off for this share of `forget_after`.
    Absence { at: usize, away_percent: u64, is_cut_off: bool },
    /// A machine with an unclean item is off until an operator has confirmed the release.
    Unclean { at: usize },
    /// Each member restarts as soon as the one before has a quorum again.
    Restart,
    /// For each member, a new one joins and the old one stops for good.
    Replace,
}

/// The ground truth for rule V14.
#[derive(Default)]
pub(super) struct Absences {
    /// By machine, the beginning and the end of the last time in which it may have been
    /// unreachable.
    last: BTreeMap<usize, (Time, Time)>,
    pub(super) forgotten: BTreeSet<String>,
}

impl ChurnWorld {
    /// Returns the keys of the first config file that have times.
    pub fn timings(&self) -> Map<String, Value> {
        let mut keys = Map::from_iter([("lease".to_owned(), self.lease_ms.into())]);
        keys.extend(self.forget_after_ms.map(|ms| ("forget_after".to_owned(), ms.into())));
        keys
    }

    pub(super) fn depart(&mut self, departure: Departure) {
        // The step before it has been left out if the cluster is not at rest.
        let (Some(forget_after_ms), None) = (self.forget_after_ms, self.unrest()) else { return };
        let members = self.members();
        // Fewer than three voters do not survive a failure.
        let victim = |at| choose(&members, at).filter(|_| members.len() >= 3);
        match departure {
            Departure::ScaleIn { mask, spread_ms } => {
                let leavers = members.iter().copied().filter(|at| mask >> (at % 32) & 1 == 1);
                let mut leavers = Vec::from_iter(leavers.take(members.len() - 1));
                // No vote is handed to a member from which an operator has taken it.
                let is_heir = |at: &usize| !leavers.contains(at) && !self.judge.has_lost_vote(&name_of(*at));
                if !members.iter().any(is_heir)
                    && let Some(voter) = leavers.iter().rposition(|at| self.is_voter(*at))
                {
                    leavers.remove(voter);
                }
                self.stop(&leavers, spread_ms);
            }
            Departure::StopAll { spread_ms } => {
                self.stop(&members, spread_ms);
                members.iter().for_each(|at| self.fleet.machines[*at].is_gone = false);
            }
            Departure::Die { at } => {
                let Some(at) = victim(at).filter(|at| self.has_majority_without(*at)) else { return };
                self.fleet.power_off(at);
                self.fleet.machines[at].is_gone = true;
                self.join(self.fleet.running()[0]);
            }
            Departure::Absence { at, away_percent, is_cut_off } => {
                let Some(at) = victim(at) else { return };
                if is_cut_off {
                    self.fleet.partition(|machine| machine == at, false);
                } else {
                    self.fleet.power_off(at);
                }
                self.run_for(forget_after_ms * away_percent / 100);
            }
            Departure::Unclean { at } => victim(at).into_iter().for_each(|at| self.die_unclean(at)),
            Departure::Restart | Departure::Replace => self.update(&members, departure),
        }
        self.end();
    }

    /// Returns whether the other voters are a majority (Q). An operator may have left only two with
    /// a vote.
    fn has_majority_without(&self, at: usize) -> bool {
        !self.is_voter(at) || self.fleet.machines[at].voter_set().is_some_and(|set| set.voters.len() >= 3)
    }

    fn is_voter(&self, at: usize) -> bool {
        self.fleet.machines[at].voter_set().is_some_and(|set| set.involves(&name_of(at)))
    }

    /// Tells daemons to stop, one after the other, and waits until they have.
    fn stop(&mut self, machines: &[usize], spread_ms: u64) {
        if machines.is_empty() {
            return;
        }

        let mut bound = Duration::ZERO;
        for at in machines {
            bound = self.fleet.machines[*at].node.as_ref().map_or(bound, Node::vote_handover_timeout);
            self.fleet.note(Some(*at), || "is told to stop".into());
            self.fleet.machines[*at].is_gone = true;
            self.fleet.feed(*at, Input::Leave);
            if spread_ms > 0 {
                self.run_for(spread_ms / machines.len() as u64);
            }
        }
        let have_ended = |world: &Self| machines.iter().all(|at| world.fleet.machines[*at].node.is_none());
        // Without faults, no daemon may need all of its time.
        let bound_ms = u64::try_from(bound.as_millis()).expect("a short time") - 1000;
        if !self.run_until(bound_ms, have_ended) && !self.fleet.has_failed() {
            self.fleet.fail("V13", "a daemon does not stop in time".into());
        }
    }

    fn update(&mut self, members: &[usize], departure: Departure) {
        let is_restart = matches!(departure, Departure::Restart);
        // The only server cannot hand anything over.
        self.judge.watch_gaps = members.len() > 1 || !is_restart;
        let has_quorum =
            |world: &Self, at: usize| world.fleet.machines[at].node.as_ref().is_some_and(Node::has_quorum);
        for old in members.iter().copied() {
            if is_restart {
                self.stop(&[old], 0);
                self.fleet.machines[old].is_gone = false;
                self.fleet.start_after(old, Duration::ZERO);
                self.run_until(10_000, |world| has_quorum(world, old));
            } else {
                let new = self.join(old);
                self.run_until(10_000, |world| has_quorum(world, new));
                self.stop(&[old], 0);
            }
        }
    }

    fn die_unclean(&mut self, at: usize) {
        let Some(node) = &mut self.fleet.machines[at].node else { return };
        let (base, item) = (&mut node.parts.base, crate::base::id::ItemRef { system: 0, item: 0 });
        let (me, id) = (base.cx.config.me, base.cx.item_id(item));
        let item = base.cx.config.systems[0].items[0].name.clone();
        base.gossip.set_flag(&mut base.cx, &base.members, me, Some(id), true);
        self.fleet.feed(at, Input::Timeout);
        self.fleet.power_off(at);
        self.run_for(self.forget_after_ms.unwrap_or_default() + 4 * self.lease_ms + 5000);
        let other = self.fleet.running()[0];
        if !self.fleet.machines[other].members().contains(&name_of(at)) {
            self.fleet.fail("V14", format!("{} is forgotten with an unclean item", name_of(at)));
        }
        self.command(other, Command::ConfirmReleased { item }, Request::Hinted);
    }

    /// Adds founders that were forgotten and say so, as an operator does.
    pub(super) fn add_forgotten_founders(&mut self) {
        for at in 0..self.founders {
            let machine = &self.fleet.machines[at];
            let Machine { name, addr, node, .. } = machine;
            let says_so = matches!(machine.wait_reason(), Some(WaitReason::Removed { .. }))
                || node.as_ref().is_some_and(|node| node.parts.is_removed());
            let is_waiting = says_so && self.judge.is_only_forgotten(name);
            let lacks_it =
                |other: &usize| is_waiting && !self.fleet.machines[*other].members().contains(name);
            if let Some(other) = self.members().into_iter().find(lacks_it) {
                let entry = json!({ "ip": addr.ip(), "systems": ["job"] });
                let value = entry.as_object().cloned().unwrap_or_default();
                self.edit(
                    other,
                    Edit::SetServer { id: name.clone(), value, new: true },
                    false,
                    Request::Hinted,
                );
            }
        }
    }

    /// Returns what is wrong if a machine that runs is no member, or too few members vote.
    pub(super) fn missing_member(&self) -> Option<String> {
        self.forget_after_ms?;
        let members = self.members();
        let is_outside = |at: &usize| !members.contains(at) && !self.judge.has_removal_request(&name_of(*at));
        if let Some(at) = self.fleet.running().into_iter().find(is_outside) {
            return Some(format!("{} runs, but is no member", name_of(at)));
        }
        let voters = self.fleet.machines[*members.first()?].voter_set()?.voters.len();
        let may_vote = members.iter().filter(|at| !self.judge.has_lost_vote(&name_of(**at))).count();
        (voters < may_vote.min(3)).then(|| format!("only {voters} of {may_vote} members vote"))
    }

    /// Records which machines may be unreachable now.
    pub(super) fn track_absences(&mut self) {
        if self.forget_after_ms.is_none() {
            return;
        }
        let has_faults = !self.fleet.network.cuts.is_empty() || self.fleet.network.loss_percent > 0;
        for (at, machine) in self.fleet.machines.iter().enumerate() {
            if has_faults || machine.node.as_ref().is_none_or(|node| node.parts.is_removed()) {
                let (from, until) =
                    self.judge.absences.last.entry(at).or_insert((self.fleet.now, self.fleet.now));
                if self.fleet.now.since(*until) > DISCOVERY_TIMEOUT {
                    *from = self.fleet.now;
                }
                *until = self.fleet.now;
            }
        }
    }

    /// Checks the members that an event reports as forgotten.
    pub(super) fn check_forgetting(&mut self, event: &Event) {
        let Event::Asked { what, result, .. } = event else { return };
        let (Ok(done), "forget", Some(forget_after_ms)) = (result, what.as_str(), self.forget_after_ms)
        else {
            return;
        };
        for machine in 0..self.fleet.machines.len() {
            let name = name_of(machine);
            if !done.split([' ', ',', ':']).any(|word| word == name) {
                continue;
            }
            // Clocks differ by a percent.
            let least = Duration::from_millis(forget_after_ms * 98 / 100);
            let was_away = |(from, until): &(Time, Time)| {
                self.fleet.now.since(*from) >= least && self.fleet.now.since(*until) <= DISCOVERY_TIMEOUT
            };
            if !self.judge.absences.last.get(&machine).is_some_and(was_away) {
                self.fleet.fail("V14", format!("{name} is forgotten early"));
            }
            self.judge.absences.forgotten.insert(name);
        }
    }
}

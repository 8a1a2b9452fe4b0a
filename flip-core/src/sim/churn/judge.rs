//! Checks the promises beyond those of the referee: after each event, and at rest.
//!
//! - **V9:** There is one founding, unless an operator has used `--force` or changed the release.
//! - **V7:** While servers are replaced without faults, no lease is lost and no gap is long.
//! - **P6, V12:** At rest, all members have one settled set of present disks, which is what the
//!   operators asked for, and each item has a holder.
//! - **V13, V14:** See [`super::departures`].
//! - **P14:** At rest, each holder has a token, and can be followed by a higher one.
//! - **P9:** At rest, no acknowledged edit is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::departures::Absences;
use super::world::ChurnWorld;
use crate::base::event::Reason;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::base::voter_set::{Voter, VoterSet, names};
use crate::interface::{CommandFailure, FailureKind};
use crate::io::HookAction;
use crate::sim::fleet::files::name_of;
use crate::sim::fleet::{Machine, ObservedHook, describe};

/// The longest time for which an item may be without a holder while servers are replaced.
const MAX_REPLACEMENT_GAP: Duration = Duration::from_millis(500);

/// What an operator has asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Remove(String),
    Vote(String, bool),
    AddItem(String),
    Reload,
    /// The command that a hint has named.
    Hinted,
}

pub struct RequestRecord {
    request: Request,
    pub(super) is_answered: bool,
    /// None if it was not answered, or was in effect without being acknowledged.
    pub(super) succeeded: Option<bool>,
}

#[derive(Default)]
pub struct ChurnJudge {
    pub requests: Vec<RequestRecord>,
    foundings: BTreeSet<u64>,
    /// By item, since when it has had no holder.
    released_at: BTreeMap<String, Time>,
    pub(super) absences: Absences,
    /// Servers whose request to join, from an earlier run, has arrived after their removal.
    pub(super) late_joiners: BTreeSet<String>,
    pub watch_gaps: bool,
    pub is_forced: bool,
    /// True if the operator's word was wrong, so that two machines may hold an item for a while.
    pub may_overlap: bool,
}

impl ChurnJudge {
    pub(super) fn add_request(&mut self, request: Request) -> usize {
        self.requests.push(RequestRecord { request, is_answered: false, succeeded: None });
        self.requests.len() - 1
    }

    /// Returns whether one of the first machines may have been removed.
    pub(super) fn has_removal_below(&self, machines: usize) -> bool {
        (0..machines).any(|at| self.may_be_removed(&name_of(at)))
    }

    /// Returns whether an operator may have removed a server, or `forget_after` has.
    fn may_be_removed(&self, name: &str) -> bool {
        self.absences.forgotten.contains(name) || self.has_removal_request(name)
    }

    /// Returns whether `forget_after` has removed a server, and no operator has.
    pub(super) fn is_only_forgotten(&self, name: &str) -> bool {
        self.absences.forgotten.contains(name) && !self.has_removal_request(name)
    }

    pub(super) fn note_late_join_request(&mut self, name: String) {
        if self.has_removal_request(&name) {
            self.late_joiners.insert(name);
        }
    }

    pub(super) fn has_lost_vote(&self, name: &str) -> bool {
        self.requests.iter().any(|record| matches!(&record.request, Request::Vote(id, false) if id == name))
    }

    /// Returns whether the latest removal of a server that was not refused got no acknowledgement. An
    /// earlier one does not count, because the server may have joined again since.
    pub(super) fn has_unacknowledged_removal(&self, name: &str) -> bool {
        let removal = Request::Remove(name.to_owned());
        let latest = self.requests.iter().rfind(|it| it.request == removal && it.succeeded != Some(false));
        latest.is_some_and(|it| it.succeeded.is_none())
    }

    pub(super) fn has_removal_request(&self, name: &str) -> bool {
        self.requests.iter().any(|record| matches!(&record.request, Request::Remove(id) if id == name))
    }
}

/// Returns the records of a machine's catalog as text.
fn records(machine: &Machine) -> BTreeSet<String> {
    let records = machine.node.iter().filter_map(|node| node.catalog()).flat_map(|catalog| catalog.records());
    records.map(|(key, record)| format!("{key}: {record:?}")).collect()
}

impl ChurnWorld {
    pub(super) fn on_answer(&mut self, asker: u64, result: &Result<String, CommandFailure>) {
        let is_late = result.as_ref().is_err_and(|failure| failure.kind == FailureKind::Late);
        let record = &mut self.judge.requests[usize::try_from(asker).expect("few requests")];
        let was_answered = std::mem::replace(&mut record.is_answered, true);
        record.succeeded = (!is_late).then_some(result.is_ok());
        if was_answered {
            self.fleet.fail("P9", format!("request {asker} is answered twice"));
        }
    }

    pub(super) fn check_hook(&mut self, at: usize, hook: &ObservedHook) {
        if self.judge.watch_gaps && hook.reason == Reason::LeaseLost {
            self.fleet.fail("V7", format!("{} loses a lease without a fault", name_of(at)));
        }

        if hook.action == HookAction::Alive
            && let Some(released_at) = self.judge.released_at.remove(&hook.item)
        {
            let gap = self.fleet.now.since(released_at);
            self.longest_gap = self.longest_gap.max(gap);
            if gap > MAX_REPLACEMENT_GAP {
                self.fleet.fail("V7", format!("{} had no holder for {} ms", hook.item, gap.as_millis()));
            }
        }
    }

    pub(super) fn on_released(&mut self, item: String) {
        if self.judge.watch_gaps {
            self.judge.released_at.insert(item, self.fleet.now);
        }
    }

    /// Checks the founding of a set that a machine has begun to use.
    pub(super) fn check_founding(&mut self, at: usize, set: &VoterSet) {
        self.judge.foundings.insert(set.founding.id);
        if self.judge.foundings.len() == 1 || self.judge.is_forced {
            return;
        }

        // Outside A7: an operator has removed the last server that had stored a set.
        let has_other_set = |machine: &Machine| {
            let stored = machine.disk.voter_state().and_then(|state| Some(state.source.set()?.founding.id));
            let is_member = !machine.is_gone && !self.judge.may_be_removed(&machine.name);
            is_member && stored.is_some_and(|founding| founding != set.founding.id)
        };
        let has_removal =
            self.fleet.machines.iter().any(|machine| self.judge.has_removal_request(&machine.name));
        if has_removal && !self.fleet.machines.iter().any(has_other_set) {
            self.fleet.excuses.insert("A7 (a second founding after the last server with a set was removed)");
            self.judge.is_forced = true;
        } else {
            self.fleet.fail("V9", format!("{} has a second founding", name_of(at)));
        }
    }

    pub(super) fn check_tokens_at_rest(&mut self) {
        for at in self.members() {
            let machine = &self.fleet.machines[at];
            let Some(number) = machine.voter_set().map(|set| set.number) else { continue };
            for (item, token) in machine.tokens() {
                self.fleet.record_token(at, &item, token);
                if self.fleet.machines[at].held.contains(&item) && token.is_none() {
                    self.fleet.fail("P14", format!("{} holds {item} without a token", name_of(at)));
                } else if self.fleet.referee.highest_token(&item).is_some_and(|token| token >> 30 > number) {
                    self.fleet.fail("P14", format!("{item} has had a token above those of set {number}"));
                }
            }
        }
    }

    /// Returns whether a machine can lose its disk without breaking assumption A7: that no majority
    /// of the founders, or of a set that some server still knows, is without its disks.
    pub(super) fn may_lose_disk(&self, at: usize) -> bool {
        let present = || self.fleet.machines.iter().filter(|machine| !machine.is_gone);
        let keeps_disk = |voter: &Voter| {
            let is_it = |machine: &Machine| machine.name == voter.name && machine.disk_id() == voter.disk;
            let is_stored = |machine: &Machine| machine.disk.voter_state().is_some();
            voter.name != name_of(at)
                && !self.judge.may_be_removed(&voter.name)
                && self.fleet.machines.iter().any(|machine| is_it(machine) && is_stored(machine))
        };
        let holds = |voters: &Vec<Voter>| {
            voters.iter().filter(|voter| !keeps_disk(voter)).count() < majority(voters.len())
        };
        let mut sets: Vec<VoterSet> = present().filter_map(|machine| machine.voter_set().cloned()).collect();
        for state in present().filter_map(|machine| machine.disk.voter_state()) {
            sets.extend(state.source.set().cloned());
            sets.extend(state.acceptor.accepted.map(|proposal| proposal.set));
        }
        let has_set =
            |machine: &&Machine| machine.disk.voter_state().is_some_and(|state| state.source.set().is_some());
        let founders =
            self.fleet.machines[..self.founders].iter().filter(|machine| machine.name != name_of(at));
        let founders_with_set = founders.filter(|machine| !machine.is_gone).filter(has_set).count();
        let is_founder_safe =
            at >= self.founders || self.founders - founders_with_set < majority(self.founders);
        // A removed server without a disk would join again.
        let stays = !self.judge.may_be_removed(&name_of(at));
        stays && is_founder_safe && sets.iter().all(|set| holds(&set.voters) && set.former.iter().all(holds))
    }

    /// Returns whether the cluster has ended, outside A7: an operator has removed the last server
    /// that had its disk.
    pub(super) fn has_no_disk_left(&self) -> bool {
        let is_removed = |machine: &Machine| self.judge.has_removal_request(&machine.name);
        self.fleet.machines.iter().any(|machine| machine.is_gone && is_removed(machine))
            && self.fleet.machines.iter().all(|machine| machine.is_gone || machine.is_starting())
    }

    /// Returns the running machines that all running machines name, apart from removed ones.
    pub(super) fn members(&self) -> Vec<usize> {
        let is_inside = |machine: &&Machine| {
            machine.node.as_ref().is_some_and(|node| !node.parts.is_removed() && !node.config().my().retired)
        };
        let inside: Vec<_> = self.fleet.machines.iter().filter(is_inside).collect();
        let is_member = |at: &usize| {
            let name = name_of(*at);
            inside.iter().any(|machine| machine.name == name)
                && (!self.judge.may_be_removed(&name)
                    || inside.iter().all(|other| other.members().contains(&name)))
        };
        self.fleet.running().into_iter().filter(is_member).collect()
    }

    /// Returns why the cluster is not at rest; none if it is.
    pub(super) fn unrest(&self) -> Option<String> {
        if let Some(joining) = self.fleet.machines.iter().find(|machine| machine.is_starting()) {
            return Some(format!("{} cannot join: {:?}", joining.name, joining.wait_reason()));
        }
        if let Some(what) = self.missing_member() {
            return Some(what);
        }
        let members: Vec<_> = self.members().into_iter().map(|at| &self.fleet.machines[at]).collect();
        let Some((first, Some(node))) = members.first().map(|first| (first, first.node.as_ref())) else {
            return Some("no member runs".into());
        };
        let named: BTreeSet<_> = members.iter().map(|member| member.name.clone()).collect();
        let state = |machine: &Machine| {
            let node = machine.node.as_ref()?;
            let set = machine.voter_set().map(|set| (set.number, set.founding.id, set.is_settled()));
            Some((node.catalog()?.digest(), node.parts.config_digest(), set))
        };
        for member in &members {
            if member.members() != named {
                return Some(format!("{} names {:?}, but {named:?} run", member.name, member.members()));
            }
            if state(member) != state(first) {
                let (own, other) = (records(member), records(first));
                let differences: Vec<_> =
                    own.symmetric_difference(&other).map(|it| (own.contains(it), it)).collect();
                let states = (state(member), state(first));
                return Some(format!(
                    "{} differs from {}: {differences:?} in {states:?}",
                    member.name, first.name
                ));
            }
        }
        for item in &node.config().systems[0].items {
            let holders: Vec<_> =
                self.fleet.machines.iter().filter(|machine| machine.held.contains(&item.name)).collect();
            if !matches!(holders[..], [holder] if named.contains(&holder.name)) {
                return Some(format!(
                    "{} has {} holders, or one that is no member",
                    item.name,
                    holders.len()
                ));
            }
        }
        let Some(set) = first.voter_set().filter(|set| set.is_settled()) else {
            return Some("there is no settled set".into());
        };
        let is_present =
            |voter: &Voter| members.iter().any(|it| it.name == voter.name && it.disk_id() == voter.disk);
        let wanted = &node.parts.replica.adoption.wanted;
        let listed = wanted.voters.iter().map(|voter| wanted.servers[*voter].id.as_str()).collect();
        if !set.voters.iter().all(is_present) {
            return Some(format!(
                "the set {} has a voter that is gone, or a lost disk",
                describe(&set.voters)
            ));
        }
        if let Some(goal) = node.parts.replica.voter_goal(set.founding.id) {
            if set.voters.iter().any(|voter| !goal.allows(&voter.name)) {
                return Some(format!("the set {} has a voter that should not vote", describe(&set.voters)));
            }
            if let Some(name) = goal.voters.iter().find(|name| !set.involves(name)) {
                return Some(format!("the set {} lacks {name}, which should vote", describe(&set.voters)));
            }
        }
        (names(&set.voters) != listed)
            .then(|| format!("the catalog lists {listed:?}, but the set is {}", describe(&set.voters)))
    }

    /// Adds to the timeline what `flip why` says on each member about the items without a holder.
    pub(super) fn note_unheld_items(&mut self) {
        for at in self.members() {
            let Machine { node: Some(node), clock, .. } = &self.fleet.machines[at] else { continue };
            let items = node.config().systems[0].items.iter();
            let unheld =
                items.filter(|item| self.fleet.machines.iter().all(|it| !it.held.contains(&item.name)));
            let answers: Vec<_> =
                unheld.map(|item| node.explain(&item.name, clock.local(self.fleet.now))).collect();
            answers.iter().flatten().for_each(|why| self.fleet.note(Some(at), || format!("{why:?}")));
        }
    }

    /// Checks at rest that every acknowledged edit holds, unless another one may have replaced it.
    pub(super) fn check_edits(&mut self) {
        let Some(node) = self.members().first().and_then(|at| self.fleet.machines[*at].node.as_ref()) else {
            return;
        };
        let config = node.config();
        let has_reloaded = self.judge.requests.iter().any(|record| record.request == Request::Reload);
        // Somebody has to vote, whatever concurrent edits ask for.
        let has_lost_all_votes = config.voters.iter().all(|voter| {
            let request = Request::Vote(config.servers[*voter].id.clone(), false);
            self.judge.requests.iter().any(|record| record.request == request)
        });
        let is_lost = |record: &&RequestRecord| match &record.request {
            _ if record.succeeded != Some(true) => false,
            Request::AddItem(name) => config.systems[0].items.iter().all(|item| item.name != *name),
            Request::Remove(id) => {
                // A later file names the founders again, and a server that is still joining asks
                // again.
                let may_return =
                    has_reloaded || (self.founders..self.fleet.machines.len()).any(|at| name_of(at) == *id);
                !may_return
                    && config.servers.with_id(id).is_some_and(|server| !config.servers[server].retired)
            }
            Request::Vote(id, votes) => {
                let is_rival = |other: &RequestRecord| other.request == Request::Vote(id.clone(), !votes);
                let is_contested = self.judge.requests.iter().any(is_rival)
                    || self.judge.may_be_removed(id)
                    || !votes && has_lost_all_votes;
                !is_contested
                    && config
                        .servers
                        .with_id(id)
                        .is_some_and(|server| config.voters.contains(&server) != *votes)
            }
            Request::Reload | Request::Hinted => false,
        };
        // A new founding ends what operators have said about votes, and `--force` may lose edits.
        let is_judged = !self.judge.is_forced;
        match self.judge.requests.iter().find(is_lost) {
            Some(lost) if is_judged => {
                self.fleet.fail("P9", format!("{:?} was acknowledged, and does not hold", lost.request));
            }
            Some(_) => {
                self.fleet.excuses.insert("A6 (an edit was lost by --force or a change of release)");
            }
            None => {}
        }
    }
}

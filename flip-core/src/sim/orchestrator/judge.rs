//! Checks what users were promised. `tests/sim/README.md` has the table of these promises.
//!
//! An assumption excuses a second holder or a lower token only while a cut lasts between two
//! clusters, and only if it covers the cause of the later one (`excuses`). It excuses nothing that
//! remains after the heal, unless one of the two has ended before they could meet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Orchestrator;
use super::draw::Workload;
use crate::base::limits::MAX_HOLD_DOWN_PERIOD;
use crate::base::limits::{AUTO_VOTER_TARGET, MAX_AUTO_VOTERS};
use crate::base::time::Time;
use crate::interface::StopReason;
use crate::io::HookAction;
use crate::node::Node;
use crate::sim::fleet::files::LEADER;
use crate::sim::fleet::{Exit, Machine, ObservedHook, Program, Role, describe};

/// How long after a heal two clusters may take to become one.
const MERGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How many seconds a cluster may take to come to rest. That is more than twice any timeout of
/// flip.
const REST_TIMEOUT_S: u32 = 120;
/// For how many seconds in a row it must be at rest.
const REST_PERIOD_S: u32 = 3;
/// The second of a rest by which every hold-down has ended.
const MAX_HOLD_DOWN_END_S: u32 = REST_TIMEOUT_S + MAX_HOLD_DOWN_PERIOD.as_secs() as u32;
/// How many seconds a cluster may take to come to rest after a hold-down. The balancer may wait
/// for 15 s, and then come the member's warm-ups and its probation.
const READY_TIMEOUT_S: u32 = 30;
/// Every so many seconds, an operator reads the hints of a cluster that is not at rest.
const HINT_INTERVAL_S: u32 = 30;

#[derive(Default)]
pub(super) struct PromiseJudge {
    cut: Cut,
    /// True if a copy of a voter has started during the cut.
    pub(super) has_copy: bool,
    /// True once a copy of a voter has run. It may have helped to choose a second set of a number.
    pub(super) has_had_copy: bool,
    /// True if there was a crash, a cut or a stop of all replicas since the last rest.
    pub(super) may_lose_quorum: bool,
    /// By machine and item, the founding under which it took the item last.
    foundings: BTreeMap<(usize, String), Option<u64>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Cut {
    #[default]
    None,
    Lasts,
    /// It is over, and the sides have until then to become one cluster.
    Healed(Time),
}

impl PromiseJudge {
    pub(super) const fn begin_cut(&mut self) {
        self.cut = Cut::Lasts;
    }

    pub(super) fn end_cut(&mut self, now: Time) {
        self.cut = Cut::Healed(now + MERGE_TIMEOUT);
    }
}

/// A daemon counts as a worker.
pub(super) fn role(machine: &Machine) -> Role {
    machine.program.as_ref().map_or(Role::Worker, |program| program.role)
}

impl Orchestrator {
    pub(super) fn name(&self, at: usize) -> &str {
        &self.fleet.machines[at].name
    }

    pub(super) fn is_stopped(&self, at: usize) -> bool {
        !self.fleet.machines[at].has_process()
    }

    /// Returns the assumption that excuses a second holder or a low token: a cut hides another
    /// cluster or a copy of a voter, or did so until just now.
    pub(super) fn excuse_of_cut(&self, item: &str) -> Option<&'static str> {
        if self.judge.cut == Cut::None {
            return None;
        }
        if self.judge.has_copy {
            return Some("X8 (a copy of a voter behind a cut, until one of the two has stopped)");
        }

        // A holder of the cluster that has yielded may still run its `down` hook.
        let holders = self.fleet.holders(item).into_iter();
        let of_holders =
            holders.filter_map(|holder| *self.judge.foundings.get(&(holder, item.to_owned()))?);
        let ids: Vec<_> =
            self.fleet.machines.iter().filter_map(Machine::founding).chain(of_holders).collect();
        self.foundings.excuse_of_latest(&ids)
    }

    pub(super) fn note_hook(&mut self, at: usize, hook: &ObservedHook) {
        if hook.action == HookAction::Alive && !hook.was_held {
            self.judge.foundings.insert((at, hook.item.clone()), self.fleet.machines[at].founding());
        }
    }

    /// Checks that a replica which passes its probe could serve its share. With more replicas than
    /// items that is nothing, and so a bad one may pass.
    pub(super) fn check_probe(&mut self, at: usize) {
        let machine = &self.fleet.machines[at];
        let (Some(program), Some(node)) = (&machine.program, &machine.node) else { return };
        let config = node.config();

        let has_share = config.my().systems.iter().any(|system| {
            let members = crate::placement::members(config, *system).len();
            !node.waits_for_other_version(*system) && config.systems[*system].items.named_len() >= members
        });
        if program.behavior.fails && has_share {
            self.fleet.fail("bad release", format!("{} is ready, and all its handlers fail", self.name(at)));
        }
    }

    /// Ends the excuses of a cut when their time is over.
    pub(super) fn check_merge(&mut self) {
        if !matches!(self.judge.cut, Cut::Healed(deadline) if deadline <= self.fleet.now) {
            return;
        }
        // X8 lasts until one of the two stops. `copy_behind_cut` does not wait for that for ever.
        if self.twins.is_some_and(|twins| twins.iter().all(|at| !self.is_stopped(*at))) {
            return;
        }

        self.judge.cut = Cut::None;
        self.judge.has_copy = false;
        if let Some(what) = self.item_with_two_holders() {
            self.fleet.fail("one holder", format!("{} s after the heal, {what}", MERGE_TIMEOUT.as_secs()));
        }
    }

    pub(super) fn check_exit(&mut self, at: usize, exit: &Exit) {
        // The operator has asked for that. The edit was lost, and a snapshot has brought it back.
        if matches!(exit, Exit::Stopped(StopReason::Removed)) && self.readmitted.contains(&at) {
            self.dismiss(at);
        }

        // A start that fails is an error that the program sees, and the process is started again.
        if let Exit::Stopped(reason) = exit
            && self.replicas.contains(&at)
        {
            self.fleet.fail("no exit", format!("{} ends unasked: {reason:?}", self.name(at)));
        }
    }

    /// Forgets the tokens of a second cluster that stops before it can have met the first. Nobody
    /// is left to tell of them.
    pub(super) fn excuse_unknown_tokens(&mut self, stopping: &[usize]) {
        let machines = &self.fleet.machines;
        let ending: BTreeSet<_> = stopping.iter().filter_map(|at| machines[*at].founding()).collect();
        let mut others = (0..machines.len()).filter(|at| !stopping.contains(at));
        let remaining: BTreeSet<_> = others.clone().filter_map(|at| machines[at].founding()).collect();
        // The nodes of a cluster run for a moment before it has chosen its first voters.
        let has_other_cluster = !remaining.is_empty() || others.any(|at| machines[at].node.is_some());
        if self.judge.cut == Cut::None || !has_other_cluster {
            return;
        }

        let ends = |founding: u64| ending.contains(&founding) && !remaining.contains(&founding);
        if self.fleet.referee.forget_tokens(ends) {
            self.fleet.excuses.insert("P14 (a second cluster ended before it met the first)");
        }
    }

    /// Waits until the cluster is at rest, and reports the promises that it does not keep in time.
    pub fn rest(&mut self) {
        if self.has_failed {
            return;
        }

        let mut calm_seconds = 0;
        let mut timeout = REST_TIMEOUT_S;
        for second in 1.. {
            self.run_for(Duration::from_secs(1));
            let unkept = self.unkept_promises();
            if unkept.is_empty() {
                calm_seconds += 1;
                if calm_seconds == REST_PERIOD_S {
                    break;
                }
                continue;
            }

            calm_seconds = 0;
            // A member that has flapped gets no item with which to prove itself. It has to be ready
            // soon after its hold-down.
            let ready_by = second.min(MAX_HOLD_DOWN_END_S) + READY_TIMEOUT_S;
            if ready_by > timeout && matches!(unkept[..], [("ready", _)]) && self.has_hold_down() {
                self.fleet.excuses.insert("a member was not ready until the end of its hold-down");
                timeout = ready_by;
            }
            if second >= timeout {
                if let Some(item) = self.unserved_item().map(str::to_owned) {
                    self.note_why_unserved(&item);
                }
                unkept.into_iter().for_each(|(promise, what)| self.fleet.fail(promise, what));
                break;
            }
            if second == 2 * HINT_INTERVAL_S {
                self.free_disks();
            }
            if second % HINT_INTERVAL_S == 0 {
                self.readmit_forced_out();
                self.dismiss_readmitted();
                self.follow_hint();
                // The waits of DNS and `recover_after` begin only now.
                if self.delete_named_pods() {
                    timeout = second + REST_TIMEOUT_S;
                }
            }
        }

        self.has_failed = self.fleet.has_failed();
        self.judge.may_lose_quorum = false;
        self.excuse_absent_edits();
        for at in self.replicas.iter().copied() {
            let machine = &self.fleet.machines[at];
            self.snapshots.push((at, machine.disk.clone()));
            if machine.is_disk_full() {
                self.fleet.excuses.insert("a full disk (its member may lack edits, or be unable to join)");
            }
        }
    }

    fn unkept_promises(&self) -> Vec<(&'static str, String)> {
        let promises = [
            ("one cluster", self.second_cluster()),
            ("one holder", self.item_with_two_holders()),
            ("served", self.unserved_item().map(|item| format!("no replica holds {item}"))),
            ("highest token", self.low_token()),
            ("voters", self.missing_voter()),
            ("fault tolerance", self.missing_seat()),
            ("seats", self.needless_seat()),
            ("edits", self.missing_edit()),
            ("one config", self.other_server_order()),
            ("one view", self.other_view()),
            ("candidates", self.idle_member()),
            ("owner", self.wrong_owner()),
            ("ready", self.unready_member()),
        ];
        promises.into_iter().filter_map(|(promise, what)| Some((promise, what?))).collect()
    }

    /// Returns the replicas that must know everything. One with a full disk can store no news.
    pub(super) fn members(&self) -> impl Iterator<Item = &Machine> {
        self.replicas.iter().map(|at| &self.fleet.machines[*at]).filter(|machine| !machine.is_disk_full())
    }

    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        let leader = (self.workload != Workload::Daemons).then_some(LEADER);
        let items =
            leader.into_iter().chain(self.shards.iter().map(String::as_str)).chain(self.added_items());
        items.filter(|_| self.usual_role == Role::Worker)
    }

    fn second_cluster(&self) -> Option<String> {
        if let Some(machine) = self.members().find(|machine| !machine.is_ready()) {
            let why = machine.wait_reason().map(ToString::to_string).unwrap_or_default();
            return Some(format!("{} is no member. {why}", machine.name));
        }

        for machine in self.members() {
            let node = machine.node.as_ref()?;
            for other in self.members() {
                let is_up =
                    node.config().servers.with_id(&other.name).is_some_and(|at| node.view().is_up(at));
                if !is_up {
                    return Some(format!("{} does not see {}", machine.name, other.name));
                }
                if machine.founding() != other.founding() {
                    return Some(format!("{} and {} are of two foundings", machine.name, other.name));
                }
            }
        }
        None
    }

    fn item_with_two_holders(&self) -> Option<String> {
        self.items().find_map(|item| {
            let [first, second, ..] = self.fleet.holders(item)[..] else { return None };
            Some(format!("{} and {} both hold {item}", self.name(first), self.name(second)))
        })
    }

    fn unserved_item(&self) -> Option<&str> {
        self.items().find(|item| !self.fleet.holders(item).iter().any(|at| self.replicas.contains(at)))
    }

    /// Adds to the timeline what `flip why` says on each replica about an item that none holds.
    pub(super) fn note_why_unserved(&mut self, item: &str) {
        for at in self.replicas.clone() {
            let machine = &self.fleet.machines[at];
            let why =
                machine.node.as_ref().map(|node| node.explain(item, machine.clock.local(self.fleet.now)));
            self.fleet.note(Some(at), || format!("{why:?}"));
        }
    }

    fn low_token(&self) -> Option<String> {
        for machine in self.replicas.iter().map(|at| &self.fleet.machines[*at]) {
            for (item, token) in machine.tokens() {
                let highest = self.fleet.referee.highest_token(&item);
                if machine.held.contains(&item) && token < highest {
                    return Some(format!("{} holds {item} with {token:?}, after {highest:?}", machine.name));
                }
            }
        }
        None
    }

    fn missing_voter(&self) -> Option<String> {
        for machine in self.members().filter(|machine| machine.node.is_some()) {
            let Some(set) = machine.voter_set().filter(|set| set.is_settled()) else {
                return Some(format!("{} has no settled voter set", machine.name));
            };
            for voter in &set.voters {
                let mut replicas = self.replicas.iter().map(|at| &self.fleet.machines[*at]);
                let is_there = match replicas.find(|replica| replica.name == voter.name) {
                    Some(replica) => replica.disk_id() == voter.disk || replica.is_disk_full(),
                    // Without `forget_after`, a server is removed only by an operator.
                    None if self.workload == Workload::Daemons => true,
                    // Failures leave three seats, in case the voter returns (V13).
                    None => {
                        set.voters.len() <= AUTO_VOTER_TARGET
                            && self.members().all(|it| set.involves(&it.name) || role(it) == Role::Abstainer)
                    }
                };
                if !is_there {
                    return Some(format!("{} of the voters {} is gone", voter.name, describe(&set.voters)));
                }
            }
        }
        None
    }

    /// A daemon's config decides how many vote. In the library, the number of members does.
    fn missing_seat(&self) -> Option<String> {
        let preferred = self.members().filter(|machine| role(machine) == self.usual_role).count();
        let willing = self.members().filter(|machine| role(machine) != Role::Abstainer).count();
        let wanted = match willing {
            _ if preferred >= MAX_AUTO_VOTERS => MAX_AUTO_VOTERS,
            AUTO_VOTER_TARGET.. => AUTO_VOTER_TARGET,
            // A second voter would tolerate no further failure (V12).
            _ => willing.min(1),
        };

        let seats = self.members().filter_map(|machine| Some(machine.voter_set()?.voters.len())).min()?;
        (self.workload != Workload::Daemons && seats < wanted)
            .then(|| format!("only {seats} of {willing} members vote"))
    }

    fn needless_seat(&self) -> Option<String> {
        let set = self.members().find_map(Machine::voter_set)?;
        let has_spare = self.members().any(|it| role(it) == self.usual_role && !set.involves(&it.name));
        let is_needed = set.voters.len() <= AUTO_VOTER_TARGET && !has_spare;

        let seated = self.members().find(|it| role(it) != self.usual_role && set.involves(&it.name))?;
        (!is_needed).then(|| format!("{} only observes, and votes in {}", seated.name, describe(&set.voters)))
    }

    /// Short ids and placement depend on the order of the servers.
    fn other_server_order(&self) -> Option<String> {
        let mut lists = self
            .members()
            .filter_map(|machine| Some((machine, machine.node.as_ref()?.catalog()?.server_ids())));
        let (first, expected) = lists.next()?;
        let (other, found) = lists.find(|(_, ids)| *ids != expected)?;
        Some(format!("{} lists {expected:?}, and {} {found:?}", first.name, other.name))
    }

    /// Members whose digests differ exchange their whole state, and raise `FlipViewsDiffer`.
    fn other_view(&self) -> Option<String> {
        let mut views = self.members().filter_map(|machine| {
            let node = machine.node.as_ref()?;
            Some((machine, (node.view().digest(), node.parts.base.gossip.facts.digest())))
        });
        let (first, expected) = views.next()?;
        let (other, _) = views.find(|(_, view)| *view != expected)?;
        Some(format!("the views of {} and {} differ", first.name, other.name))
    }

    fn idle_member(&self) -> Option<String> {
        let is_idle = |machine: &&Machine| {
            let config = machine.node.as_ref().map(Node::config);
            let declared = machine.program.as_ref().map(Program::system_count);
            config.is_some_and(|config| config.my().systems.len() < declared.unwrap_or(config.systems.len()))
        };
        self.members().find(is_idle).map(|machine| format!("{} takes no part in a system", machine.name))
    }

    fn unready_member(&self) -> Option<String> {
        let unready = self.members().find(|machine| !machine.passes_probe())?;
        Some(format!("{} is not ready", unready.name))
    }

    fn has_hold_down(&self) -> bool {
        self.members().filter_map(|machine| machine.node.as_ref()).any(|node| {
            let servers = Vec::from_iter(0..node.config().servers.len());
            node.parts.hold_down_remaining(&servers).is_some()
        })
    }

    fn wrong_owner(&self) -> Option<String> {
        for machine in self.members().filter(|machine| machine.node.is_some()) {
            let owners = machine.owners();
            for item in self.items() {
                // Any other number of holders breaks another promise.
                let [holder] = self.fleet.holders(item)[..] else { continue };
                let owner = owners.get(item).map(String::as_str);
                if owner != Some(self.name(holder)) {
                    return Some(format!(
                        "{} takes {owner:?} for the owner of {item}, not {}",
                        machine.name,
                        self.name(holder)
                    ));
                }
            }
        }
        None
    }
}

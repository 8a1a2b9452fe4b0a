//! Judges all the time, and not only at rest: items are served while a majority could serve them,
//! and no replica is declared down that is only slow.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Orchestrator;
use super::judge::role;
use crate::base::quorum::majority;
use crate::base::time::Time;
use crate::base::voter_set::Voter;
use crate::embedded::item_names;
use crate::node::Node;
use crate::sim::fleet::files::{LEADER, SYSTEM};
use crate::sim::fleet::{Fleet, Machine, Role};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an item may be without a holder that a majority could serve: a verdict, the quarantine
/// of a voter that has just started, and the wait for a new member's systems.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(25);
/// For so long after a start or a cut, a verdict may still be due to that.
const VERDICT_DELAY: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct ServiceJudge {
    next_poll: Time,
    last_cut: Time,
    outages: BTreeMap<String, Outage>,
}

/// A time in which an item has no holder, although a majority could serve it.
#[derive(Clone, Copy)]
struct Outage {
    since: Time,
    /// The last poll at which a fault excused it. `SERVICE_TIMEOUT` counts from there.
    excused_at: Time,
}

impl Orchestrator {
    pub(super) fn check_service(&mut self) {
        let now = self.fleet.now;
        if !self.fleet.network.cuts.is_empty() {
            self.service.last_cut = now;
        }
        if now < self.service.next_poll {
            return;
        }
        // A node that runs has timers, so none has run for that long.
        if now.since(self.service.next_poll) > SERVICE_TIMEOUT / 2 {
            self.service.outages.clear();
        }
        self.service.next_poll = now + POLL_INTERVAL;

        let before = std::mem::take(&mut self.service.outages);
        for item in self.neglected_items() {
            let mut outage = before.get(&item).copied().unwrap_or(Outage { since: now, excused_at: now });
            if let Some(excuse) = self.excuse_of_outage(&item) {
                outage.excused_at = now;
                if now.since(outage.since) > SERVICE_TIMEOUT {
                    self.fleet.excuses.insert(excuse);
                }
            }

            if now.since(outage.excused_at) > SERVICE_TIMEOUT {
                self.note_why_unserved(&item);
                let what = format!("a majority could serve {item}, and nobody has for too long");
                return self.fleet.fail("service", what);
            }
            self.service.outages.insert(item, outage);
        }
    }

    /// Returns the items without a holder that a majority could serve.
    fn neglected_items(&self) -> Vec<String> {
        let mut unheld: Vec<_> = self.items().filter(|item| self.fleet.holders(item).is_empty()).collect();
        if unheld.is_empty() {
            return Vec::new();
        }

        let Some(worker) = self.replicas.iter().find(|at| self.could_serve(**at, |_| true)) else {
            return Vec::new();
        };
        let known = self.fleet.machines[*worker].tokens();
        unheld.retain(|item| known.contains_key(*item));
        unheld.into_iter().map(str::to_owned).collect()
    }

    /// Returns whether a replica has handlers, and reaches a majority of its voters. Only machines
    /// that are `usable` count.
    fn could_serve(&self, at: usize, usable: impl Fn(&Machine) -> bool) -> bool {
        let (machines, cuts) = (&self.fleet.machines, &self.fleet.network.cuts);
        let worker = &machines[at];
        let Some(set) = worker.voter_set().filter(|_| worker.is_ready() && role(worker) == Role::Worker)
        else {
            return false;
        };

        let is_in_reach = |voter: &&Voter| {
            self.fleet.running().into_iter().any(|other| {
                let machine = &machines[other];
                (&machine.name, machine.disk_id(), machine.founding())
                    == (&voter.name, voter.disk, worker.founding())
                    && !cuts.contains(&(at, other))
                    && usable(machine)
            })
        };
        let mut groups = std::iter::once(&set.voters).chain(&set.former);
        usable(worker)
            && groups.all(|voters| voters.iter().filter(is_in_reach).count() >= majority(voters.len()))
    }

    /// Returns the fault without which some replica could serve, if there is one.
    fn excuse_of_outage(&self, item: &str) -> Option<&'static str> {
        let machines = &self.fleet.machines;
        let has_bad_release = |at: usize| machines[at].program.as_ref().is_some_and(|it| it.behavior.fails);
        let mut good = self.replicas.iter().copied().filter(|at| !has_bad_release(*at));

        // A pod that has started since DNS went empty has an address that nobody can know.
        let is_findable = |machine: &Machine| !self.fleet.dns.empty.contains(&machine.node_since);
        let may_grant = |machine: &Machine| !(machine.is_disk_full() && lacks(machine, item));
        let needs_full_disk = |at: usize| {
            may_grant(&machines[at]) && self.could_serve(at, |_| true) && !self.could_serve(at, may_grant)
        };

        if !good.clone().any(|at| self.could_serve(at, |_| true)) {
            Some("an item was not served while only a bad release could have")
        } else if !good.clone().any(|at| self.could_serve(at, |machine| !machine.is_disk_full())) {
            Some("an item was not served while a disk that it needed was full")
        } else if !good.clone().any(|at| self.could_serve(at, is_findable)) {
            Some("an item was not served while most voters had new addresses, and DNS was empty")
        } else if self.waits_for_full_disk(item) {
            Some("R16 (a new item waited for a removed one, whose holder could not store the removal)")
        } else if good.any(needs_full_disk) {
            Some("a new item was not served while one voter's disk was full, and another was cut off")
        } else {
            None
        }
    }

    /// Returns whether a machine with a full disk lacks this item, and holds one that was removed.
    fn waits_for_full_disk(&self, item: &str) -> bool {
        let is_removed = |held: &String| self.members().all(|member| lacks(member, held));

        let mut full = self.fleet.machines.iter().filter(|machine| machine.is_disk_full());
        full.any(|machine| lacks(machine, item) && machine.held.iter().any(is_removed))
    }

    /// Checks a verdict that a machine has on a server of its config.
    pub(super) fn check_verdict(&mut self, at: usize, server: usize, generation: u64) {
        let Fleet { machines, now, .. } = &self.fleet;
        let Some(subject) = machines[at].node.as_ref().and_then(|node| node.config().servers.get(server))
        else {
            return;
        };

        // After a forced quorum, the configs may differ for a moment. A server then gets no ping at
        // its new address, or rightly ignores one from a stranger.
        let answers = |machine: &Machine| {
            machine.name == subject.id
                && machine.node.as_ref().is_some_and(|node| node.generation() == generation)
                && machine.addr == subject.addr
                && machine.members().contains(&machines[at].name)
        };
        let is_undisturbed =
            self.replicas.iter().all(|at| now.since(machines[*at].node_since) > VERDICT_DELAY)
                && now.since(self.service.last_cut) > VERDICT_DELAY;
        if is_undisturbed && self.replicas.iter().map(|at| &machines[*at]).any(answers) {
            let what = format!("{} takes {} for down, which answers", self.name(at), subject.id);
            self.fleet.fail("late answer", what);
        }
    }
}

/// Returns whether a machine runs with a config that does not have an item.
fn lacks(machine: &Machine, item: &str) -> bool {
    let has_item = |node: &Node| item == LEADER || item_names(node.config(), SYSTEM).contains(item);
    machine.node.as_ref().is_some_and(|node| !has_item(node))
}

//! Draws the faults and the changes of members. They add up until the heal at the end of a round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use super::fleet::{Fleet, Role, Server, addresses};
use super::operator::{Change, Operator};
use crate::lab::Who;

/// How often a step draws until it has found a fault that is possible and allowed.
const MAX_DRAWS: usize = 20;
/// No removal leaves fewer servers.
const MIN_SERVERS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    Restart,
    Suspend,
    LostDisk,
    Partition,
    OneWay,
    Loss,
    Reconnect,
    Join,
    Removal,
    Replacement,
    Vote,
    Reload,
}

/// How often each fault is drawn. Lost disks and changes of members are often not allowed.
const WEIGHTS: [(Fault, u32); 13] = [
    (Fault::Kill, 3),
    (Fault::Restart, 2),
    (Fault::Suspend, 3),
    (Fault::LostDisk, 3),
    (Fault::Partition, 3),
    (Fault::OneWay, 1),
    (Fault::Loss, 1),
    (Fault::Reconnect, 3),
    (Fault::Join, 2),
    (Fault::Removal, 2),
    (Fault::Replacement, 1),
    (Fault::Vote, 3),
    (Fault::Reload, 4),
];

/// Returns the pause after a step: none, so that faults come at once, or up to more than a lease.
pub(super) fn pause(rng: &mut StdRng) -> Duration {
    draw_time(rng, &[0, 0, 30, 150, 500, 1000, 2000, 4500])
}

fn downtime(rng: &mut StdRng) -> Duration {
    draw_time(rng, &[0, 300, 1500, 4000, 8000])
}

fn draw_time(rng: &mut StdRng, millis: &[u64]) -> Duration {
    Duration::from_millis(millis[rng.random_range(0..millis.len())])
}

/// Keeps a round within A7, whichever voter sets it passes through: each of them has all voters that
/// nobody has touched, and these outnumber the lost disks. So no run needs `--force` (A6).
#[derive(Clone, Debug, Default)]
struct Budget {
    untouched_voters: BTreeSet<String>,
    lost_disks: BTreeSet<String>,
    /// How many of the lost disks belong to servers that could found a cluster.
    blank_founders: usize,
}

impl Budget {
    fn without_vote(mut self, name: &str) -> Self {
        self.untouched_voters.remove(name);
        self
    }

    fn without_disk(mut self, name: &str, can_found: bool) -> Self {
        self.lost_disks.insert(name.to_owned());
        self.blank_founders += usize::from(can_found);
        self.without_vote(name)
    }

    /// Becomes `next` if that is within the assumptions.
    fn spend(&mut self, next: Self) -> bool {
        let is_allowed =
            next.untouched_voters.len() > next.lost_disks.len().max(1) && next.blank_founders <= 1;
        if is_allowed {
            *self = next;
        }
        is_allowed
    }
}

#[derive(Default)]
pub(super) struct Nemesis {
    budget: Budget,
    /// The servers that came back without a disk in this round, and whether each could found a cluster.
    blank: Vec<(String, bool)>,
    /// The servers whose vote or membership was changed in this round.
    changed: BTreeSet<String>,
    /// A file may add a server that is being removed, so a round has only one of the two.
    has_reloaded: bool,
    has_removed: bool,
    counts: BTreeMap<Fault, usize>,
}

impl Nemesis {
    pub(super) fn begin_round(&mut self, voters: BTreeSet<String>) {
        let mut budget = Budget { untouched_voters: voters, ..Budget::default() };
        // No client can see when a new disk has got its seat, so it counts as lost for one more round.
        for (name, can_found) in &self.blank {
            budget = budget.without_disk(name, *can_found);
        }
        *self = Self { budget, counts: std::mem::take(&mut self.counts), ..Self::default() };
    }

    /// Returns how often each fault has happened.
    pub(super) fn summary(&self) -> String {
        format!("{:?}", self.counts)
    }

    /// Causes one fault.
    pub(super) fn step(
        &mut self,
        fleet: &mut Fleet,
        operator: &mut Operator,
        rng: &mut StdRng,
    ) -> anyhow::Result<()> {
        for _ in 0..MAX_DRAWS {
            let &(fault, _) = WEIGHTS.choose_weighted(rng, |(_, weight)| *weight)?;
            let victim = draw_victim(fleet, rng)?;
            if self.cause(fault, victim, fleet, operator, rng)? {
                *self.counts.entry(fault).or_default() += 1;
                break;
            }
        }
        Ok(())
    }

    /// Returns false if the fault is not possible or not allowed now.
    fn cause(
        &mut self,
        fault: Fault,
        victim: usize,
        fleet: &mut Fleet,
        operator: &mut Operator,
        rng: &mut StdRng,
    ) -> anyhow::Result<bool> {
        let server = &fleet.servers[&victim];
        let (name, is_running, can_found) = (server.name.clone(), server.is_running(), server.has_full_file);
        let is_member = server.role == Role::Member;
        let may_change = is_member && !self.changed.contains(&name);
        let may_remove = may_change && !self.has_reloaded;
        // Commands are typed anywhere, also on the victim and on the minority side of a cut.
        let desk = fleet.hosts(Server::is_running).choose(rng).copied();
        let others = fleet.hosts(|server| server.role == Role::Member && server.name != name);
        let contact = others.choose(rng).copied();
        match (fault, desk, contact) {
            (Fault::Kill, ..) if is_running => fleet.kill(victim, downtime(rng))?,
            (Fault::Restart, ..) if is_running => fleet.restart(victim)?,
            (Fault::Suspend, ..) if is_running => fleet.suspend(victim, downtime(rng))?,
            (Fault::Partition, ..) => partition(fleet, victim, rng)?,
            (Fault::OneWay, ..) => cut_one_way(fleet, victim, rng)?,
            (Fault::Loss, ..) => {
                let percent = rng.random_range(5..=40);
                fleet.history.record(format!("loss of {percent} %"));
                fleet.lab.host_loss(percent)?;
            }
            (Fault::Reconnect, ..) => {
                fleet.history.record("the network is whole");
                fleet.lab.heal()?;
            }
            (Fault::Reload, ..) if is_member && is_running && !self.has_removed => {
                self.has_reloaded = true;
                operator.reload(fleet, victim)?;
            }
            (Fault::Join, _, Some(contact)) => {
                let Some(host) = fleet.free_host() else { return Ok(false) };
                fleet.join(host, contact, rng.random())?;
            }
            (Fault::LostDisk, _, Some(contact)) if is_member => {
                if !self.budget.spend(self.budget.clone().without_disk(&name, can_found)) {
                    return Ok(false);
                }
                self.blank.push((name, can_found));
                fleet.lose_disk(victim, contact, downtime(rng))?;
            }
            (Fault::Vote, Some(desk), _) if may_change => {
                let votes = !self.budget.untouched_voters.contains(&name);
                if !votes && !self.budget.spend(self.budget.clone().without_vote(&name)) {
                    return Ok(false);
                }
                self.changed.insert(name.clone());
                operator.change(fleet, desk, Change::Vote { server: name, votes })?;
            }
            (Fault::Removal, Some(desk), _) if may_remove && fleet.staying().len() > MIN_SERVERS => {
                // If it is killed or cut off for long, it ends without handing over its vote (A7).
                if !self.budget.spend(self.budget.clone().without_disk(&name, false)) {
                    return Ok(false);
                }
                self.has_removed = true;
                operator.remove(fleet, desk, victim)?;
            }
            (Fault::Replacement, _, Some(contact)) if may_remove => {
                if !self.budget.spend(self.budget.clone().without_disk(&name, false)) {
                    return Ok(false);
                }
                self.has_removed = true;
                // The successor has another address, or that of the dead server.
                let host = fleet.free_host().filter(|_| rng.random()).unwrap_or(victim);
                fleet.destroy(victim);
                operator.change(fleet, contact, Change::Removal { server: name })?;
                fleet.join(host, contact, true)?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Draws a server. Those that have an address are hit more often.
fn draw_victim(fleet: &Fleet, rng: &mut StdRng) -> anyhow::Result<usize> {
    let mut hosts = fleet.hosts(|_| true);
    hosts.shuffle(rng);
    if rng.random_ratio(1, 3) {
        for &host in &hosts {
            if fleet.lab.addresses(Who::Host(host))?.iter().any(|own| addresses().contains(own)) {
                return Ok(host);
            }
        }
    }
    Ok(hosts[0])
}

/// Splits the hosts in two, in place of an earlier partition. The victim is often in the minority.
fn partition(fleet: &mut Fleet, victim: usize, rng: &mut StdRng) -> anyhow::Result<()> {
    let (near, far): (Vec<_>, Vec<_>) =
        (0..fleet.lab.hosts()).partition(|host| *host == victim || rng.random_ratio(1, 3));
    fleet.history.record(format!("partition {} | {}", names(fleet, &near), names(fleet, &far)));
    fleet.lab.partition(&[&near, &far], 1)
}

/// Drops what the victim sends to some hosts, or what it gets from them, or both.
fn cut_one_way(fleet: &mut Fleet, victim: usize, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut others = fleet.hosts(|_| true);
    others.retain(|host| *host != victim && rng.random_ratio(2, 3));
    let (arrow, out, back) =
        [("->", true, false), ("<-", false, true), ("<->", true, true)][rng.random_range(0..3)];
    fleet.history.record(format!("cut {} {arrow} {}", fleet.name(victim), names(fleet, &others)));
    for other in others {
        if out {
            fleet.lab.cut_one_way(Who::Host(victim), Who::Host(other))?;
        }
        if back {
            fleet.lab.cut_one_way(Who::Host(other), Who::Host(victim))?;
        }
    }
    Ok(())
}

fn names(fleet: &Fleet, hosts: &[usize]) -> String {
    hosts.iter().map(|host| fleet.name(*host)).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_untouched_voters_outnumber_the_lost_disks() {
        // The voters; who loses its vote, its disk, and its disk beside a full file; is that allowed.
        let table = [
            ("abc", "", "a", "", true),
            ("abc", "a", "", "", true),
            ("abc", "ab", "", "", false),
            ("abc", "a", "b", "", false),
            ("abc", "", "ax", "", false),
            ("abcde", "", "a", "b", true),
            ("abcde", "", "", "ab", false),
            ("abcde", "c", "ab", "", false),
        ];
        for (voters, votes, disks, founders, expected) in table {
            let names = |letters: &str| letters.chars().map(String::from).collect::<BTreeSet<_>>();
            let next = Budget { untouched_voters: names(voters), ..Budget::default() };
            let next = names(votes).iter().fold(next, |next, name| next.without_vote(name));
            let next = names(disks).iter().fold(next, |next, name| next.without_disk(name, false));
            let next = names(founders).iter().fold(next, |next, name| next.without_disk(name, true));
            assert_eq!(Budget::default().spend(next), expected, "{voters} {votes} {disks} {founders}");
        }
    }
}

//! Addresses that belong to a host and not to flip: one that the host has by itself although it is
//! an item, and the one from which its daemon sends.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fault::{Fault, FaultLinks, ScheduledFault};
use super::fault_injection::FaultRecovery;
use super::host::SimHost;
use super::network::NetworkFault;
use super::plan::SimCase;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::base::id::ItemRef;
use crate::config::{IsolationPolicy, ReleaseMechanism, SystemKind};

/// Adds these faults to a case, drawn from a random source of their own.
pub(super) fn draw(case: &mut SimCase) {
    let mut rng = StdRng::seed_from_u64(case.seed ^ 0x0B31_0465);
    let plan = &case.plan;
    if plan.servers > 9 || plan.addresses.is_empty() || !rng.random_bool(0.12) {
        return;
    }
    for _ in 0..rng.random_range(1..=2) {
        let at_ms = rng.random_range(0..plan.length_ms * 9 / 10);
        let host = rng.random_range(0..plan.servers);
        let ms = rng.random_range(200..=plan.length_ms);
        let fault = if rng.random_bool(0.5) {
            Fault::OwnAddress { host, ms: ms / 2 }
        } else {
            Fault::HostHas { host, item: rng.random_range(0..plan.addresses.len()), ms }
        };
        case.faults.push(ScheduledFault { at_ms, fault });
    }
    case.faults.sort_by_key(|timed| timed.at_ms);
}

impl SimWorld {
    /// Gives a host an address that is an item, unless flip has put it there: the kernel refuses a
    /// second one.
    pub(super) fn give_to_host(&mut self, index: usize, item: usize, end: crate::base::time::Time) {
        let there = self.things.get(item).is_some_and(|thing| thing.release == ReleaseMechanism::Kernel)
            && self.hosts[index].addresses[item].is_none()
            && !self.hosts[index].belongings.contains_key(&item);
        if !there {
            return;
        }
        self.hosts[index].belongings.insert(item, None);
        self.checker.hosts_with_copies.insert((index, item));
        self.report_host_address(index, item, true);
        self.undo_at(end, FaultRecovery::HostHas { host: index, item });
    }

    /// Takes the address away from the host again.
    pub(super) fn take_from_host(&mut self, index: usize, item: usize) {
        self.judge_host_address(index, item);
        self.hosts[index].belongings.remove(&item);
        self.checker.left_to_hosts.insert(item, self.now);
        self.report_host_address(index, item, false);
    }

    /// Removes the address of a daemon's server from its host: it can neither send nor receive.
    pub(super) fn lose_own_address(&mut self, index: usize, end: crate::base::time::Time) {
        self.ill(index);
        self.network_fault(end, NetworkFault::Cut(FaultLinks::Of(index)));
        self.hosts[index].speechless += 1;
        self.mail(index, QueuedInput::OwnAddress { present: false });
        self.undo_at(end, FaultRecovery::OwnAddress(index));
    }

    pub(super) fn return_own_address(&mut self, index: usize) {
        self.hosts[index].speechless -= 1;
        self.well(index);
        if self.hosts[index].speechless == 0 {
            self.mail(index, QueuedInput::OwnAddress { present: true });
        }
    }

    /// Tells a daemon that starts which addresses its host has.
    pub(super) fn check_host_addresses(&mut self, index: usize) {
        self.report_host_addresses(index);
        if self.hosts[index].speechless > 0 {
            self.hosts[index].inbox.push_back(QueuedInput::OwnAddress { present: false });
        }
    }

    /// Reports the host's own addresses to its daemon. A driver looks for all items of its config,
    /// also after a change of the config.
    pub(super) fn report_host_addresses(&mut self, index: usize) {
        let items: Vec<_> = self.hosts[index].belongings.keys().copied().collect();
        for item in items {
            self.hosts[index].belongings.insert(item, None);
            self.hosts[index].inbox.push_back(QueuedInput::HostHas { item, has: true });
        }
    }

    fn report_host_address(&mut self, index: usize, item: usize, has: bool) {
        let (at, run_id) = (self.now + Duration::from_micros(200), self.hosts[index].run_id);
        let mail = QueuedInput::HostHas { item, has };
        self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
    }

    /// Returns whether a host has an item by itself, or had it until lately: no server is to take
    /// it.
    pub(super) fn is_left_to_a_host(&self, item: usize, lately: Duration) -> bool {
        self.hosts.iter().any(|host| host.belongings.contains_key(&item))
            || self.checker.left_to_hosts.get(&item).is_some_and(|at| self.now.since(*at) < lately)
    }

    /// Returns whether a host outside of `core` has an item, and was cut off before the core could
    /// hear that it no longer has it by itself. Nobody takes such an item while the host answers.
    pub(super) fn is_left_to_a_silent_host(&self, item: usize, core: &[usize]) -> bool {
        let Some(ended) = self.checker.left_to_hosts.get(&item) else { return false };
        let heard_by = *ended + self.takeover();
        let silent = |host: &usize| core.iter().all(|other| self.network.was_cut(*host, *other, heard_by));
        self.truth.holders(item).iter().any(|host| !core.contains(host) && silent(host))
    }

    /// Returns the hosts that answer for an item which they have by themselves.
    pub(super) fn has_by_itself(&self, item: usize) -> impl Iterator<Item = usize> {
        let answers = move |(_, host): &(usize, &SimHost)| {
            host.powered && host.asleep.is_none() && host.belongings.contains_key(&item)
        };
        self.hosts.iter().enumerate().filter(answers).map(|(index, _)| index)
    }

    /// P4: a server without a lease does not give an item up because another host has it by itself.
    pub(super) fn judge_release_in_conflict(&mut self, index: usize, at: ItemRef) {
        let Some(item) = self.item_at(index, at) else { return };
        // After a copy on its own host, it leaves the item to a host that answers a probe.
        let has_had_copy = self.checker.hosts_with_copies.contains(&(index, item));
        if self.things[item].policy != IsolationPolicy::Drop && !has_had_copy && self.edited.is_none() {
            self.broken("P4", format!("n{index} gives item {item} up, although clients send to it"));
        }
    }

    /// P3: no server that learns of it holds an item with a lease that a host has by itself.
    fn judge_host_address(&mut self, index: usize, item: usize) {
        let then = self.now - self.takeover() * 2;
        let since = self.hosts[index].belongings.get(&item).copied().flatten();
        let sound = |host: usize| {
            self.hosts[host].healthy_since.is_some_and(|at| at < then)
                && self.checker.runs_since(host).is_some_and(|at| at < then)
        };
        let thing = &self.things[item];
        let has_lease = thing.kind == SystemKind::Shard && thing.policy == IsolationPolicy::Drop;
        if since.is_none_or(|at| at >= then) || !sound(index) || !has_lease {
            return;
        }
        let holders = self.truth.holders(item).iter().copied();
        let wrong = holders
            .filter(|host| *host != index && sound(*host) && self.network.was_good(index, *host, then))
            .find(|host| self.checker.has_since(*host, item).is_some_and(|at| at < then));
        if let Some(host) = wrong {
            self.broken("P3", format!("n{host} holds item {item}, which the host of n{index} has by itself"));
        }
    }
}

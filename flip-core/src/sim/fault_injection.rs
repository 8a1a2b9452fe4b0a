//! Begins and ends faults.

use std::time::Duration;

use rand::RngExt;

use super::fault::{DiskAfterCrash, Fault};
use super::network::NetworkFault;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::config::Config;
use crate::io::Command;

/// The end of a fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultRecovery {
    Network,
    Slow(usize),
    Clock(usize, i64),
    Hooks(usize),
    Interface(usize),
    HostHas { host: usize, item: usize },
    OwnAddress(usize),
    Disk(usize),
    Drain { at: usize, server: usize },
    Witness(usize),
    Keys,
    Checks(Option<usize>),
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl SimWorld {
    /// Notes that one more thing is wrong with this host.
    pub(super) fn ill(&mut self, index: usize) {
        self.hosts[index].ills += 1;
        self.hosts[index].was_ill = true;
        self.hosts[index].healthy_since = None;
    }

    /// Notes that one thing less is wrong with this host.
    pub(super) fn well(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        host.ills = host.ills.saturating_sub(1);
        if host.ills == 0 {
            host.healthy_since = Some(self.now);
        }
    }

    pub(super) fn begin_fault(&mut self, number: usize) {
        let fault = self.faults[number].fault.clone();
        self.note(None, || format!("fault {number}: {fault:?}"));
        let end = self.now + ms(fault.millis());
        match fault {
            Fault::Loss { on, p, .. } => self.network_fault(end, NetworkFault::Loss(on, p)),
            Fault::Burst { on, bad, mean_ms, .. } => {
                self.network_fault(end, NetworkFault::Burst(on, bad, ms(mean_ms)));
            }
            Fault::Delay { on, by_ms, .. } => self.network_fault(end, NetworkFault::Delay(on, ms(by_ms))),
            Fault::Duplicate { p, .. } => self.network_fault(end, NetworkFault::Duplicate(p)),
            Fault::Late { p, by_ms, .. } => self.network_fault(end, NetworkFault::Late(p, ms(by_ms))),
            Fault::Corrupt { p, .. } => self.network_fault(end, NetworkFault::Corrupt(p)),
            Fault::Mtu { on, bytes, .. } => self.network_fault(end, NetworkFault::Mtu(on, bytes)),
            Fault::Streams { on, .. } => self.network_fault(end, NetworkFault::Streams(on)),
            Fault::Datagrams { on, .. } => self.network_fault(end, NetworkFault::Datagrams(on)),
            Fault::Cut { on, .. } => self.network_fault(end, NetworkFault::Cut(on)),
            Fault::Split { groups, .. } => {
                let size = |group| groups.iter().filter(|other| **other == group).count();
                if size(0) * 2 == groups.len() && size(1) == size(0) {
                    super::reached!("world: the cluster was partitioned into equal halves");
                }
                self.network_fault(end, NetworkFault::Split(groups));
            }
            Fault::Bridge { host, groups, .. } => self.network_fault(end, NetworkFault::Bridge(host, groups)),
            Fault::Kill { host, disk, ms: span } => {
                self.kill(host, disk);
                self.keep_down(host, ms(span));
            }
            Fault::PowerOff { host, disk, ms: span } => {
                self.power_off(host, disk);
                self.keep_down(host, ms(span));
            }
            Fault::Leave { host, ms: span } => {
                self.mail(host, QueuedInput::Leave);
                self.keep_down(host, ms(span));
            }
            Fault::Freeze { host, ms: span } => self.freeze(host, ms(span)),
            Fault::FreezeAt { host, point, ms: span } => {
                if self.hosts[host].node.is_some() {
                    super::reached!("world: the process was paused during a system call");
                    self.hosts[host].trap = Some((point, ms(span)));
                }
            }
            Fault::Suspend { host, late_ms, dies, .. } => {
                self.machine_sleeps(host, false);
                self.ill(host);
                self.queue.push(end, WorldEvent::Wakes { host, late_us: late_ms * 1000, dies });
            }
            Fault::Pause { host, .. } => {
                self.machine_sleeps(host, true);
                self.ill(host);
                self.queue.push(end, WorldEvent::Wakes { host, late_us: 0, dies: false });
            }
            Fault::Slow { host, each_us, .. } => {
                self.ill(host);
                self.hosts[host].each = Duration::from_micros(each_us);
                self.undo_at(end, FaultRecovery::Slow(host));
            }
            Fault::Clock { host, ppm, .. } => {
                let before = self.hosts[host].clock.ppm();
                let now = self.now;
                self.hosts[host].clock.set_rate(now, ppm);
                if ppm.abs() > 10_000 {
                    self.ill(host);
                }
                self.undo_at(end, FaultRecovery::Clock(host, before));
                self.replan(host);
            }
            Fault::WallClock { host, by_s } => self.hosts[host].wall_off += by_s,
            Fault::Hooks { host, mode, p, .. } => {
                self.ill(host);
                self.hosts[host].hook_trouble = Some((mode, p));
                self.undo_at(end, FaultRecovery::Hooks(host));
            }
            Fault::Interface { host, ms } => {
                self.ill(host);
                // The length decides whether the kernel reports the change, without another random
                // number.
                self.hosts[host].interface_told |= ms % 2 == 1;
                self.set_interface(host, false);
                self.undo_at(end, FaultRecovery::Interface(host));
            }
            Fault::HostHas { host, item, .. } => self.give_to_host(host, item, end),
            Fault::OwnAddress { host, .. } => self.lose_own_address(host, end),
            Fault::Steal { host } => self.steal(host),
            Fault::DiskFull { host, .. } => {
                self.hosts[host].disk_full = true;
                self.undo_at(end, FaultRecovery::Disk(host));
            }
            Fault::Drain { at, server, .. } => {
                self.hosts[server].drained = true;
                self.checker.drained.insert(server, self.now);
                let id = self.hosts[server].config.my().id.clone();
                self.mail(at, QueuedInput::command(Command::Drain { server: id }));
                self.undo_at(end, FaultRecovery::Drain { at, server });
            }
            Fault::Checks { host, mode, p, .. } => {
                self.start_check_fault(host, mode, p);
                self.undo_at(end, FaultRecovery::Checks(host));
            }
            Fault::Replay { host, count, old } => self.replay(host, count, old),
            Fault::Forge { host, count, ms: span } => self.forge(host, count, ms(span)),
            Fault::Edit { add } => self.edit(add),
            Fault::Adopt { change, ms: span } => self.change(change, ms(span)),
            Fault::Edits { at, edits, local } => self.ask_edits(at, &edits, local),
            Fault::File { host, version, items } => self.ask_file(host, version, &items),
            Fault::Witness { host, .. } => {
                // The host casts no ballot meanwhile, and others may wait for just that one.
                self.ill(host);
                self.hosts[host].unwitnessed += 1;
                self.undo_at(end, FaultRecovery::Witness(host));
            }
            Fault::Garble { from, to, count } => self.garble(from, to, count),
            Fault::Keys { at, .. } => {
                self.rotate(at);
                self.undo_at(end, FaultRecovery::Keys);
            }
            Fault::Upgrade { host, ms: span } => {
                if !self.hosts[host].next_release {
                    self.hosts[host].next_release = true;
                    self.mail(host, QueuedInput::Leave);
                    self.keep_down(host, ms(span));
                }
            }
            Fault::SecondDaemon { host, server } => self.start_second(host, server),
        }
    }

    pub(super) fn network_fault(&mut self, end: crate::base::time::Time, fault: NetworkFault) {
        let token = self.token();
        self.network.begin(token, fault, self.now);
        self.undo.insert(token, FaultRecovery::Network);
        self.queue.push(end, WorldEvent::End(token));
    }

    pub(super) fn undo_at(&mut self, end: crate::base::time::Time, undo: FaultRecovery) {
        let token = self.token();
        self.undo.insert(token, undo);
        self.queue.push(end, WorldEvent::End(token));
    }

    pub(super) fn end_fault(&mut self, token: u64) {
        let Some(undo) = self.undo.remove(&token) else { return };
        self.note(None, || format!("over: {undo:?}"));
        match undo {
            FaultRecovery::Network => self.network.end(token, self.now),
            FaultRecovery::Slow(host) => {
                self.hosts[host].each = Duration::ZERO;
                self.well(host);
            }
            FaultRecovery::Clock(host, ppm) => {
                let now = self.now;
                if self.hosts[host].clock.ppm().abs() > 10_000 {
                    self.well(host);
                }
                self.hosts[host].clock.set_rate(now, ppm);
                self.replan(host);
            }
            FaultRecovery::Hooks(host) => {
                self.hosts[host].hook_trouble = None;
                self.well(host);
            }
            FaultRecovery::Interface(host) => {
                self.set_interface(host, true);
                self.well(host);
            }
            FaultRecovery::HostHas { host, item } => self.take_from_host(host, item),
            FaultRecovery::OwnAddress(host) => self.return_own_address(host),
            FaultRecovery::Checks(host) => self.end_check_fault(host),
            FaultRecovery::Disk(host) => self.hosts[host].disk_full = false,
            FaultRecovery::Witness(host) => {
                self.hosts[host].unwitnessed -= 1;
                self.well(host);
                self.checker.unwitnessed = Some(self.now);
            }
            FaultRecovery::Keys => self.stop_rotating(),
            FaultRecovery::Drain { at, server } => {
                self.hosts[server].drained = false;
                // A running server is asked, because the one that was asked first may be down.
                let running = |host: &usize| self.hosts[*host].node.is_some();
                let all = 0..self.hosts.len();
                let Some(at) = std::iter::once(at).chain(all).find(running) else { return };
                let id = self.hosts[server].config.my().id.clone();
                self.mail(at, QueuedInput::command(Command::Undrain { server: id }));
            }
        }
    }

    /// Plans the next wake-up anew after the clock has changed its rate.
    fn replan(&mut self, host: usize) {
        self.hosts[host].wake_at = None;
        self.pump(host);
    }

    pub(super) fn keep_down(&mut self, host: usize, span: Duration) {
        let token = self.token();
        self.hosts[host].kept_down = Some(token);
        self.queue.push(self.now + span, WorldEvent::Start { host, token });
    }

    /// Starts a daemon when the fault that kept it down is over.
    pub(super) fn restart(&mut self, host: usize, token: u64) {
        if self.hosts[host].kept_down != Some(token) {
            return;
        }
        if self.hosts[host].leaving && self.hosts[host].node.is_some() {
            // It has not left yet.
            self.queue.push(self.now + ms(100), WorldEvent::Start { host, token });
            return;
        }
        self.hosts[host].kept_down = None;
        self.hosts[host].powered = true;
        self.start(host);
    }

    /// Deletes one of the addresses of a host.
    fn steal(&mut self, host: usize) {
        let held: Vec<_> = (0..self.things.len())
            .filter(|item| {
                self.hosts[host].addresses[*item].is_some()
                    && self.things[*item].release == crate::config::ReleaseMechanism::Kernel
            })
            .collect();
        if held.is_empty() {
            return;
        }
        let item = held[self.rng.random_range(0..held.len())];
        self.note(Some(host), || format!("somebody deletes item {item}"));
        self.checker.deleted.insert((host, item));
        self.remove(host, item);
        self.observe(host, item, false);
    }

    /// Restarts all daemons one by one with another list of items.
    fn edit(&mut self, add: bool) {
        let more: i64 = if add { 1 } else { -1 };
        let mut configs: Vec<_> = self.hosts.iter().map(|host| (*host.config).clone()).collect();
        for config in &mut configs {
            let system = &mut config.systems[0];
            if more < 0 {
                system.items.rewrite(Vec::pop);
            } else if let Some(extra) = self.extra.clone()
                && system.items.iter().all(|item| *item != extra)
            {
                system.items.push(extra);
            }
        }
        self.edited = Some(configs);
        for host in 0..self.hosts.len() {
            let at = self.now + ms(400) * u32::try_from(host).unwrap_or(0);
            let run_id = self.hosts[host].run_id;
            self.queue.push(at, WorldEvent::Mail { host, run_id, mail: QueuedInput::Leave });
            let token = self.token();
            self.hosts[host].kept_down = Some(token);
            self.queue.push(at + ms(300), WorldEvent::Start { host, token });
        }
    }

    /// Ends all faults of these hosts and of the network, and starts the hosts that are down.
    pub(super) fn heal(&mut self, hosts: &[usize]) {
        self.excuse_lost(hosts);
        let tokens: Vec<_> = self.undo.keys().copied().collect();
        for token in tokens {
            self.end_fault(token);
        }
        self.network.calm(self.now);
        self.end_seconds();
        for host in hosts.iter().copied() {
            // Otherwise the daemon would be stopped again as soon as it continues.
            self.hosts[host].trap = None;
            // A request to leave that waits for a stopped daemon is dropped. If the daemon has read
            // one, it is started again later.
            self.hosts[host].inbox.retain(|mail| !matches!(mail, QueuedInput::Leave));
            if self.hosts[host].leaving && self.hosts[host].node.is_some() {
                self.keep_down(host, ms(100));
            }
            if self.hosts[host].asleep.is_some() {
                self.machine_wakes(host, Duration::ZERO, false);
            }
            if let Some(token) = self.hosts[host].frozen {
                self.thaw(host, token);
            }
            // A host that was down or asleep during an edit gets it now.
            let items = |config: &Config| config.systems[0].items.len();
            let edited = self.edited.as_ref().map(|configs| items(&configs[host]));
            if self.has_changed() {
                self.catch_up(host);
            } else if edited.is_some_and(|count| count != items(&self.hosts[host].config)) {
                self.kill(host, DiskAfterCrash::Kept);
            }
            if self.has_old_key(host) {
                self.kill(host, DiskAfterCrash::Kept);
            }
            let there = &mut self.hosts[host];
            there.ills = 0;
            there.healthy_since = there.healthy_since.or(Some(self.now));
            let away = there.node.is_none();
            if away {
                there.kept_down = None;
                there.powered = true;
                self.start(host);
            }
        }
    }
}

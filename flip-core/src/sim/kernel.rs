//! Kernels: addresses with lifetimes, interfaces, and machines that sleep.

use std::time::Duration;

use rand::RngExt;

use super::fault::DiskAfterCrash;
use super::host::{HostSuspension, KernelAddress};
use super::planted;
use super::world::SimWorld;
use super::world_event::{QueuedInput, WorldEvent};
use crate::config::ReleaseMechanism;
use crate::io::Lifetime;

/// How late a busy kernel removes an address at most (assumption A2).
pub(super) const MAX_BUSY_EXPIRY_DELAY: Duration = Duration::from_millis(1250);

/// How late an idle kernel may be: nothing wakes it, unless an address is added.
const MAX_IDLE_EXPIRY_DELAY: Duration = Duration::from_secs(120);

impl SimWorld {
    /// Adds an address to a kernel, or gives it a new lifetime.
    pub(super) fn install(&mut self, index: usize, item: usize, lifetime: Option<Lifetime>) {
        let leased = lifetime.and_then(Lifetime::deadline);
        // The other hosts have no nftables and no idle kernel, so the lifetime alone has to be
        // right.
        let idle = leased.is_some() && self.rng.random_bool(0.1);
        let exact = lifetime.is_some_and(|lifetime| lifetime.seconds == 0);
        let lateness = self
            .rng
            .random_range(Duration::ZERO..=if idle { MAX_IDLE_EXPIRY_DELAY } else { MAX_BUSY_EXPIRY_DELAY });
        self.notice_ends(index);
        let now = self.now;
        let token = self.token();
        let host = &mut self.hosts[index];
        let local = host.clock.local(now);
        let fenced =
            leased.filter(|_| idle || exact).map(|leased| now + host.clock.stretch(leased.since(local)));
        let seconds = lifetime.map_or(Lifetime::FOREVER, Lifetime::kernel_seconds);
        let ends = (seconds < Lifetime::FOREVER)
            .then(|| now + host.clock.stretch(Duration::from_secs(u64::from(seconds))));
        let expires = ends.map(|ends| ends + lateness);
        let before = host.addresses[item];
        let stamp = before.map_or(token, |address| address.stamp);
        // One check is enough for an address that is refreshed: it finds the newest lifetime.
        let next = before.and_then(|address| address.look);
        let sooner = expires.filter(|at| next.is_none_or(|next| *at < next));
        let fence_look = before.and_then(|address| address.fence_look);
        let fence_sooner = fenced.filter(|at| fence_look.is_none_or(|next| *at < next));
        host.addresses[item] = Some(KernelAddress {
            expires,
            ends,
            fenced,
            look: sooner.or(next),
            fence_look: fence_sooner.or(fence_look),
            stamp,
        });
        if let Some(at) = fence_sooner {
            self.queue.push(at, WorldEvent::Fence { host: index, item });
        }
        if let Some(at) = sooner {
            self.queue.push(at, WorldEvent::Expire { host: index, item });
        }
        if before.is_none_or(|address| address.fenced.is_some_and(|fenced| fenced <= now)) {
            self.changed(index, item);
        }
    }

    /// Removes addresses whose lifetime has ended: a kernel checks all of them when one is added.
    fn notice_ends(&mut self, index: usize) {
        let now = self.now;
        let over = |address: &KernelAddress| address.ends.is_some_and(|ends| ends <= now);
        for item in 0..self.things.len() {
            let late = self.hosts[index].addresses[item].as_mut().filter(|address| over(address));
            if let Some(address) = late
                && address.expires.is_some_and(|expires| expires > now)
            {
                (address.expires, address.look) = (Some(now), Some(now));
                self.queue.push(now, WorldEvent::Expire { host: index, item });
            }
        }
    }

    /// Ends the answers of an address with its lease, whether the kernel has removed it or not.
    pub(super) fn fence(&mut self, index: usize, item: usize) {
        let now = self.now;
        let address = self.hosts[index].addresses[item].as_mut();
        let Some(address) = address.filter(|address| address.fence_look == Some(now)) else { return };
        address.fence_look = None;
        match address.fenced {
            Some(at) if at > now => {
                address.fence_look = Some(at);
                self.queue.push(at, WorldEvent::Fence { host: index, item });
            }
            Some(_) => {
                super::reached!("world: an address was fenced before the kernel removed it");
                self.note(Some(index), || format!("the fence silences item {item}"));
                self.changed(index, item);
            }
            None => {}
        }
    }

    /// Removes an address from a kernel.
    pub(super) fn remove(&mut self, index: usize, item: usize) {
        self.hosts[index].bursts[item] = None;
        if self.hosts[index].addresses[item].take().is_some() {
            self.hosts[index].unanswered[item] = false;
            self.changed(index, item);
        }
    }

    pub(super) fn expire(&mut self, index: usize, item: usize) {
        let now = self.now;
        let host = &mut self.hosts[index];
        let address = host.addresses[item].as_mut();
        let Some(address) = address.filter(|address| address.look == Some(now)) else { return };
        address.look = None;
        let Some(at) = address.expires.filter(|_| host.asleep.is_none()) else { return };
        if at > now {
            address.look = Some(at);
            self.queue.push(at, WorldEvent::Expire { host: index, item });
            return;
        }
        super::reached!("world: the kernel removed an expired address");
        self.note(Some(index), || format!("the kernel removes item {item}"));
        self.remove(index, item);
        self.observe(index, item, false);
    }

    /// Reports a change in the kernel to the daemon.
    pub(super) fn observe(&mut self, index: usize, item: usize, present: bool) {
        if self.things[item].release == ReleaseMechanism::Kernel {
            let at = self.now + Duration::from_micros(200);
            let run_id = self.hosts[index].run_id;
            let mail = QueuedInput::Observed { item, present };
            self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
        }
    }

    /// The interface goes away with its addresses, or comes back without them. If the kernel does
    /// not report that (`interface_told`), the hooks have to find out.
    pub(super) fn set_interface(&mut self, index: usize, up: bool) {
        self.note(Some(index), || format!("interface {}", if up { "up" } else { "gone" }));
        self.hosts[index].interface = up;
        for item in 0..self.things.len() {
            if self.hosts[index].interface_told && self.things[item].release == ReleaseMechanism::Kernel {
                let (at, run_id) = (self.now + Duration::from_micros(200), self.hosts[index].run_id);
                let mail = QueuedInput::Usable { item, well: up };
                self.queue.push(at, WorldEvent::Mail { host: index, run_id, mail });
            }
            if self.things[item].release == ReleaseMechanism::Kernel && !up {
                self.remove(index, item);
                self.observe(index, item, false);
            } else {
                self.changed(index, item);
            }
        }
    }

    pub(super) fn power_off(&mut self, index: usize, disk: DiskAfterCrash) {
        self.kill(index, disk);
        self.note(Some(index), || "power off".into());
        self.hosts[index].powered = false;
        for item in 0..self.things.len() {
            self.remove(index, item);
        }
    }

    /// Puts a machine to sleep, and the timers of its kernel with it.
    pub(super) fn machine_sleeps(&mut self, index: usize, hidden: bool) {
        if self.hosts[index].asleep.is_some() || !self.hosts[index].powered {
            return;
        }
        self.note(Some(index), || format!("sleeps{}", if hidden { ", hidden from its clocks" } else { "" }));
        self.hosts[index].asleep = Some(HostSuspension { since: self.now, hidden });
        for item in 0..self.things.len() {
            self.changed(index, item);
        }
    }

    /// Wakes a machine. Its daemon is scheduled `late` after that.
    pub(super) fn machine_wakes(&mut self, index: usize, late: Duration, dies: bool) {
        self.well(index);
        let now = self.now;
        let Some(sleep) = self.hosts[index].asleep.take() else { return };
        let slept = now.since(sleep.since);
        self.note(Some(index), || format!("wakes after {slept:?}"));
        let host = &mut self.hosts[index];
        let mut latest = now;
        for (item, address) in host.addresses.iter_mut().enumerate() {
            let Some(address) = address else { continue };
            if let Some(fenced) = &mut address.fenced {
                *fenced += slept;
                address.fence_look = Some(*fenced);
                self.queue.push(*fenced, WorldEvent::Fence { host: index, item });
            }
            address.ends = address.ends.map(|ends| ends + slept);
            if let Some(expires) = &mut address.expires {
                *expires += slept;
                address.look = Some(*expires);
                self.queue.push(*expires, WorldEvent::Expire { host: index, item });
            }
            latest = latest.max(address.falls_silent().unwrap_or(latest));
        }
        if !sleep.hidden && planted!(MonotonicClock) {
            host.clock.lose(now, slept);
        } else if sleep.hidden {
            host.clock.lose(now, slept);
            // Exception X4: no clock of this machine knows of the pause.
            self.hosts[index].unaware = Some((sleep.since, now));
            self.hosts[index].unaware_until = Some(now + self.lease + MAX_BUSY_EXPIRY_DELAY);
            self.excuse(index, self.lease + MAX_BUSY_EXPIRY_DELAY, "X4");
        } else {
            let known = host.clock.local(now).since(host.clock.local(sleep.since));
            host.slept = Some(host.slept.unwrap_or_default() + known);
        }
        let host = &mut self.hosts[index];
        host.busy_until = host.busy_until.max(now + late);
        // Wake-ups that were planned before the sleep may be lost.
        host.wake_at = None;
        if dies {
            self.kill(index, DiskAfterCrash::Kept);
        }
        let runs = self.hosts[index].node.is_some() && self.hosts[index].frozen.is_none();
        if runs && !sleep.hidden {
            // Exception X2 lasts until the daemon is scheduled and its down hook is done. If hooks
            // fail or are slow, the kernel ends the address, and in a slow loop the rest waits for
            // some turns.
            let host = &self.hosts[index];
            let bad = host.hook_trouble.is_some() || !host.each.is_zero();
            let span = late + Duration::from_millis(5) + host.each * 4;
            self.excuse(index, if bad { span.max(latest.since(now)) } else { span }, "X2");
        } else if !runs {
            super::reached!("world: resumed from suspend with the daemon stopped or dead");
            // Exception X3: no daemon runs that could compare the clocks. The kernel ends the
            // addresses, and the guard the other items.
            let span = latest.since(now).max(super::guard::RELEASE_DELAY);
            self.excuse(index, span + Duration::from_millis(1), "X3");
        }
        for item in 0..self.things.len() {
            self.changed(index, item);
        }
        if dies {
            let token = self.token();
            self.hosts[index].kept_down = Some(token);
            let at = now + Duration::from_millis(300);
            self.queue.push(at, WorldEvent::Start { host: index, token });
        }
        // Programs continue before their daemon learns that they have ended.
        for (id, item, up) in std::mem::take(&mut self.hosts[index].held_up) {
            self.effect(index, id, item, up);
        }
        self.pump(index);
    }
}

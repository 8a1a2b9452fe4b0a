//! The announcer: sends what the modules `pace` and `neighbours` decide. The module
//! `takeover_check` handles the check after a takeover.
//!
//! ```text
//!  hooks, links, SIGUSR1 ─► start_announcing ─► Pacer ─► frames to all ─► frames to each neighbour
//!                                                            │
//!        this server's neighbours ─► bus ─► the others'      └► Proofs ─► bus ─► another server
//!                                                                                   │ looks
//!                                       event, status ◄─ answer ◄─ bus ◄────────────┘
//! ```
//!
//! One task does all of this, under the lock that hooks hold too, so that no frame can follow a
//! `down`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::{Announce, Notify};
use ipnet::IpNet;
use tokio::sync::Notify as Bell;
use tokio::task::AbortHandle;

use super::announce;
use super::lan::Lans;
use super::look::Looks;
use super::neighbours::{self, ToldNeighbours};
use super::pace::{AnnounceKind, Next, Pacer};
use super::same_mac::SameMacs;
use super::takeover_check::{Proofs, read_question, read_reply};
use crate::ip::{AddressState, World};
use crate::linux::clock;
use crate::linux::interfaces::{Link, address_of};
use crate::linux::sys;
use crate::system::bus::{Bus, topic};

/// A turn that is later than this shows that the process was stopped. Announcements that became due
/// meanwhile are skipped.
const LATE: Duration = Duration::from_millis(500);
/// How many announcements are sent in one turn; other tasks of this thread run in between.
const BATCH: usize = 64;
/// How long a reading of the kernel's caches is reused, however many addresses move.
const FRESH: Duration = Duration::from_secs(1);
/// The longest sleep of the announcer, so that a new member soon learns of the neighbours.
const NAP: Duration = Duration::from_secs(10);
/// How soon a new member learns of them.
const WELCOME: Duration = Duration::from_millis(500);

/// The announcements of a daemon that are still to be sent and confirmed, with the data that they
/// need. Addresses are positions in the list of parts.
pub(crate) struct AnnounceQueue {
    pub(crate) pacer: Pacer<usize>,
    pub(crate) proofs: Proofs<usize>,
    pub(crate) looks: Looks,
    pub(crate) lans: Lans,
    /// The neighbours that other servers reported.
    pub(crate) told: ToldNeighbours,
    settings: Notify,
    pub(crate) same_macs: SameMacs,
    /// Addresses with a hardware address of their own, for which another host with that has to be
    /// looked for.
    own_macs: BTreeSet<usize>,
    /// Addresses that were announced to all, but not yet to individual neighbours.
    alone: BTreeSet<usize>,
    /// Items for which a probe has to be sent when there is time.
    pub(crate) probes: BTreeSet<usize>,
    /// Addresses that another server has confirmed, with that server.
    pub(crate) confirmed: BTreeMap<usize, usize>,
    /// The networks of this host's links, each with the host's address there.
    networks: Option<Vec<(u32, IpNet)>>,
    /// This host's neighbours, with the time at which they were read.
    near: Option<(Time, Arc<[neighbours::Neighbour]>)>,
    /// When to report this server's neighbours to the others next.
    share: Time,
    pub(crate) members: Vec<usize>,
    /// The time of the announcer's next turn.
    planned: Option<Time>,
    /// Whether a listener for answers runs, for ARP and for NDP.
    pub(crate) listens: [bool; 2],
}

/// The part of the announcer that can be used without locking the state.
pub(crate) struct Outside {
    /// `None` for addresses that belong to no system: then no other server is involved.
    pub(crate) bus: Option<Arc<Bus>>,
    /// The other servers that may be asked who answers for an address, in this order, each with its
    /// own addresses.
    peers: Mutex<Vec<(usize, Vec<IpAddr>)>>,
    /// Wakes the announcer when there is something to do before the end of its sleep.
    pub(crate) bell: Arc<Bell>,
    task: OnceLock<AbortHandle>,
}

impl Outside {
    pub(crate) fn new(bus: Option<Arc<Bus>>, peers: Vec<(usize, Vec<IpAddr>)>) -> Self {
        Self { bus, peers: Mutex::new(peers), bell: Arc::default(), task: OnceLock::new() }
    }

    pub(crate) fn peers(&self) -> Vec<usize> {
        self.known().iter().map(|(number, _)| *number).collect()
    }

    /// Returns the own addresses of the server with this number.
    pub(crate) fn addresses_of(&self, number: usize) -> Vec<IpAddr> {
        self.known()
            .iter()
            .find(|(known, _)| *known == number)
            .map(|(_, all)| all.clone())
            .unwrap_or_default()
    }

    pub(crate) fn known(&self) -> MutexGuard<'_, Vec<(usize, Vec<IpAddr>)>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_peers(&self, peers: Vec<(usize, Vec<IpAddr>)>) {
        *self.known() = peers;
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl AnnounceQueue {
    pub(crate) fn new(settings: Notify) -> Self {
        Self {
            pacer: Pacer::new(settings.rate),
            proofs: Proofs::default(),
            looks: Looks::new(settings.rate),
            lans: Lans::default(),
            told: ToldNeighbours::default(),
            settings,
            same_macs: SameMacs::default(),
            own_macs: BTreeSet::new(),
            alone: BTreeSet::new(),
            probes: BTreeSet::new(),
            confirmed: BTreeMap::new(),
            networks: None,
            near: None,
            share: clock::now() + WELCOME,
            members: Vec::new(),
            planned: None,
            listens: [false; 2],
        }
    }

    /// Handles an address of this host that came or went, perhaps with its network.
    pub(crate) fn notice(&mut self, net: IpNet) {
        if net.prefix_len() < net.max_prefix_len() {
            self.networks = None;
        }
    }

    pub(crate) fn is_announcing(&self, part: usize) -> bool {
        self.pacer.is_announcing(part)
    }

    /// Skips the announcements that became due while this process was stopped. Those that start
    /// after this call are not affected.
    pub(crate) fn catch_up(&mut self, now: Time) {
        if self.planned.take().is_some_and(|planned| now.since(planned) > LATE) {
            self.pacer.skip(now);
        }
    }

    /// Takes changed settings, which are those of all systems together.
    pub(crate) fn configure(&mut self, settings: Notify) {
        self.pacer.set_rate(settings.rate);
        self.settings = settings;
    }

    /// Stops all announcements of this address, and the questions about it.
    pub(crate) fn stop(&mut self, part: usize) {
        self.pacer.stop(part);
        self.proofs.stop(part);
        self.alone.remove(&part);
        self.own_macs.remove(&part);
        self.confirmed.remove(&part);
    }
}

impl World {
    /// Starts the task that announces. Needs a runtime.
    pub(crate) fn start_announcer(self: &Arc<Self>) {
        let start = || tokio::spawn(run(Arc::downgrade(self), Arc::clone(&self.outside.bell))).abort_handle();
        self.outside.task.get_or_init(start);
    }

    /// Announces an item from the beginning of its schedule: at once, as far as the daemon's pace
    /// allows, and then for as long as it is here. Another server is asked to check who answers.
    /// Addresses are not announced if their links have no neighbours, or if their lifetime has
    /// ended.
    pub(crate) fn start_announcing(self: &Arc<Self>, state: &mut AddressState, item: usize) {
        self.start_announcer();
        state.stop_announcing(item);
        let parts = state.items[item].parts.clone();
        // A process that was stopped may first notice here that the lifetime of an address has
        // ended.
        if state.parts[parts.clone()].iter().any(crate::ip::Part::is_over) {
            return;
        }
        let now = clock::now();
        for part in parts {
            if state.link_of(&state.parts[part]).is_some_and(Link::announces) {
                state.voice.pacer.start(part, state.items[item].announce.clone(), now);
            }
        }
        state.voice.lans.hurry(now);
        self.speak(state, now);
        self.wake(state, now);
    }

    /// Wakes the announcer, which sleeps until its next known task, because there is a new one.
    pub(crate) fn wake(&self, state: &mut AddressState, now: Time) {
        state.voice.planned = Some(now);
        self.outside.bell.notify_one();
    }

    /// Sends the announcements that are due, and returns when there are more; `None` if there are
    /// none.
    pub(crate) fn speak(&self, state: &mut AddressState, now: Time) -> Option<Time> {
        state.voice.catch_up(now);
        let mut routers = BTreeMap::new();
        for _ in 0..BATCH {
            let now = clock::now();
            let (part, what) = match state.voice.pacer.next(now) {
                Next::Send(part, what) => (part, what),
                Next::At(at) => return Some(at),
                Next::Never => return None,
            };
            if state.parts[part].is_over() {
                state.voice.stop(part);
                continue;
            }
            let sent = self.send(state, part, what, &mut routers);
            state.voice.pacer.sent(part, what, sent, now);
            if state.parts[part].net.addr().is_ipv4() {
                state.voice.pacer.heard(sent, now);
            }
            if matches!(what, AnnounceKind::All(_)) && state.parts[part].own.is_some() {
                state.voice.own_macs.insert(part);
            }
            if what == AnnounceKind::All(0) && self.outside.bus.is_some() {
                state.voice.alone.insert(part);
                self.check_takeover(state, part, now);
            }
        }
        Some(now)
    }

    /// Announces an address to all once, regardless of its schedule, because another host claims
    /// it. Another server is asked who answers now.
    pub(crate) fn defend(&self, state: &mut AddressState, part: usize) {
        self.send(state, part, AnnounceKind::All(0), &mut BTreeMap::new());
        let now = clock::now();
        self.check_takeover(state, part, now);
        self.wake(state, now);
    }

    /// Starts to ask who answers for an address that was announced, unless that is under way.
    fn check_takeover(&self, state: &mut AddressState, part: usize, now: Time) {
        let proven = self.outside.bus.is_some() && state.items[state.item_of(part)].proven;
        if proven && !state.voice.proofs.is_asking(part) {
            state.voice.proofs.start(part, now);
        }
    }

    /// Sends the frames of one announcement, and returns their number.
    fn send(
        &self,
        state: &AddressState,
        part: usize,
        what: AnnounceKind,
        routers: &mut BTreeMap<u32, bool>,
    ) -> u32 {
        let (item, part) = (state.item_of(part), &state.parts[part]);
        let Some(link) = state.link_of(part).filter(|link| link.announces()) else { return 0 };
        let Some(mac) = link.mac else { return 0 };
        let address = part.net.addr();
        let router =
            address.is_ipv6() && *routers.entry(link.index).or_insert_with(|| forwards_ipv6(&link.name));
        let frames = match what {
            AnnounceKind::All(round) => {
                let mut frames = announce::frames(address, mac, router);
                // A request and a reply in turn, unless the config has a schedule of its own.
                if state.items[item].announce == Announce::default() {
                    let one = round as usize % frames.len();
                    frames = vec![frames.swap_remove(one)];
                }
                frames
            }
            AnnounceKind::To(target) => match target.mac {
                Some(at) => announce::directed(address, mac, router, target.ip, at),
                None => announce::question(target.ip, address, mac).into_iter().collect(),
            },
        };
        for frame in &frames {
            if let Err(error) = sys::send_frame(&self.raw, link.index, frame) {
                tracing::warn!(%address, interface = link.name, %error, "announcement not sent");
            }
        }
        u32::try_from(frames.len()).unwrap_or(u32::MAX)
    }

    /// Does everything that is due, and returns when there is more.
    fn turn(self: &Arc<Self>) -> Time {
        let mut state = self.lock();
        let state = &mut *state;
        let now = clock::now();
        let mut next = now + NAP;
        let mut more = |at: Option<Time>| next = at.map_or(next, |at| next.min(at));
        more(self.speak(state, now));
        // One address per turn, so that announcements to all are not delayed.
        if let Some(part) = state.voice.alone.pop_first() {
            let targets = state.targets(part, now);
            state.voice.pacer.tell(part, targets);
            more(Some(now));
        }
        while let Some(part) = state.voice.own_macs.pop_first() {
            self.ask_same_mac(state, part);
        }
        more(self.ask_scheduled(state, now));
        if let Some(bus) = &self.outside.bus {
            self.share(state, bus, now);
            self.ask(state, bus, now);
            more(Some(self.watch_lans(state, bus, now)));
            let work = state.voice.looks.work(now);
            state.voice.pacer.heard(u32::try_from(work.frames.len()).unwrap_or(u32::MAX), now);
            for (index, frame) in work.frames {
                if let Err(error) = sys::send_frame(&self.raw, index, &frame) {
                    tracing::debug!(%error, "cannot ask who has an address");
                }
            }
            self.reply(bus, work.found);
            let share = (!state.voice.settings.arp_cache.is_zero()).then_some(state.voice.share);
            [share, state.voice.proofs.next(), state.voice.looks.next()].into_iter().for_each(more);
        }
        state.voice.planned = Some(next);
        next
    }

    /// Reports this server's neighbours to the others, when it is time.
    fn share(&self, state: &mut AddressState, bus: &Bus, now: Time) {
        let interval = state.voice.settings.arp_cache;
        let members = bus.members();
        if members.iter().any(|member| !state.voice.members.contains(member)) {
            state.voice.share = state.voice.share.min(now + WELCOME);
        }
        state.voice.members = members;
        if interval.is_zero() || now < state.voice.share {
            return;
        }
        state.voice.share = now + interval;
        let links: BTreeSet<u32> =
            state.parts.iter().filter_map(|part| Some(state.link_of(part)?.index)).collect();
        let near = state.near(now);
        // Its own addresses come first: another server may know nobody on that network.
        let own = state.networks().to_vec();
        let own = own.into_iter().filter(|(at, _)| links.contains(at)).filter_map(|(at, net)| {
            let is_item = state.others.parts_of(net.addr()).next().is_some();
            Some((net.addr(), state.links.get(&at)?.mac?)).filter(|_| !is_item)
        });
        let near = near.iter().filter(|one| links.contains(&one.index)).map(|one| (one.ip, one.mac));
        for message in neighbours::encode(own.chain(near).filter(|(ip, _)| !is_link_local(*ip))) {
            bus.say(None, topic::NEIGHBOURS, message);
        }
    }

    /// Handles a message from the announcer of another server.
    pub(crate) fn heard(self: &Arc<Self>, from: usize, about: u8, message: &[u8]) {
        let mut state = self.lock();
        let now = clock::now();
        match about {
            topic::NEIGHBOURS => {
                let mut subnets: Vec<_> = state.networks().iter().map(|(_, net)| net.trunc()).collect();
                // This server may have no address of its own where the clients of an item are.
                subnets.extend(state.voice.lans.networks());
                let interval = state.voice.settings.arp_cache;
                state.voice.told.take(message, &subnets, interval, now);
            }
            topic::RESOLVE => {
                if let Some((number, addresses)) = read_question(message) {
                    self.start_looking(&mut state, (from, number), &addresses, now);
                }
            }
            topic::RESOLVED => {
                let Some((number, answers)) = read_reply(message) else { return };
                for (ip, answer) in answers {
                    state.voice.lans.take(number, ip, &answer);
                    self.take_answer(&mut state, from, number, ip, &answer, now);
                }
                self.outside.bell.notify_one();
            }
            _ => {}
        }
    }
}

impl AddressState {
    /// Returns the item to which an address belongs.
    pub(crate) fn item_of(&self, part: usize) -> usize {
        // Places that are used again keep the ascending order.
        self.items.partition_point(|held| held.parts.end <= part)
    }

    /// Returns the neighbours to which an address is announced individually.
    fn targets(&mut self, part: usize, now: Time) -> Vec<super::pace::Target> {
        let address = self.parts[part].net;
        let Some(index) = self.link_of(&self.parts[part]).map(|link| link.index) else { return Vec::new() };
        let notify = Arc::clone(&self.items[self.item_of(part)].notify);
        if !notify.known && notify.nets.is_empty() {
            return Vec::new();
        }
        let host = |net: &IpNet| net.prefix_len() == net.max_prefix_len();
        let subnet = if host(&address) {
            let all =
                self.networks().iter().filter(|(at, net)| *at == index && net.contains(&address.addr()));
            all.map(|(_, net)| net.trunc()).max_by_key(IpNet::prefix_len)
        } else {
            Some(address.trunc())
        };
        let Some(subnet) = subnet else { return Vec::new() };
        let own: Vec<_> = self.networks().iter().map(|(_, net)| net.addr()).collect();
        let near = if notify.known { self.near(now) } else { Arc::default() };
        let none = ToldNeighbours::default();
        let told = if notify.known { &self.voice.told } else { &none };
        let seen = near.iter().filter(|one| one.index == index).map(|one| (one.ip, one.mac));
        let is_mine = |ip: IpAddr| own.contains(&ip) || self.others.parts_of(ip).next().is_some();
        let mut targets = neighbours::targets(address.addr(), subnet, seen, told, &notify.nets, is_mine, now);
        // Clients come before the other servers.
        targets.sort_by_key(|target| (target.mac.is_none(), self.servers.contains(&target.ip)));
        targets
    }

    /// Returns the networks of this host's links: its own addresses that have one.
    pub(crate) fn networks(&mut self) -> &[(u32, IpNet)] {
        if self.voice.networks.is_none() {
            match self.netlink.addresses() {
                Ok(all) => {
                    let nets =
                        all.iter().filter_map(|message| Some((message.header.index, address_of(message)?)));
                    self.voice.networks =
                        Some(nets.filter(|(_, net)| net.prefix_len() < net.max_prefix_len()).collect());
                }
                Err(error) => tracing::warn!(%error, "cannot list the addresses"),
            }
        }
        self.voice.networks.as_deref().unwrap_or_default()
    }

    /// Returns this host's neighbours, from a recent reading.
    pub(crate) fn near(&mut self, now: Time) -> Arc<[neighbours::Neighbour]> {
        if let Some((read, near)) = &self.voice.near
            && now.since(*read) < FRESH
        {
            return Arc::clone(near);
        }
        let near: Arc<[_]> = match self.netlink.neighbours() {
            Ok(all) => all
                .into_iter()
                .filter(|(_, ip, mac)| neighbours::is_host(*ip, *mac))
                .map(|(index, ip, mac)| neighbours::Neighbour { index, ip, mac })
                .collect(),
            Err(error) => {
                tracing::warn!(%error, "cannot read the neighbour cache");
                Arc::default()
            }
        };
        self.voice.near = Some((now, Arc::clone(&near)));
        near
    }
}

pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Runs the announcer until the world is gone. May be aborted at any time.
async fn run(world: Weak<World>, bell: Arc<Bell>) {
    loop {
        let next = match world.upgrade() {
            Some(world) => world.turn(),
            None => return,
        };
        let pause = next.since(clock::now());
        if pause.is_zero() {
            tokio::task::yield_now().await;
            continue;
        }
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = bell.notified() => {}
        }
    }
}

/// Returns whether this host is a router on `interface`, which its advertisements must state.
fn forwards_ipv6(interface: &str) -> bool {
    let path = format!("/proc/sys/net/ipv6/conf/{interface}/forwarding");
    fs::read_to_string(path).is_ok_and(|text| text.trim() != "0")
}

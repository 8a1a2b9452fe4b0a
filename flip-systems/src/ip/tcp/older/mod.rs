//! Lets open TCP connections stay with the former holder of an address after a planned move
//! (`finish`), until they end.
//!
//! ```text
//!  new holder                                        former holder
//!  ──────────                                        ─────────────
//!  asks who has the address ──────────── Asks ─────► has it, and open connections
//!  proves the way there     ◄─────────── Wants ────  names its hardware address
//!  opens the bridge to it
//!  takes the address        ──────────── Passes ───► keeps the address unseen instead of deleting it
//!  passes older packets on  ◄─────────── Serves ───  counts them every second
//!  closes the bridge        ◄─────────── Serves 0 ─  none is left, or their time is up
//! ```
//!
//! The kernels do the work: nftables on the new holder (`bridge`), a routing table on the former
//! one (`unseen`). So a daemon that restarts breaks nothing. It finds what its last life left, and
//! hears the rest from the others. If either daemon is gone for good, timeouts of the kernels end
//! all of it.
//!
//! A server that does not know these messages never answers, and the address moves as without
//! `finish`. So it does after a failed check or the death of its holder, because there the former
//! holder does not serve any more, or is not asked.

mod books;
mod bridge;
pub(crate) mod detour;
mod message;
pub(crate) mod unseen;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use flip_core::Time;
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use flip_core::limits::HANDOVER;
use ipnet::IpNet;
use netlink_sys::AsyncSocketExt;
use tokio::sync::Notify;

use self::books::{Books, Bridged, LONGER, Reaction, ServedAddress};
use self::bridge::{Bridge, Device, FormerWay};
use self::detour::{Detours, Want};
use self::message::{OlderMessage, OlderReport, OlderWord};
use self::unseen::Unseen;
use crate::ip::address::PROTOCOL;
use crate::ip::arp::announce;
use crate::ip::arp::listen::ConflictListener;
use crate::ip::{AddressState, Removed, World, fence};
use crate::linux::clock;
use crate::linux::mac::Mac;
use crate::linux::netlink::{DATAGRAM, Netlink};
use crate::linux::sockdiag::FoundConnection;
use crate::linux::sys;
use crate::system::bus::topic;

/// How long a server waits for the former holder before it takes an address. It waits no longer
/// when all others have answered.
const ANSWER: Duration = Duration::from_millis(500);
/// How long a former holder waits for the new one before it releases the address, which the new one
/// already has.
const LEAVE: Duration = Duration::from_secs(1);
/// How often a question is asked within that time.
const QUESTIONS: u32 = 4;
/// The interval between two counts of the connections.
const TURN: Duration = Duration::from_secs(1);
/// The same while a former holder is down, and its host may live.
const DOUBT: Duration = Duration::from_millis(250);
/// How long until the first count. Many connections end soon after the move.
const FIRST_TURN: Duration = Duration::from_millis(50);
/// How long a former holder listens after it has named a way.
const LISTEN: Duration = Duration::from_secs(10);
/// How long ending the last connections may take.
const END: Duration = Duration::from_secs(2);

/// The older connections that this server knows of.
pub(crate) struct Older {
    books: Mutex<Books>,
    /// Notified when another server has answered.
    answered: Notify,
}

impl Older {
    pub(crate) fn new(mark: u8) -> Self {
        let books = Books {
            mark,
            bridge: Bridge::new(mark - PROTOCOL),
            wants: BTreeMap::new(),
            lacks: BTreeMap::new(),
            detours: Detours::default(),
            listens: [None; 2],
            refused: BTreeSet::new(),
            passes: BTreeMap::new(),
            bridged: BTreeMap::new(),
            served: BTreeMap::new(),
            reports: BTreeMap::new(),
            stops: false,
            stands: false,
            found: Time::ZERO,
            tends: false,
            watches: false,
        };
        Self { books: Mutex::new(books), answered: Notify::new() }
    }

    /// Returns whether the older connections of an address are passed on to its former holder.
    pub(crate) fn is_bridged(&self, address: IpAddr) -> bool {
        self.books().bridged.contains_key(&address)
    }

    fn books(&self) -> MutexGuard<'_, Books> {
        // Nothing panics between two changes that belong together.
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether an item comes or leaves for this reason because somebody planned it, and its
/// former holder is well.
const fn is_planned(reason: Reason) -> bool {
    match reason {
        Reason::Home | Reason::Leave | Reason::Failback | Reason::Drain | Reason::Shutdown => true,
        Reason::Failover
        | Reason::Adopted
        | Reason::Drift
        | Reason::Isolated
        | Reason::LeaseLost
        | Reason::Confirmed
        | Reason::HealthCheck
        | Reason::Inactive
        | Reason::Unusable
        | Reason::Conflict
        | Reason::OtherConfig
        | Reason::Removed
        | Reason::Redefined
        | Reason::HookFailed
        | Reason::HookDone => false,
    }
}

impl AddressState {
    /// Returns the device of an address whose connections can stay with a former holder: it has
    /// neighbours, and no routes, rules or link that leave with the address.
    fn device_of(&self, part: usize) -> Option<Device> {
        let part = &self.parts[part];
        let is_plain = part.own.is_none() && part.routes.is_empty() && part.rules.is_empty() && !part.routed;
        let link = self.link_of(part).filter(|link| is_plain && link.announces())?;
        Some(Device { index: link.index, name: link.name.clone(), mac: link.mac? })
    }

    /// Returns how an address is kept for its open connections.
    fn unseen(&self, part: usize, open: &[FoundConnection]) -> Option<Unseen> {
        let address = self.parts[part].net.addr();
        let near = |net: &&IpNet| net.contains(&address) && net.addr() != address;
        Some(Unseen {
            address,
            device: self.device_of(part)?,
            own: self.own.iter().find(near).map(IpNet::addr),
            has_own_clients: open.iter().any(|one| one.remote.0 == address),
        })
    }

    /// Returns the device of an address that is here.
    fn device_with(&self, address: IpAddr) -> Option<Device> {
        self.others.parts_of(address).find(|part| self.parts[*part].present).and_then(|at| self.device_of(at))
    }
}

/// Addresses with their open connections.
pub(crate) type Kept = Vec<(IpAddr, Vec<FoundConnection>)>;

impl World {
    /// Returns how long connections of an address may stay with its former holder; `None` if they
    /// end with the move.
    fn finish(&self, address: IpAddr) -> Option<Duration> {
        self.connections.get()?.finish(address)
    }

    /// Returns the addresses of an item that have `finish`, if it moves as planned.
    fn finishing(&self, item: usize, reason: Reason) -> Vec<IpAddr> {
        if !is_planned(reason) || self.connections.get().is_none_or(|all| !all.finishes()) {
            return Vec::new();
        }
        let state = self.lock();
        let parts = state.items[item].parts.clone();
        let plain = parts.filter(|part| state.device_of(*part).is_some());
        let addresses = plain.map(|part| state.parts[part].net.addr());
        addresses.filter(|address| self.finish(*address).is_some()).collect()
    }

    fn tell_of_older(self: &Arc<Self>, to: Option<usize>, messages: &[OlderMessage]) {
        let Some(bus) = &self.outside.bus else { return };
        for v6 in [false, true] {
            let names_a_way =
                |message: &OlderMessage| message.address.is_ipv6() == v6 && message.word.names_a_way();
            if messages.iter().any(names_a_way) {
                self.listen_for_proofs(v6);
            }
        }
        for datagram in message::pack(messages) {
            // A lost message is repeated, or the address moves as without `finish`.
            let _ = bus.say(to, topic::OLDER, datagram);
        }
    }

    /// Repeats a question about addresses until all are answered, or the time is over.
    async fn ask_about(
        self: &Arc<Self>,
        question: impl Fn(IpAddr) -> Option<OlderMessage>,
        (addresses, limit): (&[IpAddr], Duration),
        answers: impl Fn(&Books, IpAddr) -> bool,
    ) {
        if self.outside.bus.as_ref().is_none_or(|bus| bus.members().is_empty()) {
            return;
        }
        for _ in 0..QUESTIONS {
            let until = tokio::time::Instant::now() + limit / QUESTIONS;
            let mut open = addresses.to_vec();
            open.retain(|address| !answers(&self.older.books(), *address));
            self.tell_of_older(None, &open.into_iter().filter_map(&question).collect::<Vec<_>>());
            loop {
                let answered = self.older.answered.notified();
                let mut answered = std::pin::pin!(answered);
                answered.as_mut().enable();
                if addresses.iter().all(|address| answers(&self.older.books(), *address)) {
                    return;
                }
                if tokio::time::timeout_at(until, answered).await.is_err() {
                    break;
                }
            }
        }
    }

    /// Asks who has the addresses of an item, before this server takes it in a planned move.
    pub(crate) async fn ask_former_holder(self: &Arc<Self>, item: usize, reason: Reason) {
        let addresses = self.finishing(item, reason);
        if addresses.is_empty() {
            return;
        }
        self.older.books().begin_to_ask(&addresses);
        let up = self.outside.bus.as_ref().map_or_else(Vec::new, |bus| bus.members());
        let peers: Vec<_> = self.outside.peers().into_iter().filter(|peer| up.contains(peer)).collect();
        let question = |address| Some(OlderMessage { address, word: OlderWord::Asks });
        let answers = |books: &Books, address| books.is_answered(address, &peers);
        self.ask_about(question, (&addresses, ANSWER), answers).await;
    }

    /// Opens the bridge to the former holders that want their connections, right before an item
    /// comes. Without a bridge, these end with the move.
    pub(crate) async fn open_bridge(self: &Arc<Self>, item: usize, reason: Reason) {
        // The items of a server that stops in order come by a failover. It has told where it wants
        // its connections, and a dead one has not.
        if !is_planned(reason) && reason != Reason::Failover {
            return;
        }
        let parts = self.lock().items[item].parts.clone();
        for part in parts {
            let (address, device) = {
                let state = self.lock();
                (state.parts[part].net.addr(), state.device_of(part))
            };
            self.until_proven(address).await;
            if self.older.books().detours.has_failed(address, clock::now()) {
                tracing::info!(
                    %address,
                    "packets of clients do not get from here to the former holder, because the network drops \
                     senders that it does not know: open connections end with the move"
                );
            }
            let wants = self.older.books().wants.remove(&address);
            let wants = wants.filter(|(_, _, since)| clock::now().since(*since) < HANDOVER);
            let Some((from, to, _)) = wants else { continue };
            let (Some(device), Some(finish)) = (device, self.finish(address)) else { continue };
            let way = FormerWay { address, device, to };
            self.bridge(Bridged::new(from, way, finish, clock::now())).await;
        }
        self.tend();
    }

    /// Waits for the proof of the way to a former holder, if there is one that wants its
    /// connections.
    async fn until_proven(&self, address: IpAddr) {
        loop {
            let mut answered = std::pin::pin!(self.older.answered.notified());
            answered.as_mut().enable();
            let left = self.older.books().detours.left(address, clock::now());
            if left.is_zero() {
                return;
            }
            // Without an answer, the proof has failed.
            let _ = tokio::time::timeout(left, answered).await;
        }
    }

    /// Opens one bridge. Returns whether it is open.
    async fn bridge(self: &Arc<Self>, bridged: Bridged) -> bool {
        let (address, now) = (bridged.way.address, clock::now());
        if !self.older.books().begin(&bridged, now) {
            return false;
        }
        // Those that begin during this list are known to the table.
        let own = self.open_to(address).await;
        let is_open = self.older.books().pass_on(bridged, &own, now);
        self.watch_bridge();
        is_open
    }

    /// Opens the bridge to a former holder that was not heard before the address came.
    fn bridge_late(self: &Arc<Self>, from: usize, way: FormerWay, finish: Duration) {
        let (world, now) = (Arc::clone(self), clock::now());
        tokio::spawn(async move {
            let (address, mac) = (way.address, way.device.mac);
            if world.bridge(Bridged::new(from, way, finish, now)).await {
                world.tell_of_older(Some(from), &[OlderMessage { address, word: OlderWord::Passes(mac) }]);
                world.tend();
            }
        });
    }

    /// Returns the open connections of an address that this host has.
    async fn open_to(&self, address: IpAddr) -> Vec<FoundConnection> {
        let Some(connections) = self.connections.get().cloned() else { return Vec::new() };
        // The runtime may end meanwhile.
        let open = tokio::task::spawn_blocking(move || connections.of(&[address])).await.unwrap_or_default();
        open.into_iter().flat_map(|(_, open)| open).collect()
    }

    /// Starts to watch the table, if there is a bridge.
    fn watch_bridge(self: &Arc<Self>) {
        let mut books = self.older.books();
        if books.bridged.is_empty() || std::mem::replace(&mut books.watches, true) {
            return;
        }
        let task = tokio::spawn(watch(Arc::downgrade(self))).abort_handle();
        drop(books);
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).all.push(task);
    }

    /// Opens all bridges again after another program deleted a part of the table.
    async fn restore_bridges(self: &Arc<Self>) {
        let bridged = self.older.books().take_bridges();
        let any = !bridged.is_empty();
        for bridged in bridged {
            self.bridge(bridged).await;
        }
        if any {
            tracing::info!(
                "somebody else changed the bridge of older connections in nftables: it is put back"
            );
        }
    }

    /// Tells the former holders of an item that it is here, and that their connections may go on.
    pub(crate) fn confirm_bridge(self: &Arc<Self>, item: usize) {
        let state = self.lock();
        let parts = state.items[item].parts.clone();
        let here = parts.filter_map(|part| Some((state.parts[part].net.addr(), state.device_of(part)?.mac)));
        let here: Vec<_> = here.collect();
        drop(state);
        let mut books = self.older.books();
        let mut messages = Vec::new();
        for (address, mac) in here {
            books.is_back(address);
            if let Some(bridged) = books.bridged.get(&address) {
                messages.push((bridged.from, OlderMessage { address, word: OlderWord::Passes(mac) }));
            }
        }
        drop(books);
        messages.into_iter().for_each(|(to, message)| self.tell_of_older(Some(to), &[message]));
    }

    /// Closes the bridge for an item that did not come.
    pub(crate) fn abandon_bridge(&self, item: usize) {
        let addresses: Vec<_> = self.lock().addresses_of(item).collect();
        let mut books = self.older.books();
        addresses.into_iter().for_each(|address| books.close(address));
    }

    /// Returns the open connections of an item that may go on when it leaves this server, because
    /// the new holder passes them on.
    pub(crate) async fn ask_new_holder(self: &Arc<Self>, item: usize, reason: Reason) -> Kept {
        let mut kept = Vec::new();
        let addresses = self.finishing(item, reason);
        if addresses.is_empty() {
            return kept;
        }
        let Some(connections) = self.connections.get().cloned() else { return kept };
        let all = tokio::task::spawn_blocking(move || connections.of(&addresses));
        // The runtime may end meanwhile.
        kept = all.await.unwrap_or_default();
        kept.retain(|(_, open)| !open.is_empty());
        let addresses: Vec<_> = kept.iter().map(|(address, _)| *address).collect();
        let question = |address| {
            let device = self.lock().device_with(address)?;
            Some(OlderMessage { address, word: OlderWord::Wants(device.mac) })
        };
        self.older.books().refused.clear();
        let answers = |books: &Books, at| books.passes.contains_key(&at) || books.refused.contains(&at);
        self.ask_about(question, (&addresses, LEAVE), answers).await;
        let books = self.older.books();
        kept.retain(|(address, _)| books.passes.contains_key(address));
        kept
    }

    /// Keeps addresses unseen that are about to leave with open connections.
    pub(crate) fn keep_unseen(&self, state: &mut AddressState, item: usize, kept: Kept) {
        for (address, open) in kept {
            let part = state.items[item].parts.clone().find(|part| state.parts[*part].net.addr() == address);
            let unseen = part.and_then(|part| state.unseen(part, &open));
            let (Some(unseen), Some(finish)) = (unseen, self.finish(address)) else { continue };
            match unseen::keep(&mut state.netlink, state.mark, &unseen, finish + LONGER) {
                Ok(()) => {
                    let connections = u32::try_from(open.len()).unwrap_or(u32::MAX);
                    tracing::info!(%address, connections, "open connections stay here until they end");
                    let served = ServedAddress { unseen, until: clock::now() + finish, connections };
                    self.older.books().served.insert(address, served);
                }
                Err(error) => {
                    tracing::warn!(%address, %error, "cannot keep open connections: they end with the move");
                }
            }
        }
    }

    /// Tells the other servers which connections this one still serves, after an item has left.
    pub(crate) fn left_connections(self: &Arc<Self>, item: usize) {
        let mut addresses: Vec<_> = self.lock().addresses_of(item).collect();
        addresses.retain(|address| self.finish(*address).is_some());
        if addresses.is_empty() {
            return;
        }
        let mut books = self.older.books();
        let mut messages = books.reports_of_served(clock::now());
        addresses.retain(|address| !books.served.contains_key(address));
        for address in addresses {
            // A bridge to this server, also one of an earlier move, would lead to nobody.
            books.passes.remove(&address);
            let next = books.next_of(address);
            messages.push(OlderMessage {
                address,
                word: OlderWord::Serves(OlderReport { next, ..OlderReport::NONE }),
            });
        }
        drop(books);
        self.tell_of_older(None, &messages);
        self.tend();
    }

    /// Handles another server's message about [`topic::OLDER`].
    pub(crate) fn heard_of_older(self: &Arc<Self>, from: usize, data: &[u8]) {
        let mut replies = Vec::new();
        for OlderMessage { address, word } in message::unpack(data) {
            let Some(finish) = self.finish(address) else { continue };
            let device = self.lock().device_with(address);
            let mut books = self.older.books();
            match word {
                OlderWord::Asks => {
                    let word = device.map_or(OlderWord::Lacks, |device| OlderWord::Wants(device.mac));
                    replies.push(OlderMessage { address, word });
                }
                OlderWord::Wants(to) => {
                    drop(books);
                    let answer = self.hear_want(Want { from, address, to, lasts: finish });
                    replies.extend(answer.map(|word| OlderMessage { address, word }));
                }
                OlderWord::Arrived(at) => {
                    drop(books);
                    self.hear_arrived(from, address.is_ipv6(), at);
                }
                OlderWord::Refuses => {
                    books.refused.insert(address);
                    books.end_soon(address);
                }
                OlderWord::Lacks => {
                    if let Some(lacks) = books.lacks.get_mut(&address) {
                        lacks.insert(from);
                    }
                }
                OlderWord::Passes(mac) => books.hear_passes(address, (from, mac), finish + LONGER),
                OlderWord::Serves(report) => match books.hear_report(address, from, report, device) {
                    Reaction::None => {}
                    Reaction::Bridge => {
                        drop(books);
                        let want = Want { from, address, to: report.at, lasts: report.left };
                        let answer = self.hear_want(want);
                        replies.extend(answer.map(|word| OlderMessage { address, word }));
                    }
                    Reaction::End => replies.push(OlderMessage { address, word: OlderWord::End }),
                },
                OlderWord::End => books.end_soon(address),
            }
        }
        self.older.answered.notify_waiters();
        self.tell_of_older(Some(from), &replies);
        self.watch_bridge();
        self.tend();
    }
}

impl World {
    /// Takes what a former holder wants, once the way there is proven. Returns the answer, if there
    /// is one yet.
    fn hear_want(self: &Arc<Self>, want: Want) -> Option<OlderWord> {
        let Want { from, address, to, .. } = want;
        let state = self.lock();
        let device = state.others.parts_of(address).find_map(|part| state.device_of(part))?;
        let is_here = state.device_with(address).is_some();
        drop(state);
        let now = clock::now();
        let mut books = self.older.books();
        if is_here && books.is_bridged_to(address, from) {
            return Some(OlderWord::Passes(device.mac));
        }
        if books.detours.is_proven(want, now) {
            drop(books);
            self.accept(want);
            return None;
        }
        let has_failed = books.detours.has_failed(address, now);
        drop(books);
        if let Some(frame) = detour::frame(address, to, device.mac)
            && let Err(error) = sys::send_frame(&self.raw, device.index, &frame)
        {
            tracing::debug!(%address, %error, "cannot prove the way to the former holder");
        }
        (is_here && has_failed).then_some(OlderWord::Refuses)
    }

    /// Takes what a former holder wants. The way there is proven.
    fn accept(self: &Arc<Self>, Want { from, address, to, lasts }: Want) {
        let device = self.lock().device_with(address);
        match device {
            Some(device) => self.bridge_late(from, FormerWay { address, device, to }, lasts),
            None => drop(self.older.books().wants.insert(address, (from, to, clock::now()))),
        }
    }

    /// Handles the answer to a proof, which may be another server's.
    fn hear_arrived(self: &Arc<Self>, from: usize, v6: bool, at: Mac) {
        if self.lock().links.values().any(|link| link.mac == Some(at)) {
            let wants = self.older.books().detours.arrived(from, v6, clock::now());
            wants.into_iter().for_each(|want| self.accept(want));
        }
    }

    /// Makes sure that this server hears proofs for some time.
    fn listen_for_proofs(self: &Arc<Self>, v6: bool) {
        let listens = self.older.books().listens[usize::from(v6)].replace(clock::now() + LISTEN);
        if listens.is_some() {
            return;
        }
        match ConflictListener::for_proofs(v6) {
            Ok(ear) => {
                let heard = |world: &Arc<Self>, _, frame: &[u8]| {
                    if let Some((address, by)) = detour::read(frame) {
                        let word = OlderWord::Arrived(by);
                        world.tell_of_older(None, &[OlderMessage { address, word }]);
                    }
                };
                let goes_on = move |world: &Self| world.awaits_proofs(v6);
                let listen =
                    ear.run_while("packets of older connections", Arc::downgrade(self), heard, goes_on);
                tokio::spawn(listen);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot listen for packets of older connections: they end with a move");
                self.older.books().listens[usize::from(v6)] = None;
            }
        }
    }

    /// Returns whether proofs are still awaited. If not, the listener ends.
    fn awaits_proofs(&self, v6: bool) -> bool {
        let until = &mut self.older.books().listens[usize::from(v6)];
        *until = until.filter(|until| *until > clock::now());
        until.is_some()
    }

    /// Finds the addresses that the last life of this daemon kept, and the bridges that it had.
    pub(crate) fn find_older(self: &Arc<Self>) {
        let state = self.lock();
        let found = self.older.books().find(&state, clock::now());
        drop(state);
        if let Err(error) = found {
            tracing::warn!(%error, "cannot look for older connections of an earlier life");
        }
        self.tend();
    }

    /// Notes that the books have changed, and starts to count connections if there are any.
    fn tend(self: &Arc<Self>) {
        self.note_change();
        let mut books = self.older.books();
        if books.is_idle() || std::mem::replace(&mut books.tends, true) {
            return;
        }
        let task = tokio::spawn(tend(Arc::downgrade(self))).abort_handle();
        drop(books);
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner).older = Some(task);
    }

    fn note_change(&self) {
        if let Some(bus) = &self.outside.bus {
            bus.older_changed.store(true, Ordering::Relaxed);
        }
    }

    /// Asks the hosts of former holders that are down whether they live. Returns whether there are
    /// any.
    fn ask_doubted(self: &Arc<Self>) -> bool {
        let up = self.outside.bus.as_ref().map_or_else(Vec::new, |bus| bus.members());
        let doubted = self.older.books().doubted(&up);
        let mut state = self.lock();
        for (server, device) in &doubted {
            let networks = state.networks();
            let on_link = self.outside.addresses_of(*server).into_iter().find_map(|address| {
                let own = networks.iter().find(|(at, net)| *at == device.index && net.contains(&address));
                Some((address, own?.1.addr()))
            });
            // Without a way to ask, only the silence of its daemon counts.
            let Some((address, own)) = on_link else { continue };
            let question = announce::question(address, own, device.mac);
            let Some(frame) = question.filter(|_| self.listen(&mut state, address.is_ipv6())) else {
                continue;
            };
            self.older.books().ask_host(*server, clock::now());
            if let Err(error) = sys::send_frame(&self.raw, device.index, &frame) {
                tracing::debug!(%error, "cannot ask whether a former holder lives");
            }
        }
        !doubted.is_empty()
    }

    /// Notes that a host answers, which may be a former holder whose daemon is down.
    pub(crate) fn hear_host(&self, mac: Mac) {
        self.older.books().hear_host(mac);
    }

    /// Counts the connections that are served here, ends those whose time is up, and tells the
    /// other servers. Closes the bridges to servers that are silent. Returns when to call this
    /// again, if anything is left to do.
    async fn take_turn(self: &Arc<Self>) -> Option<Duration> {
        let served: Vec<_> =
            self.older.books().served.iter().map(|(at, served)| (*at, served.until)).collect();
        if let Some(connections) = self.connections.get().cloned().filter(|_| !served.is_empty()) {
            let counted = tokio::task::spawn_blocking(move || {
                let over = served.iter().filter(|(_, until)| *until <= clock::now());
                over.for_each(|(address, _)| connections.end(*address, END));
                connections.of(&served.iter().map(|(address, _)| *address).collect::<Vec<_>>())
            });
            // The runtime may end meanwhile.
            let counted = counted.await.unwrap_or_default();
            let mut books = self.older.books();
            let messages = books.counted(&counted, clock::now());
            drop(books);
            self.tell_of_older(None, &messages);
        }
        let pause = if self.ask_doubted() { DOUBT } else { TURN };
        let silent = self.older.books().close_silent(clock::now());
        if !silent.is_empty() {
            let state = self.lock();
            let parts = silent.into_iter().flat_map(|address| state.others.parts_of(address));
            let here = parts.filter(|part| state.parts[*part].present);
            here.for_each(|part| self.tell_clients(&state, part));
        }
        self.note_change();
        let mut books = self.older.books();
        books.tends = !books.is_idle();
        books.tends.then_some(pause)
    }

    /// Returns the older connections that this server knows of: their item, the number of the
    /// server that serves them (`None` for this one), how many they are, and when the rest is
    /// ended.
    pub(crate) fn older_connections(&self) -> Vec<(ItemRef, Option<usize>, u32, Time)> {
        let books = self.older.books();
        let here = books.served.iter().map(|(address, one)| (*address, None, one.connections, one.until));
        let elsewhere = books.reports.iter();
        let elsewhere = elsewhere.map(|((at, server), it)| (*at, Some(*server), it.connections, it.until));
        let all: Vec<_> = here.chain(elsewhere).collect();
        drop(books);
        let state = self.lock();
        let item_of = |address| {
            let part = state.others.parts_of(address).next()?;
            Some(state.items[state.item_of(part)].at)
        };
        all.into_iter()
            .filter_map(|(address, server, many, until)| Some((item_of(address)?, server, many, until)))
            .collect()
    }

    /// Tells the other servers that this one is about to stop, and that all of its connections go
    /// on.
    pub(crate) fn will_stop(self: &Arc<Self>) {
        let state = self.lock();
        let here = (0..state.parts.len()).filter(|part| state.parts[*part].present);
        let here = here.filter_map(|part| Some((state.parts[part].net.addr(), state.device_of(part)?.mac)));
        let here = here.filter(|(address, _)| self.finish(*address).is_some());
        let mut messages: Vec<_> =
            here.map(|(address, mac)| OlderMessage { address, word: OlderWord::Wants(mac) }).collect();
        drop(state);
        let mut books = self.older.books();
        books.stops = true;
        messages.extend(books.reports_of_served(clock::now()));
        drop(books);
        self.tell_of_older(None, &messages);
    }

    /// Ends the older connections that a server with this number serves; `None` for this one.
    pub(crate) fn end_older(self: &Arc<Self>, server: Option<usize>) {
        let mut books = self.older.books();
        let Some(server) = server else {
            let all: Vec<_> = books.served.keys().copied().collect();
            return all.into_iter().for_each(|address| books.end_soon(address));
        };
        let there = books.reports.keys().filter(|(_, by)| *by == server);
        let messages: Vec<_> =
            there.map(|(address, _)| OlderMessage { address: *address, word: OlderWord::End }).collect();
        drop(books);
        self.tell_of_older(Some(server), &messages);
    }
}

async fn tend(world: Weak<World>) {
    let mut pause = FIRST_TURN;
    loop {
        tokio::time::sleep(pause).await;
        let Some(world) = world.upgrade() else { return };
        let Some(next) = world.take_turn().await else { return };
        pause = next;
    }
}

/// Restores the table whenever another program deletes it, until the world is gone. May be aborted
/// at any time.
async fn watch(world: Weak<World>) {
    let mut buffer = Vec::with_capacity(DATAGRAM);
    loop {
        let socket = match fence::notices() {
            Ok(socket) => socket,
            Err(error) => return tracing::warn!(%error, "cannot watch changes of nftables"),
        };
        loop {
            buffer.clear();
            // More notices arrived than the socket holds, and their content is lost.
            let lost = socket.recv(&mut buffer).await.is_err();
            let Some(world) = world.upgrade() else { return };
            let is_damaged = lost || world.older.books().bridge.is_damaged(&buffer);
            if is_damaged {
                world.restore_bridges().await;
            }
            if lost {
                break;
            }
        }
    }
}

/// Ends the older connections of the daemons with these marks, none of which may run, and removes
/// what they needed.
///
/// # Errors
/// When the kernel cannot list it.
pub(crate) fn release(marks: impl Iterator<Item = u8>) -> io::Result<Vec<Removed>> {
    let mut netlink = Netlink::open()?;
    let mut removed = Vec::new();
    for mark in marks {
        for (address, _) in unseen::kept(&mut netlink, mark)? {
            let error = unseen::remove(&mut netlink, mark, address, false).err();
            removed.push(Removed { what: format!("{address}, which served older connections"), error });
        }
        unseen::clean(&mut netlink, mark, &[])?;
        if let Err(error) = Bridge::new(mark - PROTOCOL).remove() {
            tracing::debug!(%error, "no table of nftables to delete");
        }
    }
    Ok(removed)
}

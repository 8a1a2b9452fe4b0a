//! The fence: no packet reaches an address whose lease has ended, whatever happens to this daemon
//! or to the kernel's timers (rule R5).
//!
//! The kernel removes an address only some time after its lifetime has ended; on an idle machine,
//! much later. So an nftables table drops packets to and from such an address unless a token
//! exists. The token has a timeout, and only a live lease renews it. The kernel checks that timeout
//! when a packet arrives, without any timer.
//!
//! ```text
//!  held4, held6   the addresses that are here under a lease
//!  live           the token, until the first of their leases ends
//!
//!  packet or ARP question for an address in held, or packet from it, and live is empty ──► dropped
//! ```
//!
//! An IPv6 neighbour may still ask for such an address: the answer comes from the address, and is
//! dropped.
//!
//! One token serves all addresses: a running daemon removes the item whose lease ends first, and
//! one that does not run renews no lease. If another program deletes the table (`nft flush
//! ruleset`), it is restored at once, see [`watch`].

#[cfg(feature = "ip")]
#[expect(unsafe_code, reason = "a forked process may do nothing but system calls")]
pub(crate) mod guard;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flip_core::Time;
use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use netlink_sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use super::World;
use super::address::{self, PROTOCOL};
use super::monitor::KERNEL_BUFFER;
use crate::ip::fence::guard::Guard;
use crate::linux::clock;
use crate::linux::netlink::{DATAGRAM, deletions};
use crate::linux::nftables::{
    ChainHook, Expression, Family, Keys, Nftables, Transaction, deletes_from, frames,
};

/// How long before the lease the token ends, because timeouts are counted in the kernel's ticks.
const EARLY: Duration = Duration::from_millis(20);

/// A token is not renewed if that would extend it by less than this.
const WORTH: Duration = Duration::from_millis(50);

/// How long to wait before asking a kernel again that refused the table.
const TRY_AGAIN: Duration = Duration::from_secs(60);

/// The sets of both tables.
const HELD4: &str = "held4";
const HELD6: &str = "held6";
const LIVE: &str = "live";

/// The protocol families of packets (NFPROTO).
const IPV4: u8 = 2;
const IPV6: u8 = 10;

/// How many addresses one transaction adds. The kernel refuses a datagram that is longer than the
/// socket's buffer, which holds some 6,000.
const AT_ONCE: usize = 2000;

/// Returns the name of the table of the daemon with this mark.
fn table(mark: u8) -> String {
    match mark - PROTOCOL {
        0 => "flip".to_owned(),
        sibling => format!("flip-{sibling}"),
    }
}

/// An address in the form that it has on a link, with the index of that link; zero if the link does
/// not exist yet.
pub(crate) type Place = (IpNet, u32);

/// The addresses that this daemon holds under leases, and the table that protects them.
pub(crate) struct Fence {
    table: String,
    nftables: Option<Nftables>,
    /// For each item, the end of its lease, and its addresses.
    items: BTreeMap<usize, (Time, Vec<Place>)>,
    /// The same items, ordered by the end of the lease.
    ends: BTreeSet<(Time, usize)>,
    /// The end of the table's token; `None` if this life of the daemon has no table.
    until: Option<Time>,
    /// True if the kernel can tell which addresses are its own.
    tells_own: bool,
    /// The reason for a missing table, with the time of the last attempt.
    refused: Option<(String, Time)>,
    watched: bool,
    /// Deletes the addresses in time if there is no table, and both if this daemon is gone.
    guard: Option<Guard>,
    /// True if the guard does not know the present addresses.
    guard_lags: bool,
    /// The name of an empty set in the table, by which the guard knows the table of this life.
    life: String,
    /// True if the kernel supports the table. The code that chooses the length of leases reads
    /// this.
    works: Arc<AtomicBool>,
}

impl Fence {
    pub(crate) fn new(mark: u8, works: Arc<AtomicBool>) -> Self {
        Self {
            works,
            table: table(mark),
            nftables: None,
            items: BTreeMap::new(),
            ends: BTreeSet::new(),
            until: None,
            tells_own: true,
            refused: None,
            watched: false,
            guard: None,
            guard_lags: true,
            life: format!("life{:x}", clock::now().as_nanos()),
        }
    }

    /// Describes, for the operator, the mechanism that removes the addresses of a daemon that does
    /// not run; `None` if no lease is needed.
    pub(crate) fn state(&self) -> Option<String> {
        match &self.refused {
            _ if self.items.is_empty() => None,
            Some((why, _)) if self.guard.is_some() => {
                Some(format!("a process of its own (flip-guard): {why}"))
            }
            Some((why, _)) => Some(format!("lifetimes alone, which an idle kernel may end late: {why}")),
            None => Some("nftables".to_owned()),
        }
    }

    /// Blocks the addresses that an earlier life left of items that need a lease, until they are
    /// removed. `needed` is true if other such items may come.
    pub(crate) fn begin(&mut self, left: Vec<(usize, Vec<Place>)>, needed: bool, mark: u8) {
        if !left.is_empty() {
            self.cover(left.into_iter(), Time::ZERO);
        } else if needed || Path::new("/sys/module/nf_tables").exists() {
            // This request loads the kernel module, without which there can be no table.
            self.try_out(mark);
        }
        if needed {
            // Before an address has to be added in a hurry.
            self.keep_guard();
        }
    }

    /// Finds out whether the kernel supports the table, by deleting the one of an earlier life.
    pub(crate) fn try_out(&self, mark: u8) {
        if self.until.is_none() && self.refused.is_none() {
            self.works.store(remove(std::iter::once(mark)).is_ok(), Ordering::Relaxed);
        }
    }

    /// Returns true once, when there is a table that has to be watched.
    pub(crate) fn is_to_be_watched(&mut self) -> bool {
        self.until.is_some() && !std::mem::replace(&mut self.watched, true)
    }

    /// Protects the addresses of these items until their lease ends. Must be called before an
    /// address is added.
    pub(crate) fn cover(&mut self, items: impl Iterator<Item = (usize, Vec<Place>)>, ends: Time) {
        let mut fresh = Vec::new();
        for (item, addresses) in items {
            match self.items.get_mut(&item) {
                Some((before, known)) if *known == addresses => {
                    self.ends.remove(&(*before, item));
                    *before = ends;
                }
                Some(_) | None => {
                    self.forget(item);
                    fresh.extend(addresses.iter().map(|(net, _)| net.addr()));
                    self.items.insert(item, (ends, addresses));
                    self.guard_lags = true;
                }
            }
            self.ends.insert((ends, item));
        }
        self.settle(&fresh);
    }

    /// Releases items that have left, or that need no lease any more.
    pub(crate) fn uncover(&mut self, items: &[usize]) {
        let covered = items.iter().filter(|item| self.forget(**item)).count();
        if covered > 0 && self.items.is_empty() {
            self.keep_guard();
            if self.until.take().is_some() {
                self.change(|fence, change| fence.delete(change));
            }
        } else if covered > 0 {
            // An address that has moved to another server may stay in the table for a while,
            // because the rules only affect this host's own addresses.
            self.settle(&[]);
        }
    }

    fn places(&self) -> impl Iterator<Item = &Place> {
        self.items.values().flat_map(|(_, places)| places)
    }

    /// Keeps another process ready that deletes the addresses when the first lease ends.
    fn keep_guard(&mut self) {
        let has_fence = self.refused.is_none();
        if self.guard.as_ref().is_none_or(|guard| guard.has_fence() != has_fence || !guard.runs()) {
            let fence = if has_fence { self.deletions() } else { Vec::new() };
            self.guard =
                Guard::start(&fence).inspect_err(|error| tracing::warn!(%error, "cannot start a guard")).ok();
            self.guard_lags = true;
        }
        let ends = self.ends.first().map_or(Time::ZERO, |(ends, _)| *ends - EARLY);
        let lags = std::mem::take(&mut self.guard_lags);
        let places = || self.places().map(|(net, index)| address::delete(*net, *index));
        let requests = lags.then(|| deletions(places()));
        let Some(guard) = &mut self.guard else { return };
        match requests {
            None => guard.extend(ends),
            Some(requests) => {
                if !guard.set(ends, &requests) {
                    let addresses = self.places().count();
                    tracing::warn!(addresses, "the guard has no room for so many addresses");
                }
            }
        }
    }

    /// Returns the transactions that delete the table of this life, and no other one.
    fn deletions(&self) -> Vec<Vec<u8>> {
        let delete = |family| {
            let mut transaction = Transaction::new();
            transaction.delete_set(family, &self.table, &self.life);
            transaction.delete_table(family, &self.table);
            transaction.finish()
        };
        [Family::Inet, Family::Arp].map(delete).to_vec()
    }

    fn forget(&mut self, item: usize) -> bool {
        let known = self.items.remove(&item);
        self.guard_lags |= known.is_some();
        known.is_some_and(|(ends, _)| self.ends.remove(&(ends, item)))
    }

    /// Restores the table after another program deleted a part of it.
    fn restore(&mut self) {
        if self.until.take().is_some() {
            self.settle(&[]);
        }
    }

    /// Updates the table to match the leases. `fresh` are addresses that it may lack.
    fn settle(&mut self, fresh: &[IpAddr]) {
        let Some((ends, _)) = self.ends.first().copied() else { return };
        let now = clock::now();
        if self.refused.as_ref().is_some_and(|(_, since)| now.since(*since) < TRY_AGAIN) {
            return self.keep_guard();
        }
        let enough = self.until.is_some_and(|until| until <= ends && ends.since(until) < WORTH);
        if fresh.is_empty() && enough {
            return;
        }
        let lives = self.until.is_some_and(|until| until > now + EARLY);
        let renewed = self.until.is_some()
            && (self.renew(fresh, ends, lives).is_ok() || self.renew(fresh, ends, !lives).is_ok());
        let made = if renewed { Ok(()) } else { self.build(ends) };
        match made {
            Ok(()) => {
                if self.refused.take().is_some() {
                    tracing::info!("the fence is in place: nftables cuts off an address when its lease ends");
                }
                self.until = Some(ends);
                self.works.store(true, Ordering::Relaxed);
            }
            Err(error) => self.refuse(&error, now),
        }
        self.keep_guard();
        // The process may have been stopped between reading the clock and the system call.
        if clock::now().since(now) > EARLY && self.until.is_some() {
            self.until = Some(Time::ZERO);
            drop(self.renew(&[], ends, true));
            self.until = Some(ends);
        }
    }

    fn refuse(&mut self, error: &io::Error, now: Time) {
        let why = why(error);
        if self.refused.is_none() {
            tracing::warn!(
                "no fence of nftables for addresses under a lease: {why}; a process of its own deletes them if this daemon \
                 is killed or stopped"
            );
        }
        (self.until, self.refused) = (None, Some((why, now)));
        self.works.store(false, Ordering::Relaxed);
    }

    /// Commits a change of the table.
    fn commit(&mut self, fill: impl FnOnce(&Self, &mut Transaction)) -> io::Result<()> {
        if self.nftables.is_none() {
            self.nftables = Some(Nftables::open()?);
        }
        let mut transaction = Transaction::new();
        fill(self, &mut transaction);
        self.nftables.as_mut().map_or(Ok(()), |nftables| nftables.commit(transaction))
    }

    fn change(&mut self, fill: impl FnOnce(&Self, &mut Transaction)) {
        if let Err(error) = self.commit(fill) {
            tracing::debug!(%error, table = self.table, "cannot change the table of nftables");
        }
    }

    /// Renews the token and adds new addresses. `lives` tells whether the previous token still
    /// exists.
    fn renew(&mut self, fresh: &[IpAddr], ends: Time, lives: bool) -> io::Result<()> {
        self.hold(fresh)?;
        self.commit(|fence, change| {
            for (family, keys) in TOKENS {
                let set = (family, fence.table.as_str(), LIVE);
                if lives {
                    change.remove(set, keys.iter().copied());
                }
                fence.token(change, family, keys, ends);
            }
        })
    }

    /// Builds the table. The remains of an earlier life are removed in the same transaction.
    fn build(&mut self, ends: Time) -> io::Result<()> {
        let made = self.commit(|fence, change| fence.define(change, ends));
        let lacks =
            |error: &io::Error| matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::OPNOTSUPP));
        if self.tells_own && made.as_ref().is_err_and(lacks) {
            self.tells_own = false;
            self.commit(|fence, change| fence.define(change, ends))?;
        } else {
            made?;
        }
        let held: BTreeSet<IpAddr> = self.places().map(|(net, _)| net.addr()).collect();
        self.hold(&held.into_iter().collect::<Vec<_>>())
    }

    /// Returns whether the table exists, as far as the kernel tells.
    fn is_in_place(&mut self) -> bool {
        let Some(nftables) = &mut self.nftables else { return false };
        [Family::Inet, Family::Arp]
            .iter()
            .all(|family| nftables.has_table(*family, &self.table).unwrap_or(true))
    }

    fn delete(&self, change: &mut Transaction) {
        for family in [Family::Inet, Family::Arp] {
            // Created first, so that deleting it cannot fail.
            change.table(family, &self.table);
            change.delete_table(family, &self.table);
        }
    }

    fn define(&self, change: &mut Transaction, ends: Time) {
        use Expression::{Drop, FamilyNotIn, IsFamily, NetworkIn, NetworkNotIn, ToThisHost};
        // Before and after everything that changes a packet's addresses.
        const FIRST: i32 = -300;
        const LAST: i32 = 300;
        let table = self.table.as_str();
        self.delete(change);
        let hook = |number, priority| ChainHook { number, priority };
        let chains = [
            (Family::Inet, "in", hook(0, FIRST)),
            (Family::Inet, "out", hook(4, LAST)),
            (Family::Arp, "in", hook(0, FIRST)),
            (Family::Arp, "out", hook(1, LAST)),
        ];
        for (family, tokens) in
            [(Family::Inet, Keys::FamilyWithTimeout), (Family::Arp, Keys::OperationWithTimeout)]
        {
            change.table(family, table);
            change.set(family, table, HELD4, Keys::Ipv4);
            change.set(family, table, LIVE, tokens);
            change.set(family, table, &self.life, Keys::Ipv4);
        }
        change.set(Family::Inet, table, HELD6, Keys::Ipv6);
        for (family, name, hook) in chains {
            change.chain(family, table, name, hook);
        }
        // A router may forward packets for the next holder.
        let own: &[Expression<'_>] = if self.tells_own { &[ToThisHost] } else { &[] };
        let over = [FamilyNotIn(LIVE), Drop];
        let to4 = [&[IsFamily(IPV4), NetworkIn(16, 4, HELD4)], own, &over].concat();
        let to6 = [&[IsFamily(IPV6), NetworkIn(24, 16, HELD6)], own, &over].concat();
        let from4 = [&[IsFamily(IPV4), NetworkIn(12, 4, HELD4)], &over[..]].concat();
        let from6 = [&[IsFamily(IPV6), NetworkIn(8, 16, HELD6)], &over[..]].concat();
        for rule in [&to4, &to6] {
            change.rule(Family::Inet, table, "in", rule);
        }
        for rule in [&from4, &from6] {
            change.rule(Family::Inet, table, "out", rule);
        }
        // The offsets of the target's and the sender's address, and of the operation, in ARP for
        // IPv4 over Ethernet (RFC 826).
        for (chain, offset) in [("in", 24), ("out", 14)] {
            let rule = [NetworkIn(offset, 4, HELD4), NetworkNotIn(6, 2, LIVE), Drop];
            change.rule(Family::Arp, table, chain, &rule);
        }
        for (family, keys) in TOKENS {
            self.token(change, family, keys, ends);
        }
    }

    /// Adds addresses to the table.
    fn hold(&mut self, addresses: &[IpAddr]) -> io::Result<()> {
        for addresses in addresses.chunks(AT_ONCE) {
            let (mut v4, mut v6) = (Vec::new(), Vec::new());
            for address in addresses {
                match address {
                    IpAddr::V4(ip) => v4.push(ip.octets()),
                    IpAddr::V6(ip) => v6.push(ip.octets()),
                }
            }
            self.commit(|fence, change| {
                let table = fence.table.as_str();
                for family in [Family::Inet, Family::Arp] {
                    change.add((family, table, HELD4), v4.iter().map(<[u8; 4]>::as_slice), None);
                }
                change.add((Family::Inet, table, HELD6), v6.iter().map(<[u8; 16]>::as_slice), None);
            })?;
        }
        Ok(())
    }

    /// Adds a token that ends with the lease, or none if the lease has ended.
    fn token(&self, change: &mut Transaction, family: Family, keys: &[&[u8]], ends: Time) {
        let left = ends.since(clock::now()).saturating_sub(EARLY);
        if left >= Duration::from_millis(1) {
            let set = (family, self.table.as_str(), LIVE);
            change.add(set, keys.iter().copied(), Some(left));
        }
    }
}

/// The keys of the token, by table: the protocol families, and the operations request and reply.
const TOKENS: [(Family, &[&[u8]]); 2] =
    [(Family::Inet, &[&[IPV4], &[IPV6]]), (Family::Arp, &[&[0, 1], &[0, 2]])];

/// Deletes the tables of these daemons, if they exist.
///
/// # Errors
/// The kernel's: EOPNOTSUPP and similar ones if it has no nftables.
pub(crate) fn remove(marks: impl Iterator<Item = u8>) -> io::Result<()> {
    let mut nftables = Nftables::open()?;
    for table in marks.map(table) {
        for family in [Family::Inet, Family::Arp] {
            let mut transaction = Transaction::new();
            transaction.delete_table(family, &table);
            match nftables.commit(transaction) {
                Err(error) if Errno::from_io_error(&error) != Some(Errno::NOENT) => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Checks whether this kernel supports the fence, as far as possible without creating one.
///
/// # Errors
/// The reason why not, for the operator.
pub fn can_fence() -> Result<(), String> {
    // No daemon has this mark.
    remove(std::iter::once(u8::MAX)).map_err(|error| why(&error))
}

/// Explains the kernel's refusal.
fn why(error: &io::Error) -> String {
    match Errno::from_io_error(error) {
        Some(Errno::PERM) => "CAP_NET_ADMIN is missing".to_owned(),
        Some(Errno::PROTONOSUPPORT | Errno::OPNOTSUPP | Errno::NOENT | Errno::INVAL) => {
            format!("this kernel has no nftables, or not all of it (modprobe nf_tables): {error}")
        }
        Some(_) | None => error.to_string(),
    }
}

/// Subscribes to notices about changes of nftables.
pub(crate) fn notices() -> io::Result<TokioSocket> {
    /// The notices of nftables (NFNLGRP_NFTABLES).
    const GROUP: u32 = 7;
    let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
    // A smaller buffer overflows more often while somebody loads a large firewall.
    let _ = set_socket_recv_buffer_size_force(socket.socket_ref(), KERNEL_BUFFER);
    socket.socket_mut().bind(&SocketAddr::new(0, 1 << (GROUP - 1)))?;
    Ok(socket)
}

/// Restores the table whenever another program deletes it, until the world is gone. May be aborted
/// at any time.
pub(crate) async fn watch(world: Weak<World>) {
    let mut buffer = Vec::with_capacity(DATAGRAM);
    loop {
        let socket = match notices() {
            Ok(socket) => socket,
            Err(error) => return tracing::warn!(%error, "cannot watch changes of nftables"),
        };
        if let Some(world) = world.upgrade() {
            // The table may have been deleted before this started to listen.
            world.lock().fence.restore();
        }
        loop {
            buffer.clear();
            // More notices arrived than the socket holds, and their content is lost.
            let lost = socket.recv(&mut buffer).await.is_err();
            let Some(world) = world.upgrade() else { return };
            let mut state = world.lock();
            let own = state.fence.nftables.as_ref().map(Nftables::port);
            let table = state.fence.table.clone();
            let deleted = frames(&buffer)
                .any(|(kind, _, from, message)| Some(from) != own && deletes_from(kind, message, &table));
            if deleted || lost && state.fence.until.is_some() && !state.fence.is_in_place() {
                tracing::info!(table, "somebody else changed the fence in nftables: it is put back");
                state.fence.restore();
            }
            if lost {
                // A part of the table may be missing. It is built again with the next socket.
                break;
            }
        }
    }
}

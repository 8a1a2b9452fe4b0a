//! The addresses of each host, as the kernels report them.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use netlink_packet_core::NetlinkPayload;
use netlink_sys::protocols::NETLINK_ROUTE;
use netlink_sys::{Socket, SocketAddr};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use super::timeline::{Change, HoldersReport};
use crate::lab::netlink::{changed_address, messages};
use crate::lab::{Lab, Who};

const DATAGRAM: usize = 64 * 1024;
const KERNEL_BUFFER: usize = 4 * 1024 * 1024;

/// Records every address that comes to a host or leaves it.
///
/// One real-time thread reads the reports of all hosts, so times are exact to some tens of
/// microseconds unless the machine itself stalls. A shorter time without a holder, or with two, is
/// not seen.
pub struct Holders {
    stop: Arc<OwnedFd>,
    thread: Option<JoinHandle<anyhow::Result<Vec<Change>>>>,
    started: Instant,
    before: Vec<Change>,
}

impl Holders {
    /// Records the present addresses, and every change from now on.
    ///
    /// # Errors
    /// When a netlink socket cannot be opened.
    pub fn start(lab: &Lab) -> anyhow::Result<Self> {
        let started = Instant::now();
        let (sockets, mut before) = open(lab)?;
        before.iter_mut().for_each(|change| change.at = started);
        let stop = Arc::new(eventfd(0, EventfdFlags::CLOEXEC)?);
        let stopped = Arc::clone(&stop);
        let thread = super::start_thread("holders", move || watch(&sockets, stopped.as_fd()))?;
        Ok(Self { stop, thread: Some(thread), started, before })
    }

    /// Stops the recording.
    ///
    /// # Errors
    /// When the kernel dropped reports, so that nothing is reliable.
    pub fn stop(mut self) -> anyhow::Result<HoldersReport> {
        self.end()?;
        let thread = self.thread.take().context("the observer has no thread")?;
        let changes = thread.join().ok().context("the observer died")??;
        let changes = self.before.drain(..).chain(changes).collect();
        Ok(HoldersReport { started: self.started, ended: Instant::now(), changes })
    }

    fn end(&self) -> anyhow::Result<()> {
        rustix::io::write(&*self.stop, &1u64.to_ne_bytes())?;
        Ok(())
    }
}

impl Drop for Holders {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take() {
            let _ = self.end();
            let _ = thread.join();
        }
    }
}

/// Subscribes to the addresses of every host, and returns those that were there at the start.
fn open(lab: &Lab) -> anyhow::Result<(Vec<Socket>, Vec<Change>)> {
    let (mut sockets, mut before) = (Vec::new(), Vec::new());
    for host in 0..lab.hosts() {
        // The subscription comes before the list, so that no change is missed. A change that is
        // reported twice does no harm.
        let socket = lab
            .enter(Who::Host(host), subscribe)?
            .with_context(|| format!("cannot watch the addresses of host {host}"))?;
        sockets.push(socket);
        let at = Instant::now();
        let present = lab.addresses(Who::Host(host))?;
        before.extend(present.into_iter().map(|ip| Change { at, host, ip, present: true }));
    }
    Ok((sockets, before))
}

fn subscribe() -> anyhow::Result<Socket> {
    let mut socket = Socket::new(NETLINK_ROUTE)?;
    set_socket_recv_buffer_size_force(borrow(&socket), KERNEL_BUFFER)?;
    let groups = [libc::RTNLGRP_IPV4_IFADDR, libc::RTNLGRP_IPV6_IFADDR];
    let groups = groups.iter().fold(0, |all, group| all | 1 << (group - 1));
    socket.bind(&SocketAddr::new(0, groups))?;
    Ok(socket)
}

fn borrow(socket: &Socket) -> BorrowedFd<'_> {
    // SAFETY: the descriptor is open as long as the socket, which is borrowed as long.
    unsafe { BorrowedFd::borrow_raw(socket.as_raw_fd()) }
}

fn watch(sockets: &[Socket], stop: BorrowedFd<'_>) -> anyhow::Result<Vec<Change>> {
    let mut changes = Vec::new();
    let mut fds = poll_fds(sockets);
    fds.push(PollFd::from_borrowed_fd(stop, PollFlags::IN));
    loop {
        match poll(&mut fds, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        take_changes(sockets, &mut changes)?;
        if fds.last().is_some_and(|stop| !stop.revents().is_empty()) {
            return Ok(changes);
        }
    }
}

fn poll_fds(sockets: &[Socket]) -> Vec<PollFd<'_>> {
    sockets.iter().map(|s| PollFd::from_borrowed_fd(borrow(s), PollFlags::IN)).collect()
}

/// Reads all pending changes from all sockets, and gives them the same time. The hosts have no
/// common clock but the moment of reading. With a time per socket, an address that moved from a
/// later host to an earlier one would seem to have been on both.
fn take_changes(sockets: &[Socket], changes: &mut Vec<Change>) -> anyhow::Result<()> {
    let mut buffer = Vec::with_capacity(DATAGRAM);
    let at = Instant::now();
    for (host, socket) in sockets.iter().enumerate() {
        loop {
            buffer.clear();
            match socket.recv(&mut buffer, libc::MSG_DONTWAIT) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => bail!("the observer of host {host} has missed changes: {error}"),
            }
            for message in messages(&buffer) {
                let NetlinkPayload::InnerMessage(message) = &message.payload else { continue };
                if let Some((ip, present)) = changed_address(message) {
                    changes.push(Change { at, host, ip, present });
                }
            }
        }
    }
    Ok(())
}

/// Waits until `wanted` accepts the set of hosts whose kernels have an address.
///
/// # Errors
/// After `limit`; names the hosts that have the address then.
pub fn wait_held(
    lab: &Lab,
    vip: IpAddr,
    limit: Duration,
    wanted: impl Fn(&BTreeSet<usize>) -> bool,
) -> anyhow::Result<BTreeSet<usize>> {
    let end = Instant::now() + limit;
    let (sockets, mut changes) = open(lab)?;
    let mut holders = BTreeSet::new();
    loop {
        for change in changes.drain(..).filter(|change| change.ip == vip) {
            if change.present {
                holders.insert(change.host)
            } else {
                holders.remove(&change.host)
            };
        }
        if wanted(&holders) {
            return Ok(holders);
        }
        let left = end.saturating_duration_since(Instant::now());
        ensure!(!left.is_zero(), "after {limit:?} {vip} is on the hosts {holders:?}");
        match poll(&mut poll_fds(&sockets), Some(&Timespec::try_from(left)?)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        take_changes(&sockets, &mut changes)?;
    }
}

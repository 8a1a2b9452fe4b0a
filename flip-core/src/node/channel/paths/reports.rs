//! Sends and evaluates *path reports*. A *path* is one way to a server that has several addresses,
//! or that is reached by TCP too. A report has a bit for each path on which its sender has recently
//! received from this peer. Without reports, nobody would notice that a path carries datagrams in
//! one direction only.
//!
//! A timer calls `send_path_reports`. A server is named by its primary address here, and its *best*
//! path is the one that carries the traffic while all is well.

use std::net::SocketAddr;

use super::{DeadPath, PATH_IDLE_TIMEOUT, PATH_REPORT_INTERVAL, PathTable, PathTarget};
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::channel::outbox::encode;
use crate::wire::message::{self, Message};

impl Ctx {
    /// Sends a path report to each server with several paths, unless it `has_left`.
    pub(crate) fn send_path_reports(&mut self, has_left: impl Fn(usize) -> bool) {
        if self.channel.paths.is_empty() {
            return;
        }

        self.timers.set(NodeTimer::PathReport, self.now + PATH_REPORT_INTERVAL);
        self.channel.paths.remove_unneeded_tcp_paths(self.now);
        for addr in self.channel.paths.servers() {
            if !self.server_at(addr).is_some_and(&has_left) {
                self.send_path_report(addr);
            }
        }
    }

    /// Sends a path report, on all paths, to the server with this primary address.
    pub(crate) fn send_path_report(&mut self, addr: SocketAddr) {
        let Some(server) = self.server_at(addr) else { return };
        if !self.channel.sessions.is_live(server) {
            return;
        }

        let mask = self.channel.paths.build_report(addr, self.now);
        // `Ways` is the name of a path report on the wire. It is padded to the shortest length that
        // a receiver accepts.
        let mut body = encode(&Message::Ways(mask));
        message::pad(&mut body);
        let data = self.seal(server, &body);

        let paths: Vec<_> = self.channel.paths.targets(addr).collect();
        for path in paths {
            self.send_on_path(path, data.clone());
        }
    }
}

impl PathTable {
    /// Returns the path report for a server: a bit for each path on which it was recently received.
    ///
    /// If the server is or was recently *suspected*, because it left a ping unanswered, only
    /// datagrams since the start of the suspicion count. Otherwise a path that has just failed
    /// would still be listed until its idle timeout.
    pub(crate) fn build_report(&self, server: SocketAddr, now: Time) -> u8 {
        let Some(peer) = self.servers.get(&server) else { return 0 };
        let recent_suspicion =
            peer.last_suspicion.as_ref().filter(|period| now.since(period.end) < PATH_IDLE_TIMEOUT);
        let silent_since = peer.suspected_since.or(recent_suspicion.map(|period| period.start));

        let mut mask = 0;
        for (index, path) in peer.paths.iter().enumerate() {
            let is_heard = match silent_since {
                Some(since) => path.last_heard.is_some_and(|heard| heard > since),
                None => path.is_alive(now),
            };
            if is_heard {
                mask |= 1 << index;
            }
        }
        mask
    }

    /// Returns the paths on which a report goes.
    pub(crate) fn targets(&self, server: SocketAddr) -> impl Iterator<Item = PathTarget> {
        self.servers.get(&server).into_iter().flat_map(|peer| peer.paths.iter().map(|path| path.target))
    }

    /// Handles a path report from a server.
    pub(crate) fn on_report(&mut self, server: SocketAddr, mask: u8, now: Time) {
        let Some(peer) = self.servers.get_mut(&server) else { return };
        peer.reported_mask = Some(mask);
        peer.await_report_until = Time::ZERO;
        peer.reported_at = now;

        // The server receives from this node only on another path.
        if !peer.reaches_peer(peer.best)
            && let Some(index) = (0..peer.paths.len()).find(|index| peer.reaches_peer(*index))
        {
            peer.best = index;
        }
    }

    /// Returns the paths that carry nothing, to servers that another path reaches.
    pub(crate) fn dead_paths(&self, now: Time) -> Vec<DeadPath> {
        let mut dead = Vec::new();
        // A server with a TCP path is left out: UDP to it is blocked, and the status has a separate
        // hint for that.
        for (server, peer) in self.servers.iter().filter(|(_, peer)| peer.tcp_path_index().is_none()) {
            if !peer.paths.iter().any(|path| path.is_alive(now) && path.is_stable(now)) {
                continue;
            }
            for (at, path) in peer.paths.iter().enumerate() {
                let is_heard = path.is_alive(now);
                if !is_heard || !peer.reaches_peer(at) {
                    dead.push(DeadPath { server: *server, address: path.target.address, one_way: is_heard });
                }
            }
        }
        dead
    }
}

//! Carries a server's datagrams by TCP while UDP is blocked. TCP then is one more of the *paths* to
//! that server, after its UDP addresses. A server is named by its primary address here.
//!
//! `membership::transports` adds the TCP path if streams pass but no datagrams do. A datagram that
//! arrives by TCP adds it too. A timer calls `remove_unneeded_tcp_paths`.
//!
//! The *best* path is the one that carries the traffic while all is well. While the server is
//! *suspected* of being unreachable, datagrams go on all paths, and the first new datagram from the
//! server ends the suspicion and makes its path the best one. A *report* is the server's list of
//! the paths on which it receives from this node, with one bit for each path (`reported_mask`).

use std::net::SocketAddr;

use super::{NetworkPath, PATH_FAILBACK_DELAY, PATH_IDLE_TIMEOUT, PathTable, PathTarget, PeerPaths};
use crate::base::event::Transport;
use crate::base::time::Time;

impl PathTable {
    /// Adds the TCP path to a server from which no datagram comes by UDP. Returns its position.
    pub(crate) fn add_tcp_path(&mut self, server: SocketAddr, now: Time) -> usize {
        let peer = self.servers.entry(server).or_insert_with(|| PeerPaths::new(&[server]));
        if let Some(index) = peer.tcp_path_index() {
            return index;
        }

        // The suspicion makes datagrams go on the new path too. `reported_at` is set so that the
        // path is not removed as unused before the server has had time to report.
        peer.suspected_since.get_or_insert(now);
        peer.reported_at = now;
        peer.paths.push(NetworkPath::new(PathTarget { address: server, by_stream: true }));
        peer.paths.len() - 1
    }

    /// Returns whether a server is reached by TCP too.
    pub(crate) fn has_tcp_path(&self, server: SocketAddr) -> bool {
        self.servers.get(&server).is_some_and(|peer| peer.tcp_path_index().is_some())
    }

    /// Returns the diagnosis if TCP has to take the place of UDP, in either direction; otherwise
    /// none. If nothing ever arrived from the server, it may also be refusing this node.
    pub(crate) fn udp_diagnosis(&self, server: SocketAddr, now: Time) -> Option<Transport> {
        let peer = self.servers.get(&server).filter(|peer| peer.tcp_path_index().is_some())?;
        let comes_by_udp = peer.paths.iter().any(|path| !path.target.by_stream && path.is_alive(now));
        let needs_stream = peer.paths[peer.best].target.by_stream || !comes_by_udp;
        if !needs_stream {
            return None;
        }

        let was_heard = peer.paths.iter().any(|path| path.last_heard.is_some());
        Some(if was_heard { Transport::Udp } else { Transport::UdpOrRefused })
    }

    /// Closes the TCP paths that are no longer needed. A server with only one path left is
    /// forgotten, because a server without an entry is simply reached by UDP at its primary
    /// address.
    pub(crate) fn remove_unneeded_tcp_paths(&mut self, now: Time) {
        for peer in self.servers.values_mut() {
            peer.remove_unneeded_tcp_path(now);
        }
        self.servers.retain(|_, peer| peer.paths.len() > 1);
    }
}

impl PeerPaths {
    /// Removes the TCP path if the server no longer uses it, or if UDP has worked for a minute. If
    /// TCP was never the best path, it is enough that UDP works now: the TCP path may have been
    /// opened only because the server was starting or overloaded.
    fn remove_unneeded_tcp_path(&mut self, now: Time) {
        // A server keeps reporting as long as it needs TCP. Once it has stopped, its last report
        // may be wrong, so forget that report, and take the first path on which datagrams arrive.
        let has_stopped_reporting = now.since(self.reported_at) >= PATH_IDLE_TIMEOUT;
        if self.tcp_path_index().is_some() && has_stopped_reporting {
            self.reported_mask = None;
            self.best = self.paths.iter().position(|path| path.is_alive(now)).unwrap_or(self.best);
        }

        let best = &self.paths[self.best];
        if best.target.by_stream {
            self.has_needed_tcp = true;
            return;
        }

        // The best path is a UDP path here. It works if datagrams have arrived on it for a minute
        // (four times the failback delay) without a long gap. If TCP was never needed, it is enough
        // that they arrive now, and that the server's report confirms the other direction.
        let is_stable = best.stable_since.is_some_and(|since| now.since(since) >= 4 * PATH_FAILBACK_DELAY);
        let has_never_failed = !self.has_needed_tcp && self.reported_mask.is_some();
        let udp_works =
            best.is_alive(now) && (is_stable || (has_never_failed && self.reaches_peer(self.best)));
        if (udp_works || has_stopped_reporting) && self.suspected_since.is_none() {
            self.paths.retain(|path| !path.target.by_stream);
            debug_assert!(self.best < self.paths.len(), "the TCP path must have been the last one");
        }
    }

    /// Returns the index of the TCP path.
    pub(super) fn tcp_path_index(&self) -> Option<usize> {
        self.paths.iter().position(|path| path.target.by_stream)
    }
}

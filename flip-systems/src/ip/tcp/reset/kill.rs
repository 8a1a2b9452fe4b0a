//! Destroys the TCP sockets of an address that leaves this host (sock_diag(7), like `ss -K`). There
//! are three occasions:
//!
//! - `kill` runs before the address is removed, with the setting `kill_connections`. The kernel
//!   then sends each client a reset while the address is still here, so the client reconnects at
//!   once.
//! - `kill_draining` ends the connections that this host was still serving after a planned move,
//!   when their time is up.
//! - The *sweep* always runs, a moment after the address has gone. Otherwise a client on this host
//!   would wait for a quarter of an hour. And a remote client that reconnects from the same port,
//!   as NFS does, would hang once the address is back here, because the old socket would still
//!   answer.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_runtime::os::lock;

use super::{ConnectionResetter, ResetOperation, ResetterState};
use crate::linux::interfaces;
use crate::linux::sockdiag::{self, SocketEnd};

/// The most times that the connections are listed, to find those that were opened meanwhile.
const KILL_ROUNDS: usize = 3;
/// How long an address may be away before its connections are killed. After a change of its
/// definition it is back at once, and they survive.
const SWEEP_DELAY: Duration = Duration::from_millis(500);
/// How long killing them may take.
const SWEEP_TIMEOUT: Duration = Duration::from_secs(2);

impl ConnectionResetter {
    /// Returns those of these addresses whose connections have to be killed.
    pub(crate) fn addresses_to_kill(&self, addresses: impl Iterator<Item = IpAddr>) -> Vec<IpAddr> {
        let policy = self.policy();
        addresses.filter(|address| policy.kill.contains(address)).collect()
    }

    /// Kills all connections to these addresses, within `limit`.
    pub(crate) async fn kill(&self, addresses: Vec<IpAddr>, limit: Duration) {
        if addresses.is_empty() {
            return;
        }

        let state = Arc::clone(&self.0);
        let deadline = Instant::now() + limit;
        let shown = addresses.clone();
        let task = tokio::task::spawn_blocking(move || state.kill(&addresses, SocketEnd::Any, deadline));
        // An error means that the runtime has shut down.
        if let Ok(killed @ 1..) = task.await {
            tracing::info!(addresses = ?shown, connections = killed, "connections ended");
        }
    }

    /// Kills the connections of a draining address. Blocks for `limit` at most.
    pub(crate) fn kill_draining(&self, address: IpAddr, limit: Duration) {
        let killed = self.0.kill(&[address], SocketEnd::Local, Instant::now() + limit);
        if killed > 0 {
            tracing::info!(%address, connections = killed, "drain timeout reached: the remaining \
                 connections were reset");
        }
    }

    /// Kills the connections of these addresses after `SWEEP_DELAY`, except for addresses that are
    /// back on this host by then. Needs a runtime. If the resetter is dropped earlier, the
    /// connections are killed at once.
    pub(crate) fn schedule_sweep(&self, addresses: impl Iterator<Item = IpAddr>) {
        let mut released = lock(&self.0.pending_sweep);
        let is_scheduled = !released.is_empty();
        released.extend(addresses);
        if is_scheduled || released.is_empty() {
            return;
        }

        let state = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(SWEEP_DELAY).await;
            if let Some(state) = state.upgrade() {
                // An error means that the runtime has shut down.
                let _ = tokio::task::spawn_blocking(move || state.sweep()).await;
            }
        });
    }
}

impl ResetterState {
    /// Kills the connections of addresses that have left and are not back. Only the local end is
    /// matched, so connections from this host to the new holder stay.
    pub(super) fn sweep(&self) {
        let released = std::mem::take(&mut *lock(&self.pending_sweep));
        if released.is_empty() {
            return;
        }

        let Ok(present) = interfaces::addresses() else { return };
        let absent: Vec<_> = released.difference(&present).copied().collect();
        let killed = self.kill(&absent, SocketEnd::Local, Instant::now() + SWEEP_TIMEOUT);
        if killed > 0 {
            tracing::info!(connections = killed, "closed connections to released addresses");
        }
    }

    /// Kills all connections that have one of these addresses at that `end`. Returns their number.
    fn kill(&self, addresses: &[IpAddr], end: SocketEnd, deadline: Instant) -> usize {
        let mut killed = 0;
        let mut sock_diag = lock(&self.sock_diag);
        // If the socket could not be opened, that was logged when the resetter was created.
        let Some(sock_diag) = sock_diag.as_mut() else { return 0 };

        for _ in 0..KILL_ROUNDS {
            let found =
                self.list_connections(sock_diag, addresses, end, sockdiag::OPEN_STATES).unwrap_or_default();
            if found.is_empty() {
                return killed;
            }

            for connection in found {
                if Instant::now() >= deadline {
                    let first = addresses.first();
                    tracing::warn!(?first, killed, "timed out closing connections");
                    return killed;
                }
                if let Err(error) = sock_diag.destroy(&connection) {
                    self.warn_once(ResetOperation::Kill, &error);
                    return killed;
                }
                killed += 1;
            }
        }
        killed
    }
}

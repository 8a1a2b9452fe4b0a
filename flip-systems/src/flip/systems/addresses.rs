//! The methods of `Systems` that only the systems of IP addresses serve. Without such a system, or
//! without the feature `ip`, they do nothing.
//!
//! The systems of addresses share one `IpManager`, which is found through the `bus`, the state that
//! all systems have in common. The manager knows a server by a *number*, whereas the node knows it
//! by its *position* in the current config, so this file translates between the two.

use std::sync::atomic::Ordering;

use flip_core::DrainingConnections;

use super::Systems;
#[cfg(feature = "ip")]
use crate::ip::IpManager;

impl Systems {
    /// Returns, for the operator, the mechanism that removes leased addresses if this process does
    /// not run: `nftables`, or why it is their lifetime alone. `None` if no lease is needed.
    #[must_use]
    pub fn fence(&self) -> Option<String> {
        #[cfg(feature = "ip")]
        return IpManager::on_bus(&self.bus)?.describe_fence();
        #[cfg(not(feature = "ip"))]
        None
    }

    /// Returns whether a fence in the kernel blocks this server's addresses exactly when their
    /// lease expires, for `Node::set_fenced`.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.bus.fenced.load(Ordering::Relaxed)
    }

    /// Returns the connections that former holders are draining, for
    /// `Node::set_draining_connections`, if they have changed since the last call.
    pub(crate) fn draining_connections(&self) -> Option<Vec<DrainingConnections>> {
        #[cfg(feature = "ip")]
        if self.bus.draining_changed.swap(false, Ordering::Relaxed) {
            let manager = IpManager::on_bus(&self.bus)?;
            let mut located = Vec::new();
            for (item, number, connections, until) in manager.draining_connections() {
                // No number means this server.
                let server = match number {
                    Some(number) => self.position_of(number),
                    None => Some(self.me),
                };
                // The config may have lost the server or the item meanwhile.
                if let Some(server) = server
                    && let Some(item) = self.locate(item)
                {
                    located.push(DrainingConnections { item, server, connections, until });
                }
            }
            return Some(located);
        }
        None
    }

    /// Notifies the other servers that this daemon is about to stop, and that its draining
    /// connections stay open.
    pub(crate) fn announce_shutdown(&self) {
        #[cfg(feature = "ip")]
        if let Some(manager) = IpManager::on_bus(&self.bus) {
            manager.notify_drain_shutdown();
        }
    }

    /// Resets the connections that the server at this position is draining.
    pub(crate) fn reset_draining(&self, server: usize) {
        #[cfg(feature = "ip")]
        if let Some(manager) = IpManager::on_bus(&self.bus) {
            let other_server = (server != self.me).then(|| self.bus.number(server));
            manager.terminate_draining(other_server);
        }
        #[cfg(not(feature = "ip"))]
        let _ = server;
    }
}

//! Knows the address of each other server: every send asks `Ctx::addr_of`. The config gives the
//! first address to try, but an *observed* address, at which the server was found, takes
//! precedence. Its host may have moved, or its daemon may still listen at the address from before a
//! change of the config.
//!
//! The handshake switches to an observed address only if all of these hold:
//!
//! 1. A challenge that was sent there is answered from there.
//! 2. No daemon with that id is up at the known address.
//! 3. The session that answered has become the server's *live* one, whose messages count.
//!
//! The config may have no address for a server, such as one whose host name is not resolved. The
//! address is then unspecified (`0.0.0.0`) until `record_source` takes it from the first accepted
//! datagram.

use std::net::SocketAddr;

use crate::base::sorted_map::SortedMap;
use crate::catalog::Edit;
use crate::config::index_map::IndexMap;
use crate::config::{Config, Server};
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::report::hint::{HintStep, OperatorHint, StepPrecondition};
use crate::wire::message::{Hello, Message};
use crate::wire::seal::WIRE_VERSION;

/// The servers that are not at their configured address.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    observed: SortedMap<usize, ObservedAddress>,
    /// Addresses from the start of this node at which any member may be, such as those of the
    /// seeds.
    pub(crate) seed_addresses: Vec<SocketAddr>,
    /// The addresses of the seeds by the latest lookups.
    pub(crate) current_seeds: Vec<SocketAddr>,
}

/// The address at which a server was found.
#[derive(Clone, Copy, Debug)]
struct ObservedAddress {
    addr: SocketAddr,
    /// True if this node saw the server move: it had a live session at its previous address. The
    /// config is then corrected automatically. Otherwise the operator gets a hint, because the
    /// config may be right and the daemon may need a restart.
    moved: bool,
    /// True once [`Ctx::take_address_change`] has returned it.
    reported: bool,
    /// True if the config has got another address for the server since. A datagram from that
    /// configured address then shows that the server has moved there.
    predates_config: bool,
}

impl PeerAddresses {
    /// Switches to another config, in which `to` gives each server's new position. A server that
    /// `is_heard` evidently listens at its current address, so that address stays in use even if
    /// the new config has another one. A silent server is looked for where it was found, unless the
    /// config has got a new address for it, or gives that address to another server.
    pub(crate) fn reindex(
        &mut self,
        to: &IndexMap,
        old: &Config,
        new: &Config,
        is_heard: impl Fn(usize) -> bool,
    ) {
        let previous = std::mem::take(&mut self.observed);
        for server in 0..old.servers.len() {
            if server == old.me {
                continue;
            }
            let Some(new_index) = to.server(server) else { continue };

            let old_configured = old.servers[server].addr;
            let new_configured = new.servers[new_index].addr;
            let addr = previous.get(&server).map_or(old_configured, |observed| observed.addr);
            if addr == new_configured || addr.ip().is_unspecified() {
                continue;
            }
            // A server with a full disk cannot write its address into the config.
            let is_last_word = old_configured == new_configured && new.servers.with_addr(addr).is_none();
            if !is_heard(server) && !is_last_word {
                continue;
            }

            let observed = match previous.get(&server) {
                Some(observed) if old_configured == new_configured => *observed,
                _ => ObservedAddress { addr, moved: false, reported: false, predates_config: true },
            };
            self.observed.insert(new_index, observed);
        }
    }
}

impl Ctx {
    /// Returns the address at which this node listens.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.channel.seals.filter().local_addr()
    }

    /// Returns the address at which a server was found, or is looked for.
    pub(crate) fn addr_of(&self, server: usize) -> SocketAddr {
        if server == self.config.me {
            return self.local_addr();
        }
        let found = self.channel.addresses.observed.get(&server);
        found.map_or(self.config.servers[server].addr, |observed| observed.addr)
    }

    /// Returns whether this node has kept a server's address from before a change of the config.
    pub(super) fn address_predates_config(&self, server: usize) -> bool {
        self.channel.addresses.observed.get(&server).is_some_and(|observed| observed.predates_config)
    }

    /// Returns the other server at an address.
    pub(crate) fn server_at(&self, addr: SocketAddr) -> Option<usize> {
        let found = self.channel.addresses.observed.iter().find(|(_, observed)| observed.addr == addr);
        let server = match found {
            Some((server, _)) => *server,
            // A server that was found elsewhere is no longer at its configured address.
            None => self.config.servers.with_addr(addr).filter(|server| self.addr_of(*server) == addr)?,
        };
        (server != self.config.me).then_some(server)
    }

    /// Returns whether a server may be expected at `addr`: the config lists that address for it,
    /// the address is that of a seed (where any member may be), or the server has no known address.
    pub(crate) fn is_plausible_address(&self, server: usize, addr: SocketAddr) -> bool {
        self.config.servers[server].has_address(addr)
            || self.channel.addresses.seed_addresses.contains(&addr)
            || self.channel.addresses.current_seeds.contains(&addr)
            || self.addr_of(server).ip().is_unspecified()
    }

    /// Returns whether this node has an address for each other server. A server without one was
    /// never contacted, so its silence proves nothing.
    pub(crate) fn knows_all_addresses(&self) -> bool {
        let mut unresolved = self.config.servers.unresolved();
        unresolved.all(|server| server == self.config.me || !self.addr_of(server).ip().is_unspecified())
    }

    /// Switches to the address at which a session was found, once that session is the live one. If
    /// this node switched earlier, the previous session could stay live: its messages would be
    /// accepted, but the answers would go to the new address.
    pub(super) fn follow_live_session(&mut self, server: usize) {
        if let Some(relocation) = self.channel.sessions.finish_relocation(server) {
            self.record_address(server, relocation.addr, relocation.was_live);
        }
    }

    /// Records that a server was found at an address. `was_live` is true if it had a live session
    /// at its previous one.
    pub(super) fn record_address(&mut self, server: usize, at: SocketAddr, was_live: bool) {
        self.channel.refused.seen_at_other_address.remove(&server);
        if at == self.config.servers[server].addr {
            self.channel.addresses.observed.remove(&server);
        } else {
            // A host name stays in the config: its address has to be changed in DNS.
            let is_named = self.config.servers[server].host.is_some();
            let moved = was_live && !is_named;
            let observed = ObservedAddress { addr: at, moved, reported: false, predates_config: false };
            self.channel.addresses.observed.insert(server, observed);
        }
    }

    /// Returns the new address of a server that has moved, once, so that the caller can write it
    /// into the config.
    pub(crate) fn take_address_change(&mut self, server: usize) -> Option<SocketAddr> {
        let observed = self.channel.addresses.observed.get_mut(&server)?;
        if !observed.moved || observed.reported {
            return None;
        }

        observed.reported = true;
        Some(observed.addr)
    }

    /// Sends a hello to the other addresses at which the `missing` servers may be.
    pub(crate) fn greet_other_addresses(&mut self, missing: &[usize]) {
        let PeerAddresses { observed, seed_addresses, current_seeds } = &self.channel.addresses;
        // A server that was found elsewhere may have returned to its configured address.
        let found_elsewhere = missing.iter().filter(|server| observed.contains_key(*server));
        let mut candidates: Vec<_> =
            found_elsewhere.map(|server| self.config.servers[*server].addr).collect();
        candidates.extend(missing.iter().flat_map(|server| self.config.servers[*server].other_addresses()));
        candidates.extend(seed_addresses);
        candidates.extend(current_seeds.iter().filter(|addr| !seed_addresses.contains(addr)));

        for to in candidates {
            if to != self.local_addr() && self.server_at(to).is_none() {
                let hello =
                    Hello { challenge: Hello::NONE, proof: Hello::NONE, wire: self.channel.seals.newest() };
                self.send_now(to, &Message::Hello(hello), WIRE_VERSION, self.channel.seals.ring().active());
            }
        }
    }

    /// Returns a hint for each server, this one too, that is not at its configured address.
    pub(crate) fn address_hints(&self) -> Vec<OperatorHint> {
        let mut hints = Vec::new();
        if self.local_addr() != self.config.my().addr && self.config.my().host.is_none() {
            hints.push(self.address_hint(self.config.me, self.local_addr()));
        }

        for (&server, observed) in &self.channel.addresses.observed {
            let has_literal_address = self.config.servers[server].host.is_none();
            if !observed.moved && has_literal_address {
                hints.push(self.address_hint(server, observed.addr));
            }
        }
        hints
    }

    /// Returns the hint for a server that listens on `at` instead of its configured address.
    fn address_hint(&self, server: usize, at: SocketAddr) -> OperatorHint {
        let Server { id, addr, .. } = &self.config.servers[server];
        let hint = OperatorHint::new(format!("server {id} listens on {at}, but is configured as {addr}"));
        let force = false;
        let correction = Command::from_edits(vec![Edit::set_server_address(id, at)], force);

        // Either the config or the daemon may be wrong, so the hint offers both remedies. Another
        // IP address suggests that the host has moved, so the edit of the config comes first. If
        // only the port differs, a restart of the daemon comes first.
        let has_moved = at.ip() != addr.ip();
        if has_moved {
            hint.run(StepPrecondition::Moved(id.clone(), at), correction)
                .act(format!("if {addr} is correct, assign that address to the host and restart the daemon"))
        } else {
            hint.step(HintStep::Restart(id.clone()))
                .run(StepPrecondition::Wish(format!("if {at} is correct")), correction)
        }
    }
}

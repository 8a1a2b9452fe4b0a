//! Decides whether a daemon that shows up at a new address is a server that has moved. It may also
//! be a duplicate of one that still runs at the known address.
//!
//! The session handshake asks `may_have_moved` before it follows a server to a new address. A
//! member that gets a request to join under a known id asks `known_address_state`.
//!
//! A server is *up* in the `view` until it leaves or a quorum of the voters declares it down,
//! whereas it is *responsive* only while it answers this node. During the *startup grace*, a short
//! time after this node's start, this node may not have heard all running servers yet.

use std::net::SocketAddr;

use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::view::Liveness;

/// Whether a daemon runs at the known address of a server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AddressState {
    /// Another daemon may join under the server's id.
    Vacant,
    /// The server has fallen silent, or this node has not heard it yet. That will be clear soon.
    Uncertain,
    /// The server was heard recently, or is this node.
    Occupied,
}

impl Membership {
    /// Returns whether a daemon that has authenticated as `server` from the new address `at` is
    /// that server after a move, and not a duplicate. As a rule, the old address must be vacant.
    ///
    /// The original may still run on the other side of a partition. So if this node has no quorum,
    /// the original and the unheard voters together must be too few to form one. That check is left
    /// out if `at` is an address at which the server is expected (`Ctx::is_plausible_address`).
    pub(crate) fn may_have_moved(&self, cx: &Ctx, server: usize, at: SocketAddr) -> bool {
        // Without any address for it, there is no other place where it could be.
        if cx.addr_of(server).ip().is_unspecified() {
            return true;
        }

        let is_vacant = self.known_address_state(cx, server) == AddressState::Vacant;
        if cx.is_plausible_address(server, at) {
            // If `at` is an expected address, the old address need not be vacant. It is enough that
            // the server does not answer this node, once the startup grace is over.
            let only_others_hear_it = self.view.is_up(server) && !self.is_responsive(server);
            return is_vacant || (only_others_hear_it && !self.is_in_startup_grace(cx));
        }
        // The `+ 1` stands for the original daemon.
        is_vacant && (self.has_quorum || self.unheard_voters(cx, server) + 1 < cx.config.quorum)
    }

    /// Returns the number of voters, other than this node and `server`, of which this node hears
    /// nothing. Even a refused datagram, such as one from another address, shows that a voter runs.
    fn unheard_voters(&self, cx: &Ctx, server: usize) -> usize {
        let unheard = cx.other_voters().filter(|&voter| {
            voter != server
                && !self.is_up_and_responsive(voter)
                && !cx.channel.refused.has_recent_from(voter, cx.now)
        });
        unheard.count()
    }

    /// Returns whether a daemon runs at the known address of a server.
    pub(crate) fn known_address_state(&self, cx: &Ctx, server: usize) -> AddressState {
        if server == cx.config.me {
            return AddressState::Occupied;
        }

        if !self.view.is_up(server) {
            let is_unknown = self.view.get(server).life == Liveness::Unknown;
            let may_still_show_up = is_unknown && self.is_in_startup_grace(cx);
            return if may_still_show_up { AddressState::Uncertain } else { AddressState::Vacant };
        }

        let Some(heard) = self.last_heard(server) else { return AddressState::Uncertain };
        let silence = cx.now.since(heard);
        if !self.has_quorum && silence > cx.startup_grace() {
            // Without a quorum, nobody can declare the server down, so its silence has to do.
            AddressState::Vacant
        } else if silence > cx.config.timing.window() {
            AddressState::Uncertain
        } else {
            AddressState::Occupied
        }
    }
}

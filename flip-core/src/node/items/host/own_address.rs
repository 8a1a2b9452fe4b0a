//! Handles the loss of the address that this server uses to talk to its peers, for example because
//! a DHCP lease has ended. No peer hears this server then, so the peers take its items over, while
//! its kernel still answers for them.
//!
//! To avoid duplicate addresses, this server releases the items that the peers will take, once its
//! own address has been gone for `ping_timeout`. It waits that long because network managers remove
//! an address for a moment when they set up an interface again.
//!
//! A server that still reaches a peer over a second network releases nothing, because peers that
//! hear it take nothing.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::IsolationPolicy;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::host::HostNetwork;
use crate::report::hint::OperatorHint;

impl Items {
    /// Records whether the host has the address that this server uses to talk to its peers.
    pub(crate) fn on_own_address(&mut self, base: &mut LowerLayers, present: bool) {
        if present {
            self.host.own_address_lost_at = None;
            base.cx.timers.cancel(NodeTimer::OwnAddress);
        } else if self.host.own_address_lost_at.is_none() {
            self.host.own_address_lost_at = Some(base.cx.now);
            base.cx.timers.set(NodeTimer::OwnAddress, base.cx.now + base.cx.config.timing.ping_timeout);
        }
        self.table.schedule_all();
    }

    /// Returns whether other servers take an item when they miss this one. They are assumed to hear
    /// each other.
    pub(crate) fn would_peers_take_over(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let LowerLayers { cx, members, .. } = base;
        let voters_up =
            cx.config.voters.iter().filter(|voter| **voter != cx.config.me && members.view.is_up(**voter));
        let may_take =
            voters_up.count() >= cx.config.quorum || cx.isolation_policy(at) == IsolationPolicy::Take;
        may_take
            && cx.others().any(|server| members.view.is_up(server) && cx.config.takes_part(server, at.system))
    }
}

impl HostNetwork {
    /// Returns whether this server's own address has been gone for so long that the peers miss it.
    pub(crate) fn is_own_address_gone(&self, base: &LowerLayers, now: Time) -> bool {
        let timeout = base.cx.config.timing.ping_timeout;
        self.own_address_lost_at.is_some_and(|since| now.since(since) >= timeout) && !has_other_network(base)
    }

    /// Returns a hint for the operator while the address is gone.
    pub(crate) fn own_address_hint(&self, base: &LowerLayers) -> Option<OperatorHint> {
        self.own_address_lost_at?;
        let addr = base.cx.local_addr().ip();
        let id = &base.cx.config.my().id;

        if has_other_network(base) {
            let problem = format!(
                "this server's own address {addr} is no longer on the host; cluster traffic now uses \
                    the redundant network"
            );
            return Some(OperatorHint::new(problem).act("restore the address to regain network redundancy"));
        }

        let problem = format!(
            "this server's own address {addr} is no longer on the host, so other servers cannot reach it; \
             releasing items as the other servers take them over"
        );
        Some(OperatorHint::new(problem).act(format!(
            "restore the address, or configure the new one (flip server set {id} ip=ADDRESS on \
             another server, then restart this daemon)"
        )))
    }
}

/// Returns whether this server still reaches another one by a further address of its own.
fn has_other_network(base: &LowerLayers) -> bool {
    let config = &base.cx.config;
    // `more` lists the further addresses of a server.
    !config.my().more.is_empty()
        && base.cx.others().any(|server| {
            !config.servers[server].more.is_empty()
                && base.members.view.is_up(server)
                && !base.members.is_unreachable(server)
        })
}

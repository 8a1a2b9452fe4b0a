//! The address that this server uses to talk to its peers. If the host loses it (a DHCP lease
//! ended, or brought another address), no peer hears this server, while its kernel still answers
//! for its items.
//!
//! ```text
//!            gone                for longer than `ping_timeout`
//!  speaks ─────────▶ waits ───────────────────────────────────▶ unfit: lets go of what others take
//!     ▲                │ back                                      │ back
//!     └────────────────┴───────────────────────────────────────────┘
//! ```
//!
//! It waits because network managers remove an address for a moment when they set up an interface
//! again. With a second network it lets go only while it reaches none of the others: those that hear
//! it take nothing.

use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::Isolated;
use crate::node::channel::ctx::Timer;
use crate::node::items::Items;
use crate::node::items::base::Base;
use crate::report::hint::OperatorHint;

impl Items {
    /// Takes in whether the host has the address that this server uses to talk to its peers.
    pub(crate) fn on_own_address(&mut self, base: &mut Base, present: bool) {
        if present {
            self.own_address_gone = None;
            base.cx.timers.cancel(Timer::OwnAddress);
        } else if self.own_address_gone.is_none() {
            self.own_address_gone = Some(base.cx.now);
            base.cx.timers.set(Timer::OwnAddress, base.cx.now + base.cx.config.timing.ping_timeout);
        }
        self.table.look_at_all();
    }

    /// Returns whether that address has been gone for so long that the peers miss this server.
    pub(crate) fn is_own_address_gone(&self, base: &Base, now: Time) -> bool {
        let timeout = base.cx.config.timing.ping_timeout;
        self.own_address_gone.is_some_and(|since| now.since(since) >= timeout) && !has_other_network(base)
    }

    /// Returns whether other servers take an item when they miss this one. They are assumed to hear
    /// each other.
    pub(crate) fn is_taken_by_others(&self, base: &Base, at: ItemRef) -> bool {
        let is_up = |server: &usize| *server != base.cx.config.me && base.members.view.is_up(*server);
        let voters = base.cx.config.voters.iter().filter(|voter| is_up(voter)).count();
        let takes = |server: usize| is_up(&server) && base.cx.config.takes_part(server, at.system);
        (voters >= base.cx.config.quorum || base.cx.isolated(at) == Isolated::Take)
            && (0..base.cx.config.servers.len()).any(takes)
    }

    /// Returns a hint for the operator while the address is gone.
    pub(crate) fn own_address_hint(&self, base: &Base) -> Option<OperatorHint> {
        self.own_address_gone?;
        let addr = base.cx.here().ip();
        let id = &base.cx.config.my().id;
        if has_other_network(base) {
            let trouble =
                format!("this server's own address {addr} is gone from the host; it uses its other network");
            return Some(
                OperatorHint::new(trouble).act("put the address back before that network fails too"),
            );
        }
        let trouble = format!(
            "this server's own address {addr} is gone from the host, so the others cannot hear it: it \
             releases the items that they take"
        );
        Some(OperatorHint::new(trouble).act(format!(
            "put the address back, or give the server its new one (flip server set {id} ip=ADDRESS on \
             another server, then start this daemon again)"
        )))
    }
}

/// Returns whether this server still reaches another one by a further address of its own.
fn has_other_network(base: &Base) -> bool {
    let config = &base.cx.config;
    let is_reached = |server: usize| {
        !config.servers[server].more.is_empty()
            && base.members.view.is_up(server)
            && !base.members.is_out_of_reach(server)
    };
    !config.my().more.is_empty() && base.cx.others().any(is_reached)
}

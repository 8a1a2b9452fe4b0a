//! Tells the operator about *external copies*: addresses of flip's config that something else, such
//! as keepalived, has configured on a host. That host is the copy's *owner*. The parent module has
//! the rules; no decision depends on this file.
//!
//! In a system in *trial* mode, the other tool is expected to have every address.

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::config::format_mac;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::report::hint::OperatorHint;
use crate::rules::view::Liveness;

/// Maximum number of names in a list for the operator.
pub(crate) const MAX_LISTED_NAMES: usize = 5;

impl Items {
    /// Returns the owner of an item's external copy, for the status: a server id, or the MAC
    /// address of an unknown host.
    pub(crate) fn external_owner(&self, base: &LowerLayers, at: ItemRef) -> Option<String> {
        let name = |server: usize| base.cx.config.servers[server].id.clone();
        if base.cx.config.systems[at.system].trial {
            return self.host.servers_with_external_copy(base, at).next().map(name);
        }
        if let Some(owner) = self.host.server_with_external_copy(base, at) {
            return Some(name(owner));
        }
        // A copy can outlive the daemon that reported it. In that case, flip sends ARP or NDP
        // probes before it acquires the item.
        if !self.host.may_have_unreported_copy(base, at) {
            return None;
        }

        // No live daemon reports the copy, but a host answers this node's probes.
        if let Some(responder) = self.table.responder(at) {
            let server = responder.server.and_then(|server| base.cx.server_with(server));
            return Some(server.map_or_else(|| format_mac(responder.mac), name));
        }

        // Another server does the probing. If nobody has acquired the item, the probes are probably
        // answered by a host whose daemon reported an external copy and then shut down.
        if self.is_claimed_by_flip(base, at) {
            return None;
        }
        let id = base.cx.item_id(at);
        let departed = base.cx.others().find(|server| {
            base.members.view.get(*server).life == Liveness::Left
                && base.gossip.facts.of(*server).host_has.contains(&id)
        });
        departed.map(name)
    }

    /// Returns whether an item is assigned here, or is not in standby on some server that is up.
    fn is_claimed_by_flip(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let mut servers = 0..base.cx.config.servers.len();
        self.assignment.is_assigned_here(base, at)
            || self.table.local_state(at) != ItemState::Standby
            || servers
                .any(|server| base.members.view.is_up(server) && base.published_state(server, at).is_some())
    }

    /// Returns a hint about an unfinished handover from another tool, or else about the external
    /// copies.
    pub(crate) fn external_copy_hint(&self, base: &LowerLayers) -> Option<OperatorHint> {
        // With `"trial": "both"`, flip and the other tool have the addresses at the same time.
        if base.cx.config.systems.iter().any(|system| system.both) {
            let problem = "the handover between flip and another tool is not finished";
            let act = "run `flip trial end` to hand the addresses over to flip, or `flip trial begin` to \
                return them to the previous failover tool (such as keepalived)";
            return Some(OperatorHint::new(problem).act(act));
        }

        let mut copies = Vec::new();
        for at in base.cx.item_refs().filter(|at| !base.cx.config.systems[at.system].trial) {
            let Some(host) = self.external_owner(base, at) else { continue };
            let item = base.cx.config.item_at(at);
            copies.push(match self.host.external_copies.present.get(&item.id) {
                Some(found) => format!("{} on {host} ({found})", item.name),
                None => format!("{} on {host}", item.name),
            });
        }
        if copies.is_empty() {
            return None;
        }

        let list = abbreviated_list(&copies, MAX_LISTED_NAMES);
        let problem = format!("addresses set up outside of flip, which cannot fail over: {list}");
        let act = "stop and disable the tool that configured the address, such as keepalived; or remove it \
                   from that host's network configuration, and run `ip address del` there";
        Some(OperatorHint::new(problem).act(act))
    }
}

/// Returns the first of these names, and how many more there are.
pub(crate) fn abbreviated_list(names: &[impl AsRef<str>], limit: usize) -> String {
    let first: Vec<_> = names.iter().take(limit).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(limit) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

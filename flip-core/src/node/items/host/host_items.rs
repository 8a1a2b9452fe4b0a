//! Addresses that are items of flip's config, but that something else has configured on a host:
//! another failover tool such as keepalived, the host's network setup, or an operator.
//!
//! Such an address is an *external copy* of the item, and that host is its *owner*. The address
//! that flip itself configures is *flip's copy*. The driver reports the external copies on this
//! host as "host items". Gossip spreads them to the other servers in the list `host_has`.
//!
//! The rules avoid a duplicate address, and never disturb the other tool:
//!
//! 1. flip never removes an external copy. While one exists, no server acquires the item. Clients
//!    still send to a server that holds it already, so that server *defends* its copy: it keeps and
//!    announces it. It releases the item instead if that has a lease, which promises one holder,
//!    or if `conflict` is `release`.
//! 2. If an external copy appears on the server that holds the item, both copies *coexist*. flip
//!    stops announcing its copy but keeps it, because the other tool could take the removal for a
//!    loss of the address and give up its own.
//! 3. When that external copy disappears, the other tool may have moved the address to another
//!    host. flip sends an ARP or NDP probe, and releases its copy if another host answers.
//! 4. An external copy can outlive the daemon that reported it. If that daemon is gone, flip also
//!    probes before it acquires the item.
//!
//! [`Items::external_copy_demand`] applies rules 1 to 3, and
//! [`HostNetwork::may_have_unreported_copy`] rule 4. A system in trial mode is exempt, because
//! there the other tool is expected to have every address.

mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::base::sorted_map::SortedMap;
use crate::config::index_map::IndexMap;
use crate::config::{Config, SystemKind, read_conflict};
use crate::io::HookAction;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::assignment::external_copies::ExternalCopyOwners;
use crate::node::items::base::LowerLayers;
use crate::node::items::demand::ItemDemand;
use crate::node::items::host::HostNetwork;

pub(crate) use self::status::{MAX_LISTED_NAMES, abbreviated_list};

/// How often a holder announces an address that another host has too (RFC 5227 §2.4).
const DEFEND_INTERVAL: Duration = Duration::from_secs(10);

/// This node's record of external copies.
#[derive(Debug, Default, Hash)]
pub(crate) struct ExternalCopies {
    /// The external copies on this host, each with a description: `10.0.0.9/24 on eth0`.
    present: SortedMap<ItemId, String>,
    /// Items that have had an external copy on this host since the daemon started.
    ever_present: BTreeSet<ItemId>,
    /// Items that may have an unreported external copy on another host. They need a probe first.
    maybe_elsewhere: BTreeSet<ItemId>,
    /// False if no external copy is known or was ever seen here. The code that steps the state
    /// machine of each item then skips these rules.
    pub(crate) any_known: bool,
}

impl ExternalCopies {
    /// Returns the items with an external copy on this host, to be published as `host_has`.
    pub(crate) fn ids(&self) -> BTreeSet<ItemId> {
        self.present.keys().copied().collect()
    }

    /// After a config change, forgets the items that were removed or whose addresses changed; the
    /// driver rescans those. Returns whether an external copy on this host was forgotten.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { present, ever_present, maybe_elsewhere, any_known: _ } = self;
        if ever_present.is_empty() && maybe_elsewhere.is_empty() {
            return false;
        }

        let mut unchanged = BTreeSet::new();
        for at in old.item_refs() {
            let item = old.item_at(at);
            if to.item(at).is_some_and(|after| new.item_at(after).addresses() == item.addresses()) {
                unchanged.insert(item.id);
            }
        }

        let before = present.len();
        present.retain(|id, _| unchanged.contains(id));
        ever_present.retain(|id| unchanged.contains(id));
        maybe_elsewhere.retain(|id| unchanged.contains(id));
        present.len() < before
    }
}

impl Items {
    /// Handles the driver's report of an external copy on this host. `found` is none if it was
    /// removed.
    pub(crate) fn on_host_item(&mut self, base: &mut LowerLayers, at: ItemRef, found: Option<String>) {
        if !base.cx.config.has_item(at) {
            return;
        }

        let id = base.cx.item_id(at);
        let before = match found.clone() {
            Some(found) => {
                self.host.external_copies.ever_present.insert(id);
                self.host.external_copies.present.insert(id, found)
            }
            None => self.host.external_copies.present.remove(&id),
        };

        if before != found {
            // Publish the change, so that no other server acquires the item.
            self.table.mark_fitness_changed();
            self.compute_placement(base);
        }
    }

    /// Returns the rule that decides what this server does with an item (the *demand* on the item);
    /// none if no external copy affects it.
    pub(crate) fn external_copy_demand(&self, base: &LowerLayers, at: ItemRef) -> Option<ItemDemand> {
        let is_on_this_host = self.host.has_external_copy(base, base.cx.config.me, base.cx.item_id(at));
        // Rule 2: flip's copy is here already, or is still to be added beside the external one.
        let may_come = matches!(self.table.local_state(at), ItemState::Standby | ItemState::Acquiring);
        if is_on_this_host
            && (self.coexists_with_external_copy(base, at)
                || (may_come && self.adds_copy_beside_external(base, at)))
        {
            return Some(ItemDemand::CoexistsWithExternalCopy);
        }

        if base.cx.config.systems[at.system].trial {
            return None;
        }
        // Rule 1.
        if is_on_this_host || self.host.server_with_external_copy(base, at).is_some() {
            let is_defended = self.defends_copy(base, base.cx.config.me, at);
            return (!is_defended).then_some(ItemDemand::ExternallyOwned);
        }

        // Rule 3: the external copy on this host has disappeared.
        let may_have_moved = self.table.item(at).holding.had_external_copy && self.has_flip_copy(base, at);
        may_have_moved.then_some(ItemDemand::ExternalCopyMayHaveMoved)
    }

    /// Returns whether a server keeps an item although another host has an external copy (rule 1).
    pub(crate) fn defends_copy(&self, base: &LowerLayers, server: usize, at: ItemRef) -> bool {
        let system = &base.cx.config.systems[at.system];
        let gives_up = system.config.get("conflict").and_then(read_conflict) == Some(true);
        // In a switchover, flip's copy follows that of the other tool.
        let yields = gives_up || system.both || base.needs_lease(at);

        !yields
            && self.table.state_on(base, server, at) == ItemState::Active
            && !self.host.has_external_copy(base, server, base.cx.item_id(at))
    }

    /// Announces an item that stays here while another host has a copy, and once more when that
    /// copy is gone: both hosts answer clients that ask for the address.
    pub(crate) fn announce_against_external_copy(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let now = base.cx.now;
        let is_contested =
            self.host.knows_external_copy() && self.host.server_with_external_copy(base, at).is_some();
        let announcement = &mut self.table.item_mut(at).announcement;
        if !is_contested {
            announcement.due |= announcement.next_defense.take().is_some();
            return;
        }

        let next = announcement.next_defense.filter(|next| *next > now).unwrap_or_else(|| {
            announcement.due = true;
            now + DEFEND_INTERVAL
        });
        announcement.next_defense = Some(next);
        base.cx.timers.set_earlier(NodeTimer::Item(at), next);
    }

    /// Keeps flip's copy beside an external copy, without announcing it (rule 2).
    pub(crate) fn keep_unannounced(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.item_mut(at);
        item.holding.had_external_copy = true;
        // `must_rerun_alive` is set, for example, if the address was found here at the start. Its
        // kernel lifetime is then that of the previous run, and the hook that adds addresses renews
        // it.
        if std::mem::take(&mut item.drift.must_rerun_alive) {
            self.call_hook(base, at, HookAction::Alive, Reason::Adopted);
        }
        self.stop_announcing(base, at);
    }

    /// Returns whether this host has both flip's copy and an external copy of an item (rule 2).
    pub(crate) fn coexists_with_external_copy(&self, base: &LowerLayers, at: ItemRef) -> bool {
        !base.cx.config.systems[at.system].trial
            && self.host.has_external_copy(base, base.cx.config.me, base.cx.item_id(at))
            && self.has_flip_copy(base, at)
    }

    /// Returns whether flip's copy stays on the host at shutdown (rule 2), until its kernel
    /// lifetime expires. An item that needs a lease never stays.
    pub(crate) fn stays_on_host_at_shutdown(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.coexists_with_external_copy(base, at) && !base.needs_lease(at)
    }

    /// Returns whether flip adds its copy beside an external one (`"trial": "both"`), so that the
    /// other tool can be stopped without downtime. This exception to rule 1 does not apply to an
    /// item that was removed from the config (`retired`), to a leased item, whose expiry could
    /// remove the external copy too, or to an item with its own MAC address: clients would see two.
    fn adds_copy_beside_external(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let system = &base.cx.config.systems[at.system];
        let item = &system.items[at.item];
        system.both && !item.retired && !item.has_own_mac() && !base.needs_lease(at)
    }

    /// Returns whether flip's copy of an item is on this host, and has a valid lease if it needs
    /// one.
    fn has_flip_copy(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.item(at);
        let is_present = item.state == ItemState::Active && !item.holding.missing;
        is_present && (!base.needs_lease(at) || base.may_hold(at, base.cx.now))
    }
}

impl HostNetwork {
    /// Collects the items that hosts have outside of flip.
    pub(crate) fn host_item_owners(&self, base: &LowerLayers) -> ExternalCopyOwners {
        let me = base.cx.config.me;
        let mut owners: BTreeSet<_> = self.external_copies.present.keys().map(|id| (*id, me)).collect();
        for server in base.gossip.facts.with_host_items().filter(|server| *server != me) {
            for &id in &base.gossip.facts.of(server).host_has {
                if self.has_external_copy(base, server, id) {
                    owners.insert((id, server));
                }
            }
        }
        ExternalCopyOwners(owners)
    }

    /// Returns whether a server has an external copy of an item. A peer counts only while it is up.
    pub(crate) fn has_external_copy(&self, base: &LowerLayers, server: usize, id: ItemId) -> bool {
        if server == base.cx.config.me {
            return self.external_copies.present.contains_key(&id);
        }
        base.gossip.current_facts(&base.members, server).is_some_and(|facts| facts.host_has.contains(&id))
            && base.members.view.is_up(server)
    }

    /// Updates [`ExternalCopies::any_known`]. Runs once before the state machines of the items are
    /// stepped, because there may be very many items.
    pub(crate) fn update_any_external_copy_known(&mut self, base: &LowerLayers) {
        self.external_copies.any_known = !self.external_copies.ever_present.is_empty()
            || base.gossip.facts.with_host_items().any(|server| server != base.cx.config.me);
    }

    /// Returns the first server with an external copy of a sharded item; none in a trial.
    pub(crate) fn server_with_external_copy(&self, base: &LowerLayers, at: ItemRef) -> Option<usize> {
        if is_blocked_by_any_copy(base, at) { self.servers_with_external_copy(base, at).next() } else { None }
    }

    /// Returns whether an external copy may exist that no live daemon reports (rule 4).
    pub(crate) fn may_have_unreported_copy(&self, base: &LowerLayers, at: ItemRef) -> bool {
        if !is_blocked_by_any_copy(base, at) {
            return false;
        }

        let id = base.cx.item_id(at);
        if self.external_copies.maybe_elsewhere.contains(&id) {
            return true;
        }

        // The copy may outlive the daemon that has reported it.
        base.gossip.facts.with_host_items().any(|server| {
            server != base.cx.config.me
                && base.gossip.facts.of(server).host_has.contains(&id)
                && !self.has_external_copy(base, server, id)
        })
    }

    /// Records that another host may have an external copy of an item.
    pub(crate) fn require_probe_for_external_copy(&mut self, base: &LowerLayers, at: ItemRef) {
        self.external_copies.maybe_elsewhere.insert(base.cx.item_id(at));
    }

    /// Requires a probe for every item that ever had an external copy here. Called when quorum
    /// returns: the other tool may have moved the address meanwhile, and its new owner may not have
    /// said so yet.
    pub(crate) fn require_probe_for_former_copies(&mut self) {
        let ExternalCopies { ever_present, maybe_elsewhere, .. } = &mut self.external_copies;
        maybe_elsewhere.extend(ever_present.iter());
    }

    /// Records that an item needs no probe for an external copy any more, because flip has acquired
    /// it here, or flip's copy on another server has answered.
    pub(crate) fn clear_probe_requirement(&mut self, base: &LowerLayers, at: ItemRef) {
        self.external_copies.maybe_elsewhere.remove(&base.cx.item_id(at));
    }

    /// Returns the servers that have an external copy of an item.
    pub(crate) fn servers_with_external_copy(
        &self,
        base: &LowerLayers,
        at: ItemRef,
    ) -> impl Iterator<Item = usize> {
        let id = base.cx.item_id(at);
        (0..base.cx.config.servers.len()).filter(move |server| self.has_external_copy(base, *server, id))
    }
}

/// Returns whether an external copy on one host keeps an item off all servers: the item is sharded,
/// and its system is not in a trial.
fn is_blocked_by_any_copy(base: &LowerLayers, at: ItemRef) -> bool {
    let system = &base.cx.config.systems[at.system];
    system.kind == SystemKind::Shard && !system.trial
}

//! Addresses that are items of flip's config, but that something else has configured on a host:
//! another failover tool such as keepalived, the host's network setup, or an operator.
//!
//! Such an address is an *external copy* of the item (in the code: a "host item"), and that host is
//! its *owner*. The address that flip itself configures is *flip's copy*. The driver reports the
//! external copies on this host, and gossip spreads them as the fact `host_has`.
//!
//! The rules avoid a duplicate address, and never disturb the other tool:
//!
//! 1. flip never removes an external copy. While one exists, no server acquires the item.
//! 2. If an external copy appears on the server that holds the item, both copies *coexist*. flip
//!    stops announcing its copy but keeps it, because the other tool could take the removal for a
//!    loss of the address and give up its own.
//! 3. When that external copy disappears, the other tool may have moved the address to another
//!    host. flip sends an ARP or NDP probe, and releases its copy if another host answers.
//! 4. An external copy can outlive the daemon that reported it. If that daemon is gone, flip also
//!    probes before it acquires the item.
//!
//! [`Items::host_demand`] applies rules 1 to 3, and [`Items::may_be_host_owned`] rule 4. A system
//! in trial mode is exempt: there the other tool is expected to have every address.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::event::{ItemState, Reason};
use crate::base::id::{ItemId, ItemRef};
use crate::config::index_map::IndexMap;
use crate::config::{Config, SystemKind, format_mac};
use crate::io::HookAction;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::next::ItemDemand;
use crate::report::hint::OperatorHint;
use crate::rules::view::Liveness;

/// This node's record of external copies.
#[derive(Debug, Default, Hash)]
pub(crate) struct HostItems {
    /// The external copies on this host, each with a description: `10.0.0.9/24 on eth0`.
    present: BTreeMap<ItemId, String>,
    /// Items that have had an external copy on this host since the daemon started.
    ever_present: BTreeSet<ItemId>,
    /// Items that may have an unreported external copy on another host. They need a probe first.
    maybe_elsewhere: BTreeSet<ItemId>,
    /// False if no external copy is known or was ever seen here, so that steps can skip these
    /// rules.
    pub(crate) relevant: bool,
}

impl HostItems {
    /// Returns the items with an external copy on this host, to be published as `host_has`.
    pub(crate) fn ids(&self) -> BTreeSet<ItemId> {
        self.present.keys().copied().collect()
    }

    /// After a config change, forgets the items that were removed or whose addresses changed; the
    /// driver rescans those. Returns whether an external copy on this host was forgotten.
    pub(crate) fn reindex(&mut self, to: &IndexMap, old: &Config, new: &Config) -> bool {
        let Self { present, ever_present, maybe_elsewhere, relevant: _ } = self;
        if ever_present.is_empty() && maybe_elsewhere.is_empty() {
            return false;
        }

        let mut same = BTreeSet::new();
        for at in old.item_refs() {
            let item = old.item_at(at);
            if to.item(at).is_some_and(|after| new.item_at(after).addresses() == item.addresses()) {
                same.insert(item.id);
            }
        }

        let before = present.len();
        present.retain(|id, _| same.contains(id));
        ever_present.retain(|id| same.contains(id));
        maybe_elsewhere.retain(|id| same.contains(id));
        present.len() < before
    }
}

/// All external copies in the cluster, as (item, server). Collected once for each placement.
pub(crate) struct HostItemOwners(BTreeSet<(ItemId, usize)>);

impl HostItemOwners {
    /// Returns whether any host has an external copy of an item.
    pub(crate) fn has(&self, id: ItemId) -> bool {
        self.0.range((id, 0)..=(id, usize::MAX)).next().is_some()
    }

    /// Returns whether placement must keep an item off a server. An external copy of a sharded item
    /// excludes all servers; one of a replicated item excludes only its own host.
    pub(crate) fn excludes(&self, kind: SystemKind, server: usize, id: ItemId) -> bool {
        match kind {
            SystemKind::Shard => self.has(id),
            SystemKind::Replicate => self.0.contains(&(id, server)),
        }
    }
}

impl Items {
    /// Collects the items that hosts have outside of flip.
    pub(crate) fn host_item_owners(&self, base: &LowerLayers) -> HostItemOwners {
        let me = base.cx.config.me;
        let mut owners: BTreeSet<_> = self.host_items.present.keys().map(|id| (*id, me)).collect();
        for server in base.gossip.facts.with_host_items().filter(|server| *server != me) {
            for &id in &base.gossip.facts.of(server).host_has {
                if self.host_has(base, server, id) {
                    owners.insert((id, server));
                }
            }
        }
        HostItemOwners(owners)
    }

    /// Handles the driver's report of an external copy on this host. `found` is none if it was
    /// removed.
    pub(crate) fn on_host_item(&mut self, base: &mut LowerLayers, at: ItemRef, found: Option<String>) {
        if !base.cx.config.has_item(at) {
            return;
        }

        let id = base.cx.item_id(at);
        let before = match found.clone() {
            Some(found) => {
                self.host_items.ever_present.insert(id);
                self.host_items.present.insert(id, found)
            }
            None => self.host_items.present.remove(&id),
        };

        if before != found {
            // Publish the change, so that no other server acquires the item.
            self.table.fitness_changed();
            self.compute_placement(base);
        }
    }

    /// Returns whether a server has an external copy of an item. A peer counts only while it is up.
    pub(crate) fn host_has(&self, base: &LowerLayers, server: usize, id: ItemId) -> bool {
        if server == base.cx.config.me {
            return self.host_items.present.contains_key(&id);
        }
        base.gossip.current_facts(&base.members, server).is_some_and(|facts| facts.host_has.contains(&id))
            && base.members.view.is_up(server)
    }

    /// Updates [`HostItems::relevant`]. Runs once before a round of steps, which may be very many.
    pub(crate) fn update_host_item_relevance(&mut self, base: &LowerLayers) {
        self.host_items.relevant = !self.host_items.ever_present.is_empty()
            || base.gossip.facts.with_host_items().any(|server| server != base.cx.config.me);
    }

    /// Returns the first server with an external copy of a sharded item; none in a trial.
    pub(crate) fn host_owner(&self, base: &LowerLayers, at: ItemRef) -> Option<usize> {
        if is_exclusive(base, at) { self.hosts_with_item(base, at).next() } else { None }
    }

    /// Returns whether an external copy may exist that no live daemon reports (rule 4).
    pub(crate) fn may_be_host_owned(&self, base: &LowerLayers, at: ItemRef) -> bool {
        if !is_exclusive(base, at) {
            return false;
        }

        let id = base.cx.item_id(at);
        if self.host_items.maybe_elsewhere.contains(&id) {
            return true;
        }

        // The copy may outlive the daemon that has reported it.
        base.gossip.facts.with_host_items().any(|server| {
            server != base.cx.config.me
                && base.gossip.facts.of(server).host_has.contains(&id)
                && !self.host_has(base, server, id)
        })
    }

    /// Returns whether this host has both flip's copy and an external copy of an item (rule 2).
    pub(crate) fn coexists_with_host(&self, base: &LowerLayers, at: ItemRef) -> bool {
        !base.cx.config.systems[at.system].trial
            && self.host_has(base, base.cx.config.me, base.cx.item_id(at))
            && self.has_flip_copy(base, at)
    }

    /// Returns whether flip's copy stays on the host at shutdown (rule 2), until its kernel
    /// lifetime expires. An item that needs a lease never stays.
    pub(crate) fn outlives_node(&self, base: &LowerLayers, at: ItemRef) -> bool {
        self.coexists_with_host(base, at) && !base.needs_lease(at)
    }

    /// Returns whether flip adds its copy beside an external one (`"trial": "both"`), so that the
    /// other tool can be stopped without downtime. Not for a leased item, whose expiry could remove
    /// the external copy too, nor for an item with its own MAC address: clients would see two.
    fn adds_copy_to_host(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let system = &base.cx.config.systems[at.system];
        let item = &system.items[at.item];
        system.both && !item.retired && !item.has_own_mac() && !base.needs_lease(at)
    }

    /// Returns whether flip's copy of an item is on this host, and has a valid lease if it needs
    /// one.
    fn has_flip_copy(&self, base: &LowerLayers, at: ItemRef) -> bool {
        let item = self.table.at(at);
        let is_present = item.state == ItemState::Active && !item.holding.missing;
        is_present && (!base.needs_lease(at) || base.may_hold(at, base.cx.now))
    }

    /// Returns the demand that external copies make on an item here; none if they make none.
    pub(crate) fn host_demand(&self, base: &LowerLayers, at: ItemRef) -> Option<ItemDemand> {
        let is_on_this_host = self.host_has(base, base.cx.config.me, base.cx.item_id(at));
        let may_come = matches!(self.item_state(at).0, ItemState::Standby | ItemState::Acquiring);
        if is_on_this_host
            && (self.coexists_with_host(base, at) || (may_come && self.adds_copy_to_host(base, at)))
        {
            return Some(ItemDemand::CoexistsWithHost);
        }

        if base.cx.config.systems[at.system].trial {
            return None;
        }
        if is_on_this_host || self.host_owner(base, at).is_some() {
            return Some(ItemDemand::HostOwned);
        }

        // Rule 3: the external copy on this host has disappeared.
        let may_have_moved = self.table.at(at).holding.had_host_copy && self.has_flip_copy(base, at);
        may_have_moved.then_some(ItemDemand::MaybeHostOwned)
    }

    /// Keeps flip's copy beside an external copy, without announcing it (rule 2).
    pub(crate) fn keep_unannounced(&mut self, base: &mut LowerLayers, at: ItemRef) {
        let item = self.table.at_mut(at);
        item.holding.had_host_copy = true;
        if std::mem::take(&mut item.drift.adopted) {
            // A previous run of the daemon set the address lifetime; the hook renews it.
            self.call_hook(base, at, HookAction::Alive, Reason::Adopted);
        }
        self.stop_announcing(base, at);
    }

    /// Records that another host may have an external copy of an item.
    pub(crate) fn suspect_host_owned(&mut self, base: &LowerLayers, at: ItemRef) {
        self.host_items.maybe_elsewhere.insert(base.cx.item_id(at));
    }

    /// Requires a probe for every item that ever had an external copy here. Called when quorum
    /// returns: the other tool may have moved the address meanwhile, and its new owner may not have
    /// said so yet.
    pub(crate) fn suspect_former_host_items(&mut self) {
        let HostItems { ever_present, maybe_elsewhere, .. } = &mut self.host_items;
        maybe_elsewhere.extend(ever_present.iter());
    }

    /// Records that an item needs no probe for an external copy any more, because flip has acquired
    /// it here.
    pub(crate) fn clear_host_suspicion(&mut self, base: &LowerLayers, at: ItemRef) {
        self.host_items.maybe_elsewhere.remove(&base.cx.item_id(at));
    }

    /// Returns the servers that have an external copy of an item.
    pub(crate) fn hosts_with_item(&self, base: &LowerLayers, at: ItemRef) -> impl Iterator<Item = usize> {
        let id = base.cx.item_id(at);
        (0..base.cx.config.servers.len()).filter(move |server| self.host_has(base, *server, id))
    }

    /// Returns the owner of an item's external copy, for the status: a server id, or the MAC
    /// address of an unknown host.
    pub(crate) fn external_owner(&self, base: &LowerLayers, at: ItemRef) -> Option<String> {
        let name = |server: usize| base.cx.config.servers[server].id.clone();
        if base.cx.config.systems[at.system].trial {
            return self.hosts_with_item(base, at).next().map(name);
        }
        if let Some(owner) = self.host_owner(base, at) {
            return Some(name(owner));
        }
        if !self.may_be_host_owned(base, at) {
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
        self.assigned_holders(base, at).contains(&base.cx.config.me)
            || self.item_state(at).0 != ItemState::Standby
            || servers
                .any(|server| base.members.view.is_up(server) && base.published_state(server, at).is_some())
    }

    /// Returns a hint about an unfinished handover from another tool, or else about the external
    /// copies.
    pub(crate) fn host_item_hint(&self, base: &LowerLayers) -> Option<OperatorHint> {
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
            copies.push(match self.host_items.present.get(&item.id) {
                Some(found) => format!("{} on {host} ({found})", item.name),
                None => format!("{} on {host}", item.name),
            });
        }
        if copies.is_empty() {
            return None;
        }

        let list = abbreviated_list(&copies, MAX_LISTED_NAMES);
        let problem = format!("addresses set up outside of flip and left unmanaged: {list}");
        let act = "to let flip manage an address, stop the tool that configured it; if the address was added \
                   manually, remove it with `ip address del` on that host";
        Some(OperatorHint::new(problem).act(act))
    }
}

/// Returns whether an external copy on one host keeps an item off all servers: the item is sharded,
/// and its system is not in a trial.
fn is_exclusive(base: &LowerLayers, at: ItemRef) -> bool {
    let system = &base.cx.config.systems[at.system];
    system.kind == SystemKind::Shard && !system.trial
}

/// Maximum number of names in a list for the operator.
pub(crate) const MAX_LISTED_NAMES: usize = 5;

/// Returns the first of these names, and how many more there are.
pub(crate) fn abbreviated_list(names: &[impl AsRef<str>], most: usize) -> String {
    let first: Vec<_> = names.iter().take(most).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(most) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::base::event::{Event, ItemState};
    use crate::base::id::ItemRef;
    use crate::base::time::Time;
    use crate::config::{Interface, IpItem, IsolationPolicy};
    use crate::io::Input;
    use crate::node::{Node, Start};
    use crate::testing;
    use crate::testing::cluster::{ITEM, MS, TestCluster};

    const FOUND: &str = "10.0.0.9/24 on eth0";

    /// Reports to a node that its host has the item outside of flip, or no longer has it.
    fn host_has(cluster: &mut TestCluster, node: usize, has: bool) {
        cluster.feed(node, Input::HostHas { item: ITEM, found: has.then(|| FOUND.to_owned()) });
    }

    /// Three servers with an item that has this setting for `isolated`. It is at home on the first.
    fn cluster(isolated: IsolationPolicy) -> TestCluster {
        let mut cluster = TestCluster::new("abc", |config| {
            config.systems[0].items[0].checks.clear();
            config.systems[0].items[0].policy.isolated = isolated;
        });
        cluster.run(MS(30_000));
        assert_eq!(cluster.holders(), [0]);
        cluster
    }

    /// The same, but the host of the second server has the item by other means.
    fn beside_another_tool(isolated: IsolationPolicy) -> TestCluster {
        let mut cluster = cluster(isolated);
        host_has(&mut cluster, 1, true);
        cluster.answers_on_wire = Some(1);
        cluster.run(MS(30_000));
        assert_eq!(cluster.holders(), [] as [usize; 0], "{isolated:?}: left to the host");
        cluster
    }

    /// keepalived has the address, and flip's daemon on its host is stopped or killed.
    #[test]
    fn what_a_host_has_outlives_its_daemon() {
        for (isolated, stopped) in [
            (IsolationPolicy::Keep, true),
            (IsolationPolicy::Keep, false),
            (IsolationPolicy::Take, true),
            (IsolationPolicy::Drop, true),
        ] {
            let mut cluster = beside_another_tool(isolated);
            if stopped {
                cluster.feed(1, Input::Leave);
                cluster.run(MS(500));
            }
            cluster.cut[1] = true;
            cluster.run(MS(600_000));
            assert_eq!(cluster.holders(), [] as [usize; 0], "{isolated:?}: its host still answers");
            // The host dies, or the other tool takes the address away.
            cluster.answers_on_wire = None;
            cluster.run(MS(6_000));
            assert_eq!(cluster.holders().len(), 1, "{isolated:?}: now another server has it");
        }
    }

    /// A dead host is replaced at once, whatever it had.
    #[test]
    fn a_host_that_does_not_answer_is_no_reason_to_wait() {
        let takes = |outside: bool| {
            let keep = IsolationPolicy::Keep;
            let mut cluster = if outside { beside_another_tool(keep) } else { cluster(keep) };
            cluster.answers_on_wire = None;
            let dead = usize::from(outside);
            cluster.cut[dead] = true;
            let begin = cluster.now;
            while !cluster.holders().iter().any(|holder| *holder != dead) {
                assert!(cluster.now.since(begin) < MS(10_000), "nobody takes it");
                cluster.run(MS(10));
            }
            cluster.now.since(begin)
        };
        let (plain, outside) = (takes(false), takes(true));
        assert!(outside <= plain * 2, "{outside:?}, and {plain:?} for an item of flip");
    }

    /// keepalived takes the removal of flip's own copy for the loss of its address.
    #[test]
    fn a_copy_beside_that_of_the_host_stays_and_is_silent() {
        for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take, IsolationPolicy::Drop] {
            let mut cluster = cluster(isolated);
            cluster.events.clear();
            host_has(&mut cluster, 0, true);
            cluster.run(MS(60_000));
            assert_eq!(cluster.holders(), [0], "{isolated:?}");
            let announced = |cluster: &TestCluster| {
                cluster.events.iter().any(|(_, event)| matches!(event, Event::Reannounced { .. }))
            };
            assert!(!announced(&cluster), "{isolated:?}: {:?}", cluster.events);
            host_has(&mut cluster, 0, false);
            cluster.run(MS(2_000));
            assert_eq!(cluster.holders(), [0], "{isolated:?}: flip continues with its copy");
            assert!(announced(&cluster), "{isolated:?}: neighbours learn of it");
        }
    }

    /// `flip trial end`: clients notice nothing when the other tool is stopped.
    #[test]
    fn a_host_gets_a_copy_while_both_tools_have_the_item() {
        for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take, IsolationPolicy::Drop] {
            let mut cluster = TestCluster::new("abc", |config| {
                config.systems[0].items[0].checks.clear();
                config.systems[0].items[0].policy.isolated = isolated;
                config.systems[0].items[0].prefer = Some(2);
                config.systems[0].both = true;
            });
            host_has(&mut cluster, 1, true);
            cluster.answers_on_wire = Some(1);
            cluster.run(MS(30_000));
            if isolated == IsolationPolicy::Drop {
                assert_eq!(cluster.holders(), [] as [usize; 0], "a copy would end with its lease");
                continue;
            }
            assert_eq!(cluster.holders(), [1], "{isolated:?}: where the other tool has it");
            // The other tool moves it, because it was stopped there first.
            host_has(&mut cluster, 1, false);
            host_has(&mut cluster, 2, true);
            cluster.answers_on_wire = Some(2);
            cluster.run(MS(5_000));
            assert_eq!(cluster.holders(), [2], "{isolated:?}: the copy follows");
            cluster.events.clear();
            host_has(&mut cluster, 2, false);
            cluster.answers_on_wire = None;
            cluster.run(MS(100));
            assert_eq!(cluster.holders(), [2], "{isolated:?}: flip continues with it");
        }
    }

    /// The end of the daemon does not take the other tool's address away.
    #[test]
    fn a_copy_beside_that_of_the_host_stays_when_the_daemon_stops() {
        let mut cluster = cluster(IsolationPolicy::Keep);
        host_has(&mut cluster, 0, true);
        cluster.answers_on_wire = Some(0);
        cluster.feed(0, Input::Leave);
        cluster.run(MS(30_000));
        assert_eq!(cluster.holders(), [0]);
    }

    /// keepalived moves the address to a host whose flip does not run.
    #[test]
    fn a_copy_that_is_left_alone_goes_if_another_host_answers() {
        let mut cluster = cluster(IsolationPolicy::Keep);
        cluster.cut[1] = true;
        host_has(&mut cluster, 0, true);
        cluster.run(MS(10_000));
        cluster.answers_on_wire = Some(1);
        host_has(&mut cluster, 0, false);
        cluster.run(MS(60_000));
        assert_eq!(cluster.holders(), [] as [usize; 0], "it is left to that host");
        cluster.answers_on_wire = None;
        cluster.run(MS(6_000));
        assert_eq!(cluster.holders(), [0]);
    }

    /// The cable is out, and keepalived moves the address to another host. When the cable is back,
    /// nobody has told this node yet.
    #[test]
    fn a_host_that_was_cut_off_does_not_take_what_it_had() {
        let mut cluster = beside_another_tool(IsolationPolicy::Keep);
        cluster.cut[1] = true;
        host_has(&mut cluster, 1, false);
        cluster.answers_on_wire = Some(2);
        host_has(&mut cluster, 2, true);
        cluster.run(MS(20_000));
        cluster.events.clear();
        cluster.cut[1] = false;
        cluster.run(MS(60_000));
        let takes = |(_, event): &(usize, Event)| matches!(event, Event::Item { to: ItemState::Active, .. });
        assert!(!cluster.events.iter().any(takes), "{:?}", cluster.events);
    }

    #[test]
    fn an_item_that_a_host_has_outside_of_flip_is_not_placed() {
        let mut config = testing::config("a", "a");
        config.systems[0].items = testing::items(2);
        let mut now = Time::from_millis(1000);
        let mut node = Node::new(Arc::new(config), Start { generation: 1, seed: [1; 32], keys: None }, now);
        let [first, second] = [0, 1].map(|item| ItemRef { system: 0, item });
        let mut report = |node: &mut Node, found: Option<&str>| {
            now += std::time::Duration::from_secs(20);
            node.handle(Input::Timeout, now);
            node.handle(Input::HostHas { item: first, found: found.map(str::to_owned) }, now);
            while node.poll_output().is_some() {}
            let hint = node.status(now).hints.iter().any(|hint| hint.contains("10.0.0.9/24 on eth0"));
            (node.wanted(first).to_vec(), node.wanted(second).to_vec(), hint)
        };
        assert_eq!(report(&mut node, None), (vec![0], vec![0], false));
        assert_eq!(report(&mut node, Some("10.0.0.9/24 on eth0")), (vec![], vec![0], true));
        assert_eq!(report(&mut node, None), (vec![0], vec![0], false));
    }

    /// The address vanished while it was no item, so the driver could not report that.
    #[test]
    fn an_item_that_comes_back_is_looked_for_anew() {
        let mut with = testing::config("a", "a");
        with.systems[0].items = testing::items(2);
        let mut without = with.clone();
        without.systems[0].items.remove(0);
        let (with, without) = (Arc::new(with), Arc::new(without));
        let start = Start { generation: 1, seed: [1; 32], keys: None };
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        let mut node = Node::new(Arc::clone(&with), start, at(1));
        let item = ItemRef { system: 0, item: 0 };
        // This report comes before any hook has started.
        node.handle(Input::HostHas { item, found: Some("10.0.0.9/24 on eth0".into()) }, at(1));
        assert!(node.wanted(item).is_empty());
        for (config, seconds) in [(&without, 30), (&with, 100)] {
            node.adopt(Arc::clone(config), at(seconds));
            node.handle(Input::Timeout, at(seconds + 50));
            while node.poll_output().is_some() {}
        }
        assert!(node.parts.items.host_items.present.is_empty());
        assert_eq!(node.wanted(item), [0]);
    }

    /// Until this host publishes that, no other server takes the item either.
    #[test]
    fn a_host_publishes_that_it_no_longer_has_an_item_of_another_address() {
        let mut before = testing::config("a", "a");
        before.systems[0].items = testing::items(1);
        let mut after = before.clone();
        after.systems[0].items[0].ip = IpItem::parse("10.0.0.9", &Interface::Auto).ok();
        let start = Start { generation: 1, seed: [1; 32], keys: None };
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        let mut node = Node::new(Arc::new(before), start, at(1));
        let published = |node: &mut Node, seconds| {
            node.handle(Input::Timeout, at(seconds));
            while node.poll_output().is_some() {}
            node.parts.base.gossip.facts.of(0).host_has.len()
        };
        let item = ItemRef { system: 0, item: 0 };
        node.handle(Input::HostHas { item, found: Some("10.0.0.8/24 on eth0".into()) }, at(20));
        assert_eq!(published(&mut node, 21), 1);
        node.adopt(Arc::new(after), at(22));
        assert_eq!(published(&mut node, 23), 0);
    }
}

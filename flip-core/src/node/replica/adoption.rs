//! The change of a running node to another config. Only what the config changes is touched.
//!
//! ```text
//!  apply_config ──▶ merge: the wanted config, and the parts of the present one that cannot go yet
//!      ▲              │
//!      │              ▼
//!      │            reindex: every position in the state of every part, old to new
//!      │              │
//!      │              ▼
//!      │            Effect::Config; start_additions: starts what is new, steps every item
//!      │
//!      └─ can_drop_leftovers, after each input: a part that was kept is not needed
//! ```
//!
//! The merged config ends with these leftovers. They come after everything that the wanted config
//! names, so that all nodes place items alike, whatever each of them keeps:
//! - Items that left the config (`Item::retired`), while one is here, a server that is up reports
//!   holding it, or this voter is bound to a promise of it. They belong nowhere, and their holder
//!   releases them in their old form.
//! - Servers that left the config (`Server::retired`), while they are up and responsive, or
//!   something is promised to them. They get no items and have no vote. Others take over the items
//!   that they hold only when they are ready to release them.
//! - The old form of items that hooks would see differently in the new one (*outdated*), until they
//!   are released here.
//!
//! Every node changes its config at its own moment, and some may keep the previous one
//! ([`crate::node::items::config_skew`]). If the voters change, a voter makes no new promise before
//! all those are over that a former quorum may have made (R9). So the voters of a cluster must
//! change one server at a time, the next one only when a quorum of the previous voters has changed.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::{ItemRef, ServerHash};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Config, RetentionNeeds, System, item_positions, merge};
use crate::interface::Effect;
use crate::node::channel::ctx::NodeTimer;
use crate::node::channel::paths::PATH_REPORT_INTERVAL;
use crate::node::channel::voting::ActiveVoters;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::items::host_items::abbreviated_list;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::node::replica::{ReplicaManager, agreement};
use crate::rules::lease::ItemIndex;
use crate::rules::loss::PingPurpose;

/// The wanted config, and how far the node is on the way to it.
#[derive(Debug)]
pub(crate) struct ConfigAdoption {
    /// The last config that was handed in.
    pub(crate) wanted: Arc<Config>,
    /// The retired servers, and since when they are retired.
    retired: BTreeMap<ServerHash, Time>,
    /// True if this server began to leave because `forget_after` had removed it. A request to join that was
    /// under way may have replaced the tombstone since.
    pub(crate) was_forgotten: bool,
    /// Earliest time for the next search for leftovers.
    next_cleanup: Time,
}

impl ConfigAdoption {
    pub(crate) const fn new(config: Arc<Config>) -> Self {
        Self { wanted: config, retired: BTreeMap::new(), was_forgotten: false, next_cleanup: Time::ZERO }
    }
}

/// Shows the merge which parts of the present config this node still needs.
struct LeftoverUsage<'a> {
    base: &'a LowerLayers,
    items: &'a Items,
    manager: &'a ReplicaManager,
}

impl RetentionNeeds for LeftoverUsage<'_> {
    fn needs_server(&self, server: usize) -> bool {
        self.manager.is_server_needed(self.base, server, self.base.cx.now)
    }

    fn is_item_local(&self, item: ItemRef) -> bool {
        self.items.is_engaged_or_claimed(self.base, item)
    }

    fn may_item_be_held(&self, item: ItemRef) -> bool {
        self.items.is_still_referenced(self.base, item, self.base.cx.now)
    }
}

impl ReplicaManager {
    /// Translates all positions in the state of this node to the new config. Returns the checks
    /// that are new.
    pub(crate) fn reindex(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        to: &IndexMap,
        old: &Config,
    ) -> Vec<usize> {
        let config = Arc::clone(&base.cx.config);
        let LowerLayers { cx, members, gossip, leases } = base;
        // The pending changes contain positions in the old config.
        debug_assert!(
            cx.changes.fact_changes.is_empty()
                && cx.changes.step_servers.is_empty()
                && cx.changes.confirmed.is_empty()
                && cx.changes.servers_down.is_empty(),
            "pending changes must be applied before positions change"
        );
        let old_voters_hash =
            std::mem::replace(&mut cx.voters_hash, cx.voting.voters_hash(&self.adoption.wanted));
        (cx.content_hash, cx.content_hash_of_a7e94e9) = self.adoption.wanted.content_hashes();
        cx.config_changed_at = cx.now;
        cx.pending_voters.clear();
        if let Some(replica) = &mut self.replica {
            let voters = || config.voters.iter().map(|voter| config.servers.hash_at(*voter)).collect();
            replica.agreement.founding = cx.voting.set().map(|set| (set.founding.id, voters()));
            if cx.voting.is_legacy() {
                cx.pending_voters = replica.pending_voters(&config);
            }
        }
        let old_index =
            (!to.keeps_items()).then(|| std::mem::replace(&mut cx.item_index, ItemIndex::new(&config)));
        if cx.voting.is_legacy() && VerdictQuorum::of(old) != VerdictQuorum::of(&config) {
            reached!("config: the voter set changed");
            leases.voter_set_changed(&config, cx.now);
        }
        // A server that is up only by gossip may have moved meanwhile.
        let is_heard = |server| members.view.is_up(server) && members.last_heard(server).is_some();
        cx.channel.reindex(to, old, &config, is_heard);
        cx.timers.set_earlier(NodeTimer::PathReport, cx.now + PATH_REPORT_INTERVAL);
        members.reindex(cx, to);
        if cx.voters_hash != old_voters_hash {
            members.former_voter_sets.add(old_voters_hash, VerdictQuorum::of(old));
            members.discard_ballots(cx);
        }
        if to.changes_short_ids() {
            members.renumber(cx, to);
        }
        gossip.reindex(to, &config, &cx.item_index);
        let old_index = old_index.as_ref().unwrap_or(&cx.item_index);
        leases.reindex(to, (old_index, &cx.item_index), (&config, &cx.lease_granters()), cx.now);
        leases.follow_voters(cx);
        leases.track_addresses(cx, old, &self.adoption.wanted);
        leases.extend_quarantine(cx, config.lease);
        let (checks, fresh_checks) = items.reindex(to, (old, &config), cx.now);
        cx.has_health_checks = items.health.has_checks;
        cx.timers.rename(|timer| timer.reindex(to, &checks));
        // Leases that were granted for a shorter time must be renewed before the new interval is
        // over. Addresses may need another lifetime, by which they outlive this daemon.
        cx.timers.set_earlier(NodeTimer::Lease, cx.now + Duration::from_millis(1));
        fresh_checks
    }

    /// Starts the new servers, items and checks, and schedules the search for leftovers.
    fn start_additions(
        &mut self,
        base: &mut LowerLayers,
        items: &mut Items,
        old: &Config,
        to: &IndexMap,
        fresh_checks: &[usize],
    ) {
        let config = Arc::clone(&base.cx.config);
        let retired = config.servers.hashes()[config.named_servers()..].iter().copied();
        let since = |peer| (peer, self.adoption.retired.get(&peer).copied().unwrap_or(base.cx.now));
        self.adoption.retired = retired.map(since).collect();
        let retired_items = config.systems.iter().any(|s| s.items.last().is_some_and(|item| item.retired));
        items.table.adopting =
            retired_items || !self.adoption.retired.is_empty() || !items.table.outdated.is_empty();
        self.adoption.next_cleanup = base.cx.now;
        if items.table.adopting {
            let items = base.cx.config.item_count();
            if items > limits::MAX_SMALL_CONFIG_ITEMS {
                let many = u32::try_from(items).unwrap_or(u32::MAX);
                self.adoption.next_cleanup = base.cx.now + limits::PER_ITEM_CLEANUP_DELAY * many;
            }
            let at = self.adoption.next_cleanup.max(base.cx.now + self.leftover_check_interval(base));
            base.cx.timers.set(NodeTimer::DropLeftovers, at);
        }
        for at in items.obsolete_items(base) {
            items.table.cancel_waits(at);
        }
        items.check_missing_scripts(base);
        items.choose_versions(base);
        items.schedule_first_checks(base, fresh_checks);
        if !fresh_checks.is_empty() || old.systems.iter().any(|system| !system.checks.is_empty()) {
            items.table.fitness_changed();
        }
        base.members.join_new_servers(&mut base.cx, old, to);
        if items.table.stale {
            items.table.schedule_all();
        } else {
            items.compute_placement(base);
        }
        items.table.schedule_all();
    }

    pub(crate) fn leftover_check_interval(&self, base: &LowerLayers) -> Duration {
        base.cx.config.timing.probe_interval.max(Duration::from_millis(50))
    }

    /// Pings the retired servers, to find out whether they are still up.
    pub(crate) fn run_adoption_timer(&mut self, base: &mut LowerLayers, items: &mut Items) {
        if !items.table.adopting {
            return;
        }
        let retired =
            |server: &usize| base.cx.config.servers[*server].retired && base.members.view.is_up(*server);
        let retired: Vec<_> = base.cx.others().filter(retired).collect();
        for server in retired {
            base.members.ping(&mut base.cx, server, PingPurpose::Probe);
        }
        base.cx.timers.set(NodeTimer::DropLeftovers, base.cx.now + self.leftover_check_interval(base));
    }

    /// Returns whether a leftover of an earlier config can be dropped.
    pub(crate) fn can_drop_leftovers(&self, base: &LowerLayers, items: &Items, now: Time) -> bool {
        if !items.table.adopting || now < self.adoption.next_cleanup {
            return false;
        }
        let is_needless = |server: usize| {
            base.cx.config.servers[server].retired
                && server != base.cx.config.me
                && !self.is_server_needed(base, server, now)
        };
        (0..base.cx.config.servers.len()).any(is_needless)
            || items.obsolete_items(base).into_iter().any(|at| {
                let item = base.cx.config.item_at(at);
                if item.retired {
                    !items.is_engaged_or_claimed(base, at) && !items.is_still_referenced(base, at, now)
                } else {
                    self.can_replace_outdated(base, items, at)
                }
            })
    }

    /// Returns whether an outdated item can get its new form.
    pub(crate) fn can_replace_outdated(&self, base: &LowerLayers, items: &Items, at: ItemRef) -> bool {
        let present = &base.cx.config.systems[at.system];
        let wanted = self.adoption.wanted.systems.iter().find(|wanted| wanted.name == present.name);
        if wanted.is_none_or(|wanted| present.looks_like(wanted)) {
            return !items.is_engaged_or_claimed(base, at);
        }
        (0..present.items.len()).all(|item| !items.is_engaged_or_claimed(base, ItemRef { item, ..at }))
    }

    /// Returns whether a retired server is still needed: it is up and was heard within the time
    /// that a verdict takes, or something is promised to it.
    pub(crate) fn is_server_needed(&self, base: &LowerLayers, server: usize, now: Time) -> bool {
        let peer = base.cx.hash_of(server);
        let since = self.adoption.retired.get(&peer).copied().unwrap_or(now);
        let heard = base.members.last_heard(server).map_or(since, |heard| heard.max(since));
        let timeout = base.cx.startup_grace() + base.cx.config.timing.ping_timeout;
        base.members.view.is_up(server) && now.since(heard) < timeout
            || base.leases.has_promised_to(server, now)
            || base.cx.voting.set().is_some_and(|set| set.involves(&base.cx.config.servers[server].id))
    }

    /// Continues with other voters.
    pub(crate) fn apply_voters(&mut self, base: &mut LowerLayers, items: &mut Items, voting: ActiveVoters) {
        // Renewals that wait name the present set.
        base.flush();
        let (hash, before) = (base.cx.voters_hash, Arc::clone(&base.cx.config));
        let tells_few = base.members.expect_shared_change(&base.cx);
        let previous = std::mem::replace(&mut base.cx.voting, voting).source;
        base.leases.keep_deadlines(&base.cx, &previous);
        self.apply_config(base, items);
        base.leases.on_voters_changed(&mut base.cx, &previous);
        if VerdictQuorum::of(&before) != VerdictQuorum::of(&base.cx.config) {
            base.cx.event(Event::ConfigChanged { what: agreement::describe_voters(&base.cx.config) });
        }
        if base.cx.voters_hash != hash {
            base.gossip.announce_config(&mut base.cx, &mut base.members, tells_few);
        }

        // With other voters, or without the former ones, an edit may need no further acknowledgement.
        let pushes: Vec<_> = self.replica.iter().flat_map(|it| it.pushes.keys().copied()).collect();
        for push in pushes {
            self.check_push(base, push);
        }
    }

    /// Merges the wanted config with the leftovers that are still needed, and continues with the
    /// result.
    pub(crate) fn apply_config(&mut self, base: &mut LowerLayers, items: &mut Items) {
        // The addressees of waiting messages are positions in the present config.
        base.flush();
        let wanted = Arc::clone(&self.adoption.wanted);
        let mut merged = merge(&base.cx.config, &wanted, &LeftoverUsage { base, items, manager: self });
        base.cx.voting.apply_to(&mut merged.config);
        items.table.outdated = std::mem::take(&mut merged.outdated);
        let is_self_removed = merged.is_self_removed;

        let old = std::mem::replace(&mut base.cx.config, merged.into_config(wanted));
        let to = IndexMap::new(&old, &base.cx.config);
        let fresh_checks = self.reindex(base, items, &to, &old);
        base.cx.emit(Effect::Config(Arc::clone(&base.cx.config)));
        items.on_isolation_policy(base, &old, &to);
        self.start_additions(base, items, &old, &to, &fresh_checks);
        if is_self_removed && base.members.leaving.is_none() {
            reached!("config: the local server was removed");
            base.cx.event(Event::Outcast);
            self.adoption.was_forgotten = self.is_forgotten();
            items.leave(base);
        }
    }

    /// Stores a config as the wanted one. Returns how it differs from the previous one, for the
    /// operator.
    pub(crate) fn set_wanted_config(&mut self, config: Arc<Config>) -> String {
        let what = describe_difference(&self.adoption.wanted, &config);
        self.adoption.wanted = config;
        what
    }
}

/// Largest number of names of one kind in a description.
const MAX_LISTED_NAMES: usize = 4;

/// Describes the difference between two configs for the operator.
fn describe_difference(old: &Config, new: &Config) -> String {
    let kinds = missing_from(new, old).into_iter().zip(missing_from(old, new));
    let mut parts = Vec::new();
    for ((kind, added), (_, removed)) in kinds {
        for (done, names) in [("added", added), ("removed", removed)] {
            let list = abbreviated_list(&Vec::from_iter(&names), MAX_LISTED_NAMES);
            match names.len() {
                0 => {}
                1 => parts.push(format!("{kind} {list} {done}")),
                _ => parts.push(format!("{kind}s {list} {done}")),
            }
        }
    }
    if parts.is_empty() {
        parts = describe_resolved_changes(old, new);
    }
    if parts.is_empty() { "settings or the order of entries changed".to_owned() } else { parts.join("; ") }
}

/// Describes the host names that resolve to another address.
fn describe_resolved_changes(old: &Config, new: &Config) -> Vec<String> {
    let moved = new.hosts().filter_map(|(server, host)| {
        let now = &new.servers[server];
        let before = &old.servers[old.servers.with_id(&now.id)?];
        let is_new =
            before.host.as_ref().is_some_and(|before| before.name == host.name) && before.addr != now.addr;
        is_new.then(|| format!("{} resolves to {}", host.name, now.addr.ip()))
    });
    moved.take(MAX_LISTED_NAMES).collect()
}

/// Returns the names of the servers, systems and items of a config that the other one does not have.
fn missing_from(config: &Config, other: &Config) -> [(&'static str, BTreeSet<String>); 3] {
    let servers = |config: &Config| BTreeSet::from_iter(config.servers.iter().map(|it| it.id.clone()));
    let systems = |config: &Config| BTreeSet::from_iter(config.systems.iter().map(|it| it.name.clone()));
    let items = |system: &System| {
        let name = system.name.clone();
        let known = other.systems.iter().find(|known| known.name == name);
        let places = item_positions(&system.items, known.map_or(&[], |known| &known.items));
        let new = places.into_iter().zip(&system.items).filter(|(place, _)| place.is_none());
        new.map(|(_, item)| format!("{name}/{}", item.name)).collect::<Vec<_>>()
    };
    [
        ("server", &servers(config) - &servers(other)),
        ("system", &systems(config) - &systems(other)),
        ("item", config.systems.iter().flat_map(items).collect()),
    ]
}

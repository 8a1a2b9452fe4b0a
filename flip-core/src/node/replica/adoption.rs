//! Switches a running node to another config, after an edit, a reload or a change of the voters.
//! Only what the config changes is touched.
//!
//! The node cannot simply run the *wanted* config, because servers and items that were removed may
//! still be in use. So `apply_config` takes these steps:
//!
//! 1. `merge` builds the config to run: the wanted config, plus the *leftovers* of the present
//!    config that cannot go yet.
//! 2. `reindex` translates the state of every part of the node, because servers and items are known
//!    by their positions in the config.
//! 3. The driver gets the new config as `Effect::Config`.
//! 4. `start_additions` starts what is new, and schedules a look at every item.
//!
//! After each input, `can_drop_leftovers` tells whether a leftover is no longer needed. If so,
//! `apply_config` runs again.
//!
//! There are three kinds of leftovers. Retired items and servers come after everything that the
//! wanted config names, so that all nodes place items alike, whichever leftovers each of them
//! keeps.
//!
//! - A *retired item* (`Item::retired`) has left the config. It is kept while it is on this server,
//!   a server that is up reports holding it, or this voter has promised its lease to a server. It
//!   belongs nowhere, and its holder releases it in its old form.
//! - A *retired server* (`Server::retired`) has left the config. It is kept while it is up and
//!   responsive, a lease is promised to it, or the voter set still names it. It gets no items. The
//!   others take over its items only when it is ready to release them.
//! - An *outdated item* is one that its hooks would see differently in the new config. Its old form
//!   is kept until it is released here.
//!
//! Every node changes its config at its own moment, and some may keep the previous one
//! ([`crate::node::items::config_skew`]). That matters under rule R9, which applies beside older
//! releases: there the config itself lists the voters. If that list changes, a voter promises no
//! new lease until all leases that a former quorum may have granted are over. So the voters must
//! change one server at a time, and the next only when a quorum of the previous voters has changed.

mod difference;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::id::{ItemRef, ServerHash};
use crate::base::limits;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::config::{Config, RetentionNeeds, merge};
use crate::interface::Effect;
use crate::node::channel::ctx::NodeTimer;
use crate::node::channel::paths::PATH_REPORT_INTERVAL;
use crate::node::channel::voting::ActiveVoters;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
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
    /// True if this server began to leave because `forget_after` had removed it. A request to join
    /// that was under way may have replaced the tombstone since.
    pub(crate) was_forgotten: bool,
    /// Earliest time for the next search for leftovers.
    next_cleanup: Time,
}

impl ConfigAdoption {
    pub(crate) const fn new(config: Arc<Config>) -> Self {
        Self { wanted: config, retired: BTreeMap::new(), was_forgotten: false, next_cleanup: Time::ZERO }
    }
}

/// Tells [`merge`] which parts of the present config this node still needs.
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
    /// Translates all positions in the state of this node from the config `old` to the new config,
    /// which is in `base.cx` already. Returns the health checks that are new.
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
            replica.agreement.founding = cx.voting.set().map(|set| {
                let voters = config.voters.iter().map(|voter| config.servers.hash_at(*voter));
                (set.founding.id, voters.collect())
            });
            if cx.voting.is_legacy() {
                cx.pending_voters = replica.pending_voters(&config);
            }
        }

        let old_index = if to.keeps_items() {
            None
        } else {
            Some(std::mem::replace(&mut cx.item_index, ItemIndex::new(&config)))
        };
        if cx.voting.is_legacy() && VerdictQuorum::of(old) != VerdictQuorum::of(&config) {
            reached!("config: the voter set changed");
            leases.voter_set_changed(&config, cx.now);
        }

        // A server that is up only by gossip may have moved meanwhile.
        let is_heard = |server| members.view.is_up(server) && members.last_heard(server).is_some();
        cx.channel.reindex(to, old, &config, is_heard);
        cx.timers.set_earlier(NodeTimer::PathReport, cx.now + PATH_REPORT_INTERVAL);

        members.reindex(cx, to);
        // Ballots are counted against one voter set, so those for the old set are dropped.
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

        // Look at the leases at once. If the new config has a longer lease, those that were granted
        // for the shorter time must be renewed before the new interval is over. Addresses may also
        // need another kernel lifetime, the time for which they outlive this daemon.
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
        self.track_leftovers(base, items);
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

    /// Records which leftovers the new config has, and schedules the next look at them.
    fn track_leftovers(&mut self, base: &mut LowerLayers, items: &mut Items) {
        let (config, now) = (&base.cx.config, base.cx.now);
        let retired_before = std::mem::take(&mut self.adoption.retired);
        for peer in &config.servers.hashes()[config.named_servers()..] {
            let since = retired_before.get(peer).copied().unwrap_or(now);
            self.adoption.retired.insert(*peer, since);
        }

        // Retired items come last in their system.
        let has_retired_items =
            config.systems.iter().any(|system| system.items.last().is_some_and(|item| item.retired));
        items.table.adopting =
            has_retired_items || !self.adoption.retired.is_empty() || !items.table.outdated.is_empty();
        self.adoption.next_cleanup = now;
        if !items.table.adopting {
            return;
        }

        let item_count = config.item_count();
        // The search for leftovers goes through all items, so it is delayed if there are many.
        if item_count > limits::MAX_SMALL_CONFIG_ITEMS {
            let factor = u32::try_from(item_count).unwrap_or(u32::MAX);
            self.adoption.next_cleanup = now + limits::PER_ITEM_CLEANUP_DELAY * factor;
        }
        let at = self.adoption.next_cleanup.max(now + self.leftover_check_interval(base));
        base.cx.timers.set(NodeTimer::DropLeftovers, at);
    }

    pub(crate) fn leftover_check_interval(&self, base: &LowerLayers) -> Duration {
        base.cx.config.timing.probe_interval.max(Duration::from_millis(50))
    }

    /// Pings the retired servers, to find out whether they are still up.
    pub(crate) fn run_adoption_timer(&mut self, base: &mut LowerLayers, items: &mut Items) {
        if !items.table.adopting {
            return;
        }

        let retired: Vec<_> = base
            .cx
            .others()
            .filter(|server| base.cx.config.servers[*server].retired && base.members.view.is_up(*server))
            .collect();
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

        let config = &base.cx.config;
        let has_needless_server = (0..config.servers.len()).any(|server| {
            config.servers[server].retired && server != config.me && !self.is_server_needed(base, server, now)
        });
        if has_needless_server {
            return true;
        }

        items.obsolete_items(base).into_iter().any(|at| {
            if config.item_at(at).retired {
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

        // The system itself has changed, so all its items have to be released first.
        (0..present.items.len()).all(|item| !items.is_engaged_or_claimed(base, ItemRef { item, ..at }))
    }

    /// Returns whether a retired server is still needed: it is up and was heard within the time
    /// that a verdict takes, a lease is promised to it, or the voter set still involves it.
    pub(crate) fn is_server_needed(&self, base: &LowerLayers, server: usize, now: Time) -> bool {
        let peer = base.cx.hash_of(server);
        let since = self.adoption.retired.get(&peer).copied().unwrap_or(now);
        let heard = base.members.last_heard(server).map_or(since, |heard| heard.max(since));
        let timeout = base.cx.startup_grace() + base.cx.config.timing.ping_timeout;

        (base.members.view.is_up(server) && now.since(heard) < timeout)
            || base.leases.has_promised_to(server, now)
            || base.cx.voting.set().is_some_and(|set| set.involves(&base.cx.config.servers[server].id))
    }

    /// Switches the node to another voter set. The voters are part of the running config, so the
    /// config is adopted again.
    pub(crate) fn apply_voters(&mut self, base: &mut LowerLayers, items: &mut Items, voting: ActiveVoters) {
        // Lease renewals that wait to be sent name the present voter set, so they go out first.
        base.flush();

        let old_voters_hash = base.cx.voters_hash;
        let old_config = Arc::clone(&base.cx.config);
        let tells_few = base.members.expect_shared_change(&base.cx);

        let previous = std::mem::replace(&mut base.cx.voting, voting).source;
        base.leases.keep_deadlines(&base.cx, &previous);
        self.apply_config(base, items);
        base.leases.on_voters_changed(&mut base.cx, &previous);

        if VerdictQuorum::of(&old_config) != VerdictQuorum::of(&base.cx.config) {
            base.cx.event(Event::ConfigChanged { what: agreement::describe_voters(&base.cx.config) });
        }
        if base.cx.voters_hash != old_voters_hash {
            base.gossip.announce_config(&mut base.cx, &mut base.members, tells_few);
        }

        // With other voters, or without the former ones, an edit may need no further
        // acknowledgement.
        let pushes: Vec<_> = self.replica.iter().flat_map(|replica| replica.pushes.keys().copied()).collect();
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
        let what = difference::describe_difference(&self.adoption.wanted, &config);
        self.adoption.wanted = config;
        what
    }
}

//! Decides how long a node keeps the *leftovers* of its previous config: the servers and items that
//! the new (*wanted*) config has removed or changed, but that may still be in use. After each
//! input, `can_drop_leftovers` tells whether one of them is no longer needed.
//!
//! There are three kinds of leftovers:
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
//! In the config's lists, retired items and servers come after everything that the wanted config
//! names. So all nodes place items alike, whichever leftovers each of them keeps.

use std::time::Duration;

use crate::base::id::ItemRef;
use crate::base::limits;
use crate::base::scale::pause_for;
use crate::base::time::Time;
use crate::config::RetentionNeeds;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::rules::loss::PingPurpose;

/// Tells `config::merge` which parts of the present config this node still needs.
pub(super) struct LeftoverUsage<'a> {
    pub(super) base: &'a LowerLayers,
    pub(super) items: &'a Items,
    pub(super) manager: &'a ReplicaManager,
}

impl RetentionNeeds for LeftoverUsage<'_> {
    fn needs_server(&self, server: usize) -> bool {
        self.manager.is_server_needed(self.base, server, self.base.cx.now)
    }

    fn is_item_local(&self, item: ItemRef) -> bool {
        self.items.is_in_use_here(self.base, item)
    }

    fn may_redefine_in_place(&self, item: ItemRef, keeps_addresses: bool) -> bool {
        self.items.may_redefine_in_place(self.base, item, keeps_addresses)
    }

    fn may_item_be_held(&self, item: ItemRef) -> bool {
        self.items.is_still_referenced(self.base, item, self.base.cx.now)
    }
}

impl ReplicaManager {
    /// Returns whether a leftover of an earlier config can be dropped.
    pub(crate) fn can_drop_leftovers(&self, base: &LowerLayers, items: &Items, now: Time) -> bool {
        if !items.table.has_config_leftovers || now < self.adoption.next_cleanup {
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
                !items.is_in_use_here(base, at) && !items.is_still_referenced(base, at, now)
            } else {
                self.can_replace_outdated(base, items, at)
            }
        })
    }

    /// Returns whether a retired server is still needed: it is up and has not been silent for as
    /// long as it takes to declare a server down, a lease is promised to it, or the voter set still
    /// involves it.
    pub(crate) fn is_server_needed(&self, base: &LowerLayers, server: usize, now: Time) -> bool {
        let peer = base.cx.hash_of(server);
        // The silence is counted from the server's retirement at the earliest.
        let since = self.adoption.retired.get(&peer).copied().unwrap_or(now);
        let heard = base.members.last_heard(server).map_or(since, |heard| heard.max(since));
        let timeout = base.cx.startup_grace() + base.cx.config.timing.ping_timeout;

        (base.members.view.is_up(server) && now.since(heard) < timeout)
            || base.leases.has_promised_to(server, now)
            || base.cx.voting.set().is_some_and(|set| set.involves(&base.cx.config.servers[server].id))
    }

    /// Returns whether an outdated item can get its new form.
    pub(crate) fn can_replace_outdated(&self, base: &LowerLayers, items: &Items, at: ItemRef) -> bool {
        let present = &base.cx.config.systems[at.system];
        let wanted = self.adoption.wanted.systems.iter().find(|wanted| wanted.name == present.name);
        let is_system_unchanged = wanted.is_none_or(|wanted| present.is_same_for_hooks(wanted));
        if is_system_unchanged {
            return !items.is_in_use_here(base, at);
        }

        // The system itself has changed, so all its items have to be released first.
        (0..present.items.len()).all(|item| !items.is_in_use_here(base, ItemRef { item, ..at }))
    }

    /// Records which leftovers the new config has, and schedules the next look at them.
    pub(super) fn track_leftovers(&mut self, base: &mut LowerLayers, items: &mut Items) {
        let (config, now) = (&base.cx.config, base.cx.now);
        let retired_before = std::mem::take(&mut self.adoption.retired);
        for peer in &config.servers.hashes()[config.named_servers()..] {
            let since = retired_before.get(peer).copied().unwrap_or(now);
            self.adoption.retired.insert(*peer, since);
        }

        // Retired items come last in their system.
        let has_retired_items =
            config.systems.iter().any(|system| system.items.last().is_some_and(|item| item.retired));
        let has_leftovers =
            has_retired_items || !self.adoption.retired.is_empty() || !items.table.outdated.is_empty();
        items.table.has_config_leftovers = has_leftovers;
        self.adoption.next_cleanup = now;
        if !has_leftovers {
            return;
        }

        self.adoption.next_cleanup = now + pause_for(config.item_count(), limits::PER_ITEM_CLEANUP_DELAY);
        let at = self.adoption.next_cleanup.max(now + self.leftover_check_interval(base));
        base.cx.timers.set(NodeTimer::DropLeftovers, at);
    }

    /// Handles the timer `DropLeftovers`: pings the retired servers, to find out whether they are
    /// still up. The timer is an input too, so `can_drop_leftovers` is asked afterwards.
    pub(crate) fn ping_retired_servers(&mut self, base: &mut LowerLayers, items: &mut Items) {
        if !items.table.has_config_leftovers {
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

    pub(crate) fn leftover_check_interval(&self, base: &LowerLayers) -> Duration {
        base.cx.config.timing.probe_interval.max(Duration::from_millis(50))
    }
}

//! Decides when the stored catalog, the cluster's replicated config, becomes the running config.
//!
//! A new config costs time for each item and each server, so routine changes that follow each other
//! closely share one. After each write, `track_config_change` notes how urgent the change is, and
//! `due_config` returns the new config when its time has come.
//!
//! A *pull* fetches another server's entries in pages. The config normally waits for the last page,
//! so that all pages share one config too.
//!
//! To *compose* a config is to compute it from the catalog and this server's local settings.
//! `Replica::composed` caches the last result, with the keys that have changed since, so that the
//! next config can be derived from it.

use std::sync::Arc;
use std::time::Duration;

use crate::base::event::Event;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::{CatalogEntry, CatalogKey, ComposedConfig, HomeKey};
use crate::config::{Config, ResolvedHosts};
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager, WriteBatch, agreement};

/// The upper limit for the part of `min_apply_interval` that grows with the number of servers. It
/// is short, because no first voter set is chosen, and no item moves, until the members have the
/// same config.
const MAX_SERVER_ADOPTION_DELAY: Duration = Duration::from_secs(2);

/// How urgently the stored catalog must be applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ApplyUrgency {
    /// Only items changed, or servers of a large cluster. Wait for the minimum interval, and for
    /// the rest of a pull in progress.
    #[default]
    Debounced,
    /// Wait only for the rest of a pull in progress.
    AfterPull,
    /// Apply at once. An edit on this server has changed more than items, and the new config
    /// decides which voters have to store that edit.
    Immediate,
}

impl ReplicaManager {
    /// Returns the config that follows from the catalog, if it is due. This is the only place where
    /// the catalog changes the running config. It waits for the rest of a pull in progress, and
    /// debounces changes of items, so that a series of edits does not cost a new config each.
    pub(crate) fn due_config(&mut self, base: &mut LowerLayers) -> Option<Arc<Config>> {
        let min_interval = min_apply_interval(base);
        let replica = self.replica.as_mut()?;
        if replica.apply_due(min_interval).is_none_or(|due| base.cx.now < due) {
            return None;
        }

        replica.apply_pending = false;
        replica.urgency = ApplyUrgency::default();
        replica.last_applied = Some(base.cx.now);

        let (catalog, local) = (&replica.catalog, &replica.local);
        let composed = match replica.composed.take() {
            Some(composed) if composed.is_current() => Ok(composed),
            // The cached config is brought up to date. The empty list means no further changed
            // keys.
            Some(composed) => composed.after(catalog, local, []),
            None => ComposedConfig::new(catalog, local),
        };

        match composed {
            Ok(composed) => {
                let config = Arc::clone(composed.config());
                replica.composed = Some(composed);
                replica.config_error = None;
                // Some entries (notes) are no part of the config. If only those have changed, the
                // config is still the one that the node has adopted.
                (!Arc::ptr_eq(&config, &self.adoption.wanted)).then_some(config)
            }
            Err(invalid) => {
                let why = invalid.to_string();
                if replica.config_error.as_ref() != Some(&why) {
                    replica.config_error = Some(why.clone());
                    base.cx.event(Event::CatalogInvalid { why });
                }
                None
            }
        }
    }
}

impl Replica {
    /// Records how a batch, one write to the disk, changes the config, and how urgent that is. A
    /// batch may have entries from other servers, edits that were requested from this node, and a
    /// new config file (`file`, or `local` for the settings of this server alone).
    pub(super) fn track_config_change(&mut self, batch: &mut WriteBatch, debounces_server_changes: bool) {
        let has_file = batch.file.is_some() || batch.local.is_some();
        // A `Home` key says where an item belongs, or has other state that no config file has.
        let changes_only_items = !has_file
            && batch
                .entries
                .iter()
                .all(|(key, _)| matches!(key, CatalogKey::Item(..) | CatalogKey::Home(..)));
        // This node composes the resulting config before it writes its own edits. So a batch
        // without such a config, and without a file, has only entries of other servers.
        let is_from_others = !has_file && batch.composed.is_none();
        let may_wait = changes_only_items
            || (debounces_server_changes && is_from_others && batch.entries.iter().all(is_routine));

        // `former_voters` is set if an edit on this node changes the voters that the config lists.
        let urgency = if may_wait && batch.former_voters.is_none() {
            ApplyUrgency::Debounced
        } else if batch.composed.is_some() {
            ApplyUrgency::Immediate
        } else {
            ApplyUrgency::AfterPull
        };
        self.urgency = self.urgency.max(urgency);
        self.has_new_file |= has_file;
        self.apply_pending |= has_file || !batch.entries.is_empty() || batch.composed.is_some();

        if batch.entries.iter().any(|(key, _)| matches!(key.as_home(), Some(HomeKey::Home { .. }))) {
            // Items have just got new homes, so the balancer starts its wait anew.
            self.balancer.note_new_homes();
        }
        if !changes_only_items {
            // More servers may be about to join, so a pending rebalance of the items starts its
            // wait anew.
            self.rebalance_due = None;
        }

        // The cache takes the batch's config if there is one. Otherwise a new file invalidates all
        // of the cache, and entries invalidate only their keys.
        if let Some(composed) = batch.composed.take() {
            self.composed = Some(composed);
        } else if has_file {
            self.composed = None;
        } else if let Some(composed) = &mut self.composed {
            composed.outdate(batch.entries.iter().map(|(key, _)| key.clone()));
        }
    }

    /// Returns when the stored catalog must be applied; none if it is applied already, or a pull is
    /// between two pages.
    pub(super) fn apply_due(&self, min_interval: Duration) -> Option<Time> {
        let awaits_pages = self.urgency < ApplyUrgency::Immediate && self.pulls.is_between_pages();
        if !self.apply_pending || awaits_pages {
            return None;
        }

        Some(match self.last_applied {
            Some(last) if self.urgency == ApplyUrgency::Debounced => last + min_interval,
            _ => Time::ZERO,
        })
    }

    /// Sets the resolved addresses of host names. Returns the updated config; none if the running
    /// config is not the last one that was composed.
    pub(super) fn set_resolved_hosts(&mut self, answers: &ResolvedHosts) -> Option<Arc<Config>> {
        self.local.set_resolved_hosts(answers);
        // The batch that is being written will replace the local settings and the cached config.
        // Its copies get the addresses too, or the old ones would come back.
        if let Some(batch) = &mut self.storing {
            if let Some(local) = &mut batch.local {
                local.set_resolved_hosts(answers);
            }
            if let Some(composed) = &mut batch.composed {
                answers.apply(composed.config_mut());
            }
        }

        let composed = self.composed.as_mut()?;
        answers.apply(composed.config_mut());
        (!self.apply_pending && composed.is_current()).then(|| Arc::clone(composed.config()))
    }
}

/// Returns the minimum time between two debounced configs. Applying one costs time for each item,
/// and a datagram to each server. So the interval is the sum of a delay per item, unless the config
/// is small, and a delay per server, if changes of servers are debounced. The second part is longer
/// while the members are overloaded.
pub(super) fn min_apply_interval(base: &LowerLayers) -> Duration {
    let items = base.cx.config.item_count();
    let counted_items = if items > limits::MAX_SMALL_CONFIG_ITEMS { items as u32 } else { 0 };
    let for_items = limits::PER_ITEM_ADOPTION_DELAY * counted_items;
    if !debounces_server_changes(base) {
        return for_items;
    }

    let counted_servers = base.cx.config.servers.len() as u32 * base.members.overload_factor(&base.cx);
    let for_servers = limits::PER_SERVER_ADOPTION_DELAY * counted_servers;
    for_items + for_servers.min(MAX_SERVER_ADOPTION_DELAY)
}

/// Returns whether changes of servers are debounced like those of items. They are in a large
/// cluster, but not while a member runs an older release (rule R9), because the config itself then
/// says who votes.
pub(super) fn debounces_server_changes(base: &LowerLayers) -> bool {
    base.cx.is_large_cluster() && !base.cx.voting.is_legacy()
}

/// Returns whether an entry changes neither the voters nor a system.
fn is_routine(entry: &CatalogEntry) -> bool {
    !agreement::concerns_voters(entry) && !matches!(entry.0, CatalogKey::System(_))
}

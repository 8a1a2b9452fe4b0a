//! Decides when the stored catalog becomes the running config.
//!
//! A new config costs time for each item and each server, so routine changes that follow each other
//! closely share one. After each write, `track_config_change` notes how urgent the change is, and
//! `due_config` returns the new config when its time has come.
//!
//! A *pull* fetches another server's entries in pages. The config normally waits for the last page,
//! so that all pages share one config too.
//!
//! To *compose* a config is to compute it from the catalog and this server's local settings.
//! `ConfigApplier` caches the last result, with the keys that have changed since, so that the
//! next config can be derived from it.

use std::sync::Arc;
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::Event;
use crate::base::limits;
use crate::base::scale::pause_for;
use crate::base::time::Time;
use crate::catalog::{Catalog, CatalogEntry, CatalogKey, ComposedConfig, HomeKey, LocalSettings};
use crate::config::{Config, ResolvedHosts};
use crate::node::channel::ctx::Ctx;
use crate::node::items::base::LowerLayers;
use crate::node::replica::{Replica, ReplicaManager, WriteBatch, agreement};

/// The upper limit for the part of `min_apply_interval` that grows with the number of servers. It
/// is short, because no first voter set is chosen, and no item moves, until the members have the
/// same config.
const MAX_SERVER_ADOPTION_DELAY: Duration = Duration::from_secs(2);

/// A file up to this length takes a few milliseconds to parse.
const MAX_LAZILY_PARSED_BYTES: usize = 64 * 1024;

/// How urgently the stored catalog must be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ApplyUrgency {
    /// Only items changed, or servers of a large cluster. Wait for the minimum interval, and for
    /// the rest of a pull in progress.
    Debounced,
    /// Wait only for the rest of a pull in progress.
    AfterPull,
    /// Apply at once. An edit on this server has changed more than items, and the new config
    /// decides which voters have to store that edit.
    Immediate,
}

/// The way from the stored catalog to the running config.
#[derive(Default)]
pub(super) struct ConfigApplier {
    /// The last config that was composed from the catalog.
    composed: Option<ComposedConfig>,
    /// How urgently the stored catalog must be applied; none if it is applied.
    pending: Option<ApplyUrgency>,
    /// True if the stored catalog has another config file or other local settings than the running
    /// config.
    has_new_file: bool,
    last_applied: Option<Time>,
    /// The reason why the stored catalog cannot be applied.
    error: Option<String>,
}

impl ConfigApplier {
    /// Starts with the catalog on the disk. If that makes no valid config, the node runs without
    /// the invalid edits.
    pub(super) fn new(catalog: &Catalog, local: &LocalSettings) -> Self {
        if catalog.is_empty() {
            // The first edit would parse the whole file, and hold up the renewals meanwhile.
            let is_slow_to_parse = catalog.file().text.len() > MAX_LAZILY_PARSED_BYTES;
            let composed = is_slow_to_parse.then(|| ComposedConfig::new(catalog, local).ok()).flatten();
            return Self { composed, ..Self::default() };
        }
        match ComposedConfig::new(catalog, local) {
            Ok(composed) => Self { composed: Some(composed), ..Self::default() },
            Err(invalid) => Self { error: Some(invalid.to_string()), ..Self::default() },
        }
    }

    pub(super) const fn composed(&self) -> Option<&ComposedConfig> {
        self.composed.as_ref()
    }

    /// Returns why the stored catalog cannot be applied.
    pub(super) fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    pub(super) const fn last_applied(&self) -> Option<Time> {
        self.last_applied
    }

    pub(super) const fn is_pending(&self) -> bool {
        self.pending.is_some()
    }

    /// Returns whether only routine changes wait.
    pub(super) fn is_debounced(&self) -> bool {
        self.pending == Some(ApplyUrgency::Debounced)
    }

    /// Returns whether changes wait that must not be debounced.
    pub(super) fn is_urgent(&self) -> bool {
        self.pending > Some(ApplyUrgency::Debounced)
    }

    /// Has the stored catalog applied, at least so urgently.
    pub(super) fn request(&mut self, urgency: ApplyUrgency) {
        self.pending = self.pending.max(Some(urgency));
    }

    /// Notes that the records of these keys have changed since the config was composed.
    pub(super) fn outdate(&mut self, keys: impl IntoIterator<Item = CatalogKey>) {
        if let Some(composed) = &mut self.composed {
            composed.outdate(keys);
        }
    }

    /// Returns true once after a config file was stored.
    pub(super) fn take_file_change(&mut self) -> bool {
        std::mem::take(&mut self.has_new_file)
    }

    /// Returns when the stored catalog must be applied; none if it is applied already, or waits for
    /// the next page of a pull.
    pub(super) fn due(&self, min_interval: Duration, is_between_pages: bool) -> Option<Time> {
        match (self.pending?, self.last_applied) {
            (ApplyUrgency::Debounced | ApplyUrgency::AfterPull, _) if is_between_pages => None,
            (ApplyUrgency::Debounced, Some(last)) => Some(last + min_interval),
            _ => Some(Time::ZERO),
        }
    }

    /// Composes the config of the stored catalog. An invalid one is reported once.
    fn apply(&mut self, cx: &mut Ctx, catalog: &Catalog, local: &LocalSettings) -> Option<Arc<Config>> {
        self.pending = None;
        self.last_applied = Some(cx.now);

        let composed = match self.composed.take() {
            Some(composed) if composed.is_current() => Ok(composed),
            // The cached config is brought up to date. The empty list means no further changed
            // keys.
            Some(composed) => composed.after(catalog, local, []),
            None => ComposedConfig::new(catalog, local),
        };

        match composed {
            Ok(composed) => {
                self.error = None;
                Some(Arc::clone(self.composed.insert(composed).config()))
            }
            Err(invalid) => {
                let why = invalid.to_string();
                if self.error.as_ref() != Some(&why) {
                    self.error = Some(why.clone());
                    cx.event(Event::CatalogInvalid { why });
                }
                None
            }
        }
    }

    /// Records how a stored batch changes the config, and how urgent that is.
    fn on_stored(&mut self, batch: &mut WriteBatch, debounces_server_changes: bool) {
        let has_file = batch.has_file();
        // This node composes the resulting config before it writes its own edits. So a batch
        // without such a config, and without a file, has only entries of other servers.
        let is_from_others = !has_file && batch.composed.is_none();
        let may_wait = batch.changes_only_items()
            || (debounces_server_changes && is_from_others && batch.entries.iter().all(is_routine));

        // `former_voters` is set if an edit on this node changes the voters that the config lists.
        let urgency = if may_wait && batch.former_voters.is_none() {
            ApplyUrgency::Debounced
        } else if batch.composed.is_some() {
            ApplyUrgency::Immediate
        } else {
            ApplyUrgency::AfterPull
        };
        if !is_from_others || !batch.entries.is_empty() {
            self.request(urgency);
        }
        self.has_new_file |= has_file;

        // The cache takes the batch's config if there is one. Otherwise a new file invalidates all
        // of the cache, and entries invalidate only their keys.
        if let Some(composed) = batch.composed.take() {
            self.composed = Some(composed);
        } else if has_file {
            self.composed = None;
        } else {
            self.outdate(batch.entries.iter().map(|(key, _)| key.clone()));
        }
    }

    /// Sets the resolved addresses of host names. Returns the updated config; none if the running
    /// config is not the last one that was composed.
    fn set_resolved_hosts(&mut self, answers: &ResolvedHosts) -> Option<Arc<Config>> {
        let composed = self.composed.as_mut()?;
        answers.apply(composed.config_mut());
        (self.pending.is_none() && composed.is_current()).then(|| Arc::clone(composed.config()))
    }
}

impl ReplicaManager {
    /// Returns the config that follows from the catalog, if it is due. This is the only place where
    /// the catalog changes the running config. It waits for the rest of a pull in progress, and
    /// debounces changes of items, so that a series of edits does not cost a new config each.
    pub(crate) fn due_config(&mut self, base: &mut LowerLayers) -> Option<Arc<Config>> {
        if self.replica.apply_due(base).is_none_or(|due| base.cx.now < due) {
            return None;
        }

        let Replica { catalog, local, applier, .. } = &mut self.replica;
        let config = applier.apply(&mut base.cx, catalog, local)?;
        // Some entries (notes) are no part of the config. If only those have changed, the config is
        // still the one that the node has adopted.
        (!Arc::ptr_eq(&config, &self.adoption.wanted)).then_some(config)
    }
}

impl Replica {
    /// Records how a stored batch changes the config.
    pub(super) fn track_config_change(&mut self, batch: &mut WriteBatch, debounces_server_changes: bool) {
        if batch.entries.iter().any(|(key, _)| matches!(key.as_home(), Some(HomeKey::Home { .. }))) {
            // Items have just got new homes, so the balancer starts its wait anew.
            self.balancer.note_new_homes();
        }
        if !batch.changes_only_items() {
            // More servers may be about to join, so a pending rebalance of the items starts its
            // wait anew.
            self.rebalance_due = None;
        }
        self.applier.on_stored(batch, debounces_server_changes);
    }

    pub(super) fn apply_due(&self, base: &LowerLayers) -> Option<Time> {
        self.applier.due(min_apply_interval(base), self.pulls.is_between_pages())
    }

    /// Returns whether the running config shows all of the catalog, and no change is on its way.
    pub(super) fn is_applied(&self) -> bool {
        !self.is_busy() && !self.applier.is_pending() && self.applier.error().is_none()
    }

    /// Sets the resolved addresses of host names. Returns the updated config; none if the running
    /// config is not the last one that was composed.
    pub(super) fn set_resolved_hosts(&mut self, answers: &ResolvedHosts) -> Option<Arc<Config>> {
        self.local.set_resolved_hosts(answers);
        // The batch that is being written will replace the local settings and the cached config.
        // Its copies get the addresses too, or the old ones would come back.
        if let Some(batch) = self.store.batch_mut() {
            if let Some(local) = &mut batch.local {
                local.set_resolved_hosts(answers);
            }
            if let Some(composed) = &mut batch.composed {
                answers.apply(composed.config_mut());
            }
        }
        self.applier.set_resolved_hosts(answers)
    }
}

/// Returns the minimum time between two debounced configs. Applying one costs time for each item,
/// and a datagram to each server. So the interval is the sum of a delay per item, and a delay per
/// server if changes of servers are debounced. The second part is longer while the members are
/// overloaded.
pub(super) fn min_apply_interval(base: &LowerLayers) -> Duration {
    let for_items = pause_for(base.cx.config.item_count(), limits::PER_ITEM_ADOPTION_DELAY);
    if !debounces_server_changes(base) {
        return for_items;
    }
    reached!("scale: changes of servers were debounced");

    let counted_servers = base.cx.config.servers.len() as u32 * base.members.overload_factor(&base.cx);
    let for_servers = limits::PER_SERVER_ADOPTION_DELAY * counted_servers;
    for_items + for_servers.min(MAX_SERVER_ADOPTION_DELAY)
}

/// Returns whether changes of servers are debounced like those of items. They are in a large
/// cluster that agrees on its voters.
pub(super) fn debounces_server_changes(base: &LowerLayers) -> bool {
    base.cx.is_large_cluster() && base.cx.voting.is_agreed()
}

/// Returns whether an entry changes neither the voters nor a system.
fn is_routine(entry: &CatalogEntry) -> bool {
    !agreement::concerns_voters(entry) && !matches!(entry.0, CatalogKey::System(_))
}

//! Keeps the items of a system in line with its pool in etcd. An item comes and goes with its entry
//! there.
//!
//! Every server of the system polls etcd, and each poll has these steps:
//!
//! 1. List the entries, and compare them with the items (`change`).
//! 2. Stop if entries are missing and etcd seems to have lost its data. All items then stay, as
//!    they do while etcd does not answer.
//! 3. On the first server of the system that is up: submit the differences as edits of the catalog,
//!    from which all servers learn them.
//! 4. In every fourth poll, renew this server's marks: expiring entries that say that it is healthy
//!    and which addresses it holds. yaim, the tool whose layout the pool has, uses such marks. They
//!    exist only in version 2 of etcd's API.
//! 5. Align the entries of versions 2 and 3 of that API, which etcd stores separately.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, EtcdPool};
use flip_core::status::Status;
use flip_systems::Handle;
use flip_systems::internal::etcd::{Etcd, PoolListing};
use tokio::time::{MissedTickBehavior, interval};

use super::change::{PoolDiff, pool_items};
use super::data_loss::DataLossDetector;
use super::{PoolProblems, is_in_charge_of_pool, submit_together_or_singly};
use crate::shared::status_queries::is_active_on;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after the cluster refused an entry. Only an operator can fix it.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// A server renews its registration in etcd once in this many polls.
const POLLS_PER_RENEWAL: u32 = 4;
const REGISTRATION_TTL_SECS: u64 = 7;

/// Keeps the items of a system in line with its pool.
pub(super) struct PoolReconciler {
    node: Handle,
    pool: Arc<EtcdPool>,
    etcd: Etcd,
    data_loss: DataLossDetector,
    /// The entries that both versions of etcd's API listed at the last poll.
    last_listing: Option<PoolListing>,
}

impl PoolReconciler {
    pub(super) fn new(node: Handle, pool: Arc<EtcdPool>, server_dir: &Path) -> Self {
        let data_loss = DataLossDetector::new(server_dir, &pool.system);
        let etcd = Etcd::new(Arc::clone(&pool));
        Self { node, pool, etcd, data_loss, last_listing: None }
    }

    pub(super) async fn run(mut self, problems: PoolProblems) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for count in 0.. {
            ticks.tick().await;
            let is_renewal_due = count % POLLS_PER_RENEWAL == 0;
            let outcome = self.poll(is_renewal_due).await;

            let is_refused = matches!(outcome, Err(PoolSyncError::Refused(_)));
            problems.record(&self.pool.system, outcome.map_err(PoolSyncError::into_message));
            if is_refused {
                tokio::time::sleep(REFUSAL_BACKOFF).await;
            }
        }
    }

    /// Reads the pool, and updates the items to match it.
    async fn poll(&mut self, is_renewal_due: bool) -> Result<(), PoolSyncError> {
        let mut listing = self.etcd.list().await.map_err(PoolSyncError::Etcd)?;

        let config = self.node.config();
        let diff = PoolDiff::of(&config, &self.pool, &listing);
        if !diff.removed.is_empty() && self.has_lost_data(&listing).await? {
            self.data_loss.on_loss();
            // Compared with it, entries that come back in one version of the API would count as
            // removed from the other.
            self.last_listing = None;
            return Err(PoolSyncError::Etcd(format!(
                "the etcd database was recreated and lists only {} of the {} addresses; if this is intended, \
                 remove the missing addresses with `flip item remove`",
                diff.kept,
                diff.kept + diff.removed.len(),
            )));
        }

        self.data_loss.on_complete(listing.at);
        // An error of `reconcile` is returned last, so that it does not prevent the alignment.
        let reconciled = self.reconcile(&config, diff, &listing, is_renewal_due).await;
        let aligned = self.etcd.align(&mut listing, self.last_listing.as_ref()).await;
        aligned.map_err(PoolSyncError::ApiVersionMismatch)?;
        self.last_listing = Some(listing);
        reconciled
    }

    /// Returns whether the entries that a listing lacks were lost, and not removed.
    async fn has_lost_data(&mut self, listing: &PoolListing) -> Result<bool, PoolSyncError> {
        if self.data_loss.suspects_loss(listing) {
            return Ok(true);
        }

        // The revision may have caught up between two polls. But then etcd has another past.
        let Some(last) = &self.last_listing else { return Ok(false) };
        self.etcd.has_forgotten(last).await.map_err(PoolSyncError::Etcd)
    }

    /// Applies the difference, and renews this server's entries in etcd if `is_renewal_due`.
    async fn reconcile(
        &self,
        config: &Config,
        diff: PoolDiff,
        listing: &PoolListing,
        is_renewal_due: bool,
    ) -> Result<(), PoolSyncError> {
        let must_renew = is_renewal_due && listing.has_marks;
        if diff.is_empty() && !must_renew {
            return check_entries_valid(listing);
        }

        let Some(status) = self.node.status().await else { return Ok(()) };
        if !diff.is_empty() && is_in_charge_of_pool(config, &self.pool.system, &status) {
            submit_together_or_singly(&self.node, diff.into_edits(&self.pool, &status))
                .await
                .map_err(PoolSyncError::Refused)?;
        }

        if must_renew {
            let held = held_addresses(config, &self.pool.system, &status);
            let me = &config.my().id;
            // `mark` renews both kinds of marks, and `mark_held` only those of the addresses.
            let marked = if is_healthy(config, &self.pool.system, &status) {
                self.etcd.mark(me, &held, listing, REGISTRATION_TTL_SECS).await
            } else {
                self.etcd.mark_held(me, &held, listing, REGISTRATION_TTL_SECS).await
            };
            marked.map_err(PoolSyncError::Etcd)?;
        }
        check_entries_valid(listing)
    }
}

/// Why the items could not be synchronized with the pool.
enum PoolSyncError {
    /// etcd is unreachable or has lost data, so all items stay.
    Etcd(String),
    /// An entry is not an IP address.
    InvalidEntry(String),
    /// The cluster refused an entry.
    Refused(String),
    /// The two versions of the API do not list the same.
    ApiVersionMismatch(String),
}

impl PoolSyncError {
    fn into_message(self) -> String {
        match self {
            Self::Etcd(why) => format!("{why}; keeping the current addresses"),
            Self::InvalidEntry(why) | Self::Refused(why) => why,
            Self::ApiVersionMismatch(why) => format!(
                "the addresses are stored only in the etcd v2 API, and will be lost when etcd drops v2 \
                     support: {why}"
            ),
        }
    }
}

fn check_entries_valid(listing: &PoolListing) -> Result<(), PoolSyncError> {
    let invalid_entries = &listing.strange;
    let Some(first) = invalid_entries.first() else { return Ok(()) };
    Err(PoolSyncError::InvalidEntry(format!("etcd lists \"{first}\", which is not an address")))
}

/// Returns the addresses of the pool that this server holds.
fn held_addresses(config: &Config, system: &str, status: &Status) -> Vec<IpAddr> {
    let held = pool_items(config, system)
        .filter(|(item, _)| is_active_on(status, system, &item.name, &config.my().id));
    held.map(|(_, address)| address).collect()
}

/// Returns whether this server is healthy for an item of the system, or the system has none.
fn is_healthy(config: &Config, system: &str, status: &Status) -> bool {
    let me = &config.my().id;
    let mut items = status.items.iter().filter(|item| item.system == system).peekable();
    items.peek().is_none() || items.any(|item| !item.unhealthy_on.contains(me))
}

//! Keeps the items of a system in line with its pool: a list of addresses in etcd. An item comes
//! and goes with its entry there. [`script`] does the same for pools that a script lists.
//!
//! Every server of the system polls etcd, and each poll has these steps:
//!
//! 1. List the entries, and compare them with the items (`change`).
//! 2. Stop if entries are missing and etcd seems to have lost its data. All items then stay, as
//!    they do while etcd does not answer.
//! 3. On the first server of the system that is up: submit the differences as edits of the catalog
//!    (the replicated config), from which all servers learn them.
//! 4. In every fourth poll, renew this server's marks: expiring entries that say that it is healthy
//!    and which addresses it holds. yaim, the tool whose layout the pool has, uses such marks. They
//!    exist only in version 2 of etcd's API.
//! 5. Align the entries of versions 2 and 3 of that API, which etcd stores separately.

mod change;
mod script;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::catalog::Edit;
use flip_core::config::{Config, EtcdPool};
use flip_core::status::Status;
use flip_core::{Command, Time};
use flip_systems::Handle;
use flip_systems::flip::CommandError;
use flip_systems::internal::clock;
use flip_systems::internal::etcd::{Etcd, PoolListing, Revision};
use flip_systems::lua::Engine;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use self::change::{PoolDiff, pool_items};
use super::etcd_discovery;
use crate::shared::durations::format_minutes;
use crate::shared::lock;
use crate::shared::remaining::{is_active_on, is_up};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after the cluster refused an entry. Only an operator can fix it.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// How long a majority of the disks may take to store an edit.
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// A server renews its registration in etcd once in this many polls.
const POLLS_PER_RENEWAL: u32 = 4;
const REGISTRATION_TTL_SECS: u64 = 7;

/// A hint about a failing pool. The error is separate, because it may quote settings and so is
/// hidden from read-only API clients.
#[derive(Clone, PartialEq)]
pub(crate) struct PoolHint {
    pub summary: String,
    pub error: String,
}

/// The current error of each failing pool and since when it fails, by system.
#[derive(Clone, Default)]
pub struct PoolProblems {
    by_system: Arc<Mutex<BTreeMap<String, (String, Time)>>>,
    has_failed: Arc<Notify>,
}

impl PoolProblems {
    /// Returns the error of a system's pool, and for how long it has been failing.
    pub(crate) fn of(&self, system: &str) -> Option<(String, Duration)> {
        let all = lock(&self.by_system);
        all.get(system).map(|(why, since)| (why.clone(), clock::now().since(*since)))
    }

    /// Waits until a poll has failed.
    pub(crate) async fn failed(&self) {
        self.has_failed.notified().await;
    }

    /// Returns a hint for each failing pool.
    pub(crate) fn hints(&self) -> Vec<PoolHint> {
        let mut hints = Vec::new();
        for (system, (why, since)) in lock(&self.by_system).iter() {
            let time = format_minutes(clock::now().since(*since).as_millis() as u64);
            let summary = format!("the pool of system {system} has been failing for {time}");
            hints.push(PoolHint { summary, error: why.clone() });
        }
        hints
    }

    /// Records the result of a poll. Each error is logged once.
    fn record(&self, system: &str, outcome: Result<(), String>) {
        let mut all = lock(&self.by_system);
        if let Err(why) = outcome {
            let known = all.get(system);
            if known.is_none_or(|(known, _)| *known != why) {
                tracing::warn!("the pool of system {system}: {why}");
            }
            let since = known.map_or_else(clock::now, |(_, since)| *since);
            all.insert(system.to_owned(), (why, since));
            self.has_failed.notify_one();
        } else if all.remove(system).is_some() {
            tracing::info!("the pool of system {system} is available again");
        }
    }
}

/// Follows the pools of this server's systems for as long as the node runs. `dir` is this server's
/// folder of the state dir.
pub async fn watch(node: Handle, engine: Arc<Engine>, problems: PoolProblems, dir: PathBuf) {
    let mut events = node.events();
    loop {
        let config = node.config();
        let pools: Vec<Arc<EtcdPool>> = config.my_pools().cloned().collect();
        let scripted = script::pools(&config);
        lock(&problems.by_system).retain(|system, _| pools.iter().any(|pool| pool.system == *system));

        let mut reconcilers = JoinSet::new();
        for pool in &pools {
            let own = etcd_discovery::with_own_password(pool, &dir);
            reconcilers.spawn(PoolReconciler::new(node.clone(), own).run(problems.clone()));
        }
        for (system, ..) in &scripted {
            reconcilers.spawn(script::follow(
                node.clone(),
                Arc::clone(&engine),
                (*system).to_owned(),
                problems.clone(),
            ));
        }

        // Dropping the reconcilers stops them, and the next round starts those of the new config.
        while has_same_pools(&config, &node.config()) {
            if matches!(events.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    }
}

/// Returns whether the reconcilers that were started for `old` also fit `new`.
fn has_same_pools(old: &Config, new: &Config) -> bool {
    if !new.my_pools().eq(old.my_pools()) {
        return false;
    }

    let scripted = script::pools(old);
    // A script's list may depend on the servers.
    script::pools(new) == scripted && (scripted.is_empty() || server_ids(new).eq(server_ids(old)))
}

fn server_ids(config: &Config) -> impl Iterator<Item = &str> {
    config.servers.iter().map(|server| server.id.as_str())
}

/// Keeps the items of a system in line with its pool.
struct PoolReconciler {
    node: Handle,
    pool: Arc<EtcdPool>,
    etcd: Etcd,
    /// etcd's revision at the last poll that showed no sign of data loss.
    last_complete_revision: Option<Revision>,
    /// The entries that both versions of etcd's API listed at the last poll.
    last_listing: Option<PoolListing>,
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

impl PoolReconciler {
    fn new(node: Handle, pool: Arc<EtcdPool>) -> Self {
        let etcd = Etcd::new(Arc::clone(&pool));
        Self { node, pool, etcd, last_complete_revision: None, last_listing: None }
    }

    async fn run(mut self, problems: PoolProblems) {
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for count in 0.. {
            ticks.tick().await;
            let outcome = self.poll(count % POLLS_PER_RENEWAL == 0).await;

            let is_refused = matches!(outcome, Err(PoolSyncError::Refused(_)));
            problems.record(&self.pool.system, outcome.map_err(PoolSyncError::into_message));
            if is_refused {
                tokio::time::sleep(REFUSAL_BACKOFF).await;
            }
        }
    }

    /// Reads the pool, and updates the items to match it.
    async fn poll(&mut self, renews: bool) -> Result<(), PoolSyncError> {
        let mut listing = self.etcd.list().await.map_err(PoolSyncError::Etcd)?;

        let config = self.node.config();
        let diff = PoolDiff::of(&config, &self.pool, &listing);
        if !diff.removed.is_empty() && !has_lost_nothing(self.last_complete_revision, &listing) {
            return Err(PoolSyncError::Etcd(format!(
                "the etcd database was recreated and lists only {} of the {} addresses; if this is intended, \
                 remove the missing addresses with `flip item remove`",
                diff.kept,
                diff.kept + diff.removed.len(),
            )));
        }

        self.last_complete_revision = Some(listing.at);
        // An error of `reconcile` is returned last, so that it does not prevent the alignment.
        let reconciled = self.reconcile(&config, diff, &listing, renews).await;
        let aligned = self.etcd.align(&mut listing, self.last_listing.as_ref()).await;
        aligned.map_err(PoolSyncError::ApiVersionMismatch)?;
        self.last_listing = Some(listing);
        reconciled
    }

    /// Applies the difference, and renews this server's entries in etcd if `renews`.
    async fn reconcile(
        &self,
        config: &Config,
        diff: PoolDiff,
        listing: &PoolListing,
        renews: bool,
    ) -> Result<(), PoolSyncError> {
        let must_renew = renews && listing.has_marks;
        if diff.is_empty() && !must_renew {
            return check_entries_valid(listing);
        }

        let Some(status) = self.node.status().await else { return Ok(()) };
        if !diff.is_empty() && is_first_live_server(config, &self.pool.system, &status) {
            apply(&self.node, diff.into_edits(&self.pool, &status)).await.map_err(PoolSyncError::Refused)?;
        }

        if must_renew {
            let held = held_addresses(config, &self.pool.system, &status);
            let me = &config.my().id;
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

/// Submits the edits together. If the cluster refuses that, submits them one by one, so that one
/// bad entry does not block the others. Returns the first refusal.
async fn apply(node: &Handle, edits: Vec<Edit>) -> Result<(), String> {
    if edits.is_empty() || submit_edits(node, edits.clone()).await.is_ok() {
        return Ok(());
    }

    let mut first = None;
    for edit in edits {
        let what = edit.to_string();
        if let Err(why) = submit_edits(node, vec![edit]).await {
            first.get_or_insert_with(|| format!("cannot {what}: {why}"));
        }
    }
    first.map_or(Ok(()), Err)
}

/// Submits edits. Only a refusal by the cluster is an error: a `Late` edit is in effect although no
/// majority has stored it yet, and `Ended` means that the daemon is stopping.
async fn submit_edits(node: &Handle, edits: Vec<Edit>) -> Result<(), String> {
    let edit = Command::Edit { edits, local: false, force: false, timeout: EDIT_TIMEOUT };
    match node.command(edit).await {
        Err(CommandError::Refused(why)) => Err(why),
        Ok(_) | Err(CommandError::Late(_) | CommandError::Ended) => Ok(()),
    }
}

/// Returns whether missing entries were removed on purpose, rather than lost with the database.
/// That is so if the database is the same as at the last good poll, and its revision has not gone
/// back. Before the first good poll, only an empty list counts as a loss.
fn has_lost_nothing(last_complete: Option<Revision>, listing: &PoolListing) -> bool {
    last_complete.map_or(!listing.addresses.is_empty(), |before| listing.at.follows(before))
}

fn check_entries_valid(listing: &PoolListing) -> Result<(), PoolSyncError> {
    let Some(first) = listing.strange.first() else { return Ok(()) };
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

/// Returns whether this server is the first of the system that is up.
fn is_first_live_server(config: &Config, system: &str, status: &Status) -> bool {
    let Some(system) = config.systems.iter().position(|known| known.name == system) else { return false };
    let mut servers = (0..config.servers.len()).filter(|server| config.takes_part(*server, system));
    servers.find(|server| is_up(status, &config.servers[*server].id)) == Some(config.me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_database_has_lost_is_not_removed() {
        let at = |cluster, revision| Revision { cluster, revision };
        let listing = |addresses: &[&str], at| PoolListing {
            addresses: addresses.iter().map(|address| (address.parse().unwrap(), None)).collect(),
            at,
            ..PoolListing::default()
        };
        let before = Some(at(7, 20));
        assert!(has_lost_nothing(before, &listing(&[], at(7, 21))), "the last one was removed");
        assert!(!has_lost_nothing(before, &listing(&["10.0.0.9"], at(7, 19))), "an old backup");
        assert!(!has_lost_nothing(before, &listing(&["10.0.0.9"], at(8, 21))), "another database");
        assert!(has_lost_nothing(None, &listing(&["10.0.0.9"], at(7, 1))));
        assert!(!has_lost_nothing(None, &listing(&[], at(7, 1))), "an empty one at the start");
    }
}

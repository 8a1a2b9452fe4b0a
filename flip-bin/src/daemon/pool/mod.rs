//! Systems whose addresses etcd lists (`pool`): an item comes and goes with its entry there.
//!
//! ```text
//!  etcd ──► the entries ──► compared with the config ──► an edit of the catalog ──► all servers
//! ```
//!
//! Every server of the system reads the pool, and the first one that is up makes the edits. All
//! items stay as they are while etcd does not answer, and while it seems to have lost its data.

mod change;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flip_core::Command;
use flip_core::Time;
use flip_core::catalog::Edit;
use flip_core::config::{Config, EtcdPool};
use flip_core::status::Status;
use flip_systems::etcd::{Etcd, PoolListing, Revision};
use flip_systems::flip::CommandError;
use flip_systems::{Handle, clock};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use self::change::{PoolDiff, pool_items};
use super::etcd_discovery;
use crate::shared::durations::format_minutes;
use crate::shared::remaining::is_active_on;

/// The beginning of the hint about a pool in trouble.
pub const HINT_PREFIX: &str = "the pool of system";

/// The time from one look at a pool to the next.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same after an entry was refused. Only its owner can mend it.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// How long a majority of the disks may take to store an edit.
const EDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a server renews its marks, in looks.
const POLLS_PER_RENEWAL: u32 = 4;
/// How many seconds a mark lasts.
const REGISTRATION_TTL_SECS: u64 = 7;

/// The present troubles of the pools, by their systems, each with its beginning.
#[derive(Clone, Default)]
pub struct PoolProblems(Arc<Mutex<BTreeMap<String, (String, Time)>>>);

impl PoolProblems {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (String, Time)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one line for each pool in trouble.
    pub fn hints(&self) -> Vec<String> {
        let now = clock::now();
        let line = |(system, (why, since)): (&String, &(String, Time))| {
            let time = format_minutes(now.since(*since).as_millis() as u64);
            format!("{HINT_PREFIX} {system} has been in trouble for {time}: {why}")
        };
        self.lock().iter().map(line).collect()
    }

    /// Notes the outcome of a look. The log has each trouble once.
    fn record(&self, system: &str, outcome: Result<(), String>) {
        let mut all = self.lock();
        match outcome {
            Err(why) => {
                let known = all.get(system);
                if known.is_none_or(|(known, _)| *known != why) {
                    tracing::warn!("the pool of system {system}: {why}");
                }
                let since = known.map_or_else(clock::now, |(_, since)| *since);
                all.insert(system.to_owned(), (why, since));
            }
            Ok(()) => {
                if all.remove(system).is_some() {
                    tracing::info!("the pool of system {system} is read again");
                }
            }
        }
    }
}

/// Follows the pools of this server's systems for as long as the node runs. `dir` is this server's
/// folder of the state dir.
pub async fn watch(node: Handle, troubles: PoolProblems, dir: PathBuf) {
    let mut events = node.events();
    loop {
        let pools: Vec<Arc<EtcdPool>> = node.config().my_pools().cloned().collect();
        troubles.lock().retain(|system, _| pools.iter().any(|pool| pool.system == *system));
        let mut followed = JoinSet::new();
        for pool in &pools {
            let own = etcd_discovery::with_own_password(pool, &dir);
            followed.spawn(PoolReconciler::new(node.clone(), own).run(troubles.clone()));
        }
        while node.config().my_pools().eq(&pools) {
            match events.recv().await {
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }
}

/// Compares one pool with the config.
struct PoolReconciler {
    node: Handle,
    pool: Arc<EtcdPool>,
    etcd: Etcd,
    /// The state of the database when it last had everything that it should have.
    last_complete_revision: Option<Revision>,
    /// What both versions of the API listed at the last look.
    last_listing: Option<PoolListing>,
}

/// The reason why the items are not those of the pool.
enum PoolSyncError {
    /// etcd does not answer as it should, so all items stay.
    Etcd(String),
    /// An entry is no address.
    InvalidEntry(String),
    /// The cluster refused an entry.
    Refused(String),
    /// The two versions of the API do not list the same.
    ApiVersionMismatch(String),
}

impl PoolSyncError {
    fn into_message(self) -> String {
        match self {
            Self::Etcd(why) => format!("{why}; all its addresses stay as they are"),
            Self::InvalidEntry(why) | Self::Refused(why) => why,
            Self::ApiVersionMismatch(why) => {
                format!(
                    "its addresses are stored for version 2 of etcd's API only, and will be gone when \
                     etcd drops that: {why}"
                )
            }
        }
    }
}

impl PoolReconciler {
    fn new(node: Handle, pool: Arc<EtcdPool>) -> Self {
        Self {
            node,
            etcd: Etcd::new(Arc::clone(&pool)),
            pool,
            last_complete_revision: None,
            last_listing: None,
        }
    }

    async fn run(mut self, troubles: PoolProblems) {
        let mut looks = interval(POLL_INTERVAL);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for look in 0.. {
            looks.tick().await;
            let outcome = self.poll(look % POLLS_PER_RENEWAL == 0).await;
            let is_refused = matches!(outcome, Err(PoolSyncError::Refused(_)));
            troubles.record(&self.pool.system, outcome.map_err(PoolSyncError::into_message));
            if is_refused {
                tokio::time::sleep(REFUSAL_BACKOFF).await;
            }
        }
    }

    /// Reads the pool, and makes the items those that it lists.
    async fn poll(&mut self, renews: bool) -> Result<(), PoolSyncError> {
        let mut listed = self.etcd.list().await.map_err(PoolSyncError::Etcd)?;
        let config = self.node.config();
        let change = PoolDiff::of(&config, &self.pool, &listed);
        if change.removed.is_empty() || has_lost_nothing(self.last_complete_revision, &listed) {
            self.last_complete_revision = Some(listed.at);
        } else {
            return Err(PoolSyncError::Etcd(format!(
                "etcd has a new database, which lists only {} of the {} addresses; remove the others with \
                 `flip item remove` if that is right",
                change.kept,
                change.kept + change.removed.len(),
            )));
        }
        let followed = self.reconcile(&config, change, &listed, renews).await;
        self.etcd
            .align(&mut listed, self.last_listing.as_ref())
            .await
            .map_err(PoolSyncError::ApiVersionMismatch)?;
        self.last_listing = Some(listed);
        followed
    }

    /// Makes the items those of the pool, and marks those that are here.
    async fn reconcile(
        &self,
        config: &Config,
        change: PoolDiff,
        listed: &PoolListing,
        renews: bool,
    ) -> Result<(), PoolSyncError> {
        if change.is_empty() && !(renews && listed.has_marks) {
            return check_entries_valid(listed);
        }
        let Some(status) = self.node.status().await else { return Ok(()) };
        if !change.is_empty() && is_first_live_server(config, &self.pool.system, &status) {
            self.apply(change.into_edits(&self.pool, &status)).await?;
        }
        if renews && listed.has_marks {
            let held = held_addresses(config, &self.pool.system, &status);
            let me = &config.my().id;
            let marked = if is_healthy(config, &self.pool.system, &status) {
                self.etcd.mark(me, &held, listed, REGISTRATION_TTL_SECS).await
            } else {
                self.etcd.mark_held(me, &held, listed, REGISTRATION_TTL_SECS).await
            };
            marked.map_err(PoolSyncError::Etcd)?;
        }
        check_entries_valid(listed)
    }

    /// Makes these edits: all at once, or else each that the cluster accepts.
    async fn apply(&self, edits: Vec<Edit>) -> Result<(), PoolSyncError> {
        if edits.is_empty() || self.submit_edits(edits.clone()).await.is_none() {
            return Ok(());
        }
        let mut first = None;
        for edit in edits {
            let what = edit.to_string();
            if let Some(why) = self.submit_edits(vec![edit]).await {
                first.get_or_insert_with(|| format!("cannot {what}: {why}"));
            }
        }
        first.map_or(Ok(()), |why| Err(PoolSyncError::Refused(why)))
    }

    /// Makes these edits. Returns the reason if the cluster refuses them.
    async fn submit_edits(&self, edits: Vec<Edit>) -> Option<String> {
        let edit = Command::Edit { edits, local: false, force: false, timeout: EDIT_TIMEOUT };
        match self.node.command(edit).await {
            Err(CommandError::Refused(why)) => Some(why),
            Ok(_) | Err(CommandError::Late(_) | CommandError::Ended) => None,
        }
    }
}

/// Returns whether entries that are missing were removed on purpose. `whole` is the last state of
/// the database in which none was.
fn has_lost_nothing(whole: Option<Revision>, listed: &PoolListing) -> bool {
    match whole {
        Some(before) => listed.at.follows(before),
        None => !listed.addresses.is_empty(),
    }
}

fn check_entries_valid(listed: &PoolListing) -> Result<(), PoolSyncError> {
    match listed.strange.first() {
        Some(first) => {
            Err(PoolSyncError::InvalidEntry(format!("etcd lists \"{first}\", which is not an address")))
        }
        None => Ok(()),
    }
}

/// Returns the addresses of the pool that this server holds.
fn held_addresses(config: &Config, system: &str, status: &Status) -> Vec<IpAddr> {
    let held = pool_items(config, system)
        .filter(|(item, _)| is_active_on(status, system, &item.name, &config.my().id));
    held.map(|(_, address)| address).collect()
}

/// Returns whether this server is fit for an item of the system, or the system has none.
fn is_healthy(config: &Config, system: &str, status: &Status) -> bool {
    let me = &config.my().id;
    let mut items = status.items.iter().filter(|item| item.system == system).peekable();
    items.peek().is_none() || items.any(|item| !item.unhealthy_on.contains(me))
}

/// Returns whether this server is the first of the system that is up.
fn is_first_live_server(config: &Config, system: &str, status: &Status) -> bool {
    let Some(system) = config.systems.iter().position(|known| known.name == system) else { return false };
    let is_up = |server: &usize| {
        let id = &config.servers[*server].id;
        status.members.iter().any(|member| member.id == *id && member.state.is_up())
    };
    (0..config.servers.len()).filter(|server| config.takes_part(*server, system)).find(is_up)
        == Some(config.me)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_database_has_lost_is_not_removed() {
        let at = |cluster, revision| Revision { cluster, revision };
        let listed = |addresses: &[&str], at| PoolListing {
            addresses: addresses.iter().map(|address| (address.parse().unwrap(), None)).collect(),
            at,
            ..PoolListing::default()
        };
        let before = Some(at(7, 20));
        assert!(has_lost_nothing(before, &listed(&[], at(7, 21))), "the last one was removed");
        assert!(!has_lost_nothing(before, &listed(&["10.0.0.9"], at(7, 19))), "an old backup");
        assert!(!has_lost_nothing(before, &listed(&["10.0.0.9"], at(8, 21))), "another database");
        assert!(has_lost_nothing(None, &listed(&["10.0.0.9"], at(7, 1))));
        assert!(!has_lost_nothing(None, &listed(&[], at(7, 1))), "an empty one at the start");
    }
}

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
use flip_core::config::{Config, Item, Pool};
use flip_core::event::ItemState;
use flip_core::status::Status;
use flip_systems::etcd::{Etcd, Listed, Revision};
use flip_systems::flip::Refusal;
use flip_systems::{Handle, clock};
use tokio::sync::broadcast::error::RecvError;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use self::change::{Change, of_pool};
use super::meeting;
use crate::shared::spans::minutes;

/// The beginning of the hint about a pool in trouble.
pub const HINT: &str = "the pool of system";

/// The time from one look at a pool to the next.
const EACH: Duration = Duration::from_millis(500);
/// The same after an entry was refused. Only its owner can mend it.
const LATER: Duration = Duration::from_secs(10);
/// How long a majority of the disks may take to store an edit.
const LIMIT: Duration = Duration::from_secs(10);
/// How often a server renews its marks, in looks.
const MARK_EACH: u32 = 4;
/// How many seconds a mark lasts.
const MARK: u64 = 7;

/// The present troubles of the pools, by their systems, each with its beginning.
#[derive(Clone, Default)]
pub struct Troubles(Arc<Mutex<BTreeMap<String, (String, Time)>>>);

impl Troubles {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, (String, Time)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns one line for each pool in trouble.
    pub fn hints(&self) -> Vec<String> {
        let now = clock::now();
        let line = |(system, (why, since)): (&String, &(String, Time))| {
            let time = minutes(now.since(*since).as_millis() as u64);
            format!("{HINT} {system} has been in trouble for {time}: {why}")
        };
        self.all().iter().map(line).collect()
    }

    /// Notes the outcome of a look. The log has each trouble once.
    fn note(&self, system: &str, outcome: Result<(), String>) {
        let mut all = self.all();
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
pub async fn watch(node: Handle, troubles: Troubles, dir: PathBuf) {
    let mut events = node.events();
    loop {
        let pools: Vec<Arc<Pool>> = node.config().my_pools().cloned().collect();
        troubles.all().retain(|system, _| pools.iter().any(|pool| pool.system == *system));
        let mut followed = JoinSet::new();
        for pool in &pools {
            let own = meeting::with_own_password(pool, &dir);
            followed.spawn(Follower::new(node.clone(), own).run(troubles.clone()));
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
struct Follower {
    node: Handle,
    pool: Arc<Pool>,
    etcd: Etcd,
    /// The state of the database when it last had everything that it should have.
    whole: Option<Revision>,
    /// What both versions of the API listed at the last look.
    last: Option<Listed>,
}

/// The reason why the items are not those of the pool.
enum Trouble {
    /// etcd does not answer as it should, so all items stay.
    Etcd(String),
    /// An entry is no address.
    Strange(String),
    /// The cluster refused an entry.
    Refused(String),
    /// The two versions of the API do not list the same.
    Unlike(String),
}

impl Trouble {
    fn text(self) -> String {
        match self {
            Self::Etcd(why) => format!("{why}; all its addresses stay as they are"),
            Self::Strange(why) | Self::Refused(why) => why,
            Self::Unlike(why) => {
                format!(
                    "its addresses are stored for version 2 of etcd's API only, and will be gone when \
                     etcd drops that: {why}"
                )
            }
        }
    }
}

impl Follower {
    fn new(node: Handle, pool: Arc<Pool>) -> Self {
        Self { node, etcd: Etcd::new(Arc::clone(&pool)), pool, whole: None, last: None }
    }

    async fn run(mut self, troubles: Troubles) {
        let mut looks = interval(EACH);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for look in 0.. {
            looks.tick().await;
            let outcome = self.look(look % MARK_EACH == 0).await;
            let is_refused = matches!(outcome, Err(Trouble::Refused(_)));
            troubles.note(&self.pool.system, outcome.map_err(Trouble::text));
            if is_refused {
                tokio::time::sleep(LATER).await;
            }
        }
    }

    /// Reads the pool, and makes the items those that it lists.
    async fn look(&mut self, renews: bool) -> Result<(), Trouble> {
        let mut listed = self.etcd.list().await.map_err(Trouble::Etcd)?;
        let config = self.node.config();
        let change = Change::of(&config, &self.pool, &listed);
        if change.gone.is_empty() || has_lost_nothing(self.whole, &listed) {
            self.whole = Some(listed.at);
        } else {
            return Err(Trouble::Etcd(format!(
                "etcd has a new database, which lists only {} of the {} addresses; remove the others with \
                 `flip item remove` if that is right",
                change.kept,
                change.kept + change.gone.len(),
            )));
        }
        let followed = self.follow(&config, change, &listed, renews).await;
        self.etcd.align(&mut listed, self.last.as_ref()).await.map_err(Trouble::Unlike)?;
        self.last = Some(listed);
        followed
    }

    /// Makes the items those of the pool, and marks those that are here.
    async fn follow(
        &self,
        config: &Config,
        change: Change,
        listed: &Listed,
        renews: bool,
    ) -> Result<(), Trouble> {
        if change.is_none() && !(renews && listed.has_marks) {
            return without_strange(listed);
        }
        let Some(status) = self.node.status().await else { return Ok(()) };
        if !change.is_none() && is_first(config, &self.pool.system, &status) {
            self.apply(change.edits(&self.pool, &status)).await?;
        }
        if renews && listed.has_marks {
            let held = held(config, &self.pool.system, &status);
            let me = &config.my().id;
            let marked = if is_healthy(config, &self.pool.system, &status) {
                self.etcd.mark(me, &held, listed, MARK).await
            } else {
                self.etcd.mark_held(me, &held, listed, MARK).await
            };
            marked.map_err(Trouble::Etcd)?;
        }
        without_strange(listed)
    }

    /// Makes these edits: all at once, or else each that the cluster accepts.
    async fn apply(&self, edits: Vec<Edit>) -> Result<(), Trouble> {
        if edits.is_empty() || self.refuses(edits.clone()).await.is_none() {
            return Ok(());
        }
        let mut first = None;
        for edit in edits {
            let what = edit.to_string();
            if let Some(why) = self.refuses(vec![edit]).await {
                first.get_or_insert_with(|| format!("cannot {what}: {why}"));
            }
        }
        first.map_or(Ok(()), |why| Err(Trouble::Refused(why)))
    }

    /// Makes these edits. Returns the reason if the cluster refuses them.
    async fn refuses(&self, edits: Vec<Edit>) -> Option<String> {
        let edit = Command::Edit { edits, local: false, force: false, timeout: LIMIT };
        match self.node.command(edit).await {
            Err(Refusal::Refused(why)) => Some(why),
            Ok(_) | Err(Refusal::Late(_) | Refusal::Ended) => None,
        }
    }
}

/// Returns whether entries that are missing were removed on purpose. `whole` is the last state of
/// the database in which none was.
fn has_lost_nothing(whole: Option<Revision>, listed: &Listed) -> bool {
    match whole {
        Some(before) => listed.at.follows(before),
        None => !listed.addresses.is_empty(),
    }
}

fn without_strange(listed: &Listed) -> Result<(), Trouble> {
    match listed.strange.first() {
        Some(first) => Err(Trouble::Strange(format!("etcd lists \"{first}\", which is not an address"))),
        None => Ok(()),
    }
}

/// Returns the addresses of the pool that this server holds.
fn held(config: &Config, system: &str, status: &Status) -> Vec<IpAddr> {
    let me = &config.my().id;
    let holds = |item: &Item| {
        let shown = status.items.iter().find(|shown| shown.system == system && shown.item == item.name);
        shown.is_some_and(|shown| {
            shown.holders.iter().any(|holder| holder.server == *me && holder.state == ItemState::Active)
        })
    };
    of_pool(config, system).filter(|(item, _)| holds(item)).map(|(_, address)| address).collect()
}

/// Returns whether this server is fit for an item of the system, or the system has none.
fn is_healthy(config: &Config, system: &str, status: &Status) -> bool {
    let me = &config.my().id;
    let mut items = status.items.iter().filter(|item| item.system == system).peekable();
    items.peek().is_none() || items.any(|item| !item.unhealthy_on.contains(me))
}

/// Returns whether this server is the first of the system that is up.
fn is_first(config: &Config, system: &str, status: &Status) -> bool {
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
        let listed = |addresses: &[&str], at| Listed {
            addresses: addresses.iter().map(|address| (address.parse().unwrap(), None)).collect(),
            at,
            ..Listed::default()
        };
        let before = Some(at(7, 20));
        assert!(has_lost_nothing(before, &listed(&[], at(7, 21))), "the last one was removed");
        assert!(!has_lost_nothing(before, &listed(&["10.0.0.9"], at(7, 19))), "an old backup");
        assert!(!has_lost_nothing(before, &listed(&["10.0.0.9"], at(8, 21))), "another database");
        assert!(has_lost_nothing(None, &listed(&["10.0.0.9"], at(7, 1))));
        assert!(!has_lost_nothing(None, &listed(&[], at(7, 1))), "an empty one at the start");
    }
}

//! Systems: named sets of items, of which each has one owner.
//!
//! `System` is the program's handle to one. It reads the owners from snapshots that the *agent*, on
//! flip's own thread, publishes. Adding or removing an item is an *edit* of the cluster's config.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use flip_core::catalog::Edit;
use flip_core::config::Config;
use flip_core::internal::{Declaration, DeclarationKind, EditScope, check_system_names, is_shard_of};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::agent::{AgentRef, DeclaredSystem, Handler, HandlerLimits, Request, SystemView};
use crate::error::Error;
use crate::lease::Lease;
use crate::member::Member;
use crate::owners::Owners;

/// The most items of one declaration.
pub(crate) const MAX_ITEMS: usize = 10_000;
/// The pause before a request goes to the same owner again. It doubles up to the second.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A value that can be an item: members exchange it as text of up to 255 bytes. Everything with
/// `Display` and `FromStr` has this trait.
pub trait Item: Display + FromStr + Send + Sync + 'static {}

impl<T: Display + FromStr + Send + Sync + 'static> Item for T {}

/// The number of a shard, from 0. For serde it is that number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Shard(pub u32);

impl Display for Shard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Shard {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse().map(Self)
    }
}

/// A named set of items, of which each has one owner. Cheap to clone. Like a
/// [`Cluster`](crate::Cluster), it keeps this process a member.
pub struct System<T> {
    agent: AgentRef,
    name: Arc<str>,
    kind: DeclarationKind,
    is_replicated: bool,
    /// The number of items in the declaration.
    count: usize,
    view: Arc<SystemView>,
    owners_changed: watch::Receiver<()>,
    item: PhantomData<fn() -> T>,
}

impl<T: Item> System<T> {
    /// Creates what the cluster lacks of a system, and makes this member a candidate for its items.
    /// Without a handler, it only observes them.
    pub(crate) async fn declare(
        agent: &AgentRef,
        declaration: &Declaration<'_>,
        handler: Option<Handler>,
        limits: HandlerLimits,
    ) -> Result<Self, Error> {
        if let Some(replaced) = declaration.replaces {
            check_names(replaced, &[])?;
        }

        let system = DeclaredSystem::new(handler, limits, declaration);
        let (view, owners_changed) = system.subscribe();
        agent.declare(declaration, system).await?;

        Ok(Self {
            agent: agent.clone(),
            name: declaration.name.into(),
            kind: declaration.kind,
            is_replicated: declaration.is_replicated,
            count: declaration.items.len(),
            view,
            owners_changed,
            item: PhantomData,
        })
    }

    /// Returns the member whose handler has the item; `None` while it moves. Without a quorum, it
    /// names no other member. It never waits.
    ///
    /// The answer may be a moment old, and right after a pause of this process as old as that. So
    /// it is for routing: only a [`lease`](Self::lease) says that this process may act.
    pub fn owner(&self, item: &T) -> Option<Member> {
        self.view.owners.load().of_name(&item.to_string())
    }

    /// Returns the [owner](Self::owner) of an item, as soon as it has one. That may take for ever,
    /// so wrap it in a [`timeout`](tokio::time::timeout). Cancel safe.
    ///
    /// # Errors
    /// If this process is no longer a member, or the system has no such shard.
    pub async fn wait_for_owner(&self, item: &T) -> Result<Member, Error> {
        self.wait_for_owner_except(item, None).await
    }

    /// Sends a request to the [owner](Self::owner) of an item, as a gateway does. `send` gets the
    /// owner, which may be this process if it runs the system. While the item moves, it waits.
    ///
    /// `send` is called again if it fails, and is dropped and called again if the item gets another
    /// owner meanwhile. **So a request may arrive twice.** That may go on for ever, so wrap it in a
    /// [`timeout`]. It also waits for an item that the system does not [contain](Self::contains).
    ///
    /// ```no_run
    /// # async fn get_cart(_: flip::Member, _: &str) -> std::io::Result<u32> { Ok(0) }
    /// # async fn run(cluster: flip::Cluster) -> Result<(), flip::Error> {
    /// let carts = cluster.system("carts").shards(64).observe().await?;
    /// let cart = carts.forward(&carts.shard_of("alice"), |owner| get_cart(owner, "alice")).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`System::wait_for_owner`].
    pub async fn forward<R, E: Display, Response>(
        &self,
        item: &T,
        mut send: impl FnMut(Member) -> Response,
    ) -> Result<R, Error>
    where
        Response: Future<Output = Result<R, E>>,
    {
        let mut delay = FIRST_RETRY_DELAY;
        loop {
            let owner = self.wait_for_owner(item).await?;
            let next_owner = || self.wait_for_owner_except(item, Some(&owner));

            // An owner that has died may never answer.
            tokio::select! {
                biased;
                result = send(owner.clone()) => match result {
                    Ok(response) => return Ok(response),
                    Err(error) => tracing::debug!(%item, %owner, %error, "cannot forward a request"),
                },
                next = next_owner() => drop(next?),
            }

            if let Ok(next) = timeout(delay, next_owner()).await {
                next?;
            }
            delay = MAX_RETRY_DELAY.min(delay * 2);
        }
    }

    async fn wait_for_owner_except(&self, item: &T, except: Option<&Member>) -> Result<Member, Error> {
        let name = item.to_string();
        let is_member = self.owners_changed.has_changed().is_ok();
        if is_member && self.kind == DeclarationKind::Shards && !is_shard_of(&name, self.count) {
            let last = self.count - 1;
            return Err(Error::invalid(format!("{} has no shard {name}, only 0 to {last}", self.name)));
        }

        let mut changes = self.owners_changed.clone();
        loop {
            changes.mark_unchanged();
            if let Some(owner) = self.view.owners.load().of_name(&name).filter(|it| Some(it) != except) {
                return Ok(owner);
            }
            changes.changed().await.map_err(|_| self.agent.stopped_error())?;
        }
    }

    /// Returns whether a member is this process, or an earlier run of it.
    pub(crate) fn is_me(&self, member: &Member) -> bool {
        self.agent.membership.load().me.as_ref().is_some_and(|me| me.id() == member.id())
    }

    /// Returns the items of the system, with or without an owner. It never waits, so it may lack a
    /// change that another member has just made.
    pub fn items(&self) -> Vec<T> {
        // An operator may have added an item that is not of this type.
        self.view.owners.load().names().filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns whether an item is among the [`items`](Self::items), without making that list.
    pub fn contains(&self, item: &T) -> bool {
        self.view.owners.load().contains(&item.to_string())
    }

    /// Returns the items whose handlers fail in this process, each as text and with its last error.
    /// An item is listed for a minute after a failure, and while this member has
    /// [given it up](crate::Health::failing). It never waits.
    pub fn failing(&self) -> Vec<(String, Error)> {
        self.view.failures()
    }

    /// Returns the changes of the owners, beginning with the present ones.
    pub fn owners(&self) -> Owners<T> {
        let (sender, wakeups) = mpsc::channel(1);
        self.agent.send(Request::WatchOwners(Arc::clone(&self.name), sender));
        Owners::new(Arc::clone(&self.view), wakeups)
    }

    /// Returns the lease on an item if this process holds it. It is `None` during a
    /// [warm-up](crate::SystemBuilder::warm_up), and once the lease is revoked.
    pub fn lease(&self, item: &T) -> Option<Lease<T>> {
        let name = item.to_string();
        let grant = self.view.grant(&name).filter(|grant| grant.is_serving())?;
        Some(Lease { item: name.parse().ok()?, grant })
    }

    /// Adds an item for the whole cluster, unless it is there. It returns when a majority of the
    /// voters has the item, also if it was there before.
    ///
    /// # Errors
    /// If the system comes neither from [`spread`](crate::Cluster::spread) nor from a config file,
    /// the item is not valid, or no majority answers.
    pub async fn add(&self, item: T) -> Result<(), Error> {
        let items = item_names(&self.name, [item])?;
        let declaration = Declaration {
            name: &self.name,
            kind: self.kind,
            items: &items,
            replaces: None,
            is_replicated: self.is_replicated,
            member: self.agent.declaring_member(),
        };

        self.edit_items(|config| {
            // The item is written even if this member's config has it, because that config may be
            // outdated, or have an earlier attempt that no majority has stored.
            let mut edits = declaration.edits(config, EditScope::Items).map_err(Error::of_conflict)?;
            // That edit adds the system to this member's entry, which would make an observer a
            // candidate for the items.
            edits.retain(|edit| !matches!(edit, Edit::ChangeServer { .. }));
            Ok(edits)
        })
        .await
    }

    /// Removes an item, if it is there. Its lease is revoked.
    ///
    /// # Errors
    /// As [`System::add`].
    pub async fn remove(&self, item: &T) -> Result<(), Error> {
        let system = self.name.to_string();
        let item = item.to_string();
        let is_valid = item_names(&system, [item.clone()]).is_ok();

        // The others may have the item although this member's config does not. The node refuses to
        // remove an item that it does not know, so the item is set first.
        let set = Edit::SetItem { system: system.clone(), value: json!(item), new: false };
        let edits = vec![set, Edit::RemoveItem { system, item }];

        self.edit_items(|config| {
            let may_exist = is_valid && config.systems.iter().any(|system| *system.name == *self.name);
            Ok(if may_exist { edits.clone() } else { Vec::new() })
        })
        .await
    }

    /// Revokes this member's leases of the system, and waits for the handlers. The process stays a
    /// member and still knows the owners, and may declare the system again. If the future is
    /// dropped, the system still stops.
    ///
    /// # Errors
    /// If this process is no longer a member. Also if a handler of
    /// [`SystemBuilder::run`](crate::SystemBuilder::run) has failed or was dropped before it had
    /// finished; the system has stopped then.
    pub async fn stop(&self) -> Result<(), Error> {
        let (reply, response) = oneshot::channel();
        self.agent.send(Request::Stop { system: self.name.to_string(), view: Arc::clone(&self.view), reply });
        response.await.unwrap_or_else(|_| Err(self.agent.stopped_error()))
    }

    /// Returns a handle that does not keep this process a member, as
    /// [`Cluster::weak`](crate::Cluster::weak) does.
    #[must_use]
    pub fn weak(&self) -> Self {
        Self { agent: self.agent.weak(), ..self.clone() }
    }

    /// Makes the edits that `plan` returns for the current config, if the items of this system may
    /// change.
    async fn edit_items(&self, plan: impl Fn(&Config) -> Result<Vec<Edit>, Error>) -> Result<(), Error> {
        if self.kind != DeclarationKind::Spread {
            return Err(Error::invalid(format!("the items of {} are fixed; use `spread`", self.name)));
        }
        self.agent.edit(plan).await?;
        // The caller may go on to ask for the item.
        self.agent.wait_for_snapshot().await
    }
}

impl System<String> {
    /// Returns the [owner](Self::owner) of a [singleton](crate::Cluster::singleton). To find out
    /// whether this process leads, ask for its [`lease`](Self::lease).
    pub fn leader(&self) -> Option<Member> {
        self.view.owners.load().of_name(&self.name)
    }
}

impl System<Shard> {
    /// Returns the shard of a key. The hash is the same in all versions of flip, and on all
    /// machines.
    pub fn shard_of(&self, key: impl AsRef<[u8]>) -> Shard {
        // The high bits of FNV-1a mix badly, so the finalizer of SplitMix64 follows.
        let hash = splitmix64_finalizer(fnv1a(key.as_ref()));

        // This scales the upper 32 bits to the range `0..count`.
        Shard((((hash >> 32) * self.count as u64) >> 32) as u32)
    }

    /// Returns the [owner](Self::owner) of a key's shard.
    pub fn owner_of(&self, key: impl AsRef<[u8]>) -> Option<Member> {
        self.view.owners.load().of_number(self.shard_of(key).0)
    }
}

impl<T> Clone for System<T> {
    fn clone(&self) -> Self {
        Self {
            agent: self.agent.clone(),
            name: self.name.clone(),
            view: self.view.clone(),
            owners_changed: self.owners_changed.clone(),
            ..*self
        }
    }
}

impl<T> fmt::Debug for System<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("System").field("name", &self.name).finish_non_exhaustive()
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash
}

const fn splitmix64_finalizer(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (hash ^ (hash >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb)
}

/// Returns the distinct texts of items, if they and the system's name are valid.
pub(crate) fn item_names<T: Item>(
    system: &str,
    items: impl IntoIterator<Item = T>,
) -> Result<Vec<String>, Error> {
    let mut names: Vec<_> = items.into_iter().take(MAX_ITEMS + 1).map(|item| item.to_string()).collect();
    if names.len() > MAX_ITEMS {
        return Err(Error::invalid(format!("{system} has more than {MAX_ITEMS} items")));
    }

    if let Some(name) = names.iter().find(|name| name.parse::<T>().is_err()) {
        return Err(Error::invalid(format!(
            "the item {name:?} does not parse; `FromStr` must undo `Display`"
        )));
    }

    let listed: Vec<_> = names.iter().map(String::as_str).collect();
    check_names(system, &listed)?;

    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    Ok(names)
}

/// Checks the name of a system and those of its items.
fn check_names(system: &str, items: &[&str]) -> Result<(), Error> {
    let problem_of =
        |items: &[&str]| Some(check_system_names(system, items).err()?.into_iter().next()?.message);
    if let Some(problem) = problem_of(&[]) {
        return Err(Error::invalid(format!("the system {system:?} is not valid: {problem}")));
    }
    if problem_of(items).is_none() {
        return Ok(());
    }

    let mut problems = items.iter().enumerate().filter_map(|(at, item)| Some((at, problem_of(&[item])?)));
    problems.next().map_or(Ok(()), |(at, problem)| {
        Err(Error::invalid(format!("the item at index {at} of {system} is not valid: {problem}")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_has_the_position_of_the_item_in_the_list() {
        let items = ["plain", "plain", "not plain", ""].map(str::to_owned);
        let error = item_names("carts", items).unwrap_err().to_string();
        assert!(error.starts_with("the item at index 3 of carts is not valid: found an empty"), "{error}");
    }
}

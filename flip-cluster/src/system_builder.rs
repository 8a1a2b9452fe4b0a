//! The settings of a system.

use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::DeclarationKind;

use crate::agent::{AgentHandle, Handler, HandlerLimits};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::lease::Lease;
use crate::system::{Item, MAX_ITEMS, Shard, System};

/// The limit of [`SystemBuilder::grace`] and [`SystemBuilder::warm_up`].
const MAX_HANDLER_LIMIT: Duration = Duration::from_secs(24 * 60 * 60);

/// The settings of a system, from [`Cluster::system`]. Without [`shards`](Self::shards) or
/// [`items`](Self::items), it is a [singleton](Cluster::singleton).
///
/// The times apply to this process alone, so a rolling update can change them.
#[must_use = "a builder does nothing until `run` or `observe` is awaited"]
pub struct SystemBuilder<T> {
    agent: Arc<AgentHandle>,
    name: String,
    kind: DeclarationKind,
    items: Vec<T>,
    limits: HandlerLimits,
    replaces: Option<String>,
}

impl Cluster {
    /// Begins the settings of a system, for handlers that can fail, need time to start or stop, or
    /// for a process that only routes.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use flip::{Lease, Shard};
    /// # struct Carts;
    /// # impl Carts { async fn flush(self) -> std::io::Result<()> { Ok(()) } }
    /// # async fn load(_: &Shard) -> std::io::Result<Carts> { Ok(Carts) }
    /// async fn serve(lease: Lease<Shard>) -> std::io::Result<()> {
    ///     let carts = load(lease.item()).await?;
    ///     lease.ready();
    ///     lease.revoked().await;
    ///     carts.flush().await
    /// }
    ///
    /// # async fn run(cluster: flip::Cluster) -> Result<(), flip::Error> {
    /// let minute = Duration::from_secs(60);
    /// let carts = cluster.system("carts").shards(64).warm_up(minute).grace(minute).run(serve).await?;
    /// # Ok(()) }
    /// ```
    pub fn system(&self, name: &str) -> SystemBuilder<String> {
        SystemBuilder {
            agent: Arc::clone(&self.0),
            name: name.to_owned(),
            kind: DeclarationKind::Singleton,
            items: vec![name.to_owned()],
            limits: HandlerLimits::default(),
            replaces: None,
        }
    }
}

impl SystemBuilder<String> {
    /// Gives the system `count` shards, as [`Cluster::shards`] does.
    pub fn shards(self, count: u32) -> SystemBuilder<Shard> {
        self.with_items(DeclarationKind::Shards, (0..count).map(Shard))
    }

    /// Gives the system these items, as [`Cluster::spread`] does.
    pub fn items<T: Item>(self, items: impl IntoIterator<Item = T>) -> SystemBuilder<T> {
        self.with_items(DeclarationKind::Spread, items)
    }

    fn with_items<T>(self, kind: DeclarationKind, items: impl IntoIterator<Item = T>) -> SystemBuilder<T> {
        // One more than the limit is enough to report it.
        let items = items.into_iter().take(MAX_ITEMS + 1).collect();
        let Self { agent, name, limits, replaces, .. } = self;
        SystemBuilder { agent, name, kind, items, limits, replaces }
    }
}

impl<T: Item> SystemBuilder<T> {
    /// Sets how long a handler may take to return once its lease is [revoked](Lease::revoked). The
    /// default is 10 s. Then it is dropped, which is logged as an error and fails
    /// [`Cluster::leave`].
    ///
    /// Give the process longer than this to stop, as with `terminationGracePeriodSeconds`.
    pub const fn grace(mut self, limit: Duration) -> Self {
        self.limits.grace = Some(limit);
        self
    }

    /// Makes an item wait for its handler to call [`Lease::ready`]. Until then it has no
    /// [owner](System::owner). If that takes longer than `limit`, another member gets the item.
    ///
    /// A member that joins then gets at most a tenth of a system's items at a time. An item that is
    /// removed or moved during its warm-up is revoked when that has ended.
    pub const fn warm_up(mut self, limit: Duration) -> Self {
        self.limits.warm_up = Some(limit);
        self
    }

    /// Makes this system the next version of the system `old`, as for another number of shards. The
    /// two never have owners at the same time, so no key has two.
    ///
    /// In a rolling update, the remaining old members serve all of `old`. The new ones are
    /// [ready](crate::Health::is_ready) but get nothing; to route meanwhile, they
    /// [`observe`](Self::observe) `old`. When its last member has left, all items of this system
    /// start at once. A rollback switches back in the same way.
    ///
    /// Only the first declaration of a system can set this. Upgrade all members to flip 0.1.2
    /// before.
    pub fn replaces(mut self, old: &str) -> Self {
        self.replaces = Some(old.to_owned());
        self
    }

    /// Makes this member a candidate for the items, and runs `handler` for each one that it owns.
    ///
    /// A handler that returns or panics before its lease is revoked starts again a second later.
    /// After three errors or panics, each within a minute of the last, another member gets the
    /// item. This one tries again after 30 s, and then doubles that pause up to 8 minutes. If no
    /// other member can take the item, the pause grows from 1 s to 30 s.
    ///
    /// [`Cluster::leave`] fails if a handler that it revokes fails, or does not return within its
    /// [`grace`](Self::grace).
    ///
    /// # Errors
    /// As [`Cluster::shards`] and [`Cluster::spread`], if a time is longer than a day, and if this
    /// process runs another [version](Self::replaces) of the system.
    pub async fn run<F, E>(
        mut self,
        handler: impl Fn(Lease<T>) -> F + Send + Sync + 'static,
    ) -> Result<System<T>, Error>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.limits.must_finish = true;
        self.declare(Some(erase_types(handler))).await
    }

    /// Like [`Self::run`], for a handler that returns no error, and may leave its end to flip: to
    /// drop it does not fail [`Cluster::leave`].
    pub(crate) async fn run_infallible<F: Future<Output = ()> + Send + 'static>(
        self,
        handler: impl Fn(Lease<T>) -> F + Send + Sync + 'static,
    ) -> Result<System<T>, Error> {
        let handler = erase_types(move |lease| {
            let run = handler(lease);
            async {
                run.await;
                Ok::<(), std::convert::Infallible>(())
            }
        });
        self.declare(Some(handler)).await
    }

    /// Lets this member know the owners without getting any item, as a gateway needs. It adds
    /// nothing to the cluster, so the items have no owners until another member [runs](Self::run)
    /// the system.
    ///
    /// # Errors
    /// If the name or an item is not valid, this process has used the name already, or the cluster
    /// has another number of shards.
    pub async fn observe(self) -> Result<System<T>, Error> {
        self.declare(None).await
    }

    async fn declare(self, handler: Option<Handler>) -> Result<System<T>, Error> {
        let Self { agent, name, kind, items, limits, replaces } = self;
        if replaces.as_ref() == Some(&name) {
            return Err(Error::invalid(format!(
                "{name} cannot replace itself; give the new version a new name"
            )));
        }
        if kind == DeclarationKind::Shards && items.is_empty() {
            return Err(Error::invalid(format!("{name} needs at least one shard")));
        }

        for (setting, limit) in [("grace", limits.grace), ("warm_up", limits.warm_up)] {
            if limit.is_some_and(|limit| limit > MAX_HANDLER_LIMIT) {
                return Err(Error::invalid(format!("`{setting}` of {name} is longer than a day")));
            }
        }

        System::declare(&agent, &name, kind, items, handler, limits, replaces.as_deref()).await
    }
}

/// Wraps the program's handler for the agent, which knows items and errors only as text.
fn erase_types<T: Item, F, E>(handler: impl Fn(Lease<T>) -> F + Send + Sync + 'static) -> Handler
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display,
{
    Arc::new(move |item, grant| {
        let run = handler(Lease { item: item.parse().ok()?, grant });
        Some(Box::pin(async { run.await.map_err(|error| error.to_string()) }))
    })
}

impl<T> fmt::Debug for SystemBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SystemBuilder").field("name", &self.name).finish_non_exhaustive()
    }
}

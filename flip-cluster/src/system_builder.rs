//! The settings of a system.

use std::any::Any;
use std::fmt::{self, Display};
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flip_core::internal::{Declaration, DeclarationKind};
use tokio::sync::Semaphore;

use crate::agent::{AgentRef, Handler, HandlerLimits};
use crate::cluster::Cluster;
use crate::error::{BoxError, Error, ReturnedError};
use crate::lease::Lease;
use crate::router::{OpenItems, Router};
use crate::system::{Item, MAX_ITEMS, Shard, System, item_names};

/// The limit of [`SystemBuilder::grace`] and [`SystemBuilder::warm_up`].
const MAX_HANDLER_LIMIT: Duration = Duration::from_secs(24 * 60 * 60);
/// The warm-up of [`SystemBuilder::serve`], unless the program sets one.
const DEFAULT_LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The settings of a system, from [`Cluster::system`]. If a config file or an operator has defined
/// the system, it has the items of that definition. Otherwise, without [`shards`](Self::shards) or
/// [`items`](Self::items), it is a [singleton](Cluster::singleton).
///
/// The times apply to this process alone, so a rolling update can change them.
#[must_use = "a builder does nothing until `run` or `observe` is awaited"]
pub struct SystemBuilder<T> {
    agent: AgentRef,
    name: String,
    /// None until the program names the items.
    kind: Option<DeclarationKind>,
    items: Vec<T>,
    is_replicated: bool,
    limits: HandlerLimits,
    max_loads: Option<usize>,
    replaces: Option<String>,
}

impl Cluster {
    /// Begins the settings of a system: for one of the config file, for handlers that can fail or
    /// need time to start or stop, or for a process that only routes.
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
    ///     if lease.has_time_to_finish() { carts.flush().await } else { Ok(()) }
    /// }
    ///
    /// # async fn run(cluster: flip::Cluster) -> Result<(), flip::Error> {
    /// let minute = Duration::from_secs(60);
    /// let carts = cluster.system("carts").shards(64).warm_up(minute).grace(minute).run(serve).await?;
    /// # Ok(()) }
    /// ```
    pub fn system(&self, name: &str) -> SystemBuilder<String> {
        SystemBuilder {
            agent: self.0.clone(),
            name: name.to_owned(),
            kind: None,
            is_replicated: false,
            items: vec![name.to_owned()],
            limits: HandlerLimits::default(),
            max_loads: None,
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

    pub(crate) const fn singleton(mut self) -> Self {
        self.kind = Some(DeclarationKind::Singleton);
        self
    }

    fn with_items<T>(self, kind: DeclarationKind, items: impl IntoIterator<Item = T>) -> SystemBuilder<T> {
        // One more than the limit is enough to report it.
        let items = items.into_iter().take(MAX_ITEMS + 1).collect();
        let Self { agent, name, is_replicated, limits, max_loads, replaces, .. } = self;
        SystemBuilder { agent, name, kind: Some(kind), items, is_replicated, limits, max_loads, replaces }
    }
}

impl<T: Item> SystemBuilder<T> {
    /// Runs each item on all members of the system, as `"type": "replicate"` does in a config file.
    /// Such an item stays during a partition, and its [token](Lease::token) is 0. So that no
    /// handler fences with that token by mistake, a handler for a replicated system of the file
    /// needs this too.
    pub const fn replicated(mut self) -> Self {
        self.is_replicated = true;
        self
    }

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

    /// Lets [`serve`](Self::serve) run at most `count` loads of this system at a time, as to spare
    /// a database. By default, loads wait only while this process is short of processor time.
    pub const fn max_loads(mut self, count: usize) -> Self {
        self.max_loads = Some(count);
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
    /// Only the first declaration of a system can set this.
    pub fn replaces(mut self, old: &str) -> Self {
        self.replaces = Some(old.to_owned());
        self
    }

    /// Makes this member a candidate for the items, and runs `handler` for each one that it owns.
    ///
    /// A handler that returns or panics before its lease is revoked starts again a second later.
    /// After three errors or panics, each within a minute of the last, another member gets the
    /// item. This one tries again after 30 s, and then doubles that pause up to 8 minutes. If no
    /// other member can take the item, the pause grows from 1 s to 30 s. A member that joins
    /// running ones gives an item back at its first failure until it is
    /// [ready](crate::Health::is_ready), and tries another one after 5 s at first.
    ///
    /// [`Cluster::leave`] fails if a handler that it revokes fails, or does not return within its
    /// [`grace`](Self::grace). The handler's error is the [source](std::error::Error::source) of
    /// that error if it is an [`io::Error`] or a `Box<dyn Error + Send + Sync>`.
    ///
    /// Cancel safe: if the future is dropped or fails, the system is [stopped](System::stop).
    ///
    /// # Errors
    /// As [`Cluster::shards`] and [`Cluster::spread`], if a time is longer than a day, and if this
    /// process runs another [version](Self::replaces) of the system. Also if the config file gives
    /// the system another handler than `native`, or another `type`.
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

    /// Like [`run`](Self::run), with the two hooks of an item: `load` is its `alive`, and `save`
    /// its `down`. The [`Router`] leads each request to the item's state in memory.
    ///
    /// `load` makes that state, within the [`warm_up`](Self::warm_up). That counts from the start
    /// of the load, and is by default the system's `timeout` in the config file, or a minute. Loads
    /// wait for each other while the process is short of processor time, or above
    /// [`max_loads`](Self::max_loads).
    ///
    /// When the item has to move, `save` gets the state after the last request has dropped it. If
    /// the lease is [lost](Lease::has_time_to_finish), the state is only dropped.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn serve<S, Load, Save, E>(
        mut self,
        load: impl Fn(Lease<T>) -> Load + Send + Sync + 'static,
        save: impl Fn(Lease<T>, S) -> Save + Send + Sync + 'static,
    ) -> Result<Router<T, S>, Error>
    where
        T: Clone,
        S: Send + Sync + 'static,
        Load: Future<Output = Result<S, E>> + Send + 'static,
        Save: Future<Output = Result<(), E>> + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        self.limits.has_default_warm_up = self.limits.warm_up.is_none();
        self.limits.warm_up.get_or_insert(DEFAULT_LOAD_TIMEOUT);
        self.limits.queues_loads = true;
        let slots = Semaphore::new(self.max_loads.unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS));
        let open = Arc::new(OpenItems::default());

        let shared = Arc::new((Arc::clone(&open), slots, load, save));
        let handler = move |lease: Lease<T>| {
            let shared = Arc::clone(&shared);
            async move {
                let (open, slots, load, save) = &*shared;
                let wait_for_turn = async { slots.acquire().await.ok().zip(lease.grant.load_permit().await) };
                let turn = tokio::select! {
                    biased;
                    () = lease.revoked() => return Ok(()),
                    Some(turn) = wait_for_turn => turn,
                };
                let state = load(lease.clone()).await.map_err(Into::<BoxError>::into)?;
                drop(turn);

                let state = open.serve_until_revoked(lease.clone(), state).await;
                if !lease.has_time_to_finish() {
                    // A save would be torn. To return would count as finished, so flip is left to
                    // drop this handler, and to report that.
                    return pending().await;
                }
                save(lease, state).await.map_err(Into::<BoxError>::into)
            }
        };
        Ok(Router::new(self.run(handler).await?, open))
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

    /// Lets this member know the owners, and [forward](System::forward) requests to them, without
    /// getting any item, as a gateway needs. It adds nothing to the cluster, so the items have no
    /// owners until another member [runs](Self::run) the system. It also tells who holds the
    /// addresses of a config file, or the items of a script.
    ///
    /// # Errors
    /// If the name or an item is not valid, this process has used the name already, or the cluster
    /// has another number of shards.
    pub async fn observe(self) -> Result<System<T>, Error> {
        self.declare(None).await
    }

    async fn declare(self, handler: Option<Handler>) -> Result<System<T>, Error> {
        let Self { agent, name, mut kind, mut items, is_replicated, limits, max_loads, replaces } = self;
        if max_loads == Some(0) {
            return Err(Error::invalid(format!("`max_loads` of {name} has to be 1 or more")));
        }
        if max_loads.is_some() && handler.is_some() && !limits.queues_loads {
            return Err(Error::invalid(format!("`max_loads` of {name} has no effect without `serve`")));
        }
        if replaces.as_ref() == Some(&name) {
            return Err(Error::invalid(format!(
                "{name} cannot replace itself; give the new version a new name"
            )));
        }
        if kind == Some(DeclarationKind::Shards) && items.is_empty() {
            return Err(Error::invalid(format!("{name} needs at least one shard")));
        }

        for (setting, limit) in [("grace", limits.grace), ("warm_up", limits.warm_up)] {
            if limit.is_some_and(|limit| limit > MAX_HANDLER_LIMIT) {
                return Err(Error::invalid(format!("`{setting}` of {name} is longer than a day")));
            }
        }

        // The items of an operator's system are in the config, and may come and go.
        let member = agent.declaring_member();
        if kind.is_none() && member.operator_system(&name, &*agent.config().await?).is_some() {
            kind = Some(DeclarationKind::Spread);
            items.clear();
        }

        let declaration = Declaration {
            name: &name,
            kind: kind.unwrap_or(DeclarationKind::Singleton),
            items: &item_names(&name, items)?,
            replaces: replaces.as_deref(),
            is_replicated,
            member,
        };
        System::declare(&agent, &declaration, handler, limits).await
    }
}

/// Wraps the program's handler for the agent, which knows items only as text.
fn erase_types<T: Item, F, E>(handler: impl Fn(Lease<T>) -> F + Send + Sync + 'static) -> Handler
where
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display,
{
    Arc::new(move |item, grant| {
        let run = handler(Lease { item: item.parse().ok()?, grant });
        Some(Box::pin(async {
            let Err(error) = run.await else { return Ok(()) };
            let text = ReturnedError::of_text(&error);
            Err(known_error::<F>(Err(error)).map_or(text, ReturnedError::new))
        }))
    })
}

/// Returns a handler's error if its type is known to have a source. The released `run` asks only
/// for `Display`, and not even for `'static`, which follows for the output of the future alone.
fn known_error<F: Future + 'static>(output: F::Output) -> Option<BoxError> {
    let output: Box<dyn Any> = Box::new(output);
    match output.downcast::<Result<(), BoxError>>() {
        Ok(result) => result.err(),
        Err(output) => output.downcast::<io::Result<()>>().ok()?.err().map(Into::into),
    }
}

impl<T> fmt::Debug for SystemBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SystemBuilder").field("name", &self.name).finish_non_exhaustive()
    }
}

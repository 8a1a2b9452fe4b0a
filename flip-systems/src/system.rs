//! The systems of a server: the trait that they implement, the registry of handlers, and the calls
//! of hooks.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use flip_core::config::{Config, HANDLERS, RUN_HANDLERS};
use flip_core::event::Reason;
use flip_core::id::ItemRef;
use flip_core::{HookAction, HookCall, Lifetime, OlderConnections, RefreshCall};
use tokio::sync::Notify;

pub use crate::bus::{Bus, Confirmed, Said};
use crate::external;
use crate::lua::{Engine, LuaPost, LuaSystem};
use crate::memory::Memory;
use crate::post::{Post, PostOf};
use crate::programs::ProgramSystem;
use crate::run::RunSystem;
use crate::tasks::{Task, Tasks};

mod served;

use self::served::{Job, Served};

/// A running hook. It does nothing before it is polled; `Err` carries one line for the operator.
pub type HookFuture = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// A running query for the items that are here. It does nothing before it is polled; `Err` carries
/// one line for the operator.
pub type ObserveFuture = Pin<Box<dyn Future<Output = Result<Vec<usize>, String>> + Send>>;

/// The circumstances of a hook's call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Context {
    /// The reason for the call.
    pub reason: Reason,
    /// The hook is cancelled after this time. One that can fail by itself, with a better message,
    /// should do so earlier.
    pub timeout: std::time::Duration,
    /// How long the item may stay here without being refreshed. Systems whose items do not expire
    /// can ignore it.
    pub lifetime: Lifetime,
}

/// One system of the config at work on this server. Its methods identify an item by its position in
/// the list with which the system was opened. Items that are added to the config of a running node
/// are served by another instance, which is opened for them alone.
///
/// All methods must be idempotent: bringing up an item that is up, and taking down one that is
/// down, succeed. A future that is dropped after its timeout may or may not have taken effect.
pub trait System: Send + Sync {
    /// Brings the item up here and starts to announce it. Completes when the item is up and was
    /// announced once, or is queued for that: many at once are announced at a limited pace.
    fn alive(&self, item: usize, context: &Context) -> HookFuture;

    /// Extends the lifetime of items that [`System::alive`] brought up or [`System::observe`]
    /// found, within this call. Returns those that were already gone, or whose `latest` had passed;
    /// they are not here when it returns. The default is for systems whose items do not expire.
    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let _ = (items, lifetime);
        Vec::new()
    }

    /// Takes the item down and stops announcing it. Completes when the item is gone.
    fn down(&self, item: usize, context: &Context) -> HookFuture;

    /// Announces an item that is here again, from the start. The default is for systems that
    /// announce nothing.
    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        let _ = (item, context);
        Box::pin(std::future::ready(Ok(())))
    }

    /// Stops announcing the item, which another server is about to take, and leaves it as it is.
    /// The default is for systems that announce nothing.
    fn hush(&self, item: usize) {
        let _ = item;
    }

    /// Finds out whether a member answers for the item on the wire, because it is to be taken over
    /// from a server that is not heard (`arp_witness`). Runs in the background and reports
    /// [`Word::Looked`]. The default is for systems without a wire: the node waits two seconds at
    /// most.
    fn look(&self, item: usize) {
        let _ = item;
    }

    /// Returns the items that are really here, no matter who brought them up.
    fn observe(&self) -> ObserveFuture;

    /// Releases everything kept for this item. It is down, is no longer served, and its position
    /// will not be used again. The default is for systems that keep nothing.
    fn forget(&self, item: usize) {
        let _ = item;
    }

    /// Takes a change of the node's config. `items` are those that this instance continues to
    /// serve: the position and the current entry of each. The properties that hooks see are
    /// unchanged; other settings may be read again. Servers may have come and gone.
    fn configure(&self, assigned: &Assigned<'_>, items: &[(usize, &flip_core::config::Item)]) {
        let _ = (assigned, items);
    }

    /// Receives a message that a system on another server sent with [`Bus::say`]. `from` is that
    /// server's number ([`Bus::number`]). The message comes from a holder of the cluster's key, and
    /// arrives once, late or never. All systems receive all topics, and ignore those of others. The
    /// loop waits for this call, so it must not block.
    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        let _ = (from, topic, data);
    }
}

/// A system that this server takes part in, passed to [`Handler::open`].
#[derive(Clone, Copy, Debug)]
pub struct Assigned<'a> {
    /// Its number, which is the `system` of its `ItemRef`s: the position in the config with which
    /// the node was started. Each instance that is opened later has another number.
    pub position: usize,
    /// Its part of the config.
    pub system: &'a flip_core::config::System,
    /// How many servers before this one in the list have the same IP address, and so share its
    /// host.
    pub siblings: usize,
    /// The whole config, for the other servers in it.
    pub config: &'a Config,
}

/// Creates systems: the implementation of the names under `alive` and `down` in a config.
pub trait Handler: Send + Sync {
    /// The name under `alive`.
    fn alive(&self) -> &str;

    /// The name under `down`.
    fn down(&self) -> &str;

    /// Creates all systems of this handler at once, so that they can share resources. They report
    /// changes that nobody asked for through `drift`, and send messages to other servers through
    /// `bus`.
    ///
    /// # Errors
    /// When one of them can't work here; then none is created.
    fn open(&self, systems: &[Assigned<'_>], drift: &Arc<Drift>, bus: &Arc<Bus>)
    -> Result<Opened, OpenError>;
}

/// The result of [`Handler::open`].
pub struct Opened {
    /// One system for each assigned one, in the same order.
    pub systems: Vec<Arc<dyn System>>,
    /// Everything found that an earlier life had left.
    pub leftovers: Vec<Leftover>,
}

/// Something that an earlier life of the daemon left behind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leftover {
    /// A description for the operator: `192.0.2.7/32 on eth0`.
    pub what: String,
    /// True if it was kept, because the config has it; otherwise it was removed.
    pub adopted: bool,
}

/// The handlers that a config may name.
pub struct Registry {
    handlers: Vec<Box<dyn Handler>>,
    /// Its scripts are handlers as well, unless another one has the name.
    lua: Option<Arc<Engine>>,
    posts: BTreeMap<String, Arc<dyn Post>>,
}

impl Default for Registry {
    /// Returns a registry with the handlers that flip has ([`HANDLERS`]).
    fn default() -> Self {
        let handlers: Vec<Box<dyn Handler>> = vec![
            #[cfg(feature = "ip")]
            Box::new(crate::ip::Ip),
            Box::new(Memory::default()),
        ];
        let mut registry = Self { handlers, lua: None, posts: BTreeMap::new() };
        registry.register_with(RUN_HANDLERS.0, RUN_HANDLERS.1, |_| RunSystem::default());
        registry
    }
}

impl Registry {
    /// Adds a handler. It replaces one with the same name under `alive`.
    pub fn register(&mut self, handler: impl Handler + 'static) {
        self.handlers.retain(|h| h.alive() != handler.alive());
        self.handlers.push(Box::new(handler));
    }

    /// Adds a handler that creates each system with a function. It is for systems that share
    /// nothing, find nothing of an earlier life, and always open. It replaces one with the same
    /// name under `alive`.
    pub fn register_with<S: System + 'static>(
        &mut self,
        alive: &str,
        down: &str,
        make: impl Fn(&Assigned<'_>) -> S + Send + Sync + 'static,
    ) {
        self.register(Made { alive: alive.to_owned(), down: down.to_owned(), make });
    }

    /// Adds a system whose items are tasks: each is a future that runs on the server where its item
    /// is placed, and is dropped when the item leaves. `name` is the system's name in the config;
    /// `<name>_up` and `<name>_down` are its handlers.
    ///
    /// `down` completes when the future is dropped. A task that ends by itself, or panics, is
    /// started again after a pause ([`tasks::RESTART`](crate::tasks::RESTART)). All run on the
    /// runtime of the node, so they must not block.
    pub fn register_tasks<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        name: &str,
        make: impl Fn(Task) -> F + Send + Sync + 'static,
    ) {
        self.register(Tasks::new(name, make));
    }

    /// Uses the scripts of this engine for names that no handler has.
    pub fn scripts(&mut self, engine: Arc<Engine>) {
        self.lua = Some(engine);
    }

    /// Returns the implementation of a name under `post`.
    fn post(&self, name: &str) -> Option<Arc<dyn Post>> {
        let script = || Some(Arc::new(LuaPost::new(self.lua.as_ref()?, name)?) as Arc<dyn Post>);
        self.posts.get(name).cloned().or_else(script)
    }

    /// Returns the scripts of a system, if its handler is a script.
    fn lua(
        &self,
        config: &Config,
        system: &flip_core::config::System,
    ) -> Option<Result<LuaSystem, OpenError>> {
        let engine = self.lua.as_ref()?;
        // A script may have the name of the handler for commands.
        let is_other = system.alive == RUN_HANDLERS.0 && !system.is_run();
        let is_native = !is_other && self.handlers.iter().any(|h| h.alive() == system.alive);
        if is_native || engine.script(&system.alive).is_none() {
            return None;
        }
        let made = LuaSystem::new(
            Arc::clone(engine),
            system,
            system.hooks.timeout.unwrap_or(config.timing.hook_timeout),
        );
        Some(made.map_err(|name| OpenError::UnknownHandler {
            system: system.name.clone(),
            key: "down",
            name,
            known: vec!["the scripts of the directory".to_owned()],
        }))
    }

    /// Returns the system whose hooks are scripts or programs; none if a registered handler has it.
    fn external(
        &self,
        config: &Config,
        system: &flip_core::config::System,
    ) -> Option<Result<Arc<dyn System>, OpenError>> {
        if let Some(programs) = &system.hooks.programs {
            return Some(Ok(Arc::new(ProgramSystem::new(programs.clone(), &config.my().id, system))));
        }
        Some(self.lua(config, system)?.map(|made| Arc::new(made) as Arc<dyn System>))
    }

    /// Returns the `post` hook of a system, if it has one.
    fn post_of(&self, system: &flip_core::config::System) -> Result<Option<PostOf>, OpenError> {
        let Some(name) = system.hooks.post.as_ref().filter(|_| !system.trial) else { return Ok(None) };
        let post = self.post(name).ok_or_else(|| OpenError::UnknownHandler {
            system: system.name.clone(),
            key: "post",
            name: name.clone(),
            known: self.posts.keys().cloned().collect(),
        })?;
        Ok(Some(PostOf { system: system.clone(), post }))
    }

    /// Adds the implementation of a name under `post`.
    pub fn register_post(&mut self, name: &str, post: impl Post + 'static) {
        self.posts.insert(name.to_owned(), Arc::new(post));
    }

    /// Returns the names that may stand under `alive` and `down`, in pairs.
    pub fn names(&self) -> impl Iterator<Item = (&str, &str)> {
        self.handlers.iter().map(|h| (h.alive(), h.down()))
    }

    /// Returns all names that a config may use because this program registered them. It excludes
    /// scripts, and flip's own handlers, which the validation of a config already knows.
    pub fn known(&self) -> impl Iterator<Item = &str> {
        let own = self.names().filter(|pair| !HANDLERS.contains(pair));
        own.flat_map(|(alive, down)| [alive, down]).chain(self.posts.keys().map(String::as_str))
    }

    /// Returns the position of a system's handler.
    fn find(&self, system: &flip_core::config::System) -> Result<usize, OpenError> {
        let unknown = |key, name: &str| {
            let known = self.names().map(|(a, d)| if key == "alive" { a } else { d });
            OpenError::UnknownHandler {
                system: system.name.clone(),
                key,
                name: name.to_owned(),
                known: known.map(str::to_owned).collect(),
            }
        };
        let position = self
            .handlers
            .iter()
            .position(|h| h.alive() == system.alive)
            .ok_or_else(|| unknown("alive", &system.alive))?;
        if self.handlers[position].down() == system.down {
            return Ok(position);
        }
        if self.handlers.iter().all(|h| h.down() != system.down) {
            return Err(unknown("down", &system.down));
        }
        Err(OpenError::Mismatch {
            system: system.name.clone(),
            alive: system.alive.clone(),
            down: system.down.clone(),
            expected: self.handlers[position].down().to_owned(),
        })
    }
}

/// The handler that [`Registry::register_with`] adds.
struct Made<F> {
    alive: String,
    down: String,
    make: F,
}

impl<S: System + 'static, F: Fn(&Assigned<'_>) -> S + Send + Sync> Handler for Made<F> {
    fn alive(&self) -> &str {
        &self.alive
    }

    fn down(&self) -> &str {
        &self.down
    }

    fn open(&self, systems: &[Assigned<'_>], _: &Arc<Drift>, _: &Arc<Bus>) -> Result<Opened, OpenError> {
        let made = systems.iter().map(|assigned| Arc::new((self.make)(assigned)) as Arc<dyn System>);
        Ok(Opened { systems: made.collect(), leftovers: Vec::new() })
    }
}

/// All systems in which this server takes part.
///
/// Dropping it leaves everything in place, as a crash would, but ends the announcements.
pub struct Systems {
    served: Served,
    pub(crate) posts: BTreeMap<usize, PostOf>,
    drift: Arc<Drift>,
    bus: Arc<Bus>,
    leftovers: Vec<Leftover>,
    siblings: usize,
    /// The position of this server in the config.
    me: usize,
}

impl Systems {
    /// Returns, for the operator, the mechanism that removes leased addresses if this process does
    /// not run: `nftables`, or why it is their lifetime alone. `None` if no lease is needed.
    #[must_use]
    pub fn fence(&self) -> Option<String> {
        #[cfg(feature = "ip")]
        return self.bus.world.lock().unwrap_or_else(PoisonError::into_inner).upgrade()?.fence();
        #[cfg(not(feature = "ip"))]
        None
    }

    /// Returns the connections that stayed with former holders, for `Node::set_older`, if they have
    /// changed since the last call.
    pub(crate) fn older_connections(&self) -> Option<Vec<OlderConnections>> {
        #[cfg(feature = "ip")]
        if self.bus.older_changed.swap(false, Ordering::Relaxed) {
            let world = self.bus.world.lock().unwrap_or_else(PoisonError::into_inner).upgrade()?;
            let all = world.older_connections().into_iter();
            let located = all.filter_map(|(item, server, connections, until)| {
                let server = server.map_or(Some(self.me), |number| self.position_of(number))?;
                Some(OlderConnections { item: self.locate(item)?, server, connections, until })
            });
            return Some(located.collect());
        }
        None
    }

    /// Tells the other servers that this one is about to stop, and that its older connections go
    /// on.
    pub(crate) fn will_stop(&self) {
        #[cfg(feature = "ip")]
        if let Some(world) = self.bus.world.lock().unwrap_or_else(PoisonError::into_inner).upgrade() {
            world.will_stop();
        }
    }

    /// Ends the older connections that the server at this position serves.
    pub(crate) fn end_older(&self, server: usize) {
        #[cfg(feature = "ip")]
        if let Some(world) = self.bus.world.lock().unwrap_or_else(PoisonError::into_inner).upgrade() {
            world.end_older((server != self.me).then(|| self.bus.number(server)));
        }
        #[cfg(not(feature = "ip"))]
        let _ = server;
    }

    /// Returns whether something ends the addresses that are here exactly when their lease ends,
    /// for `Node::set_fenced`.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.bus.fenced.load(Ordering::Relaxed)
    }

    /// Creates the systems that `config` assigns to this server, and looks for items of an earlier
    /// life: it keeps those that are still configured and removes the others. Must be called within
    /// a tokio runtime with its clock and its reactor enabled.
    ///
    /// A missing interface is no error here, because it may appear later. The hook reports it.
    ///
    /// # Errors
    /// When a handler is unknown, an item or a setting is invalid, or a capability is missing. In
    /// this case nothing was changed, except that leftovers may have been removed.
    pub fn open(config: &Config) -> Result<Self, OpenError> {
        Self::open_with(&Registry::default(), config)
    }

    /// Like [`Systems::open`], with other handlers.
    ///
    /// # Errors
    /// As [`Systems::open`].
    pub fn open_with(registry: &Registry, config: &Config) -> Result<Self, OpenError> {
        let (drift, bus) = (Arc::new(Drift::default()), Arc::new(Bus::default()));
        let mut systems = Self {
            served: Served::new(config),
            posts: BTreeMap::new(),
            drift,
            bus,
            leftovers: Vec::new(),
            siblings: config.siblings(),
            me: config.me,
        };
        let mut jobs = Vec::new();
        for &position in &config.my().systems {
            let system = &config.systems[position];
            // Its items do not come here before `flip reload` has read the script.
            if config.missing_script(position).is_some() {
                continue;
            }
            if let Some(post) = registry.post_of(system)? {
                systems.posts.insert(position, post);
            }
            jobs.push(Job { position, number: position, system: system.clone() });
        }
        systems.leftovers = systems.open_all(registry, config, &jobs)?;
        Ok(systems)
    }

    /// Returns everything that an earlier life of the daemon had left when this was opened.
    #[must_use]
    pub fn leftovers(&self) -> &[Leftover] {
        &self.leftovers
    }

    /// Runs a hook until it ends or `call.timeout` has passed. The future borrows nothing and may
    /// be spawned; dropping it ends the hook.
    ///
    /// # Errors
    /// One line for the operator, for `Input::HookDone`.
    pub fn run(&self, call: HookCall) -> impl Future<Output = Result<(), String>> + Send + use<> {
        let lifetime = std::future::ready(Ok(call.lifetime));
        self.run_after(call, lifetime)
    }

    /// Like [`Systems::run`], when `first` has succeeded. It returns the lifetime of the item.
    pub(crate) fn run_after<F>(
        &self,
        call: HookCall,
        first: F,
    ) -> impl Future<Output = Result<(), String>> + Send + use<F>
    where
        F: Future<Output = Result<Lifetime, String>> + Send,
    {
        let ItemRef { system, item } = call.item;
        let found = self.served.find(call.item);
        async move {
            let context = Context { reason: call.reason, timeout: call.timeout, lifetime: first.await? };
            let Some((found, item)) = found else {
                return Err(format!("this server has no item {item} of system {system}"));
            };
            let (name, hook) = match call.action {
                HookAction::Alive => ("alive", found.alive(item, &context)),
                HookAction::Down => ("down", found.down(item, &context)),
                HookAction::Announce => ("announce", found.announce(item, &context)),
            };
            let late = format!("{name} took longer than {:?} and was ended", call.timeout);
            external::within(call.timeout, &late, hook).await?
        }
    }

    /// Carries out `Output::Refresh` within this call. Returns the items to pass on as
    /// `Input::Refreshed::gone`. Items that this server does not have count as gone.
    #[must_use]
    pub fn refresh(&self, call: &RefreshCall) -> Vec<usize> {
        self.served.refresh(call)
    }

    /// Carries out `Output::Hush`.
    pub fn hush(&self, item: ItemRef) {
        if let Some((found, item)) = self.served.find(item) {
            found.hush(item);
        }
    }

    /// Carries out `Output::Look`; the answer comes through [`Systems::word`].
    pub fn look(&self, item: ItemRef) {
        if let Some((found, item)) = self.served.find(item) {
            found.look(item);
        }
    }

    /// Returns all items of this server's systems, and whether they are really here, no matter who
    /// brought them up.
    ///
    /// # Errors
    /// One line for the operator when the kernel does not answer.
    pub async fn observe(&self) -> Result<Vec<(ItemRef, bool)>, String> {
        self.served.observe().await
    }

    /// Waits for the next report of a system about an item, other than the end of a hook or a
    /// change of what is here. Cancel safe.
    pub async fn word(&self) -> (ItemRef, Word) {
        loop {
            let (item, word) = self.drift.next_word().await;
            if let Some(at) = self.locate(item) {
                return (at, word);
            }
        }
    }

    /// Returns the next report of [`Systems::word`] without waiting.
    #[must_use]
    pub fn word_now(&self) -> Option<(ItemRef, Word)> {
        loop {
            let (item, word) = self.drift.take_word()?;
            if let Some(at) = self.locate(item) {
                return Some((at, word));
            }
        }
    }

    /// Waits for the next change that no hook made: an item that was added or removed outside of
    /// flip. Cancel safe.
    pub async fn drift(&self) -> (ItemRef, bool) {
        loop {
            let (item, present) = self.drift.next().await;
            if let Some(at) = self.locate(item) {
                return (at, present);
            }
        }
    }

    /// Returns the source of [`Systems::word`] and [`Systems::drift`], to wait for either. Its
    /// items still have to be located, because the config may change before they are handed in.
    pub(crate) fn reports(&self) -> &Drift {
        &self.drift
    }

    /// Returns the place in the current config of an item that a system reports; `None` if it is no
    /// longer served.
    pub(crate) fn locate(&self, item: ItemRef) -> Option<ItemRef> {
        self.served.locate(item)
    }

    /// Returns the position of the server with this number ([`Bus::number`]).
    pub(crate) fn position_of(&self, number: usize) -> Option<usize> {
        self.bus.position(number)
    }

    /// Waits for the next message of a system to its counterparts, for `Input::Say`. Cancel safe.
    pub async fn said(&self) -> Said {
        self.bus.next().await
    }

    /// Waits for the next result of another server's look at an item that is here, for
    /// `Input::Confirmed`. Cancel safe.
    pub async fn confirmed(&self) -> Confirmed {
        self.bus.next_confirmed().await
    }

    /// Returns the next results of [`Systems::said`] and [`Systems::confirmed`] without waiting.
    #[must_use]
    pub fn waiting(&self) -> (Option<Said>, Option<Confirmed>) {
        (self.bus.take(), self.bus.take_confirmed())
    }

    /// Tells the systems which other servers are up ([`Bus::members`]).
    pub fn set_members(&self, members: Vec<usize>) {
        let numbers = members.into_iter().map(|position| self.bus.number(position));
        self.bus.set_members(numbers.collect());
    }

    /// Carries out `Output::Heard`.
    pub fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        let from = self.bus.number(from);
        for system in self.served.objects() {
            system.heard(from, topic, data);
        }
    }
}

/// An unsolicited report of a system about an item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Word {
    /// Whether the links and other resources that the item needs here are available. If not, one
    /// line for the operator gives the reason.
    Usable(Option<String>),
    /// The interface of the item, if no neighbour hears announcements there.
    Quiet(Option<String>),
    /// Another host that has the hardware address of the item, in one line for the operator; `None`
    /// if it does not answer any more.
    SameMac(Option<String>),
    /// Whether the item is on the host without flip, because it was configured by other means. One
    /// line for the operator describes it.
    HostHas(Option<String>),
    /// A host outside the cluster uses the item, which is here.
    Conflict {
        /// Its hardware address.
        with: String,
        /// True if the item must leave this server.
        give_up: bool,
    },
    /// The result of [`System::look`]: the holder of the item; `None` if nobody answered.
    Looked(Option<Found>),
}

/// A member that answers for an item on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Found {
    /// Its number ([`Bus::number`]); `None` for an unknown host, which may be a member that has not
    /// sent its hardware addresses yet.
    pub server: Option<usize>,
    /// Its hardware address.
    pub mac: [u8; 6],
}

/// The unsolicited reports of systems: changes that no hook made, and [`Word`]s. Only the last of
/// each kind is kept for each item.
#[derive(Debug, Default)]
pub struct Drift {
    // There is at most one entry of a kind for each item, so no map needs a limit.
    changes: Mutex<BTreeMap<ItemRef, bool>>,
    notify: Notify,
    words: Mutex<BTreeMap<(ItemRef, Kind), Word>>,
    spoken: Notify,
}

/// The kind of a report. A later one replaces an earlier one of the same kind that was not taken
/// yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Usable,
    Quiet,
    SameMac,
    HostHas,
    Conflict,
    Looked,
}

impl Drift {
    /// Reports whether `item` is here. This replaces an earlier report about the same item that was
    /// not taken yet.
    pub fn put(&self, item: ItemRef, present: bool) {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner).insert(item, present);
        self.notify.notify_one();
    }

    /// Discards a pending report about `item`, which is out of date because its system has changed
    /// the item.
    pub fn forget(&self, item: ItemRef) {
        self.changes.lock().unwrap_or_else(PoisonError::into_inner).remove(&item);
    }

    /// Makes a report about an item. This replaces an earlier one of the same kind that was not
    /// taken yet.
    pub fn say(&self, item: ItemRef, word: Word) {
        let kind = match word {
            Word::Usable(_) => Kind::Usable,
            Word::Quiet(_) => Kind::Quiet,
            Word::SameMac(_) => Kind::SameMac,
            Word::HostHas(_) => Kind::HostHas,
            Word::Conflict { .. } => Kind::Conflict,
            Word::Looked(_) => Kind::Looked,
        };
        self.words.lock().unwrap_or_else(PoisonError::into_inner).insert((item, kind), word);
        self.spoken.notify_one();
    }

    pub(crate) fn take_word(&self) -> Option<(ItemRef, Word)> {
        let first = self.words.lock().unwrap_or_else(PoisonError::into_inner).pop_first();
        first.map(|((item, _), word)| (item, word))
    }

    pub(crate) async fn next_word(&self) -> (ItemRef, Word) {
        loop {
            if let Some(word) = self.take_word() {
                return word;
            }
            self.spoken.notified().await;
        }
    }

    pub(crate) async fn next(&self) -> (ItemRef, bool) {
        loop {
            let change = self.changes.lock().unwrap_or_else(PoisonError::into_inner).pop_first();
            if let Some(change) = change {
                return change;
            }
            self.notify.notified().await;
        }
    }
}

/// The reason why the systems could not be opened.
#[derive(Debug)]
pub enum OpenError {
    /// The config names a handler that does not exist. Nothing was changed.
    UnknownHandler {
        /// Name of the system.
        system: String,
        /// `alive`, `down` or `post`.
        key: &'static str,
        /// The handler.
        name: String,
        /// The existing handlers.
        known: Vec<String>,
    },
    /// `alive` and `down` of a system do not match. Nothing was changed.
    Mismatch {
        /// Name of the system.
        system: String,
        /// The name under `alive`.
        alive: String,
        /// The name under `down`.
        down: String,
        /// The name that `down` should have.
        expected: String,
    },
    /// The system cannot handle an item. Nothing was changed.
    Item {
        /// Name of the system.
        system: String,
        /// The item.
        item: String,
        /// The expected kind of item.
        what: &'static str,
    },
    /// A setting of a system is wrong. Nothing was changed.
    Setting {
        /// Name of the system.
        system: String,
        /// The key within its `config`.
        key: &'static str,
        /// The expected and the actual value.
        what: String,
    },
    /// This process lacks a capability that the system needs. Nothing was changed.
    Capability {
        /// The missing capability.
        missing: &'static str,
    },
    /// The kernel refused something else.
    Kernel {
        /// The attempted action, to be read after "cannot".
        doing: &'static str,
        /// The kernel's error.
        source: io::Error,
    },
}

impl fmt::Display for OpenError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownHandler { system, key, name, known } => {
                write!(
                    f,
                    "system {system}: unknown handler {name:?} under {key:?}; there are: {}",
                    known.join(", ")
                )
            }
            Self::Mismatch { system, alive, down, expected } => write!(
                f,
                "system {system}: {down:?} under \"down\" does not belong to {alive:?} under \"alive\"; \
                 expected {expected:?}"
            ),
            Self::Item { system, item, what } => {
                write!(f, "system {system}: item {item:?}: expected {what}")
            }
            Self::Setting { system, key, what } => write!(f, "system {system}: config.{key}: {what}"),
            Self::Capability { missing } => write!(f, "{}", capability_missing(missing)),
            Self::Kernel { doing, source: _ } => write!(f, "cannot {doing}"),
        }
    }
}

impl std::error::Error for OpenError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match self {
            Self::Kernel { source, .. } => Some(source),
            Self::UnknownHandler { .. }
            | Self::Mismatch { .. }
            | Self::Item { .. }
            | Self::Setting { .. }
            | Self::Capability { .. } => None,
        }
    }
}

/// Returns the message for a missing capability, with the remedy.
pub(crate) fn capability_missing(missing: &str) -> String {
    format!(
        "{missing} is missing: restart flip as root, or give it the capabilities (systemd: \
         AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW; else: setcap cap_net_admin,cap_net_raw+ep)"
    )
}

#[cfg(test)]
mod tests;

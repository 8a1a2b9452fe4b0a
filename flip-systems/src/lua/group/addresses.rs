//! Gives the items of `services` real addresses: those of flip's system of addresses, with its
//! fence, link watch and routes.
//!
//! The script runs each hook, and calls `ItemAddresses` when it reaches the addresses in its list.
//! All that needs no hook goes to the system of addresses directly.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip_core::config::Item;
use flip_core::event::Reason;
use flip_core::{Lifetime, Time};
use flip_runtime::os::lock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::linux::clock;
use crate::lua::{Engine, LuaSystem};
use crate::system::via::ViaSystem;
use crate::system::{
    AnswerFuture, Context, Drift, HookFuture, ObserveFuture, PresenceFuture, System, SystemAssignment,
};

/// A lifetime that is no older than this is as good as that of a new hook.
const LIFETIME_TTL: Duration = Duration::from_millis(20);

/// A system of services of which some have addresses.
pub(crate) struct ServiceSystem {
    script: LuaSystem,
    /// It serves only the items that have addresses, and calls the script under `via`.
    addresses: Arc<dyn System>,
    /// By the position of the item.
    items: Vec<Option<Arc<ItemAddresses>>>,
}

/// The addresses of one service.
pub(in crate::lua) struct ItemAddresses {
    system: Arc<dyn System>,
    /// The position of the item in `system`.
    index: usize,
    /// The runtime of the node. Scripts run on another one.
    runtime: Handle,
    /// The context of the item's last `alive` or `down` hook.
    context: Mutex<Context>,
    /// The newest lifetime that the node has given, and when it did.
    lifetime: watch::Sender<(Lifetime, Time)>,
    /// True from before the addresses are added until after they are removed.
    may_be_up: AtomicBool,
}

impl ServiceSystem {
    /// Combines the script of a system with the object that serves its addresses.
    ///
    /// # Errors
    /// The name for which the engine has no script.
    pub(crate) fn open(
        engine: &Arc<Engine>,
        mut addresses: Arc<dyn System>,
        assigned: &SystemAssignment<'_>,
        drift: &Arc<Drift>,
    ) -> Result<Arc<dyn System>, String> {
        let timeout = assigned.system.hook_timeout(&assigned.config.timing);
        let script =
            LuaSystem::new(Arc::clone(engine), assigned.system, timeout)?.reporting_to(drift, assigned);

        let addressed: Vec<_> =
            assigned.system.items.iter().filter(|item| item.ip.is_some()).cloned().collect();
        if assigned.system.hooks.via.is_some() {
            let via = LuaSystem::for_via(
                Arc::clone(engine),
                &assigned.system.with_items(addressed.into_iter().collect()),
                timeout,
            )?;
            addresses = Arc::new(ViaSystem { addresses, script: Arc::new(via), leftover_reporter: None });
        }

        let mut indexes = 0..;
        let mut items = Vec::new();
        for item in &assigned.system.items {
            let index = item.ip.as_ref().and_then(|_| indexes.next());
            let of_item =
                index.map(|index| Arc::new(ItemAddresses::new(Arc::clone(&addresses), index, timeout)));
            engine.groups().with(item.id, |group| group.addresses.clone_from(&of_item));
            items.push(of_item);
        }
        Ok(Arc::new(Self { script, addresses, items }))
    }

    fn addresses_of(&self, item: usize) -> Option<&ItemAddresses> {
        self.items.get(item)?.as_deref()
    }

    fn begin_hook(&self, item: usize, context: &Context) {
        if let Some(addresses) = self.addresses_of(item) {
            *lock(&addresses.context) = *context;
            addresses.lifetime.send_replace((context.lifetime, clock::now()));
        }
    }
}

impl System for ServiceSystem {
    fn alive(&self, item: usize, context: &Context) -> HookFuture {
        self.begin_hook(item, context);
        self.script.alive(item, context)
    }

    fn down(&self, item: usize, context: &Context) -> HookFuture {
        self.begin_hook(item, context);
        self.script.down(item, context)
    }

    fn announce(&self, item: usize, context: &Context) -> HookFuture {
        match self.addresses_of(item) {
            Some(addresses) => self.addresses.announce(addresses.index, context),
            None => Box::pin(std::future::ready(Ok(()))),
        }
    }

    fn refresh(&self, items: &[usize], lifetime: Lifetime) -> Vec<usize> {
        let mut gone = Vec::new();
        for (item, addresses) in items.iter().filter_map(|item| Some((*item, self.addresses_of(*item)?))) {
            addresses.lifetime.send_replace((lifetime, clock::now()));
            if addresses.may_be_up.load(Ordering::Relaxed)
                && !self.addresses.refresh(&[addresses.index], lifetime).is_empty()
            {
                gone.push(item);
            }
        }
        gone
    }

    fn hush(&self, item: usize) {
        if let Some(addresses) = self.addresses_of(item) {
            self.addresses.hush(addresses.index);
        }
    }

    fn look(&self, item: usize) {
        if let Some(addresses) = self.addresses_of(item) {
            self.addresses.look(addresses.index);
        }
    }

    fn observe(&self) -> ObserveFuture {
        self.script.observe()
    }

    fn observe_item(&self, item: usize) -> PresenceFuture {
        let resources = self.script.observe_item(item);
        let provider = self.addresses_of(item).map(|it| self.addresses.observe_item(it.index));
        Box::pin(async move {
            match (resources.await?, provider) {
                (true, Some(provider)) => provider.await,
                (is_running, _) => Some(is_running),
            }
        })
    }

    fn ask_service(&self, item: usize, question: &'static str) -> AnswerFuture {
        self.script.ask_service(item, question)
    }

    fn forget(&self, item: usize) {
        if let Some(addresses) = self.addresses_of(item) {
            // A running service may get other addresses. A lifetime that is over removes the old
            // ones at once, before another object serves the new ones.
            if addresses.may_be_up.swap(false, Ordering::Relaxed) {
                self.addresses.refresh(&[addresses.index], Lifetime { seconds: 1, latest: Some(Time::ZERO) });
            }
            self.addresses.forget(addresses.index);
        }
        self.script.forget(item);
    }

    fn configure(&self, assigned: &SystemAssignment<'_>, items: &[(usize, &Item)]) {
        self.script.configure(assigned, items);

        let addressed = items.iter().filter_map(|(at, item)| Some((self.addresses_of(*at)?.index, *item)));
        self.addresses.configure(assigned, &Vec::from_iter(addressed));
    }

    fn heard(&self, from: usize, topic: u8, data: &[u8]) {
        self.addresses.heard(from, topic, data);
    }
}

impl ItemAddresses {
    fn new(system: Arc<dyn System>, index: usize, timeout: Duration) -> Self {
        let context = Context { reason: Reason::Adopted, timeout, lifetime: Lifetime::ENDLESS };
        Self {
            system,
            index,
            runtime: Handle::current(),
            context: Mutex::new(context),
            lifetime: watch::Sender::new((context.lifetime, Time::ZERO)),
            may_be_up: AtomicBool::new(false),
        }
    }

    /// Adds and announces the addresses.
    pub(in crate::lua) async fn add(&self) -> Result<(), String> {
        // The resources before the addresses may have taken longer than the hook's lifetime. The
        // node gives a new one several times in each lease.
        let is_usable = |(lifetime, given_at): &(Lifetime, Time)| {
            lifetime.latest.is_none() || clock::now().since(*given_at) <= LIFETIME_TTL
        };
        let mut lifetimes = self.lifetime.subscribe();
        if !is_usable(&lifetimes.borrow_and_update()) {
            // The sender is alive, so this does not fail.
            let _ = lifetimes.changed().await;
        }

        let context = Context { lifetime: lifetimes.borrow().0, ..*lock(&self.context) };
        self.may_be_up.store(true, Ordering::Relaxed);
        self.run(self.system.alive(self.index, &context)).await
    }

    pub(in crate::lua) async fn remove(&self) -> Result<(), String> {
        let context = *lock(&self.context);
        self.run(self.system.down(self.index, &context)).await?;
        self.may_be_up.store(false, Ordering::Relaxed);
        Ok(())
    }

    pub(in crate::lua) async fn are_present(&self) -> Result<bool, String> {
        Ok(self.run(self.system.observe()).await?.contains(&self.index))
    }

    /// Runs work on the node's runtime. Dropping the future cancels it.
    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, String>> + Send + 'static,
    ) -> Result<T, String> {
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.runtime);
        task.join_next().await.and_then(Result::ok).unwrap_or_else(|| Err("flip is shutting down".to_owned()))
    }
}

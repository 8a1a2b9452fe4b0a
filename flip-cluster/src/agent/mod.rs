//! The agent connects a program to its node.
//!
//! The agent runs on flip's own thread, where the event loop of flip-runtime calls it as its
//! `EffectHandler`. The agent has three jobs:
//!
//! - It carries out the program's requests, which come from an `AgentHandle`.
//! - It runs the program's *handler* for each item that the node acquires, as a task on the
//!   program's runtime, and revokes the handler's lease when the item has to go (`hooks.rs`).
//! - It publishes *snapshots* of the members and the owners of items, which the program reads
//!   without waiting (`snapshot.rs`).
//!
//! A member with a config file also has a *host*: the `EventLoop` of flip-systems, which gets the
//! hooks and effects of all other systems (`file.rs`).
//!
//! The program *declares* a system with a handler, or only observes it. In the cluster's config,
//! the system looks like a system of `flip run`: its items need a lease, and have no hooks of their
//! own.

mod declarations;
mod failures;
#[cfg_attr(not(feature = "file"), path = "without_file.rs")]
mod file;
mod handle;
mod handlers;
mod health;
mod hooks;
mod identity;
mod lifecycle;
mod loads;
mod log;
mod metrics;
mod owners;
mod ports;
mod settings;
mod snapshot;
mod standalone;
mod systems;
mod task;
mod unserved;
mod warm_ups;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use flip_core::HookCall;
use flip_core::Input;
use flip_core::config::{Config, System};
use flip_core::event::Event;
use flip_core::id::ItemId;
use flip_core::internal::{CommandFailure, Effect, StateWrite};
use flip_core::{Command, Node, Time};
use flip_runtime::driver::{CommandError, CommandReply, Driver};
use flip_runtime::environment::{Environment, Host};
use flip_runtime::internal::EffectHandler;
use flip_runtime::log::EventLogger;
use flip_runtime::state::StoreCallback;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use self::failures::RecentFailures;
use self::file::EventLoop;
pub(crate) use self::handle::{AgentHandle, AgentRef};
use self::handlers::RunningHandlers;
use self::hooks::{HookProgress, Release, UnfinishedHandlers, hook_done, item_id};
use self::loads::LoadQueue;
use self::metrics::Metrics;
pub(crate) use self::owners::OwnerSnapshot;
pub(crate) use self::settings::Settings;
use self::snapshot::SnapshotState;
pub(crate) use self::systems::{DeclaredSystem, HandlerLimits, SystemView};
pub(crate) use self::task::Handler;
use self::warm_ups::WarmUps;
use self::watchdog::Watchdog;
use crate::error::Error;
use crate::health::Health;
use crate::lease::HandlerReport;
use crate::member::Membership;
use crate::message::{BROADCAST_TOPIC, Message};
use crate::test::{Instrumentation, PauseSwitch};

/// An event that ends the wait of the event loop.
enum Wakeup {
    Agent(Request),
    Host(file::Wakeup),
}

/// An event for the agent. Most are requests of the program, and the last four come from
/// `Agent::wait` itself.
pub(crate) enum Request {
    /// Asks for the config. The answer comes at the end of the turn, after the snapshots.
    Config(oneshot::Sender<Arc<Config>>),
    Command(Command, CommandReply),
    ForceQuorum {
        vouches_for_seeds: bool,
        reply: oneshot::Sender<Result<String, CommandFailure>>,
    },
    /// Adds a system, unless this process has it already.
    Declare {
        name: String,
        system: Box<DeclaredSystem>,
        other_versions: Vec<String>,
        reply: Reply,
    },
    /// Withdraws the handler of the declaration with this view. The answer comes when no handler
    /// runs.
    Stop {
        system: String,
        view: Arc<SystemView>,
        reply: Reply,
    },
    Broadcast(Vec<u8>),
    WatchMembers(mpsc::Sender<()>),
    WatchMessages(mpsc::Sender<Message>),
    WatchOwners(Arc<str>, mpsc::Sender<()>),
    Metrics(oneshot::Sender<String>),
    /// A revoked handler has ended.
    Released(Release),
    /// A handler is ready, has failed or has resigned.
    Reported(HandlerReport),
    Leave,
    /// The program has dropped its last handle.
    Abort,
}

pub(crate) type Reply = oneshot::Sender<Result<(), Error>>;

/// Tells streams that there is a new snapshot, and forgets those that were dropped.
fn wake_streams(watchers: &mut Vec<mpsc::Sender<()>>) {
    // A full channel has a wakeup already.
    watchers.retain(|watcher| watcher.try_send(()).is_ok() || !watcher.is_closed());
}

/// The state of a member on flip's thread. It outlives a node: a member that the cluster has
/// forgotten joins again with a new node and the same agent.
struct Agent {
    requests: mpsc::UnboundedReceiver<Request>,
    /// Changes when the program leaves, and closes when it has dropped its handle.
    leave: watch::Receiver<()>,
    /// The program's runtime, for the handlers.
    runtime: tokio::runtime::Handle,
    env: Arc<dyn Environment>,
    /// None without a config file, and on a virtual network.
    host: Option<Box<EventLoop>>,
    /// The config of the member's file alone, once that is read.
    file_config: Arc<OnceLock<Config>>,
    log: EventLogger,
    /// The config to which the node's next output refers. Outputs name servers and items by their
    /// positions in it, and the node itself may have a newer config by then.
    config: Option<Arc<Config>>,
    tags: BTreeMap<String, String>,
    systems: BTreeMap<String, DeclaredSystem>,
    /// The systems that this process cannot serve, as it has told the node.
    unserved: BTreeSet<String>,
    handlers: RunningHandlers,
    /// The handlers that have started, and have not reported yet that they are ready.
    warm_ups: WarmUps,
    loads: LoadQueue,
    /// One task for each revoked handler, which waits until that handler has ended.
    releases: JoinSet<Release>,
    /// The items whose handlers have resigned, until they are released.
    resigned: BTreeSet<ItemId>,
    /// The items that were given up here because their handlers kept failing.
    failing: BTreeSet<ItemId>,
    failures: RecentFailures,
    /// The handlers that have not finished since this member began to leave.
    unfinished: UnfinishedHandlers,
    /// Detects that the program's runtime is blocked, so that its handlers cannot run.
    watchdog: Option<Watchdog>,
    membership: Arc<ArcSwap<Membership>>,
    snapshot: SnapshotState,
    member_watchers: Vec<mpsc::Sender<()>>,
    message_watchers: Vec<mpsc::Sender<Message>>,
    /// The senders of `Request::Config`, which wait for the end of this turn.
    config_readers: Vec<oneshot::Sender<Arc<Config>>>,
    /// True if the config or the declared systems have changed in this turn.
    systems_changed: bool,
    /// True if this member has no quorum, and is not just starting.
    is_isolated: bool,
    health: Arc<ArcSwap<Health>>,
    metrics: Metrics,
    instrumentation: Option<Arc<dyn Instrumentation>>,
    /// Lets a test pause this member and its handlers.
    pause: PauseSwitch,
}

impl Agent {
    fn new(
        requests: mpsc::UnboundedReceiver<Request>,
        leave: watch::Receiver<()>,
        settings: &Settings,
    ) -> Self {
        Self {
            requests,
            leave,
            runtime: tokio::runtime::Handle::current(),
            env: Arc::new(Host::default()),
            host: None,
            file_config: Arc::default(),
            log: EventLogger::for_library(),
            config: None,
            tags: settings.tags.clone(),
            systems: BTreeMap::new(),
            unserved: BTreeSet::new(),
            handlers: RunningHandlers::default(),
            warm_ups: WarmUps::default(),
            loads: LoadQueue::default(),
            releases: JoinSet::new(),
            resigned: BTreeSet::new(),
            failing: BTreeSet::new(),
            failures: RecentFailures::default(),
            unfinished: UnfinishedHandlers::default(),
            watchdog: settings.deadlock_timeout.map(Watchdog::new),
            membership: Arc::default(),
            snapshot: SnapshotState::default(),
            member_watchers: Vec::new(),
            message_watchers: Vec::new(),
            config_readers: Vec::new(),
            systems_changed: false,
            is_isolated: false,
            health: Arc::new(ArcSwap::from_pointee(Health::OUTSIDE)),
            metrics: Metrics::default(),
            instrumentation: settings.network.as_ref().and_then(|network| network.instrumentation.clone()),
            pause: PauseSwitch::default(),
        }
    }

    /// Prepares the node for its first turn.
    fn attach(&mut self, driver: &mut Driver) {
        self.env = Arc::clone(&driver.env);
        self.config = Some(Arc::clone(driver.node.config()));
        self.report_systems(driver);
        self.report_unserved_systems(driver);

        for (key, value) in std::mem::take(&mut self.tags) {
            // The tags were checked before, so nobody waits for the result.
            let (reply, _) = oneshot::channel::<Result<String, CommandError>>();
            driver.submit(Command::SetFact { key, value: Some(value) }, reply);
        }
    }

    /// Ends everything that belongs to the node, which has stopped.
    fn detach(&mut self, node: &Node) {
        self.publish(node);

        self.handlers = RunningHandlers::default();
        self.snapshot = SnapshotState::default();
        self.warm_ups = WarmUps::default();
        self.loads = LoadQueue::default();
        self.releases = JoinSet::new();
        self.resigned.clear();
        self.failing.clear();
        self.failures = RecentFailures::default();

        self.health.store(Arc::new(Health::OUTSIDE));
        for system in self.systems.values_mut() {
            system.publish(OwnerSnapshot::default());
        }
    }

    fn is_runtime_blocked(&self) -> bool {
        self.watchdog.as_ref().is_some_and(Watchdog::is_blocked)
    }

    /// Checks whether the program's runtime is blocked. Returns when to call it again.
    fn poll_watchdog(&mut self, now: Time) -> Option<Time> {
        let was_blocked = self.is_runtime_blocked();
        let next = self.watchdog.as_mut()?.poll(&self.runtime, now);
        // This makes the end of the turn report all systems as unserved, or as served again.
        if self.is_runtime_blocked() != was_blocked {
            self.systems_changed = true;
        }
        Some(next)
    }

    /// Returns the host if a system is one of those that it serves.
    fn host_of(&mut self, system: &System) -> Option<&mut EventLoop> {
        self.host.as_deref_mut().filter(|_| !system.is_embedded())
    }

    fn handle_request(&mut self, driver: &mut Driver, request: Request) {
        match request {
            Request::Config(reply) => self.config_readers.push(reply),
            Request::Command(command, reply) => driver.submit(command, reply),
            Request::ForceQuorum { vouches_for_seeds, reply } => {
                if vouches_for_seeds {
                    driver.deliver(self, Input::VouchForSeeds);
                }
                driver.force_quorum(reply);
            }
            Request::Declare { name, system, other_versions, reply } => {
                // The caller may be gone, and has then asked to stop the system.
                let _ = reply.send(self.declare(driver, name, *system, &other_versions));
            }
            Request::Stop { system, view, reply } => self.stop(driver, &system, &view, reply),
            Request::Broadcast(data) => {
                driver.deliver(self, Input::SendMessage { to: None, topic: BROADCAST_TOPIC, data })
            }
            Request::WatchMembers(watcher) => {
                // The members may have changed since the reader has looked.
                let _ = watcher.try_send(());
                self.member_watchers.push(watcher);
            }
            Request::WatchMessages(watcher) => self.message_watchers.push(watcher),
            Request::WatchOwners(system, watcher) => {
                // The owners may have changed since the reader has looked.
                let _ = watcher.try_send(());
                if let Some(declared) = self.systems.get_mut(&*system) {
                    declared.watchers.push(watcher);
                }
            }
            Request::Metrics(reply) => {
                // The caller may be gone.
                let _ = reply.send(self.metrics.encode(&driver.node, self.env.now()));
            }
            Request::Released(release) => self.finish_releases(driver, release),
            Request::Reported(report) => self.handle_reports(driver, report),
            Request::Leave => {
                match &mut self.host {
                    Some(host) => host.begin_leave(driver),
                    None => driver.begin_leave(),
                }
                driver.deliver_queued(self);
                self.end_warm_ups(driver, None);
            }
            Request::Abort => driver.abort(),
        }
    }

    fn handle_event(&mut self, node: &Node, config: &Config, event: &Event) {
        match event {
            // Events about this node's items need no new snapshot. The owners come from the facts,
            // also for this member, and a change of those is noticed by its revision.
            Event::Item { .. } | Event::Lease { held: true, .. } => {}
            Event::Lease { item, held: false } => self.handlers.unshare(item_id(config, *item)),
            Event::MemberUp { .. } | Event::MemberDown { .. } | Event::MemberLeft { .. } => {
                self.snapshot.invalidate();
            }
            _ => self.snapshot.note_event(),
        }

        self.metrics.count_event(event);
        self.log_event(node, config, event);
        self.note_failing(config, event);
    }

    fn pass_on_broadcast(&mut self, sender_id: &str, data: &[u8]) {
        let membership = self.membership.load();
        let Some(sender) = membership.members.get(sender_id) else { return };
        let Some(message) = Message::decode(sender, data) else { return };

        // A stream that is full misses the message, and one that was dropped is forgotten.
        self.message_watchers
            .retain(|watcher| watcher.try_send(message.clone()).is_ok() || !watcher.is_closed());
    }
}

impl EffectHandler for Agent {
    type Wakeup = Wakeup;

    async fn wait(&mut self) -> Wakeup {
        let host = async { Some(self.host.as_mut()?.wait().await) };
        let request = tokio::select! {
            biased;
            changed = self.leave.changed() => match changed {
                Ok(()) => Request::Leave,
                Err(_) => Request::Abort,
            },
            Some(Ok(release)) = self.releases.join_next() => Request::Released(release),
            Some(wakeup) = host => return Wakeup::Host(wakeup),
            Some(report) = self.handlers.next_report() => Request::Reported(report),
            request = self.requests.recv() => request.unwrap_or(Request::Abort),
        };
        Wakeup::Agent(request)
    }

    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Wakeup) {
        match (wakeup, &mut self.host) {
            (Wakeup::Agent(request), _) => self.handle_request(driver, request),
            (Wakeup::Host(wakeup), Some(host)) => host.handle_wakeup(driver, wakeup),
            (Wakeup::Host(_), None) => {}
        }
    }

    fn start_hook(&mut self, node: &Node, call: HookCall) -> Option<Input<'static>> {
        let config = self.config.clone()?;
        if let Some(host) = self.host_of(&config.systems[call.item.system]) {
            return host.start_hook(node, call);
        }

        let HookProgress::Done(result) = self.run_hook(node, &config, &call) else { return None };
        Some(hook_done(call.id, result))
    }

    fn handle_effect(&mut self, node: &Node, effect: Effect) -> Option<Input<'static>> {
        let config = self.config.clone()?;

        match &effect {
            Effect::Config(new_config) => {
                self.config = Some(Arc::clone(new_config));
                self.systems_changed = true;
                self.snapshot.invalidate();
            }
            Effect::Event(event) => self.handle_event(node, &config, event),
            Effect::Message { from, topic: BROADCAST_TOPIC, data } => {
                self.pass_on_broadcast(&config.servers[*from].id, data);
                return None;
            }
            // The node cancels a hook when the lease runs out. An `alive` hook that waits for a
            // warm-up is ended here, so that the `down` hook can follow.
            Effect::Cancel { hook } if self.warm_ups.cancel(*hook) => return Some(hook_done(*hook, Ok(()))),
            // A handler has no lifetime in the kernel, and only a host runs `post` hooks.
            Effect::Refresh(call) if self.host_of(&config.systems[call.system]).is_none() => {
                return Some(Input::Refreshed { id: call.id, gone: Vec::new() });
            }
            Effect::Post(call) if self.host.is_none() => return Some(hook_done(call.id, Ok(()))),
            _ => {}
        }
        self.host.as_mut()?.handle_effect(node, effect)
    }

    /// Without a state dir, the state lasts as long as the process.
    fn store(&mut self, _: &Node, _: StateWrite, done: StoreCallback) {
        done(Ok(()));
    }

    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time> {
        let next_of_host = self.host.as_mut().and_then(|host| host.end_turn(driver));
        let now = self.env.now();
        let next_probe = self.poll_watchdog(now);
        let next_loads = self.start_loads(now);
        let next_expiry = self.expire_warm_ups(driver, now);
        if std::mem::take(&mut self.systems_changed) {
            self.report_unserved_systems(driver);
        }

        let node = &driver.node;
        let now = self.env.now();
        let next_renewal = self.handlers.renew(node, now);
        let next_failure = self.failures.expire(node, &self.failing, now);

        let voters = node.voter_count(now);
        self.note_isolation(node, voters);
        let next_snapshot = self.publish_changes(node, now);
        self.publish_health(node, voters);
        self.answer_stops();

        for reply in self.config_readers.drain(..) {
            // The caller may be gone.
            let _ = reply.send(self.config.clone()?);
        }
        if let Some(instrumentation) = &self.instrumentation {
            instrumentation.on_turn_end(node);
        }

        [next_of_host, next_probe, next_loads, next_expiry, next_renewal, next_failure, next_snapshot]
            .into_iter()
            .flatten()
            .min()
    }

    fn grace_period(&self) -> Duration {
        let of_handlers = self.systems.values().filter_map(|declared| declared.limits.grace);
        of_handlers.chain(self.host.as_deref().map(EventLoop::grace_period)).max().unwrap_or_default()
    }
}

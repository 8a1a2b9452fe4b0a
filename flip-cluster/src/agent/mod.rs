//! The agent: what the event loop serves in a program. It runs a handler for each item that the node
//! acquires, and publishes snapshots of what the node knows.
//!
//! Its systems are those of `flip run` in the config: items that need a lease, and have no hooks.

mod handle;
mod lifecycle;
mod settings;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use flip_core::config::Config;
use flip_core::event::Reason;
use flip_core::id::{ItemId, ItemRef};
use flip_core::lease::LeaseStatus;
use flip_core::record::Record;
use flip_core::view::Liveness;
use flip_core::{Command, HookAction, HookCall, Input, Node, Output, Time};
use flip_runtime::driver::{Application, CommandReply, Driver};
use flip_runtime::environment::{Environment, Host};
use flip_runtime::log::EventLogger;
use flip_runtime::state::{PendingStateWrites, StateDir, StateWriter, StoreCallback};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

pub(crate) use self::handle::AgentHandle;
pub(crate) use self::settings::Settings;
pub(crate) use self::snapshot::Owners;
use crate::lease::{Grant, Handler, HandlerTask};
use crate::member::Membership;
use crate::message::{BROADCAST_TOPIC, Message};

/// How often a voter tells a sole seed that is not up where the cluster is, by an empty datagram.
const SEED_BEACON_INTERVAL: Duration = Duration::from_millis(250);

/// The time between two snapshots, for each member, because a snapshot goes through all of them.
const PER_MEMBER_SNAPSHOT_DELAY: Duration = Duration::from_micros(100);

/// Handlers learn of renewals this much later for each batch of leases. An older expiry is always safe.
const RENEWAL_BATCH_DELAY: Duration = Duration::from_millis(1);
const RENEWAL_BATCH_SIZE: usize = 100;

/// An event that ends the agent's wait.
pub(crate) enum Request {
    Config(oneshot::Sender<Arc<Config>>),
    Command(Command, CommandReply),
    Declare(String, DeclaredSystem),
    Broadcast(Vec<u8>),
    WatchMembers(mpsc::Sender<()>),
    WatchMessages(mpsc::Sender<Message>),
    /// The handler of an item has ended, and with it this `down` hook.
    Released(ItemId, u64),
    Leave,
    Abort,
}

pub(crate) struct DeclaredSystem {
    pub(crate) handler: Handler,
    pub(crate) owners: Arc<ArcSwap<Owners>>,
}

struct Storage {
    state: StateDir,
    writer: StateWriter,
    pending: PendingStateWrites,
}

struct Agent {
    requests: mpsc::UnboundedReceiver<Request>,
    /// Changes when the program leaves, and closes when it has dropped its handle.
    leave: watch::Receiver<()>,
    /// The program's runtime, for the handlers.
    runtime: tokio::runtime::Handle,
    env: Arc<dyn Environment>,
    storage: Option<Storage>,
    log: EventLogger,
    /// The config to which the positions of the next output refer.
    config: Option<Arc<Config>>,
    tags: BTreeMap<String, String>,
    systems: BTreeMap<String, DeclaredSystem>,
    /// The systems whose items were reported as unusable.
    undeclared: BTreeSet<String>,
    tasks: BTreeMap<ItemId, HandlerTask>,
    releases: JoinSet<Request>,
    membership: Arc<ArcSwap<Membership>>,
    member_watchers: Vec<mpsc::Sender<()>>,
    message_watchers: Vec<mpsc::Sender<Message>>,
    /// The callers that wait for the end of this turn.
    config_readers: Vec<oneshot::Sender<Arc<Config>>>,
    /// The node's revision of facts at the last snapshot; none if an event has happened since.
    published_revision: Option<u64>,
    next_snapshot: Time,
    next_renewal: Time,
    /// True if the config or the declared systems have changed in this turn.
    systems_changed: bool,
    has_seen_quorum: bool,
    sole_seed: Option<SocketAddr>,
    next_beacon: Time,
}

impl Agent {
    fn new(
        requests: mpsc::UnboundedReceiver<Request>,
        leave: watch::Receiver<()>,
        tags: BTreeMap<String, String>,
    ) -> Self {
        Self {
            requests,
            leave,
            runtime: tokio::runtime::Handle::current(),
            env: Arc::new(Host::default()),
            storage: None,
            log: EventLogger::default(),
            config: None,
            tags,
            systems: BTreeMap::new(),
            undeclared: BTreeSet::new(),
            tasks: BTreeMap::new(),
            releases: JoinSet::new(),
            membership: Arc::default(),
            member_watchers: Vec::new(),
            message_watchers: Vec::new(),
            config_readers: Vec::new(),
            published_revision: None,
            next_snapshot: Time::ZERO,
            next_renewal: Time::ZERO,
            systems_changed: false,
            has_seen_quorum: false,
            sole_seed: None,
            next_beacon: Time::ZERO,
        }
    }

    /// Prepares a new node for its first turn.
    fn attach(&mut self, driver: &mut Driver, storage: Option<Storage>) {
        (self.env, self.storage) = (Arc::clone(&driver.env), storage);
        self.config = Some(Arc::new(driver.node.config().clone()));
        self.report_missing_handlers(driver);
        for (key, value) in self.tags.clone() {
            driver.command(self, Command::SetFact { key, value: Some(value) }, oneshot::channel().0);
        }
    }

    /// Ends all that belongs to a node that has stopped, but keeps its tags for the next one.
    fn detach(&mut self, node: &Node) {
        self.publish(node);
        self.tasks.clear();
        (self.releases, self.storage) = (JoinSet::new(), None);
        self.systems.values().for_each(|system| system.owners.store(Arc::default()));
        if let Some(me) = &self.membership.load().me {
            self.tags.clone_from(&me.0.facts);
        }
    }

    /// Keeps items away whose system this member served in an earlier run, and has not declared yet.
    fn report_missing_handlers(&mut self, driver: &mut Driver) {
        let Some(config) = self.config.clone() else { return };
        for &system in &config.my().systems {
            let name = &config.systems[system].name;
            let is_declared = self.systems.contains_key(name);
            if !is_declared {
                self.undeclared.insert(name.clone());
            } else if !self.undeclared.remove(name) {
                continue;
            }
            for item in 0..config.systems[system].items.len() {
                let trouble = (!is_declared).then(|| "this process has not declared the system".to_owned());
                driver.feed(self, Input::Usable { item: ItemRef { system, item }, trouble });
            }
        }
    }

    /// Starts or revokes a handler. Returns the result of the hook, unless that comes later.
    fn run_hook(&mut self, node: &Node, config: &Config, call: &HookCall) -> Option<Result<(), String>> {
        let system = &config.systems[call.item.system];
        let (item, hook) = (system.items[call.item.item].id, call.id);
        match (call.action, self.tasks.get_mut(&item)) {
            (HookAction::Alive, None) => {
                let Some((declared, token)) = self.systems.get(&system.name).zip(node.fencing_token(item))
                else {
                    return Some(Err("this process has no handler or no fencing token for it".into()));
                };
                let grant = Grant::new(token, lease_expiry(node, item), Arc::clone(&self.env));
                let name = system.items[call.item.item].name.clone();
                self.tasks
                    .insert(item, HandlerTask::spawn(&self.runtime, declared.handler.clone(), name, grant));
            }
            (HookAction::Down, Some(task)) => {
                let is_planned = call.reason != Reason::LeaseLost;
                let ended = task.revoke(if is_planned { call.timeout } else { Duration::ZERO });
                self.releases.spawn(async move {
                    ended.await;
                    Request::Released(item, hook)
                });
                return None;
            }
            _ => {}
        }
        Some(Ok(()))
    }

    /// Sends a beacon if one is due. Returns the time of the next.
    fn send_seed_beacon(&mut self, driver: &Driver) -> Option<Time> {
        let (node, config, now) = (&driver.node, driver.node.config(), self.env.now());
        let seed = self.sole_seed.filter(|_| config.voters.contains(&config.me))?;
        let mut servers = config.servers.iter().zip(node.view().iter());
        if servers.any(|(server, record)| server.addr == seed && record.life == Liveness::Up) {
            return None;
        }
        if self.next_beacon <= now {
            self.next_beacon = now + SEED_BEACON_INTERVAL;
            driver.sockets.send_to(&[], seed);
        }
        Some(self.next_beacon)
    }
}

impl Application for Agent {
    type Wakeup = Request;

    async fn wait(&mut self) -> Request {
        tokio::select! {
            biased;
            changed = self.leave.changed() => changed.map_or(Request::Abort, |()| Request::Leave),
            Some(Ok(released)) = self.releases.join_next() => released,
            request = self.requests.recv() => request.unwrap_or(Request::Abort),
        }
    }

    fn handle_wakeup(&mut self, driver: &mut Driver, request: Request) {
        match request {
            Request::Config(reply) => self.config_readers.push(reply),
            Request::Command(command, reply) => driver.command(self, command, reply),
            Request::Declare(name, system) => {
                self.systems.insert(name, system);
                (self.systems_changed, self.published_revision) = (true, None);
            }
            Request::Broadcast(data) => {
                driver.feed(self, Input::Say { to: None, topic: BROADCAST_TOPIC, data })
            }
            Request::WatchMembers(watcher) => {
                // The members may have changed since the reader has looked.
                let _ = watcher.try_send(());
                self.member_watchers.push(watcher);
            }
            Request::WatchMessages(watcher) => self.message_watchers.push(watcher),
            Request::Released(item, hook) => {
                self.tasks.remove(&item);
                driver.feed(self, Input::HookDone { hook, result: Ok(()) });
            }
            Request::Leave => driver.leave(self),
            Request::Abort => driver.abort(),
        }
    }

    fn handle_output(&mut self, node: &Node, output: Output) -> Option<Input<'static>> {
        let config = self.config.clone()?;
        match (output, &mut self.storage) {
            (Output::Hook(call), _) => {
                return Some(Input::HookDone { hook: call.id, result: self.run_hook(node, &config, &call)? });
            }
            (Output::Post(call), _) => return Some(Input::HookDone { hook: call.id, result: Ok(()) }),
            (Output::Refresh(call), _) => return Some(Input::Refreshed { id: call.id, gone: Vec::new() }),
            (Output::Config(config), _) => {
                (self.config, self.systems_changed, self.published_revision) = (Some(config), true, None);
            }
            (Output::Event(event), _) => {
                self.published_revision = None;
                self.log.record(&Record::new(&event, &config, 0, 0), self.env.now());
            }
            (Output::Heard { from, topic: BROADCAST_TOPIC, data }, _) => {
                let message =
                    Message::decode(self.membership.load().members.get(&*config.servers[from].id)?, &data)?;
                self.message_watchers.retain(|to| to.try_send(message.clone()).is_ok() || !to.is_closed());
            }
            (Output::StoreGeneration(generation), Some(it)) => {
                it.pending.store_generation(&it.state, generation)
            }
            (Output::StoreLease(lease), Some(it)) => it.pending.store_lease(&it.state, lease),
            (Output::StoreKeys(keys), Some(it)) => it.pending.store_keys(&it.state, &keys),
            (Output::StoreMarks(flags), Some(it)) => it.writer.store_flags(&flags),
            // The rest is for addresses and health checks, or for a disk.
            _ => {}
        }
        None
    }

    fn store_catalog(&mut self, bytes: Vec<u8>, whole: bool, done: StoreCallback) {
        let Some(storage) = &self.storage else { return done(Ok(())) };
        storage.writer.store_catalog(bytes, whole, done);
    }

    fn store_voter_state(&mut self, bytes: Vec<u8>, done: StoreCallback) {
        let Some(storage) = &self.storage else { return done(Ok(())) };
        storage.writer.store_voter_state(bytes, done);
    }

    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time> {
        if std::mem::take(&mut self.systems_changed) {
            self.report_missing_handlers(driver);
        }
        let (node, now) = (&mut driver.node, self.env.now());
        let defers_renewal = now < self.next_renewal;
        if !defers_renewal {
            self.tasks.iter().for_each(|(item, task)| task.renew(lease_expiry(node, *item)));
            self.next_renewal = now + RENEWAL_BATCH_DELAY * (self.tasks.len() / RENEWAL_BATCH_SIZE) as u32;
        }
        let is_stale = self.published_revision != Some(node.facts_revision());
        if is_stale && (self.next_snapshot <= now || !self.config_readers.is_empty()) {
            self.published_revision = Some(node.facts_revision());
            self.next_snapshot = now + PER_MEMBER_SNAPSHOT_DELAY * node.config().servers.len() as u32;
            self.publish(node);
        }
        for reply in self.config_readers.drain(..) {
            // The caller may be gone.
            let _ = reply.send(self.config.clone()?);
        }
        let retry_at = self.storage.as_mut().and_then(|storage| {
            storage.pending.retry_if_due(&storage.state, now);
            node.set_remembered(storage.pending.remembers_leases());
            storage.pending.next_deadline()
        });
        let deferred = [is_stale.then_some(self.next_snapshot), defers_renewal.then_some(self.next_renewal)];
        deferred.into_iter().chain([self.send_seed_beacon(driver), retry_at]).flatten().min()
    }
}

/// Returns when this node's lease on an item ends; a time in the past if it has none.
fn lease_expiry(node: &Node, item: ItemId) -> Time {
    match node.lease_status(item) {
        LeaseStatus::Coming(lease) | LeaseStatus::Here(lease) | LeaseStatus::Leaving(lease) => lease.until,
        LeaseStatus::Away | LeaseStatus::Unknown => None,
    }
    .unwrap_or(Time::ZERO)
}

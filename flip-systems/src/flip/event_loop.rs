//! Connects a node to its systems, checks and commands, and to the embedding program.
//!
//! The loop itself is the [`Driver`] of flip-runtime, which serves the sockets and timers. It calls
//! the `EventLoop` of this file for everything else:
//!
//! - `wait` and `handle_wakeup` turn the results of tasks, the reports of systems and the requests
//!   of handles into inputs of the node.
//! - `handle_effect` and `store` carry out what the node asks for.
//! - `end_turn` runs after each turn, before the loop waits again.
//!
//! It only queues inputs, and never takes the node's outputs by itself. So the agent of
//! flip-cluster can own an `EventLoop`, and pass it the outputs that are not for a handler.
//!
//! The node names items and servers by their *position* in the current config. Systems use numbers
//! that survive a change of the config, which `locate` and `position_of` translate.

mod bus;
mod events;
mod hooks;
mod host_access;
mod requests;
mod services;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::HookCall;
use flip_core::Input;
use flip_core::config::Config;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::{Effect, HostFindings, HostState, ResourceCopy, StateWrite};
use flip_core::record::MoveCauses;
use flip_core::status::Status;
use flip_core::{CheckFault, Neighbour, Node, Time};
use flip_runtime::driver::{Driver, Exit};
use flip_runtime::environment::{Host, HostSockets};
use flip_runtime::internal::{EffectHandler, RestoredNode};
use flip_runtime::state::StoreCallback;
use tokio::sync::mpsc;

use self::bus::BusOutput;
use self::hooks::{HookCompletion, RunningHook};
use self::host_access::HostAccess;
use super::handle::{LifecycleRequest, LoopInbox, LoopRequest};
use super::metrics::Metrics;
use super::{Error, NodeExit, Program, ProgramRequest, inspection};
use crate::check::Checks;
use crate::flip::notify::{Notifier, PreparationUpdate};
use crate::flip::registry::Registry;
use crate::flip::systems::Systems;
use crate::linux::clock;
#[cfg(feature = "ip")]
use crate::linux::own_address;
use crate::net::witness::Witness;
use crate::run::commands::CommandRegistry;
use crate::system::SystemReport;

/// With more items than this, a status is built on another thread, and copies of the config are
/// reused. With fewer, the detour would cost more than the work.
pub(super) const MAX_ITEMS_ON_LOOP: usize = 1024;

/// The event that ended a wait.
///
/// An `item: ItemRef` here has the system's own numbers. It is translated to a position only when
/// it is handled, because the config may change in between.
#[doc(hidden)]
pub enum Wakeup {
    /// A handle has asked the node to leave or to abort.
    Lifecycle(LifecycleRequest),
    HookDone(HookCompletion),
    CheckDone {
        id: u64,
        result: Result<(), CheckFault>,
    },
    /// A script's `observe` has looked for an item. `present` is `None` if it could not tell.
    Observed {
        id: ItemId,
        present: Option<bool>,
    },
    ResourcesProbed {
        id: ItemId,
        copies: Vec<ResourceCopy>,
    },
    /// The main process of a unit of this service has exited.
    UnitExited(ItemRef),
    ServiceSeen(services::ServiceLook),
    HostInspected {
        id: u64,
        findings: HostFindings,
    },
    /// An item has appeared or vanished without a hook.
    Drift {
        item: ItemRef,
        present: bool,
    },
    Report {
        item: ItemRef,
        report: SystemReport,
    },
    /// A script has tested whether this server could take over an item.
    Preflight {
        item: ItemRef,
        result: Result<(), String>,
    },
    /// An item's `notify` program has begun or finished preparing this server for the item.
    Preparing(PreparationUpdate),
    /// The `alive` hook of an address waits for answers to its probes.
    Probing(ItemRef),
    Request(LoopRequest),
    /// The witness has answered the ping with this nonce.
    WitnessReply(std::io::Result<u16>),
    /// The address from which the node sends has appeared on the host, or has vanished.
    OwnAddress {
        present: bool,
    },
    /// A system has output on the bus.
    Bus(BusOutput),
}

/// Everything around a node.
pub(super) struct EventLoopSetup {
    pub(super) config: Arc<Config>,
    pub(super) registry: Registry,
    pub(super) systems: Systems,
    pub(super) witness: Option<Witness>,
    pub(super) checks: Checks,
    pub(super) program: Box<dyn Program>,
    pub(super) inbox: LoopInbox,
}

/// Everything that serves a running node. The node itself belongs to the `Driver`.
pub struct EventLoop {
    config: Arc<Config>,
    /// The handlers for systems that are opened later.
    registry: Registry,
    systems: Systems,
    witness: Option<Witness>,
    checks: Checks,
    program: Box<dyn Program>,
    inbox: LoopInbox,
    /// The root cause of each item's move, for event records and `notify` programs.
    causes: MoveCauses,
    metrics: Metrics,
    notifier: Notifier,
    query_sender: mpsc::UnboundedSender<Wakeup>,
    /// The results of health checks and of `observe`. The core limits how many run at a time.
    query_results: mpsc::UnboundedReceiver<Wakeup>,
    hook_sender: mpsc::UnboundedSender<HookCompletion>,
    hook_results: mpsc::UnboundedReceiver<HookCompletion>,
    /// By their ids.
    running_hooks: HashMap<u64, RunningHook>,
    host_access: HostAccess,
    own_address_sender: mpsc::UnboundedSender<bool>,
    /// Reports whether the host has the address from which the node sends.
    own_address: mpsc::UnboundedReceiver<bool>,
    /// The last status that was made for a script.
    cached_status: Option<(Time, Arc<Status>)>,
    /// The processes of `flip run`, whose commands run only while their item is on this server.
    commands: CommandRegistry,
    /// True once the state dir knows that commands run under a lease.
    leased_commands_reported: bool,
    /// The error of the witness's socket, if that has ended the loop.
    witness_error: Option<std::io::Error>,
}

impl EventLoop {
    pub(super) fn new(setup: EventLoopSetup) -> Self {
        let EventLoopSetup { config, registry, systems, witness, checks, program, inbox } = setup;
        let commands = CommandRegistry::default();

        let (query_sender, query_results) = mpsc::unbounded_channel();
        let (hook_sender, hook_results) = mpsc::unbounded_channel();
        let (own_address_sender, own_address) = mpsc::unbounded_channel();

        Self {
            metrics: Metrics::new(&config, clock::now()),
            config,
            registry,
            systems,
            witness,
            checks,
            program,
            inbox,
            causes: MoveCauses::default(),
            notifier: Notifier::default(),
            query_sender,
            query_results,
            hook_sender,
            hook_results,
            running_hooks: HashMap::new(),
            host_access: HostAccess::default(),
            own_address_sender,
            own_address,
            cached_status: None,
            commands,
            leased_commands_reported: false,
            witness_error: None,
        }
    }

    /// Looks for the items that an earlier run has left, and creates the node with its driver.
    pub(super) async fn restore(
        &mut self,
        restored: RestoredNode,
        sockets: HostSockets,
    ) -> Result<Driver, Error> {
        let RestoredNode { mut setup, store } = restored;
        let observed = self.systems.observe().await.map_err(Error::Observe)?;
        // Items that are here before any hook has run were left by an earlier run.
        setup
            .host
            .leftovers
            .extend(observed.into_iter().filter(|(_, is_here)| *is_here).map(|(item, _)| item));
        setup.host.is_fenced = self.systems.is_fenced();

        let node = Node::restore(setup, clock::now());
        let mut driver = Driver::with_store(node, store, Arc::new(Host::default()), Box::new(sockets));

        // The node must know what the systems have found before it places any item.
        while let Some((item, report)) = self.systems.try_next_report() {
            self.handle_report(&mut driver, item, report);
        }
        self.check_host_access(&mut driver);
        #[cfg(feature = "ip")]
        tokio::spawn(own_address::watch(self.config.my().addr.ip(), self.own_address_sender.clone()));

        self.inbox.set_running();
        Ok(driver)
    }

    /// Ends the work of a node whose driver has stopped, and returns how it has ended.
    ///
    /// # Errors
    /// If the node has neither left in time, nor was aborted by request.
    pub async fn finish(self, exit: Exit) -> Result<NodeExit, Error> {
        match exit {
            Exit::Aborted => self.witness_error.map_or(Ok(NodeExit::Aborted), |error| Err(wait_error(error))),
            Exit::Late => Err(Error::Late),
            Exit::Duplicate(other) => Err(Error::Refused { id: self.config.my().id.clone(), other }),
            Exit::Left => {
                self.finish_leaving().await;
                Ok(NodeExit::Left)
            }
        }
    }

    /// Makes the node hand over its items and leave.
    pub fn begin_leave(&mut self, driver: &mut Driver) {
        self.systems.announce_shutdown();
        // The other servers must receive the announcement of the shutdown before they take over any
        // item.
        self.flush_bus(driver);
        driver.begin_leave();
    }

    /// Waits for the `notify` programs and for the embedding program, after the node has left.
    async fn finish_leaving(mut self) {
        self.notifier.finish().await;

        // Plugins may still send requests while they stop. Dropping the requests makes them fail
        // instead of hang.
        let requests = &mut self.inbox.requests;
        let drop_requests = async {
            while requests.recv().await.is_some() {}
            std::future::pending::<()>().await;
        };
        tokio::select! {
            () = self.program.left() => {}
            () = drop_requests => {}
        }
    }
}

impl EffectHandler for EventLoop {
    type Wakeup = Wakeup;

    async fn wait(&mut self) -> Wakeup {
        tokio::select! {
            biased;
            // This fails once all handles are gone, so no further request can come.
            Ok(()) = self.inbox.lifecycle.changed() => {
                Wakeup::Lifecycle(*self.inbox.lifecycle.borrow_and_update())
            }
            Some(completion) = self.hook_results.recv() => Wakeup::HookDone(completion),
            // Reports come before drift. A link that vanishes takes its addresses with it, and the
            // node must know of the dead link first, or it would try to restore them.
            (item, report) = self.systems.reports().next_report() => Wakeup::Report { item, report },
            (item, present) = self.systems.reports().next_change() => Wakeup::Drift { item, present },
            item = self.systems.reports().next_exit() => Wakeup::UnitExited(item),
            Some(update) = self.notifier.next_preparation() => Wakeup::Preparing(update),
            Some(present) = self.own_address.recv() => Wakeup::OwnAddress { present },
            nonce = next_witness_reply(self.witness.as_ref()) => Wakeup::WitnessReply(nonce),
            Some(done) = self.query_results.recv() => done,
            Some(request) = self.inbox.requests.recv() => Wakeup::Request(request),
            message = self.systems.next_message() => Wakeup::Bus(BusOutput::of_message(message)),
            check = self.systems.confirmed() => Wakeup::Bus(BusOutput::of_takeover_check(check)),
            item = self.systems.reports().next_probe() => Wakeup::Probing(item),
            (item, result) = self.systems.reports().next_preflight() => Wakeup::Preflight { item, result },
        }
    }

    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Wakeup) {
        match wakeup {
            // This is the initial value of the channel, which no handle requests.
            Wakeup::Lifecycle(LifecycleRequest::Run) => {}
            Wakeup::Lifecycle(LifecycleRequest::Abort) => driver.abort(),
            Wakeup::Lifecycle(LifecycleRequest::Leave) => self.begin_leave(driver),
            Wakeup::HookDone(completion) => self.handle_hook_results(driver, completion),
            Wakeup::CheckDone { id, result } => driver.enqueue([Input::Checked { id, result }]),
            Wakeup::Observed { id, present } => driver.enqueue([Input::Monitored { item: id, present }]),
            Wakeup::ResourcesProbed { id, copies } => {
                driver.enqueue([Input::ResourcesProbed { item: id, copies }])
            }
            Wakeup::UnitExited(item) => {
                if let Some(item) = self.systems.locate(item) {
                    self.on_unit_exit(&driver.node, item);
                }
            }
            Wakeup::ServiceSeen(look) => self.on_service_seen(driver, look),
            Wakeup::HostInspected { id, findings } => driver.enqueue([Input::HostInspected { id, findings }]),
            Wakeup::Drift { item, present } => {
                if let Some(item) = self.systems.locate(item) {
                    driver.enqueue([Input::Observed { item, present }]);
                }
            }
            Wakeup::Report { item, report } => {
                if let Some(item) = self.systems.locate(item) {
                    self.handle_report(driver, item, report);
                }
            }
            Wakeup::Preflight { item, result } => {
                if let Some(item) = self.systems.locate(item) {
                    driver.enqueue([Input::Preflight { item, result }]);
                }
            }
            Wakeup::Preparing(PreparationUpdate { item, is_preparing }) => {
                driver.enqueue([Input::Preparing { item, runs: is_preparing }]);
            }
            Wakeup::Probing(item) => {
                if let Some(item) = self.systems.locate(item) {
                    driver.enqueue([Input::Probing { item }]);
                }
            }
            Wakeup::Bus(output) => self.forward_bus_output(driver, output),
            Wakeup::WitnessReply(Ok(nonce)) => driver.enqueue([Input::WitnessAnswered { nonce }]),
            Wakeup::WitnessReply(Err(error)) => {
                self.witness_error = Some(error);
                driver.abort();
            }
            Wakeup::OwnAddress { present } => driver.enqueue([Input::OwnAddress { present }]),
            Wakeup::Request(request) => request(self, driver),
        }
    }

    fn start_hook(&mut self, node: &Node, call: HookCall) -> Option<Input<'static>> {
        self.run_hook(node, call);
        None
    }

    fn handle_effect(&mut self, node: &Node, effect: Effect) -> Option<Input<'static>> {
        match effect {
            Effect::StopAnnouncing { item } => self.systems.stop_announcing(item),
            Effect::Probe { item } => self.systems.probe(item),
            Effect::Post(call) => self.start_post_hook(call),
            Effect::Cancel { hook } => self.cancel_hook(hook),
            Effect::Event(event) => self.emit_event(node, event),
            Effect::Config(config) => self.apply_config(node, config),
            Effect::Check(call) => self.run_check(call),
            Effect::ProbeResources { id, item } => self.probe_resources(id, item),
            Effect::Refresh(call) => {
                return Some(Input::Refreshed { id: call.id, gone: self.systems.refresh(&call) });
            }
            Effect::PingWitness { nonce } => {
                if let Some(witness) = &self.witness {
                    witness.ping(nonce);
                }
            }
            Effect::Message { from, topic, data } => self.systems.heard(from, topic, &data),
            Effect::Monitor { id, item } => {
                let query = self.systems.observe_item(item);
                self.spawn_query(async move { Wakeup::Observed { id, present: query.await } });
            }
            Effect::InspectHost { id, inspection } => {
                let findings = inspection::carry_out(inspection, self.checks.clone(), self.registry.engine());
                self.spawn_query(async move { Wakeup::HostInspected { id, findings: findings.await } });
            }
            // A holder of the cluster key has a request for the embedding program.
            Effect::Query { id, text } => self.program.asked(ProgramRequest { id, text }),
        }
        None
    }

    /// Passes a write to the embedding program. The driver calls this only without a state dir.
    fn store(&mut self, _: &Node, write: StateWrite, done: StoreCallback) {
        self.program.store(write, done);
    }

    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time> {
        if self.notifier.needs_catch_up() && driver.node.summary(clock::now()).ready {
            self.notifier.catch_up(&self.config, |item| driver.node.item_state(item));
        }
        self.update_commands(driver);
        self.check_host_access(driver);

        driver.report(HostState::RunningCommands(self.commands.running_counts()));
        if let Some(connections) = self.systems.draining_connections() {
            driver.report(HostState::DrainingConnections(&connections));
        }
        self.program.turn(&driver.node, clock::now());

        driver.report(HostState::Fenced(self.systems.is_fenced()));

        // The loop wakes at this time for the embedding program, even if the node is idle.
        self.program.due()
    }

    fn grace_period(&self) -> Duration {
        // A hook that began before the shutdown, such as the `down` of a drain, gets its time too.
        let hook_timeout = self.running_hooks.values().map(|hook| hook.timeout).max().unwrap_or_default();
        self.commands.max_grace_period() + hook_timeout.saturating_sub(self.config.timing.hook_timeout)
    }

    fn record_lag(&mut self, lag: Duration) {
        self.metrics.record_loop_lag(lag);
    }
}

impl EventLoop {
    /// Passes the leases to the commands of `flip run`, and their problems to the node.
    fn update_commands(&mut self, driver: &mut Driver) {
        let has_leased_commands =
            self.commands.update(|item| (driver.node.lease_status(item), driver.node.fencing_token(item)));
        // Such commands may outlive a crash of this process, so the next run has to know of them.
        if has_leased_commands && !self.leased_commands_reported {
            self.leased_commands_reported = true;
            if let Some(store) = driver.store() {
                store.record_commands_running();
            }
        }

        for (item, why) in self.commands.take_failures() {
            driver.enqueue([Input::CommandFailed { item, why }]);
        }
    }

    /// Passes a system's report about an item to the node. `SystemReport` describes the cases.
    fn handle_report(&mut self, driver: &mut Driver, item: ItemRef, report: SystemReport) {
        let input = match report {
            SystemReport::Usable(problem) => Input::Usable {
                item,
                trouble: self.host_access.merge_link_problem(&self.config, item, problem),
            },
            SystemReport::Quiet(on) => Input::Quiet { item, on },
            SystemReport::SameMac(with) => Input::SameMac { item, with },
            SystemReport::HostHas(found) => Input::HostHas { item, found },
            SystemReport::Conflict { with, give_up } => Input::Conflict { item, with, give_up },
            SystemReport::TaskFailed(why) => {
                Input::TaskFailed { item: self.config.systems[item.system].items[item.item].id, why }
            }
            SystemReport::Looked(responder) => {
                let answered = responder.map(|host| Neighbour {
                    server: host.server.and_then(|number| self.systems.position_of(number)),
                    mac: host.mac,
                });
                Input::Probed { item, answered }
            }
        };
        driver.enqueue([input]);
    }

    /// Switches everything that uses positions to another config, before the next output.
    fn apply_config(&mut self, node: &Node, config: Arc<Config>) {
        for (system, error) in self.systems.adopt(&self.registry, &config) {
            tracing::error!(system, %error, "cannot initialize the newly added items of this system");
        }
        self.checks.adopt(&config);

        if config.witness != self.config.witness {
            self.witness = config.witness.and_then(open_new_witness);
        }

        let old = self.config.my().addr;
        let new = config.my().addr;
        if new != old {
            tracing::warn!(%old, %new, "this server's address has changed: restart the daemon to use the \
                 new address");
        }

        self.inbox.set_config(&config);
        self.notifier.config_changed();
        self.host_access.config_changed();
        self.program.config_applied();
        self.cached_status = None;
        self.config = config;
        self.sync_members(node);
    }

    /// Runs a query, such as a health check, in its own task, for at most as long as the loop runs.
    fn spawn_query(&self, query: impl Future<Output = Wakeup> + Send + 'static) {
        let results = self.query_sender.clone();
        tokio::spawn(async move {
            tokio::select! {
                result = query => {
                    // The loop may have ended just now.
                    let _ = results.send(result);
                }
                () = results.closed() => {}
            }
        });
    }
}

/// Opens the witness of a new config. A failure is logged, because the node goes on without one.
fn open_new_witness(addr: std::net::IpAddr) -> Option<Witness> {
    match Witness::open(addr) {
        Ok(witness) => Some(witness),
        Err(error) => {
            tracing::error!(%error, "cannot ping the newly configured witness: this server's votes are \
                ignored until the error is resolved");
            None
        }
    }
}

/// Wraps an error from waiting for events, after which the loop cannot continue.
pub(super) fn wait_error(source: std::io::Error) -> Error {
    Error::Kernel { doing: "wait for events", source }
}

/// Waits for the witness's next answer; forever without a witness.
async fn next_witness_reply(witness: Option<&Witness>) -> std::io::Result<u16> {
    match witness {
        Some(witness) => witness.answered().await,
        None => std::future::pending().await,
    }
}

//! Connects a node to its systems, checks and commands, and to the embedding program. The loop itself is
//! the [`Driver`] of flip-runtime.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flip_core::config::{Config, ReleaseMechanism};
use flip_core::event::{Event, ItemState, Reason};
use flip_core::hint::shell_quote;
use flip_core::id::{ItemId, ItemRef};
use flip_core::internal::view::Liveness;
use flip_core::internal::{CommandFailure, Effect, HostState, NodeInput, StateWrite};
use flip_core::record::{MoveCauses, Record};
use flip_core::status::Status;
use flip_core::{CheckFault, Command, HookAction, HookCall, Neighbour, Node, Time};
use flip_runtime::driver::{Driver, Exit, MAX_DATAGRAMS_PER_TURN};
use flip_runtime::environment::{Host, HostSockets};
use flip_runtime::internal::{EffectHandler, RestoredNode};
use tokio::sync::{mpsc, oneshot};

use super::handle::{LifecycleRequest, LoopInbox, LoopRequest, NodeEvent, RequestOrigin};
use super::metrics::Metrics;
use super::{Error, NodeExit, Program, ProgramRequest, StoreCallback};
use crate::check::Checks;
use crate::flip::notify::Notifier;
use crate::flip::registry::Registry;
use crate::flip::systems::Systems;
use crate::linux::clock;
#[cfg(feature = "ip")]
use crate::linux::own_address;
use crate::net::witness::Witness;
use crate::run::commands::CommandRegistry;
use crate::run::{CommandHandle, CommandRegistration};
use crate::system::bus::{BusMessage, TakeoverCheckResult};
use crate::system::token::with_token;
use crate::system::{RespondingHost, SystemReport, delay};

/// How many hook results are handled in one turn. A turn costs system calls, and hooks often finish
/// together.
const MAX_HOOK_RESULTS_PER_TURN: usize = 64;
/// How old a status for a script may be. Many hooks may ask at once, and each new status costs the
/// loop time.
const STATUS_CACHE_TTL: Duration = Duration::from_millis(50);

/// The result of a hook, sent from its task to the loop.
pub(super) struct HookCompletion {
    hook: u64,
    result: Result<(), String>,
    /// The time after which the hook wants its next call.
    delay: Option<Duration>,
}

/// The event that ended a wait.
pub(super) enum Wakeup {
    Lifecycle(LifecycleRequest),
    HookDone(HookCompletion),
    CheckDone(u64, Result<(), CheckFault>),
    /// The result of a script's `observe`.
    Observed(ItemId, Option<bool>),
    /// An item appeared or vanished without a hook. The reference is the system's own; it is mapped
    /// to the config when it is handled, because the config may change in between.
    Drift(ItemRef, bool),
    /// The item is referenced as in `Drift`.
    Report(ItemRef, SystemReport),
    Preflight(ItemRef, Result<(), String>),
    /// A `notify` program has started (true) or finished preparing this server for the item.
    Preparing(ItemId, bool),
    Request(LoopRequest),
    Witness(std::io::Result<u16>),
    /// Whether the host has the address from which the node sends.
    OwnAddress(bool),
    BusMessage(BusMessage),
    Confirmation(TakeoverCheckResult),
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

pub(super) struct EventLoop {
    config: Arc<Config>,
    /// The handlers for systems that are opened later.
    registry: Registry,
    systems: Systems,
    witness: Option<Witness>,
    checks: Checks,
    program: Box<dyn Program>,
    inbox: LoopInbox,
    causes: MoveCauses,
    metrics: Metrics,
    notifier: Notifier,
    /// The results of health checks and of `observe`. The core limits how many run at a time.
    check_results: (mpsc::UnboundedSender<Wakeup>, mpsc::UnboundedReceiver<Wakeup>),
    hook_results: (mpsc::UnboundedSender<HookCompletion>, mpsc::UnboundedReceiver<HookCompletion>),
    /// The running hooks, to cancel them.
    running_hooks: HashMap<u64, oneshot::Sender<()>>,
    own_address: (mpsc::UnboundedSender<bool>, mpsc::UnboundedReceiver<bool>),
    /// The last status that was made for a script.
    cached_status: Option<(Time, Arc<Status>)>,
    /// The commands that run only while their item is here.
    commands: CommandRegistry,
    /// True once [`Program::commands_run`] has been called.
    leased_commands_reported: bool,
    /// The error that has ended the loop.
    witness_error: Option<std::io::Error>,
}

impl EventLoop {
    pub(super) fn new(setup: EventLoopSetup) -> Self {
        let EventLoopSetup { config, registry, systems, witness, checks, program, inbox } = setup;
        let commands = CommandRegistry::default();
        commands.configure(&config);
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
            check_results: mpsc::unbounded_channel(),
            hook_results: mpsc::unbounded_channel(),
            running_hooks: HashMap::new(),
            own_address: mpsc::unbounded_channel(),
            cached_status: None,
            commands,
            leased_commands_reported: false,
            witness_error: None,
        }
    }

    /// Runs until the node has left.
    pub(super) async fn run(
        mut self,
        restored: RestoredNode,
        sockets: HostSockets,
    ) -> Result<NodeExit, Error> {
        let RestoredNode { mut setup, store } = restored;
        let present = self.systems.observe().await.map_err(Error::Observe)?;
        setup.host.leftovers =
            present.into_iter().filter(|(_, present)| *present).map(|(item, _)| item).collect();
        setup.host.is_fenced = self.systems.is_fenced();

        let node = Node::restore(setup, clock::now());
        let mut driver = Driver::with_store(node, store, Arc::new(Host::default()), Box::new(sockets));

        // This comes before any item is placed.
        while let Some((item, report)) = self.systems.try_next_report() {
            self.handle_report(&mut driver, item, report);
        }
        #[cfg(feature = "ip")]
        tokio::spawn(own_address::watch(self.config.my().addr.ip(), self.own_address.0.clone()));
        self.inbox.set_running();
        match driver.drive(&mut self).await.map_err(wait_error)? {
            Exit::Aborted => self.witness_error.map_or(Ok(NodeExit::Aborted), |error| Err(wait_error(error))),
            Exit::Late => Err(Error::Late),
            Exit::Duplicate(other) => Err(Error::Refused { id: self.config.my().id.clone(), other }),
            exit @ (Exit::Left | Exit::Forgotten) => {
                self.inbox.set_forgotten(exit == Exit::Forgotten);
                self.finish_leaving().await;
                Ok(NodeExit::Left)
            }
        }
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
            Some(completion) = self.hook_results.1.recv() => Wakeup::HookDone(completion),
            // Handled before drift: a link that vanished took its addresses with it, and they
            // cannot be restored.
            (item, report) = self.systems.reports().next_report() => Wakeup::Report(item, report),
            (item, present) = self.systems.reports().next_change() => Wakeup::Drift(item, present),
            Some((item, runs)) = self.notifier.next_preparation() => Wakeup::Preparing(item, runs),
            Some(present) = self.own_address.1.recv() => Wakeup::OwnAddress(present),
            nonce = next_witness_reply(self.witness.as_ref()) => Wakeup::Witness(nonce),
            Some(done) = self.check_results.1.recv() => done,
            Some(request) = self.inbox.requests.recv() => Wakeup::Request(request),
            message = self.systems.next_message() => Wakeup::BusMessage(message),
            confirmed = self.systems.confirmed() => Wakeup::Confirmation(confirmed),
            (item, result) = self.systems.reports().next_preflight() => Wakeup::Preflight(item, result),
        }
    }

    fn handle_wakeup(&mut self, driver: &mut Driver, wakeup: Wakeup) {
        match wakeup {
            Wakeup::Lifecycle(LifecycleRequest::Run) => {}
            Wakeup::Lifecycle(LifecycleRequest::Abort) => driver.abort(),
            Wakeup::Lifecycle(LifecycleRequest::Leave) => {
                self.systems.announce_shutdown();
                // The other servers must receive this before they take over any item.
                self.flush_bus(driver);
                driver.begin_leave(self);
            }
            Wakeup::HookDone(completion) => {
                self.handle_hook_result(driver, completion);
                for _ in 1..MAX_HOOK_RESULTS_PER_TURN {
                    let Ok(completion) = self.hook_results.1.try_recv() else { break };
                    self.handle_hook_result(driver, completion);
                }
            }
            Wakeup::CheckDone(id, result) => driver.deliver(self, NodeInput::Checked { id, result }),
            Wakeup::Observed(item, present) => driver.deliver(self, NodeInput::Monitored { item, present }),
            Wakeup::Drift(item, present) => {
                if let Some(item) = self.systems.locate(item) {
                    driver.deliver(self, NodeInput::Observed { item, present });
                }
            }
            Wakeup::Report(item, report) => {
                if let Some(item) = self.systems.locate(item) {
                    self.handle_report(driver, item, report);
                }
            }
            Wakeup::Preflight(item, result) => {
                if let Some(item) = self.systems.locate(item) {
                    driver.deliver(self, NodeInput::Preflight { item, result });
                }
            }
            Wakeup::Preparing(item, runs) => driver.deliver(self, NodeInput::Preparing { item, runs }),
            Wakeup::BusMessage(message) => self.forward_bus_messages(driver, Some(message), None),
            Wakeup::Confirmation(confirmed) => self.forward_bus_messages(driver, None, Some(confirmed)),
            Wakeup::Witness(Ok(nonce)) => driver.deliver(self, NodeInput::WitnessAnswered { nonce }),
            Wakeup::Witness(Err(error)) => {
                self.witness_error = Some(error);
                driver.abort();
            }
            Wakeup::OwnAddress(present) => driver.deliver(self, NodeInput::OwnAddress { present }),
            Wakeup::Request(request) => request(self, driver),
        }
    }

    fn handle_effect(&mut self, node: &Node, effect: Effect) -> Option<NodeInput<'static>> {
        match effect {
            Effect::Hook(call) => self.start_hook(node, call),
            Effect::StopAnnouncing { item } => self.systems.stop_announcing(item),
            Effect::Probe { item } => self.systems.probe(item),
            Effect::Post(call) => {
                let system = &self.config.systems[call.system].name;
                self.metrics.hook_started(call.id, system, None, clock::now());
                self.spawn_hook(call.id, self.systems.post(call));
            }
            Effect::Cancel { hook } => {
                if let Some(cancel) = self.running_hooks.remove(&hook) {
                    // The hook may have finished just now.
                    let _ = cancel.send(());
                }
            }
            Effect::Event(event) => self.emit_event(node, event),
            Effect::Config(config) => self.apply_config(node, config),
            Effect::Check(call) => {
                let run = self.checks.probe(call);
                self.spawn_query(async move { Wakeup::CheckDone(call.id, run.await) });
            }
            Effect::Refresh(call) => {
                return Some(NodeInput::Refreshed { id: call.id, gone: self.systems.refresh(&call) });
            }
            Effect::PingWitness { nonce } => {
                if let Some(witness) = &self.witness {
                    witness.ping(nonce);
                }
            }
            Effect::Message { from, topic, data } => self.systems.heard(from, topic, &data),
            Effect::Monitor { id, item } => {
                let query = self.systems.observe_item(item);
                self.spawn_query(async move { Wakeup::Observed(id, query.await) });
            }
            Effect::Query { id, text } => self.program.asked(ProgramRequest { id, text }),
        }
        None
    }

    fn store(&mut self, _: &Node, write: StateWrite, done: StoreCallback) {
        match write {
            StateWrite::Generation(generation) => self.program.store_generation(generation),
            StateWrite::LongestLease(lease) => self.program.store_lease(lease),
            StateWrite::Keys(keys) => self.program.store_keys(&keys),
            StateWrite::Flags(flags) => self.program.store_marks(&flags),
            StateWrite::Catalog { bytes, whole, .. } => self.program.store_catalog(bytes, whole, done),
            // Such a program merges its file at each start as a server without state does.
            StateWrite::LoadedFile(_) => {}
            StateWrite::VoterState(bytes) => self.program.store_voter_state(bytes, done),
        }
    }

    fn end_turn(&mut self, driver: &mut Driver) -> Option<Time> {
        if self.notifier.needs_catch_up() && driver.node.summary(clock::now()).ready {
            self.notifier.catch_up(&self.config, |item| driver.node.item_state(item));
        }
        let has_leased_commands =
            self.commands.update(|item| (driver.node.lease_status(item), driver.node.fencing_token(item)));
        if has_leased_commands && !self.leased_commands_reported {
            self.leased_commands_reported = true;
            match driver.store() {
                Some(store) => store.record_commands_running(),
                None => self.program.commands_run(),
            }
        }
        for (item, problem) in self.commands.take_problem_changes(|item| driver.node.lease_status(item)) {
            driver.deliver(self, NodeInput::Usable { item, trouble: problem });
        }
        for (item, why) in self.commands.take_failures() {
            driver.deliver(self, NodeInput::CommandFailed { item, why });
        }

        driver.report(HostState::RunningCommands(self.commands.running_counts()));
        if let Some(connections) = self.systems.draining_connections() {
            driver.report(HostState::DrainingConnections(&connections));
        }
        self.program.turn(&driver.node, clock::now());

        if driver.store().is_none() {
            driver.report(HostState::LeaseStored(self.program.remembers_leases()));
        }
        driver.report(HostState::Fenced(self.systems.is_fenced()));
        self.program.due()
    }

    fn grace_period(&self) -> Duration {
        self.commands.max_grace_period()
    }

    fn record_lag(&mut self, lag: Duration) {
        self.metrics.record_loop_lag(lag);
    }
}

impl EventLoop {
    fn handle_hook_result(&mut self, driver: &mut Driver, completion: HookCompletion) {
        let HookCompletion { hook, result, delay } = completion;
        self.running_hooks.remove(&hook);
        // The hook's bus messages are sent before its result is handled, because the node may stop
        // after that.
        self.flush_bus(driver);
        self.metrics.hook_ended(hook, result.is_ok() || delay.is_some(), clock::now());
        driver.deliver(self, NodeInput::HookDone { hook, result, delay });
    }

    fn handle_report(&mut self, driver: &mut Driver, item: ItemRef, report: SystemReport) {
        let input = match report {
            SystemReport::Usable(problem) => {
                NodeInput::Usable { item, trouble: self.commands.merge_link_problem(item, problem) }
            }
            SystemReport::Quiet(on) => NodeInput::Quiet { item, on },
            SystemReport::SameMac(with) => NodeInput::SameMac { item, with },
            SystemReport::HostHas(found) => NodeInput::HostHas { item, found },
            SystemReport::Conflict { with, give_up } => NodeInput::Conflict { item, with, give_up },
            SystemReport::Looked(responder) => {
                let neighbour = |responder: RespondingHost| Neighbour {
                    server: responder.server.and_then(|number| self.systems.position_of(number)),
                    mac: responder.mac,
                };
                NodeInput::Probed { item, answered: responder.map(neighbour) }
            }
        };
        driver.deliver(self, input);
    }

    /// Passes bus messages and confirmations to the node, including those that are queued. Many
    /// addresses may be reported at once, and each turn of the loop has a cost.
    fn forward_bus_messages(
        &mut self,
        driver: &mut Driver,
        message: Option<BusMessage>,
        confirmed: Option<TakeoverCheckResult>,
    ) {
        let mut next = (message, confirmed);
        for left in (0..MAX_DATAGRAMS_PER_TURN).rev() {
            let (message, confirmed) = next;
            if message.is_none() && confirmed.is_none() {
                return;
            }
            if let Some(BusMessage { to, topic, data }) = message {
                let receiver = to.map(|number| self.systems.position_of(number));
                // A server that has left the config gets no message.
                if receiver != Some(None) {
                    driver.deliver(self, NodeInput::SendMessage { to: receiver.flatten(), topic, data });
                }
            }
            if let Some(TakeoverCheckResult { item, by, answered }) = confirmed
                && let (Some(item), Some(by)) = (self.systems.locate(item), self.systems.position_of(by))
            {
                driver.deliver(self, NodeInput::Confirmed { item, by, answered });
            }
            // The rest waits for the next turn.
            next = if left > 0 { self.systems.waiting() } else { (None, None) };
        }
    }

    fn flush_bus(&mut self, driver: &mut Driver) {
        let (message, confirmed) = self.systems.waiting();
        self.forward_bus_messages(driver, message, confirmed);
    }

    pub(super) fn command<E: From<CommandFailure> + Send + 'static>(
        &mut self,
        driver: &mut Driver,
        origin: RequestOrigin,
        command: Command,
        reply: oneshot::Sender<Result<String, E>>,
    ) {
        match origin {
            RequestOrigin::Operator => tracing::info!("asked to {command}"),
            RequestOrigin::Script => tracing::debug!("a script asks to {command}"),
        }
        // The command changes the status, and the next caller must see that.
        self.cached_status = None;
        driver.submit(self, command, reply);
    }

    pub(super) fn replace_config(
        &mut self,
        driver: &mut Driver,
        command: Command,
        reply: oneshot::Sender<Result<String, super::CommandError>>,
    ) {
        tracing::info!("asked to make the running config equal to the config file");
        self.cached_status = None;
        driver.replace_config(self, command, reply);
    }

    pub(super) fn report(&mut self, mut record: Record) {
        record.seq = self.inbox.history.next_seq();
        record.wall_ms = clock::wall_millis();
        self.program.told(&record, clock::now());
        self.inbox.history.push(record);
    }

    pub(super) fn register_command(
        &mut self,
        node: &Node,
        item: &str,
        registration: CommandRegistration,
    ) -> Result<CommandHandle, String> {
        // systemd passes the instance of `flip-run@shop-db` as `shop/db`.
        let id = node.find(item).or_else(|why| node.find(&item.replace('/', "-")).map_err(|_| why))?;
        let quoted = shell_quote(item);
        match registration.first {
            Some(_) if !self.commands.has_first(id) => Err(format!(
                "`first` is not set for {item}: specify a command, as in `flip run {quoted} -- COMMAND`"
            )),
            Some(_) if !registration.runs && self.commands.has_first_runner(id) => {
                Err(format!("`flip run {quoted}` is already running on this server"))
            }
            _ => Ok(self.commands.register(id, registration)),
        }
    }

    pub(super) fn reset_draining(&self, server: &str) {
        if let Some(server) = self.config.servers.iter().position(|known| known.id == server) {
            self.systems.reset_draining(server);
        }
    }

    pub(super) fn encode_metrics(&self, node: &Node) -> String {
        let completions = self.hook_results.1.len() + self.check_results.1.len();
        self.metrics.encode(node, self.inbox.requests.len(), completions, clock::now())
    }

    pub(super) fn status(&mut self, node: &Node, origin: RequestOrigin) -> Arc<Status> {
        let now = clock::now();
        match &self.cached_status {
            Some((at, status)) if origin == RequestOrigin::Script && now.since(*at) < STATUS_CACHE_TTL => {
                Arc::clone(status)
            }
            _ => {
                let mut status = node.status(now);
                status.fence = self.systems.fence();
                self.program.picture(&mut status);
                let status = Arc::new(status);
                self.cached_status = Some((now, Arc::clone(&status)));
                status
            }
        }
    }

    /// Starts a hook, together with the steps that the item's commands need before and after it.
    fn start_hook(&mut self, node: &Node, call: HookCall) {
        let hook = call.id;
        let system = &self.config.systems[call.item.system];
        let item = system.items[call.item.item].id;
        self.metrics.hook_started(hook, &system.name, Some(call.action), clock::now());
        let (cancel, cancelled) = oneshot::channel::<()>();
        self.running_hooks.insert(hook, cancel);
        let is_lease_lost = call.reason == Reason::LeaseLost;
        let commands_stopped = (call.action == HookAction::Down).then(|| self.commands.stop_commands(item));
        let start_first = self.commands.before_hook(item, &call);
        let stop_first = self.commands.stop_after_hook(item, &call);
        // The built-in hooks use no token, so a command may still keep its own.
        let token = node.fencing_token(item).filter(|_| system.release == ReleaseMechanism::Hook);
        let token = token.map(|token| self.commands.issue_token(item, token, None));
        let run = with_token(token, self.systems.run_after(call, start_first));
        let run = async move { if let Some(stop) = stop_first { stop.after(run).await } else { run.await } };
        let run = async move {
            match commands_stopped {
                // Nothing may delay the release. The commands are killed when their lease expires.
                Some(stopped) if is_lease_lost => tokio::join!(stopped, run).1,
                Some(stopped) => {
                    stopped.await;
                    run.await
                }
                None => run.await,
            }
        };
        self.spawn_hook(hook, async move {
            tokio::select! {
                biased;
                result = run => result,
                // Dropping the hook's future cancels it.
                _ = cancelled => Err("hook cancelled: the item's lease is expiring".to_owned()),
            }
        });
    }

    /// Switches everything that uses positions to another config, before the next output.
    fn apply_config(&mut self, node: &Node, config: Arc<Config>) {
        for (system, error) in self.systems.adopt(&self.registry, &config) {
            tracing::error!(system, %error, "cannot initialize the newly added items of this system");
        }
        self.checks.adopt(&config);
        if config.witness != self.config.witness {
            self.witness = config.witness.map(Witness::open).transpose().unwrap_or_else(|error| {
                tracing::error!(%error, "cannot ping the newly configured witness: this server's votes are \
                    ignored until the error is resolved");
                None
            });
        }
        if config.my().addr != self.config.my().addr {
            let (old, new) = (self.config.my().addr, config.my().addr);
            tracing::warn!(%old, %new, "this server's address has changed: restart the daemon to use the \
                 new address");
        }
        self.inbox.set_config(&config);
        self.commands.configure(&config);
        self.notifier.config_changed();
        self.cached_status = None;
        self.config = config;
        self.sync_members(node);
    }

    /// Passes the list of servers that are up to the systems.
    fn sync_members(&self, node: &Node) {
        let up = node.view().iter().enumerate().filter(|(_, record)| record.life == Liveness::Up);
        let others = up.map(|(server, _)| server).filter(|server| *server != self.config.me);
        self.systems.set_members(others.collect());
    }

    /// Runs a health check or `observe` in its own task, for at most as long as the loop runs.
    fn spawn_query(&self, query: impl Future<Output = Wakeup> + Send + 'static) {
        let results = self.check_results.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                result = query => drop(results.send(result)),
                () = results.closed() => {}
            }
        });
    }

    /// Runs a hook in its own task, for at most as long as the loop runs.
    fn spawn_hook(&self, hook: u64, run: impl Future<Output = Result<(), String>> + Send + 'static) {
        let results = self.hook_results.0.clone();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                // Without the loop, nobody would release an item that is brought up from here on.
                () = results.closed() => {}
                (result, delay) = delay::collect(run) => drop(results.send(HookCompletion { hook, result, delay })),
            }
        });
    }

    fn emit_event(&mut self, node: &Node, event: Event) {
        if matches!(event, Event::MemberUp { .. } | Event::MemberDown { .. } | Event::MemberLeft { .. }) {
            self.sync_members(node);
        }
        let now = clock::now();
        let history = &self.inbox.history;
        let mut record = Record::new(&event, &self.config, history.next_seq(), clock::wall_millis());
        let cause = self.causes.add(&mut record, &event, &self.config);
        // Placement reports a plain failover. If the home server is up but unfit, the node knows
        // the real cause.
        if let Event::Item { item, to: ItemState::Acquiring, reason: Reason::Failover, .. } = &event
            && let Some(cause) = node.unfit_home(*item)
        {
            self.causes.correct(self.config.systems[item.system].items[item.item].id, cause);
        }
        let outage = self.metrics.record_event(&event, &record, node, now);
        if let Some(outage) = outage {
            record.after_ms = Some((outage.as_secs_f64() * 1000.0).round());
        }
        self.notifier.handle_event(&event, cause, outage, &self.config);
        self.program.event(&event, &self.config, now);
        self.program.record(&event, &record, now);
        history.push(record);
        let events = &self.inbox.events;
        if events.receiver_count() > 0 {
            // The last receiver may have gone just now.
            let _ = events.send(NodeEvent { event, config: Arc::clone(&self.config) });
        }
    }
}

/// Wraps an error from waiting for events, after which the loop cannot continue.
fn wait_error(source: std::io::Error) -> Error {
    Error::Kernel { doing: "wait for events", source }
}

/// Waits for the witness's next answer; forever without a witness.
async fn next_witness_reply(witness: Option<&Witness>) -> std::io::Result<u16> {
    match witness {
        Some(witness) => witness.answered().await,
        None => std::future::pending().await,
    }
}

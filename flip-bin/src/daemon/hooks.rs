//! The daemon's callbacks for the event loop: its implementation of `Program`. They connect the
//! node to the log, plugins, the service manager and status watchers (API clients that stream the
//! status). They are not the hooks that bring items up and down.
//!
//! | callback | the loop calls it |
//! | --- | --- |
//! | `record` | for each event of the node |
//! | `told` | for each event that the daemon itself has reported |
//! | `asked` | for a request from another server, such as one for the outage log |
//! | `picture` | to complete a status |
//! | `config_applied` | for each new config |
//! | `wrap_hook` | for each hook of an item |
//! | `turn` | at the end of each turn |
//! | `due` | to learn when the next turn is needed at the latest |
//! | `left` | after the node has left the cluster |

use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use flip_core::event::Event;
use flip_core::hint::OperatorHint;
use flip_core::record::Record;
use flip_core::status::Status;
use flip_core::{HookAction, HookCall, Node, Time};
use flip_systems::Handle;
use flip_systems::flip::{Program, ProgramRequest};
use flip_systems::internal::{HookRun, clock};
use flip_systems::lua::Plugins;
use flip_systems::lua::plugin::PluginEvent;
use flip_systems::system::HookFuture;

use super::drop_ins::DropIns;
use super::federation::FederationHandle;
use super::freeze_expiry;
use super::guard::HookGuard;
use super::host::HostMonitor;
use super::item_commands::ItemCommands;
use super::outages::OutageRecorder;
use super::plugin_events::plugin_event;
use super::pool::PoolProblems;
use super::privileges::RetainedPrivileges;
use super::reload::ConfigKeyId;
use super::sandbox::SandboxMonitor;
use super::shutdown_progress::ShutdownProgress;
use super::story::{self, Story};
use super::watchdog::Watchdog;
use super::watchers::{DaemonDetails, StatusWatchers};
use crate::shared::lock;
use crate::shared::service::ServiceNotifier;
use flip_runtime::internal::StorageProblems;
use flip_runtime::log::EventLogger;

/// Time for the process to exit after the plugins have stopped.
const EXIT_MARGIN: Duration = Duration::from_secs(5);

/// The parts of the daemon that the event loop calls.
pub struct DaemonHooks {
    pub node: Handle,
    pub guard: HookGuard,
    pub watchdog: Watchdog,
    pub sandbox: SandboxMonitor,
    pub drop_ins: Option<DropIns>,
    pub item_commands: ItemCommands,
    pub storage_problems: StorageProblems,
    pub host_monitor: HostMonitor,
    pub pool_problems: PoolProblems,
    pub federation: Option<FederationHandle>,
    pub plugins: Option<Arc<Mutex<Plugins>>>,
    /// How long plugins may take to stop.
    pub plugin_stop_timeout: Duration,
    pub privileges: RetainedPrivileges,
    pub service: Option<ServiceNotifier>,
    pub config_key_id: ConfigKeyId,
    pub recorder: OutageRecorder,
    /// Gets the new id of this server if it is renamed.
    pub new_id: Arc<OnceLock<String>>,
    pub watchers: StatusWatchers,
    /// None if the log has all events as records.
    pub story: Option<Story>,
    pub state: TurnState,
}

/// State that the hooks keep from one turn of the event loop to the next.
#[derive(Default)]
pub struct TurnState {
    log: EventLogger,
    /// The config has changed in this turn.
    config_changed: bool,
    /// A hint about privileges that the config needs and the daemon gave up.
    missing_privileges_hint: Option<String>,
    /// A freeze has paused the health checks.
    checks_paused: bool,
    /// The revision of the node's facts of which plugins were told; none after an event.
    plugin_revision: Option<u64>,
    shutdown_progress: ShutdownProgress,
}

impl Program for DaemonHooks {
    fn record(&mut self, event: &Event, record: &Record, now: Time) {
        if let Some(plugins) = &self.plugins
            && let Some(event) = plugin_event(event, record)
        {
            lock(plugins).notify(&event);
        }
        self.state.plugin_revision = None;

        self.recorder.handle_event(record);
        let is_told = self.story.as_mut().is_some_and(|it| it.tell(event, record, &self.node.config(), now));
        if !is_told {
            self.state.log.record(record, now);
        }
    }

    fn told(&mut self, record: &Record, now: Time) {
        // A record about no server in particular has all names in its text.
        if self.story.is_some() && record.server.is_none() {
            story::write(record.level, &record.text);
        } else {
            self.state.log.record(record, now);
        }
    }

    fn asked(&mut self, request: ProgramRequest) {
        self.item_commands.handle_request(&request);
        self.recorder.handle_request(request);
    }

    fn is_daemon(&self) -> bool {
        true
    }

    fn config_applied(&mut self) {
        self.state.config_changed = true;
        // A hook of the new config may begin before this turn ends.
        if let Some(drop_ins) = &self.drop_ins {
            drop_ins.reconfigure(&self.node.config());
        }
    }

    fn wrap_hook(&mut self, node: &Node, call: &HookCall, hook: HookFuture) -> HookFuture {
        if let Some(story) = &mut self.story {
            story.on_hook(node, call);
        }

        let config = self.node.config();
        let system = &config.systems[call.item.system];
        if !system.has_script() {
            return hook;
        }

        let hook = match &self.drop_ins {
            Some(drop_ins) if system.hooks.runs_groups && call.action == HookAction::Alive => {
                drop_ins.before(hook)
            }
            _ => hook,
        };

        let run = HookRun::begin();
        let hook = self.sandbox.wrap_hook(system, call, Arc::clone(&run), hook);
        let hook = self.watchdog.wrap_hook(node, &config, call, hook);
        let hook = self.guard.wrap_hook(node, &config, call, run.mark().clone(), hook);
        Box::pin(run.scope(hook))
    }

    fn due(&self) -> Option<Time> {
        let deadlines = [
            self.service.as_ref().map(ServiceNotifier::next_deadline),
            self.watchers.next_deadline(),
            self.guard.next_deadline(),
            self.state.log.next_deadline(),
            self.story.as_ref().and_then(Story::next_deadline),
            self.state.shutdown_progress.report_at,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Adds what only the daemon knows to a status. The hints about failing pools are left to the
    /// API, which redacts them according to the client's rights.
    fn picture(&self, status: &mut Status) {
        self.details(status).add_to(status);
    }

    /// Does the periodic work after each turn of the event loop, and publishes a changed status.
    fn turn(&mut self, node: &Node, now: Time) {
        if let Some(id) = renamed_to(node) {
            self.new_id.get_or_init(|| id.to_owned());
        }

        if let Some(service) = &mut self.service {
            service.tick(node, now);
        }

        self.state.log.report_suppressed(now);
        if let Some(story) = &mut self.story {
            story.tick(node, now);
        }
        if node.is_leaving() {
            self.state.shutdown_progress.tick(node, now);
        }

        if std::mem::take(&mut self.state.config_changed) {
            self.check_privileges(node);
            self.guard.reconfigure(node, &self.node.config());
        }
        self.guard.tick(node, now);
        self.watchdog.turn(node);

        self.state.checks_paused = node.config().checks_pause;

        // The facts and the items of other servers change without an event.
        if let Some(plugins) = &self.plugins
            && self.state.plugin_revision != Some(node.facts_revision())
        {
            self.state.plugin_revision = Some(node.facts_revision());
            lock(plugins).notify(&PluginEvent::View);
        }

        if self.watchers.wants_snapshot() {
            let began = clock::now();
            let snapshot = node.status_snapshot(now);
            let details = self.details(snapshot.abridged());
            self.watchers.offer(snapshot, details, self.pool_problems.hints(), began);
        }
    }

    fn left(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        let limit = self.plugin_stop_timeout;
        Box::pin(async move {
            self.guard.finish().await;
            if let Some(plugins) = &self.plugins {
                if let Some(service) = &mut self.service {
                    service.extend_timeout(limit + EXIT_MARGIN);
                }
                let stopped = lock(plugins).stop();
                // Plugins that take longer are stopped when the process exits.
                let _ = tokio::time::timeout(limit, stopped).await;
            }
        })
    }
}

impl DaemonHooks {
    /// Returns what the daemon adds to a status, whose items it does not read.
    fn details(&self, status: &Status) -> DaemonDetails {
        let frozen = status.frozen.as_ref();
        let freeze_hint =
            frozen.map(|frozen| freeze_expiry::hint(frozen, self.state.checks_paused, clock::wall_millis()));
        let other_hints = self.daemon_hints().into_iter().map(OperatorHint::new);

        DaemonDetails {
            privileges: self.privileges.status.clone(),
            config_key_id: lock(&self.config_key_id).clone(),
            hints: freeze_hint.into_iter().chain(other_hints).collect(),
            federation: self.federation.as_ref().and_then(FederationHandle::sites),
        }
    }

    /// Returns the hints (advice for the operator) about what the node cannot see.
    fn daemon_hints(&self) -> Vec<String> {
        let mut hints = Vec::new();
        if let Some(missing) = &self.state.missing_privileges_hint {
            hints.push(missing.clone());
        }
        hints.extend(self.storage_problems.hints());
        hints.extend(self.drop_ins.as_ref().and_then(DropIns::hint));
        hints.extend(self.host_monitor.hints());
        if let Some(federation) = &self.federation {
            hints.extend(federation.hints());
        }
        hints
    }

    /// Updates the hint about privileges that a new config needs, and logs it if it has changed.
    fn check_privileges(&mut self, node: &Node) {
        let missing = self.privileges.missing_for(node.config());
        if missing != self.state.missing_privileges_hint
            && let Some(missing) = &missing
        {
            tracing::warn!("{missing}");
        }
        self.state.missing_privileges_hint = missing;
    }
}

/// Returns this server's new id, if it was renamed. A rename looks like this: the config no longer
/// lists this server (`retired`), but lists another id at the same address.
fn renamed_to(node: &Node) -> Option<&str> {
    let config = node.config();
    let me = config.my();
    if !me.retired {
        return None;
    }

    let successor = config.servers.iter().find(|server| !server.retired && server.place() == me.place())?;
    Some(&successor.id)
}

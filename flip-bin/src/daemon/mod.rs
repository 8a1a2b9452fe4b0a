//! The daemon: `flip` without a command. [`Flip`] runs the event loop of the node on one thread;
//! this module adds signals, the HTTP API and the log.
//!
//! `run` takes these steps:
//!
//! 1. Read the config file. The file of yaim, an older tool, is converted first (`etcd_discovery`).
//! 2. Lock the state dir, and join the cluster if this server is not a member yet (`join`).
//! 3. Merge the file with the stored catalog, and drop privileges.
//! 4. Start the log. Its thread must not exist before step 3, or it would keep the privileges.
//! 5. Choose the listen address, if the config gives this server a host name (`own_name`).
//! 6. Start the node, the API and the background tasks, and run until the node stops.
//!
//! While the node runs, signals and API requests reach it through a `Handle`. The node reports back
//! through `DaemonHooks` to the log, plugins, status watchers and the service manager.

pub mod api;
mod drop_ins;
mod etcd_discovery;
pub mod federation;
mod freeze_expiry;
mod guard;
mod hooks;
mod host;
mod item_commands;
mod join;
mod outages;
mod own_name;
mod peers;
mod plugin_events;
mod pool;
mod privileges;
mod problems;
mod reload;
mod sandbox;
mod shutdown_progress;
mod signals;
mod startup_wait;
mod stop_signals;
mod story;
mod watchdog;
mod watchers;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow};
use flip_core::catalog::{self, StartupState};
use flip_core::config::{Config, LogLevel, Severity};
use flip_core::internal::TrustedPrograms;
use flip_core::wire::ring::key_id;
use flip_runtime::environment::Host;
use flip_runtime::internal::{StartingServer, StateStore};
use flip_systems::flip::files::{ConfigBundle, is_local};
use flip_systems::flip::{Error, Flip, NodeExit, state_paths, trusted};
use flip_systems::internal::{children, clock};
use flip_systems::lua::{Engine, Plugins};
use tokio::sync::watch;
use tracing_appender::non_blocking::WorkerGuard;

use crate::cli::{ConfigArgs, DaemonArgs, LogFormat, StateArgs};
use crate::config::{self, ConfigLoadError};
use crate::log;
use crate::paths::DaemonPaths;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::keys::to_hex;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::ServiceNotifier;
use api::{AccessControl, ApiContext, TcpApiListener, UnixApiListener};
use federation::FederationHandle;
use hooks::{DaemonHooks, TurnState};
use item_commands::ItemCommands;
use outages::OutageRecorder;
use privileges::RetainedPrivileges;
use reload::ConfigReloader;
use startup_wait::WaitOutcome;

/// The exit code if the config cannot be used.
const EXIT_INVALID_CONFIG: u8 = 2;

/// The exit code if another daemon runs as this server.
const EXIT_DUPLICATE_DAEMON: u8 = 3;

const HOST_NAME_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The names that a host has early in its boot, until it gets its own.
const PLACEHOLDER_HOST_NAMES: [&str; 4] = ["", "(none)", "localhost", "localhost.localdomain"];

/// Runs the daemon until it is stopped.
pub fn run(config_file: PathBuf, args: DaemonArgs) -> Outcome {
    sandbox::detect();
    let discovery = etcd_discovery::discover(&config_file, &args)?;
    let config_file = discovery.as_ref().map_or(config_file, |discovery| discovery.config.clone());
    let config_args = ConfigArgs { config: config_file, id: args.id.clone() };
    let Some(mut bundle) = read_config(&config_args, &args.state) else {
        return Ok(ExitCode::from(EXIT_INVALID_CONFIG));
    };

    let paths = DaemonPaths::new(&args.state, &bundle.config.my().id)?;
    config::drop_outdated_warnings(&mut bundle, &paths.server_dir);
    // Read the address now, because `enter_cluster` may replace the file's config by the cluster's.
    let file_address = bundle.config.my().addr;
    let own_programs = (!bundle.config.has_secret_key()).then(|| TrustedPrograms::of(&bundle.config));
    // A signal that ends the wait here, or the wait for an address below, is a normal stop.
    let Some(server) = join::enter_cluster(&mut bundle, &args, &paths)? else {
        return Ok(ExitCode::SUCCESS);
    };

    trusted::restrict(
        &mut bundle.local,
        own_programs,
        server.server().stored.catalog.as_ref(),
        Some(&paths.server_dir),
    )
    .context("cannot store which programs this server trusts")?;
    if let Some(discovery) = discovery {
        discovery.register()?;
    }
    state_paths::record_config_path(&paths.server_dir, &config_args.config);

    let last_address = server.server().stored.address;
    let mut daemon = Daemon::prepare(bundle, paths, server)?;
    let log = daemon.start_log(&args);
    let Daemon { startup, bundle, paths, .. } = &mut daemon;
    let known_addresses = [Some(file_address), last_address];
    let waited = own_name::resolve_listen_address(startup, &bundle.local, known_addresses, &paths.socket)?;
    if waited == WaitOutcome::StoppedBySignal {
        return Ok(ExitCode::SUCCESS);
    }

    let runtime = crate::shared::runtime()?;
    let config_dir = config_args.config.parent().unwrap_or(Path::new(""));
    let result = runtime.block_on(daemon.run(config_dir, args.log));
    // Drop the remaining tasks first, then flush the log.
    runtime.shutdown_background();
    drop(log);
    result
}

/// Reads the config. Early in a boot the host may not have its name yet, and then this waits for
/// the name. Returns `None` for an invalid config, after logging its errors.
fn read_config(args: &ConfigArgs, state: &StateArgs) -> Option<ConfigBundle> {
    let mut is_waiting = false;
    loop {
        let ConfigLoadError(errors) = match config::read_for_this_server(args, state) {
            Ok(bundle) => return Some(bundle),
            Err(error) => error,
        };

        if !lacks_only_host_name(args) {
            journal::log(SyslogPriority::Error, &errors);
            return None;
        }

        if !is_waiting {
            journal::log(SyslogPriority::Warning, &format!("{errors}\nwaiting for the host name to be set"));
            is_waiting = true;
        }
        std::thread::sleep(HOST_NAME_POLL_INTERVAL);
    }
}

/// Returns whether the config is valid, but this host still has a placeholder name and matches none
/// of the config's servers (`elsewhere`).
fn lacks_only_host_name(args: &ConfigArgs) -> bool {
    let uname = rustix::system::uname();
    PLACEHOLDER_HOST_NAMES.iter().any(|name| uname.nodename().to_bytes() == name.as_bytes())
        && config::read_alone(args, &args.config).is_ok_and(|bundle| bundle.elsewhere)
}

/// A daemon that has locked its state dir and dropped its privileges, and whose node can start.
struct Daemon {
    /// The config file with its scripts.
    bundle: ConfigBundle,
    /// The config to run: the file merged with the stored catalog.
    startup: StartupState,
    paths: DaemonPaths,
    server: StartingServer,
    privileges: RetainedPrivileges,
    /// The items that the outage log covered in the previous run.
    watched_items: BTreeSet<String>,
}

impl Daemon {
    /// Merges the file with the stored catalog, and drops privileges. Call it before any other
    /// thread starts, because that thread would keep them.
    fn prepare(
        mut bundle: ConfigBundle,
        paths: DaemonPaths,
        server: StartingServer,
    ) -> Result<Self, Failure> {
        let stored = &server.server().stored.catalog;
        let ConfigBundle { file, local, .. } = &mut bundle;
        // The outage log needs the items of the previous run. If the file has changed since then,
        // only the stored catalog has those items.
        let previous = stored.as_ref().filter(|stored| !file.is_empty() && stored.file() != file);
        let previous_config = previous.and_then(|stored| catalog::config(stored, local).ok());

        // The exit code tells the service manager that a restart would fail too.
        let startup = server
            .server()
            .startup(local, &is_local)
            .map_err(|invalid| Failure { code: EXIT_INVALID_CONFIG, error: invalid.into() })?;
        let watched_items = outages::watched_item_names(previous_config.as_ref().unwrap_or(&startup.config));

        // Keep the privileges that the cluster's config needs. A file that is yet to be merged into
        // that config may need further ones, which could not be regained later.
        let mut plan = startup.config.privilege_plan();
        if !file.is_empty() {
            plan = privileges::combine(plan, bundle.config.privilege_plan());
        }
        let privileges = privileges::drop_privileges(plan, &paths)?;
        Ok(Self { bundle, startup, paths, server, privileges, watched_items })
    }

    /// Starts the log, and writes the warnings about the config file.
    fn start_log(&self, args: &DaemonArgs) -> WorkerGuard {
        let level = args.log_level.map_or(self.startup.config.log_level, LogLevel::from);
        let guard = log::start(args.log, level);

        let mut warnings = self.bundle.warnings.clone();
        // Errors in scripts are only warnings here, so that a config that starts on an earlier
        // release also starts on this one.
        for mut error in self.bundle.script_errors() {
            error.severity = Severity::Warning;
            warnings.push(error);
        }

        match args.log {
            LogFormat::Text if warnings.is_empty() || level > LogLevel::Warning => {}
            LogFormat::Text => config::print_problems(&warnings),
            LogFormat::Json => warnings.iter().for_each(log::warning),
        }
        guard
    }

    /// Starts the node, the API and the background tasks, and runs until the node stops.
    async fn run(self, config_dir: &Path, log_format: LogFormat) -> Outcome {
        let Self { bundle, startup, paths, server, privileges, watched_items } = self;
        // The items matter more than the service manager, so start even if it is unreachable.
        let service = ServiceNotifier::from_environment().unwrap_or_else(|error| {
            tracing::warn!("{error:#}; continuing without notifications");
            None
        });
        let federation_key = federation::read_key(&bundle.config, config_dir)?;
        for note in &startup.notes {
            tracing::warn!("{note}");
        }
        privileges::log(&privileges.status);

        // The state from the previous run.
        let mut restored = server.restore(&Host::default(), startup, bundle.local.clone()).await?;
        let config = Arc::clone(&restored.setup.config);
        restored.setup.host.leftovers = guard::take_leftovers(&paths.server_dir, &config)
            .context("cannot take over the records of the previous daemon")?;
        let storage_problems = restored.store.as_ref().map(StateStore::problems).unwrap_or_default();
        if restored.setup.keys.as_ref().is_some_and(|keys| !keys.has(&config.key)) {
            warn_about_new_key(&config);
        }

        // Sockets and scripts.
        let builder = Flip::builder(Arc::clone(&config)).server_dir(&paths.server_dir).bind().await?;
        let mut socket = UnixApiListener::bind(&paths.socket)?;
        let mut read_only_socket = UnixApiListener::bind_read_only(&paths);
        let tcp = match &config.admin {
            Some(admin) => Some(TcpApiListener::bind(AccessControl::read(admin, config_dir)?).await?),
            None => None,
        };
        let builder = builder.scripts(bundle.scripts)?;
        let engine = builder.engine().cloned().context("the script engine is not initialized")?;
        let plugins = start_plugins(&engine, &config)?;
        let plugin_failures = problems::plugin_failures(plugins.as_deref());

        // `kept` makes the node refuse edits that need privileges which this process has dropped.
        let builder = builder.restored(restored).kept(privileges.plan.clone());
        if config.is_urgent() {
            raise_priority();
        }

        // The hooks, and the tasks that report to them.
        let node = builder.handle();
        let access = tcp.as_ref().map(|tcp| Arc::clone(&tcp.access));
        let reloader = ConfigReloader::new(
            bundle.files,
            bundle.local,
            Arc::clone(&engine),
            plugins.clone(),
            access,
            node.clone(),
        );
        let reloader = Arc::new(reloader);
        let site = config.federation.clone().zip(federation_key);
        let federation = site.map(|(settings, key)| FederationHandle::new(settings, key, node.clone()));
        let recorder = OutageRecorder::open(&paths.server_dir, node.clone());
        let (status_sender, status_receiver) = watch::channel(None);
        let pool_problems = pool::PoolProblems::default();
        let new_id = Arc::new(OnceLock::new());
        let guard = guard::HookGuard::new(&paths.server_dir, Arc::clone(&engine), log_format);
        let peers = peers::Peers::new(node.clone(), &paths.server_dir);
        let item_commands =
            ItemCommands { node: node.clone(), peers, engine: Arc::clone(&engine), guard: guard.clone() };
        let is_log_for_people =
            matches!(log_format, LogFormat::Text) && !tracing::enabled!(tracing::Level::DEBUG);
        let hooks = DaemonHooks {
            node: node.clone(),
            guard: guard.clone(),
            watchdog: watchdog::Watchdog::new(&paths.server_dir),
            sandbox: sandbox::SandboxMonitor::default(),
            drop_ins: drop_ins::DropIns::start(&config),
            item_commands: item_commands.clone(),
            storage_problems,
            host_monitor: host::HostMonitor::default(),
            pool_problems: pool_problems.clone(),
            federation: federation.clone(),
            plugins,
            plugin_stop_timeout: config.timing.hook_timeout,
            privileges,
            service,
            config_key_id: Arc::clone(&reloader.config_key_id),
            recorder: recorder.clone(),
            new_id: Arc::clone(&new_id),
            watchers: watchers::StatusWatchers::start(status_sender),
            story: is_log_for_people.then(story::Story::default),
            state: TurnState::default(),
        };
        tokio::spawn(hooks.host_monitor.clone().watch(node.clone()));
        tokio::spawn(pool::watch(node.clone(), engine, pool_problems.clone(), paths.server_dir));
        tokio::spawn(recorder.clone().run(watched_items));
        let flip = builder.program(hooks).assemble().await?;
        // Install the signal handlers before the API answers, because a client may send a signal as
        // soon as it gets an answer.
        let signals = signals::handle(node.clone(), Arc::clone(&reloader))?;

        // The tasks that need a started node.
        tokio::spawn(freeze_expiry::watch(node.clone()));
        tokio::spawn(problems::watch(node.clone(), pool_problems.clone(), guard, plugin_failures));
        if let Some(federation) = &federation {
            tokio::spawn(federation.clone().run());
        }
        let api = ApiContext::new(
            node.clone(),
            Some(reloader),
            federation,
            Some(recorder.clone()),
            Some(item_commands),
            pool_problems,
            status_receiver,
        );
        let router = api.clone().router();
        tokio::spawn(socket.serve(router.clone()));
        api::serve_readers(&mut read_only_socket, tcp, router).context("cannot start the API thread")?;
        tokio::spawn(reap_orphans());

        // Startup is over, so give the memory that it has freed back to the system.
        flip_systems::internal::return_memory();
        let exit = tokio::select! {
            biased;
            error = signals => return Err(error.into()),
            exit = flip.run() => exit,
        };

        match exit {
            Ok(NodeExit::Left | NodeExit::Aborted) => {
                recorder.record_shutdown();
                api.wait_for_in_flight_changes().await;
                stop_outcome(new_id.get())
            }
            Err(error @ Error::Refused { .. }) => {
                Err(Failure { code: EXIT_DUPLICATE_DAEMON, error: error.into() })
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Starts the plugins of the config; `None` if it has none.
fn start_plugins(engine: &Arc<Engine>, config: &Config) -> anyhow::Result<Option<Arc<Mutex<Plugins>>>> {
    let names = &config.lua.plugins;
    if names.is_empty() {
        return Ok(None);
    }

    let plugins = Plugins::start(engine, names, config.timing.hook_timeout)
        .map_err(|name| anyhow!("script {name} not found"))?;
    Ok(Some(Arc::new(Mutex::new(plugins))))
}

fn raise_priority() {
    let priority = clock::raise_priority();
    tracing::debug!(?priority, "raised the scheduling priority as required by the timing profile");
    if priority == clock::Priority::Unchanged {
        tracing::warn!(
            "cannot raise the scheduling priority without CAP_SYS_NICE; high load may delay failover"
        );
    }
}

fn warn_about_new_key(config: &Config) {
    let id = to_hex(&[key_id(&config.key)]);
    tracing::warn!(
        "the config has a new key: distributing it to all servers; the current key stays in use \
         until you run `flip key use {id}`"
    );
}

async fn reap_orphans() {
    // As PID 1 of a container, the daemon inherits the orphans of checks and hooks.
    let Err(error) = children::reap().await;
    tracing::warn!(%error, "cannot reap orphaned processes of checks and hooks");
}

/// Returns the outcome for a node that has stopped normally. A server that was renamed (`new_id`)
/// should run again. So it exits with an error, which makes a service manager restart the daemon.
fn stop_outcome(new_id: Option<&String>) -> Outcome {
    if let Some(id) = new_id {
        return Err(anyhow!("this server was renamed to {id}; restart it").into());
    }
    Ok(ExitCode::SUCCESS)
}

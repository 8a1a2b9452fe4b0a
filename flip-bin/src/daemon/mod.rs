//! The daemon: [`Flip`] drives the node on one thread; this adds signals, a state dir, an API for
//! tools and a log.
//!
//! ```text
//!  signals ─────► Handle ─┐
//!  tools ─► API ──────────┴─► Flip ─► Surroundings: log, plugins, state dir, status for watchers,
//!                                     Service
//! ```

mod address_cache;
pub mod api;
mod etcd_discovery;
pub mod federation;
mod freeze_expiry;
mod hooks;
mod host;
mod join;
mod log;
mod log_limit;
mod outages;
mod own_name;
mod plugin_events;
mod pool;
mod privileges;
mod problems;
mod reload;
mod shutdown_progress;
mod startup_wait;
mod state;
mod status_throttle;
mod write_retry;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow};
use flip_core::config::{ClusterKey, LogLevel};
use flip_core::wire::ring::key_id;
use flip_core::{Time, catalog};
use flip_systems::files::{ConfigBundle, ConfigFiles};
use flip_systems::flip::{Error, Flip, NodeExit};
use flip_systems::lua::{Plugins, Scripts};
use flip_systems::udp::is_local_address;
use flip_systems::{children, clock};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::cli::{ConfigArgs, DaemonArgs, LogFormat};
use crate::config::{self, ConfigLoadError};
use crate::paths;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::ServiceNotifier;
use api::{AccessControl, ApiState, StatusSnapshot, TcpApiListener, UnixApiListener};
use federation::FederationHandle;
use hooks::{DaemonHooks, DaemonServices};
use outages::{OutageRecorder, WatchedItemNames};
use reload::{ConfigKeyId, ConfigReloader};

/// A supervisor may signal the process and its group. Signals within this time count as one.
const SIGNAL_DEBOUNCE_WINDOW: Duration = Duration::from_millis(500);

/// The exit code if the config cannot be used.
const EXIT_INVALID_CONFIG: u8 = 2;

/// The exit code if another daemon runs as this server.
const EXIT_DUPLICATE_DAEMON: u8 = 3;

/// The pause between two looks at the name of this host.
const HOST_NAME_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The names that hosts have until they get their own one, some seconds after the boot.
const PLACEHOLDER_HOST_NAMES: [&str; 4] = ["", "(none)", "localhost", "localhost.localdomain"];

/// Returns whether a config can be used, and only the name of this host is missing.
fn lacks_only_host_name(from: &ConfigArgs) -> bool {
    let name = rustix::system::uname();
    PLACEHOLDER_HOST_NAMES.iter().any(|unnamed| name.nodename().to_bytes() == unnamed.as_bytes())
        && config::read_on_any_host(from).is_ok_and(|read| read.elsewhere)
}

pub fn run(config: PathBuf, args: DaemonArgs) -> Outcome {
    let meeting = etcd_discovery::discover(&config, &args)?;
    let config = meeting.as_ref().map_or(config, |meeting| meeting.config.clone());
    let from = ConfigArgs { config, id: args.id.clone() };
    let mut waits = false;
    let mut read = loop {
        match config::read_any(&from) {
            Ok(read) => break read,
            Err(ConfigLoadError(text)) if !lacks_only_host_name(&from) => {
                journal::log(SyslogPriority::Error, &text);
                return Ok(ExitCode::from(EXIT_INVALID_CONFIG));
            }
            Err(ConfigLoadError(text)) => {
                if !std::mem::replace(&mut waits, true) {
                    journal::log(
                        SyslogPriority::Warning,
                        &format!("{text}\nwaiting for the name of this host"),
                    );
                }
                std::thread::sleep(HOST_NAME_POLL_INTERVAL);
            }
        }
    };
    let state_dir = paths::state_dir(&args.state)?;
    let dir = paths::server_dir(&state_dir, &read.config.my().id);
    let own = read.config.my().addr;
    let socket = args.state.socket.clone().unwrap_or_else(|| dir.join(paths::SOCKET_NAME));
    let Some(others) = join::ensure_membership(&mut read, &args, [&state_dir, &dir], &socket)? else {
        return Ok(ExitCode::SUCCESS);
    };
    if let Some(meeting) = meeting {
        meeting.register()?;
    }
    let ConfigBundle { config, warnings, scripts, known, file, mut local, files, .. } = read;
    privileges::prepare_state_dirs(&config.privilege_plan(), [&state_dir, &dir])?;
    let state = state::StateDir::open(&dir)?;
    let mut notes = Vec::new();
    // Another start would fail in the same way. The exit code says so to the supervisor.
    let unusable =
        |invalid: catalog::InvalidCatalog| Failure { code: EXIT_INVALID_CONFIG, error: invalid.into() };
    let stored = state.load_catalog(&mut notes)?;
    // The config of the last life, if the file may change it.
    let outdated = stored.as_ref().filter(|stored| !file.is_empty() && *stored.file() != file);
    let last_config = outdated.and_then(|stored| catalog::config(stored, &local).ok());
    let watched = last_config.map(|config| WatchedItemNames::of(&config));
    let mut begun = catalog::load_at_start(&file, &local, stored).map_err(unusable)?;
    let watched = watched.unwrap_or_else(|| WatchedItemNames::of(&begun.config));
    let running = begun.catalog.file().version;
    let ignored = (!file.is_empty() && file.version < running).then_some((file.version, running));
    begun.notes.extend(notes);
    let last = address_cache::last_address(&dir);
    begun.listen(&mut local, own, last, |addr| is_local_address(addr.ip()));
    // The cluster's config may need more privileges than the file alone. This has to happen before
    // there is another thread, because that one would keep all of them.
    let privileges = privileges::drop_privileges(&begun.config, [&state_dir, &dir])?;
    let level = args.log_level.map_or(begun.config.log_level, LogLevel::from);
    let log = log::start(args.log, level);
    match args.log {
        LogFormat::Text if !warnings.is_empty() && level <= LogLevel::Warning => {
            config::print_problems(&warnings)
        }
        LogFormat::Text => {}
        LogFormat::Json => warnings.iter().for_each(log::warning),
    }
    if !own_name::resolve_listen_address(&mut begun, &local, [Some(own), last], &socket)? {
        return Ok(ExitCode::SUCCESS);
    }
    address_cache::store_address(&dir, begun.config.my().addr);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = local.with_members(runtime.block_on(others.resolve()));
    // The daemon also starts if it cannot reach the service manager: its items matter more.
    let service = ServiceNotifier::from_environment().unwrap_or_else(|error| {
        tracing::warn!("{error:#}; running without");
        None
    });
    let beside = from.config.parent().unwrap_or(Path::new("")).to_owned();
    let federation_key = federation::read_key(&config, &beside)?;
    let look = paths::read_only_socket_path(&state_dir, &config.my().id);
    let host = StartupResources {
        dir,
        socket,
        read_only_socket: look,
        config_dir: beside,
        state,
        privileges,
        service,
        federation_key,
        outdated_config_versions: ignored,
        watched,
    };
    let result = runtime.block_on(start((begun, local), scripts, (files, known), host));
    // Drops the tasks that still run, and writes the last lines of the log.
    runtime.shutdown_background();
    drop(log);
    result
}

/// The parts of the daemon that exist before its node.
struct StartupResources {
    /// This server's folder of the state dir.
    dir: PathBuf,
    /// The socket for tools.
    socket: PathBuf,
    /// The socket by which every user of the host may look.
    read_only_socket: PathBuf,
    /// The folder of the config.
    config_dir: PathBuf,
    state: state::StateDir,
    privileges: privileges::RetainedPrivileges,
    service: Option<ServiceNotifier>,
    federation_key: Option<ClusterKey>,
    /// The version of the config file here and that of the cluster, if this one is ignored.
    outdated_config_versions: Option<(u64, u64)>,
    /// The items that the record of outages knows from the last life.
    watched: WatchedItemNames,
}

async fn start(
    (begun, local): (catalog::StartupState, catalog::LocalSettings),
    scripts: Scripts,
    files: (ConfigFiles, Vec<catalog::ResolvedScript>),
    host: StartupResources,
) -> Outcome {
    let StartupResources {
        dir,
        socket,
        read_only_socket: look,
        config_dir: beside,
        state,
        privileges,
        service,
        federation_key,
        outdated_config_versions: ignored,
        watched,
    } = host;
    begun.notes.iter().for_each(|note| tracing::warn!("{note}"));
    let config = Arc::new(begun.config);
    privileges::log(&privileges.status);
    let builder = Flip::builder(Arc::clone(&config)).bind().await?;
    let sockets = [UnixApiListener::bind(&socket)?, UnixApiListener::bind_read_only(&look)];
    let tcp = match &config.admin {
        Some(admin) => Some(TcpApiListener::bind(AccessControl::read(admin, &beside)?).await?),
        None => None,
    };
    let builder = builder.scripts(scripts)?;
    let engine = builder.engine().cloned().context("the builder has no engine for scripts")?;
    let plugins = match config.lua.plugins.as_slice() {
        [] => None,
        names => {
            let started = Plugins::start(&engine, names, config.timing.hook_timeout);
            Some(Arc::new(Mutex::new(started.map_err(|name| anyhow!("there is no script {name}"))?)))
        }
    };
    let (generation, longest) = (state.next_generation()?, state.longest_lease()?);
    let disk = write_retry::PendingStateWrites::start(&state, generation, longest, &config);
    let keys = state.load_keys()?;
    if keys.as_ref().is_some_and(|keys| !keys.has(&config.key)) {
        let id = key_id(&config.key);
        tracing::warn!(
            "the config has a new key: all servers learn it now, and the present one stays in use until you run `flip key \
             use {id:02x}`"
        );
    }
    let builder = builder.generation(generation).keys(keys);
    let builder = builder
        .longest_lease(longest)
        .commands_left(state.commands_may_be_running())
        .kept(privileges.plan())
        .marks(state.load_flags()?);
    let (builder, writer) = (builder.catalog(begun.catalog, local), state.spawn_writer()?);
    if config.is_urgent() {
        raise_priority();
    }
    let access = tcp.as_ref().map(TcpApiListener::access);
    let file_key = ConfigKeyId::default();
    let reload = Arc::new(ConfigReloader::new(
        files,
        engine,
        plugins.clone(),
        access,
        builder.handle(),
        file_key.clone(),
    ));
    let (host, limit) = (host::HostMonitor::default(), config.timing.hook_timeout);
    tokio::spawn(host.clone().watch(builder.handle()));
    let pools = pool::PoolProblems::default();
    tokio::spawn(pool::watch(builder.handle(), pools.clone(), dir.clone()));
    let own = config.federation.clone().zip(federation_key);
    let federation = own.map(|(own, key)| FederationHandle::new(own, key, builder.handle()));
    let sites = federation.clone();
    let recorder = OutageRecorder::open(&dir, builder.handle());
    tokio::spawn(recorder.clone().run(watched));
    let members = address_cache::MemberAddressCache::new(&dir);
    let parts = DaemonServices {
        state,
        pending_writes: disk,
        host_monitor: host,
        pool_problems: pools,
        federation: sites,
        writer,
        plugins,
        plugin_stop_timeout: limit,
        privileges,
        service,
        config_key_id: file_key,
        recorder: recorder.clone(),
        address_cache: members,
        outdated_config_versions: ignored,
    };
    let (surroundings, changes) = DaemonHooks::new(parts);
    let flip = builder.program(surroundings).start().await?;
    serve(flip, (sockets, tcp), (reload, federation, recorder), changes).await
}

fn raise_priority() {
    let priority = clock::raise_priority();
    tracing::debug!(?priority, "priority raised for a profile of milliseconds");
    if priority == clock::Priority::Unchanged {
        tracing::warn!("cannot raise the priority: without CAP_SYS_NICE a busy machine delays this profile");
    }
}

/// Runs the node until it has left or a second signal ends it.
async fn serve(
    flip: Flip,
    ([mut socket, mut read_only], tcp): ([UnixApiListener; 2], Option<TcpApiListener>),
    (reload, federation, recorder): (Arc<ConfigReloader>, Option<FederationHandle>, OutageRecorder),
    changes: watch::Receiver<Option<Arc<StatusSnapshot>>>,
) -> Outcome {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut announce = signal(SignalKind::user_defined1())?;
    let node = flip.handle();
    tokio::spawn(freeze_expiry::watch(node.clone()));
    tokio::spawn(problems::watch(node.clone()));
    if let Some(federation) = &federation {
        tokio::spawn(federation.clone().run());
    }
    let api = ApiState::new(node.clone(), Arc::clone(&reload), (federation, recorder.clone()), changes);
    let router = api.clone().router();
    tokio::spawn(socket.serve(router.clone()));
    api::serve_readers(&mut read_only, tcp, router).context("cannot start the thread of the API")?;
    tokio::spawn(async {
        // In a container, the daemon may be the first process. It is then the parent of all
        // processes that checks and hooks leave behind.
        let Err(error) = children::reap().await;
        tracing::warn!(%error, "cannot wait for processes that checks and hooks leave behind");
    });
    let mut asked: Option<Time> = None;
    flip_systems::return_memory();
    let mut run = pin!(flip.run());
    loop {
        tokio::select! {
            biased;
            Some(()) = recv_either(&mut terminate, &mut interrupt) => match asked {
                None => {
                    tracing::info!("asked to end: releasing all items and saying goodbye");
                    asked = Some(clock::now());
                    node.leave();
                }
                Some(first) if clock::now().since(first) < SIGNAL_DEBOUNCE_WINDOW => {}
                Some(_) => {
                    return Err(anyhow!("asked twice to end: items may be left behind on this host").into());
                }
            },
            Some(()) = hangup.recv() => {
                let reload = Arc::clone(&reload);
                // The log has the result.
                tokio::spawn(async move { drop(reload.run(false).await) });
            }
            Some(()) = announce.recv() => {
                let node = node.clone();
                tokio::spawn(async move {
                    // The log has the result, or the reason why there is none.
                    match node.announce(None).await {
                        Ok(done) => tracing::info!("SIGUSR1: {done}"),
                        Err(why) => tracing::warn!("SIGUSR1: {why}"),
                    }
                });
            }
            end = &mut run => return match end {
                Ok(NodeExit::Left | NodeExit::Aborted) => {
                    recorder.record_shutdown();
                    api.wait_for_in_flight_changes().await;
                    Ok(ExitCode::SUCCESS)
                }
                Err(error @ Error::Refused { .. }) => Err(Failure { code: EXIT_DUPLICATE_DAEMON, error: error.into() }),
                Err(error) => Err(error.into()),
            },
        }
    }
}

async fn recv_either(one: &mut Signal, other: &mut Signal) -> Option<()> {
    tokio::select! {
        received = one.recv() => received,
        received = other.recv() => received,
    }
}

//! The daemon: [`Flip`] drives the node on one thread; this adds signals, a state dir, an API for
//! tools and a log.
//!
//! ```text
//!  signals ─────► Handle ─┐
//!  tools ─► API ──────────┴─► Flip ─► Surroundings: log, plugins, state dir, status for watchers,
//!                                     Service
//! ```

pub mod api;
mod disk;
mod farewell;
pub mod federation;
mod host;
mod join;
mod log;
mod log_limit;
mod meeting;
mod moved;
mod outages;
mod outside;
mod own_name;
mod plugin_events;
mod pool;
mod privileges;
mod reload;
mod state;
mod status_throttle;
mod surroundings;
mod thaw;
mod troubles;

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow};
use flip_core::config::{ClusterKey, LogLevel};
use flip_core::wire::ring::key_id;
use flip_core::{Time, catalog};
use flip_systems::files::{Files, Read};
use flip_systems::flip::{End, Error, Flip};
use flip_systems::lua::{Plugins, Scripts};
use flip_systems::udp::is_here;
use flip_systems::{children, clock};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;

use crate::cli::{ConfigArgs, DaemonArgs, LogFormat};
use crate::config::{self, Refused};
use crate::paths;
use crate::shared::journal::{self, Priority};
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::Service;
use api::{Access, Api, Snapshot, Socket, Tcp};
use federation::Federation;
use outages::{Recorder, WatchedNames};
use reload::{FileKey, Reload};
use surroundings::{Parts, Surroundings};

/// A supervisor may signal the process and its group. Signals within this time count as one.
const SAME_WISH: Duration = Duration::from_millis(500);

/// The exit code if the config cannot be used.
const UNUSABLE: u8 = 2;

/// The exit code if another daemon runs as this server.
const REFUSED: u8 = 3;

/// The pause between two looks at the name of this host.
const LOOK: Duration = Duration::from_millis(200);

/// The names that hosts have until they get their own one, some seconds after the boot.
const UNNAMED: [&str; 4] = ["", "(none)", "localhost", "localhost.localdomain"];

/// Returns whether a config can be used, and only the name of this host is missing.
fn is_unnamed(from: &ConfigArgs) -> bool {
    let name = rustix::system::uname();
    UNNAMED.iter().any(|unnamed| name.nodename().to_bytes() == unnamed.as_bytes())
        && config::look(from).is_ok_and(|read| read.elsewhere)
}

pub fn run(config: PathBuf, args: DaemonArgs) -> Outcome {
    let meeting = meeting::meet(&config, &args)?;
    let config = meeting.as_ref().map_or(config, |meeting| meeting.config.clone());
    let from = ConfigArgs { config, id: args.id.clone() };
    let mut waits = false;
    let mut read = loop {
        match config::read_any(&from) {
            Ok(read) => break read,
            Err(Refused(text)) if !is_unnamed(&from) => {
                journal::say(Priority::Error, &text);
                return Ok(ExitCode::from(UNUSABLE));
            }
            Err(Refused(text)) => {
                if !std::mem::replace(&mut waits, true) {
                    journal::say(Priority::Warning, &format!("{text}\nwaiting for the name of this host"));
                }
                std::thread::sleep(LOOK);
            }
        }
    };
    let state_dir = paths::state_dir(&args.state)?;
    let dir = paths::server_dir(&state_dir, &read.config.my().id);
    let own = read.config.my().addr;
    let socket = args.state.socket.clone().unwrap_or_else(|| dir.join(paths::SOCKET));
    let Some(others) = join::enter(&mut read, &args, [&state_dir, &dir], &socket)? else {
        return Ok(ExitCode::SUCCESS);
    };
    if let Some(meeting) = meeting {
        meeting.joined()?;
    }
    let Read { config, warnings, scripts, known, file, mut local, files, .. } = read;
    privileges::prepare(&config.privilege_plan(), [&state_dir, &dir])?;
    let state = state::State::open(&dir)?;
    let mut notes = Vec::new();
    // Another start would fail in the same way. The exit code says so to the supervisor.
    let unusable = |invalid: catalog::Invalid| Failure { code: UNUSABLE, error: invalid.into() };
    let stored = state.catalog(&mut notes)?;
    // The config of the last life, if the file may change it.
    let outdated = stored.as_ref().filter(|stored| !file.is_empty() && *stored.file() != file);
    let last_config = outdated.and_then(|stored| catalog::config(stored, &local).ok());
    let watched = last_config.map(|config| WatchedNames::of(&config));
    let mut begun = catalog::begin(&file, &local, stored).map_err(unusable)?;
    let watched = watched.unwrap_or_else(|| WatchedNames::of(&begun.config));
    let running = begun.catalog.file().version;
    let ignored = (!file.is_empty() && file.version < running).then_some((file.version, running));
    begun.notes.extend(notes);
    let last = moved::last_address(&dir);
    begun.listen(&mut local, own, last, |addr| is_here(addr.ip()));
    // The cluster's config may need more privileges than the file alone. This has to happen before
    // there is another thread, because that one would keep all of them.
    let privileges = privileges::give_up(&begun.config, [&state_dir, &dir])?;
    let level = args.log_level.map_or(begun.config.log_level, LogLevel::from);
    let log = log::start(args.log, level);
    match args.log {
        LogFormat::Text if !warnings.is_empty() && level <= LogLevel::Warning => config::print(&warnings),
        LogFormat::Text => {}
        LogFormat::Json => warnings.iter().for_each(log::warning),
    }
    if !own_name::find(&mut begun, &local, [Some(own), last], &socket)? {
        return Ok(ExitCode::SUCCESS);
    }
    moved::keep_address(&dir, begun.config.my().addr);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = local.with_members(runtime.block_on(others.find()));
    // The daemon also starts if it cannot reach the service manager: its items matter more.
    let service = Service::from_environment().unwrap_or_else(|error| {
        tracing::warn!("{error:#}; running without");
        None
    });
    let beside = from.config.parent().unwrap_or(Path::new("")).to_owned();
    let federation_key = federation::key(&config, &beside)?;
    let look = paths::look_socket(&state_dir, &config.my().id);
    let host = DaemonParts {
        dir,
        socket,
        look,
        beside,
        state,
        privileges,
        service,
        federation_key,
        ignored,
        watched,
    };
    let result = runtime.block_on(start((begun, local), scripts, (files, known), host));
    // Drops the tasks that still run, and writes the last lines of the log.
    runtime.shutdown_background();
    drop(log);
    result
}

/// The parts of the daemon that exist before its node.
struct DaemonParts {
    /// This server's folder of the state dir.
    dir: PathBuf,
    /// The socket for tools.
    socket: PathBuf,
    /// The socket by which every user of the host may look.
    look: PathBuf,
    /// The folder of the config.
    beside: PathBuf,
    state: state::State,
    privileges: privileges::Kept,
    service: Option<Service>,
    federation_key: Option<ClusterKey>,
    /// The version of the config file here and that of the cluster, if this one is ignored.
    ignored: Option<(u64, u64)>,
    /// The items that the record of outages knows from the last life.
    watched: WatchedNames,
}

async fn start(
    (begun, local): (catalog::Begun, catalog::Local),
    scripts: Scripts,
    files: (Files, Vec<catalog::Known>),
    host: DaemonParts,
) -> Outcome {
    let DaemonParts {
        dir,
        socket,
        look,
        beside,
        state,
        privileges,
        service,
        federation_key,
        ignored,
        watched,
    } = host;
    begun.notes.iter().for_each(|note| tracing::warn!("{note}"));
    let config = Arc::new(begun.config);
    privileges::log(&privileges.status);
    let builder = Flip::builder(Arc::clone(&config)).bind().await?;
    let sockets = [Socket::bind(&socket)?, Socket::to_look(&look)];
    let tcp = match &config.admin {
        Some(admin) => Some(Tcp::bind(Access::read(admin, &beside)?).await?),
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
    let disk = disk::Disk::begin(&state, generation, longest, &config);
    let keys = state.keys()?;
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
        .commands_left(state.commands_left())
        .kept(privileges.plan())
        .marks(state.marks()?);
    let (builder, writer) = (builder.catalog(begun.catalog, local), state.writer()?);
    if config.is_urgent() {
        raise_priority();
    }
    let access = tcp.as_ref().map(Tcp::access);
    let file_key = FileKey::default();
    let reload =
        Arc::new(Reload::new(files, engine, plugins.clone(), access, builder.handle(), file_key.clone()));
    let (host, limit) = (host::FoundProblems::default(), config.timing.hook_timeout);
    tokio::spawn(host.clone().watch(builder.handle()));
    let pools = pool::Troubles::default();
    tokio::spawn(pool::watch(builder.handle(), pools.clone(), dir.clone()));
    let own = config.federation.clone().zip(federation_key);
    let federation = own.map(|(own, key)| Federation::new(own, key, builder.handle()));
    let sites = federation.clone();
    let recorder = Recorder::open(&dir, builder.handle());
    tokio::spawn(recorder.clone().run(watched));
    let members = moved::MovedMembers::new(&dir);
    let parts = Parts {
        state,
        disk,
        host,
        pools,
        sites,
        writer,
        plugins,
        limit,
        privileges,
        service,
        file_key,
        recorder: recorder.clone(),
        members,
        ignored,
    };
    let (surroundings, changes) = Surroundings::new(parts);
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
    ([mut socket, mut read_only], tcp): ([Socket; 2], Option<Tcp>),
    (reload, federation, recorder): (Arc<Reload>, Option<Federation>, Recorder),
    changes: watch::Receiver<Option<Arc<Snapshot>>>,
) -> Outcome {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let mut announce = signal(SignalKind::user_defined1())?;
    let node = flip.handle();
    tokio::spawn(thaw::watch(node.clone()));
    tokio::spawn(troubles::watch(node.clone()));
    if let Some(federation) = &federation {
        tokio::spawn(federation.clone().run());
    }
    let api = Api::new(node.clone(), Arc::clone(&reload), (federation, recorder.clone()), changes);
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
            Some(()) = either(&mut terminate, &mut interrupt) => match asked {
                None => {
                    tracing::info!("asked to end: releasing all items and saying goodbye");
                    asked = Some(clock::now());
                    node.leave();
                }
                Some(first) if clock::now().since(first) < SAME_WISH => {}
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
                Ok(End::Left | End::Aborted) => {
                    recorder.end();
                    api.finish().await;
                    Ok(ExitCode::SUCCESS)
                }
                Err(error @ Error::Refused { .. }) => Err(Failure { code: REFUSED, error: error.into() }),
                Err(error) => Err(error.into()),
            },
        }
    }
}

async fn either(one: &mut Signal, other: &mut Signal) -> Option<()> {
    tokio::select! {
        received = one.recv() => received,
        received = other.recv() => received,
    }
}

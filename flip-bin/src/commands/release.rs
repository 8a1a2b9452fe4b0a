//! `flip release`: removes the addresses that a dead daemon left on this host. It needs no daemon,
//! because flip's addresses carry a mark in the kernel. For the items of scripts, it starts a
//! [guard](crate::guard).
//!
//! systemd runs it from `ExecStopPost=` with `--unless-restarted`. That option keeps the addresses
//! in two cases: if the config says so (`on_exit`), and if the daemon has crashed after a
//! successful start, because systemd then restarts it.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use flip_core::catalog;
use flip_core::config::{OnExit, ReleaseMechanism};
use flip_systems::flip::files::{ConfigBundle, stored_catalog};
use flip_systems::internal::{HostMark, MAX_MARKS};
use flip_systems::ip;
use rustix::fs::{FlockOperation, flock};

use crate::cli::{ConfigArgs, ReleaseArgs};
use crate::commands::output::print_line;
use crate::config;
use crate::guard::{self, files::GuardFiles};
use crate::paths;
use crate::shared::journal::{self, SyslogPriority};
use crate::shared::outcome::{Failure, Outcome};

/// The exit code if something could not be removed.
const EXIT_INCOMPLETE: u8 = 1;
/// The exit code if a daemon runs.
const EXIT_DAEMON_RUNNING: u8 = 3;

/// A daemon that ran for less time has crashed at its start.
const STARTUP_CRASH_WINDOW: Duration = Duration::from_secs(10);

/// Runs `flip release`. Unless `--force` is given, it refuses while a daemon is running.
pub fn run(args: &ReleaseArgs) -> Outcome {
    let state_dir = paths::state_dir(&args.state)?;

    // With a usable config, only that server's addresses and folder are affected, else all are.
    let bundle = read_config(args);
    let dirs = match &bundle {
        Some(bundle) => vec![paths::server_dir(&state_dir, &bundle.config.my().id)],
        None => all_server_dirs(&state_dir),
    };
    let keeps_on_exit = args.unless_restarted
        && bundle.as_ref().is_some_and(|bundle| keeps_addresses_on_exit(bundle, &dirs[0]));
    let restart_follows =
        args.unless_restarted && has_crashed() && dirs.iter().any(|dir| survived_startup(dir));

    // The locks keep daemons from starting until this command exits.
    let _locks = if args.force { Vec::new() } else { lock_out_daemons(&dirs, args.state.socket.as_deref())? };
    let guards = Guards::start(if args.force { &[] } else { &dirs }, restart_follows);

    // The restart waits for the guards. If that takes long, the others take the addresses over.
    let restart_timeout =
        bundle.as_ref().map_or(Duration::ZERO, |bundle| bundle.config.timing.ping_timeout / 4);
    let addresses = if keeps_on_exit {
        print_line("keeping the addresses, as configured by `on_exit`")
    } else if restart_follows && guards.end_within(restart_timeout) {
        print_line("keeping the addresses: systemd will restart the daemon")
    } else {
        remove_addresses(args, bundle.as_ref())
    };

    if guards.wait() { addresses } else { addresses.and(Ok(ExitCode::from(EXIT_INCOMPLETE))) }
}

/// The guards that take the items of scripts down, one for each server that has left some.
struct Guards {
    threads: Vec<JoinHandle<io::Result<ExitStatus>>>,
    /// Is disconnected when all have ended.
    running: mpsc::Receiver<Infallible>,
}

impl Guards {
    fn start(dirs: &[PathBuf], restart_follows: bool) -> Self {
        let (sender, running) = mpsc::channel();
        let mut threads = Vec::new();
        for files in
            dirs.iter().map(|dir| GuardFiles::new(dir)).filter(|files| !files.recorded_items().is_empty())
        {
            let sender = sender.clone();
            threads.push(std::thread::spawn(move || {
                let _sender = sender;
                guard::spawn_for_release(&files, &files.lock()?, restart_follows)?.wait()
            }));
        }
        Self { threads, running }
    }

    fn end_within(&self, timeout: Duration) -> bool {
        self.running.recv_timeout(timeout) == Err(mpsc::RecvTimeoutError::Disconnected)
    }

    /// Returns whether all items are down.
    fn wait(self) -> bool {
        let mut are_all_down = true;
        for result in self.threads.into_iter().map(JoinHandle::join) {
            if let Ok(Err(error)) = &result {
                journal::log(SyslogPriority::Error, &format!("error: cannot run the `down` hooks: {error}"));
            }
            are_all_down &= matches!(result, Ok(Ok(status)) if status.success());
        }
        are_all_down
    }
}

fn remove_addresses(args: &ReleaseArgs, bundle: Option<&ConfigBundle>) -> Outcome {
    let mut marks = match bundle {
        Some(bundle) => vec![config::last_mark(&bundle.config, &args.state)],
        None => Vec::from_iter(0..usize::from(MAX_MARKS)),
    };
    // This server's daemon does not run, so such a mark is that of another cluster.
    marks.retain(|mark| args.force || !HostMark::is_held(*mark));

    // `release_items` spares the connections that are still draining after a graceful stop.
    let release = if args.unless_restarted { ip::release_items } else { ip::release };
    // One pass will do for all marks. On a router, each takes long.
    let is_all = marks.len() == usize::from(MAX_MARKS);
    let passes = if is_all { vec![None] } else { marks.into_iter().map(Some).collect() };

    let mut found = Vec::new();
    for mark in passes {
        found.extend(release(mark).context("cannot list the addresses of this host")?);
    }

    let failures = print_results(&found)?;
    Ok(ExitCode::from(if failures > 0 { EXIT_INCOMPLETE } else { 0 }))
}

/// Reads the config of `--config`, and only warns if it is invalid. The daemon is dead and another
/// host may have taken its addresses, so removing them cannot wait until the config is corrected.
fn read_config(args: &ReleaseArgs) -> Option<ConfigBundle> {
    let file = args.config.as_ref()?;
    let config_args = ConfigArgs { config: file.clone(), id: args.id.clone() };
    let bundle = config::read_for_this_server(&config_args, &args.state).ok();
    if bundle.is_none() {
        let file = file.display();
        let text = format!(
            "warning: cannot use {file} (see `flip check`): removing the addresses of all flip daemons on \
             this host"
        );
        journal::log(SyslogPriority::Warning, &text);
    }
    bundle
}

/// Returns whether the daemon leaves all addresses up when it exits. A command may have changed
/// `on_exit`, so this also reads the catalog in `dir`.
fn keeps_addresses_on_exit(bundle: &ConfigBundle, dir: &Path) -> bool {
    let stored = stored_catalog(dir, &bundle.local);
    let startup =
        stored.and_then(|stored| catalog::load_at_start(&bundle.file, &bundle.local, Some(stored)).ok());
    let config = startup.as_ref().map_or(&bundle.config, |startup| &startup.config);

    let mut ip_systems = config
        .my()
        .systems
        .iter()
        .filter_map(|at| config.systems.get(*at))
        .filter(|system| system.release == ReleaseMechanism::Kernel)
        .peekable();
    ip_systems.peek().is_some() && ip_systems.all(|system| system.hooks.on_exit == OnExit::Keep)
}

/// Returns whether the daemon crashed in a way after which systemd starts it again
/// (`Restart=on-failure`, systemd.exec(5)). A daemon that exited with an error may well do so
/// again, and one that was stopped is not started again.
fn has_crashed() -> bool {
    std::env::var("SERVICE_RESULT")
        .is_ok_and(|result| ["signal", "core-dump", "watchdog", "oom-kill"].contains(&result.as_str()))
}

/// Returns whether the last daemon of this folder ran for a while. If so, the next one will
/// probably not crash at its start either.
fn survived_startup(dir: &Path) -> bool {
    // The daemon writes this file when it starts.
    let started = dir.join("generation").metadata().and_then(|file| file.modified());
    started.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > STARTUP_CRASH_WINDOW))
}

/// Returns the folders of all servers whose daemons ever used this state dir.
fn all_server_dirs(state_dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
    let mut dirs: Vec<_> =
        entries.map(|entry| entry.path()).filter(|dir| dir.join("lock").exists()).collect();
    dirs.sort();
    dirs
}

/// Locks the folders of the servers. Fails if a daemon runs in one, or listens on `socket`.
fn lock_out_daemons(dirs: &[PathBuf], socket: Option<&Path>) -> Result<Vec<File>, Failure> {
    let mut locks = Vec::new();
    for dir in dirs {
        locks.extend(lock(dir)?);
    }

    if let Some(socket) = socket
        && UnixStream::connect(socket).is_ok()
    {
        return Err(daemon_running_error(&format!("a daemon is listening on {}", socket.display())));
    }
    Ok(locks)
}

/// Takes the lock of a server's folder. A daemon holds it for as long as it runs, even if it is
/// suspended and does not answer.
fn lock(dir: &Path) -> Result<Option<File>, Failure> {
    let path = dir.join("lock");
    let file = match File::open(&path) {
        Ok(file) => file,
        // No daemon has ever run here.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(anyhow!(error).context(format!("cannot open {}", path.display())).into()),
    };

    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let pid = std::fs::read_to_string(&path).unwrap_or_default();
            let pid = pid.trim();
            let dir = dir.display();
            Err(daemon_running_error(&format!("a daemon (process {pid}) is using the state dir {dir}")))
        }
        Err(error) => Err(anyhow!(error).context(format!("cannot lock {}", path.display())).into()),
    }
}

fn daemon_running_error(what: &str) -> Failure {
    let help = "stop the daemon (this releases all items), or use --force";
    Failure { code: EXIT_DAEMON_RUNNING, error: anyhow!("{what}: {help}") }
}

/// Prints a line for each removal, and returns the number of those that failed.
fn print_results(found: &[ip::RemovalResult]) -> io::Result<usize> {
    let mut out = io::stdout().lock();
    let mut failures = 0;
    for removed in found {
        match &removed.error {
            None => writeln!(out, "removed {}", removed.what)?,
            Some(error) => {
                failures += 1;
                writeln!(io::stderr(), "error: cannot remove {}: {}", removed.what, describe_error(error))?;
            }
        }
    }

    if found.is_empty() {
        writeln!(out, "no flip addresses found on this host")?;
    }
    Ok(failures)
}

fn describe_error(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "CAP_NET_ADMIN is missing: run this as root".to_owned(),
        _ => error.to_string(),
    }
}

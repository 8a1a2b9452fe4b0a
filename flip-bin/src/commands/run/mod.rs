//! `flip run`: runs a command only while this server holds an item.
//!
//! | state | ends with |
//! | --- | --- |
//! | waits for the item | `here`, or the item is gone |
//! | runs the command | the command, `leaving`, or no renewal for two thirds of the lease |
//! | ends the command: SIGTERM, later SIGKILL | nothing of it is left |
//!
//! Without a command, it carries out what has to come before the item's address (`first`).
//!
//! Whatever keeps this process from acting, [`kill_timer`] ends it and the command together.

mod connection;
mod first;
mod remote_holder;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use flip_core::Time;
use flip_core::lease::{Deadline, KillSchedule as Moments, LeaseStatus};
use flip_systems::run::egress_fence::EgressFence;
use flip_systems::run::supervisor::{
    self, CommandExit, CommandSpec, Containment, KillTimer, ProcessTree, ReceivedSignal, SignalFd,
};
use flip_systems::{clock, privileges};

use crate::cli::{RunArgs, StateArgs};
use crate::client::ApiClient;
use crate::paths;
use crate::shared::api::RunQuery as Said;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::ServiceNotifier;
use connection::RunConnection;
use first::Prerequisites;
use remote_holder::{RemoteHolderCheck, RemoteHolderStatus};

/// The exit code if this server may not run the command any more.
const EXIT_ITEM_LOST: u8 = 124;
/// The exit code if `flip run` itself cannot work.
const EXIT_INTERNAL_ERROR: u8 = 125;
/// The pause between two attempts to reach the daemon.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for an answer if the caller does not want to wait for the item.
const DAEMON_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command without a lease goes on after a daemon that has just started does not have
/// its item yet.
const DAEMON_RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);

pub fn run(args: &RunArgs) -> Outcome {
    supervise(args).map_err(|error| Failure { code: EXIT_INTERNAL_ERROR, error })
}

fn supervise(args: &RunArgs) -> anyhow::Result<ExitCode> {
    let user = args.user.as_deref().map(privileges::find_user).transpose()?;
    let order = CommandSpec { command: args.command.clone(), user };
    let is_first = args.command.is_empty();
    let shelter =
        if is_first { supervisor::detect_containment_for_first() } else { supervisor::detect_containment() };
    let shelter = shelter.map_err(|error| {
        anyhow!(
            "cannot make a PID namespace for the command: {error}; run this as root with CAP_SYS_ADMIN, in a unit \
             without RestrictNamespaces= and with --user in place of User=, or as the first process of a container"
        )
    })?;
    let signals = SignalFd::open().context("cannot wait for signals")?;
    let fuse = KillTimer::new().context("cannot make a timer")?;
    let since = clock::now();
    let mut watch = CommandSupervisor {
        args,
        kill_timer: fuse,
        egress_fence: None,
        socket: None,
        connection: None,
        last_connect_attempt: None,
        started_at: since,
        wait_logged: false,
        job: None,
        remote_holder: None,
        first: is_first.then(Prerequisites::default),
    };
    let outcome = watch.run(&order, shelter, &signals);
    // While something may still run, silence is the right word.
    if let Some(line) = watch.connection.filter(|_| watch.job.is_none()) {
        line.report_exit();
    }
    outcome
}

/// A running command.
struct RunningJob {
    processes: ProcessTree,
    /// How long it may run.
    deadline: Deadline,
    /// Since when it is to end.
    stopping_since: Option<Time>,
    killed: bool,
    /// Since when the daemon does not have the item of a command without a lease.
    away_since: Option<Time>,
}

/// The consequence of a word of the daemon.
enum RunAction {
    Continue,
    Start(Deadline),
    Exit(ExitCode),
}

struct CommandSupervisor<'a> {
    args: &'a RunArgs,
    kill_timer: KillTimer,
    egress_fence: Option<EgressFence>,
    /// The socket of the daemon that was asked last.
    socket: Option<PathBuf>,
    connection: Option<RunConnection>,
    last_connect_attempt: Option<Time>,
    started_at: Time,
    /// True if the caller knows that this waits.
    wait_logged: bool,
    job: Option<RunningJob>,
    /// Whether the command is another server's business, if the caller does not want to wait.
    remote_holder: Option<RemoteHolderCheck>,
    /// The commands that it runs if it has none of its own.
    first: Option<Prerequisites>,
}

impl CommandSupervisor<'_> {
    /// Runs the command while this server holds the item, and returns the exit code.
    fn run(
        &mut self,
        order: &CommandSpec,
        shelter: Containment,
        signals: &SignalFd,
    ) -> anyhow::Result<ExitCode> {
        loop {
            let now = clock::now();
            while let Some(signal) = signals.next() {
                match (signal, &mut self.job) {
                    (ReceivedSignal::Child, Some(job)) => {
                        let Some(ended) = job.processes.ended().context("cannot wait for the command")?
                        else {
                            continue;
                        };
                        let told = job.stopping_since.is_some();
                        self.job = None;
                        self.forward_progress();
                        if told {
                            return Ok(ExitCode::from(EXIT_ITEM_LOST));
                        }
                        if let Some(silence) = self.egress_fence.take() {
                            silence.end();
                        }
                        return Ok(exit_code(ended));
                    }
                    (ReceivedSignal::ForCommand(signal), Some(job)) => job.processes.signal(signal),
                    (ReceivedSignal::ForCommand(signal) | ReceivedSignal::ToAll(signal), None)
                        if supervisor::is_fatal_signal(signal) =>
                    {
                        return Ok(signal_exit_code(signal));
                    }
                    _ => {}
                }
            }
            for tenure in self.receive_statuses(now)? {
                match self.handle_status(tenure, now) {
                    RunAction::Continue => {}
                    RunAction::Exit(code) => return Ok(code),
                    RunAction::Start(term) => {
                        self.egress_fence = EgressFence::new().unwrap_or_else(|error| {
                            self.log(&format!("data in its sockets may leave after its lease: {error}"));
                            None
                        });
                        // The fuse comes first: this process may be stopped at any moment.
                        self.arm_kill_timer(term)?;
                        let running = match &mut self.first {
                            Some(first) => first.start(shelter)?,
                            None => {
                                // Such a job often has to tell a service of its host something.
                                let is_free = self.args.no_wait && term.until.is_none();
                                let shelter = if is_free { Containment::Group } else { shelter };
                                ProcessTree::start(order, shelter).context("cannot start the command")?
                            }
                        };
                        self.job = Some(RunningJob {
                            processes: running,
                            deadline: term,
                            stopping_since: None,
                            killed: false,
                            away_since: None,
                        });
                    }
                }
            }
            if let Some(code) = self.clean_up()? {
                return Ok(code);
            }
            if let Some(code) = self.check_remote_holder(now) {
                return Ok(code);
            }
            self.forward_progress();
            let due = self.handle_timeouts(now);
            let files = [
                self.connection.as_ref().map(std::os::fd::AsFd::as_fd),
                self.first.as_ref().and_then(Prerequisites::progress_fd),
            ];
            supervisor::wait_for_any(signals, files, due.since(clock::now())).context("cannot wait")?;
        }
    }

    /// Returns what the daemon has said, and connects to it if necessary.
    fn receive_statuses(&mut self, now: Time) -> anyhow::Result<Vec<LeaseStatus>> {
        if self.connection.is_none()
            && self.last_connect_attempt.is_none_or(|last| now.since(last) >= RECONNECT_INTERVAL)
        {
            self.last_connect_attempt = Some(now);
            match self.connect() {
                Ok(line) => self.connection = Some(line),
                Err(error) => self.handle_no_daemon(now, error)?,
            }
        }
        let Some(line) = &mut self.connection else { return Ok(Vec::new()) };
        let said = match line.receive() {
            Ok(said) => said,
            Err(error) => {
                self.connection = None;
                // One that ends closes its connections, which is not worth a word.
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    self.handle_no_daemon(now, error.into())?;
                }
                return Ok(Vec::new());
            }
        };
        let mut tenures = Vec::new();
        for said in said {
            match said {
                connection::RunEvent::LeaseStatus(tenure) => tenures.push(tenure),
                connection::RunEvent::First(commands) => {
                    if let Some(first) = &mut self.first {
                        first.set_commands(commands);
                    }
                }
                connection::RunEvent::Refused { status, why } => {
                    self.connection = None;
                    // A daemon that has just started may not have the cluster's items yet.
                    if status < 500 && self.job.is_none() {
                        return Err(anyhow!(why));
                    }
                    self.handle_no_daemon(now, anyhow!(why))?;
                }
            }
        }
        if tenures.is_empty()
            && self.args.no_wait
            && self.job.is_none()
            && now.since(self.started_at) > DAEMON_RESPONSE_TIMEOUT
        {
            return Err(anyhow!("the daemon does not answer"));
        }
        Ok(tenures)
    }

    fn connect(&mut self) -> anyhow::Result<RunConnection> {
        // While a command runs, nothing may wait for daemons that could be meant.
        let socket = match self.socket.take().filter(|_| self.job.is_some()) {
            Some(socket) => socket,
            None => self.find_socket()?,
        };
        let socket = &*self.socket.insert(socket);
        let term = self.job.as_ref().map(|job| job.deadline);
        if let Some(first) = self.first.as_mut().filter(|_| term.is_none()) {
            first.set_undo_log_path(socket, &self.args.item);
            first.undo_leftovers(Duration::from_secs(self.args.grace.into()))?;
        }
        let running = Said {
            grace_ms: u64::from(self.args.grace) * 1000,
            runs: term.is_some(),
            until_ns: term.and_then(|term| term.until).map(Time::as_nanos),
            first: self.first.is_some(),
            ready: self.first.as_ref().is_some_and(|first| first.ready),
        };
        let open = RunConnection::open(socket, &self.args.item, &running);
        let mut line = open.with_context(|| format!("no daemon at {}", socket.display()))?;
        if let Some(first) = self.first.as_ref().filter(|_| term.is_none()) {
            line.report(&first.cleanup_report());
        }
        Ok(line)
    }

    /// Undoes what an earlier `flip run` has left, as far as that is due. Returns the exit code if
    /// this one is to end.
    fn clean_up(&mut self) -> anyhow::Result<Option<ExitCode>> {
        let (Some(first), Some(line), None) = (&mut self.first, &mut self.connection, &self.job) else {
            return Ok(None);
        };
        if first.undo_leftovers(Duration::from_secs(self.args.grace.into()))? {
            line.report(&first.cleanup_report());
        }
        Ok(first.got_sigterm().then(|| signal_exit_code(supervisor::SIGTERM)))
    }

    /// Finds the socket of the daemon.
    fn find_socket(&self) -> anyhow::Result<PathBuf> {
        let mut state = self.args.state.clone();
        // systemd sets this variable for the folder of the unit, which is not that of the daemon.
        if state.state_dir.is_none() && std::env::var_os("STATE_DIRECTORY").is_some() {
            state.state_dir = Some(PathBuf::from(paths::ROOT_STATE_DIR));
        }
        paths::find_socket(&state, self.args.id.as_deref())
    }

    /// Handles that no daemon answers: it may come later.
    fn handle_no_daemon(&mut self, now: Time, error: anyhow::Error) -> anyhow::Result<()> {
        if self.job.is_some() {
            return Ok(());
        }
        if self.args.no_wait && now.since(self.started_at) > DAEMON_RESPONSE_TIMEOUT {
            return Err(error);
        }
        if !self.args.no_wait && !std::mem::replace(&mut self.wait_logged, true) {
            self.log(&format!("waiting for the daemon: {error:#}"));
            notify_service_manager(&format!("waits for the daemon to run {}", self.args.item));
        }
        Ok(())
    }

    /// Decides what follows from a word of the daemon.
    fn handle_status(&mut self, tenure: LeaseStatus, now: Time) -> RunAction {
        let Some(job) = &mut self.job else {
            return match tenure {
                LeaseStatus::Here(term) if may_start(term, now) => RunAction::Start(term),
                // Its next renewal comes soon.
                LeaseStatus::Here(_) => RunAction::Continue,
                LeaseStatus::Unknown => {
                    self.log("the item is not in the config any more");
                    RunAction::Exit(ExitCode::from(EXIT_ITEM_LOST))
                }
                LeaseStatus::Away | LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) if self.args.no_wait => {
                    self.remote_holder.get_or_insert(RemoteHolderCheck::new(now));
                    RunAction::Continue
                }
                LeaseStatus::Away | LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) => {
                    if !std::mem::replace(&mut self.wait_logged, true) {
                        self.log("waiting until this server holds the item");
                        notify_service_manager(&format!("waits until this server holds {}", self.args.item));
                    }
                    RunAction::Continue
                }
            };
        };
        match tenure {
            LeaseStatus::Here(term) | LeaseStatus::Leaving(term) => {
                (job.deadline, job.away_since) = (term, None);
                // An old fuse only acts too early.
                let _ = self.arm_kill_timer(term);
            }
            // A daemon that has just started has no items yet. The lease goes on until its end.
            LeaseStatus::Away | LeaseStatus::Coming(_) => drop(job.away_since.get_or_insert(now)),
            LeaseStatus::Unknown => {}
        }
        match tenure {
            LeaseStatus::Leaving(_) => self.terminate(now, "the item leaves this server"),
            LeaseStatus::Unknown => self.terminate(now, "the item is not in the config any more"),
            LeaseStatus::Here(_) | LeaseStatus::Away | LeaseStatus::Coming(_) => {}
        }
        RunAction::Continue
    }

    /// Returns the exit code if no command has to run here.
    fn check_remote_holder(&mut self, now: Time) -> Option<ExitCode> {
        let elsewhere = self.remote_holder.as_mut().filter(|_| self.job.is_none())?;
        let state = StateArgs { socket: self.socket.clone(), ..self.args.state.clone() };
        let client = || ApiClient::from_state_dir(&state, self.args.id.as_deref()).ok();
        match elsewhere.poll(client, &self.args.item, now) {
            RemoteHolderStatus::Undecided => None,
            RemoteHolderStatus::HeldElsewhere => Some(ExitCode::SUCCESS),
            RemoteHolderStatus::Unheld => {
                self.log("no server holds the item, so the command runs nowhere: see `flip why`");
                Some(ExitCode::from(EXIT_INTERNAL_ERROR))
            }
        }
    }

    /// Moves the ends of the command and of its network.
    fn arm_kill_timer(&self, term: Deadline) -> anyhow::Result<()> {
        let burns = term.until.map(|until| Moments::new(until, term.lease).burn);
        self.kill_timer.set(burns).context("cannot set a timer")?;
        let silence = self.egress_fence.as_ref().map_or(Ok(()), |silence| silence.set(term.until));
        silence.context("cannot set the end of the command's network")
    }

    /// Passes on how far the commands of `first` are.
    fn forward_progress(&mut self) {
        for said in self.first.as_mut().map(Prerequisites::read_progress).unwrap_or_default() {
            if let Some(line) = &mut self.connection {
                line.report(&said);
            }
        }
    }

    /// Asks the command to end, if that was not done before.
    fn terminate(&mut self, now: Time, why: &str) {
        let Some(job) = self.job.as_mut().filter(|job| job.stopping_since.is_none()) else { return };
        job.stopping_since = Some(now);
        job.processes.signal(supervisor::SIGTERM);
        self.log(&format!("{why}: ending the command"));
    }

    /// Does what is due, and returns when it has to look again.
    fn handle_timeouts(&mut self, now: Time) -> Time {
        let again = now
            + match (&self.connection, &self.remote_holder) {
                (Some(_), Some(_)) => remote_holder::POLL_INTERVAL,
                (Some(_), None) if self.first.as_ref().is_some_and(Prerequisites::has_leftovers) => {
                    first::STOP_RETRY_DELAY
                }
                (Some(_), None) => DAEMON_RESPONSE_TIMEOUT,
                (None, _) => RECONNECT_INTERVAL,
            };
        let Some(job) = self.job.as_ref().filter(|job| !job.killed) else { return again };
        let moments = job.deadline.until.map(|until| Moments::new(until, job.deadline.lease));
        let ask = match moments {
            Some(moments) => Some(moments.ask),
            None => job.away_since.map(|since| since + DAEMON_RESTART_GRACE_PERIOD),
        };
        if ask.is_some_and(|ask| ask <= now) {
            self.terminate(now, "this server may not hold the item any more");
        }
        let Some(job) = &mut self.job else { return again };
        let lease_ends = moments.map(|moments| moments.kill);
        let grace_ends = job.stopping_since.map(|since| since + Duration::from_secs(self.args.grace.into()));
        let kill = lease_ends.into_iter().chain(grace_ends).min();
        if kill.is_some_and(|kill| kill <= now) {
            job.killed = true;
            job.stopping_since.get_or_insert(now);
            job.processes.kill();
            self.forward_progress();
            if let (Some(first), Some(line)) = (&self.first, &mut self.connection)
                && !first.is_stuck
            {
                line.report("stuck the `stop` commands have not ended in time; `flip run --grace SECONDS` gives them more");
            }
            self.log("the command has not ended in time: killing it");
            return again;
        }
        let ask = ask.filter(|_| job.stopping_since.is_none());
        [ask, kill, Some(again)].into_iter().flatten().min().unwrap_or(again)
    }

    fn log(&self, what: &str) {
        // In one piece, because the command writes there too. A closed standard error is no reason
        // to fail.
        let _ = io::stderr().write_all(format!("flip run: {}: {what}\n", self.args.item).as_bytes());
    }
}

/// Returns whether enough of a lease is left to begin.
fn may_start(term: Deadline, now: Time) -> bool {
    term.until.is_none_or(|until| now <= Moments::new(until, term.lease).begin)
}

/// Returns the exit code for the end of a command, as shells have it.
fn exit_code(ended: CommandExit) -> ExitCode {
    match ended {
        CommandExit::Code(code) => ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)),
        CommandExit::Signal(signal) => signal_exit_code(signal),
    }
}

fn signal_exit_code(signal: i32) -> ExitCode {
    ExitCode::from(u8::try_from(128 + signal).unwrap_or(u8::MAX))
}

/// Tells a service manager that the unit is ready although its command does not run: otherwise the
/// unit would count as failed on every server but one.
fn notify_service_manager(status: &str) {
    if let Ok(Some(mut service)) = ServiceNotifier::from_environment() {
        service.notify_waiting(status, true);
    }
}

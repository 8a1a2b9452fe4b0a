//! `flip run`: runs a command only while this server holds an item.
//!
//! | state | ends with |
//! | --- | --- |
//! | waits for the item | `here`, or the item is gone |
//! | runs the command | the command, `leaving`, or no renewal for two thirds of the lease |
//! | stops the command: SIGTERM, later SIGKILL | all its processes have exited |
//!
//! Without a command, it runs the item's `first` commands, which precede its address.
//!
//! If this process hangs or is suspended, a [`KillTimer`] kills it together with the command.

mod connection;
mod first;
mod remote_holder;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use flip_core::Time;
use flip_core::internal::lease::{Deadline, KillSchedule, LeaseStatus};
use flip_systems::internal::{clock, privileges};
use flip_systems::run::egress_fence::EgressFence;
use flip_systems::run::supervisor::{
    self, CommandExit, CommandSpec, Containment, KillTimer, ProcessTree, ReceivedSignal, SignalFd,
};

use crate::cli::{RunArgs, StateArgs};
use crate::client::ApiClient;
use crate::paths;
use crate::shared::api::RunQuery;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::ServiceNotifier;
use connection::{RunConnection, RunEvent};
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
/// How long a command without a lease keeps running while a restarted daemon does not hold its item
/// yet.
const DAEMON_RESTART_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// A command that fails within this time has failed to start.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);
/// How long the commands of `first` wait for their address to leave, after this process was told to stop.
const ADDRESS_REMOVAL_TIMEOUT: Duration = Duration::from_secs(2);

pub fn run(args: &RunArgs) -> Outcome {
    supervise(args).map_err(|error| Failure { code: EXIT_INTERNAL_ERROR, error })
}

fn supervise(args: &RunArgs) -> Result<ExitCode> {
    let user = args.user.as_deref().map(privileges::find_user).transpose()?;
    let spec = CommandSpec { command: args.command.clone(), user };
    let is_first = args.command.is_empty();
    let containment =
        if is_first { supervisor::detect_containment_for_first() } else { supervisor::detect_containment() };
    let containment = containment.map_err(|error| {
        anyhow!(
            "cannot create a PID namespace for the command: {error}; run this as root with CAP_SYS_ADMIN, \
             or as the first process of a container. In a systemd unit, remove RestrictNamespaces= and use \
             --user instead of User="
        )
    })?;
    let signals = SignalFd::open().context("cannot set up signal handling")?;
    let kill_timer = KillTimer::new().context("cannot create a timer")?;

    let mut runner = CommandSupervisor {
        args,
        kill_timer,
        egress_fence: None,
        socket: None,
        connection: None,
        last_connect_attempt: None,
        started_at: clock::now(),
        wait_logged: false,
        job: None,
        remote_holder: None,
        first: is_first.then(Prerequisites::default),
    };
    let outcome = runner.run(&spec, containment, &signals);
    // Do not report an exit while a process may still be running.
    if runner.job.is_none()
        && let Some(connection) = runner.connection
    {
        connection.report_exit();
    }
    outcome
}

/// A running command.
struct RunningJob {
    processes: ProcessTree,
    /// How long it may run.
    deadline: Deadline,
    /// The fencing token in its environment.
    token: Option<u64>,
    started_at: Time,
    /// When this process got a signal that is meant to end the command.
    signalled_at: Option<Time>,
    /// When it was told to stop.
    stopping_since: Option<Time>,
    killed: bool,
    /// Since when the daemon has reported the item as not held here. Only used without a lease.
    away_since: Option<Time>,
}

/// What to do after a lease status from the daemon.
enum RunAction {
    Continue,
    Start(Deadline),
    Exit(ExitCode),
}

struct CommandSupervisor<'a> {
    args: &'a RunArgs,
    kill_timer: KillTimer,
    egress_fence: Option<EgressFence>,
    /// The socket of the daemon that was contacted last.
    socket: Option<PathBuf>,
    connection: Option<RunConnection>,
    last_connect_attempt: Option<Time>,
    started_at: Time,
    /// True once the wait has been logged.
    wait_logged: bool,
    job: Option<RunningJob>,
    /// With `--no-wait`: checks whether another server holds the item.
    remote_holder: Option<RemoteHolderCheck>,
    /// The item's `first` commands, which run if the command line has no command.
    first: Option<Prerequisites>,
}

impl CommandSupervisor<'_> {
    /// Runs the command while this server holds the item, and returns the exit code.
    fn run(&mut self, spec: &CommandSpec, containment: Containment, signals: &SignalFd) -> Result<ExitCode> {
        loop {
            let now = clock::now();
            while let Some(signal) = signals.next() {
                match (signal, &mut self.job) {
                    (ReceivedSignal::Child, Some(job)) => {
                        let ended = job.processes.ended();
                        let ended = ended.context("cannot get the exit status of the command")?;
                        let Some(exit) = ended else { continue };
                        return Ok(self.finish_job(exit, now));
                    }
                    (ReceivedSignal::ForCommand(signal), Some(job)) => {
                        let is_first_signal = job.signalled_at.is_none();
                        job.signalled_at =
                            job.signalled_at.or(supervisor::is_fatal_signal(signal).then_some(now));
                        let has_address = self.first.as_ref().is_some_and(|first| first.ready);
                        match &mut self.connection {
                            // The daemon removes the address, and then lets the service stop.
                            Some(connection)
                                if has_address && is_first_signal && signal == supervisor::SIGTERM =>
                            {
                                connection.report("failed it was told to stop");
                            }
                            _ => job.processes.signal(signal),
                        }
                    }
                    (ReceivedSignal::ForCommand(signal) | ReceivedSignal::ToAll(signal), None)
                        if supervisor::is_fatal_signal(signal) =>
                    {
                        return Ok(signal_exit_code(signal));
                    }
                    _ => {}
                }
            }
            for (lease, token) in self.receive_statuses(now)? {
                match self.handle_status(lease, token, now) {
                    RunAction::Continue => {}
                    RunAction::Exit(code) => return Ok(code),
                    RunAction::Start(deadline) => {
                        // In a planned move, the former holder has run the command already.
                        self.remote_holder.iter_mut().for_each(RemoteHolderCheck::expedite);
                        if self.check_remote_holder(now) == Some(ExitCode::SUCCESS) {
                            return Ok(ExitCode::SUCCESS);
                        }
                        self.egress_fence = EgressFence::new().unwrap_or_else(|error| {
                            self.log(&format!(
                                "cannot set up egress fencing, so buffered data may be sent \
                                after the lease expires: {error}"
                            ));
                            None
                        });
                        // Arm the timer first: this process may be suspended at any moment.
                        self.arm_kill_timer(deadline)?;
                        supervisor::set_fencing_token(token);
                        let processes = match &mut self.first {
                            Some(first) => first.start(containment)?,
                            None => {
                                // Such a job often signals a service on its host, which a PID
                                // namespace would prevent.
                                let needs_host_pids = self.args.no_wait && deadline.until.is_none();
                                let containment =
                                    if needs_host_pids { Containment::Group } else { containment };
                                ProcessTree::start(spec, containment).context("cannot start the command")?
                            }
                        };
                        self.job = Some(RunningJob {
                            processes,
                            deadline,
                            token,
                            started_at: now,
                            signalled_at: None,
                            stopping_since: None,
                            killed: false,
                            away_since: None,
                        });
                    }
                }
            }
            if let Some(code) = self.clean_up()?.or_else(|| self.check_remote_holder(now)) {
                return Ok(code);
            }
            self.forward_progress();
            let due = self.handle_timeouts(now);
            let connection = self.connection.as_ref().map(std::os::fd::AsFd::as_fd);
            let progress = self.first.as_ref().and_then(Prerequisites::progress_fd);
            supervisor::wait_for_any(signals, [connection, progress], due.since(clock::now()))
                .context("cannot wait for events")?;
        }
    }

    /// Returns the exit code for a command that has ended, and reports one that has failed to start.
    fn finish_job(&mut self, exit: CommandExit, now: Time) -> ExitCode {
        self.forward_progress();
        let Some(job) = self.job.take() else { return exit_code(exit) };
        if job.stopping_since.is_some() && (job.signalled_at.is_none() || self.first.is_none()) {
            return ExitCode::from(EXIT_ITEM_LOST);
        }
        if let Some(fence) = self.egress_fence.take().filter(|_| job.stopping_since.is_none()) {
            fence.end();
        }
        let is_worker = !self.args.no_wait && self.first.is_none() && job.signalled_at.is_none();
        if let Some(connection) =
            self.connection.as_mut().filter(|_| is_worker && exit != CommandExit::Code(0))
            && now.since(job.started_at) < STARTUP_PERIOD
        {
            connection.report(&format!("failed the command {exit} right after its start"));
        }
        exit_code(exit)
    }

    /// Returns the statuses received from the daemon, and connects to it if necessary.
    fn receive_statuses(&mut self, now: Time) -> Result<Vec<(LeaseStatus, Option<u64>)>> {
        if self.connection.is_none()
            && self.last_connect_attempt.is_none_or(|last| now.since(last) >= RECONNECT_INTERVAL)
        {
            self.last_connect_attempt = Some(now);
            match self.connect() {
                Ok(connection) => self.connection = Some(connection),
                Err(error) => self.handle_no_daemon(now, error)?,
            }
        }
        let Some(connection) = &mut self.connection else { return Ok(Vec::new()) };
        let events = match connection.receive() {
            Ok(events) => events,
            Err(error) => {
                self.connection = None;
                // A daemon that exits closes its connections, which is not worth logging.
                if error.kind() != io::ErrorKind::UnexpectedEof {
                    self.handle_no_daemon(now, error.into())?;
                }
                return Ok(Vec::new());
            }
        };
        let mut statuses = Vec::new();
        for event in events {
            match event {
                RunEvent::LeaseStatus(lease, token) => statuses.push((lease, token)),
                RunEvent::First(commands) => {
                    if let Some(first) = &mut self.first {
                        first.commands = commands;
                    }
                }
                RunEvent::Refused { status, why } => {
                    self.connection = None;
                    // A daemon that has just started may not have the cluster's items yet.
                    if status < 500 && self.job.is_none() {
                        return Err(anyhow!(why));
                    }
                    self.handle_no_daemon(now, anyhow!(why))?;
                }
            }
        }
        if statuses.is_empty()
            && self.job.is_none()
            && self.remote_holder.is_none()
            && self.has_timed_out(now)
        {
            return Err(anyhow!("the daemon does not answer"));
        }
        Ok(statuses)
    }

    fn connect(&mut self) -> Result<RunConnection> {
        // While a command runs, reuse the socket: searching for the daemon could block.
        let socket = match self.socket.take() {
            Some(socket) if self.job.is_some() => socket,
            _ => self.find_socket()?,
        };
        let socket = &*self.socket.insert(socket);
        let deadline = self.job.as_ref().map(|job| job.deadline);
        if deadline.is_none()
            && let Some(first) = &mut self.first
        {
            first.set_undo_log_path(socket, &self.args.item);
            first.undo_leftovers(Duration::from_secs(self.args.grace.into()))?;
        }
        let query = RunQuery {
            grace_ms: u64::from(self.args.grace) * 1000,
            runs: deadline.is_some(),
            until_ns: deadline.and_then(|deadline| deadline.until).map(Time::as_nanos),
            token: self.job.as_ref().and_then(|job| job.token),
            first: self.first.is_some(),
            ready: self.first.as_ref().is_some_and(|first| first.ready),
        };
        let open = RunConnection::open(socket, &self.args.item, &query);
        let mut connection = open.with_context(|| format!("no daemon at {}", socket.display()))?;
        if deadline.is_none()
            && let Some(first) = &self.first
        {
            connection.report(&first.cleanup_report());
        }
        Ok(connection)
    }

    /// Undoes what an earlier `flip run` has left, as far as that is due. Returns the exit code if
    /// this process must exit.
    fn clean_up(&mut self) -> Result<Option<ExitCode>> {
        let (Some(first), Some(connection), None) = (&mut self.first, &mut self.connection, &self.job) else {
            return Ok(None);
        };
        if first.undo_leftovers(Duration::from_secs(self.args.grace.into()))? {
            connection.report(&first.cleanup_report());
        }
        Ok(first.got_sigterm().then(|| signal_exit_code(supervisor::SIGTERM)))
    }

    /// Finds the socket of the daemon.
    fn find_socket(&self) -> Result<PathBuf> {
        let mut state = self.args.state.clone();
        // systemd sets this variable for the folder of the unit, which is not that of the daemon.
        if state.state_dir.is_none() && std::env::var_os("STATE_DIRECTORY").is_some() {
            state.state_dir = Some(PathBuf::from(paths::ROOT_STATE_DIR));
        }
        paths::find_socket(&state, self.args.id.as_deref())
    }

    /// Returns whether `--no-wait` has waited long enough for the daemon.
    fn has_timed_out(&self, now: Time) -> bool {
        self.args.no_wait && now.since(self.started_at) > DAEMON_RESPONSE_TIMEOUT
    }

    /// Handles an unreachable daemon, which may start later.
    fn handle_no_daemon(&mut self, now: Time, error: anyhow::Error) -> Result<()> {
        if self.job.is_some() {
            return Ok(());
        }
        if self.has_timed_out(now) {
            return Err(error);
        }
        if !self.args.no_wait && !std::mem::replace(&mut self.wait_logged, true) {
            self.log(&format!("waiting for the daemon: {error:#}"));
            notify_service_manager(&format!("waiting for the daemon before running {}", self.args.item));
        }
        Ok(())
    }

    /// Decides what to do after a lease status.
    fn handle_status(&mut self, lease: LeaseStatus, token: Option<u64>, now: Time) -> RunAction {
        let Some(job) = &mut self.job else {
            return match lease {
                LeaseStatus::Here(deadline) if may_start(deadline, now) => RunAction::Start(deadline),
                // Its next renewal comes soon.
                LeaseStatus::Here(_) => RunAction::Continue,
                LeaseStatus::Unknown => {
                    self.log("the item was removed from the config");
                    RunAction::Exit(ExitCode::from(EXIT_ITEM_LOST))
                }
                LeaseStatus::Away | LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) if self.args.no_wait => {
                    self.remote_holder.get_or_insert(RemoteHolderCheck::new(now));
                    RunAction::Continue
                }
                LeaseStatus::Away | LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) => {
                    if !std::mem::replace(&mut self.wait_logged, true) {
                        self.log("waiting until this server holds the item");
                        let item = &self.args.item;
                        notify_service_manager(&format!("waiting until this server holds {item}"));
                    }
                    RunAction::Continue
                }
            };
        };
        match lease {
            // The command must not outlive the lease that its token belongs to.
            LeaseStatus::Here(deadline) | LeaseStatus::Leaving(deadline)
                if deadline.until.is_some() && job.token.is_some_and(|own| token != Some(own)) =>
            {
                self.terminate(now, "the item has a new fencing token");
            }
            LeaseStatus::Here(deadline) | LeaseStatus::Leaving(deadline) => {
                (job.deadline, job.away_since) = (deadline, None);
                // A failure is safe: the old timer only fires earlier.
                let _ = self.arm_kill_timer(deadline);
            }
            // A daemon that has just started has no items yet. The lease stays valid until it
            // expires.
            LeaseStatus::Away | LeaseStatus::Coming(_) => drop(job.away_since.get_or_insert(now)),
            LeaseStatus::Unknown => self.terminate(now, "the item was removed from the config"),
        }
        if let LeaseStatus::Leaving(_) = lease {
            self.terminate(now, "the item is moving to another server");
        }
        RunAction::Continue
    }

    /// Returns the exit code if no command has to run here.
    fn check_remote_holder(&mut self, now: Time) -> Option<ExitCode> {
        let check = self.remote_holder.as_mut().filter(|_| self.job.is_none())?;
        let state = StateArgs { socket: self.socket.clone(), ..self.args.state.clone() };
        let client = || ApiClient::from_state_dir(&state, self.args.id.as_deref()).ok();
        match check.poll(client, &self.args.item, now) {
            RemoteHolderStatus::Undecided => None,
            RemoteHolderStatus::HeldElsewhere => Some(ExitCode::SUCCESS),
            RemoteHolderStatus::Unheld(why) => {
                self.log(&format!("{why}, so the command was not run: see `flip why`"));
                Some(ExitCode::from(EXIT_INTERNAL_ERROR))
            }
        }
    }

    /// Sets the kill timer and the egress fence to a new lease deadline.
    fn arm_kill_timer(&self, deadline: Deadline) -> Result<()> {
        let fires_at = deadline.until.map(|until| KillSchedule::new(until, deadline.lease).burn);
        self.kill_timer.set(fires_at).context("cannot set a timer")?;
        let fence = self.egress_fence.as_ref().map_or(Ok(()), |fence| fence.set(deadline.until));
        fence.context("cannot set the deadline after which the command's network traffic is blocked")
    }

    /// Forwards the progress of the `first` commands to the daemon.
    fn forward_progress(&mut self) {
        for line in self.first.as_mut().map(Prerequisites::read_progress).unwrap_or_default() {
            if let Some(connection) = &mut self.connection {
                connection.report(&line);
            }
        }
    }

    /// Sends SIGTERM to the command, once.
    fn terminate(&mut self, now: Time, why: &str) {
        let Some(job) = self.job.as_mut().filter(|job| job.stopping_since.is_none()) else { return };
        job.stopping_since = Some(now);
        job.processes.signal(supervisor::SIGTERM);
        self.log(&format!("{why}: stopping the command"));
    }

    /// Handles expired deadlines, and returns the next time to wake up.
    fn handle_timeouts(&mut self, now: Time) -> Time {
        let has_leftovers = self.first.as_ref().is_some_and(Prerequisites::has_leftovers);
        let poll_interval = match (&self.connection, &self.remote_holder) {
            (Some(_), Some(_)) => remote_holder::POLL_INTERVAL,
            (Some(_), None) if has_leftovers => first::STOP_RETRY_DELAY,
            (Some(_), None) => DAEMON_RESPONSE_TIMEOUT,
            (None, _) => RECONNECT_INTERVAL,
        };
        let next_poll = now + poll_interval;
        let Some(job) = self.job.as_ref().filter(|job| !job.killed) else { return next_poll };
        let schedule = job.deadline.until.map(|until| KillSchedule::new(until, job.deadline.lease));
        let terminate_at = match schedule {
            Some(schedule) => Some(schedule.ask),
            None => job.away_since.map(|since| since + DAEMON_RESTART_GRACE_PERIOD),
        };
        let told_at = job.signalled_at.filter(|_| self.first.is_some());
        let terminate_at =
            terminate_at.into_iter().chain(told_at.map(|at| at + ADDRESS_REMOVAL_TIMEOUT)).min();
        if terminate_at.is_some_and(|terminate_at| terminate_at <= now) {
            self.terminate(now, "this server may no longer hold the item");
        }
        let Some(job) = &mut self.job else { return next_poll };
        let lease_ends = schedule.map(|schedule| schedule.kill);
        let grace_ends = job.stopping_since.map(|since| since + Duration::from_secs(self.args.grace.into()));
        let kill = lease_ends.into_iter().chain(grace_ends).min();
        if kill.is_some_and(|kill| kill <= now) {
            job.killed = true;
            job.stopping_since.get_or_insert(now);
            job.processes.kill();
            self.forward_progress();
            if let (Some(first), Some(connection)) = (&self.first, &mut self.connection)
                && !first.is_stuck
            {
                connection.report("stuck the `stop` commands did not finish in time; increase the timeout with `flip run --grace SECONDS`");
            }
            self.log("the command did not exit in time: killing it");
            return next_poll;
        }
        let terminate_at = terminate_at.filter(|_| job.stopping_since.is_none());
        [terminate_at, kill, Some(next_poll)].into_iter().flatten().min().unwrap_or(next_poll)
    }

    fn log(&self, what: &str) {
        // A single write, because the command writes there too. A closed standard error is no
        // reason to fail.
        let _ = io::stderr().write_all(format!("flip run: {}: {what}\n", self.args.item).as_bytes());
    }
}

/// Returns whether enough of a lease is left to begin.
fn may_start(deadline: Deadline, now: Time) -> bool {
    deadline.until.is_none_or(|until| now <= KillSchedule::new(until, deadline.lease).begin)
}

/// Returns the exit code of a command, by the convention of shells.
fn exit_code(exit: CommandExit) -> ExitCode {
    match exit {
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

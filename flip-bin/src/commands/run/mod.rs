//! `flip run`: runs a command only while this server holds an item. This is a separate process,
//! which learns the item's state from the local daemon (`daemon_link`).
//!
//! 1. It waits until the daemon reports that the item is `here`, and starts the command.
//! 2. It lets the command run until the command exits, the item is `leaving`, or the item's lease
//!    is about to end.
//! 3. It sends SIGTERM, later SIGKILL, and exits when all processes of the command have exited.
//!
//! If the item has a lease, `deadlines` enforces it. The command gets the lease's fencing token.
//!
//! With `--no-wait`, it exits if another server holds the item (`remote_holder`).

mod connection;
mod daemon_link;
mod deadlines;
mod remote_holder;

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use flip_core::Time;
use flip_core::internal::lease::{Deadline, LeaseStatus};
use flip_systems::internal::{clock, privileges};
use flip_systems::run::egress_fence::EgressFence;
use flip_systems::run::supervisor::{
    self, CommandExit, CommandSpec, Containment, KillTimer, ProcessTree, ReceivedSignal, SignalFd,
};

use crate::cli::{RunArgs, StateArgs};
use crate::client::ApiClient;
use crate::shared::outcome::{Failure, Outcome};
use crate::shared::service::ServiceNotifier;
use connection::RunConnection;
use daemon_link::LeaseUpdate;
use deadlines::may_start;
use remote_holder::{RemoteHolderCheck, RemoteHolderStatus};

/// The exit code if this server may not run the command any more.
const EXIT_ITEM_LOST: u8 = 124;
/// The exit code if `flip run` itself cannot work.
const EXIT_INTERNAL_ERROR: u8 = 125;

/// A command that fails within this time has failed to start.
const STARTUP_PERIOD: Duration = Duration::from_secs(10);

/// Runs `flip run`. The exit code is that of the command, or one of the two above.
pub fn run(args: &RunArgs) -> Outcome {
    supervise(args).map_err(|error| Failure { code: EXIT_INTERNAL_ERROR, error })
}

fn supervise(args: &RunArgs) -> Result<ExitCode> {
    let user = args.user.as_deref().map(privileges::find_user).transpose()?;
    let spec = CommandSpec { command: args.command.clone(), user };
    let containment = supervisor::detect_containment().map_err(|error| {
        anyhow!(
            "cannot create a PID namespace for the command: {error}; run this as root with CAP_SYS_ADMIN, \
             or as the first process of a container. In a systemd unit, remove RestrictNamespaces= and use \
             --user instead of User="
        )
    })?;
    let signals = SignalFd::open().context("cannot set up signal handling")?;
    let kill_timer = KillTimer::new().context("cannot create a timer")?;

    let mut command_supervisor = CommandSupervisor {
        args,
        kill_timer,
        egress_fence: None,
        socket: None,
        connection: None,
        last_connect_attempt: None,
        started_at: clock::now(),
        has_logged_wait: false,
        job: None,
        remote_holder: None,
    };
    let outcome = command_supervisor.run(&spec, containment, &signals);

    // Do not report an exit while a process may still be running.
    if command_supervisor.job.is_none()
        && let Some(connection) = command_supervisor.connection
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
    /// True once this process has got a signal that is meant to end the command.
    was_signalled: bool,
    /// When this process began to stop the command.
    stopping_since: Option<Time>,
    is_killed: bool,
    /// Since when the daemon has reported the item as not held here. Only used without a lease.
    away_since: Option<Time>,
}

/// The next step after a lease status from the daemon.
enum RunAction {
    Continue,
    Start(Deadline),
    Exit(ExitCode),
}

/// The state of one `flip run`. It waits while `job` is `None`, and exits when the job has ended.
struct CommandSupervisor<'a> {
    args: &'a RunArgs,
    /// Makes the kernel kill this process, and with it the command, when the lease expires.
    kill_timer: KillTimer,
    /// Drops the command's outgoing packets once the lease has expired, because the kernel keeps
    /// sending what a killed process has left in its sockets.
    egress_fence: Option<EgressFence>,
    /// The socket of the daemon that was contacted last.
    socket: Option<PathBuf>,
    connection: Option<RunConnection>,
    last_connect_attempt: Option<Time>,
    started_at: Time,
    /// True once the wait has been logged.
    has_logged_wait: bool,
    job: Option<RunningJob>,
    /// With `--no-wait`: checks whether another server holds the item.
    remote_holder: Option<RemoteHolderCheck>,
}

impl CommandSupervisor<'_> {
    /// Runs the command while this server holds the item, and returns the exit code.
    fn run(&mut self, spec: &CommandSpec, containment: Containment, signals: &SignalFd) -> Result<ExitCode> {
        loop {
            let now = clock::now();
            while let Some(signal) = signals.next() {
                if let Some(code) = self.handle_signal(signal, now)? {
                    return Ok(code);
                }
            }

            for LeaseUpdate { status, fencing_token } in self.receive_statuses(now)? {
                match self.handle_status(status, fencing_token, now) {
                    RunAction::Continue => {}
                    RunAction::Exit(code) => return Ok(code),
                    RunAction::Start(deadline) => {
                        // With `--no-wait`, the job must not run again if the item has just come
                        // from a server that ran it.
                        if self.has_run_elsewhere(now) {
                            return Ok(ExitCode::SUCCESS);
                        }
                        self.start_job(spec, containment, deadline, fencing_token, now)?;
                    }
                }
            }

            if let Some(code) = self.check_remote_holder(now) {
                return Ok(code);
            }

            let due = self.handle_timeouts(now);
            let connection = self.connection.as_ref().map(std::os::fd::AsFd::as_fd);
            supervisor::wait(signals, connection, due.since(clock::now()))
                .context("cannot wait for events")?;
        }
    }

    /// Handles a signal. Returns the exit code if this process must exit.
    fn handle_signal(&mut self, signal: ReceivedSignal, now: Time) -> Result<Option<ExitCode>> {
        match (signal, &mut self.job) {
            (ReceivedSignal::Child, Some(job)) => {
                let ended = job.processes.ended().context("cannot get the exit status of the command")?;
                if let Some(exit) = ended {
                    return Ok(Some(self.finish_job(exit, now)));
                }
            }
            (ReceivedSignal::ForCommand(signal), Some(job)) => {
                job.was_signalled |= supervisor::is_fatal_signal(signal);
                job.processes.signal(signal);
            }
            (ReceivedSignal::ForCommand(signal) | ReceivedSignal::ToAll(signal), None)
                if supervisor::is_fatal_signal(signal) =>
            {
                return Ok(Some(signal_exit_code(signal)));
            }
            _ => {}
        }
        Ok(None)
    }

    /// Decides what to do after a lease status.
    fn handle_status(&mut self, lease: LeaseStatus, token: Option<u64>, now: Time) -> RunAction {
        let Some(job) = &mut self.job else { return self.handle_status_while_waiting(lease, now) };

        match lease {
            // The command must not outlive the lease that its token belongs to.
            LeaseStatus::Here(deadline) | LeaseStatus::Leaving(deadline)
                if deadline.until.is_some() && job.token.is_some_and(|own| token != Some(own)) =>
            {
                self.terminate(now, "the item has a new fencing token");
            }
            LeaseStatus::Here(deadline) | LeaseStatus::Leaving(deadline) => {
                job.deadline = deadline;
                job.away_since = None;
                // A failure is safe: the old timer only fires earlier.
                let _ = self.arm_kill_timer(deadline);
            }
            // Do not stop the command: a restarted daemon has no items at first, and the lease
            // stays valid until it expires. Without a lease, `away_since` limits this state.
            LeaseStatus::Away | LeaseStatus::Coming(_) => {
                job.away_since.get_or_insert(now);
            }
            LeaseStatus::Unknown => self.terminate(now, "the item was removed from the config"),
        }

        if let LeaseStatus::Leaving(_) = lease {
            self.terminate(now, "the item is moving to another server");
        }
        RunAction::Continue
    }

    /// Decides what to do after a lease status while no command runs.
    fn handle_status_while_waiting(&mut self, lease: LeaseStatus, now: Time) -> RunAction {
        match lease {
            LeaseStatus::Here(deadline) if may_start(deadline, now) => RunAction::Start(deadline),
            // Too little of the lease is left to start, so wait for the next renewal.
            LeaseStatus::Here(_) => RunAction::Continue,
            LeaseStatus::Unknown => {
                self.log("the item was removed from the config");
                RunAction::Exit(ExitCode::from(EXIT_ITEM_LOST))
            }
            LeaseStatus::Away | LeaseStatus::Coming(_) | LeaseStatus::Leaving(_) => {
                if self.args.no_wait {
                    self.remote_holder.get_or_insert(RemoteHolderCheck::new(now));
                } else if !self.has_logged_wait {
                    self.has_logged_wait = true;
                    self.log("waiting until this server holds the item");
                    notify_service_manager(&format!("waiting until this server holds {}", self.args.item));
                }
                RunAction::Continue
            }
        }
    }

    /// Returns whether the former holder has run the command, as it has in a planned move. This
    /// asks the daemon at once, without waiting for the next poll.
    fn has_run_elsewhere(&mut self, now: Time) -> bool {
        if let Some(check) = &mut self.remote_holder {
            check.expedite();
        }
        self.check_remote_holder(now) == Some(ExitCode::SUCCESS)
    }

    /// Starts the command under the lease with this deadline and token.
    fn start_job(
        &mut self,
        spec: &CommandSpec,
        containment: Containment,
        deadline: Deadline,
        token: Option<u64>,
        now: Time,
    ) -> Result<()> {
        self.egress_fence = EgressFence::new().unwrap_or_else(|error| {
            self.log(&format!(
                "cannot set up egress fencing, so buffered data may be sent after the lease expires: {error}"
            ));
            None
        });
        // Arm the timer first: this process may be suspended at any moment.
        self.arm_kill_timer(deadline)?;
        supervisor::set_fencing_token(token);

        // A `--no-wait` job often signals a service on its host, which a PID namespace would
        // prevent. Without a lease, a process group is enough to contain the job.
        let needs_host_pids = self.args.no_wait && deadline.until.is_none();
        let containment = if needs_host_pids { Containment::Group } else { containment };
        let processes = ProcessTree::start(spec, containment).context("cannot start the command")?;

        self.job = Some(RunningJob {
            processes,
            deadline,
            token,
            started_at: now,
            was_signalled: false,
            stopping_since: None,
            is_killed: false,
            away_since: None,
        });
        Ok(())
    }

    /// Returns the exit code for a command that has ended, and reports one that has failed to
    /// start.
    fn finish_job(&mut self, exit: CommandExit, now: Time) -> ExitCode {
        let Some(job) = self.job.take() else { return exit_code(exit) };

        if job.stopping_since.is_some() {
            return ExitCode::from(EXIT_ITEM_LOST);
        }

        // The command has ended by itself, so the data left in its sockets may still be sent.
        if let Some(fence) = self.egress_fence.take() {
            fence.end();
        }

        // A worker is a command that is meant to keep running. If it fails at its start, tell the
        // daemon.
        let is_worker = !self.args.no_wait && !job.was_signalled;
        if is_worker
            && exit != CommandExit::Code(0)
            && now.since(job.started_at) < STARTUP_PERIOD
            && let Some(connection) = &mut self.connection
        {
            connection.report(&format!("failed the command {exit} right after its start"));
        }
        exit_code(exit)
    }

    /// With `--no-wait`: returns the exit code once it is clear that the command will not run here.
    fn check_remote_holder(&mut self, now: Time) -> Option<ExitCode> {
        if self.job.is_some() {
            return None;
        }
        let check = self.remote_holder.as_mut()?;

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

    fn log(&self, what: &str) {
        // A single write, because the command writes there too. A closed standard error is no
        // reason to fail.
        let _ = io::stderr().write_all(format!("flip run: {}: {what}\n", self.args.item).as_bytes());
    }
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
        let is_ready = true;
        service.notify_waiting(status, is_ready);
    }
}

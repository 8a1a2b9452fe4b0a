//! The processes of a `flip run` command, and the timer that kills them when the lease expires.
//!
//! The `flip run` process uses these parts from its main loop, which is in `flip-bin`. A lease is
//! the time for which this server may hold the item; after it, another server may start the same
//! command.
//!
//! ```text
//!  flip run ── kill timer: the kernel kills this process when the lease expires, unless renewed
//!    │   signals, exit status
//!    └─ init, PID 1 of a new PID namespace: dies with its parent, and the kernel kills the rest
//!         └─ the command: optionally as another user, with normal priority
//! ```
//!
//! With this layout the kernel alone kills the command: no program of flip has to get CPU time, and
//! no process in the namespace can escape. The extra init process is needed because the kernel
//! clears the parent-death signal of a process that changes its user or executes a program with
//! other privileges. Init does neither, and leaves both to its child, the command.
//!
//! Without the right to create a namespace, `flip run` may itself be PID 1 of a container. The exit
//! of `flip run` then stops the whole container, but the kernel ignores the SIGKILL of its own
//! timer for such a process. So nothing kills a command there while the container is frozen.
//!
//! Everything here needs a single-threaded process: the parent-death signal is tied to the thread
//! that forked.

use std::cell::Cell;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::mem::zeroed;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::ptr::{null, null_mut};
use std::time::Duration;

use flip_core::Time;
use flip_core::config::StartStopCommands;

use super::first;
use crate::linux::privileges::{self, Identity};
use crate::linux::sys::set_round_robin;
use crate::process::external::TOKEN_VARIABLE;

/// The signal that asks a program to stop.
pub const SIGTERM: i32 = libc::SIGTERM;
const FORWARDED_SIGNALS: [libc::c_int; 8] = [
    libc::SIGHUP,
    libc::SIGINT,
    libc::SIGQUIT,
    libc::SIGTERM,
    libc::SIGUSR1,
    libc::SIGUSR2,
    libc::SIGWINCH,
    libc::SIGCONT,
];
/// One above the real-time priority of the daemon, which may be the process that hangs.
const REALTIME_PRIORITY: i32 = 2;
/// The exit code of `env` for a failure of its own, before the program is run.
pub(super) const EXIT_SETUP_FAILED: i32 = 125;
/// The exit codes of `env` and shells for programs that cannot be run, and that do not exist.
const EXIT_CANNOT_RUN: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// The PID that stands for any child in waitpid(2).
const ANY_CHILD: libc::pid_t = -1;
/// Variables with the PID for which systemd's watchdog and sockets are meant. systemd sets them to
/// `flip run`, so they are rewritten to the PID of the command.
const PID_VARIABLES: [&str; 2] = ["WATCHDOG_PID", "LISTEN_PID"];

thread_local!(static TOKEN: Cell<Option<u64>> = const { Cell::new(None) });

/// Sets `FLIP_TOKEN` for the commands that start from now on. With `None`, it is unset for them.
pub fn set_fencing_token(token: Option<u64>) {
    TOKEN.set(token);
}

/// The mechanism that ensures that all processes of a command can be killed together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Containment {
    /// A PID namespace of their own.
    Namespace,
    /// The container, in which this process is PID 1.
    Container,
    /// The unit of systemd to which this process belongs: systemd kills its remaining processes.
    Unit,
    /// Their process group. This is for jobs without a lease, which need no namespace and so can
    /// signal other processes of the host.
    Group,
}

/// A command to run.
#[derive(Debug)]
pub struct CommandSpec {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The user to run it as; none for this one.
    pub user: Option<Identity>,
}

/// Returns the containment that is available for a command.
///
/// # Errors
/// When this process may not create a namespace.
pub fn detect_containment() -> io::Result<Containment> {
    if std::process::id() == 1 {
        return Ok(Containment::Container);
    }
    // The attempt runs in a throwaway child, because `unshare` would change the namespaces of this
    // process. The child's exit code is the errno.
    let child = fork_and_run(|| {
        // SAFETY: takes no pointer.
        let result = unsafe { libc::unshare(libc::CLONE_NEWPID | libc::CLONE_NEWNS) };
        if result == 0 { 0 } else { io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
    })?;

    match wait_for_child(child, 0)? {
        Some((_, 0)) => Ok(Containment::Namespace),
        Some((_, status)) => Err(io::Error::from_raw_os_error(libc::WEXITSTATUS(status))),
        None => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Returns the containment for the commands of `first`. `systemctl` works only outside of a PID
/// namespace, so under systemd the unit is used.
///
/// # Errors
/// As [`detect_containment`].
pub fn detect_containment_for_first() -> io::Result<Containment> {
    let systemd = Path::new("/run/systemd/system").exists();
    if systemd && std::process::id() != 1 { Ok(Containment::Unit) } else { detect_containment() }
}

/// A timer of the kernel that kills this process.
#[derive(Debug)]
pub struct KillTimer(libc::timer_t);

impl KillTimer {
    /// Creates a timer that is disarmed until [`KillTimer::set`].
    ///
    /// # Errors
    /// Those of timer_create(2).
    pub fn new() -> io::Result<Self> {
        // SAFETY: all-zero bytes are a valid `sigevent`.
        let mut event: libc::sigevent = unsafe { zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;

        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are to live locals.
        check(unsafe { libc::timer_create(libc::CLOCK_BOOTTIME, &raw mut event, &raw mut timer) })?;
        Ok(Self(timer))
    }

    /// Sets when it fires; `None` disarms it. It fires at once for a time in the past.
    ///
    /// # Errors
    /// Those of timer_settime(2).
    pub fn set(&self, at: Option<Time>) -> io::Result<()> {
        // SAFETY: all-zero bytes are a valid `itimerspec`.
        let mut spec: libc::itimerspec = unsafe { zeroed() };
        if let Some(at) = at {
            // Zero would stop the timer.
            let nanos = at.as_nanos().max(1);
            spec.it_value.tv_sec = (nanos / 1_000_000_000) as libc::time_t;
            spec.it_value.tv_nsec = (nanos % 1_000_000_000) as _;
        }

        // SAFETY: the timer exists as long as this process, and the pointer is to a live local.
        check(unsafe { libc::timer_settime(self.0, libc::TIMER_ABSTIME, &raw const spec, null_mut()) })
    }
}

/// A signalfd(2) for SIGCHLD and the forwarded signals, which are blocked once it is open.
#[derive(Debug)]
pub struct SignalFd(OwnedFd);

/// A signal that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceivedSignal {
    /// A child has ended.
    Child,
    /// A signal for the command.
    ForCommand(i32),
    /// A signal from the terminal, such as Ctrl-C. The terminal sends it to the command as well, so
    /// it need not be forwarded.
    ToAll(i32),
}

impl SignalFd {
    /// Blocks the signals and opens the file.
    ///
    /// # Errors
    /// Those of sigprocmask(2) and signalfd(2).
    pub fn open() -> io::Result<Self> {
        let set = signal_set();
        // SAFETY: the set is a live local; the file is new, and nobody else has it.
        unsafe {
            check(libc::sigprocmask(libc::SIG_BLOCK, &raw const set, null_mut()))?;
            let file = libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC);
            check(file)?;
            Ok(Self(OwnedFd::from_raw_fd(file)))
        }
    }

    /// Returns the next signal, if one has arrived.
    pub fn next(&self) -> Option<ReceivedSignal> {
        // SAFETY: all-zero bytes are a valid `signalfd_siginfo`.
        let mut info: libc::signalfd_siginfo = unsafe { zeroed() };
        let size = size_of::<libc::signalfd_siginfo>();
        // SAFETY: the file is open, and `info` has room for `size` bytes.
        let read = unsafe { libc::read(self.0.as_raw_fd(), (&raw mut info).cast(), size) };
        if usize::try_from(read) != Ok(size) {
            return None;
        }

        Some(match info.ssi_signo as i32 {
            libc::SIGCHLD => ReceivedSignal::Child,
            signal if info.ssi_code == libc::SI_KERNEL => ReceivedSignal::ToAll(signal),
            signal => ReceivedSignal::ForCommand(signal),
        })
    }
}

/// Returns whether a signal terminates programs that do not handle it.
#[must_use]
pub const fn is_fatal_signal(signal: i32) -> bool {
    !matches!(signal, libc::SIGWINCH | libc::SIGCONT)
}

/// Waits until a signal arrives, `file` can be read, or the time has passed.
///
/// # Errors
/// Those of poll(2).
pub fn wait(signals: &SignalFd, file: Option<BorrowedFd<'_>>, limit: Duration) -> io::Result<()> {
    wait_for_any(signals, [file, None], limit)
}

/// Like [`wait`], for two files.
///
/// # Errors
/// As [`wait`].
pub fn wait_for_any(
    signals: &SignalFd,
    files: [Option<BorrowedFd<'_>>; 2],
    limit: Duration,
) -> io::Result<()> {
    let [one, other] = files.map(|file| file.map(|file| file.as_raw_fd()));
    // poll(2) ignores negative descriptors.
    let descriptors = [signals.0.as_raw_fd(), one.unwrap_or(-1), other.unwrap_or(-1)];
    let mut files = descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });

    // Rounded up, so that the time has passed afterwards.
    let millis = i32::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(i32::MAX);
    // SAFETY: the pointer is to as many entries as named.
    let result = unsafe { libc::poll(files.as_mut_ptr(), files.len() as libc::nfds_t, millis) };
    match check(result) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}

/// The processes of a command.
#[derive(Debug)]
pub struct ProcessTree {
    containment: Containment,
    /// The init process of the namespace; without a namespace, the command itself.
    child: libc::pid_t,
    /// The socket on which the init process sends the command's wait status.
    init_socket: Option<UnixStream>,
    /// How the command ended, as in wait(2).
    status: Option<i32>,
}

/// How a command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandExit {
    /// With this exit code.
    Code(i32),
    /// By this signal.
    Signal(i32),
}

impl CommandExit {
    fn from_wait_status(status: i32) -> Self {
        if libc::WIFEXITED(status) {
            Self::Code(libc::WEXITSTATUS(status))
        } else {
            Self::Signal(libc::WTERMSIG(status))
        }
    }
}

impl std::fmt::Display for CommandExit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Code(code) => write!(f, "exited with code {code}"),
            Self::Signal(signal) => write!(f, "was killed by signal {signal}"),
        }
    }
}

impl ProcessTree {
    /// Starts a command. Set the [`KillTimer`] before, and open [`SignalFd`].
    ///
    /// # Errors
    /// When the kernel refuses a process or a namespace.
    pub fn start(spec: &CommandSpec, containment: Containment) -> io::Result<Self> {
        Self::spawn(&|| exec_command(spec), containment)
    }

    /// Starts the commands of `first`. Their progress is written to `report`, one line for each
    /// step.
    ///
    /// # Errors
    /// As [`ProcessTree::start`].
    pub fn start_first(
        commands: &[StartStopCommands],
        report: &File,
        undo_log: &Path,
        containment: Containment,
    ) -> io::Result<Self> {
        Self::spawn(&|| first::run_first(commands, report, undo_log), containment)
    }

    fn spawn(work: &dyn Fn() -> i32, containment: Containment) -> io::Result<Self> {
        // Without real-time priority, a busy machine may kill the command some milliseconds later.
        let _ = set_round_robin(REALTIME_PRIORITY);

        let (child, init_socket) = match containment {
            Containment::Container => (fork_and_run(work)?, None),
            Containment::Unit | Containment::Group => (fork_dependent(containment, work)?, None),
            Containment::Namespace => {
                let (init, socket) = fork_init(work)?;
                (init, Some(socket))
            }
        };

        // After this handshake, init is certain to die with this process.
        let mut handshake = [0];
        if let Some(mut socket) = init_socket.as_ref()
            && socket.read_exact(&mut handshake).and_then(|()| socket.write_all(&handshake)).is_err()
        {
            return Err(io::Error::other("the init process of the namespace exited immediately"));
        }
        Ok(Self { containment, child, init_socket, status: None })
    }

    /// Passes a signal on to the command.
    pub fn signal(&self, signal: i32) {
        // A negative PID addresses the whole process group.
        let target = if self.containment == Containment::Group { -self.child } else { self.child };
        // SAFETY: takes no pointer. The child was not waited for, so the PID is still its own.
        unsafe { libc::kill(target, signal) };
        // A stopped process could not handle SIGTERM. In a namespace, init sends this SIGCONT.
        if self.containment == Containment::Container && signal == libc::SIGTERM {
            // SAFETY: as above.
            unsafe { libc::kill(self.child, libc::SIGCONT) };
        }
    }

    /// Kills the command and everything that it started. [`ProcessTree::ended`] reports when all
    /// have exited.
    pub fn kill(&self) {
        let target = match self.containment {
            Containment::Namespace | Containment::Unit => self.child,
            Containment::Group => -self.child,
            // Everything in the container but this process.
            Containment::Container => -1,
        };
        // SAFETY: takes no pointer.
        unsafe { libc::kill(target, libc::SIGKILL) };
    }

    /// Returns how the command ended, when nothing of it is left. Call it after
    /// [`ReceivedSignal::Child`].
    ///
    /// # Errors
    /// Those of waitpid(2), and those of the init process if it could not start the command.
    pub fn ended(&mut self) -> io::Result<Option<CommandExit>> {
        match self.containment {
            Containment::Namespace => {
                // The kernel reports the exit of init only when the namespace is empty.
                if wait_for_child(self.child, libc::WNOHANG)?.is_none() {
                    return Ok(None);
                }

                let mut status = [0; 4];
                let socket = self.init_socket.take();
                let has_status = socket.is_some_and(|mut socket| socket.read_exact(&mut status).is_ok());
                self.status = has_status.then_some(i32::from_ne_bytes(status));
            }
            Containment::Unit | Containment::Group => match wait_for_child(self.child, libc::WNOHANG)? {
                Some((_, status)) => self.status = Some(status),
                None => return Ok(None),
            },
            Containment::Container => loop {
                match wait_for_child(ANY_CHILD, libc::WNOHANG) {
                    Ok(None) => return Ok(None),
                    Ok(Some((child, status))) if child == self.child => {
                        self.status = Some(status);
                        // Processes that the command left in the background are killed too.
                        self.kill();
                    }
                    Ok(Some(_)) => {}
                    Err(error) if error.raw_os_error() == Some(libc::ECHILD) => break,
                    Err(error) => return Err(error),
                }
            },
        }

        // The status is missing if init was killed before it could send one. The kernel has then
        // killed the command with SIGKILL.
        Ok(Some(self.status.map_or(CommandExit::Signal(libc::SIGKILL), CommandExit::from_wait_status)))
    }
}

/// Starts the init process of a new PID namespace. Returns its PID, and a socket to it.
fn fork_init(work: &dyn Fn() -> i32) -> io::Result<(libc::pid_t, UnixStream)> {
    let (own, theirs) = UnixStream::pair()?;
    let command_pid = unused_pid()?;

    // SAFETY: takes no pointer. Only children are affected.
    check(unsafe { libc::unshare(libc::CLONE_NEWPID) })?;
    let init = fork()?;
    if init == 0 {
        drop(own);
        run_init(work, theirs, command_pid);
    }

    drop(theirs);
    Ok((init, own))
}

/// The init process of the namespace: starts the command, forwards signals, and exits with it.
fn run_init(work: &dyn Fn() -> i32, mut parent: UnixStream, pid: libc::pid_t) -> ! {
    let dies_with_parent = set_parent_death_signal();
    // The handshake detects a parent that died before the parent-death signal was set.
    if !dies_with_parent || parent.write_all(&[0]).and_then(|()| parent.read_exact(&mut [0])).is_err() {
        exit(1);
    }

    let _ = set_round_robin(REALTIME_PRIORITY);
    if let Err(error) = mount_proc() {
        fail_init(&format!("cannot mount /proc for the command: {error}"), EXIT_SETUP_FAILED, &mut parent);
    }

    // The same PID inside and outside of the namespace is only a convenience, so a plain fork will
    // do if the kernel refuses.
    let command = match fork_with_pid(pid).or_else(|_| fork()) {
        Ok(0) => exit(work()),
        Ok(command) => command,
        Err(error) => fail_init(&format!("cannot start a process: {error}"), EXIT_SETUP_FAILED, &mut parent),
    };

    supervise_command(command, &mut parent)
}

/// The loop of init: reaps orphans, forwards signals, and reports the command's wait status.
/// Signals from the terminal (`SI_KERNEL`) are not forwarded, because the command gets them
/// directly.
fn supervise_command(command: libc::pid_t, parent: &mut UnixStream) -> ! {
    let set = signal_set();
    loop {
        // SAFETY: all-zero bytes are a valid `siginfo_t`, and both pointers are to live locals.
        let (signal, code) = unsafe {
            let mut info: libc::siginfo_t = zeroed();
            (libc::sigwaitinfo(&raw const set, &raw mut info), info.si_code)
        };

        if signal == libc::SIGCHLD {
            while let Ok(Some((child, status))) = wait_for_child(ANY_CHILD, libc::WNOHANG) {
                if child == command {
                    // The parent may be gone, and then this process is too.
                    let _ = parent.write_all(&status.to_ne_bytes());
                    exit(0);
                }
            }
        } else if signal > 0 && code != libc::SI_KERNEL {
            // SAFETY: takes no pointer. The command was not waited for, so the PID is still its
            // own.
            unsafe {
                libc::kill(command, signal);
                // A stopped process could not handle SIGTERM.
                if signal == libc::SIGTERM {
                    libc::kill(command, libc::SIGCONT);
                }
            }
        }
    }
}

/// Reports why a command did not start, in place of its own exit code.
fn fail_init(why: &str, code: i32, parent: &mut UnixStream) -> ! {
    print_error(why);
    // A wait status has the exit code in its second byte.
    let _ = parent.write_all(&(code << 8).to_ne_bytes());
    exit(0);
}

/// Mounts a `/proc` that shows the new PID namespace. With `MS_SLAVE`, this mount stays invisible
/// to the host, while later mounts of the host still appear here.
fn mount_proc() -> io::Result<()> {
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    // SAFETY: all pointers are to constant strings, or null where the kernel ignores them.
    unsafe {
        check(libc::unshare(libc::CLONE_NEWNS))?;
        check(libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_SLAVE, null()))?;
        check(libc::mount(c"proc".as_ptr(), c"/proc".as_ptr(), c"proc".as_ptr(), flags, null()))
    }
}

/// A command for the shell, in a process group of its own.
pub(super) struct ShellProcess(libc::pid_t);

impl ShellProcess {
    pub(super) fn start(text: &str) -> io::Result<Self> {
        let spec = CommandSpec { command: ["/bin/sh", "-c", text].map(OsString::from).into(), user: None };
        fork_dependent(Containment::Group, &|| exec_command(&spec)).map(Self)
    }

    /// Returns how it ended; none if it runs.
    pub(super) fn try_wait(&self) -> io::Result<Option<CommandExit>> {
        Ok(wait_for_child(self.0, libc::WNOHANG)?.map(|(_, status)| CommandExit::from_wait_status(status)))
    }

    /// Kills it and what belongs to its group.
    pub(super) fn kill(&self) {
        // SAFETY: takes no pointer. The child was not waited for, so the PID is still its own. If
        // it has no group yet, it gets the signal itself.
        unsafe {
            libc::kill(-self.0, libc::SIGKILL);
            libc::kill(self.0, libc::SIGKILL);
        }
    }
}

/// Turns this process into the command.
fn exec_command(spec: &CommandSpec) -> ! {
    let [program, args @ ..] = spec.command.as_slice() else { exit(EXIT_NOT_FOUND) };
    let mut command = Command::new(program);
    command.args(args).env_remove(TOKEN_VARIABLE);
    if let Some(token) = TOKEN.get() {
        command.env(TOKEN_VARIABLE, token.to_string());
    }
    for name in PID_VARIABLES {
        if std::env::var_os(name).is_some() {
            command.env(name, std::process::id().to_string());
        }
    }

    if let Some(user) = &spec.user {
        if let Err(error) = privileges::become_user(user) {
            print_error(&format!("cannot switch to user {}: {error}", user.name));
            exit(EXIT_SETUP_FAILED);
        }
        command.envs(privileges::environment(user));
    }

    // The signal mask survives exec, and `SignalFd` has blocked these.
    let set = signal_set();
    // SAFETY: the set is a live local.
    unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const set, null_mut()) };
    let error = command.exec();
    print_error(&format!("cannot run {}: {error}", program.display()));
    exit(if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN });
}

/// Returns a PID that is free, and that the kernel will not reuse soon.
fn unused_pid() -> io::Result<libc::pid_t> {
    let child = fork_and_run(|| 0)?;
    wait_for_child(child, 0)?;
    Ok(child)
}

/// Like fork(2), but the child has this PID both inside and outside the namespace. So a PID file
/// that it writes is valid on the host too.
fn fork_with_pid(pid: libc::pid_t) -> io::Result<libc::pid_t> {
    let pids = [pid; 2];
    // SAFETY: all-zero bytes are a valid `clone_args`: no flags, and no stack of its own.
    let mut args: libc::clone_args = unsafe { zeroed() };
    args.exit_signal = libc::SIGCHLD as u64;
    args.set_tid = pids.as_ptr() as u64;
    args.set_tid_size = pids.len() as u64;

    // SAFETY: the pointers are to live locals. This process has one thread, so the child may do
    // what the parent may.
    let child = unsafe { libc::syscall(libc::SYS_clone3, &raw const args, size_of::<libc::clone_args>()) };
    if child < 0 { Err(io::Error::last_os_error()) } else { Ok(child as libc::pid_t) }
}

fn fork() -> io::Result<libc::pid_t> {
    // SAFETY: this process has one thread, so the child may do what the parent may.
    let child = unsafe { libc::fork() };
    if child < 0 { Err(io::Error::last_os_error()) } else { Ok(child) }
}

/// Starts a child that does `work`, and exits with the result.
fn fork_and_run(work: impl FnOnce() -> i32) -> io::Result<libc::pid_t> {
    let child = fork()?;
    if child == 0 { exit(work()) } else { Ok(child) }
}

/// Like [`fork_and_run`], for a child that dies with this process. With [`Containment::Group`], it
/// leads a process group of its own.
fn fork_dependent(containment: Containment, work: &dyn Fn() -> i32) -> io::Result<libc::pid_t> {
    fork_and_run(|| {
        set_parent_death_signal();
        if containment == Containment::Group {
            // SAFETY: takes no pointer.
            unsafe { libc::setpgid(0, 0) };
        }
        work()
    })
}

/// Exits without running exit handlers or flushing buffers, which belong to the parent.
fn exit(code: i32) -> ! {
    // SAFETY: does not return.
    unsafe { libc::_exit(code) }
}

/// Waits for a child. Returns its PID and its status; none if `WNOHANG` is given and it runs.
fn wait_for_child(child: libc::pid_t, options: i32) -> io::Result<Option<(libc::pid_t, i32)>> {
    loop {
        let mut status = 0;
        // SAFETY: the pointer is to a live local.
        match unsafe { libc::waitpid(child, &raw mut status, options) } {
            0 => return Ok(None),
            child @ 1.. => return Ok(Some((child, status))),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => {}
                error => return Err(error),
            },
        }
    }
}

/// Lets the kernel kill this process when its parent ends. Returns false if it refuses.
fn set_parent_death_signal() -> bool {
    // SAFETY: takes no pointer but numbers.
    unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL as libc::c_ulong, 0, 0, 0) == 0 }
}

fn signal_set() -> libc::sigset_t {
    // SAFETY: all-zero bytes are a valid set, and the pointer is to a live local.
    unsafe {
        let mut set: libc::sigset_t = zeroed();
        libc::sigemptyset(&raw mut set);
        for signal in FORWARDED_SIGNALS.into_iter().chain([libc::SIGCHLD]) {
            libc::sigaddset(&raw mut set, signal);
        }
        set
    }
}

fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

pub(super) fn print_error(why: &str) {
    // In one piece, because others write there too. A closed standard error is no reason to fail.
    let _ = io::stderr().write_all(format!("flip run: {why}\n").as_bytes());
}

//! The processes of a command, and the fuse that ends them all.
//!
//! ```text
//!  flip run ── fuse: the kernel kills this process at the end of the lease, unless it is moved on
//!    │   signals, end
//!    └─ first process of a PID namespace: dies with its parent, and the kernel ends the rest with it
//!         └─ the command: another user if wanted, ordinary priority
//! ```
//!
//! So no program has to run for the end of a command, and none inside can avoid it. The kernel
//! forgets that the first process dies with its parent if that process changes its user or runs a
//! program with other privileges. So it does neither, and the command is its child.
//!
//! Without the right to make a namespace, `flip run` may itself be the first process of a
//! container. Its end is that of the container too, but the kernel accepts no signal of its own
//! timer for such a process. So nothing ends a command there while the container is frozen.
//!
//! Everything here needs a process with one thread: the first process depends on the thread that
//! made it.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::mem::{size_of, zeroed};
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

/// The signal that asks a program to end.
pub const SIGTERM: i32 = libc::SIGTERM;
/// The signals that are for the command.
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
/// One more than the priority of a daemon in a hurry, which may be what hangs.
const REALTIME_PRIORITY: i32 = 2;
/// The exit codes of `env` and shells for programs that cannot be run, and that do not exist.
const EXIT_CANNOT_RUN: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// Variables that name the process for which others are meant. A service manager sets them for
/// `flip run`, and the command is what reads them.
const PID_VARIABLES: [&str; 2] = ["WATCHDOG_PID", "LISTEN_PID"];

/// The means that keep the processes of a command together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Containment {
    /// A PID namespace of their own.
    Namespace,
    /// The container, whose first process this is.
    Container,
    /// The unit of systemd to which this process belongs: systemd ends what is left of it.
    Unit,
    /// Their process group: nobody else keeps together what belongs to a job without a lease. So it
    /// may signal other processes of its host.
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

/// Returns what can keep the processes of a command together here.
///
/// # Errors
/// When this process may not make a namespace.
pub fn detect_containment() -> io::Result<Containment> {
    if std::process::id() == 1 {
        return Ok(Containment::Container);
    }
    let child = fork()?;
    if child == 0 {
        // SAFETY: takes no pointer.
        let result = unsafe { libc::unshare(libc::CLONE_NEWPID | libc::CLONE_NEWNS) };
        exit(if result == 0 { 0 } else { errno(&io::Error::last_os_error()) });
    }
    match wait_for_child(child, 0)? {
        Some(0) => Ok(Containment::Namespace),
        Some(status) => Err(io::Error::from_raw_os_error(libc::WEXITSTATUS(status))),
        None => Err(io::ErrorKind::Interrupted.into()),
    }
}

/// Returns what can keep the processes of `first` together here. `systemctl` works only outside of
/// a namespace, so where systemd runs, that has to do it.
///
/// # Errors
/// As [`shelter`].
pub fn detect_containment_for_first() -> io::Result<Containment> {
    let systemd = std::path::Path::new("/run/systemd/system").exists();
    if systemd && std::process::id() != 1 { Ok(Containment::Unit) } else { detect_containment() }
}

/// A timer of the kernel that kills this process.
#[derive(Debug)]
pub struct KillTimer(libc::timer_t);

impl KillTimer {
    /// Makes a fuse that does nothing before [`KillTimer::set`].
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

    /// Sets when it acts; never if `at` is none. A time that has passed is now.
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

/// The signals of this process, as a file. From here on they do nothing by themselves.
#[derive(Debug)]
pub struct SignalFd(OwnedFd);

/// A signal that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceivedSignal {
    /// A child has ended.
    Child,
    /// A signal for the command.
    ForCommand(i32),
    /// A signal of the terminal, which sends it to the command as well.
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

/// Returns whether a signal ends programs that do not handle it.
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
    let entry = |fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 };
    // The kernel leaves out negative numbers.
    let [one, other] = files.map(|file| entry(file.map_or(-1, |file| file.as_raw_fd())));
    let mut files = [entry(signals.0.as_raw_fd()), one, other];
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
    /// The first process of the namespace, or the command itself in a container.
    child: libc::pid_t,
    /// The first process sends the end of the command there.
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
            Self::Code(code) => write!(f, "ended with code {code}"),
            Self::Signal(signal) => write!(f, "was ended by signal {signal}"),
        }
    }
}

impl ProcessTree {
    /// Starts a command. Set the [`KillTimer`] before, and open [`SignalFd`].
    ///
    /// # Errors
    /// When the kernel refuses a process or a namespace.
    pub fn start(order: &CommandSpec, shelter: Containment) -> io::Result<Self> {
        Self::spawn(&|| exec_command(order), shelter)
    }

    /// Starts what comes before an address, and says into `report` how far it is.
    ///
    /// # Errors
    /// As [`ProcessTree::start`].
    pub fn start_first(
        commands: &[StartStopCommands],
        report: &File,
        book: &Path,
        shelter: Containment,
    ) -> io::Result<Self> {
        Self::spawn(&|| first::run_prerequisites(commands, report, book), shelter)
    }

    fn spawn(work: &dyn Fn() -> i32, shelter: Containment) -> io::Result<Self> {
        // Without it, a busy machine may end the command some milliseconds later.
        drop(set_round_robin(REALTIME_PRIORITY));
        let (child, first) = match shelter {
            Containment::Container => match fork()? {
                0 => exit(work()),
                child => (child, None),
            },
            Containment::Unit | Containment::Group => match fork()? {
                0 => {
                    set_parent_death_signal();
                    if shelter == Containment::Group {
                        // SAFETY: takes no pointer.
                        unsafe { libc::setpgid(0, 0) };
                    }
                    exit(work());
                }
                child => (child, None),
            },
            Containment::Namespace => {
                let (own, theirs) = UnixStream::pair()?;
                let number = unused_pid()?;
                // SAFETY: takes no pointer. Only children are affected.
                check(unsafe { libc::unshare(libc::CLONE_NEWPID) })?;
                let child = fork()?;
                if child == 0 {
                    drop(own);
                    run_init(work, theirs, number);
                }
                drop(theirs);
                (child, Some(own))
            }
        };
        let mut running = Self { containment: shelter, child, init_socket: first, status: None };
        if let Some(first) = &mut running.init_socket {
            let mut said = [0];
            // It dies with this process from here on.
            if first.read_exact(&mut said).is_err() || first.write_all(&said).is_err() {
                return Err(io::Error::other("the first process of the namespace ended at once"));
            }
        }
        Ok(running)
    }

    /// Passes a signal on to the command.
    pub fn signal(&self, signal: i32) {
        let whom = if self.containment == Containment::Group { -self.child } else { self.child };
        // SAFETY: takes no pointer. The child was not waited for, so the number is its own.
        unsafe { libc::kill(whom, signal) };
        if self.containment == Containment::Container && signal == libc::SIGTERM {
            // SAFETY: as above.
            unsafe { libc::kill(self.child, libc::SIGCONT) };
        }
    }

    /// Kills the command and everything that it started. [`ProcessTree::ended`] tells when all are
    /// gone.
    pub fn kill(&self) {
        let whom = match self.containment {
            Containment::Namespace | Containment::Unit => self.child,
            Containment::Group => -self.child,
            // Everything in the container but this process.
            Containment::Container => -1,
        };
        // SAFETY: takes no pointer.
        unsafe { libc::kill(whom, libc::SIGKILL) };
    }

    /// Returns how the command ended, when nothing of it is left. Call it after [`ReceivedSignal::Child`].
    ///
    /// # Errors
    /// Those of waitpid(2), and those of the first process, which could not start the command.
    pub fn ended(&mut self) -> io::Result<Option<CommandExit>> {
        match self.containment {
            Containment::Namespace => {
                // The kernel reports its end when all others in the namespace are gone.
                if wait_for_child(self.child, libc::WNOHANG)?.is_none() {
                    return Ok(None);
                }
                let mut status = [0; 4];
                let told =
                    self.init_socket.take().is_some_and(|mut first| first.read_exact(&mut status).is_ok());
                self.status = told.then_some(i32::from_ne_bytes(status));
            }
            Containment::Unit | Containment::Group => match wait_for_child(self.child, libc::WNOHANG)? {
                Some(status) => self.status = Some(status),
                None => return Ok(None),
            },
            Containment::Container => loop {
                match reap_any_child() {
                    Ok(None) => return Ok(None),
                    Ok(Some((child, status))) if child == self.child => {
                        self.status = Some(status);
                        // Processes that the command left in the background end too.
                        self.kill();
                    }
                    Ok(Some(_)) => {}
                    Err(error) if error.raw_os_error() == Some(libc::ECHILD) => break,
                    Err(error) => return Err(error),
                }
            },
        }
        Ok(Some(self.status.map_or(CommandExit::Signal(libc::SIGKILL), CommandExit::from_wait_status)))
    }
}

/// The first process of the namespace: starts the command, passes signals on, and ends with it.
fn run_init(work: &dyn Fn() -> i32, mut parent: UnixStream, number: libc::pid_t) -> ! {
    let dies = set_parent_death_signal();
    // A parent that has died before that does not answer.
    let mut said = [0];
    if !dies || parent.write_all(&said).is_err() || parent.read_exact(&mut said).is_err() {
        exit(1);
    }
    drop(set_round_robin(REALTIME_PRIORITY));
    if let Err(error) = mount_proc() {
        fail_init(&format!("cannot make /proc for the command: {error}"), 125, &mut parent);
    }
    let command = match fork_with_pid(number).or_else(|_| fork()) {
        Ok(0) => exit(work()),
        Ok(command) => command,
        Err(error) => fail_init(&format!("cannot start a process: {error}"), 125, &mut parent),
    };
    let set = signal_set();
    loop {
        // SAFETY: all-zero bytes are a valid `siginfo_t`, and both pointers are to live locals.
        let (signal, code) = unsafe {
            let mut info: libc::siginfo_t = zeroed();
            (libc::sigwaitinfo(&raw const set, &raw mut info), info.si_code)
        };
        if signal == libc::SIGCHLD {
            while let Ok(Some((child, status))) = reap_any_child() {
                if child == command {
                    // The parent may be gone, and then this process is too.
                    drop(parent.write_all(&status.to_ne_bytes()));
                    exit(0);
                }
            }
        } else if signal > 0 && code != libc::SI_KERNEL {
            // SAFETY: takes no pointer. The command was not waited for, so the number is its own.
            unsafe {
                libc::kill(command, signal);
                // A command that is stopped could not end.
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
    drop(parent.write_all(&(code << 8).to_ne_bytes()));
    exit(0);
}

/// Mounts a `/proc` that shows the namespace. Mounts of the host still arrive here.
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
        let child = fork()?;
        if child == 0 {
            set_parent_death_signal();
            // SAFETY: takes no pointer.
            unsafe { libc::setpgid(0, 0) };
            exec_command(&CommandSpec {
                command: ["/bin/sh", "-c", text].map(OsString::from).into(),
                user: None,
            });
        }
        Ok(Self(child))
    }

    /// Returns how it ended; none if it runs.
    pub(super) fn try_wait(&self) -> io::Result<Option<CommandExit>> {
        Ok(wait_for_child(self.0, libc::WNOHANG)?.map(CommandExit::from_wait_status))
    }

    /// Kills it and what belongs to its group.
    pub(super) fn kill(&self) {
        // SAFETY: takes no pointer. The child was not waited for, so the number is its own. If it
        // has no group yet, it gets the signal itself.
        unsafe {
            libc::kill(-self.0, libc::SIGKILL);
            libc::kill(self.0, libc::SIGKILL);
        }
    }
}

/// Turns this process into the command.
fn exec_command(order: &CommandSpec) -> ! {
    let [program, args @ ..] = order.command.as_slice() else { exit(EXIT_NOT_FOUND) };
    let mut command = Command::new(program);
    command.args(args);
    for name in PID_VARIABLES {
        if std::env::var_os(name).is_some() {
            command.env(name, std::process::id().to_string());
        }
    }
    if let Some(user) = &order.user {
        if let Err(error) = privileges::become_user(user) {
            print_error(&format!("cannot become {}: {error}", user.name));
            exit(125);
        }
        command.envs(privileges::environment(user));
    }
    let set = signal_set();
    // SAFETY: the set is a live local.
    unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const set, null_mut()) };
    let error = command.exec();
    print_error(&format!("cannot run {}: {error}", program.display()));
    exit(if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN });
}

/// Returns a process number that is free, and is not used again soon.
fn unused_pid() -> io::Result<libc::pid_t> {
    let child = fork()?;
    if child == 0 {
        exit(0);
    }
    wait_for_child(child, 0)?;
    Ok(child)
}

/// Like fork(2), but the child has this number inside the namespace and outside. So the file with
/// its number is right for everybody.
fn fork_with_pid(number: libc::pid_t) -> io::Result<libc::pid_t> {
    let numbers = [number; 2];
    // SAFETY: all-zero bytes are a valid `clone_args`: no flags, and no stack of its own.
    let mut args: libc::clone_args = unsafe { zeroed() };
    args.exit_signal = libc::SIGCHLD as u64;
    args.set_tid = numbers.as_ptr() as u64;
    args.set_tid_size = numbers.len() as u64;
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

/// Ends this process without any of the work that belongs to its parent.
fn exit(code: i32) -> ! {
    // SAFETY: does not return.
    unsafe { libc::_exit(code) }
}

/// Waits for a child. Returns its status; none if `WNOHANG` is given and it runs.
fn wait_for_child(child: libc::pid_t, options: i32) -> io::Result<Option<i32>> {
    loop {
        let mut status = 0;
        // SAFETY: the pointer is to a live local.
        match unsafe { libc::waitpid(child, &raw mut status, options) } {
            0 => return Ok(None),
            1.. => return Ok(Some(status)),
            _ => match io::Error::last_os_error() {
                error if error.kind() == io::ErrorKind::Interrupted => {}
                error => return Err(error),
            },
        }
    }
}

/// Takes in one child that has ended.
fn reap_any_child() -> io::Result<Option<(libc::pid_t, i32)>> {
    let mut status = 0;
    // SAFETY: the pointer is to a live local.
    match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
        0 => Ok(None),
        child @ 1.. => Ok(Some((child, status))),
        _ => Err(io::Error::last_os_error()),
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

fn errno(error: &io::Error) -> i32 {
    error.raw_os_error().unwrap_or(libc::EIO)
}

pub(super) fn print_error(why: &str) {
    // In one piece, because others write there too. A closed standard error is no reason to fail.
    drop(io::stderr().write_all(format!("flip run: {why}\n").as_bytes()));
}

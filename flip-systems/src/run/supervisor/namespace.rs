//! Runs a command in a new PID namespace, from which none of its processes can escape.
//!
//! ```text
//!  flip run
//!    │  socket: a handshake at the start, the command's wait status at the end
//!    └─ init, PID 1 of the namespace: dies with `flip run`, and the kernel then kills the rest
//!         └─ the command: optionally as another user, with normal priority
//! ```
//!
//! The extra init process is needed because the kernel clears the parent-death signal of a process
//! that changes its user or executes a program with other privileges. Init does neither, and leaves
//! both to its child, the command.
//!
//! `Namespace` is the side of `flip run`. `run_init` and the functions below it run in init.

use std::io::{self, Read as _, Write as _};
use std::mem::zeroed;
use std::os::unix::net::UnixStream;
use std::ptr::null;

use super::child::{
    ANY_CHILD, ChildMain, CommandExit, check_syscall, exit, fork, fork_and_run, forward_signal,
    raise_priority, send_signal, set_parent_death_signal, wait_for_child,
};
use super::exec::{EXIT_SETUP_FAILED, print_error};
use super::signals::handled_signals;

/// A PID namespace in which a command runs.
#[derive(Debug)]
pub(super) struct Namespace {
    init: libc::pid_t,
    /// The socket to init; `None` once the command's wait status was read from it.
    socket: Option<UnixStream>,
}

impl Namespace {
    /// Tests whether this process may create a namespace.
    pub(super) fn check_permission() -> io::Result<()> {
        // The attempt runs in a throwaway child, because `unshare` would change the namespaces of
        // this process. The child's exit code is the errno.
        let child = fork_and_run(|| {
            // SAFETY: takes no pointer.
            let result = unsafe { libc::unshare(libc::CLONE_NEWPID | libc::CLONE_NEWNS) };
            if result == 0 { 0 } else { io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO) }
        })?;

        match wait_for_child(child, 0)?.map(|reaped| reaped.wait_status) {
            Some(0) => Ok(()),
            Some(status) => Err(io::Error::from_raw_os_error(libc::WEXITSTATUS(status))),
            None => Err(io::ErrorKind::Interrupted.into()),
        }
    }

    /// Creates the namespace and its init process, whose child calls `main`.
    pub(super) fn start(main: ChildMain<'_>) -> io::Result<Self> {
        let (mut socket, socket_of_init) = UnixStream::pair()?;
        let command_pid = unused_pid()?;

        // SAFETY: takes no pointer. Only children are affected.
        check_syscall(unsafe { libc::unshare(libc::CLONE_NEWPID) })?;
        let init = fork()?;
        if init == 0 {
            drop(socket);
            run_init(main, socket_of_init, command_pid);
        }
        drop(socket_of_init);

        // After this handshake, init is certain to die with this process.
        let mut handshake = [0];
        if socket.read_exact(&mut handshake).and_then(|()| socket.write_all(&handshake)).is_err() {
            return Err(io::Error::other("the init process of the namespace exited immediately"));
        }
        Ok(Self { init, socket: Some(socket) })
    }

    /// Sends a signal to init, which forwards it to the command.
    pub(super) fn signal(&self, signal: i32) {
        send_signal(self.init, signal);
    }

    /// Kills init, upon which the kernel kills every process of the namespace.
    pub(super) fn kill(&self) {
        send_signal(self.init, libc::SIGKILL);
    }

    /// Returns how the command ended; `None` while any process of the namespace is left.
    pub(super) fn try_wait(&mut self) -> io::Result<Option<CommandExit>> {
        // The kernel reports the exit of init only when the namespace is empty.
        if wait_for_child(self.init, libc::WNOHANG)?.is_none() {
            return Ok(None);
        }

        let mut status = [0; 4];
        if let Some(mut socket) = self.socket.take()
            && socket.read_exact(&mut status).is_ok()
        {
            return Ok(Some(CommandExit::from_wait_status(i32::from_ne_bytes(status))));
        }
        // Init was killed before it could send a status, so the kernel has killed the command.
        Ok(Some(CommandExit::Signal(libc::SIGKILL)))
    }
}

/// Returns a PID that is free, and that the kernel will not reuse soon.
fn unused_pid() -> io::Result<libc::pid_t> {
    let child = fork_and_run(|| 0)?;
    wait_for_child(child, 0)?;
    Ok(child)
}

/// The main function of init: starts the command, forwards signals to it, and exits with it.
fn run_init(main: ChildMain<'_>, mut parent: UnixStream, command_pid: libc::pid_t) -> ! {
    let dies_with_parent = set_parent_death_signal();
    // The handshake detects a parent that died before the parent-death signal was set.
    if !dies_with_parent || parent.write_all(&[0]).and_then(|()| parent.read_exact(&mut [0])).is_err() {
        exit(1);
    }

    raise_priority();
    if let Err(error) = mount_proc() {
        exit_with_setup_error(&format!("cannot mount /proc for the command: {error}"), &mut parent);
    }

    // The same PID inside and outside of the namespace is only a convenience, so a plain fork will
    // do if the kernel refuses.
    let command = match fork_with_pid(command_pid).or_else(|_| fork()) {
        Ok(0) => exit(main()),
        Ok(command) => command,
        Err(error) => exit_with_setup_error(&format!("cannot start a process: {error}"), &mut parent),
    };

    supervise_command(command, &mut parent)
}

/// Mounts a `/proc` that shows the new PID namespace. With `MS_SLAVE`, this mount stays invisible
/// to the host, while later mounts of the host still appear here.
fn mount_proc() -> io::Result<()> {
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    // SAFETY: all pointers are to constant strings, or null where the kernel ignores them.
    unsafe {
        check_syscall(libc::unshare(libc::CLONE_NEWNS))?;
        check_syscall(libc::mount(null(), c"/".as_ptr(), null(), libc::MS_REC | libc::MS_SLAVE, null()))?;
        check_syscall(libc::mount(c"proc".as_ptr(), c"/proc".as_ptr(), c"proc".as_ptr(), flags, null()))
    }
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

/// The loop of init: reaps orphans, forwards signals, and reports the command's wait status.
fn supervise_command(command: libc::pid_t, parent: &mut UnixStream) -> ! {
    let set = handled_signals();
    loop {
        // SAFETY: all-zero bytes are a valid `siginfo_t`, and both pointers are to live locals.
        let (signal, origin) = unsafe {
            let mut info: libc::siginfo_t = zeroed();
            (libc::sigwaitinfo(&raw const set, &raw mut info), info.si_code)
        };
        // The terminal sends its signals to the command as well, so those are not forwarded.
        let is_from_terminal = origin == libc::SI_KERNEL;

        if signal == libc::SIGCHLD {
            if let Some(status) = reap_children(command) {
                exit_with_status(status, parent);
            }
        } else if signal > 0 && !is_from_terminal {
            forward_signal(command, signal);
        }
    }
}

/// Reaps the children that have exited. Returns the wait status of `command`, if that is one.
fn reap_children(command: libc::pid_t) -> Option<i32> {
    while let Ok(Some(reaped)) = wait_for_child(ANY_CHILD, libc::WNOHANG) {
        if reaped.pid == command {
            return Some(reaped.wait_status);
        }
    }
    None
}

/// Prints why the command did not start, and reports that as if the command had failed.
fn exit_with_setup_error(why: &str, parent: &mut UnixStream) -> ! {
    print_error(why);
    // A wait status has the exit code in its second byte.
    exit_with_status(EXIT_SETUP_FAILED << 8, parent)
}

/// Sends the command's wait status to `flip run`, and ends init.
fn exit_with_status(wait_status: i32, parent: &mut UnixStream) -> ! {
    // The write fails only if the parent is gone, and then nobody needs the status.
    let _ = parent.write_all(&wait_status.to_ne_bytes());
    exit(0)
}

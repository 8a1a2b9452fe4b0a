//! Receives signals through a file descriptor, so that `flip run` can wait in one poll(2) for
//! signals, for its connection to the daemon and for a timeout.
//!
//! `flip run` handles SIGCHLD itself, and forwards the other signals to the command that it runs.

use std::io;
use std::mem::zeroed;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::ptr::null_mut;
use std::time::Duration;

use super::child::check_syscall;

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

/// A signalfd(2) for SIGCHLD and the forwarded signals, which are blocked once it is open.
#[derive(Debug)]
pub struct SignalFd(OwnedFd);

/// A signal that arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceivedSignal {
    /// A child has ended.
    Child,
    /// A signal that was sent to `flip run` alone, which has to forward it to the command.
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
        let set = handled_signals();
        // SAFETY: the set is a live local; the file is new, and nobody else has it.
        unsafe {
            check_syscall(libc::sigprocmask(libc::SIG_BLOCK, &raw const set, null_mut()))?;
            let file = libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK | libc::SFD_CLOEXEC);
            check_syscall(file)?;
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
    // poll(2) ignores negative descriptors.
    let descriptors = [signals.0.as_raw_fd(), file.map_or(-1, |file| file.as_raw_fd())];
    let mut files = descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });

    // Rounded up, so that the time has passed afterwards.
    let millis = i32::try_from(limit.as_micros().div_ceil(1000)).unwrap_or(i32::MAX);
    // SAFETY: the pointer is to as many entries as named.
    let result = unsafe { libc::poll(files.as_mut_ptr(), files.len() as libc::nfds_t, millis) };
    match check_syscall(result) {
        Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(()),
        result => result,
    }
}

/// Returns the set of the forwarded signals and SIGCHLD.
pub(super) fn handled_signals() -> libc::sigset_t {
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

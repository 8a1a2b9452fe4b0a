//! Starts, signals and kills the processes of a `flip run` command. The main loop of `flip run`,
//! which is in `flip-bin`, is the caller.
//!
//! A command may run only during the lease of its item. After that, another server may start the
//! same command, so no process of it may survive. Two mechanisms ensure that without help from any
//! program of flip:
//!
//! 1. The [`KillTimer`] makes the kernel kill `flip run` when the lease expires.
//! 2. A [`Containment`] makes the processes of the command die with `flip run`.
//!
//! [`ProcessTree`] gives the four kinds of containment one interface. Everything here needs a
//! single-threaded process, because it forks.

mod child;
mod container;
mod exec;
mod group;
mod kill_timer;
mod namespace;
mod signals;

use std::io;

pub use self::child::CommandExit;
use self::child::{ChildMain, fork_and_run, raise_priority, send_signal, set_parent_death_signal};
use self::container::Container;
use self::exec::exec_command;
pub use self::exec::{CommandSpec, set_fencing_token};
use self::group::ProcessGroup;
pub use self::kill_timer::KillTimer;
use self::namespace::Namespace;
pub use self::signals::{ReceivedSignal, SIGTERM, SignalFd, is_fatal_signal, wait};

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

/// Returns the containment that is available for a command.
///
/// # Errors
/// When this process may not create a namespace.
pub fn detect_containment() -> io::Result<Containment> {
    if std::process::id() == 1 {
        return Ok(Containment::Container);
    }
    Namespace::check_permission()?;
    Ok(Containment::Namespace)
}

/// The processes of a command.
#[derive(Debug)]
pub struct ProcessTree(ContainedProcesses);

#[derive(Debug)]
enum ContainedProcesses {
    Namespace(Namespace),
    Container(Container),
    /// Only the direct child is tracked. systemd kills the other processes when `flip run` exits.
    Unit {
        child: libc::pid_t,
    },
    Group(ProcessGroup),
}

impl ProcessTree {
    /// Starts a command. Set the [`KillTimer`] before, and open [`SignalFd`].
    ///
    /// # Errors
    /// When the kernel refuses a process or a namespace.
    pub fn start(spec: &CommandSpec, containment: Containment) -> io::Result<Self> {
        Self::spawn(&|| exec_command(spec), containment)
    }

    fn spawn(main: ChildMain<'_>, containment: Containment) -> io::Result<Self> {
        // Without real-time priority for this process, a busy machine may kill the command late.
        raise_priority();

        let processes = match containment {
            Containment::Namespace => ContainedProcesses::Namespace(Namespace::start(main)?),
            Containment::Container => ContainedProcesses::Container(Container::start(main)?),
            Containment::Unit => ContainedProcesses::Unit { child: fork_with_death_signal(main)? },
            Containment::Group => ContainedProcesses::Group(ProcessGroup::start(main)?),
        };
        Ok(Self(processes))
    }

    /// Passes a signal on to the command.
    pub fn signal(&self, signal: i32) {
        match &self.0 {
            ContainedProcesses::Namespace(namespace) => namespace.signal(signal),
            ContainedProcesses::Container(container) => container.signal(signal),
            ContainedProcesses::Unit { child } => send_signal(*child, signal),
            ContainedProcesses::Group(group) => group.signal(signal),
        }
    }

    /// Kills the command and everything that it started. [`ProcessTree::ended`] reports when all
    /// have exited.
    pub fn kill(&self) {
        match &self.0 {
            ContainedProcesses::Namespace(namespace) => namespace.kill(),
            ContainedProcesses::Container(container) => container.kill(),
            ContainedProcesses::Unit { child } => send_signal(*child, libc::SIGKILL),
            ContainedProcesses::Group(group) => group.signal(libc::SIGKILL),
        }
    }

    /// Returns how the command ended, when nothing of it is left. Call it after
    /// [`ReceivedSignal::Child`].
    ///
    /// # Errors
    /// Those of waitpid(2), and those of the init process if it could not start the command.
    pub fn ended(&mut self) -> io::Result<Option<CommandExit>> {
        match &mut self.0 {
            ContainedProcesses::Namespace(namespace) => namespace.try_wait(),
            ContainedProcesses::Container(container) => container.try_wait(),
            ContainedProcesses::Unit { child } => child::try_wait(*child),
            ContainedProcesses::Group(group) => group.try_wait(),
        }
    }
}

/// Starts a child that calls `main`, and that the kernel kills when this process ends.
fn fork_with_death_signal(main: ChildMain<'_>) -> io::Result<libc::pid_t> {
    fork_and_run(|| {
        set_parent_death_signal();
        main()
    })
}

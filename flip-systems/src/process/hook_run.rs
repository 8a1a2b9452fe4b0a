//! Marks the processes of a running hook, so that another process can kill them if the daemon dies.
//!
//! The mark is a variable of their environment. Unlike a process id, it can be written down before
//! the first of them starts.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::linux::clock;

const VARIABLE: &str = "FLIP_HOOK_RUN";

tokio::task_local!(static RUN: Option<Arc<HookRun>>);

/// Identifies the processes of one run of a hook, until the machine boots again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HookMark {
    id: String,
    /// A process that has left this session is a service, which is left to `down`.
    session: Option<u32>,
}

impl HookMark {
    /// Kills the process groups that have this mark.
    pub fn kill_processes(&self) {
        let variable = format!("{VARIABLE}={}", self.id);
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            // Reading the environment of a process that hangs on a disk may hang too, so only the
            // candidates are read.
            let Some(process) = ProcessIds::read(&entry.path()) else { continue };
            if Some(process.session) != self.session {
                continue;
            }

            let environment = std::fs::read(entry.path().join("environ")).unwrap_or_default();
            let is_marked = environment.split(|byte| *byte == 0).any(|pair| pair == variable.as_bytes());
            if is_marked && let Some(group) = Pid::from_raw(process.group.cast_signed()) {
                // It may have ended by itself.
                let _ = kill_process_group(group, Signal::KILL);
            }
        }
    }
}

/// The group and the session of a process. Each is zero if its leader is in another PID namespace.
struct ProcessIds {
    group: u32,
    session: u32,
}

impl ProcessIds {
    fn read(proc_dir: &Path) -> Option<Self> {
        let stat = std::fs::read_to_string(proc_dir.join("stat")).ok()?;
        // The state and the parent follow the name, which may have any character.
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(2);
        Some(Self { group: fields.next()?.parse().ok()?, session: fields.next()?.parse().ok()? })
    }
}

/// One run of a hook, as its programs see it.
#[derive(Debug)]
pub struct HookRun {
    mark: HookMark,
    has_failed_program: AtomicBool,
}

impl HookRun {
    /// Begins a run with a new mark.
    #[must_use]
    pub fn begin() -> Arc<Self> {
        static SESSION: LazyLock<Option<u32>> =
            LazyLock::new(|| Some(ProcessIds::read(Path::new("/proc/self"))?.session));

        let id = format!("{}.{}", std::process::id(), clock::now().as_nanos());
        Arc::new(Self {
            mark: HookMark { id, session: *SESSION },
            has_failed_program: AtomicBool::new(false),
        })
    }

    /// Returns the mark of its processes.
    #[must_use]
    pub const fn mark(&self) -> &HookMark {
        &self.mark
    }

    /// Returns whether one of its programs did not start, or did not exit with 0.
    #[must_use]
    pub fn has_failed_program(&self) -> bool {
        self.has_failed_program.load(Ordering::Relaxed)
    }

    /// Runs `work`, whose programs belong to this run.
    pub fn scope<F: Future>(self: Arc<Self>, work: F) -> impl Future<Output = F::Output> {
        RUN.scope(Some(self), work)
    }

    /// Hands the run of this task on to `work`, which becomes another task.
    pub(crate) fn inherit<F: Future>(work: F) -> impl Future<Output = F::Output> {
        RUN.scope(Self::current(), work)
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        RUN.try_with(Clone::clone).ok().flatten()
    }

    pub(super) fn mark_command(&self, command: &mut Command) {
        command.env(VARIABLE, &self.mark.id);
    }

    pub(super) fn record_failed_program(&self) {
        self.has_failed_program.store(true, Ordering::Relaxed);
    }
}

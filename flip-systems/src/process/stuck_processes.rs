//! Programs that were killed but have not exited. A process in uninterruptible sleep, waiting for a
//! disk or a network file system, dies only when the I/O completes; on a busy host, other processes
//! take a while too. Until then, the same program is not started again: each run would leave one
//! more such process.
//!
//! `ProcessGroup` calls `record` when it kills a run, and `external` calls `surviving_group` before
//! it starts the next run. The *key* of a run is made of the program, its arguments, and the action
//! and item for which it runs.

use std::collections::BTreeMap;
use std::sync::Mutex;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};

use flip_runtime::os::lock;

/// The process groups of such programs, by the key of their run.
static STUCK_GROUPS: Mutex<BTreeMap<String, Pid>> = Mutex::new(BTreeMap::new());

/// Notes a process group that was killed.
pub(crate) fn record(key: String, group: Pid) {
    lock(&STUCK_GROUPS).insert(key, group);
}

/// Returns the process group of the last run with this key, if it was killed and has not exited.
pub(crate) fn surviving_group(key: &str) -> Option<Pid> {
    let mut groups = lock(&STUCK_GROUPS);
    let group = *groups.get(key)?;
    if test_kill_process_group(group) == Err(Errno::SRCH) {
        groups.remove(key);
        return None;
    }
    Some(group)
}

/// Why a killed process group still exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GroupState {
    /// One of its processes waits for a disk or a network file system.
    DiskSleep,
    /// Its processes only need CPU time to exit.
    Exiting,
    /// All have exited, and their parents have not reaped them.
    Zombies,
}

/// This reads all of `/proc`, so do not call it on the thread of a loop.
pub(crate) fn state_of(group: Pid) -> GroupState {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = processes.filter_map(|process| std::fs::read(process.path().join("stat")).ok());
    let all = stats.filter_map(|stat| parse_state_and_pgid(&String::from_utf8_lossy(&stat)));
    let members = all.filter(|(_, pgid)| *pgid == group.as_raw_nonzero().get());
    let states: Vec<_> = members.map(|(state, _)| state).collect();

    if states.contains(&'D') {
        GroupState::DiskSleep
    } else if !states.is_empty() && states.iter().all(|state| *state == 'Z') {
        GroupState::Zombies
    } else {
        GroupState::Exiting
    }
}

/// Reads the state of a process and its group from /proc/PID/stat. The process name precedes these
/// fields in parentheses, and may itself contain spaces and parentheses, so the text is split at
/// the last `)`.
fn parse_state_and_pgid(stat: &str) -> Option<(char, i32)> {
    let (_, after_name) = stat.rsplit_once(')')?;
    let mut fields = after_name.split_whitespace();
    let state = fields.next()?.chars().next()?;
    let _parent = fields.next()?;
    let pgid = fields.next()?.parse().ok()?;
    Some((state, pgid))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;
    use crate::process::group::ProcessGroup;

    #[test]
    #[ignore = "system"]
    fn what_cannot_be_killed_is_not_started_again() {
        let mut child = Command::new("sleep").arg("60").process_group(0).spawn().unwrap();
        let group = Pid::from_child(&child);
        record("a".to_owned(), group);
        assert_eq!(surviving_group("a"), Some(group));
        assert_eq!(state_of(group), GroupState::Exiting, "it sleeps");
        assert_eq!(surviving_group("b"), None, "another program");
        let mut ended = ProcessGroup::led_by(group, "b");
        ended.mark_reaped();
        drop(ended);
        assert_eq!(surviving_group("b"), None, "it ended by itself");
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(surviving_group("a"), None);
    }

    #[test]
    fn the_state_follows_the_name() {
        assert_eq!(parse_state_and_pgid("7 (a) R (b) D 1 42 42 0 -1"), Some(('D', 42)));
        assert_eq!(parse_state_and_pgid("7 (sh) R 1 7 7 0 -1"), Some(('R', 7)));
        assert_eq!(parse_state_and_pgid(""), None);
        let own = std::fs::read_to_string("/proc/self/stat").unwrap();
        let group = rustix::process::getpgrp().as_raw_nonzero().get();
        assert_eq!(parse_state_and_pgid(&own).unwrap().1, group);
    }
}

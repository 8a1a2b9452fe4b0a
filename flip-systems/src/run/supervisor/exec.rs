//! Replaces a forked child of `flip run` by the user's command: sets its environment, its user and
//! its signal mask, and calls exec(3).

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::ptr::null_mut;

use super::child::exit;
use super::signals::handled_signals;
use crate::linux::privileges::{self, Identity};
use crate::process::external::TOKEN_VARIABLE;

/// The exit code for a failure before the program is run, as env(1) uses it.
pub(in crate::run) const EXIT_SETUP_FAILED: i32 = 125;
/// The exit codes of `env` and shells for programs that cannot be run, and that do not exist.
const EXIT_CANNOT_RUN: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// Variables with the PID for which systemd's watchdog and sockets are meant. systemd sets them to
/// `flip run`, so they are rewritten to the PID of the command.
const PID_VARIABLES: [&str; 2] = ["WATCHDOG_PID", "LISTEN_PID"];

/// A command to run.
#[derive(Debug)]
pub struct CommandSpec {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The user to run it as; none for this one.
    pub user: Option<Identity>,
}

thread_local!(static TOKEN: Cell<Option<u64>> = const { Cell::new(None) });

/// Sets `FLIP_TOKEN` for the commands that start from now on. With `None`, it is unset for them.
/// A fencing token grows with each lease of an item, so that services can reject a former holder.
pub fn set_fencing_token(token: Option<u64>) {
    TOKEN.set(token);
}

/// Turns this process into the command.
pub(super) fn exec_command(spec: &CommandSpec) -> ! {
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
    let set = handled_signals();
    // SAFETY: the set is a live local.
    unsafe { libc::sigprocmask(libc::SIG_UNBLOCK, &raw const set, null_mut()) };
    let error = command.exec();
    print_error(&format!("cannot run {}: {error}", program.display()));
    exit(if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_CANNOT_RUN });
}

/// Writes an error of `flip run` itself to standard error.
pub(in crate::run) fn print_error(why: &str) {
    // The line is written in one piece, because the command writes there too. A closed standard
    // error is no reason to fail.
    let _ = io::stderr().write_all(format!("flip run: {why}\n").as_bytes());
}

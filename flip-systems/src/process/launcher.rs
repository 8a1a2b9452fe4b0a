//! Decides who starts the programs of a system: this process, or an [executor](super::executor).
//!
//! | this process | `"context": "daemon"` | `"context": "host"` |
//! | --- | --- | --- |
//! | is no service of systemd | itself | itself |
//! | runs in flip's unit | itself | the executor `flip-host@SYSTEM` |
//! | stands in for that unit (`flip hook run`) | an executor in its sandbox | `flip-host@SYSTEM` |

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use flip_core::CheckFault;
use flip_core::config::{HookContext, System};
use flip_core::internal::shell_quote;
use flip_runtime::os::describe_os_error;

use super::external;

/// Has the socket of each `flip-host@SYSTEM`. Only root can add one.
const HOST_SOCKET_DIR: &str = "/run/flip-host";

static SANDBOX: OnceLock<UnitSandbox> = OnceLock::new();

tokio::task_local!(static LAUNCHER: Launcher);

/// The place of this process with respect to the sandbox of flip's unit.
#[derive(Debug)]
pub enum UnitSandbox {
    /// It runs in the unit.
    Inside,
    /// It runs outside, and an executor in such a sandbox listens on this socket.
    Behind(PathBuf),
}

impl UnitSandbox {
    /// Applies to all programs that this process runs from now on. Only the first call counts.
    pub fn declare(self) {
        SANDBOX.get_or_init(|| self);
    }

    /// Returns whether the programs of `"context": "daemon"` run in the sandbox.
    #[must_use]
    pub fn is_declared() -> bool {
        SANDBOX.get().is_some()
    }
}

/// The way in which the programs of one system are started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Launcher {
    /// As children of this process.
    #[default]
    Direct,
    /// By the executor on this socket, in the daemon's sandbox.
    Sandbox(PathBuf),
    /// By `flip-host@` with this instance name.
    Host(String),
}

impl Launcher {
    pub(crate) fn of(system: &System) -> Self {
        Self::new(&system.name, system.hooks.context)
    }

    pub(crate) fn new(system: &str, context: HookContext) -> Self {
        match (SANDBOX.get(), context) {
            // The unit uses its instance name as it is, so a dash need not be escaped.
            (Some(_), HookContext::Host) => Self::Host(escape_unit_instance(system).replace("\\x2d", "-")),
            (Some(UnitSandbox::Behind(socket)), _) => Self::Sandbox(socket.clone()),
            _ => Self::Direct,
        }
    }

    /// Returns the launcher of the running task.
    pub(super) fn current() -> Self {
        LAUNCHER.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs `work`, whose programs are started in this way.
    pub(crate) fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        LAUNCHER.scope(self, work)
    }

    /// Returns the socket of the executor, if there is to be one.
    pub(super) fn socket(&self) -> Option<PathBuf> {
        match self {
            Self::Direct => None,
            Self::Sandbox(socket) => Some(socket.clone()),
            Self::Host(instance) => Some(Path::new(HOST_SOCKET_DIR).join(instance)),
        }
    }

    /// Returns why no program can be started, with the remedy.
    pub(crate) fn problem(&self) -> Option<String> {
        let error = rustix::fs::access(self.socket()?, rustix::fs::Access::WRITE_OK).err()?;
        Some(self.describe_connect_error(&error.into()))
    }

    pub(super) fn describe_connect_error(&self, error: &io::Error) -> String {
        let Self::Host(instance) = self else {
            return format!("cannot reach the sandbox of flip's unit: {}", describe_os_error(error));
        };

        let unit = shell_quote(&format!("flip-host@{instance}"));
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                format!("running outside the sandbox is not enabled; run systemctl enable --now {unit}")
            }
            io::ErrorKind::PermissionDenied => {
                format!(
                    "the daemon's user may not run programs outside the sandbox; set SocketUser= in {unit}.socket"
                )
            }
            _ => format!("cannot reach {unit}: {}", describe_os_error(error)),
        }
    }
}

/// Runs a program where the hooks of a system with this `context` run theirs.
///
/// # Errors
/// One line on why it has not started, or has failed.
pub async fn run_in_context(
    system: &str,
    context: HookContext,
    program: &str,
    args: &[String],
) -> Result<(), String> {
    let result = Launcher::new(system, context).scope(external::run(program, args, &[], "")).await;
    result.map(drop).map_err(CheckFault::text)
}

/// Escapes a name as `systemd-escape` does.
pub(crate) fn escape_unit_instance(name: &str) -> String {
    let mut escaped = String::new();
    for (at, byte) in name.bytes().enumerate() {
        match byte {
            b'/' => escaped.push('-'),
            b'.' if at > 0 => escaped.push('.'),
            b':' | b'_' | b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' => escaped.push(char::from(byte)),
            _ => escaped.push_str(&format!("\\x{byte:02x}")),
        }
    }
    escaped
}

//! The interfaces through which scripts read the cluster, change it and write to the log.
//!
//! A running node is the `Host` of its scripts (`flip/script_host.rs`).

use std::pin::Pin;
use std::sync::Arc;

use flip_core::status::Status;

/// The asynchronous result of a call to a [`Host`].
pub type HostFuture<T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send>>;

/// The cluster as scripts see it. Errors are one line for the operator.
pub trait Host: Send + Sync {
    /// Returns the status of the cluster, which may be some milliseconds old.
    fn status(&self) -> HostFuture<Arc<Status>>;

    /// Publishes a fact about this node to all servers: a value as JSON text, or `None` to withdraw
    /// it.
    fn set_fact(&self, key: String, value: Option<String>) -> HostFuture<()>;

    /// Declares whether this node is fit for items, with a named reason. It gets no items while it
    /// is declared unfit for any reason.
    fn set_active(&self, active: bool, reason: String) -> HostFuture<()>;

    /// Waits until the host's start is over, so that the other functions no longer fail for that
    /// reason.
    #[doc(hidden)]
    fn started(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(std::future::ready(()))
    }
}

/// Receives the lines that scripts write to the log.
pub trait Log: Send + Sync {
    /// Writes one line.
    fn line(&self, line: &ScriptLogLine<'_>);

    /// Is told of each program of `flip.exec`: its exit code and its standard error, or why it has
    /// none. The arguments in `command` may be secrets.
    #[doc(hidden)]
    fn program(&self, _command: &str, _result: Result<(i32, &[u8]), &str>) {}

    /// Is told of each text that a script has read, and that may be a secret.
    #[doc(hidden)]
    fn secret(&self, _text: &[u8]) {}
}

/// A line that a script wrote.
#[derive(Clone, Copy, Debug)]
pub struct ScriptLogLine<'a> {
    /// Its severity.
    pub level: ScriptLogLevel,
    /// The script's file.
    pub script: &'a str,
    /// The system whose hook runs; empty for a plugin.
    pub system: &'a str,
    /// The item; empty for a plugin.
    pub item: &'a str,
    /// The text.
    pub text: &'a str,
}

/// The severity of a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptLogLevel {
    /// For the author of the script.
    Debug,
    /// For information.
    Info,
    /// For the operator of the cluster.
    Warn,
    /// Something is broken.
    Error,
}

impl ScriptLogLevel {
    /// The names of the functions under `flip.log`.
    pub const NAMES: [(&'static str, Self); 4] =
        [("debug", Self::Debug), ("info", Self::Info), ("warn", Self::Warn), ("error", Self::Error)];
}

/// Passes lines on to `tracing`, with their fields.
#[derive(Clone, Copy, Debug, Default)]
pub struct TracingLog;

impl Log for TracingLog {
    fn line(&self, line: &ScriptLogLine<'_>) {
        let ScriptLogLine { level, script, system, item, text } = *line;
        match level {
            ScriptLogLevel::Debug => tracing::debug!(script, system, item, "{text}"),
            ScriptLogLevel::Info => tracing::info!(script, system, item, "{text}"),
            ScriptLogLevel::Warn => tracing::warn!(script, system, item, "{text}"),
            ScriptLogLevel::Error => tracing::error!(script, system, item, "{text}"),
        }
    }
}

/// The host for scripts that run without a cluster: all calls fail.
#[derive(Clone, Copy, Debug, Default)]
pub struct NullHost;

impl Host for NullHost {
    fn status(&self) -> HostFuture<Arc<Status>> {
        Box::pin(std::future::ready(Err(NO_CLUSTER.to_owned())))
    }

    fn set_fact(&self, _: String, _: Option<String>) -> HostFuture<()> {
        Box::pin(std::future::ready(Err(NO_CLUSTER.to_owned())))
    }

    fn set_active(&self, _: bool, _: String) -> HostFuture<()> {
        Box::pin(std::future::ready(Err(NO_CLUSTER.to_owned())))
    }
}

const NO_CLUSTER: &str = "the script is not connected to a cluster";

//! The error of all operations.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use flip_core::config::{ConfigProblem, Severity};
use flip_core::internal::text::one_line;
use flip_core::internal::{DeclarationConflict, check_fact_name};

/// Why an operation has failed. Its text says what to do; `Debug` prints that text too, for a
/// `main` that returns it.
#[derive(Clone)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<ErrorSource>,
}

/// Any error, for handlers and a `main` that use `?`.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The cause of an error. Nothing changes it, so a panic leaves nothing half done.
#[derive(Debug)]
pub(crate) struct ErrorSource(AssertUnwindSafe<Arc<dyn std::error::Error + Send + Sync>>);

impl ErrorSource {
    pub(crate) fn new(error: impl Into<BoxError>) -> Self {
        Self(AssertUnwindSafe(error.into().into()))
    }
}

impl Clone for ErrorSource {
    fn clone(&self) -> Self {
        Self(AssertUnwindSafe(Arc::clone(&self.0)))
    }
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting, config file, name, tag, item or message is not valid.
    InvalidInput,
    /// The port or the state dir cannot be used.
    Io,
    /// It contradicts the cluster: another member has the id, or a system has another number of
    /// shards, or another kind of handler.
    Conflict,
    /// Too few members have answered in time. A change may still take effect.
    TimedOut,
    /// This process is no longer a member.
    Stopped,
    /// This process has left, or has stopped a system, but a handler of
    /// [`SystemBuilder::run`](crate::SystemBuilder::run) has failed or was dropped before it had
    /// finished.
    Unfinished,
    /// A handler has returned an error, has panicked, or has exceeded its warm-up. Only
    /// [`System::failing`](crate::System::failing) reports that.
    HandlerFailed,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string(), source: None }
    }

    pub(crate) fn caused_by(self, source: Option<ErrorSource>) -> Self {
        Self { source, ..self }
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::new(ErrorKind::InvalidInput, message)
    }

    pub(crate) fn io(error: io::Error) -> Self {
        Self::new(ErrorKind::Io, &error).caused_by(Some(ErrorSource::new(error)))
    }

    /// Reports the first error among `problems`, under the name that the builder has for its key.
    pub(crate) fn of_config(problems: Vec<ConfigProblem>) -> Self {
        let first = problems.into_iter().find(|problem| problem.severity == Severity::Error);
        let Some(ConfigProblem { path, message, .. }) = first else {
            return Self::invalid("invalid settings");
        };

        let setting = match &*path {
            "cluster_id" => "name",
            "key_file" => "secret",
            "bind" | "port" => "bind or advertise",
            "bootstrap_expect" => "expect",
            "lease" => "profile",
            path if path.starts_with("join") => "seeds",
            path if path.starts_with("servers") => "id",
            path => path,
        };
        Self::invalid(format!("{setting}: {message}"))
    }

    pub(crate) fn of_conflict(conflict: DeclarationConflict) -> Self {
        Self::new(ErrorKind::Conflict, conflict)
    }

    /// Reports a tag that the node does not accept. The node calls tags facts.
    pub(crate) fn of_tag(key: &str) -> Self {
        let too_many = || "a member may have 31 tags, with about 850 bytes in all".to_owned();
        Self::invalid(format!("tag {key:?}: {}", check_fact_name(key).err().unwrap_or_else(too_many)))
    }

    /// Returns the category.
    #[must_use]
    pub const fn kind(&self) -> ErrorKind {
        self.kind
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_ref().map(|source| &**source.0 as _)
    }
}

/// The error that a handler has returned.
#[derive(Clone, Debug)]
pub(crate) struct ReturnedError {
    /// With its causes, as far as they are known.
    text: String,
    source: Option<ErrorSource>,
}

impl ReturnedError {
    /// For an error of which only `Display` is known. With `{:#}`, anyhow and eyre print the
    /// causes.
    pub(crate) fn of_text(error: &impl fmt::Display) -> Self {
        Self { text: format!("{error:#}"), source: None }
    }

    pub(crate) fn new(error: BoxError) -> Self {
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |error| error.source()).map(ToString::to_string) {
            // Some errors quote their cause themselves.
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        Self { text, source: Some(ErrorSource::new(error)) }
    }
}

/// Why a handler has not finished its work. Its text continues "the handler ".
#[derive(Clone, Debug)]
pub(crate) enum HandlerError {
    Returned(ReturnedError),
    Panicked(String),
    InvalidItem,
    LeaseExpired,
    GraceExceeded(Duration),
    WarmUpExceeded(Duration),
}

impl HandlerError {
    pub(crate) fn source(&self) -> Option<ErrorSource> {
        let Self::Returned(error) = self else { return None };
        error.source.clone()
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Returned(error) => write!(f, "has failed: {}", one_line(&error.text)),
            Self::Panicked(message) => write!(f, "has panicked: {}", one_line(message)),
            Self::InvalidItem => f.write_str("cannot parse the item"),
            Self::LeaseExpired => f.write_str("was dropped, because its lease has ended"),
            Self::GraceExceeded(grace) => write!(
                f,
                "was dropped {grace:?} after its lease was revoked; return when `Lease::revoked` completes, or \
                 set a longer `grace`"
            ),
            Self::WarmUpExceeded(limit) => {
                write!(
                    f,
                    "has not called `Lease::ready` within its `warm_up` of {limit:?}; call it, or set a longer one"
                )
            }
        }
    }
}

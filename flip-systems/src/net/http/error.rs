//! The errors of the HTTP client. Each has a message for the operator, and a kind for code that
//! decides whether to try again.

use serde::{Deserialize, Serialize};

/// The reason why a request has no response.
#[derive(Clone, Debug)]
pub(crate) struct HttpError {
    pub(crate) kind: HttpErrorKind,
    /// One line for the operator.
    pub(crate) message: String,
}

/// Tells a caller whether to try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum HttpErrorKind {
    /// This host cannot send it: a setting is wrong, a file is missing, or there is no route.
    Local,
    /// The two ends do not accept each other's certificate or protocol.
    Tls,
    /// The response exceeds the limit.
    TooLarge,
    /// The name was not resolved, or the connection was refused or lost. A retry may succeed.
    Connection,
    /// No whole response came in time. A retry may succeed.
    Timeout,
}

impl HttpErrorKind {
    #[cfg(feature = "lua")]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Tls => "tls",
            Self::TooLarge => "too_large",
            Self::Connection => "connection",
            Self::Timeout => "timeout",
        }
    }

    pub(crate) fn with(self, message: impl ToString) -> HttpError {
        HttpError { kind: self, message: message.to_string() }
    }
}

impl HttpError {
    pub(super) fn context(self, context: &str) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }

    /// Marks this as an error of the proxy, not of the target.
    pub(super) fn of_proxy(self) -> Self {
        self.context("proxy")
    }
}

impl From<HttpError> for String {
    fn from(error: HttpError) -> Self {
        error.message
    }
}

pub(super) fn local_error(message: impl ToString) -> HttpError {
    HttpErrorKind::Local.with(message)
}

pub(super) fn connection_error(message: impl ToString) -> HttpError {
    HttpErrorKind::Connection.with(message)
}

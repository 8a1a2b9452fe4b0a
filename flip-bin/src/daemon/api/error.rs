//! Error responses. All have the form `{"error": {"code", "message", "hint"}}`.

use axum::http::header::{ALLOW, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use flip_core::internal::{CommandFailure, FailureKind};
use flip_systems::flip;
use utoipa::IntoResponses;

use super::guard::AuditResult;
use super::json;
use crate::shared::api::{ErrorBody, ErrorDetail, UNACKNOWLEDGED};

/// The error responses that every operation has in the OpenAPI document.
#[derive(IntoResponses)]
pub enum ErrorResponses {
    /// The request cannot be understood (400, 408, 413, 415, 422), is not allowed (401, 403), or
    /// asks for something that does not exist (404, 405).
    #[response(status = "4XX")]
    #[expect(dead_code, reason = "only its schema is used")]
    Client(#[to_schema] ErrorBody),
    /// The daemon cannot answer at the moment (503), or did not answer in time (504).
    #[response(status = "5XX")]
    #[expect(dead_code, reason = "only its schema is used")]
    Server(#[to_schema] ErrorBody),
}

/// The result of a route's handler.
pub(super) type ApiResult = Result<Response, ApiError>;

/// An error response.
#[derive(Clone, Debug)]
pub struct ApiError {
    pub status: StatusCode,
    code: &'static str,
    pub message: String,
    hint: String,
}

impl ApiError {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Self {
        Self { status, code, message: message.into(), hint: String::new() }
    }

    pub fn bad_request(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// The client lacks the right to send this request.
    pub(super) fn forbidden(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "forbidden", message)
    }

    /// The name in the request exists in several systems.
    pub(super) fn ambiguous(message: String) -> Self {
        Self::new(StatusCode::CONFLICT, "ambiguous", message).hint("add ?system=NAME")
    }

    pub fn hint(self, hint: impl Into<String>) -> Self {
        Self { hint: hint.into(), ..self }
    }

    /// The request names something that does not exist.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    /// The daemon is shutting down.
    pub fn shutting_down() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "ending", "the daemon is shutting down")
            .hint("send the request to another server")
    }

    /// The event loop did not respond in time.
    pub fn timed_out(limit: std::time::Duration) -> Self {
        let message =
            format!("the daemon did not respond within {limit:?}, so the result of the request is unknown");
        Self::new(StatusCode::GATEWAY_TIMEOUT, "late", message)
            .hint("check the result with `flip status` before you retry")
    }

    pub fn body(&self) -> ErrorBody {
        let Self { code, message, hint, .. } = self.clone();
        ErrorBody { error: ErrorDetail { code: code.to_owned(), message, hint } }
    }
}

impl From<flip::CommandError> for ApiError {
    fn from(error: flip::CommandError) -> Self {
        match error {
            flip::CommandError::Ended => Self::shutting_down(),
            flip::CommandError::Refused(why) => Self::new(StatusCode::CONFLICT, "refused", why),
            flip::CommandError::Late(progress) => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, UNACKNOWLEDGED, progress)
                    .hint("the change was applied; do not repeat the request")
            }
        }
    }
}

impl From<CommandFailure> for ApiError {
    fn from(failure: CommandFailure) -> Self {
        match failure.kind {
            FailureKind::Unserved => Self::new(StatusCode::CONFLICT, "unserved", failure.message),
            _ => flip::CommandError::from(failure).into(),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = (self.status, json::response(&self.body())).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        AuditResult(Err(self.message)).attach(response)
    }
}

/// The fallback for unknown paths.
pub async fn path_not_found(uri: axum::http::Uri) -> ApiError {
    ApiError::not_found(format!("no such path: {}", uri.path())).hint("GET /openapi.json lists all paths")
}

/// The fallback for methods that a path does not support.
pub async fn method_not_allowed(method: axum::http::Method, uri: axum::http::Uri) -> ApiError {
    let message = format!("{method} is not supported at {}", uri.path());
    ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
        .hint(format!("the {ALLOW} header of this response lists the supported methods"))
}

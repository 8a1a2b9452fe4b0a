//! Error responses in the formats of LINK, the virtual IP manager whose API flip also offers.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};

use crate::daemon::api::error::ApiError;
use crate::daemon::api::guard::AuditResult;
use crate::daemon::api::json;

/// An error response, in LINK's format where LINK has one.
#[derive(Debug)]
pub enum LinkApiError {
    /// `{"msg": …}`.
    Msg(StatusCode, String),
    /// Plain text.
    Text(String),
    /// An error that LINK does not have, in flip's format.
    Flip(ApiError),
}

impl LinkApiError {
    pub(super) fn bad_request(msg: &str) -> Self {
        Self::Msg(StatusCode::BAD_REQUEST, msg.to_owned())
    }

    pub(super) fn not_found() -> Self {
        Self::Msg(StatusCode::NOT_FOUND, "not found".to_owned())
    }
}

impl From<ApiError> for LinkApiError {
    fn from(error: ApiError) -> Self {
        Self::Flip(error)
    }
}

impl IntoResponse for LinkApiError {
    fn into_response(self) -> Response {
        // `AuditResult` passes the error to the guard of the API, for the audit event.
        match self {
            Self::Flip(error) => error.into_response(),
            Self::Msg(status, msg) => {
                let body = json::raw_response(serde_json::json!({ "msg": msg }).to_string());
                AuditResult(Err(msg)).attach((status, body))
            }
            Self::Text(text) => {
                AuditResult(Err(text.clone())).attach((StatusCode::INTERNAL_SERVER_ERROR, text))
            }
        }
    }
}

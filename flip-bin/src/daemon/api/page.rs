//! The page at `/`: one file, which sends requests to this daemon only.

use axum::http::HeaderValue;
use axum::http::header::{CONTENT_SECURITY_POLICY, REFERRER_POLICY};
use axum::response::{Html, IntoResponse};

use super::error::{ApiError, ApiResult, ErrorResponses};
use crate::shared::keys::to_hex;

const PAGE: &str = include_str!("page.html");
/// The placeholder for the nonce in the page.
const NONCE_PLACEHOLDER: &str = "{{nonce}}";

/// A status page for browsers.
#[utoipa::path(
    get, path = "/", tag = "look",
    responses(
        (status = 200, body = String, content_type = "text/html", description = "a self-contained HTML page"),
        ErrorResponses,
    ),
)]
pub async fn page() -> ApiResult {
    let mut random = [0; 16];
    flip_runtime::os::entropy(&mut random).map_err(|_| ApiError::shutting_down())?;
    let nonce = to_hex(&random);
    let mut response = Html(PAGE.replace(NONCE_PLACEHOLDER, &nonce)).into_response();
    // The page shows names from configs. Should it ever treat one as markup, this policy prevents
    // it from running code or sending data elsewhere.
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; img-src data:; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    if let Ok(policy) = HeaderValue::from_str(&policy) {
        response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
    }
    response.headers_mut().insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    Ok(response)
}

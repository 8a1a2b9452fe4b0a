//! JSON responses, and the extractors for the body, query and path of a request. Unlike axum's own,
//! they reject a request with an [`ApiError`].

use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::error::{ApiError, ApiResult};

/// The largest body of a request, in bytes.
pub const MAX_BODY_BYTES: usize = 1024 * 1024;
/// How long a body may take to arrive.
const BODY_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Serializes a value as one line of JSON.
pub fn bytes<T: Serialize>(value: &T) -> Bytes {
    // All values are plain structures with names as keys, so this cannot fail.
    let mut line = serde_json::to_vec(value).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

/// Returns a response whose body is JSON already.
pub fn raw_response(body: impl IntoResponse) -> Response {
    ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
}

/// Serializes a value into a JSON response.
pub fn response<T: Serialize>(value: &T) -> Response {
    raw_response(bytes(value))
}

/// Builds a response on a blocking thread: it may be large, and must not stall the event loop.
pub async fn render_blocking(render: impl FnOnce() -> ApiResult + Send + 'static) -> ApiResult {
    tokio::task::spawn_blocking(render).await.map_err(|_| ApiError::shutting_down())?
}

/// Extracts a JSON request body.
pub struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _state: &S) -> Result<Self, ApiError> {
        if !is_json(request.headers()) {
            let message = "the content type of the request must be JSON";
            return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_media_type", message)
                .hint("send the header Content-Type: application/json"));
        }
        parse(&read_body(request).await?).map(Self)
    }
}

fn is_json(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    kind.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
}

/// Reads the whole body of a request.
pub async fn read_body(request: Request) -> Result<Bytes, ApiError> {
    let too_large = || {
        let message = format!("the request body exceeds {MAX_BODY_BYTES} bytes");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
            .hint("send fewer changes at a time")
    };

    let length = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: u64| length > MAX_BODY_BYTES as u64) {
        return Err(too_large());
    }

    let body = Limited::<Body>::new(request.into_body(), MAX_BODY_BYTES).collect();
    match tokio::time::timeout(BODY_READ_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(too_large()),
        Ok(Err(error)) => {
            Err(ApiError::bad_request("bad_request", format!("incomplete request body: {error}")))
        }
        Err(_) => {
            let message = format!("timed out after {BODY_READ_TIMEOUT:?} reading the request body");
            Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "timeout", message))
        }
    }
}

/// Parses a value. An error names the path of the wrong part.
pub fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, ApiError> {
    // PowerShell and some editors begin a file with a byte order mark.
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    let mut source = serde_json::Deserializer::from_slice(text);
    let value = serde_path_to_error::deserialize(&mut source).map_err(|error| {
        let path = error.path().to_string();
        let error = error.into_inner();
        if error.is_data() {
            let at = if path == "." { String::new() } else { format!("{path}: ") };
            ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "invalid", format!("{at}{error}"))
                .hint("GET /openapi.json describes the expected body")
        } else {
            ApiError::bad_request("bad_json", format!("the body is not JSON: {error}"))
        }
    })?;

    source.end().map_err(|error| {
        ApiError::bad_request("bad_json", format!("unexpected data after the JSON body: {error}"))
    })?;
    Ok(value)
}

/// Extracts the query string.
pub struct QueryParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for QueryParams<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, ApiError> {
        Query::<T>::try_from_uri(&parts.uri).map(|Query(value)| Self(value)).map_err(|error| {
            ApiError::bad_request("bad_query", error.body_text())
                .hint("GET /openapi.json lists the parameters of each path")
        })
    }
}

/// Extracts the name in a path. It may contain slashes, because some proxies decode `%2F`.
pub struct PathName(pub String);

impl<S: Send + Sync> FromRequestParts<S> for PathName {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, ApiError> {
        match Path::<Vec<String>>::from_request_parts(parts, state).await {
            Ok(Path(segments)) => Ok(Self(segments.join("/"))),
            Err(error) => Err(ApiError::bad_request("bad_path", error.body_text())
                .hint("percent-encode (as UTF-8) all characters except letters, digits and . _ - ~")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Inner {
        one: u8,
    }

    #[derive(Debug, PartialEq, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Outer {
        list: Vec<Inner>,
    }

    #[test]
    fn errors_name_the_path_of_the_invalid_value() {
        let table = [
            (r#"{"list": [{"one": 1}]}"#, 200, ""),
            (r#"{"list": [{"one": 1}, {"one": 1, "two": 2}]}"#, 422, "list[1].two: unknown field `two`"),
            (r#"{"list": [{"one": "1"}]}"#, 422, "list[0].one: invalid type: string \"1\", expected u8"),
            (r#"{"list": [{"one": 256}]}"#, 422, "list[0].one: invalid value: integer `256`"),
            ("{}", 422, "missing field `list`"),
            (r#"{"list": [}"#, 400, "the body is not JSON"),
            ("", 400, "the body is not JSON"),
            ("\u{feff}{\"list\": []}", 200, ""),
            (r#"{"list": []} x"#, 400, "unexpected data after"),
        ];
        for (text, status, message) in table {
            match parse::<Outer>(text.as_bytes()) {
                Ok(_) => assert_eq!(status, 200, "{text}"),
                Err(error) => {
                    assert_eq!(error.status.as_u16(), status, "{text}");
                    assert!(error.message.starts_with(message), "{text}: {}", error.message);
                }
            }
        }
    }
}

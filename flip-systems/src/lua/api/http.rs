//! The HTTP requests of scripts:
//!
//! - `flip.http` (`send`) raises an error if it gets no response.
//! - `flip.try_http` (`try_send`) returns nil, the message and the kind of the error instead.
//! - `flip.http_any` (`send_any`) sends several requests, and returns the first outcome.
//!
//! Under `flip hook run`, a *recording* may store the responses, or replay them without a network.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::sync::Arc;

use mlua::{BString, IntoLua, IntoLuaMulti, Lua, MultiValue, Table, Value};
use tokio::task::JoinSet;

use super::arguments::{
    bytes, field, optional_field, reject_unknown_keys, repeated_string_pairs, text, timeout,
};
use super::{ApiContext, ApiResult};
use crate::lua::limits::{DEFAULT_IO_TIMEOUT, MAX_CONCURRENT_REQUESTS, MAX_TEXT_BYTES};
use crate::net::http::{self, HttpError, HttpRequest, HttpResponse};

const OPTIONS: [&str; 13] = [
    "method",
    "url",
    "headers",
    "body",
    "timeout",
    "ca_file",
    "cert_file",
    "key_file",
    "tls_name",
    "verify",
    "lines",
    "proxy",
    "unix_socket",
];

/// The response; or nil, the message and the kind of the error.
pub(super) struct HttpOutcome(Result<HttpResponse, HttpError>);

pub(super) async fn send(context: Arc<ApiContext>, options: Value) -> ApiResult<HttpResponse> {
    let HttpOutcome(result) = try_send(context, options).await?;
    result.map_err(|error| error.message)
}

/// Fails only if the options are wrong, which is a mistake in the script.
pub(super) async fn try_send(context: Arc<ApiContext>, options: Value) -> ApiResult<HttpOutcome> {
    let request = parse_request(&context, &options)?;
    Ok(HttpOutcome(send_or_replay(context, request).await))
}

/// Sends several requests at once. Returns the position and the outcome of the first one to end,
/// and cancels the others.
pub(super) async fn send_any(context: Arc<ApiContext>, list: Value) -> ApiResult<(usize, HttpOutcome)> {
    let list = match list.as_table() {
        Some(list) if (1..=MAX_CONCURRENT_REQUESTS).contains(&list.raw_len()) => list,
        _ => return Err(format!("http_any: expected a list of 1 to {MAX_CONCURRENT_REQUESTS} requests")),
    };

    let mut requests = Vec::new();
    for (position, options) in (1..).zip(list.sequence_values::<Value>()) {
        let options = options.map_err(|error| error.to_string())?;
        requests.push((position, parse_request(&context, &options)?));
    }

    // A recording has only the request that ended first, so a replay sends only that request.
    if let Some(recording) = context.shared.replay() {
        let expected = requests.iter().position(|(_, request)| recording.expects(request));
        requests = vec![requests.swap_remove(expected.unwrap_or_default())];
    }

    let mut running = JoinSet::new();
    for (position, request) in requests {
        let response = send_or_replay(Arc::clone(&context), request);
        running.spawn(async move { (position, HttpOutcome(response.await)) });
    }
    let first = running.join_next().await.and_then(Result::ok);
    first.ok_or_else(|| "http_any: flip is shutting down".to_owned())
}

async fn send_or_replay(context: Arc<ApiContext>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    match context.shared.recording.get() {
        Some(recording) => recording.send(request).await,
        None => http::send(request).await,
    }
}

fn parse_request(context: &ApiContext, options: &Value) -> ApiResult<HttpRequest> {
    let Value::Table(options) = options else {
        return Err(format!("http: expected a table with `url`, found {}", options.type_name()));
    };
    reject_unknown_keys("http", options, &OPTIONS)?;

    let identity =
        match (file_option(context, options, "cert_file")?, file_option(context, options, "key_file")?) {
            (Some(certificate), Some(key)) => Some([certificate, key]),
            (None, None) => None,
            _ => return Err("http: `cert_file` and `key_file` must be set together".to_owned()),
        };

    // With `lines`, the request ends after that many lines, without awaiting the rest of the body.
    let lines = match optional_field("http", options, "lines", text)? {
        Some(digits) => Some(
            digits.parse::<NonZeroUsize>().map_err(|_| "http: lines: expected a whole number, at least 1")?,
        ),
        None => None,
    };

    let verify = match field(options, "verify")? {
        Value::Nil => true,
        Value::Boolean(verify) => verify,
        other => return Err(format!("http: verify: expected true or false, found {}", other.type_name())),
    };

    let proxy = optional_field("http", options, "proxy", text)?;
    let unix_socket = file_option(context, options, "unix_socket")?;
    if proxy.is_some() && unix_socket.is_some() {
        return Err("http: `proxy` and `unix_socket` cannot be set together".to_owned());
    }

    Ok(HttpRequest {
        method: optional_field("http", options, "method", text)?.unwrap_or_else(|| "GET".to_owned()),
        url: text("http: url", &field(options, "url")?)?,
        headers: optional_field("http", options, "headers", repeated_string_pairs)?.unwrap_or_default(),
        body: optional_field("http", options, "body", bytes)?.unwrap_or_default(),
        timeout: timeout("http", Some(options))?.unwrap_or(DEFAULT_IO_TIMEOUT),
        ca_file: file_option(context, options, "ca_file")?,
        tls_name: optional_field("http", options, "tls_name", text)?,
        accepts_any_certificate: !verify,
        identity,
        lines: lines.map(NonZeroUsize::get),
        proxy,
        unix_socket,
        max_response_len: MAX_TEXT_BYTES,
    })
}

/// Returns the path of the file that an option names, unless it is nil.
fn file_option(context: &ApiContext, options: &Table, key: &str) -> ApiResult<Option<String>> {
    let Some(path) = optional_field("http", options, key, text)? else { return Ok(None) };
    Ok(Some(context.shared.resolve_path(path.into()).display().to_string()))
}

impl IntoLua for HttpResponse {
    fn into_lua(self, lua: &Lua) -> mlua::Result<Value> {
        let mut all_headers: BTreeMap<String, Vec<BString>> = BTreeMap::new();
        for (name, value) in self.headers {
            all_headers.entry(name).or_default().push(value.into());
        }
        let headers = all_headers.iter().map(|(name, values)| (name.as_str(), values.last().cloned()));

        let table = lua.create_table()?;
        table.raw_set("status", self.status)?;
        table.raw_set("headers", lua.create_table_from(headers)?)?;
        table.raw_set("all_headers", all_headers)?;
        table.raw_set("body", BString::from(self.body))?;
        Ok(Value::Table(table))
    }
}

impl IntoLuaMulti for HttpOutcome {
    fn into_lua_multi(self, lua: &Lua) -> mlua::Result<MultiValue> {
        match self.0 {
            Ok(response) => response.into_lua_multi(lua),
            Err(error) => (Value::Nil, error.message, error.kind.name()).into_lua_multi(lua),
        }
    }
}

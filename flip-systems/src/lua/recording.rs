//! Recorded answers of web services and programs, with which `flip hook run` tests a script without
//! its provider.
//!
//! A recording is a JSON array of exchanges. When one is written, secrets become `REDACTED`; when
//! one is played, that word in a URL matches any text.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use flip_runtime::os::lock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::api::exec::{self, ExecOutput, ExecRequest};
use super::limits::MAX_RECORDING_BYTES;
use crate::net::http::{self, HttpError, HttpErrorKind, HttpRequest, HttpResponse};

const REDACTED: &str = "REDACTED";
/// Parts of the names of settings, header fields, parameters and JSON fields that hold secrets.
const SECRET_NAMES: [&str; 12] = [
    "auth",
    "bearer",
    "cookie",
    "credential",
    "jwt",
    "key",
    "pass",
    "pwd",
    "secret",
    "session",
    "signature",
    "token",
];
/// Shorter texts would be found everywhere.
const MIN_SECRET_LEN: usize = 4;

/// An expected request, and its answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Exchange {
    /// The method and the URL: `GET https://…`. For a program, `exec` and its command line.
    request: String,
    /// A text that the body of the request must contain.
    #[serde(skip_serializing_if = "String::is_empty")]
    contains: String,
    /// 200 by default. For a program, its exit code, 0 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
    /// A text, or any other value as its JSON. For a program, its standard output.
    #[serde(skip_serializing_if = "Value::is_null")]
    body: Value,
    /// The error in place of an answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// The kind of that error, `connection` by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    kind: Option<HttpErrorKind>,
    #[serde(skip_serializing_if = "String::is_empty")]
    stderr: String,
}

impl Exchange {
    /// Returns the exchange of an HTTP request that was really sent.
    fn of_http(request: String, response: &Result<HttpResponse, HttpError>) -> Self {
        match response {
            Ok(HttpResponse { status, headers, body }) => Self {
                request,
                status: Some(*status),
                headers: headers.iter().map(header_as_text).collect(),
                body: match serde_json::from_slice(body) {
                    Ok(json @ (Value::Object(_) | Value::Array(_))) => json,
                    _ => String::from_utf8_lossy(body).into(),
                },
                ..Self::default()
            },
            Err(error) => Self {
                request,
                error: Some(error.message.clone()),
                kind: Some(error.kind),
                ..Self::default()
            },
        }
    }

    /// Returns the exchange of a program that was really run.
    fn of_program(request: String, output: &Result<ExecOutput, String>) -> Self {
        match output {
            Ok(ExecOutput { code, stdout, stderr }) => Self {
                request,
                status: u16::try_from(*code).ok(),
                body: String::from_utf8_lossy(stdout).into(),
                stderr: String::from_utf8_lossy(stderr).into_owned(),
                ..Self::default()
            },
            Err(error) => Self { request, error: Some(error.clone()), ..Self::default() },
        }
    }

    fn body_bytes(&self) -> Vec<u8> {
        match &self.body {
            Value::Null => Vec::new(),
            Value::String(text) => text.clone().into_bytes(),
            json => json.to_string().into_bytes(),
        }
    }
}

/// The answers of one run. The default is an empty recording that is being written.
#[derive(Default)]
pub struct Recording {
    is_replay: bool,
    exchanges: Mutex<VecDeque<Exchange>>,
    /// The size of the exchanges that were recorded.
    recorded_bytes: AtomicUsize,
    secrets: Mutex<BTreeSet<String>>,
    /// The first request that was not expected.
    mismatch: Mutex<Option<String>>,
}

impl Recording {
    /// Reads a recording that is to be played.
    ///
    /// # Errors
    /// When the text is not such an array.
    pub fn parse(text: &str) -> serde_json::Result<Self> {
        Ok(Self { is_replay: true, exchanges: serde_json::from_str(text)?, ..Self::default() })
    }

    pub(super) const fn is_replay(&self) -> bool {
        self.is_replay
    }

    /// Returns whether the script has sent a request that was not expected.
    pub(super) fn has_diverged(&self) -> bool {
        lock(&self.mismatch).is_some()
    }

    /// Returns how the requests of the script differ from a recording that was played.
    #[must_use]
    pub fn mismatch(&self) -> Option<String> {
        let missing =
            lock(&self.exchanges).front().map(|next| format!("the script did not send {}", next.request));
        lock(&self.mismatch).clone().or(missing)
    }

    /// Returns the text of a recording that was written. `settings` are those of the script.
    #[must_use]
    pub fn to_text(&self, settings: Map<String, Value>) -> String {
        self.add_secrets_in("", &Value::Object(settings));
        let mut text = serde_json::to_string_pretty(&*lock(&self.exchanges)).unwrap_or_default();

        // The longest come first, because a secret may contain another one.
        let mut secrets = Vec::from_iter(lock(&self.secrets).clone());
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        for secret in secrets {
            // The text is JSON, so it has the secret with its escapes.
            let quoted = Value::from(secret).to_string();
            text = text.replace(&quoted[1..quoted.len() - 1], REDACTED);
        }
        text + "\n"
    }

    pub(super) fn add_secret(&self, text: &str) {
        let secret = text.trim();
        if secret.len() >= MIN_SECRET_LEN {
            lock(&self.secrets).insert(secret.to_owned());
        }
    }

    /// Adds each string in `value` whose name suggests a secret. `name` is that of `value` itself.
    fn add_secrets_in(&self, name: &str, value: &Value) {
        match value {
            Value::String(text) if name.to_lowercase().contains("cookie") => {
                for value in cookie_values(text) {
                    self.add_secret(value);
                }
            }
            // The last word is the token of `Bearer TOKEN`.
            Value::String(text) if is_secret_name(name) => {
                self.add_secret(text.rsplit(' ').next().unwrap_or(text))
            }
            Value::Object(fields) => {
                for (field_name, field) in fields {
                    self.add_secrets_in(field_name, field);
                }
            }
            Value::Array(elements) => {
                for element in elements {
                    self.add_secrets_in(name, element);
                }
            }
            _ => {}
        }
    }

    /// Returns whether the next answer is for this request.
    pub(super) fn expects(&self, request: &HttpRequest) -> bool {
        lock(&self.exchanges).front().is_some_and(|next| matches(&next.request, &request_line(request)))
    }

    pub(super) async fn exec(&self, request: ExecRequest) -> Result<ExecOutput, String> {
        let line = format!("exec {}", request.command_line());
        if self.is_replay {
            return self.replay_program(&line, &request.stdin);
        }

        let output = exec::run(request).await;
        if let Ok(ExecOutput { stdout, .. }) = &output {
            self.add_secrets_in("", &serde_json::from_slice(stdout).unwrap_or_default());
        }
        self.record(Exchange::of_program(line, &output))?;
        output
    }

    fn record(&self, exchange: Exchange) -> Result<(), String> {
        let bytes = serde_json::to_string(&exchange).map_or(0, |text| text.len());
        let recorded_before = self.recorded_bytes.fetch_add(bytes, Ordering::Relaxed);
        if recorded_before + bytes > MAX_RECORDING_BYTES {
            return Err(format!("the recording would exceed {} MiB", MAX_RECORDING_BYTES >> 20));
        }

        lock(&self.exchanges).push_back(exchange);
        Ok(())
    }

    /// Answers a request from the recording, or else sends it and records the response.
    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let line = request_line(&request);
        if self.is_replay {
            return self.replay_http(&line, &request.body);
        }

        if let Some(login) = login_of(&request.url) {
            self.add_secret(login);
        }
        let request_fields = named_fields(&request);

        let response = http::send(request).await;
        let exchange = Exchange::of_http(line, &response);
        self.add_secrets_in("", &exchange.body);
        for (name, value) in request_fields.into_iter().chain(exchange.headers.clone()) {
            self.add_secrets_in(&name, &value.into());
        }

        self.record(exchange).map_err(|why| HttpErrorKind::Local.with(why))?;
        response
    }

    /// Returns the next answer, if it is for this request.
    fn take_answer(&self, line: &str, body: &[u8]) -> Result<Exchange, String> {
        let body = String::from_utf8_lossy(body);
        let next = lock(&self.exchanges).pop_front();
        let why = match next {
            Some(next) if !matches(&next.request, line) => {
                format!("expected {}, but the script sent {line}", next.request)
            }
            Some(next) if !body.contains(&next.contains) => {
                format!("the body of {line} lacks {}", next.contains)
            }
            Some(next) => return Ok(next),
            None => format!("no answer is left for {line}"),
        };

        // Later mismatches are reported as the first one.
        Err(lock(&self.mismatch).get_or_insert(why).clone())
    }

    fn replay_program(&self, line: &str, stdin: &[u8]) -> Result<ExecOutput, String> {
        let exchange = self.take_answer(line, stdin)?;
        if let Some(error) = exchange.error {
            return Err(error);
        }

        let code = exchange.status.unwrap_or_default().into();
        Ok(ExecOutput { code, stdout: exchange.body_bytes(), stderr: exchange.stderr.into_bytes() })
    }

    fn replay_http(&self, line: &str, body: &[u8]) -> Result<HttpResponse, HttpError> {
        let exchange = self.take_answer(line, body).map_err(|why| HttpErrorKind::Local.with(why))?;
        if let Some(message) = exchange.error {
            return Err(exchange.kind.unwrap_or(HttpErrorKind::Connection).with(message));
        }

        let body = exchange.body_bytes();
        let headers =
            exchange.headers.into_iter().map(|(name, value)| (name.to_lowercase(), value.into_bytes()));
        Ok(HttpResponse { status: exchange.status.unwrap_or(200), headers: headers.collect(), body })
    }
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_lowercase();
    SECRET_NAMES.iter().any(|part| name.contains(part))
}

/// Returns the values in a `Cookie` or `Set-Cookie` header field, without those of its attributes.
fn cookie_values(field: &str) -> Vec<&str> {
    const ATTRIBUTES: [&str; 5] = ["domain", "expires", "max-age", "path", "samesite"];

    // A setting may hold the value of a cookie without its name.
    if !field.contains('=') {
        return vec![field];
    }

    field
        .split([';', ','])
        .filter_map(|pair| pair.split_once('='))
        .filter(|(name, _)| !ATTRIBUTES.contains(&name.trim().to_lowercase().as_str()))
        .map(|(_, value)| value)
        .collect()
}

/// Returns the user and the password of a URL such as `https://user:password@host/`.
fn login_of(url: &str) -> Option<&str> {
    let authority = url.split('/').nth(2)?;
    let (login, _host) = authority.rsplit_once('@')?;
    Some(login)
}

/// Returns the parameters in the URL of a request, and its header fields.
fn named_fields(request: &HttpRequest) -> Vec<(String, String)> {
    let parameters = request.url.split(['?', '&']).filter_map(|parameter| parameter.split_once('='));
    let parameters = parameters.map(|(name, value)| (name.to_owned(), value.to_owned()));
    parameters.chain(request.headers.iter().map(header_as_text)).collect()
}

fn header_as_text((name, value): &(String, Vec<u8>)) -> (String, String) {
    (name.clone(), String::from_utf8_lossy(value).into_owned())
}

fn request_line(request: &HttpRequest) -> String {
    format!("{} {}", request.method, request.url)
}

/// Returns whether a text equals a pattern, in which `REDACTED` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(REDACTED) else { return pattern == text };
    let Some(after_start) = text.strip_prefix(start) else { return false };

    // The secret may end anywhere.
    (0..=after_start.len()).any(|at| after_start.get(at..).is_some_and(|tail| matches(rest, tail)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_values_of_cookies_are_secrets_but_their_attributes_are_not() {
        let recording = Recording::default();
        let headers = json!({
            "set-cookie": "sid=first; Path=/api/v1; Domain=example.com; HttpOnly",
            "Cookie": "a=second; b=third",
        });
        recording.add_secrets_in("headers", &headers);

        assert_eq!(Vec::from_iter(lock(&recording.secrets).clone()), ["first", "second", "third"]);
    }
}

//! Recorded answers of web services and programs, with which `flip hook run` tests a script without its provider.
//!
//! A recording is a JSON array of exchanges. When one is written, secrets become `REDACTED`; when
//! one is played, that word in a URL matches any text.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::api::exec::{self, ExecOutput, ExecRequest};
use super::limits::MAX_RECORDING_BYTES;
use crate::net::http::{self, HttpError, HttpErrorKind, HttpRequest, HttpResponse};
use flip_runtime::os::lock;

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
        let mut secrets = Vec::from_iter(lock(&self.secrets).clone());
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        for secret in secrets {
            let quoted = Value::from(secret).to_string();
            text = text.replace(&quoted[1..quoted.len() - 1], REDACTED);
        }
        text + "\n"
    }

    pub(super) fn add_secret(&self, text: &str) {
        lock(&self.secrets).extend(Some(text.trim().to_owned()).filter(|text| text.len() >= MIN_SECRET_LEN));
    }

    fn add_secrets_in(&self, name: &str, value: &Value) {
        let is_secret = || SECRET_NAMES.iter().any(|part| name.to_lowercase().contains(part));
        match value {
            // The last word is the token of `Bearer TOKEN`.
            Value::String(text) if is_secret() => self.add_secret(text.rsplit(' ').next().unwrap_or(text)),
            Value::Object(fields) => fields.iter().for_each(|(name, value)| self.add_secrets_in(name, value)),
            Value::Array(values) => values.iter().for_each(|value| self.add_secrets_in(name, value)),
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
            let exchange = self.take_answer(&line, &request.stdin)?;
            let code = exchange.status.unwrap_or_default().into();
            let output =
                ExecOutput { code, stdout: exchange.body_bytes(), stderr: exchange.stderr.into_bytes() };
            return exchange.error.map_or(Ok(output), Err);
        }

        let output = exec::run(request).await;
        let mut exchange =
            Exchange { request: line, error: output.as_ref().err().cloned(), ..Exchange::default() };
        if let Ok(ExecOutput { code, stdout, stderr }) = &output {
            exchange.status = u16::try_from(*code).ok();
            exchange.body = String::from_utf8_lossy(stdout).into();
            exchange.stderr = String::from_utf8_lossy(stderr).into_owned();
            self.add_secrets_in("", &serde_json::from_slice(stdout).unwrap_or_default());
        }
        self.record(exchange)?;
        output
    }

    fn record(&self, exchange: Exchange) -> Result<(), String> {
        let bytes = serde_json::to_string(&exchange).map_or(0, |text| text.len());
        if self.recorded_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_RECORDING_BYTES {
            return Err(format!("the recording would exceed {} MiB", MAX_RECORDING_BYTES >> 20));
        }

        lock(&self.exchanges).push_back(exchange);
        Ok(())
    }

    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let line = request_line(&request);
        if self.is_replay {
            return self.replay(&line, &request.body);
        }

        let as_text =
            |(name, value): &(String, Vec<u8>)| (name.clone(), String::from_utf8_lossy(value).into_owned());
        let login = request.url.split('/').nth(2).and_then(|authority| authority.rsplit_once('@'));
        self.add_secret(login.unwrap_or_default().0);
        let parameters = request.url.split(['?', '&']).filter_map(|parameter| parameter.split_once('='));
        let mut fields: Vec<_> =
            parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        fields.extend(request.headers.iter().map(as_text));
        let response = http::send(request).await;
        let (error, kind) = response.as_ref().err().map(|error| (error.message.clone(), error.kind)).unzip();
        let mut exchange = Exchange { request: line, error, kind, ..Exchange::default() };
        if let Ok(HttpResponse { status, headers, body }) = &response {
            let json =
                serde_json::from_slice(body).ok().filter(|json: &Value| json.is_object() || json.is_array());
            exchange.body = json.unwrap_or_else(|| String::from_utf8_lossy(body).into());
            (exchange.status, exchange.headers) = (Some(*status), headers.iter().map(as_text).collect());
            self.add_secrets_in("", &exchange.body);
        }
        for (name, value) in fields.into_iter().chain(exchange.headers.clone()) {
            self.add_secrets_in(&name, &value.into());
        }
        self.record(exchange).map_err(|why| HttpErrorKind::Local.with(why))?;
        response
    }

    /// Returns the next answer, if it is for this request.
    fn take_answer(&self, line: &str, body: &[u8]) -> Result<Exchange, String> {
        let body = String::from_utf8_lossy(body);
        let exchange = match lock(&self.exchanges).pop_front() {
            Some(next) if !matches(&next.request, line) => {
                Err(format!("expected {}, but the script sent {line}", next.request))
            }
            Some(next) if !body.contains(&next.contains) => {
                Err(format!("the body of {line} lacks {}", next.contains))
            }
            next => next.ok_or_else(|| format!("no answer is left for {line}")),
        };
        exchange.map_err(|why| lock(&self.mismatch).get_or_insert(why).clone())
    }

    fn replay(&self, line: &str, body: &[u8]) -> Result<HttpResponse, HttpError> {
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

fn request_line(request: &HttpRequest) -> String {
    format!("{} {}", request.method, request.url)
}

/// Returns whether a text equals a pattern, in which `REDACTED` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(REDACTED) else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).any(|at| text.get(at..).is_some_and(|text| matches(rest, text)))
}

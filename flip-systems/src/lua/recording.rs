//! Records and replays a script's HTTP requests and programs, so that `flip hook run` can test the
//! script without its provider. `flip.http` and `flip.exec` then call `send` and `exec` here.
//!
//! A recording is a JSON array of *exchanges*: requests with their answers. It has two modes:
//!
//! - Writing: each request is really made and appended. In the file, secrets become `REDACTED`.
//! - Replaying: each request must match the next exchange, and gets its answer. `REDACTED` in the
//!   expected request matches any text.

pub(crate) mod secrets;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use flip_runtime::os::lock;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use self::secrets::{REDACTED, Secrets};
use super::api::exec::{self, ExecOutput, ExecRequest};
use super::limits::MAX_RECORDING_BYTES;
use crate::net::http::{self, HttpError, HttpErrorKind, HttpRequest, HttpResponse};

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
    headers: BTreeMap<String, HeaderValues>,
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

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "expected a string or an array of strings as the value of a header")]
enum HeaderValues {
    Single(String),
    Repeated(Vec<String>),
}

impl HeaderValues {
    fn as_slice(&self) -> &[String] {
        match self {
            Self::Single(value) => std::slice::from_ref(value),
            Self::Repeated(values) => values,
        }
    }
}

fn group_headers(headers: &[(String, Vec<u8>)]) -> BTreeMap<String, HeaderValues> {
    let mut grouped: BTreeMap<String, HeaderValues> = BTreeMap::new();
    for (name, value) in headers.iter().map(header_as_text) {
        let values = match grouped.get(&name) {
            Some(earlier) => HeaderValues::Repeated([earlier.as_slice(), &[value]].concat()),
            None => HeaderValues::Single(value),
        };
        grouped.insert(name, values);
    }
    grouped
}

impl Exchange {
    /// Returns the exchange of an HTTP request that was really sent.
    fn of_http(request: String, response: &Result<HttpResponse, HttpError>) -> Self {
        match response {
            Ok(HttpResponse { status, headers, body }) => Self {
                request,
                status: Some(*status),
                headers: group_headers(headers),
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

    /// Returns the name and the value of each header of the answer.
    fn header_fields(&self) -> impl Iterator<Item = (String, String)> {
        self.headers.iter().flat_map(|(name, values)| {
            values.as_slice().iter().map(|value| (name.to_lowercase(), value.clone()))
        })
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
    secrets: Secrets,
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
        self.secrets.add_fields_of(&Value::Object(settings));

        let mut exchanges = serde_json::to_value(&*lock(&self.exchanges)).unwrap_or_default();
        self.secrets.redact(&mut exchanges);
        format!("{exchanges:#}\n")
    }

    /// Notes a text that must not appear in the written recording.
    pub(super) fn add_secret(&self, text: &str) {
        self.secrets.add(text);
    }

    /// Returns whether the next answer is for this request.
    pub(super) fn expects(&self, request: &HttpRequest) -> bool {
        lock(&self.exchanges)
            .front()
            .is_some_and(|next| matches_redacted(&next.request, &request_line(request)))
    }

    pub(super) async fn exec(&self, request: ExecRequest) -> Result<ExecOutput, String> {
        let line = format!("exec {}", request.command_line());
        if self.is_replay {
            return self.replay_program(&line, &request.stdin);
        }

        self.secrets.add_logins_in(&line);
        let output = exec::run(request).await;
        if let Ok(ExecOutput { stdout, .. }) = &output {
            self.secrets.add_fields_of(&serde_json::from_slice(stdout).unwrap_or_default());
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

        self.secrets.add_logins_in(&request.url);
        let request_fields = named_fields(&request);

        let response = http::send(request).await;
        let exchange = Exchange::of_http(line, &response);
        self.secrets.add_fields_of(&exchange.body);
        for (name, value) in request_fields.into_iter().chain(exchange.header_fields()) {
            self.secrets.add_named(&name, &value.into());
        }

        self.record(exchange).map_err(|why| HttpErrorKind::Local.with(why))?;
        response
    }

    /// Returns the next answer, if it is for this request.
    fn take_answer(&self, line: &str, body: &[u8]) -> Result<Exchange, String> {
        let body = String::from_utf8_lossy(body);
        let next = lock(&self.exchanges).pop_front();
        let why = match next {
            Some(next) if !matches_redacted(&next.request, line) => {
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
        let headers = exchange.header_fields().map(|(name, value)| (name, value.into_bytes()));
        Ok(HttpResponse { status: exchange.status.unwrap_or(200), headers: headers.collect(), body })
    }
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
fn matches_redacted(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(REDACTED) else { return pattern == text };
    let Some(after_start) = text.strip_prefix(start) else { return false };

    // The secret may end anywhere.
    (0..=after_start.len()).any(|at| after_start.get(at..).is_some_and(|tail| matches_redacted(rest, tail)))
}

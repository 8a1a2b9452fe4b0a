//! Recorded HTTP answers, with which `flip hook run` tests a script without its provider.
//!
//! A recording is a JSON array of exchanges. When one is written, secrets become `REDACTED`; when
//! one is played, that word in a URL matches any text.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::net::http::{self, HttpRequest, HttpResponse};
use flip_runtime::os::lock;

const REDACTED: &str = "REDACTED";
/// Parts of the names of settings, header fields, parameters and JSON fields that hold secrets.
const SECRET_NAMES: [&str; 7] = ["auth", "cookie", "credential", "key", "pass", "secret", "token"];
/// Shorter texts would be found everywhere.
const MIN_SECRET_LEN: usize = 4;

/// An expected request, and its answer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Exchange {
    /// The method and the URL: `GET https://…`.
    request: String,
    /// A text that the body of the request must contain.
    #[serde(skip_serializing_if = "String::is_empty")]
    contains: String,
    /// 200 by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<String, String>,
    /// A text, or any other value as its JSON.
    #[serde(skip_serializing_if = "Value::is_null")]
    body: Value,
    /// The error in place of an answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The answers of one run. The default is an empty recording that is being written.
#[derive(Default)]
pub struct Recording {
    is_replay: bool,
    exchanges: Mutex<VecDeque<Exchange>>,
    secrets: Mutex<Vec<String>>,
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
        let mut secrets = lock(&self.secrets).clone();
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

    pub(super) async fn send(&self, request: HttpRequest) -> Result<HttpResponse, String> {
        let line = format!("{} {}", request.method, request.url);
        if self.is_replay {
            return self.replay(&line, &String::from_utf8_lossy(&request.body));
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
        let mut exchange =
            Exchange { request: line, error: response.as_ref().err().cloned(), ..Exchange::default() };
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
        lock(&self.exchanges).push_back(exchange);
        response
    }

    fn replay(&self, line: &str, body: &str) -> Result<HttpResponse, String> {
        let exchange = match lock(&self.exchanges).pop_front() {
            Some(next) if !matches(&next.request, line) => {
                Err(format!("expected {}, but the script sent {line}", next.request))
            }
            Some(next) if !body.contains(&next.contains) => {
                Err(format!("the body of {line} lacks {}", next.contains))
            }
            next => next.ok_or_else(|| format!("no answer is left for {line}")),
        };
        let exchange = exchange.map_err(|why| lock(&self.mismatch).get_or_insert(why).clone())?;
        let body = match exchange.body {
            Value::Null => String::new(),
            Value::String(text) => text,
            json => json.to_string(),
        };
        let headers =
            exchange.headers.into_iter().map(|(name, value)| (name.to_lowercase(), value.into_bytes()));
        let response = HttpResponse {
            status: exchange.status.unwrap_or(200),
            headers: headers.collect(),
            body: body.into_bytes(),
        };
        exchange.error.map_or(Ok(response), Err)
    }
}

/// Returns whether a text equals a pattern, in which `REDACTED` stands for any text.
fn matches(pattern: &str, text: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(REDACTED) else { return pattern == text };
    let Some(text) = text.strip_prefix(start) else { return false };
    (0..=text.len()).any(|at| text.get(at..).is_some_and(|text| matches(rest, text)))
}

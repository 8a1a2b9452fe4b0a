//! Reads the keys of a health check of type `http` from a config. `read.rs` calls `read_http`.
//!
//! ```text
//! {"type": "http", "url": "https://127.0.0.1/health", "status": [200, "300-399"]}
//! ```
//!
//! Each row of `settings!` declares one key; `config/rows.rs` explains the syntax. A reader that
//! returns `None` has added an error to `Problems`.

use jsonc_parser::ast::Value;

use super::read::{CA_FILE, CheckText, TLS_NAME};
use super::url::{self, CheckUrl};
use super::{CheckTls, HTTP_METHODS, HttpCheck};
use crate::base::secret::Secret;
use crate::config::forms::{Confidential, Custom, FILE_PATH, Keyword, Optional, TrueOrFalse};
use crate::config::problem::Problems;
use crate::config::raw::{Fields, JsonNode};
use crate::config::rows::{Settings, settings};

settings! {
    pub(in crate::config) struct HttpKeys {
        /// The URL to request: `http://` or `https://`.
        url: Option<Secret<CheckUrl>> = "url", Optional(Confidential(Custom("a URL", read_url))),
            r#""http://127.0.0.1:8080/health""#, required "the URL to request";
        /// The method of the request.
        method: &'static str = "method", Keyword(&HTTP_METHODS), r#""HEAD""#, default "GET";
        /// More header fields of the request.
        headers: Secret<Vec<(String, String)>> = "headers", Confidential(Custom("an object", read_headers)),
            r#"{"Host": "shop.example.org"}"#, default_json {};
        /// The status codes that count as success.
        status: Vec<(u16, u16)> = "status",
            Custom("a status code, a range such as `\"200-299\"`, or an array", read_status_ranges),
            r#"[200, "300-399"]"#, default_json "200-399", default vec![(200, 399)];
        /// The exact response body.
        body_equals: Option<Secret<String>> = "body_equals",
            Optional(Confidential(CheckText("the expected response body", "a string"))), r#""ok""#,
            default_text "any";
        /// A substring of the body.
        body_contains: Option<Secret<String>> = "body_contains",
            Optional(Confidential(CheckText("a substring of the response body", "a string"))),
            r#""\"healthy\"""#, default_text "any";
        /// The name in the certificate.
        tls_name: Option<String> = "tls_name", Optional(TLS_NAME), r#""shop.example.org""#,
            default_text "the host of the URL";
        /// The [certificates](security.md#certificates) to trust, in PEM format.
        ca_file: Option<String> = "ca_file", Optional(CA_FILE), r#""/etc/flip/ca.pem""#,
            default_text "the system's CA certificates";
        /// `false` accepts any certificate.
        verify: bool = "verify", TrueOrFalse, "false", default true;
        /// A client certificate, in PEM format.
        cert_file: Option<String> = "cert_file", Optional(FILE_PATH),
            r#""/etc/flip/client.pem", "key_file": "/etc/flip/client.key""#;
        /// The key of that certificate.
        key_file: Option<String> = "key_file", Optional(FILE_PATH),
            r#""/etc/flip/client.key", "cert_file": "/etc/flip/client.pem""#;
        /// A file with a bearer token for the `Authorization` header. It is read for each request.
        token_file: Option<String> = "token_file", Optional(FILE_PATH), r#""/etc/flip/token""#;
    }
}

pub(super) fn read_http(fields: &Fields, problems: &mut Problems) -> Option<HttpCheck> {
    let (keys, given) = HttpKeys::parse(fields, problems);
    let url = keys.url?.into_exposed();

    fields.require_together("cert_file", "key_file", problems);
    for key in ["tls_name", "ca_file", "verify", "cert_file"] {
        if let Some(node) = fields.get(key)
            && !url.tls
        {
            let message = format!("`{key}` requires an https:// URL");
            problems.error(&node.at, message, "remove this key, or use https:// in `url`");
        }
    }
    if keys.method == "HEAD"
        && let Some(node) = fields.get("body_equals").or_else(|| fields.get("body_contains"))
    {
        let message = "the response to a HEAD request has no body";
        problems.error(&node.at, message, "set `method` to \"GET\", or remove this key");
    }

    let tls = CheckTls { name: keys.tls_name, ca_file: keys.ca_file, verify: keys.verify };
    given.all_valid().then(|| HttpCheck {
        to: url.endpoint,
        tls: url.tls.then_some(tls),
        path: url.path,
        method: keys.method.to_owned(),
        headers: keys.headers.into_exposed(),
        status: keys.status,
        body_equals: keys.body_equals.map(Secret::into_exposed),
        body_contains: keys.body_contains.map(Secret::into_exposed),
        identity: keys.cert_file.zip(keys.key_file).map(Into::into),
        token_file: keys.token_file,
    })
}

fn read_url(node: &JsonNode, problems: &mut Problems) -> Option<CheckUrl> {
    match url::parse(&node.text("a URL", problems)?.value) {
        Ok(url) => Some(url),
        Err(help) => node.invalid_with_help("a URL such as http://127.0.0.1:8080/health", help, problems),
    }
}

fn read_headers(node: &JsonNode, problems: &mut Problems) -> Option<Vec<(String, String)>> {
    let entries = node.entries("an object of HTTP header names and values", problems)?;

    let mut headers = Vec::new();
    for entry in &entries {
        let name = entry.key.value;
        if name.contains(':') {
            // Neither the name nor its key path is shown, because the name has the value in it.
            let help = "write each header as \"NAME\": \"VALUE\"";
            problems.error(&node.at, "found an HTTP header name with a colon", help);
            continue;
        }
        let is_valid_name = is_http_token(name);
        if !is_valid_name {
            problems.error_without_help(&entry.key.at, format!("invalid HTTP header name \"{}\"", entry.key));
        }

        // The value is a field value of RFC 9110 §5.5, restricted to ASCII.
        let Some(text) = entry.node.text("an HTTP header value", problems) else { continue };
        if !text.value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            entry.node.reject("a single line of printable ASCII", problems);
        } else if is_valid_name {
            headers.push((name.to_owned(), text.value));
        }
    }
    (headers.len() == entries.len()).then_some(headers)
}

/// Returns whether a text is a token of RFC 9110 §5.6.2.
fn is_http_token(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

/// Reads status codes and ranges of codes: 200, "200-299".
fn read_status_ranges(node: &JsonNode, problems: &mut Problems) -> Option<Vec<(u16, u16)>> {
    const EXPECTED: &str = "a status code from 100 to 599, or a range such as \"200-299\"";
    let elements = node.one_or_many(problems);
    if elements.is_empty() {
        let help = "remove `status` to accept 200 to 399";
        return node.invalid_with_help("at least one status code", help, problems);
    }

    let mut ranges = Vec::new();
    for element in &elements {
        match parse_status_range(element.value) {
            Some(range) => ranges.push(range),
            None => element.reject(EXPECTED, problems),
        }
    }
    (ranges.len() == elements.len()).then_some(ranges)
}

/// Returns the first and the last code of a range. A single code is both.
fn parse_status_range(value: &Value) -> Option<(u16, u16)> {
    let (first, last) = match value {
        Value::NumberLit(number) => (number.value, number.value),
        Value::StringLit(text) => text.value.split_once('-')?,
        _ => return None,
    };
    let first = parse_status_code(first)?;
    let last = parse_status_code(last)?;
    (first <= last).then_some((first, last))
}

fn parse_status_code(text: &str) -> Option<u16> {
    text.parse().ok().filter(|code| (100..=599).contains(code))
}

//! Keeps secrets out of what `flip hook run` writes: a script's programs, and the recording of its
//! requests.
//!
//! While the script runs, `Secrets` collects texts that may be secret, mostly by the names under
//! which they appear. In the output, each occurrence of them becomes `REDACTED`.
//!
//! A script gets its secrets as plain strings, so no mark can follow them. They are found again in
//! each encoding that flip offers to scripts: JSON, percent-encoding and base64.

use std::collections::BTreeSet;
use std::sync::Mutex;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use flip_core::internal::Secret;
use flip_runtime::os::lock;
use serde_json::Value;

pub(super) const REDACTED: &str = "REDACTED";

/// Parts of the names of settings, header fields, parameters and JSON fields that hold secrets.
const SECRET_NAMES: [&str; 13] = [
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
    "webhook",
];

/// Shorter texts would be found everywhere.
const MIN_SECRET_LEN: usize = 4;

/// The texts that must not be written.
#[derive(Default)]
pub struct Secrets(Mutex<BTreeSet<Secret<String>>>);

impl Secrets {
    /// Adds a text, unless it is very short.
    pub fn add(&self, text: &str) {
        let secret = text.trim();
        if secret.len() >= MIN_SECRET_LEN {
            lock(&self.0).insert(Secret::new(secret.to_owned()));
        }
    }

    /// Adds the login of each URL in a text, as in `https://user:password@host/`.
    pub fn add_logins_in(&self, text: &str) {
        for after_scheme in text.split("://").skip(1) {
            let authority = after_scheme.split(['/', ' ']).next().unwrap_or_default();
            let Some((login, _host)) = authority.rsplit_once('@') else { continue };

            // A login without a password is a token.
            self.add(login.split_once(':').map_or(login, |(_, password)| password));
            self.add(login);
        }
    }

    /// Adds each string in a JSON document whose key suggests a secret.
    pub fn add_fields_of(&self, document: &Value) {
        self.add_named("", document);
    }

    /// Adds each string in `value` whose name suggests a secret. `name` is that of `value` itself.
    pub(super) fn add_named(&self, name: &str, value: &Value) {
        match value {
            Value::String(text) if name.to_lowercase().contains("cookie") => {
                for value in cookie_values(text) {
                    self.add(value);
                }
            }
            Value::String(text) if name.to_lowercase().ends_with("authorization") => {
                self.add(without_scheme(text));
            }
            Value::String(text) if is_secret_name(name) => {
                self.add(text);
                // Another field may have a scheme too, and then its token may also occur alone.
                self.add(without_scheme(text));
            }
            Value::String(text) => self.add_logins_in(text),
            Value::Object(fields) => {
                for (field_name, field) in fields {
                    self.add_named(field_name, field);
                }
            }
            Value::Array(elements) => {
                for element in elements {
                    self.add_named(name, element);
                }
            }
            _ => {}
        }
    }

    /// Replaces each secret in the strings of a JSON document.
    pub(super) fn redact(&self, document: &mut Value) {
        redact_strings(document, &self.spellings());
    }

    /// Returns a text with each secret replaced.
    #[must_use]
    pub fn redacted(&self, text: &str) -> String {
        redact_text(text, &self.spellings())
    }

    fn spellings(&self) -> Vec<String> {
        let mut spellings: Vec<_> = lock(&self.0).iter().flat_map(spellings_of).collect();
        // The longest come first, because a secret may contain another one.
        spellings.sort_by(|a, b| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        spellings.dedup();
        spellings
    }
}

/// Returns a secret as it is, as in a JSON string, and as a part of a text in base64.
fn spellings_of(secret: &Secret<String>) -> Vec<String> {
    let secret = secret.expose();
    let quoted = Value::from(secret.as_str()).to_string();
    let mut spellings = vec![secret.clone(), quoted[1..quoted.len() - 1].to_owned()];

    // Base64 encodes groups of three bytes, and the secret may begin at any byte of a group. The
    // digits at both ends that also depend on the neighbours are left out.
    for offset in 0..3 {
        let shifted = [&[0; 2][..offset], secret.as_bytes()].concat();
        let own_digits = (offset * 8).div_ceil(6)..shifted.len() * 8 / 6;
        spellings.push(STANDARD_NO_PAD.encode(shifted)[own_digits].to_owned());
    }
    spellings
}

fn redact_strings(value: &mut Value, spellings: &[String]) {
    match value {
        Value::String(text) => *text = redact_text(text, spellings),
        Value::Array(elements) => {
            for element in elements {
                redact_strings(element, spellings);
            }
        }
        Value::Object(fields) => {
            for (name, mut field) in std::mem::take(fields) {
                redact_strings(&mut field, spellings);
                fields.insert(redact_text(&name, spellings), field);
            }
        }
        _ => {}
    }
}

fn redact_text(mut text: &str, spellings: &[String]) -> String {
    let mut redacted = String::with_capacity(text.len());
    while let Some(next) = text.chars().next() {
        if let Some(rest) = spellings.iter().find_map(|spelling| strip_encoded_prefix(text, spelling)) {
            redacted.push_str(REDACTED);
            text = rest;
        } else {
            redacted.push(next);
            text = &text[next.len_utf8()..];
        }
    }
    redacted
}

/// Returns the rest of a text that begins with `prefix`, of which any bytes may be percent-encoded.
fn strip_encoded_prefix<'t>(text: &'t str, prefix: &str) -> Option<&'t str> {
    if let Some(rest) = text.strip_prefix(prefix) {
        return Some(rest);
    }

    let mut at = 0;
    for expected in prefix.bytes() {
        let found = *text.as_bytes().get(at)?;
        let escaped = text.get(at + 1..at + 3).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        at += match found {
            b'%' if escaped == Some(expected) => 3,
            b'+' if expected == b' ' => 1,
            _ if found == expected => 1,
            _ => return None,
        };
    }
    text.get(at..)
}

fn is_secret_name(name: &str) -> bool {
    let name = name.to_lowercase();
    SECRET_NAMES.iter().any(|part| name.contains(part))
}

/// Returns the token of credentials that may begin with a scheme, as in `Bearer TOKEN`.
fn without_scheme(credentials: &str) -> &str {
    credentials.rsplit_once(' ').map_or(credentials, |(_, token)| token)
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_values_of_cookies_are_secrets_but_their_attributes_are_not() {
        let secrets = Secrets::default();
        let headers = json!({
            "set-cookie": "sid=first; Path=/api/v1; Domain=example.com; HttpOnly",
            "Cookie": "a=second; b=third",
        });
        secrets.add_named("headers", &headers);

        let text = "first second third /api/v1 example.com";
        assert_eq!(secrets.redacted(text), "REDACTED REDACTED REDACTED /api/v1 example.com");
    }

    #[test]
    fn a_password_of_several_words_is_redacted_as_a_whole() {
        let secrets = Secrets::default();
        secrets.add_fields_of(&json!({"password": "correct horse ok", "Authorization": "Bearer t0ken"}));

        assert_eq!(secrets.redacted("correct horse ok, Bearer t0ken"), "REDACTED, Bearer REDACTED");
    }

    #[test]
    fn a_secret_is_found_in_each_encoding() {
        let password = "a+b \"ü\"=100%";
        let secrets = Secrets::default();
        secrets.add(password);

        for spelling in
            [password, "a%2Bb%20%22%C3%BC%22%3D100%25", "a%2bb+%22%c3%bc%22=100%25", r#"a+b \"ü\"=100%"#]
        {
            assert_eq!(secrets.redacted(&format!("?pw={spelling}&ä")), "?pw=REDACTED&ä");
        }
        for user in ["a:", "ab:", "abc:"] {
            let login = STANDARD_NO_PAD.encode(format!("{user}{password}"));
            let (before, after) =
                secrets.redacted(&login).split_once(REDACTED).map(|(a, b)| (a.len(), b.len())).unwrap();
            assert!(before <= 6 && after <= 1, "{login}");
        }
    }
}

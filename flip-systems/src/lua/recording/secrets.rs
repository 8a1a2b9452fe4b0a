//! Keeps secrets out of the files in which `flip hook run` records a script's requests.
//!
//! While the script runs, `Secrets` collects texts that may be secret, mostly by the names under
//! which they appear. When the file is written, each occurrence of them becomes `REDACTED`.

use std::collections::BTreeSet;
use std::sync::Mutex;

use flip_runtime::os::lock;
use serde_json::Value;

pub(super) const REDACTED: &str = "REDACTED";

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

#[derive(Default)]
pub(super) struct Secrets(Mutex<BTreeSet<String>>);

impl Secrets {
    pub(super) fn add(&self, text: &str) {
        let secret = text.trim();
        if secret.len() >= MIN_SECRET_LEN {
            lock(&self.0).insert(secret.to_owned());
        }
    }

    /// Adds each string in a JSON document whose key suggests a secret.
    pub(super) fn add_fields_of(&self, document: &Value) {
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

    /// Replaces each secret in a JSON text.
    pub(super) fn redact(&self, mut json: String) -> String {
        // The longest come first, because a secret may contain another one.
        let mut secrets = Vec::from_iter(lock(&self.0).clone());
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));

        for secret in secrets {
            // The JSON has the secret with its escapes, so it is quoted and then loses its quotes.
            let quoted = Value::from(secret).to_string();
            json = json.replace(&quoted[1..quoted.len() - 1], REDACTED);
        }
        json
    }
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

        assert_eq!(Vec::from_iter(lock(&secrets.0).clone()), ["first", "second", "third"]);
    }

    #[test]
    fn a_password_of_several_words_is_redacted_as_a_whole() {
        let secrets = Secrets::default();
        secrets.add_fields_of(&json!({"password": "correct horse ok", "Authorization": "Bearer t0ken"}));

        assert_eq!(secrets.redact("correct horse ok, Bearer t0ken".into()), "REDACTED, Bearer REDACTED");
    }
}

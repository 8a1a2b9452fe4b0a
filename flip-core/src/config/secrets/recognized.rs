//! Recognizes secrets by their names and their looks: the cluster's key, and passwords and tokens
//! in settings, URLs and commands. `secret_paths` tells callers that a file has secrets, so that
//! other users should not be able to read it.

use jsonc_parser::ast::Value;

use super::span;
use crate::config::raw;
use crate::config::source::{ConfigSource, Span};

/// The endings of the names of secrets, in lower case.
const SECRET_SUFFIXES: [&str; 10] = [
    "key",
    "secret",
    "pass",
    "passwd",
    "password",
    "passphrase",
    "token",
    "credentials",
    "authorization",
    "cookie",
];

/// Returns the key paths of the values in a config that are secrets, in the order of the file.
#[must_use]
pub fn secret_paths(source: &ConfigSource) -> Vec<Vec<String>> {
    let text = raw::without_bom(source.text);
    let Ok(Some(root)) = raw::parse(text) else { return Vec::new() };

    // An empty string is no secret.
    let secrets = find_secrets(&root).into_iter().filter(|(_, span)| &text[span.start..span.end] != "\"\"");
    secrets.map(|(path, _)| path).collect()
}

/// Returns the key path and the span of each secret.
fn find_secrets(root: &Value) -> Vec<(Vec<String>, Span)> {
    let Value::Object(object) = root else { return Vec::new() };
    let mut found = Vec::new();
    for property in &object.properties {
        let name = property.name.as_str();
        let value = &property.value;
        if may_name_cluster_key(name) {
            found.push((vec![name.to_owned()], span(value)));
        } else if name != "admin" {
            // `admin` is skipped because it only names files, one of them under `key`.
            collect_secrets(value, name, &mut vec![name.to_owned()], &mut found);
        }
    }
    found
}

/// Returns true for a top-level key that holds the cluster's key, or that is probably a misspelt
/// name of it.
fn may_name_cluster_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    let named = ["key", "secret", "pass"].iter().any(|word| key.contains(word));
    key != "key_file" && (named || strsim::osa_distance(&key, "key") == 1 || key == "kye" || key == "eky")
}

/// Adds the secrets in a value. `name` is its key, or the option before it in a list of arguments.
fn collect_secrets(value: &Value, name: &str, path: &mut Vec<String>, found: &mut Vec<(Vec<String>, Span)>) {
    match value {
        Value::StringLit(text) if has_secret_name(name, &text.value) || contains_secret(&text.value) => {
            found.push((path.clone(), span(value)));
        }
        Value::Object(object) => {
            for property in &object.properties {
                path.push(property.name.as_str().to_owned());
                collect_secrets(&property.value, property.name.as_str(), path, found);
                path.pop();
            }
        }
        Value::Array(array) => {
            // In `["--token", "abc"]`, the option before an argument acts as the argument's name.
            let mut option = "";
            for (at, element) in array.elements.iter().enumerate() {
                path.push(at.to_string());
                collect_secrets(element, option, path, found);
                path.pop();
                option = match element {
                    Value::StringLit(text) if text.value.starts_with("--") => &text.value,
                    _ => "",
                };
            }
        }
        _ => {}
    }
}

/// Returns whether `text` is a secret, judging by its `name`. A value that begins with `/` or `$`
/// only refers to a secret, as a file path or a variable.
fn has_secret_name(name: &str, text: &str) -> bool {
    is_secret_name(name) && !text.is_empty() && !text.starts_with(['/', '$'])
}

pub(super) fn is_secret_name(name: &str) -> bool {
    SECRET_SUFFIXES.iter().any(|suffix| ends_with_ignoring_case(name, suffix))
}

fn ends_with_ignoring_case(name: &str, suffix: &str) -> bool {
    let Some(start) = name.len().checked_sub(suffix.len()) else { return false };
    name.as_bytes()[start..].eq_ignore_ascii_case(suffix.as_bytes())
}

/// Returns whether a URL or a command has `USER:PASSWORD@`, or a secret as `NAME=VALUE`.
pub(super) fn contains_secret(text: &str) -> bool {
    text.split("://").skip(1).any(has_password)
        || text.match_indices('=').any(|(at, _)| has_secret_name(&text[..at], &text[at + 1..]))
}

/// Returns whether the part of a URL after `://` begins with `USER:PASSWORD@`.
fn has_password(after_scheme: &str) -> bool {
    let authority = after_scheme.split(['/', ' ']).next().unwrap_or_default();
    authority.rsplit_once('@').is_some_and(|(user, _)| user.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{ConfigProblem, Severity};

    #[test]
    fn secrets_are_found_and_hidden_in_messages() {
        for (text, path) in [
            (r#"{"key": "SECRET"}"#, "key"),
            (r#"{"servers": {"a": {"config": {"secret_key": "SECRET"}}}}"#, "servers.a.config.secret_key"),
            (r#"{"data": [{"name": "www", "apiToken": "SECRET"}]}"#, "data.0.apiToken"),
            (r#"{"headers": {"Authorization": "Bearer SECRET"}}"#, "headers.Authorization"),
            (r#"{"url": "http://a/?deep=1&token=SECRET"}"#, "url"),
            (r#"{"dsn": "postgres://shop:SECRET@db/shop"}"#, "dsn"),
            (r#"{"start": "mount -o user=shop,password=SECRET /srv"}"#, "start"),
            (r#"{"args": ["--password", "SECRET", "shop"]}"#, "args.1"),
            (r#"{"key": "", "key_file": "key", "admin": {"tls": {"key": "key.pem"}}}"#, ""),
            (r#"{"config": {"ssh_key": "/root/id", "password_file": "db", "url": "ssh://git@a/?x=1"}}"#, ""),
            (r#"{"data": ["token", "b"], "start": "TOKEN=$(cat /etc/token) run"}"#, ""),
        ] {
            let source = ConfigSource { file: "", text };
            let found: Vec<_> = secret_paths(&source).iter().map(|path| path.join(".")).collect();
            assert_eq!(found.join(" "), path, "{text}");
            let message = ConfigProblem::at(&source, Severity::Warning, &[], "", None).to_string();
            assert!(!message.contains("SECRET"), "{message}");
        }
    }
}

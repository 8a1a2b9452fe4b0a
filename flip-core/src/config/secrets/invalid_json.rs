//! Finds what might be a secret in a config with a syntax error, so that the error message can hide
//! it in the line that it quotes. Such a text has no structure to search, so this hides far more
//! than the real secrets: every quoted value, and everything after a word such as "password".

use super::SECRET_SUFFIXES;
use crate::config::source::Span;

/// Returns the byte ranges to hide in a text that is not JSON. They may overlap.
pub(in crate::config) fn possible_secrets(text: &str) -> Vec<Span> {
    let mut spans = quoted_values(text);
    // The syntax error may be a missing quote, so the text after a word such as "password" is
    // hidden even if it is not quoted.
    for suffix in SECRET_SUFFIXES {
        spans.extend(values_after(suffix, text));
    }
    spans
}

/// Finds the quoted strings that are values, not keys (no colon follows them), in a file that may
/// not be JSON. A string without a closing quote ends with its line.
fn quoted_values(text: &str) -> Vec<Span> {
    let bytes = text.as_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(quote) = bytes.get(at) {
        at += 1;
        if !b"\"'".contains(quote) {
            continue;
        }

        let start = at;
        while bytes.get(at).is_some_and(|byte| byte != quote && *byte != b'\n') {
            at += if bytes[at] == b'\\' { 2 } else { 1 };
        }
        let rest = bytes.get(at + 1..).unwrap_or_default();
        if !rest.trim_ascii_start().starts_with(b":") {
            found.push(Span::new(start, at.min(bytes.len())));
        }
        at += 1;
    }
    found
}

/// Finds the texts that follow a word with this ending, such as `abc` in `db_password = abc`, in a
/// file that may not be JSON. Each text ends at a quote or at the end of its line.
fn values_after(ending: &str, text: &str) -> Vec<Span> {
    let bytes = text.as_bytes();
    let mut found: Vec<Span> = Vec::new();
    for (at, _) in text.to_ascii_lowercase().match_indices(ending) {
        let word_end = at + ending.len();
        let separators = bytes[word_end..].iter().take_while(|b| b" \t\r\n:=,\"'".contains(b)).count();
        // A match within the previous range is skipped, or a line with many matches would be
        // scanned once for each of them.
        let is_hidden = found.last().is_some_and(|last| at < last.end);
        if separators == 0 || is_hidden {
            continue;
        }

        let start = word_end + separators;
        let mut end = start;
        while bytes.get(end).is_some_and(|b| !b"\"'\n".contains(b)) {
            end += if bytes[end] == b'\\' { 2 } else { 1 };
        }
        found.push(Span::new(start, end.min(bytes.len())));
    }
    found
}

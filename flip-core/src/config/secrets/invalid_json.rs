//! Hides the values in a config with a syntax error. Such a text has no structure, and after a
//! missing quote even keys and values cannot be told apart. So only the punctuation of JSON and the
//! words that flip knows are shown.

use crate::config::reference::kinds_of;
use crate::config::source::Span;

/// Returns the byte ranges to hide in a text that is not JSON, in ascending order.
pub(in crate::config) fn possible_secrets(text: &str) -> Vec<Span> {
    let is_separator = |c: char| c.is_ascii_whitespace() || "{}[]:,\"'".contains(c);

    let mut spans = Vec::new();
    let mut start = 0;
    for word in text.split(is_separator) {
        let is_syntax = ["", "true", "false", "null", "//", "/*", "*/", "#", "---"].contains(&word);
        if !is_syntax && kinds_of(word).is_empty() {
            spans.push(Span::new(start, start + word.len()));
        }
        // Each separator is one byte.
        start += word.len() + 1;
    }
    spans
}

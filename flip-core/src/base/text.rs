//! Makes foreign text safe to print: the output of a hook, the response of a service, the error of
//! a handler. Such a text passes [`one_line`] where it enters flip. After that it is like any other
//! text, and cannot begin a line of the log, split a row of a table or control a terminal.

/// The most bytes that a message quotes of a foreign text.
pub const MAX_QUOTED_BYTES: usize = 1024;

/// Returns a foreign text as one printable line for a message.
#[must_use]
pub fn one_line(text: &str) -> String {
    let text = text.trim();
    let (kept, omitted) = split_at_most(text, MAX_QUOTED_BYTES);
    let ellipsis = if omitted.is_empty() { "" } else { "…" };
    printable(kept) + ellipsis
}

/// Replaces each character that could end a line or control a terminal by a space.
#[must_use]
pub fn printable(text: &str) -> String {
    // Beside the control characters: Unicode's separators of lines and paragraphs, and its
    // overrides of the direction of writing.
    let is_unprintable =
        |c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(is_unprintable, " ")
}

/// Splits a text after as many whole characters as fit into `max_bytes`.
#[must_use]
pub fn split_at_most(text: &str, max_bytes: usize) -> (&str, &str) {
    let boundary = (0..=max_bytes.min(text.len())).rev().find(|at| text.is_char_boundary(*at));
    text.split_at(boundary.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_text_becomes_one_line_of_limited_length() {
        assert_eq!(one_line("failed.\nSee\u{1b}[2J\u{9b}the\u{2028}log\r\n"), "failed. See [2J the log");

        let long = format!("a{}", "ü".repeat(MAX_QUOTED_BYTES));
        assert_eq!(one_line(&long), format!("a{}…", "ü".repeat(MAX_QUOTED_BYTES / 2 - 1)));
    }
}

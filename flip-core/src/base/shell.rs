//! Quoting for a POSIX shell. The config's hash covers commands that were quoted here, so the
//! result for a word must never change.

/// Quotes a word for a POSIX shell, unless it has only characters that need no quotes.
#[must_use]
pub fn shell_quote(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "._-/:=,@%+".contains(c));
    if is_plain && !word.is_empty() {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

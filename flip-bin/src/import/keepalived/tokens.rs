//! Splits a line of a keepalived.conf, or the command of a script, into words by keepalived's
//! rules.
//!
//! Quotes keep spaces together and are removed. A backslash begins an escape sequence as in C.

/// The kind of text that is split.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    /// Braces are tokens, and a quote that is not closed is an ordinary character.
    ConfigLine,
    /// Braces are ordinary characters, and a quote that is not closed gives no tokens at all.
    Command,
}

pub enum BlockToken {
    Word(String),
    Open,
    Close,
}

/// Splits a line of the config into words and braces.
pub fn split_line(text: &str) -> Vec<BlockToken> {
    tokenize(text, Syntax::ConfigLine)
}

/// Splits a command into its program and arguments. Empty if a quote is not closed.
pub fn split_command(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for token in tokenize(command, Syntax::Command) {
        if let BlockToken::Word(word) = token {
            words.push(word);
        }
    }
    words
}

/// The braces of `${NAME}` belong to their word in either syntax.
fn tokenize(text: &str, syntax: Syntax) -> Vec<BlockToken> {
    let is_command = syntax == Syntax::Command;
    let mut tokens = Vec::new();
    // The word that is being read, which `""` starts too, and the quote that is open.
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut in_variable_name = false;
    let mut characters = text.char_indices();
    while let Some((at, c)) = characters.next() {
        match (quote, c) {
            (_, '\\') if at + 1 < text.len() => {
                let (c, length) = unescape(&text[at + 1..]);
                word.get_or_insert_default().push(c);
                characters.nth(length - 1);
            }
            (Some(open), c) if open == c => quote = None,
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '"' | '\'') if is_command || text[at + 1..].contains(c) => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '{') if text[..at].ends_with('$') => {
                in_variable_name = true;
                word.get_or_insert_default().push(c);
            }
            (None, '}') if in_variable_name => {
                in_variable_name = false;
                word.get_or_insert_default().push(c);
            }
            (None, '{' | '}') if !is_command => {
                end_word(&mut word, &mut tokens);
                tokens.push(if c == '{' { BlockToken::Open } else { BlockToken::Close });
            }
            (None, c) if c.is_whitespace() => end_word(&mut word, &mut tokens),
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    end_word(&mut word, &mut tokens);

    if is_command && quote.is_some() { Vec::new() } else { tokens }
}

/// Makes a token of the word that is being read, if there is one.
fn end_word(word: &mut Option<String>, tokens: &mut Vec<BlockToken>) {
    if let Some(word) = word.take() {
        tokens.push(BlockToken::Word(word));
    }
}

/// Decodes the escape sequence with which `text` begins, after the backslash. Returns its character
/// and its length.
fn unescape(text: &str) -> (char, usize) {
    // `\x` takes any number of hexadecimal digits, and `\` up to three octal ones.
    let (start, radix, max) = if text.starts_with('x') { (1, 16, usize::MAX) } else { (0, 8, 3) };
    let end = start + text[start..].chars().take(max).take_while(|c| c.is_digit(radix)).count();
    if let Ok(code) = u64::from_str_radix(&text[start..end], radix) {
        return (char::from(code as u8), end);
    }

    let letter = text.chars().next().unwrap_or_default();
    let control = "abEfnrtv".find(letter).map(|at| char::from(b"\x07\x08\x1b\x0c\n\r\t\x0b"[at]));
    (control.unwrap_or(letter), 1)
}

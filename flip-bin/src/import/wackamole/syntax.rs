//! Splits a wackamole.conf into tokens, and the tokens into settings. A setting has one of these
//! forms, and may span lines:
//!
//! ```text
//! Mature = 5s
//! Prefer eth0:10.0.0.9/24
//! VirtualInterfaces { eth0:10.0.0.9/24 { eth0:10.0.0.10/24 eth1:10.0.1.10/24 } }
//! RunDynamic module:function on up
//! ```

use anyhow::bail;

use crate::import::source::SourceFile;

/// A word, a brace or `=`.
#[derive(Clone, Copy)]
pub(super) struct Token<'a> {
    pub(super) line: usize,
    pub(super) text: &'a str,
}

pub(super) struct Setting<'a> {
    pub(super) key: Token<'a>,
    /// The token after the key and an optional `=`; `None` at the end of the file.
    pub(super) value: Option<Token<'a>>,
    /// The tokens between the braces, if a brace follows the key.
    pub(super) block: Option<&'a [Token<'a>]>,
    /// All tokens of the setting, from its key on.
    pub(super) tokens: &'a [Token<'a>],
}

/// Splits a file. Braces and `=` need no spaces around them; braces and quotes have to match.
pub(super) fn tokenize(file: &SourceFile) -> anyhow::Result<Vec<Token<'_>>> {
    let name = file.path.display();
    let mut tokens = Vec::new();
    // The line of each brace that is not closed yet.
    let mut open = Vec::new();
    for (line, number) in file.text.lines().zip(1..) {
        let mut rest = line.split('#').next().unwrap_or_default().trim_start();
        while let Some(first) = rest.chars().next() {
            let end = match first {
                '{' | '}' | '=' => 1,
                '"' | '\'' => match rest[1..].find(first) {
                    Some(end) => end + 2,
                    None => bail!("{name}:{number}: found `{rest}`, expected a closing quote"),
                },
                _ => rest.find(|c: char| c.is_whitespace() || "{}=".contains(c)).unwrap_or(rest.len()),
            };
            match first {
                '{' => open.push(number),
                '}' if open.pop().is_none() => bail!("{name}:{number}: unmatched `}}`"),
                _ => {}
            }
            tokens.push(Token { line: number, text: rest[..end].trim_matches(['"', '\'']) });
            rest = rest[end..].trim_start();
        }
    }

    if let Some(number) = open.pop() {
        bail!("{name}:{number}: this `{{` is never closed");
    }
    Ok(tokens)
}

/// Returns the setting with which `tokens` begins; `None` if there are no tokens.
pub(super) fn next_setting<'a>(tokens: &'a [Token<'a>]) -> Option<Setting<'a>> {
    let key = *tokens.first()?;
    let after_key = tokens.get(1).map(|token| token.text);
    let value_at = if after_key == Some("=") { 2 } else { 1 };
    let block_end = (after_key == Some("{")).then(|| closing_brace(tokens, 1));

    let last = if key.text.eq_ignore_ascii_case("rundynamic") {
        // The value is followed by an event of two words, such as `on up`.
        value_at + 2
    } else {
        block_end.unwrap_or(value_at)
    };

    Some(Setting {
        key,
        value: tokens.get(value_at).copied(),
        block: block_end.map(|end| &tokens[2..end]),
        tokens: tokens.get(..=last).unwrap_or(tokens),
    })
}

/// Returns the index of the brace that closes the one at `open`, or the end.
fn closing_brace(tokens: &[Token], open: usize) -> usize {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate().skip(open) {
        match token.text {
            "{" => depth += 1,
            "}" if depth == 1 => return at,
            "}" => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

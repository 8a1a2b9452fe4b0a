//! Values as JavaScript writes them: JSON with comments, single quotes, keys without quotes and
//! trailing commas.
//!
//! `jsonc-parser` would reject some files that this accepts: those with `#` comments, with words as
//! values, or with `;` after the value.

use anyhow::bail;

use super::source::SourceFile;

/// Limits the recursion on malformed input.
const MAX_NESTING_DEPTH: usize = 64;

/// A value and its line.
#[derive(Clone, Debug)]
pub struct JsNode {
    pub line: usize,
    pub value: JsValue,
}

#[derive(Clone, Debug, PartialEq)]
pub enum JsValue {
    /// A number, `true`, `false` or `null`, as it is written.
    Word(String),
    Text(String),
    List(Vec<JsNode>),
    Object(Vec<(String, JsNode)>),
}

impl PartialEq for JsNode {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl JsNode {
    pub fn get(&self, key: &str) -> Option<&Self> {
        let JsValue::Object(parts) = &self.value else { return None };
        // As in JavaScript, the last one counts.
        parts.iter().rev().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    pub fn list(&self) -> &[Self] {
        if let JsValue::List(list) = &self.value { list } else { &[] }
    }

    /// Returns a text or a number, as it is written.
    pub fn text(&self) -> Option<&str> {
        if let JsValue::Text(text) | JsValue::Word(text) = &self.value { Some(text) } else { None }
    }
}

struct JsParser<'a> {
    file_name: String,
    rest: &'a str,
    line: usize,
}

/// Reads a file with one value in it.
pub fn parse(source: &SourceFile) -> anyhow::Result<JsNode> {
    let mut reader = JsParser { file_name: source.path.display().to_string(), rest: &source.text, line: 1 };
    let value = reader.value(0)?;
    reader.skip_trivia()?;
    if !reader.rest.trim_matches([';', ')', ' ', '\n', '\t']).is_empty() {
        return reader.expected("the end of the file");
    }
    Ok(value)
}

impl<'a> JsParser<'a> {
    fn expected<T>(&self, what: &str) -> anyhow::Result<T> {
        let found: String = self.rest.chars().take_while(|c| !c.is_whitespace()).take(20).collect();
        let found = if found.is_empty() { "the end of the file".to_owned() } else { format!("`{found}`") };
        bail!("{}:{}: found {found}, expected {what}", self.file_name, self.line)
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    /// Skips spaces and comments.
    fn skip_trivia(&mut self) -> anyhow::Result<()> {
        loop {
            let spaces = self.rest.len() - self.rest.trim_start().len();
            self.take(spaces);
            if self.rest.starts_with("//") || self.rest.starts_with('#') {
                let end = self.rest.find('\n').unwrap_or(self.rest.len());
                self.take(end);
            } else if self.rest.starts_with("/*") {
                let Some(end) = self.rest.find("*/") else { return self.expected("`*/` after this comment") };
                self.take(end + 2);
            } else {
                return Ok(());
            }
        }
    }

    fn value(&mut self, depth: usize) -> anyhow::Result<JsNode> {
        self.skip_trivia()?;
        let line = self.line;
        if depth > MAX_NESTING_DEPTH {
            return self.expected("fewer levels of nesting");
        }
        let value = match self.rest.chars().next() {
            Some('{') => self.object(depth)?,
            Some('[') => {
                self.take(1);
                let mut list = Vec::new();
                while !self.consume(']')? {
                    list.push(self.value(depth + 1)?);
                    self.expect_separator(']')?;
                }
                JsValue::List(list)
            }
            Some('"' | '\'') => JsValue::Text(self.quoted()?),
            Some(c) if is_word_char(c) => JsValue::Word(self.word().to_owned()),
            _ => return self.expected("a value"),
        };
        Ok(JsNode { line, value })
    }

    fn object(&mut self, depth: usize) -> anyhow::Result<JsValue> {
        self.take(1);
        let mut parts = Vec::new();
        while !self.consume('}')? {
            let key = match self.rest.chars().next() {
                Some('"' | '\'') => self.quoted()?,
                Some(c) if is_word_char(c) => self.word().to_owned(),
                _ => return self.expected("a key or `}`"),
            };
            if !self.consume(':')? {
                return self.expected(&format!("`:` after the key `{key}`"));
            }
            parts.push((key, self.value(depth + 1)?));
            self.expect_separator('}')?;
        }
        Ok(JsValue::Object(parts))
    }

    /// Takes this ASCII character if it is next.
    fn consume(&mut self, sign: char) -> anyhow::Result<bool> {
        self.skip_trivia()?;
        let is_next = self.rest.starts_with(sign);
        self.take(usize::from(is_next));
        Ok(is_next)
    }

    fn expect_separator(&mut self, end: char) -> anyhow::Result<()> {
        if !self.consume(',')? && !self.rest.starts_with(end) {
            return self.expected(&format!("`,` or `{end}`"));
        }
        Ok(())
    }

    fn word(&mut self) -> &'a str {
        let end = self.rest.find(|c| !is_word_char(c)).unwrap_or(self.rest.len());
        self.take(end)
    }

    fn quoted(&mut self) -> anyhow::Result<String> {
        let mut text = String::new();
        let mut characters = self.rest.char_indices();
        let quote = characters.next().map(|(_, c)| c);
        while let Some((at, c)) = characters.next() {
            match c {
                _ if Some(c) == quote => {
                    self.take(at + 1);
                    return Ok(text);
                }
                '\\' => match characters.next() {
                    Some((_, 'n')) => text.push('\n'),
                    Some((_, 't')) => text.push('\t'),
                    Some((_, 'u')) => {
                        let digits: String = characters.by_ref().take(4).map(|(_, c)| c).collect();
                        let code = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
                        text.push(code.unwrap_or(char::REPLACEMENT_CHARACTER));
                    }
                    Some((_, other)) => text.push(other),
                    None => break,
                },
                '\n' => break,
                _ => text.push(c),
            }
        }
        self.expected("a closing quote on the same line")
    }
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || "_$.+-".contains(c)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<JsNode> {
        parse(&SourceFile { path: "a.conf".into(), text: text.into() })
    }

    #[test]
    fn loose_json_is_read() {
        let node = read("// a\n{ 'a': [1, \"x\\u0041\", /* b */ 'y',], b: { c-d: true }, }").unwrap();
        assert_eq!(
            node.get("a").unwrap().list().iter().filter_map(JsNode::text).collect::<Vec<_>>(),
            ["1", "xA", "y"]
        );
        assert_eq!(node.get("b").and_then(|b| b.get("c-d")?.text()), Some("true"));
        assert_eq!(node.get("a").unwrap().line, 2);
    }

    #[test]
    fn errors_name_the_line_and_what_was_expected() {
        for (text, error) in [
            ("{\n'a' 1}", "a.conf:2: found `1}`, expected `:` after the key `a`"),
            ("{\n'a: 1}", "a.conf:2: found `'a:`, expected a closing quote on the same line"),
            ("[1 2]", "a.conf:1: found `2]`, expected `,` or `]`"),
            ("{", "a.conf:1: found the end of the file, expected a key or `}`"),
            ("{} x", "a.conf:1: found `x`, expected the end of the file"),
            ("/* x", "a.conf:1: found `/*`, expected `*/` after this comment"),
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), error);
        }
        assert!(read(&"[".repeat(100_000)).is_err());
    }
}

//! Values as JavaScript writes them: JSON with comments, single quotes, keys without quotes and
//! trailing commas.
//!
//! `jsonc-parser` checks the structure. It would reject `#` comments, words as values and a `;`
//! after the value, so the text is rewritten as JSON first.

use anyhow::{Context, anyhow};
use jsonc_parser::ast::Value;
use jsonc_parser::common::Ranged;
use jsonc_parser::{CollectOptions, ParseOptions, parse_to_ast};

use super::source::SourceFile;

/// A value and its line.
#[derive(Clone, Debug)]
pub struct JsNode {
    pub line: usize,
    pub value: JsValue,
}

#[derive(Clone, Debug, PartialEq)]
pub enum JsValue {
    /// A string, or a word such as a number, `true` or `null`, as it is written.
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
        if let JsValue::Text(text) = &self.value { Some(text) } else { None }
    }
}

/// Reads a file with one value in it.
pub fn parse(source: &SourceFile) -> anyhow::Result<JsNode> {
    let path = source.path.display();
    let json = to_json(&source.text);
    let options = ParseOptions { allow_missing_commas: false, ..ParseOptions::default() };
    let parsed = parse_to_ast(&json, &CollectOptions::default(), &options)
        .map_err(|error| anyhow!("{path}:{}: {}", error.line_display(), error.kind()))?;

    let line_ends: Vec<_> = json.match_indices('\n').map(|(at, _)| at).collect();
    Ok(to_node(&parsed.value.with_context(|| format!("{path}: expected a value"))?, &line_ends))
}

fn to_node(value: &Value, line_ends: &[usize]) -> JsNode {
    let line = 1 + line_ends.partition_point(|end| *end < value.start());
    let value = match value {
        Value::Array(list) => {
            JsValue::List(list.elements.iter().map(|element| to_node(element, line_ends)).collect())
        }
        Value::Object(object) => {
            let mut parts = Vec::new();
            for property in &object.properties {
                parts.push((property.name.as_str().into(), to_node(&property.value, line_ends)));
            }
            JsValue::Object(parts)
        }
        // `to_json` has turned every other value into a string.
        other => JsValue::Text(other.as_string_lit().map(|text| text.value.to_string()).unwrap_or_default()),
    };
    JsNode { line, value }
}

/// Removes comments, and writes every word and string as a string of JSON, on the same line. The
/// result ends at a string or comment that is not closed, which the parser then reports.
fn to_json(mut rest: &str) -> String {
    let mut json = String::new();
    while let Some(first) = rest.chars().next() {
        let (replacement, length) = if first == '#' || rest.starts_with("//") {
            (String::new(), rest.find('\n').unwrap_or(rest.len()))
        } else if let Some(comment) = rest.strip_prefix("/*") {
            let Some(end) = comment.find("*/") else { return json + "/*" };
            (String::new(), end + "/**/".len())
        } else if first == '"' || first == '\'' {
            let Some((text, length)) = unquote(rest) else { return json + "\"" };
            (serde_json::Value::from(text).to_string(), length)
        } else if is_word_char(first) {
            let end = rest.find(|c| !is_word_char(c)).unwrap_or(rest.len());
            (format!("\"{}\"", &rest[..end]), end)
        } else {
            (if first.is_whitespace() { ' ' } else { first }.to_string(), first.len_utf8())
        };

        json += &replacement;
        // Keep the line feeds, so that line numbers stay right.
        json.extend(rest[..length].matches('\n'));
        rest = &rest[length..];
    }
    json.trim_end_matches([';', ')', ' ', '\n']).to_owned()
}

/// Returns the string at the start of `quoted`, and its length there with both quotes; none if it
/// does not end on its line.
fn unquote(quoted: &str) -> Option<(String, usize)> {
    let mut text = String::new();
    let mut characters = quoted.char_indices();
    let (_, quote) = characters.next()?;
    loop {
        match characters.next()? {
            (at, c) if c == quote => return Some((text, at + 1)),
            (_, '\n') => return None,
            (_, '\\') => text.push(unescape(&mut characters)?),
            (_, c) => text.push(c),
        }
    }
}

/// Reads an escape sequence after its backslash; `None` at the end of the text.
fn unescape(characters: &mut std::str::CharIndices) -> Option<char> {
    let (_, letter) = characters.next()?;
    Some(match letter {
        'n' => '\n',
        't' => '\t',
        'u' => {
            let digits: String = characters.take(4).map(|(_, c)| c).collect();
            let code = u32::from_str_radix(&digits, 16).ok().and_then(char::from_u32);
            code.unwrap_or(char::REPLACEMENT_CHARACTER)
        }
        other => other,
    })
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
        let node = read("# a\n{ 'a': [1, \"x\\u0041\", /* b */ y,], b: { c-d: true }, };").unwrap();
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
            ("{\n'a' 1}", "a.conf:2: Expected colon after the string or word in object property"),
            ("{\n'a: 1}", "a.conf:2: Unterminated string literal"),
            ("/*\n*/ [1 2]", "a.conf:2: Expected comma"),
            ("{", "a.conf:1: Unterminated object"),
            ("{} x", "a.conf:1: Text cannot contain more than one JSON value"),
            ("/* x", "a.conf:1: Unterminated comment block"),
            ("/*/ 1", "a.conf:1: Unterminated comment block"),
        ] {
            assert_eq!(read(text).unwrap_err().to_string(), error);
        }
        assert!(read(&"[".repeat(100_000)).is_err());
    }
}

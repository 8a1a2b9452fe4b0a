//! Values as JavaScript writes them: JSON with comments, single quotes, keys without quotes and
//! trailing commas.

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
    // A statement of JavaScript may end with a semicolon.
    let json = source.text.trim_end().trim_end_matches(';');
    let options = ParseOptions { allow_missing_commas: false, ..ParseOptions::default() };
    let parsed = parse_to_ast(json, &CollectOptions::default(), &options)
        .map_err(|error| anyhow!("{path}:{}: {}", error.line_display(), error.kind()))?;

    let line_ends: Vec<_> = json.match_indices('\n').map(|(at, _)| at).collect();
    Ok(to_node(&parsed.value.with_context(|| format!("{path}: expected a value"))?, json, &line_ends))
}

fn to_node(value: &Value, source: &str, line_ends: &[usize]) -> JsNode {
    let line = 1 + line_ends.partition_point(|end| *end < value.start());
    let value = match value {
        Value::Array(list) => {
            JsValue::List(list.elements.iter().map(|element| to_node(element, source, line_ends)).collect())
        }
        Value::Object(object) => {
            let mut parts = Vec::new();
            for property in &object.properties {
                parts.push((property.name.as_str().into(), to_node(&property.value, source, line_ends)));
            }
            JsValue::Object(parts)
        }
        Value::StringLit(text) => JsValue::Text(text.value.to_string()),
        word => JsValue::Text(source[word.start()..word.end()].to_owned()),
    };
    JsNode { line, value }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> anyhow::Result<JsNode> {
        parse(&SourceFile { path: "a.conf".into(), text: text.into() })
    }

    #[test]
    fn loose_json_is_read() {
        let node = read("// a\n{ 'a': [1, \"x\\u0041\", /* b */ 'y',], b: { c-d: true }, };").unwrap();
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

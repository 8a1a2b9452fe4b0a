//! Formats JSON with `//` comments and trailing commas, the format of flip's config files.
//!
//! Each function appends to `text`. `depth` is the level of indentation.

use serde_json::{Value, json};

/// Lines are as long as in the documentation.
const MAX_LINE_WIDTH: usize = 100;

/// A value with comments at its parts.
pub enum CommentedJson {
    Plain(Value),
    Object(Vec<CommentedEntry>),
    List(Vec<CommentedEntry>),
}

/// A part of an object or list; in a list its key is empty.
pub struct CommentedEntry {
    pub comments: Vec<String>,
    pub key: String,
    pub tree: CommentedJson,
}

impl CommentedEntry {
    pub fn new(key: &str, tree: CommentedJson) -> Self {
        Self { comments: Vec::new(), key: key.to_owned(), tree }
    }
}

/// Writes a value whose first line is already indented.
pub fn write_value(text: &mut String, depth: usize, tree: &CommentedJson) {
    let (open, parts, close) = match tree {
        CommentedJson::Plain(plain) => return write_plain(text, depth, plain),
        CommentedJson::Object(parts) => ('{', parts, '}'),
        CommentedJson::List(parts) => ('[', parts, ']'),
    };

    text.push(open);
    if parts.is_empty() {
        return text.push(close);
    }
    text.push('\n');

    for part in parts {
        for line in &part.comments {
            write_comment(text, depth + 1, line);
        }
        // An entry with the value `Null` exists only for its comments.
        if matches!(part.tree, CommentedJson::Plain(Value::Null)) {
            continue;
        }
        write_indent(text, depth + 1);
        if open == '{' {
            text.push_str(&format!("{}: ", json!(part.key)));
        }
        write_value(text, depth + 1, &part.tree);
        text.push_str(",\n");
    }
    write_indent(text, depth);
    text.push(close);
}

/// Writes a value without comments: on one line if it fits there.
fn write_plain(text: &mut String, depth: usize, plain: &Value) {
    let column = text.len() - text.rfind('\n').map_or(0, |end| end + 1);
    let short = format_inline(plain);
    let is_too_long = column + short.len() >= MAX_LINE_WIDTH;

    let parts: Vec<(Option<&String>, &Value)> = match plain {
        Value::Object(object) if is_too_long && !object.is_empty() => {
            object.iter().map(|(key, value)| (Some(key), value)).collect()
        }
        // A list with a single entry is split only if that entry is an object.
        Value::Array(array) if is_too_long && (array.len() > 1 || array.iter().any(Value::is_object)) => {
            array.iter().map(|value| (None, value)).collect()
        }
        _ => return text.push_str(&short),
    };

    text.push_str(if plain.is_object() { "{\n" } else { "[\n" });
    for (key, part) in parts {
        write_indent(text, depth + 1);
        if let Some(key) = key {
            text.push_str(&format!("{}: ", json!(key)));
        }
        write_plain(text, depth + 1, part);
        text.push_str(",\n");
    }
    write_indent(text, depth);
    text.push(if plain.is_object() { '}' } else { ']' });
}

fn format_inline(value: &Value) -> String {
    match value {
        Value::Object(object) if !object.is_empty() => {
            let parts = object.iter().map(|(key, value)| format!("{}: {}", json!(key), format_inline(value)));
            format!("{{ {} }}", parts.collect::<Vec<_>>().join(", "))
        }
        Value::Array(array) => {
            format!("[{}]", array.iter().map(format_inline).collect::<Vec<_>>().join(", "))
        }
        other => other.to_string(),
    }
}

/// Writes a comment, wrapped. A comment that begins with a tab is a command or a snippet for the
/// operator to copy, and stays on one line.
pub fn write_comment(text: &mut String, depth: usize, words: &str) {
    if let Some(line) = words.strip_prefix('\t') {
        write_indent(text, depth);
        let line: String = line.chars().filter(|c| !c.is_control()).collect();
        return text.push_str(&format!("//     {line}\n"));
    }

    // Start as if a line were full, so that the first word opens a new one.
    let mut column = MAX_LINE_WIDTH;
    for word in words.split_whitespace() {
        let length = word.chars().count();
        if column + 1 + length > MAX_LINE_WIDTH {
            if !text.is_empty() && !text.ends_with('\n') {
                text.push('\n');
            }
            write_indent(text, depth);
            text.push_str("//");
            column = depth * 4 + 2;
        }
        text.push(' ');
        text.push_str(word);
        column += 1 + length;
    }
    text.push('\n');
}

fn write_indent(text: &mut String, depth: usize) {
    text.push_str(&"    ".repeat(depth));
}

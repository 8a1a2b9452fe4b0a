//! Parses the preprocessed lines of a keepalived.conf into a tree of blocks. A block is a line of
//! words, optionally followed by child blocks in braces. Unbalanced braces are reported and
//! repaired.

use super::lines::{ConfigLine, LineLocation};
use crate::import::ImportMessages;

/// A line of words, with the lines of its block if it has one.
#[derive(Clone, Debug)]
pub struct ConfigBlock {
    pub location: LineLocation,
    pub words: Vec<String>,
    pub children: Vec<ConfigBlock>,
    /// Whether braces follow it.
    pub has_braces: bool,
}

impl ConfigBlock {
    pub fn keyword(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    pub fn word(&self, number: usize) -> Option<&str> {
        self.words.get(number).map(String::as_str)
    }

    /// Returns the number with which a word begins. keepalived reads `2s` as 2.
    pub fn number(&self, word: usize) -> &str {
        let word = self.word(word).unwrap_or_default();
        word.split(|c: char| !c.is_ascii_digit() && !"+-.".contains(c)).next().unwrap_or(word)
    }

    /// Reports a line that has no effect in keepalived, and is not imported.
    pub fn report_ignored(&self, why: &str, report: &mut ImportMessages) {
        report.note(format!("{}: `{}` is ignored, as by keepalived: {why}", self.location, self.text()));
    }

    /// Returns the line as it was written, with quotes only where they matter.
    pub fn text(&self) -> String {
        self.words.iter().map(|word| quote_if_needed(word)).collect::<Vec<_>>().join(" ")
    }

    /// Returns whether this block can be inside `outer`. If not, `outer` lacks its closing brace.
    fn may_be_inside(&self, outer: &Self) -> bool {
        let are_both_leaves = LEAF_BLOCKS.contains(&self.keyword()) && LEAF_BLOCKS.contains(&outer.keyword());
        !TOP_LEVEL_BLOCKS.contains(&self.keyword()) && !are_both_leaves
    }
}

fn quote_if_needed(word: &str) -> String {
    if word.is_empty() || word.contains(char::is_whitespace) {
        format!("\"{word}\"")
    } else {
        word.to_owned()
    }
}

/// Blocks that are never nested. One inside another block means that a brace is missing before it.
const TOP_LEVEL_BLOCKS: [&str; 12] = [
    "global_defs",
    "vrrp_instance",
    "vrrp_sync_group",
    "vrrp_script",
    "vrrp_track_process",
    "vrrp_track_file",
    "virtual_server",
    "virtual_server_group",
    "static_ipaddress",
    "static_routes",
    "static_rules",
    "garp_group",
];
/// Blocks without blocks in them. One of them inside another also means a missing brace.
const LEAF_BLOCKS: [&str; 12] = [
    "authentication",
    "virtual_ipaddress",
    "virtual_ipaddress_excluded",
    "virtual_routes",
    "virtual_rules",
    "track_script",
    "track_interface",
    "track_process",
    "track_file",
    "track_bfd",
    "unicast_peer",
    "group",
];

/// keepalived's own blocks are four deep.
const MAX_BLOCK_DEPTH: usize = 32;

enum BlockToken {
    Word(String),
    Open,
    Close,
}

/// Puts lines into blocks. Missing and surplus braces are reported and repaired.
pub fn parse(lines: &[ConfigLine], problems: &mut Vec<String>) -> Vec<ConfigBlock> {
    let mut done = Vec::new();
    let mut open: Vec<ConfigBlock> = Vec::new();
    for ConfigLine { location, text } in lines {
        let mut words = Vec::new();
        for token in tokenize(text, false) {
            match token {
                BlockToken::Word(word) => words.push(word),
                BlockToken::Open if open.len() >= MAX_BLOCK_DEPTH => {
                    problems.push(format!("{location}: more than {MAX_BLOCK_DEPTH} nested blocks"));
                }
                BlockToken::Open => {
                    let before = open.last_mut().map_or(&mut done, |block| &mut block.children);
                    // The brace may be on the line after its words.
                    let last = before.pop_if(|last| words.is_empty() && !last.has_braces);
                    let mut block = last.unwrap_or_else(|| new_block(location, std::mem::take(&mut words)));
                    block.has_braces = true;

                    while let Some(outer) = open.last()
                        && !block.may_be_inside(outer)
                    {
                        problems.push(format!("{}: `{}` has no closing brace", outer.location, outer.text()));
                        close_block(&mut open, &mut done);
                    }
                    open.push(block);
                }
                BlockToken::Close => {
                    add_line(&mut open, &mut done, location, &mut words);
                    if !close_block(&mut open, &mut done) {
                        problems.push(format!("{location}: unmatched `}}`"));
                    }
                }
            }
        }
        add_line(&mut open, &mut done, location, &mut words);
    }

    while let Some(block) = open.last() {
        problems.push(format!("{}: `{}` has no closing brace", block.location, block.text()));
        close_block(&mut open, &mut done);
    }
    done
}

fn new_block(location: &LineLocation, words: Vec<String>) -> ConfigBlock {
    ConfigBlock { location: location.clone(), words, children: Vec::new(), has_braces: false }
}

/// Adds a line to the innermost open block.
fn add_line(
    open: &mut [ConfigBlock],
    done: &mut Vec<ConfigBlock>,
    location: &LineLocation,
    words: &mut Vec<String>,
) {
    if !words.is_empty() {
        let block = new_block(location, std::mem::take(words));
        open.last_mut().map_or(done, |outer| &mut outer.children).push(block);
    }
}

/// Ends the innermost open block. Returns false if there is none.
fn close_block(open: &mut Vec<ConfigBlock>, done: &mut Vec<ConfigBlock>) -> bool {
    let Some(block) = open.pop() else { return false };
    open.last_mut().map_or(done, |outer| &mut outer.children).push(block);
    true
}

/// Splits a command into its program and arguments. Empty if a quote is not closed.
pub fn split_command(command: &str) -> Vec<String> {
    let mut words = Vec::new();
    for token in tokenize(command, true) {
        if let BlockToken::Word(word) = token {
            words.push(word);
        }
    }
    words
}

/// Returns the character of the escape sequence at the start of `text`, and the sequence's length.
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

/// Splits a line into words and braces. Quotes keep spaces together and are removed. The braces of
/// `${NAME}` belong to their word.
///
/// With `is_command`, the text is a script's command line: braces are ordinary characters, and a
/// quote that is not closed gives no tokens at all. Otherwise such a quote is an ordinary
/// character.
fn tokenize(text: &str, is_command: bool) -> Vec<BlockToken> {
    let mut tokens = Vec::new();
    let mut word: Option<String> = None;
    let mut quote = None;
    let mut in_name = false;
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
                in_name = true;
                word.get_or_insert_default().push(c);
            }
            (None, '}') if in_name => {
                in_name = false;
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

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use super::*;

    fn show(text: &str) -> (String, Vec<String>) {
        fn write(out: &mut String, blocks: &[ConfigBlock]) {
            for block in blocks {
                write!(out, "{};", block.words.join("|")).unwrap();
                if block.has_braces {
                    out.push('(');
                    write(out, &block.children);
                    out.push(')');
                }
            }
        }
        let lines: Vec<_> = (1..)
            .zip(text.lines())
            .map(|(line, text)| ConfigLine {
                location: LineLocation { file: "f".into(), line },
                text: text.into(),
            })
            .collect();
        let mut problems = Vec::new();
        let mut out = String::new();
        write(&mut out, &parse(&lines, &mut problems));
        (out, problems)
    }

    #[test]
    fn braces_may_stand_anywhere() {
        for text in ["a b {\n c d\n}\ne", "a b\n{\n c d }\ne", "a b { c d } e"] {
            assert_eq!(show(text), ("a|b;(c|d;)e;".into(), vec![]), "{text}");
        }
        assert_eq!(show("a \"b  c\" 'd' ${E}").0, "a|b  c|d|${E};");
    }

    #[test]
    fn a_missing_brace_is_named_and_hides_nothing() {
        let (blocks, problems) =
            show("vrrp_instance a {\nauthentication {\nx\nvirtual_ipaddress {\ny\n}\n}\nz }");
        assert_eq!(blocks, "vrrp_instance|a;(authentication;(x;)virtual_ipaddress;(y;))z;");
        assert_eq!(problems, ["f:2: `authentication` has no closing brace", "f:8: unmatched `}`"]);
        let (blocks, problems) = show("vrrp_instance a {\nx\nvrrp_instance b {\ny");
        assert_eq!(blocks, "vrrp_instance|a;(x;)vrrp_instance|b;(y;)");
        assert_eq!(problems.len(), 2);
    }
}

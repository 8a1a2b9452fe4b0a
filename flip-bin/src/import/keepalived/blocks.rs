//! Parses the preprocessed lines of a keepalived.conf into a tree of blocks. A block is a line of
//! words, optionally followed by child blocks in braces. Unbalanced braces are reported and
//! repaired.

use super::lines::{ConfigLine, LineLocation};
use super::tokens::{BlockToken, split_line};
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

    pub fn word(&self, index: usize) -> Option<&str> {
        self.words.get(index).map(String::as_str)
    }

    /// Returns the number with which a word begins. keepalived reads `2s` as 2.
    pub fn numeric_prefix(&self, index: usize) -> &str {
        let word = self.word(index).unwrap_or_default();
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

/// Puts lines into blocks. Missing and surplus braces are repaired, and added to `problems`.
pub fn parse(lines: &[ConfigLine], problems: &mut Vec<String>) -> Vec<ConfigBlock> {
    let mut tree = TreeBuilder { top_level: Vec::new(), open: Vec::new(), words: Vec::new(), problems };
    for ConfigLine { location, text } in lines {
        for token in split_line(text) {
            match token {
                BlockToken::Word(word) => tree.words.push(word),
                BlockToken::Open => tree.open_brace(location),
                BlockToken::Close => tree.close_brace(location),
            }
        }
        tree.end_line(location);
    }

    while !tree.open.is_empty() {
        tree.repair_missing_brace();
    }
    tree.top_level
}

struct TreeBuilder<'a> {
    /// The complete blocks of the top level.
    top_level: Vec<ConfigBlock>,
    /// The blocks whose closing brace has not come yet, with the innermost last.
    open: Vec<ConfigBlock>,
    /// The words of the current line that are in no block yet.
    words: Vec<String>,
    problems: &'a mut Vec<String>,
}

impl TreeBuilder<'_> {
    fn open_brace(&mut self, location: &LineLocation) {
        if self.open.len() >= MAX_BLOCK_DEPTH {
            self.problems.push(format!("{location}: more than {MAX_BLOCK_DEPTH} nested blocks"));
            return;
        }

        // A brace without words before it belongs to the previous line.
        let has_words = !self.words.is_empty();
        let previous_line = self.current_level().pop_if(|last| !has_words && !last.has_braces);
        let mut block = previous_line.unwrap_or_else(|| new_block(location, std::mem::take(&mut self.words)));
        block.has_braces = true;

        while self.open.last().is_some_and(|outer| !block.may_be_inside(outer)) {
            self.repair_missing_brace();
        }
        self.open.push(block);
    }

    fn close_brace(&mut self, location: &LineLocation) {
        self.end_line(location);
        match self.open.pop() {
            Some(block) => self.current_level().push(block),
            None => self.problems.push(format!("{location}: unmatched `}}`")),
        }
    }

    /// Makes a block without children of the pending words, if there are any.
    fn end_line(&mut self, location: &LineLocation) {
        if !self.words.is_empty() {
            let block = new_block(location, std::mem::take(&mut self.words));
            self.current_level().push(block);
        }
    }

    /// Closes the innermost open block, and reports that its brace is missing.
    fn repair_missing_brace(&mut self) {
        let Some(block) = self.open.pop() else { return };
        self.problems.push(format!("{}: `{}` has no closing brace", block.location, block.text()));
        self.current_level().push(block);
    }

    /// Returns the children of the innermost open block, or else the top level.
    fn current_level(&mut self) -> &mut Vec<ConfigBlock> {
        self.open.last_mut().map_or(&mut self.top_level, |block| &mut block.children)
    }
}

fn new_block(location: &LineLocation, words: Vec<String>) -> ConfigBlock {
    ConfigBlock { location: location.clone(), words, children: Vec::new(), has_braces: false }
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

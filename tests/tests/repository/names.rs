//! Names and comments use the terms of the field (rule 4 of docs/internals/contributing.md).

use std::fs;
use std::path::{Path, PathBuf};

use super::{ROOT, files_in};

/// Words that do not name a thing. Other participles are recognised by their ending.
const NOT_NOUNS: &str = "About After Again Alone Aside Before Begun Beside Both Done Down Due Elsewhere Far \
    Found From Given Gone Heard Held Here Kept Known Last Left Lost Made Met Near Next Now Older Once Other \
    Others Out Over Own Read Said Seen Sent Shown Still Taken Told Unseen Up What When Where Who Whose Why Young";
/// Nouns that end like a participle.
const NOUNS: &str =
    "Binding Encoding Feed Finding Listing Ping Recording Ring Seed Setting Speed Timing Warning";
/// Words that are not the field's, each with what to write instead.
const BANNED: [(&str, &str); 24] = [
    ("a slip", "a typo, a mistake"),
    ("all the same", "anyway"),
    ("earlier life", "earlier generation"),
    ("electorate", "voter set"),
    ("farewell", "shutdown"),
    ("former life", "earlier generation"),
    ("hardware address", "MAC address"),
    ("hardware addresses", "MAC addresses"),
    ("in vain", "without success"),
    ("its life", "its generation"),
    ("last life", "previous generation"),
    ("lead to", "resolve to, cause"),
    ("leads to", "resolves to, causes"),
    ("mend", "fix"),
    ("mended", "fixed"),
    ("mends", "fixes"),
    ("new life", "new generation"),
    ("next life", "next generation"),
    ("present life", "current generation"),
    ("take in", "apply, receive"),
    ("takes in", "applies, receives"),
    ("this life", "this generation"),
    ("wish", "request"),
    ("wishes", "requests"),
];
/// Banned words that code has to use, because released fields and variants have these names.
const RELEASED_NAMES: [&str; 2] = ["electorate", "wish"];

#[test]
fn types_are_nouns() {
    assert_no_line(&sources(), |line| {
        let name = ["struct ", "enum ", "trait "].iter().find_map(|keyword| declared(line, keyword))?;
        let is_one_word = name.chars().skip(1).all(|c| c.is_ascii_lowercase());
        let is_participle = (name.ends_with("ed") || name.ends_with("ing")) && !has_word(NOUNS, name);
        (is_one_word && (is_participle || has_word(NOT_NOUNS, name))).then(|| format!("{name} is no noun"))
    });
}

#[test]
fn durations_say_what_they_limit() {
    assert_no_line(&sources(), |line| {
        let name = declared(line, "const ")?;
        let is_duration = line.contains(&format!("{name}: Duration"));
        (is_duration && !name.contains('_'))
            .then(|| format!("{name}: add _TIMEOUT, _INTERVAL, _DELAY or _TTL"))
    });
}

#[test]
fn code_and_docs_use_the_terms_of_the_field() {
    let mut files = sources();
    files.extend(files_in(&Path::new(ROOT).join("docs"), "md"));
    files.push(Path::new(ROOT).join("README.md"));
    assert_no_line(&files, |line| {
        let line = line.to_lowercase();
        let comment = line.split_once("//").map_or("", |(_, comment)| comment);
        let (word, better) = BANNED
            .iter()
            .find(|(word, _)| has_word(if RELEASED_NAMES.contains(word) { comment } else { &line }, word))?;
        Some(format!("write \"{better}\" for \"{word}\""))
    });
}

/// Returns the name that follows a keyword in a line of code, if it begins with a capital.
fn declared<'a>(line: &'a str, keyword: &str) -> Option<&'a str> {
    let code = line.split("//").next()?;
    let name = code.split_once(keyword)?.1.split(|c| !is_name(c)).next()?;
    name.starts_with(|c: char| c.is_ascii_uppercase()).then_some(name)
}

fn has_word(text: &str, word: &str) -> bool {
    let mut found = text.match_indices(word);
    found.any(|(at, _)| !text[..at].ends_with(is_name) && !text[at + word.len()..].starts_with(is_name))
}

const fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Fails with all lines for which `fault` returns one. Tests at the end of a file do not count.
fn assert_no_line(files: &[PathBuf], fault: impl Fn(&str) -> Option<String>) {
    assert!(files.len() > 100, "only {} files were found", files.len());
    let mut faults = Vec::new();
    for file in files {
        let text = fs::read_to_string(file).expect("a text file");
        let product = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (index, line) in product.lines().enumerate() {
            faults.extend(fault(line).map(|fault| format!("{}:{}: {fault}", file.display(), index + 1)));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

fn sources() -> Vec<PathBuf> {
    let folders =
        ["flip-cluster/src", "flip-core/src", "flip-runtime/src", "flip-systems/src", "flip-bin/src"];
    folders.iter().flat_map(|folder| files_in(&Path::new(ROOT).join(folder), "rs")).collect()
}

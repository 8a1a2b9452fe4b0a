//! The guess by which a file without an edition made a check a role check.

use serde_json::Value;

/// Returns whether a check's path, program or arguments contain a role such as "primary" as a whole
/// word.
pub(super) fn mention_a_role(check: &Value) -> bool {
    let text = |key: &str| check[key].as_str().unwrap_or_default();
    match text("type") {
        "http" => url_path(text("url")).is_some_and(has_role_word),
        "lua" => is_named_for_role(text("script")),
        "exec" => {
            let listed = |key: &str| check[key].as_array().into_iter().flatten().filter_map(Value::as_str);
            let mut words =
                check["command"].as_str().into_iter().chain(listed("command")).chain(listed("args"));
            words.next().is_some_and(is_named_for_role) || words.any(is_role_argument)
        }
        _ => false,
    }
}

/// Returns whether a program has a name like `is-primary` or `check_master.sh`. Plain `master` does
/// not count, because that is a Postfix daemon.
fn is_named_for_role(program: &str) -> bool {
    let name = program.rsplit('/').next().unwrap_or(program);
    name != "master" && has_role_word(name)
}

/// Returns whether an argument of a program mentions a role. Many processes and units are called
/// "master", so that word counts only in the path of a URL, or in a command that queries the role.
fn is_role_argument(argument: &str) -> bool {
    let words = normalize_words(argument);
    let queries_role = words.contains(" role ") || words.contains(" is master ");
    if has_unambiguous_role_word(&words) || (queries_role && words.contains(" master ")) {
        return true;
    }

    argument.split_whitespace().filter_map(url_path).any(has_role_word)
}

/// Returns the path of a URL without its first slash; none if the word is not a URL with a path.
fn url_path(word: &str) -> Option<&str> {
    let (_scheme, rest) = word.split_once("://")?;
    let (_authority, path) = rest.split_once('/')?;
    Some(path)
}

/// Returns whether a text has the name of a role as a whole word. "master" counts too.
fn has_role_word(text: &str) -> bool {
    let words = normalize_words(text);
    has_unambiguous_role_word(&words) || words.contains(" master ")
}

/// Returns whether a result of `normalize_words` has the name of a role other than "master". The
/// spaces around each name make it match whole words only.
fn has_unambiguous_role_word(words: &str) -> bool {
    let roles = [" primary ", " leader ", " read write ", " isprimary ", " isleader ", " ismaster "];
    roles.iter().any(|role| words.contains(role))
}

/// Returns the words of a text in lower case, with a space before and after each. A capital after a
/// small letter begins a new word, as in `isPrimary`.
fn normalize_words(text: &str) -> String {
    let mut words = String::from(" ");
    for word in text.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty()) {
        let mut after_lower = false;
        for letter in word.chars() {
            if after_lower && letter.is_ascii_uppercase() {
                words.push(' ');
            }
            after_lower = letter.is_ascii_lowercase();
            words.push(letter.to_ascii_lowercase());
        }
        words.push(' ');
    }
    words
}

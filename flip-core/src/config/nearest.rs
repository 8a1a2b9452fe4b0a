//! "Did you mean": finds the known name that is most similar to an unknown one.

use super::raw::format_names;

/// Returns the name in `known` that is nearest to `word`, unless all are too different for a typing
/// error.
#[must_use]
pub fn nearest<'k>(word: &str, known: impl IntoIterator<Item = &'k str>) -> Option<&'k str> {
    let folded = word.to_ascii_lowercase();
    let length = folded.chars().count();

    let mut best: Option<(usize, &str)> = None;
    for name in known {
        let folded_name = name.to_ascii_lowercase();
        let name_length = folded_name.chars().count();
        // A third of the letters may differ, but at least one letter and at most three.
        let allowed = (name_length.max(length) / 3).clamp(1, 3);
        if name == word || length.abs_diff(name_length) > allowed {
            continue;
        }

        let distance = strsim::osa_distance(&folded, &folded_name);
        // With `distance == length`, no letter of the word would be left, which is no typo.
        if distance <= allowed && distance < length && best.is_none_or(|(least, _)| distance < least) {
            best = Some((distance, name));
        }
    }
    best.map(|(_, name)| name)
}

/// Returns the help text for an unknown name: the nearest known one, or else all of them. `what`
/// names them in the plural.
pub(super) fn suggest<'k>(word: &str, what: &str, known: impl Iterator<Item = &'k str> + Clone) -> String {
    match nearest(word, known.clone()) {
        Some(near) => format!("did you mean \"{near}\"?"),
        None => format!("known {what}: {}", format_names(known)),
    }
}

/// Keys of similar programs, each with the corresponding key of flip and the way to write it.
const OTHER_TOOL_KEYS: [(&str, &str, &str); 6] = [
    ("nopreempt", "failback", "use \"failback\": \"never\" to keep an item on its current server"),
    ("preempt_delay", "failback", "set \"failback\" to a duration, for example \"5m\""),
    ("sticky", "failback", "use \"failback\": \"never\" to keep an item on its current server"),
    ("addresses", "data", "list the addresses under `data` in an ip system"),
    ("ips", "data", "list the addresses under `data` in an ip system"),
    ("virtual_ipaddress", "data", "list the addresses under `data` in an ip system"),
];

/// Returns the help text for a key of another program that flip has under another name.
pub(super) fn help_for_other_tool_key(word: &str, known: &[&str]) -> Option<&'static str> {
    let found = OTHER_TOOL_KEYS.iter().find(|(other, own, _)| *other == word && known.contains(own));
    found.map(|(_, _, help)| *help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_near_is_suggested() {
        let known = ["id", "ip", "port", "priority", "systems"];
        for (word, expected) in [
            ("prot", Some("port")),
            ("Port", Some("port")),
            ("sytsem", Some("systems")),
            ("prority", Some("priority")),
            ("x", None),
            ("interface", None),
            ("port", None),
        ] {
            assert_eq!(nearest(word, known), expected, "{word}");
        }
    }
}

//! Role checks: health checks that only one server passes at a time, such as "is the database
//! primary". For all other servers, the standbys, failing such a check is normal and no fault.
//!
//! The key `passes_on` marks a role check. Without that key, `Check::expected_passes` recognizes
//! one by its type, or by words such as "primary" in its URL or command. The result decides the
//! default of `failback`, and whether a failure is logged as an error.

use super::{Check, CheckKind, PostgresRole};

/// The servers of a healthy cluster that pass a check (the key `passes_on`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PassesOn {
    /// All servers. A server that fails the check has a problem.
    All,
    /// One at a time, such as a primary or a leader. The others are standbys.
    One,
    /// Only the server that holds the item, because the checked service runs only there.
    Holder,
}

impl PassesOn {
    /// The values in the config.
    pub(in crate::config) const NAMES: [(&'static str, Self); 3] =
        [("all", Self::All), ("one", Self::One), ("holder", Self::Holder)];
}

impl Check {
    /// Returns whether this is a `postgres` check with `"role": "primary"`, which by its nature at
    /// most one server passes. Unlike `tests_a_role`, it ignores `passes_on` and guesses nothing.
    #[must_use]
    pub const fn requires_primary(&self) -> bool {
        matches!(self.kind, CheckKind::Postgres { role: Some(PostgresRole::Primary), .. })
    }

    /// Returns whether healthy servers may fail the check, because it tests for a role that one
    /// server has at a time.
    #[must_use]
    pub fn tests_a_role(&self) -> bool {
        self.expected_passes() == Some(PassesOn::One)
    }

    /// Returns which servers of a healthy cluster should pass the check; none if that is unknown.
    pub(crate) fn expected_passes(&self) -> Option<PassesOn> {
        if self.passes_on.is_some() {
            return self.passes_on;
        }
        if self.requires_primary() {
            return Some(PassesOn::One);
        }

        match &self.kind {
            CheckKind::Postgres { .. } | CheckKind::Pgbouncer { .. } | CheckKind::Ping { .. } => {
                Some(PassesOn::All)
            }
            kind => mentions_role(kind).then_some(PassesOn::One),
        }
    }
}

/// Returns whether a check's path, program or arguments contain a role such as "primary" as a whole
/// word. This guess is the default of `passes_on`, and released configs rely on it.
fn mentions_role(kind: &CheckKind) -> bool {
    match kind {
        CheckKind::Http(http) => has_role_word(&http.path),
        CheckKind::Exec { command, args } => {
            is_named_for_role(command) || args.iter().any(|arg| is_role_argument(arg))
        }
        CheckKind::Lua { script } => is_named_for_role(script),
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::config::{self, ConfigOverrides, ConfigSource, Failback};

    /// Returns the default of `failback` for an item with this check; none if it is refused.
    fn failback(check: &Value) -> Option<Failback> {
        let system = json!({"alive": "memory_up", "down": "memory_down", "data": ["x"], "checks": [check]});
        let server = json!({"ip": "127.0.0.1", "systems": ["job"]});
        let text =
            json!({"id": "a", "servers": {"a": server}, "cluster": {"system": {"job": system}}}).to_string();
        let loaded =
            config::load(&ConfigSource { file: "test", text: &text }, &ConfigOverrides::default()).ok()?;
        Some(loaded.config.systems[0].items[0].policy.failback)
    }

    /// Returns a check for a path, or for a command line with `,` between the arguments.
    fn check(text: &str) -> Value {
        if let Some(path) = text.strip_prefix("GET ") {
            return json!({"type": "http", "url": format!("http://127.0.0.1{path}")});
        }
        let mut words = text.split(',');
        json!({"type": "exec", "command": words.next(), "args": words.collect::<Vec<_>>()})
    }

    #[test]
    fn only_a_query_for_a_role_switches_failback_off() {
        for text in [
            "/usr/bin/pgrep,-x,master",
            "/usr/bin/pgrep,-f,nginx: master",
            "/bin/sh,-c,systemctl is-active salt-master",
            "/usr/lib/postfix/sbin/master,-t",
            "/home/master/check.sh",
            "/usr/bin/curl,-sf,http://master.example.org/health",
            "GET /webmaster",
            "GET /leaderboard",
        ] {
            assert_eq!(failback(&check(text)), Some(Failback::Auto), "{text}");
        }
        for text in [
            "GET /primary",
            "GET /master",
            "GET /read-write",
            "GET /v1/sys/health?leader",
            "GET /api/isLeader",
            "/usr/local/bin/check_master.sh",
            "/usr/bin/curl,-sf,http://127.0.0.1:8008/master",
            "/bin/sh,-c,redis-cli role | grep -q master",
            "/usr/bin/mongosh,--eval,db.isMaster()",
        ] {
            assert_eq!(failback(&check(text)), Some(Failback::Never), "{text}");
        }
    }

    #[test]
    fn passes_on_overrides_the_words() {
        let with = |mut check: Value, passes_on: &str| {
            check["passes_on"] = passes_on.into();
            failback(&check)
        };
        assert_eq!(with(check("GET /primary"), "all"), Some(Failback::Auto));
        assert_eq!(with(check("/bin/is-active"), "one"), Some(Failback::Never));
        assert_eq!(with(json!({"type": "postgres", "role": "primary"}), "all"), None);
    }
}

//! No problem of a config shows a secret. One is planted at every place that may hold one, and
//! each part of the file is then broken in several ways.

use serde_json::{Value, json};

use super::*;
use crate::config::reference::{ValueKind, kinds_of, sections};
use crate::config::{NamedScript, ScriptFileStatus, Severity};

/// A part of each secret.
const MARK: &str = "7dK2";

/// Secrets that look like other things: a path, a variable, an option, a part of a URL.
const SECRETS: [&str; 6] = ["x7dK2", "/7dK2+q=", "$7dK2", "-7dK2", "a/b 7dK2", "7dK2#?@"];

fn config(secret: &str) -> Value {
    let in_url = secret.replace([' ', '#'], "");
    let program = json!(["/bin/run", "-p", secret]);
    let checks = json!([
        {"type": "http", "url": format!("http://10.0.0.9/{in_url}"), "headers": {"X-Login": secret},
            "body_equals": secret, "body_contains": secret},
        {"type": "exec", "command": "/bin/run", "args": [secret]},
        {"type": "exec", "command": format!("/bin/run -p {secret}")},
        {"type": "exec", "command": program},
        {"type": "postgres", "query": secret},
    ]);
    let first = json!([{"start": format!("mount {secret}"), "stop": format!("PW={secret} umount")}, {"start": program}]);

    json!({
        "key": secret,
        "servers": {"a": {"ip": "10.0.0.1", "systems": ["ip", "job"], "config": {"pw": secret}}},
        "cluster": {"config": {"pw": secret}, "system": {
            "ip": {
                "via": "cloud",
                "pool": {"etcd": ["http://10.0.0.5"]},
                "config": {"interface": "eth0", "user": secret, "cloud": {"pw": [secret]}},
                "data": [{"ip": "10.0.0.9", "host": secret, "first": first, "notify": program, "checks": checks}],
            },
            "job": {
                "alive": program, "down": format!("/bin/run {secret}"), "notify": program,
                "data": [{"name": "www", "pw": secret}],
            },
        }},
    })
}

/// Returns the rendered problems of a file, and whether it is valid.
fn problems_of(text: &str) -> (String, bool) {
    let scripts = [NamedScript { name: "cloud", found: ScriptFileStatus::Body }];
    let overrides = ConfigOverrides { id: Some("a"), scripts: &scripts, ..ConfigOverrides::default() };
    match load_quickly(text, &overrides) {
        Ok(loaded) => (render(&loaded.warnings), true),
        Err(problems) => (render(&problems), false),
    }
}

#[track_caller]
fn assert_shows_no_secret(text: &str) {
    let (problems, _) = problems_of(text);
    assert!(!problems.contains(MARK), "{problems}");
}

/// Adds the JSON pointers of a value and of all values within it.
fn collect_pointers(value: &Value, pointer: String, pointers: &mut Vec<String>) {
    for (key, child) in value.as_object().into_iter().flatten() {
        collect_pointers(child, format!("{pointer}/{key}"), pointers);
    }
    for (index, child) in value.as_array().into_iter().flatten().enumerate() {
        collect_pointers(child, format!("{pointer}/{index}"), pointers);
    }
    pointers.push(pointer);
}

/// Returns the wrong values that somebody may write instead of this one.
fn mistakes(value: &Value, secret: &str) -> Vec<Value> {
    let url = format!("http://shop:{secret}@10.0.0.9/");
    let mut mistakes = vec![json!([value]), json!({"value": value}), Value::Null, url.into()];

    match value {
        Value::String(text) => {
            mistakes.push(format!("{text}\0\n").into());
            mistakes.extend(text.strip_prefix("/bin/").map(Value::from));
        }
        Value::Array(elements) => {
            let words: Vec<_> = elements.iter().filter_map(Value::as_str).collect();
            mistakes.push(words.join(" ").into());
        }
        Value::Object(object) => {
            for (key, child) in object {
                let mut misspelt = object.clone();
                misspelt.remove(key);
                misspelt.insert(format!("{key}x"), child.clone());
                mistakes.push(misspelt.into());
            }
        }
        _ => {}
    }
    mistakes
}

#[test]
fn the_config_is_valid_and_has_each_key_that_may_hold_a_secret() {
    for secret in SECRETS {
        let (problems, is_valid) = problems_of(&config(secret).to_string());
        assert!(is_valid && !problems.contains(MARK), "{problems}");
    }

    let text = config(SECRETS[0]).to_string();
    for key in sections().iter().flat_map(|section| &section.keys) {
        let may_hold_one = kinds_of(key.name).iter().any(|(_, kind)| *kind >= ValueKind::Program);
        assert!(!may_hold_one || text.contains(&format!("\"{}\":", key.name)), "plant one in {}", key.name);
    }
}

#[test]
#[ignore = "sim"]
fn no_wrong_value_shows_a_secret() {
    for secret in SECRETS {
        let valid = config(secret);
        let mut pointers = Vec::new();
        collect_pointers(&valid, String::new(), &mut pointers);

        for pointer in &pointers {
            for mistake in mistakes(valid.pointer(pointer).unwrap(), secret) {
                let mut wrong = valid.clone();
                *wrong.pointer_mut(pointer).unwrap() = mistake;
                assert_shows_no_secret(&wrong.to_string());
            }
        }
    }
}

#[test]
fn no_syntax_error_shows_a_secret() {
    for secret in SECRETS {
        for text in [config(secret).to_string(), format!("{:#}", config(secret))] {
            for (at, _) in text.match_indices(['"', ',', ':', '{', '}', '[', ']']) {
                assert_shows_no_secret(&format!("{}{}", &text[..at], &text[at + 1..]));
            }
        }
    }
}

#[test]
fn no_problem_that_a_host_finds_shows_a_secret() {
    let valid = config(SECRETS[1]);
    let text = valid.to_string();
    let mut pointers = Vec::new();
    collect_pointers(&valid, String::new(), &mut pointers);

    for pointer in &pointers {
        let path: Vec<_> = pointer.split('/').skip(1).collect();
        let source = ConfigSource { file: "", text: &text };
        let problem = ConfigProblem::at(&source, Severity::Error, &path, "", None).to_string();
        assert!(!problem.contains(MARK), "{problem}");
    }
}

#[test]
fn the_message_about_a_hidden_value_names_its_key_and_the_mistake() {
    let text = config(SECRETS[0]).to_string().replace("http://10.0.0.9/", "http://shop:7dK2@10.0.0.9/");
    let (problems, _) = problems_of(&text);
    for part in ["found an invalid `url`", "ip.data[0].checks[0].url", "credentials in the URL"] {
        assert!(problems.contains(part), "{problems}");
    }
}

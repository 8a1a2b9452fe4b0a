//! Input that flip did not write: other tools' files, values as people type them, odd names, and
//! the text of hooks and other servers.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use flip_core::config::{ClusterKey, bounds, to_json};
use flip_core::wire::ring::key_id;
use flip_lab::local::Local;
use flip_lab::until::until;
use serde_json::{Map, Value, json};

use crate::support::run::{Daemons, Outcome, Run};
use crate::support::{TIMEOUT, flip, started};

const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// Runs flip with the path of a file as its last argument.
fn run_on(args: &[&str], content: &str) -> Outcome {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    Command::new(flip()).args(args).arg(file.path()).run()
}

fn check(config: &str) -> Outcome {
    run_on(&["check", "--id", "a", "--config"], config)
}

fn config_with(system: &str, settings: Value) -> Value {
    let servers = json!({"a": {"ip": "127.0.0.1", "systems": [system]}});
    json!({"key": KEY, "servers": servers, "cluster": {"system": {system: settings}}})
}

/// Returns the system that `flip import` makes of a yaim.yml, and its messages.
fn import_yaim(yaml: &str) -> (Value, String) {
    let out = run_on(&["import"], yaml);
    let config = to_json(&out.stdout).unwrap_or_else(|| panic!("{}", out.stderr));
    (config["cluster"]["system"]["ip"].clone(), out.stderr)
}

#[test]
fn yaml_values_mean_what_they_mean_in_yaml() {
    for (value, expected) in [
        (r#""OK\n \\ \u00e9""#, json!("OK\n \\ \u{e9}")),
        (r"'it''s \n # here' # comment", json!(r"it's \n # here")),
        ("|\n  one\n  two", json!("one\ntwo\n")),
        (">-\n  one\n  two", json!("one two")),
        ("0123", json!("0123")),
        ("'null'", json!("null")),
        ("null", Value::Null),
        ("~", Value::Null),
        ("first\nhttp-expected-response: last", json!("last")),
    ] {
        let yaml =
            format!("checker-type: http\nhttp-url: http://127.0.0.1/\nhttp-expected-response: {value}\n");
        assert_eq!(import_yaim(&yaml).0["checks"][0]["body_equals"], expected, "{value}");
    }
}

#[test]
fn yaml_that_yaim_does_not_use_is_refused_with_its_line() {
    for (rest, error) in [
        ("b:\n  c: 2", ":3: expected `key: value`"),
        ("b: &x [1]\nc: [*x, *x]", ":3: found an alias"),
        ("b: 'x", ":2: invalid YAML"),
        (&format!("b: {}", "[".repeat(100_000)), ":2: "),
    ] {
        run_on(&["import"], &format!("dcs-type: etcd\n{rest}")).exits(2).warns(error);
    }
}

#[test]
fn a_prefix_that_yaim_joins_without_a_slash_is_named() {
    for (yaml, ours, theirs) in [
        ("service: /yaim_service/\netcd_user: u", "/yaim_service/", None),
        ("service: yaim_service", "/yaim_service/", Some("/yaim_serviceips/")),
        ("etcd_endpoints: [\n  'http://127.0.0.1:2379',\n  ]", "/", None),
        ("dcs-namespace: /service/\ndcs-clustername: shop", "/service/shop/", None),
        ("dcs-namespace: /service\ndcs-clustername: shop", "/service/shop/", Some("/serviceshop/ips/")),
    ] {
        let (system, said) = import_yaim(yaml);
        assert_eq!(system["pool"]["service"], ours, "{yaml}");
        let named = said.split_once("its addresses are under ").and_then(|(_, rest)| rest.split(':').next());
        assert_eq!(named, theirs, "{said}");
    }
}

#[test]
fn the_message_names_the_cause_of_a_usual_mistake() {
    let item = |item| config_with("ip", json!({"config": {"interface": "lo"}, "data": [item]})).to_string();
    let exec = json!({"ip": "192.0.2.9", "checks": [{"type": "exec", "command": "/bin/test -e x"}]});
    for (config, cause) in [
        (item(json!("192.0.2.9/24 dev eth0 label eth0:1")), r#"after an @: "192.0.2.9/24@eth0""#),
        (item(json!("192.0.2.9, 192.0.2.10")), r#"of its own: "192.0.2.9", "192.0.2.10""#),
        (item(json!("192.0.2.9/24 192.0.2.10/24")), "of its own"),
        (item(json!("192.0.2.255/24")), "hosts there may not reach it"),
        (item(exec), "list the arguments separately"),
        ("---\nservers:\n".to_owned(), "found YAML, expected JSON"),
        ("# web\nservers:\n  a: 1\n".to_owned(), "found YAML, expected JSON"),
        ("{\n# web\n}".to_owned(), "start a comment with //"),
    ] {
        check(&config).warns(cause);
    }
}

#[test]
fn a_byte_order_mark_in_a_key_is_named_and_stays_a_part_of_it() {
    let marked = format!("\u{feff}{KEY}");
    let mut config = config_with("job", json!({"alive": "memory_up", "down": "memory_down", "data": []}));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, &marked).unwrap();
    config.as_object_mut().unwrap().remove("key");
    config["key_file"] = json!(file.path());
    let out = check(&config.to_string());
    let warning = "byte order mark (U+FEFF), so it is treated as a passphrase";
    out.ok().warns(warning);
    run_on(&["key", "add", "--file"], &marked).warns("a byte order mark");
}

#[test]
fn a_file_with_a_token_or_a_key_that_is_too_large_is_refused() {
    let content = format!("{KEY}{}more", "\n".repeat(1 << 20));
    let api = format!("http://127.0.0.1:{}", flip_lab::local::free_port());
    for args in [&["status", "--api", &api, "--token-file"][..], &["key", "add", "--api", &api, "--file"]] {
        run_on(args, &content).fails().warns("is too large");
    }
}

#[test]
#[ignore = "system"]
fn files_that_never_end_are_not_read_to_their_end() {
    let dir = tempfile::tempdir().unwrap();
    let (pipe, file) = (dir.path().join("pipe"), dir.path().join("cluster.json"));
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let hook = json!(["/bin/cat", pipe, "/dev/zero"]);
    let config = config_with("job", json!({"alive": hook, "down": hook, "data": ["x"]}));
    std::fs::write(&file, config.to_string()).unwrap();
    let capped = |config: &Path| {
        let script = r#"ulimit -d 1000000; exec timeout 60 "$0" check --id a --config "$1""#;
        Command::new("sh").args(["-c", script]).arg(flip()).arg(config).run()
    };
    capped(&file).ok();
    capped(Path::new("/dev/zero")).exits(2).warns("is too large");
}

fn start_alone(system: Value) -> Local {
    let extra = Map::from_iter([("cluster".to_owned(), json!({"system": {"items": system}}))]);
    started(1, 0, &[], extra)
}

#[test]
#[ignore = "system"]
fn an_export_that_is_too_large_with_indentation_can_be_loaded() {
    let items = (0..20).map(|n| json!({"name": format!("job{n}"), "weights": vec![1; 7000]}));
    let system = json!({"alive": "/bin/true", "down": "/bin/true", "data": items.collect::<Vec<_>>()});
    let mut local = Local::prepare(flip(), 1, 0, &[], Map::new()).unwrap();
    let mut config = to_json(&std::fs::read_to_string(local.config()).unwrap()).unwrap();
    config["cluster"]["system"]["items"] = system;
    assert!(format!("{config:#}").len() > bounds::FILE_BYTES);
    std::fs::write(local.config(), config.to_string()).unwrap();
    local.start(0).unwrap();
    let export = || local.flip(0, &["export", "--config", local.config().to_str().unwrap()]);
    until("an export", TIMEOUT, || local.log(0), || export().is_ok());
    check(&export().stdout).ok().prints("20 items");
}

#[test]
#[ignore = "system"]
fn printed_commands_work_for_odd_names_and_hooks_cannot_control_the_terminal() {
    let names = ["daily report", "it's", "$(echo x)", "a;b", "%41?#", "--force", "a\\b", "\u{fc}*"];
    let alive = json!(["/bin/sh", "-c", r"printf 'red\033[31m\a' >&2; exit 1"]);
    let local = start_alone(json!({"alive": alive, "down": "/bin/true", "fall": 1000, "data": names}));
    let output = |words: &[&str]| local.flip(0, words).stdout;
    for name in names {
        let mut line = None;
        let has_hint = || {
            let table = output(&["status"]);
            let mut rows = table.lines().filter(|row| row.starts_with(&format!("items   {name} ")));
            line = rows.find_map(|row| Some(row.split_once("to retry now, run ")?.1.to_owned()));
            line.is_some()
        };
        until("a hint", TIMEOUT, || output(&["status"]), has_hint);
        let flip_function = r#"flip() { c=$1; shift; "$FLIP" "$c" --id a --state-dir "$DIR" "$@"; }"#;
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{flip_function}; {}", line.unwrap())]);
        let out = shell.env("FLIP", flip()).env("DIR", local.state_dir()).run();
        // The daemon may refuse while the hook runs, but it has found the item.
        let said = out.text();
        assert!(out.code != Some(2) && !said.contains("no item"), "{name}: {said}");
    }
    let json = output(&["status", "--json"]);
    assert!(json.contains("red [31m") && !json.contains(r"\u001b"), "{json}");
}

fn released_status() -> Value {
    serde_json::from_str(include_str!("../../released/a547dcd/status.json")).unwrap()
}

/// Runs a command against a stand-in for a daemon that has this status, accepts every command, and
/// ends each stream with an error.
fn run_with_status(status: Value, args: &[&str]) -> Outcome {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let error = |code| json!({"error": {"code": code, "message": "the reason", "hint": ""}});
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let head: Vec<_> =
                (&mut stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
            let (code, body) = match head[0].split(' ').nth(1).unwrap() {
                "/v1/status" => (200, status.to_string()),
                "/v1/status/watch" => (200, format!("event: error\ndata: {}\n\n", error("slow_reader"))),
                "/v1/plan" => {
                    let quorum = json!({"needed": 1, "live_voters": 1, "seen": true});
                    let plan = json!({"what_if": [], "quorum": quorum, "moves": [], "unheld": [], "loads": [], "notes": []});
                    (200, plan.to_string())
                }
                _ => (200, json!({"done": "done"}).to_string()),
            };
            let response = format!("HTTP/1.1 {code} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    Command::new(flip()).args(args).args(["--api", &url]).run()
}

#[test]
fn a_command_that_waits_reports_why_the_stream_ended() {
    let mut status = released_status();
    for item in status["items"].as_array_mut().unwrap() {
        (item["trial"], item["both"]) = (json!(false), json!(true));
    }
    for args in [&["drain", "a"][..], &["trial", "end"], &["status", "--watch"]] {
        let out = run_with_status(status.clone(), args);
        assert!(out.code == Some(2) && out.stderr.ends_with(": the reason\n"), "{out:?}");
    }
}

#[test]
fn the_text_of_another_server_cannot_control_the_terminal() {
    let mut status = released_status();
    status["hints"] = json!(["hint\u{1b}[2J"]);
    status["items"][0]["failure"] = json!({"error": "hook\u{9b}2J\r", "failures": 1, "retry_ms": null});
    let table = run_with_status(status, &["status"]).stdout;
    assert!(table.contains("hint [2J") && table.contains("hook 2J"), "{table}");
    assert!(!table.contains(|c: char| c.is_control() && c != '\n'), "{table:?}");
}

#[test]
fn a_generated_key_gets_an_id_that_is_not_taken() {
    let mut status = released_status();
    let key = |id| json!({"id": format!("{id:02x}"), "in_use": false, "in_config": false, "servers": []});
    status["keys"] = (1..=255).map(key).collect();
    let out = run_with_status(status, &["key", "add", "generate"]);
    let key = blake3::Hash::from_hex(out.stdout.trim()).unwrap();
    assert_eq!(key_id(&ClusterKey(key.into())), 0);
}

#[test]
fn a_private_key_without_line_breaks_is_not_quoted() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "-----BEGIN PRIVATE KEY----- AAAAAAAA -----END PRIVATE KEY-----\n").unwrap();
    let mut config = config_with("run", json!({}));
    let tls = json!({"cert": key.path(), "key": key.path(), "client_ca": key.path()});
    config["admin"] = json!({"listen": "127.0.0.1:7600", "tls": tls});

    let message = check(&config.to_string()).stderr;
    assert!(message.contains("on a line of their own"), "{message}");
    assert!(!message.contains("AAAA") && !message.contains("65, 65"), "{message}");
}

#[test]
fn kubernetes_and_hetzner_cannot_share_a_token_file() {
    for (key, code) in [("token_file", 2), ("kube_token_file", 0), ("hcloud_token_file", 0)] {
        let settings = json!({"interface": "lo", key: "/run/token"});
        let system = json!({"pool": {"script": "kubernetes"}, "via": "hetzner_cloud", "config": settings});
        let message = check(&config_with("ip", system).to_string()).exits(code).stderr;
        assert!(!message.contains("unknown key"), "{message}");
    }
}

//! The HTTP API of real daemons on loopback.

mod document;
mod events;
mod limits;
mod link;
mod monitoring;
mod older_tools;
mod page;
mod readers;
mod secrets;
mod tls;

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::http::{by_socket, by_tcp, exchange, request};
use crate::support::one::{ADMIN, One, READ, secret};
use crate::support::run::Daemons;
use crate::support::{TIMEOUT, healthy, started};
use flip_core::status::Status;
use flip_tests::local::{Local, free_port};
use flip_tests::until::until;
use serde_json::{Map, Value, json};

/// All routes, as method and path.
const ALL: &[(&str, &str)] = &[
    ("GET", "/"),
    ("GET", "/healthz"),
    ("GET", "/readyz"),
    ("GET", "/metrics"),
    ("GET", "/v1/status"),
    ("GET", "/v1/status/watch"),
    ("GET", "/v1/members"),
    ("GET", "/v1/members/{server}"),
    ("GET", "/v1/items"),
    ("GET", "/v1/items/{item}"),
    ("GET", "/v1/systems"),
    ("GET", "/v1/events"),
    ("GET", "/v1/why/{item}"),
    ("GET", "/v1/moves"),
    ("GET", "/v1/plan"),
    ("GET", "/v1/reload"),
    ("POST", "/v1/plan"),
    ("POST", "/v1/edit"),
    ("POST", "/v1/check"),
    ("GET", "/v1/catalog"),
    ("GET", "/v1/keys"),
    ("POST", "/v1/keys"),
    ("POST", "/v1/keys/{key}/use"),
    ("DELETE", "/v1/keys/{key}"),
    ("POST", "/v1/drain/{server}"),
    ("POST", "/v1/undrain/{server}"),
    ("POST", "/v1/confirm-released/{item}"),
    ("POST", "/v1/retry/{item}"),
    ("POST", "/v1/stop/{item}"),
    ("POST", "/v1/start/{item}"),
    ("POST", "/v1/restart/{item}"),
    ("POST", "/v1/pause/{item}"),
    ("POST", "/v1/resume/{item}"),
    ("GET", "/v1/resources"),
    ("GET", "/v1/stops/{server}"),
    ("POST", "/v1/announce/{item}"),
    ("POST", "/v1/announce"),
    ("POST", "/v1/reload"),
    ("GET", "/ips"),
    ("POST", "/ips"),
    ("GET", "/ips/{id}"),
    ("DELETE", "/ips/{id}"),
    ("PATCH", "/ips/{id}"),
    ("PUT", "/ips/{id}"),
    ("POST", "/ips/{id}/failover"),
    ("POST", "/ips/{id}/lock"),
    ("GET", "/endpoints"),
    ("POST", "/endpoints"),
    ("GET", "/endpoints/{id}"),
    ("DELETE", "/endpoints/{id}"),
    ("PATCH", "/endpoints/{id}"),
    ("PUT", "/endpoints/{id}"),
    ("POST", "/endpoints/{id}/failover"),
    ("GET", "/endpoints/{id}/hosts"),
    ("GET", "/version"),
    ("GET", "/v1/outages"),
    ("GET", "/v1/sites"),
    ("POST", "/v1/sites"),
    ("DELETE", "/v1/sites/{site}"),
];

#[test]
#[ignore = "system"]
fn the_document_lists_all_there_is_and_all_of_it_is_served() {
    let one = One::with_tokens();
    let document = one.ask("GET", "/openapi.json", None);
    assert_eq!(document.code, 200);
    let document = document.json();
    assert_eq!(document["openapi"], "3.1.0");
    let mut listed = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            listed.insert((method.to_ascii_uppercase(), path.clone()));
            assert!(operation["summary"].as_str().is_some_and(|text| !text.is_empty()), "{method} {path}");
            let responses = operation["responses"].as_object().unwrap();
            assert!(responses.contains_key("4XX") && responses.contains_key("5XX"), "{method} {path}");
        }
    }
    let all: BTreeSet<_> = ALL.iter().map(|(method, path)| (method.to_string(), path.to_string())).collect();
    assert_eq!(listed, all);
    for (method, path) in ALL.iter().filter(|(_, path)| !path.ends_with("/watch") && *path != "/v1/events") {
        let path = path
            .replace("{server}", "zzz")
            .replace("{item}", "zzz")
            .replace("{key}", "zz")
            .replace("{id}", "zzz");
        let answer = one.ask(method, &path, None);
        assert!(!answer.body.contains("no such path") && answer.code != 405, "{method} {path}: {answer:?}");
    }
}

#[test]
#[ignore = "system"]
fn what_is_asked_for_is_shown() {
    let one = One::with_tokens();
    let get = |path: &str| {
        let answer = one.ask("GET", path, None);
        assert_eq!(answer.code, 200, "{path}: {answer:?}");
        assert!(answer.head.contains("cache-control: no-store"), "{answer:?}");
        answer
    };
    assert_eq!(get("/healthz").json(), json!({"healthy": true}));
    assert_eq!(get("/readyz").json(), json!({"ready": true, "reasons": []}));
    let status: Status = serde_json::from_str(&get("/v1/status").body).unwrap();
    assert!(status.healthy() && status.node == "a");
    assert_eq!(get("/v1/members").json()["members"][0]["id"], "a");
    assert_eq!(get("/v1/members/a").json()["state"], "up");
    assert_eq!(get("/v1/items").json()["items"].as_array().unwrap().len(), 2);
    assert_eq!(get("/v1/items?holder=b").json()["items"], json!([]));
    assert_eq!(get("/v1/items?system=items&holder=a").json()["items"].as_array().unwrap().len(), 2);
    // Proxies may decode the slashes of a name.
    for path in ["/v1/items/10.0.0.1%2F24", "/v1/items/10.0.0.1/24", "/v1/why/items%2F10.0.0.1%2F24"] {
        assert_eq!(get(path).json()["item"], "10.0.0.1/24", "{path}");
    }
    assert_eq!(get("/v1/why/items/10.0.0.1/24").json()["item"], "10.0.0.1/24");
    assert_eq!(one.ask("GET", "/v1/items/10.0.0.1/25", None).refusal(), "not_found");
    assert_eq!(get("/v1/items/10.0.0.1/24?holder=a").json()["item"], "10.0.0.1/24");
    assert_eq!(one.ask("GET", "/v1/items/10.0.0.1/24?holder=b", None).refusal(), "not_found");
    let systems = get("/v1/systems").json();
    assert_eq!(
        (&systems["systems"][0]["items"], &systems["systems"][0]["servers"]),
        (&json!(2), &json!(["a"]))
    );
    assert_eq!(get("/v1/keys").json()["keys"][0]["in_use"], true);
    assert_eq!(get("/v1/why/one").json()["wanted"], json!(["a"]));
    assert_eq!(get("/v1/plan").json()["moves"], json!([]));
    let down = one.ask("POST", "/v1/plan", Some(r#"{"what_if": [{"down": "a"}]}"#));
    assert_eq!((down.code, &down.json()["loads"][0]["server"]), (200, &json!("a")));
    let metrics = get("/metrics");
    assert!(metrics.head.contains("content-type: application/openmetrics-text"), "{metrics:?}");
    assert!(metrics.body.contains("# HELP flip_"), "{metrics:?}");
    let events = get("/v1/events?from=0&follow=false");
    assert!(
        events.body.starts_with("id: 1\ndata: {\"seq\":1,") && events.body.contains("\"kind\":\"started\""),
        "{events:?}"
    );
    assert!(events.head.contains("x-accel-buffering: no"), "{events:?}");
    // HEAD has no body.
    let head = one.ask("HEAD", "/v1/status", None);
    assert_eq!((head.code, head.body.as_str()), (200, ""));
}

#[test]
#[ignore = "system"]
fn the_catalog_is_listed_for_those_who_may_change_it() {
    let one = One::with_tokens();
    let edits = r#"{"edits": [{"set_item": {"system": "items", "value": {"name": "two"}, "new": true}},
        {"change_item": {"system": "items", "item": "one", "change": {"isolated": "take"}}}]}"#;
    let answer = one.ask("POST", "/v1/edit", Some(edits));
    assert_eq!(answer.code, 200, "{answer:?}");
    let catalog = one.ask("GET", "/v1/catalog", None).json();
    assert_eq!((&catalog["version"], &catalog["servers"][0]["id"]), (&json!(0), &json!("a")));
    assert_eq!(catalog["servers"][0]["from"], json!({"file": 0}));
    let system = &catalog["systems"][0];
    assert_eq!((&system["name"], &system["value"]["alive"]), (&json!("items"), &json!("memory_up")));
    let items = system["items"].as_array().unwrap();
    let values: Vec<_> = items.iter().map(|item| item["value"].clone()).collect();
    assert_eq!(
        values,
        [json!({"name": "one", "isolated": "take"}), json!("10.0.0.1/24"), json!({"name": "two"})]
    );
    assert_eq!(items[1]["from"], json!({"file": 0}));
    assert_eq!(
        (&items[0]["from"]["edit"]["by"], &items[0]["from"]["edit"]["until"]),
        (&json!("a"), &json!(0))
    );
    assert_eq!(items[2]["from"]["edit"]["until"], json!(null));
    assert!(!catalog.to_string().contains("0123456789abcdef0123456789abcdef"), "no key is shown");
    // The catalog may have secrets of checks and scripts.
    for (token, code) in [(READ, 403), (ADMIN, 200)] {
        let by = format!("Bearer {token}");
        assert_eq!(one.tcp("GET", "/v1/catalog", &[("Authorization", &by)]).code, code, "{token}");
    }
    assert_eq!(one.tcp("GET", "/v1/catalog", &[]).code, 401);
}

#[test]
#[ignore = "system"]
fn what_is_wished_is_done_and_written_down() {
    let one = One::with_tokens();
    for (method, path, body, done) in [
        ("POST", "/v1/drain/a", None, "a is drained"),
        ("POST", "/v1/undrain/a", None, "a is eligible for items again"),
        ("POST", "/v1/reload", None, "the config did not change"),
        (
            "POST",
            "/v1/keys",
            Some(r#"{"key": "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"}"#),
            "added",
        ),
    ] {
        let answer = one.ask(method, path, body);
        assert_eq!(answer.code, 200, "{path}: {answer:?}");
        assert!(answer.json()["done"].as_str().unwrap().contains(done), "{path}: {answer:?}");
    }
    let ids: Vec<_> = one.ask("GET", "/v1/keys", None).json()["keys"].as_array().unwrap().clone();
    let new = ids.iter().find(|key| key["in_use"] == false).unwrap()["id"].as_str().unwrap().to_owned();
    let old = ids.iter().find(|key| key["in_use"] == true).unwrap()["id"].as_str().unwrap().to_owned();
    assert_eq!(one.ask("POST", &format!("/v1/keys/{new}/use"), None).code, 200);
    assert_eq!(one.ask("DELETE", &format!("/v1/keys/{old}"), None).code, 200);
    let by = [("Authorization", format!("Bearer {ADMIN}"))];
    let by: Vec<_> = by.iter().map(|(name, value)| (*name, value.as_str())).collect();
    assert_eq!(one.tcp("POST", "/v1/drain/a", &by).code, 200);
    let events = one.ask("GET", "/v1/events?from=1&follow=false", None).body;
    let asked: Vec<Value> = events
        .lines()
        .filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok())
        .filter(|record: &Value| record["kind"] == "asked")
        .collect();
    assert_eq!(asked.len(), 7, "{events}");
    let me = format!("user {}, process {}", rustix::process::getuid().as_raw(), std::process::id());
    assert_eq!(
        (asked[0]["by"].as_str(), asked[0]["address"].as_str()),
        (Some(me.as_str()), Some("the Unix socket"))
    );
    assert_eq!(asked[0]["action"], "POST /v1/drain/a");
    assert!(asked[0]["text"].as_str().unwrap().contains("done: a is drained"), "{}", asked[0]);
    assert_eq!(asked[6]["by"], "token ann");
    assert!(asked[6]["address"].as_str().unwrap().starts_with("127.0.0.1:"), "{}", asked[6]);
    assert!(!events.contains("00112233445566778899"), "no key is told");
    let log = || one.local.log(0);
    until("the log says so", TIMEOUT, log, || log().contains("request done: a is drained"));
}

#[test]
#[ignore = "system"]
fn what_cannot_be_is_refused_in_one_form() {
    let one = One::with_tokens();
    let key = r#"{"key": "0"}"#;
    type Row<'a> = (&'a str, &'a str, Option<&'a str>, u16, &'a str, &'a str);
    let table: &[Row<'_>] = &[
        ("GET", "/nope", None, 404, "not_found", "/nope"),
        ("GET", "/v1", None, 404, "not_found", "/v1"),
        ("DELETE", "/v1/status", None, 405, "method_not_allowed", "DELETE"),
        ("GET", "/v1/drain/a", None, 405, "method_not_allowed", "GET"),
        ("GET", "/v1/members/zzz", None, 404, "not_found", "zzz"),
        ("GET", "/v1/items/zzz", None, 404, "not_found", "zzz"),
        ("GET", "/v1/items/%ff", None, 400, "bad_path", ""),
        ("GET", "/v1/items?sytem=x", None, 400, "bad_query", "sytem"),
        ("GET", "/v1/events?from=x", None, 400, "bad_query", ""),
        ("GET", "/v1/why/zzz", None, 409, "refused", "zzz"),
        ("POST", "/v1/plan", Some(r#"{"what_if": [{"down": "zzz"}]}"#), 409, "refused", "zzz"),
        ("POST", "/v1/plan", Some(r#"{"what_if": [{"fall": "a"}]}"#), 422, "invalid", "what_if[0]"),
        ("POST", "/v1/plan", Some(r#"{"what": []}"#), 422, "invalid", "what: unknown field"),
        ("POST", "/v1/drain/zzz", None, 409, "refused", "no server zzz"),
        ("POST", "/v1/undrain/zzz", None, 409, "refused", "no server zzz"),
        ("POST", "/v1/confirm-released/zzz", None, 409, "refused", "zzz"),
        ("POST", "/v1/retry/zzz", None, 409, "refused", "zzz"),
        ("POST", "/v1/announce/zzz", None, 409, "refused", "zzz"),
        ("POST", "/v1/keys", Some(key), 422, "invalid", "64 hexadecimal digits"),
        ("POST", "/v1/keys", Some("{"), 400, "bad_json", ""),
        ("POST", "/v1/keys", None, 415, "unsupported_media_type", ""),
        ("POST", "/v1/keys/zz/use", None, 404, "not_found", "two hexadecimal"),
        ("DELETE", "/v1/keys/00", None, 409, "refused", ""),
        ("POST", "/v1/edit", Some(r#"{"edits": []}"#), 422, "invalid", "expected 1 to"),
        (
            "POST",
            "/v1/edit",
            Some(r#"{"edits": [{"remove_item": {"system": "items", "item": "one", "x": 1}}]}"#),
            422,
            "invalid",
            "edits[0].remove_item",
        ),
        (
            "POST",
            "/v1/edit",
            Some(r#"{"edits": [{"remove_server": {"id": "a"}}], "timeout_ms": 60001}"#),
            422,
            "invalid",
            "timeout_ms",
        ),
        ("GET", "/ips", None, 404, "not_found", "no such ip system"),
        ("GET", "/ips?system=items", None, 404, "not_found", "no such ip system"),
    ];
    for (method, path, body, code, kind, message) in table {
        let answer = one.ask(method, path, *body);
        assert_eq!((answer.code, answer.refusal().as_str()), (*code, *kind), "{method} {path}: {answer:?}");
        let said = answer.json()["error"]["message"].as_str().unwrap().to_owned();
        assert!(said.contains(message), "{method} {path}: {said}");
    }
    let form = exchange(
        by_socket(&one.socket()),
        &request("POST", "/v1/keys", &[("Content-Type", "text/plain")], Some(key)),
    );
    assert_eq!((form.code, form.refusal().as_str()), (415, "unsupported_media_type"));
}

#[test]
#[ignore = "system"]
fn who_may_not_is_refused() {
    let one = One::with_tokens();
    let host = format!("127.0.0.1:{}", one.port);
    let own = format!("http://{host}");
    let bearer = |token: &str| format!("Bearer {token}");
    let (admin, read, wrong) = (bearer(ADMIN), bearer(READ), bearer("wrong-wrong-wrong-wrong"));
    // anybody:admin-admin-admin-admin
    let basic = "Basic YW55Ym9keTphZG1pbi1hZG1pbi1hZG1pbi1hZG1pbg==";
    type Row<'a> = (&'a str, &'a str, &'a [(&'a str, &'a str)], u16, &'a str);
    let table: &[Row<'_>] = &[
        ("GET", "/healthz", &[], 200, ""),
        ("GET", "/readyz", &[], 200, ""),
        ("GET", "/v1/status", &[], 401, "unauthorized"),
        ("GET", "/nope", &[], 401, "unauthorized"),
        ("GET", "/openapi.json", &[], 401, "unauthorized"),
        ("POST", "/v1/undrain/a", &[], 401, "unauthorized"),
        ("GET", "/v1/status", &[("Authorization", &wrong)], 401, "unauthorized"),
        ("GET", "/v1/status", &[("Authorization", &read)], 200, ""),
        ("GET", "/v1/status", &[("Authorization", &admin)], 200, ""),
        ("GET", "/v1/status", &[("Authorization", basic)], 200, ""),
        ("POST", "/v1/undrain/a", &[("Authorization", &read)], 403, "forbidden"),
        ("POST", "/healthz", &[("Authorization", &read)], 403, "forbidden"),
        ("DELETE", "/v1/keys/00", &[("Authorization", &read)], 403, "forbidden"),
        ("POST", "/v1/undrain/a", &[("Authorization", &admin)], 200, ""),
        // A page that reaches this server by DNS rebinding.
        ("GET", "/", &[("Host", "evil.example.org")], 421, "wrong_host"),
        ("GET", "/v1/status", &[("Host", "evil.example.org"), ("Authorization", &admin)], 421, "wrong_host"),
        ("GET", "/", &[("Host", "127.0.0.1.evil.example.org")], 421, "wrong_host"),
        ("GET", "/", &[("Host", "a b")], 421, "wrong_host"),
        ("GET", "/", &[("Host", "localhost"), ("Host", "localhost")], 421, "wrong_host"),
        ("GET", "/", &[("Host", "FLIP.example.org:1")], 200, ""),
        ("GET", "/", &[("Host", "[::1]:1")], 200, ""),
        // A page of another site.
        ("GET", "/", &[("Origin", "http://evil.example.org")], 403, "wrong_origin"),
        ("POST", "/v1/undrain/a", &[("Authorization", &admin), ("Origin", "null")], 403, "wrong_origin"),
        (
            "POST",
            "/v1/undrain/a",
            &[("Authorization", &admin), ("Origin", "http://localhost:1")],
            403,
            "wrong_origin",
        ),
        ("POST", "/v1/undrain/a", &[("Authorization", &admin), ("Host", &host), ("Origin", &own)], 200, ""),
        // The token of the page, beside the password of a proxy.
        ("GET", "/v1/status", &[("Authorization", "Basic YTpi"), ("Flip-Token", READ)], 200, ""),
        ("GET", "/v1/status", &[("Authorization", "Basic YTpi")], 401, "unauthorized"),
        ("GET", "/v1/status", &[("Authorization", &read), ("Flip-Token", "wrong")], 403, "unauthorized"),
        ("GET", "/v1/status", &[("Flip-Token", "")], 403, "unauthorized"),
        ("GET", "/v1/status", &[("Authorization", &read), ("Flip-Token", "")], 200, ""),
        ("POST", "/v1/undrain/a", &[("Flip-Token", READ)], 403, "forbidden"),
        (
            "POST",
            "/v1/undrain/a",
            &[("Flip-Token", ADMIN), ("Origin", "http://evil.example.org")],
            403,
            "wrong_origin",
        ),
    ];
    for (method, path, headers, code, kind) in table {
        let answer = one.tcp(method, path, headers);
        assert_eq!(answer.code, *code, "{method} {path} {headers:?}: {answer:?}");
        if !kind.is_empty() {
            assert_eq!(answer.refusal(), *kind, "{method} {path} {headers:?}");
        }
    }
    // The socket needs no token, but only its owner can open it.
    assert_eq!(one.ask("POST", "/v1/undrain/a", None).code, 200);
    let mode = std::fs::metadata(one.socket()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    // A token that was replaced is refused.
    secret(one.local.state_dir(), "token", "other-other-other-other\n");
    assert_eq!(one.ask("POST", "/v1/reload", None).code, 200);
    assert_eq!(one.tcp("GET", "/v1/status", &[("Authorization", &admin)]).code, 401);
    assert_eq!(
        one.tcp("GET", "/v1/status", &[("Authorization", &bearer("other-other-other-other"))]).code,
        200
    );
    secret(one.local.state_dir(), "token", "short\n");
    let refused = one.ask("POST", "/v1/reload", None);
    assert_eq!((refused.code, refused.refusal().as_str()), (409, "refused"));
    assert!(refused.body.contains("at least 16 characters"), "{refused:?}");
}

#[test]
#[ignore = "system"]
fn without_tokens_everybody_on_this_host_looks_and_nobody_changes() {
    let one = One::start(json!({}), json!({}));
    // A proxy passes on its own password.
    for headers in [&[][..], &[("Authorization", "Basic YWRtaW46Z2VoZWlt")]] {
        assert_eq!(one.tcp("GET", "/v1/status", headers).code, 200);
        let refused = one.tcp("POST", "/v1/drain/a", headers);
        assert_eq!((refused.code, refused.refusal().as_str()), (403, "forbidden"));
        assert!(refused.body.contains("admin.token_file"), "{refused:?}");
    }
}

#[test]
#[ignore = "system"]
fn programs_are_offered_both_kinds_of_password_and_browsers_one() {
    let one = One::with_tokens();
    for (agent, basic) in [
        (&[][..], true),
        (&[("User-Agent", "Wget/1.21.3")], true),
        (&[("User-Agent", "Mozilla/5.0 (X11; Linux x86_64) Chrome/120.0.0.0")], false),
        (&[("Sec-Fetch-Mode", "cors")], false),
    ] {
        let refused = one.tcp("GET", "/v1/status", agent);
        assert_eq!(refused.code, 401);
        assert!(refused.head.contains("www-authenticate: bearer"), "{refused:?}");
        assert_eq!(refused.head.contains("www-authenticate: basic realm="), basic, "{refused:?}");
    }
}

#[test]
#[ignore = "system"]
fn load_balancers_may_probe_in_their_own_way() {
    let one = One::with_tokens();
    for (request, code) in [
        ("GET /healthz HTTP/1.0\r\n\r\n", 200),
        ("HEAD /readyz HTTP/1.0\r\n\r\n", 200),
        // HAProxy, Envoy, and a URL with a slash.
        ("OPTIONS /readyz HTTP/1.0\r\n\r\n", 200),
        ("GET /readyz HTTP/1.1\r\nHost: www.example.org\r\nConnection: close\r\n\r\n", 200),
        ("GET /readyz/ HTTP/1.0\r\n\r\n", 200),
        ("OPTIONS /v1/status HTTP/1.0\r\n\r\n", 421),
        ("POST /healthz HTTP/1.0\r\n\r\n", 421),
        ("GET / HTTP/1.0\r\n\r\n", 421),
        ("GET /v1/status HTTP/1.0\r\n\r\n", 421),
    ] {
        assert_eq!(exchange(by_tcp(one.port), request.as_bytes()).code, code, "{request}");
    }
}

#[test]
#[ignore = "system"]
fn a_token_file_is_read_whole_or_refused() {
    let one = One::with_tokens();
    let reload = |padding: usize, token: &str| {
        secret(one.local.state_dir(), "token", &format!("{ADMIN}\n{}\n{token}\n", "#".repeat(padding)));
        one.ask("POST", "/v1/reload", None)
    };
    let code = |token| one.tcp("GET", "/v1/catalog", &[("Flip-Token", token)]).code;

    assert_eq!(reload(100_000, "last-last-last-last").code, 200);
    assert_eq!(code("last-last-last-last"), 200);

    let refused = reload(1 << 20, "next-next-next-next");
    assert!(refused.code == 409 && refused.body.contains("too large"), "{refused:?}");
    assert_eq!(code("last-last-last-last"), 200, "the old tokens stay");
}

#[test]
#[ignore = "system"]
fn tokens_that_cannot_be_used_stop_the_start() {
    let admin = json!({"listen": format!("127.0.0.1:{}", free_port()), "token_file": "token"});
    let keys = Map::from_iter([("admin".to_owned(), admin)]);
    let mut local = started(1, 0, &["one"], keys);
    assert_eq!(local.wait(0).unwrap().code(), Some(1));
    assert!(
        local.log(0).contains("cannot read the tokens in") && local.log(0).contains("flip keygen --out"),
        "{}",
        local.log(0)
    );
    std::fs::write(local.state_dir().join("token"), ADMIN).unwrap();
    std::fs::set_permissions(local.state_dir().join("token"), std::fs::Permissions::from_mode(0o644))
        .unwrap();
    local.start(0).unwrap();
    assert_eq!(local.wait(0).unwrap().code(), Some(1));
    assert!(local.log(0).contains("chmod 600"), "{}", local.log(0));
}

#[test]
#[ignore = "system"]
fn drain_waits_until_the_server_is_empty() {
    let local = healthy(3, 1, &["one", "two"], Map::new());
    let run = |args: &[&str]| local.flip(1, args);
    let holds = |server: &str| {
        let status: Status = run(&["status", "--json"]).json();
        status.items.iter().filter(|item| item.holders.iter().any(|holder| holder.server == server)).count()
    };
    assert_eq!((holds("a"), holds("b")), (1, 1));
    run(&["drain", "a"]).ok();
    assert_eq!(holds("a"), 0, "it was waited for");
    // No other server may hold the items. The command says so at once, because a reboot would
    // interrupt them.
    let told = run(&["drain", "b"]).exits(1).stderr;
    let why = "b cannot be stopped safely now: no server would hold one and two. Wait for a (drained until `flip \
         undrain a`)";
    assert!(told.contains(why), "{told}");
    run(&["undrain", "a"]).ok();
    run(&["drain", "b", "--no-wait"]).ok();
    run(&["drain", "zzz"]).exits(1);
}

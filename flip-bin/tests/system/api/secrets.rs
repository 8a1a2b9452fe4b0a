//! No setting reaches a reader. Every key of the config reference that takes a text either has a
//! secret in this test, or is listed as public. Everything that can fail with it does.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use flip_core::config::reference::{Values, sections};
use flip_tests::lab::{Lab, Who};
use flip_tests::local::name;

use super::*;
use crate::support::flip;
use crate::support::run::Run;

/// The beginning of every secret.
const MARK: &str = "s3cr3t";

/// The keys with a text that gets no secret, by their place: names, addresses, the paths of
/// programs and of the daemon's own files, and objects and lists of other keys.
const PUBLIC: &[(&str, &str)] = &[
    ("cluster-wide", "servers cluster version voters quorum"),
    (
        "local",
        "id join join_systems key_file cluster_id witness admin federation user scripts_dir plugins $schema reload",
    ),
    ("witness", "ping"),
    ("admin", "listen token_file read_token_file tls hosts"),
    ("admin.tls", "cert key client_ca"),
    ("federation", "site ip key_file"),
    ("servers", "ip systems system"),
    ("cluster", "system systems"),
    ("systems", "servers pool checks on_daemon_death arp_witness trial failback post via"),
    ("pool", "etcd"),
    ("pool.script", "script"),
    ("settings", "interface announce notify"),
    ("announce", "again_after refresh"),
    ("items", "name prefer servers apart checks failback"),
    ("ip-items", "first mac announce"),
    ("addresses", "ip interface label routes rules"),
    ("routes", "to via src"),
    ("rules", "from to"),
    ("checks.tcp", "host"),
    ("checks.http", "status"),
    ("checks.exec", "command"),
    ("checks.lua", "script"),
    ("checks.postgres", "host source"),
    ("checks.pgbouncer", "host source"),
    ("checks.ping", "ip"),
    ("joining", "bind systems system interface"),
    ("bootstrap", "cluster"),
];

/// Returns the secret for a key, which is `PLACE-KEY`.
fn planted(key: &str) -> String {
    format!("{MARK}-{key}-")
}

/// Answers each HTTP request with the request itself, until the process ends.
fn echo_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let length = stream.read(&mut request).unwrap_or_default();
            let body = format!("{MARK} {}", String::from_utf8_lossy(&request[..length]));
            let _ = write!(stream, "HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        }
    });
    port
}

fn checks(dir: &Path, echo: u16) -> Vec<Value> {
    let file = |key: &str| {
        secret(dir, &planted(key), MARK);
        dir.join(planted(key))
    };
    let database = |kind: &str, own: &[&str]| {
        let key = |key: &str| format!("checks.{kind}-{key}");
        let mut check = json!({"type": kind, "port": echo, "tls": "verify"});
        ["password_file", "ca_file"].iter().for_each(|name| check[name] = json!(file(&key(name))));
        check["tls_name"] = json!(planted(&key("tls_name")).replace('_', "-") + "x");
        own.iter().for_each(|name| check[name] = json!(planted(&key(name))));
        check
    };
    let url = format!("127.0.0.1:{echo}/{0}?token={0}", planted("checks.http-url"));
    let mut checks = vec![
        json!({"type": "http", "url": format!("http://{url}"), "body_equals": planted("checks.http-body_equals")}),
        json!({"type": "http", "url": format!("http://{url}"), "body_contains": planted("checks.http-body_contains"),
            "headers": {"Authorization": planted("checks.http-headers")}}),
        json!({"type": "http", "url": format!("https://{url}"), "ca_file": file("checks.http-ca_file"),
            "tls_name": planted("checks.http-tls-name") + "x"}),
        json!({"type": "http", "url": format!("https://{url}"), "cert_file": file("checks.http-cert_file"),
            "key_file": file("checks.http-key_file")}),
        json!({"type": "http", "url": format!("http://{url}"), "token_file": file("checks.http-token_file")}),
        json!({"type": "exec", "command": dir.join("fails"), "args": [planted("checks.exec-args")]}),
        json!({"type": "lua", "script": "fails"}),
        database("postgres", &["user", "database", "query"]),
        database("pgbouncer", &["user", "pool"]),
    ];
    checks.iter_mut().for_each(|check| check["fall"] = json!(1));
    checks
}

/// Writes the files of servers `a` and `b`, which have all systems, and of `c`, which only votes.
/// Returns their config.
fn cluster(local: &Local) -> Value {
    let (dir, echo) = (local.state_dir(), echo_server());
    std::fs::create_dir(dir.join("scripts")).unwrap();
    let script = r#"local function fail(_, config)
        local _, why = pcall(flip.http, { url = `http://a:{config.token}@127.0.0.1:1/{config.token}` })
        error(flip.json.encode(config) .. tostring(why))
    end
    return { alive = fail, down = function() end, check = fail, post = fail }"#;
    secret(dir, "scripts/fails.lua", script);
    // The item `standby` works on `a`, and no other server could take it.
    let program = "#!/bin/sh\n[ $FLIP_NODE$FLIP_SYSTEM = astandby ] && exit\necho \"$@\" >&2\nexit 1\n";
    secret(dir, "fails", program);
    std::fs::set_permissions(dir.join("fails"), std::fs::Permissions::from_mode(0o700)).unwrap();
    secret(dir, "token", ADMIN);
    secret(dir, "read", READ);
    let program = |key: &str| json!([dir.join("fails"), planted(key)]);
    let file = |key: &str| dir.join(planted(key));
    secret(dir, &planted("pool-password_file"), MARK);
    let first = json!([{"start": format!("false {}", planted("first-start")),
        "stop": format!("false {}", planted("first-stop"))}]);
    let pool = json!({"etcd": format!("http://127.0.0.1:{echo}"), "service": planted("pool-service"),
        "user": planted("pool-user"), "password_file": file("pool-password_file"), "ca_file": file("pool-ca_file"),
        "cert_file": file("pool-cert_file"), "key_file": file("pool-key_file")});
    let systems = json!({
        "standby": {"alive": "memory_up", "down": "memory_down", "data": ["standby"],
            "checks": [{"type": "exec", "command": dir.join("fails"), "args": [MARK], "fall": 1}]},
        "checked": {"alive": "memory_up", "down": "memory_down", "data": ["checked"], "checks": checks(dir, echo)},
        "script": {"alive": "fails", "down": "fails", "post": "fails", "config": {"token": planted("systems-config")},
            "data": [{"name": "script", "password": planted("systems-data")}]},
        "program": {"alive": program("systems-alive"), "down": program("systems-down"),
            "notify": program("systems-notify"), "data": ["program"]},
        "ip": {"config": {"interface": "eth0"}, "pool": pool, "data": [{"name": "share", "ip": "192.0.2.9",
            "isolated": "keep", "servers": ["a"], "first": first, "notify": program("ip-items-notify")}]},
    });
    let mut config: Value = serde_json::from_str(&std::fs::read_to_string(local.config()).unwrap()).unwrap();
    config["key"] = json!(planted("local-key"));
    config["profile"] = json!("lan");
    config["cluster"] = json!({"system": systems, "config": {"shared": planted("cluster-config")}});
    for (server, systems) in
        [("a", json!(["standby", "checked", "script", "program", "ip"])), ("b", json!(["standby", "script"]))]
    {
        config["servers"][server]["systems"] = systems;
        config["servers"][server]["config"] = json!({"own": planted("servers-config")});
    }
    config
}

#[test]
#[ignore = "system"]
fn every_key_with_a_text_has_a_secret_or_is_public() {
    let local = Local::prepare(flip(), 3, 1, &[], Map::new()).unwrap();
    let config = cluster(&local).to_string().replace('_', "-");
    let mut forgotten = Vec::new();
    for place in sections() {
        let public = PUBLIC.iter().filter(|(name, _)| *name == place.name);
        let public: Vec<_> = public.flat_map(|(_, keys)| keys.split(' ')).collect();
        for key in place.keys.iter().filter(|key| matches!(key.values, Values::Text(_))) {
            let name = format!("{}-{}", place.name, key.name);
            if config.contains(&planted(&name).replace('_', "-")) == public.contains(&key.name) {
                forgotten.push(name);
            }
        }
    }
    assert!(forgotten.is_empty(), "plant a secret in these keys, or list them as public: {forgotten:?}");
}

/// Returns the first event of a stream, or a whole answer of another kind.
fn fetch(mut stream: impl Read + Write, request: &[u8]) -> String {
    stream.write_all(request).unwrap();
    let is_endless = request.starts_with(b"GET /v1/status/watch");
    let mut answer = String::new();
    for line in BufReader::new(stream).lines().map_while(Result::ok) {
        answer += &line;
        if is_endless && line.starts_with("data: ") {
            break;
        }
    }
    answer
}

/// Returns all requests that change nothing, as method, path and body.
fn questions(document: &Value, ip: &str) -> BTreeSet<(&'static str, String, Option<String>)> {
    let mut questions = BTreeSet::new();
    let paths = document["paths"].as_object().unwrap();
    for (path, _) in paths.iter().filter(|(_, methods)| methods.get("get").is_some()) {
        for item in ["standby", "checked", "script", "program", "share"] {
            for server in ["a", "b"] {
                let path = path.replace("{item}", item).replace("{server}", server).replace("{id}", ip);
                assert!(!path.contains('{'), "fill in {path}");
                let query = if path == "/v1/events" { "?from=0&follow=false" } else { "" };
                questions.insert(("GET", path + query, None));
                questions.insert(("GET", format!("/v1/why/{item}?text=true"), None));
                questions.insert((
                    "POST",
                    "/v1/plan".to_owned(),
                    Some(json!({"what_if": [{"stop": server}]}).to_string()),
                ));
            }
        }
    }
    questions
}

#[test]
#[ignore = "system"]
fn no_secret_reaches_a_reader() {
    Lab::new(1).unwrap().enter(Who::Host(0), search_for_secrets).unwrap();
}

fn search_for_secrets() {
    let mut local = Local::prepare(flip(), 3, 1, &[], Map::new()).unwrap();
    let (dir, mut config) = (local.state_dir().to_owned(), cluster(&local));
    let ports = [free_port(), free_port(), free_port()];
    for (n, port) in ports.iter().enumerate() {
        config["admin"] = json!({"listen": format!("127.0.0.1:{port}")});
        // The others need no token.
        if n == 0 {
            (config["admin"]["token_file"], config["admin"]["read_token_file"]) =
                (json!("token"), json!("read"));
        }
        secret(&dir, &format!("{n}.json"), &config.to_string());
        local.start_with(n, &dir.join(format!("{n}.json")), &["--id", &name(n)]).unwrap();
    }
    local.until_all(3, TIMEOUT, |status| status.has_quorum);
    let admin = |n: usize, method: &str, path: &str, body: Option<&str>| {
        exchange(by_socket(&dir.join(name(n)).join("flip.sock")), &request(method, path, &[], body))
    };
    let check = json!({"type": "http", "url": format!("http://shop:{}@a/", planted("edit"))});
    let edit = json!({"edits": [{"change_system": {"name": "checked", "change": {"checks": [check]}}}]});
    assert_eq!(admin(0, "POST", "/v1/edit", Some(&edit.to_string())).code, 409);
    config["profile"] = json!(planted("reload"));
    secret(&dir, "2.json", &config.to_string());
    assert_eq!(admin(2, "POST", "/v1/reload", None).code, 409);

    // Root has the texts, so the search below could find them.
    let events = "/v1/events?from=0&follow=false";
    let shown = [
        (0, events, "found an invalid `url`".to_owned()),
        (0, events, planted("systems-alive")),
        (0, events, planted("systems-config")),
        (0, "/v1/status", format!("it starts with \\\"{MARK}")),
        (0, "/v1/status", planted("checks.exec-args")),
        (0, "/v1/status", format!("etcd returned HTTP 200: {MARK}")),
        (2, events, planted("reload")),
        (2, "/v1/why/standby", MARK.to_owned()),
        (2, events, "standby is on a, with no standby (b: health check fails: /".to_owned()),
    ];
    for (n, path, text) in &shown {
        let answer = || admin(*n, "GET", path, None).body;
        until(&format!("{text} in {path}"), TIMEOUT, answer, || answer().contains(text));
    }

    let ip = admin(0, "GET", "/ips", None).json()["ips"][0]["id"].as_str().unwrap().to_owned();
    let mut leaks = Vec::new();
    for (method, path, body) in questions(&admin(0, "GET", "/openapi.json", None).json(), &ip) {
        let asked = request(method, &path, &[("Flip-Token", READ)], body.as_deref());
        let has_settings = ["/v1/catalog", "/v1/reload"].contains(&path.as_str());
        for (n, port) in ports.iter().enumerate() {
            let socket = by_socket(&dir.join(".look").join(name(n)));
            for answer in [fetch(socket, &asked), fetch(by_tcp(*port), &asked)] {
                assert_eq!(answer.starts_with("HTTP/1.0 403"), has_settings, "{path}: {answer}");
                let from = |at: usize| answer[at..].chars().take(40).collect::<String>();
                leaks.extend(
                    answer.match_indices(MARK).map(|(at, _)| format!("{} {path}: {}", name(n), from(at))),
                );
            }
        }
    }
    assert!(leaks.is_empty(), "{:#?}", BTreeSet::from_iter(leaks));
}

#[test]
#[ignore = "system"]
fn a_secret_in_a_config_that_everybody_can_read_is_a_warning_and_export_names_it() {
    let mut local = Local::prepare(flip(), 3, 0, &["one"], Map::new()).unwrap();
    local.start(0).unwrap();
    local.until_all(1, TIMEOUT, |_| true);
    let (dir, config) = (local.state_dir(), local.config());
    let run = |words: &[&str]| local.command_about(0, words).arg("--config").arg(&config).run();
    let strict = |mode| {
        std::fs::set_permissions(&config, std::fs::Permissions::from_mode(mode)).unwrap();
        run(&["check", "--strict"])
    };
    run(&["export"]).ok().warns("contains secrets, such as `key`");
    assert_eq!(strict(0o640).ok().stderr, "");
    strict(0o644).exits(1).warns("(mode 644) and contains the cluster key");
    run(&["check"]).ok();

    let mut written: Value = serde_json::from_str(&std::fs::read_to_string(&config).unwrap()).unwrap();
    secret(dir, "key", written.as_object_mut().unwrap().remove("key").unwrap().as_str().unwrap());
    written["key_file"] = json!("key");
    std::fs::write(&config, written.to_string()).unwrap();
    assert_eq!(strict(0o644).ok().stderr, "");
    assert_eq!(run(&["export"]).ok().stderr, "");
    written["cluster"]["system"]["items"]["config"] = json!({"password": MARK});
    std::fs::write(&config, written.to_string()).unwrap();
    let said = strict(0o644).exits(1).stderr;
    assert!(said.contains("items.config.password") && !said.contains(MARK), "{said}");
}

//! The shipped scripts, with a server that simulates the cloud's API and records the requests.

use std::io::Write;
use std::net::{Ipv6Addr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use flip_systems::lua::script::{self, Form};
use flip_systems::lua::{CallReport, Engine, EngineSetup, ScriptCall, ScriptHook, ScriptOutcome, Scripts};
use serde_json::{Value, json};

use crate::support::cloud::{Robot, RobotState, Route53};
use crate::support::net::ip;
use crate::support::{cloud, net};

fn dir() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "..", "scripts"].iter().collect()
}

fn engine() -> Engine {
    let mut scripts = Scripts::default();
    for entry in std::fs::read_dir(dir()).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "lua") {
            let name = path.file_stem().unwrap().to_str().unwrap();
            let script = script::find(&dir(), name).unwrap().unwrap();
            assert!(matches!(script.form, Form::Functions(_)), "{name} gives functions");
            scripts.add(script);
        }
    }
    assert_eq!(scripts.len(), 9);
    Engine::new(EngineSetup { scripts, ..EngineSetup::new("web1") }).unwrap()
}

fn call(engine: &Engine, name: &str, hook: ScriptHook, item: &str, config: &Value) -> ScriptCall {
    ScriptCall {
        config: Arc::new(config.as_object().unwrap().clone()),
        reason: "member_down".to_owned(),
        ..ScriptCall::new(&engine.script(name).unwrap(), hook, "s", item)
    }
}

/// Runs calls concurrently, and returns their results in order.
fn together(
    calls: impl IntoIterator<Item = impl Future<Output = CallReport> + Send + 'static>,
) -> Vec<Result<ScriptOutcome, String>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let calls: Vec<_> = calls.into_iter().map(tokio::spawn).collect();
        let mut results = Vec::new();
        for call in calls {
            results.push(call.await.unwrap().result);
        }
        results
    })
}

fn run(
    engine: &Engine,
    name: &str,
    hook: ScriptHook,
    item: &str,
    config: &Value,
) -> Result<ScriptOutcome, String> {
    together([engine.call(call(engine, name, hook, item, config))]).remove(0)
}

/// Passes each request to the test, and sends the test's answer.
fn api() -> (String, Receiver<String>, Sender<(u16, &'static str)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (requests, inbox) = channel();
    let (outbox, answers) = channel::<(u16, &'static str)>();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let request = cloud::request(&mut stream);
            let Ok((status, body)) = answers.recv() else { return };
            requests.send(request).unwrap();
            let answer = format!(
                "HTTP/1.1 {status} X\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(answer.as_bytes()).unwrap();
        }
    });
    (url, inbox, outbox)
}

fn header<'r>(request: &'r str, name: &str) -> &'r str {
    let prefix = format!("{name}: ");
    request
        .lines()
        .find_map(|line| line.strip_prefix(prefix.as_str()))
        .unwrap_or_else(|| panic!("{name} in {request}"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, key);
    ring::hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

fn sha256(text: &str) -> String {
    hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref())
}

/// Computes the signature of a received request (AWS Signature Version 4, "Create a signed
/// request").
fn aws_signature(request: &str, secret: &str) -> String {
    let (head, body) = request.split_once("\r\n\r\n").unwrap();
    let path = head.split(' ').nth(1).unwrap();
    let (host, date) = (header(request, "host"), header(request, "x-amz-date"));
    let canonical =
        format!("POST\n{path}\n\nhost:{host}\nx-amz-date:{date}\n\nhost;x-amz-date\n{}", sha256(body));
    let day = &date[..8];
    let text =
        format!("AWS4-HMAC-SHA256\n{date}\n{day}/us-east-1/route53/aws4_request\n{}", sha256(&canonical));
    let mut key = format!("AWS4{secret}").into_bytes();
    for part in [day, "us-east-1", "route53", "aws4_request"] {
        key = hmac(&key, part);
    }
    hex(&hmac(&key, &text))
}

#[test]
fn route53_writes_the_record_and_signs_it() {
    let (url, requests, answers) = api();
    let engine = engine();
    let config = json!({"endpoint": url, "zone": "Z123", "address": "192.0.2.7", "access_key": "AKID", "secret_key": "se<cret"});
    answers.send((200, "<ok/>")).unwrap();
    assert_eq!(
        run(&engine, "route53", ScriptHook::Alive, "www.example.com", &config),
        Ok(ScriptOutcome::Yes)
    );
    let request = requests.recv().unwrap();
    assert!(request.starts_with("POST /2013-04-01/hostedzone/Z123/rrset HTTP/1.1\r\n"), "{request}");
    for part in [
        "<Action>UPSERT</Action>",
        "<Name>www.example.com</Name>",
        "<Type>A</Type>",
        "<TTL>30</TTL>",
        "<Value>192.0.2.7</Value>",
    ] {
        assert!(request.contains(part), "{part} in {request}");
    }
    let signature = header(&request, "authorization").rsplit_once("Signature=").unwrap().1.to_owned();
    assert_eq!(signature, aws_signature(&request, "se<cret"));

    answers.send((403, "<e><Message>The security token is invalid</Message></e>")).unwrap();
    let refused = run(&engine, "route53", ScriptHook::Alive, "www.example.com", &config);
    assert!(refused.unwrap_err().ends_with(": Route 53 answered 403: The security token is invalid"));
    assert_eq!(
        run(&engine, "route53", ScriptHook::Down, "www.example.com", &config),
        Ok(ScriptOutcome::Yes),
        "nothing is asked"
    );

    let error =
        run(&engine, "route53", ScriptHook::Alive, "x", &json!({"address": "192.0.2.7"})).unwrap_err();
    assert!(error.contains("is missing in the settings"), "{error}");
}

#[test]
#[ignore = "system"]
fn route53_is_asked_again_when_it_says_later() {
    const NAMES: usize = 30;
    // The zone is busy for longer than the pause between two requests.
    let service = Route53::new(5, 5, Duration::from_secs(1));
    let engine = engine();
    let config = json!({"endpoint": service.url, "zone": "/hostedzone/Z1", "address": "192.0.2.7", "access_key": "A", "secret_key": "s"});
    let names: Vec<_> = (0..NAMES).map(|n| format!("n{n}.example.com")).collect();
    assert_eq!(run(&engine, "route53", ScriptHook::Alive, "first", &config), Ok(ScriptOutcome::Yes));
    let calls = names.iter().map(|name| {
        let call = call(&engine, "route53", ScriptHook::Alive, name, &config);
        engine.call(ScriptCall { timeout: Duration::from_secs(60), ..call })
    });
    for ended in together(calls) {
        assert_eq!(ended, Ok(ScriptOutcome::Yes));
    }
    let state = service.state.lock().unwrap();
    assert!(state.refused_as_busy > 0, "it was never asked again: {state:?}");
    assert_eq!(state.throttled, 0);
    assert!(state.changes.len() < NAMES / 3, "the names share their requests: {state:?}");
    assert_eq!(state.changes.concat().matches(".example.com<").count(), NAMES, "each name once");
    for name in &names {
        assert!(state.changes.iter().any(|change| change.contains(&format!("<Name>{name}<"))), "{name}");
    }
    for change in &state.changes {
        assert!(change.starts_with("POST /2013-04-01/hostedzone/Z1/rrset HTTP/1.1\r\n"), "{change}");
        let signature = header(change, "authorization").rsplit_once("Signature=").unwrap().1;
        assert_eq!(signature, aws_signature(change, "s"), "signed anew each time");
    }
    drop(state);

    // This service is always busy: the hook reports that before its timeout.
    let service = Route53::new(1, 0, Duration::ZERO);
    let config = json!({"endpoint": service.url, "zone": "Z1", "address": "192.0.2.7", "access_key": "A", "secret_key": "s"});
    assert_eq!(run(&engine, "route53", ScriptHook::Alive, "x", &config), Ok(ScriptOutcome::Yes));
    let late = ScriptCall {
        timeout: Duration::from_secs(2),
        ..call(&engine, "route53", ScriptHook::Alive, "x", &config)
    };
    let Ok(ScriptOutcome::No(why)) = &together([engine.call(late)])[0] else { panic!() };
    assert!(why.contains("Route 53 answered 400: Rate exceeded"), "{why}");
    assert!(service.state.lock().unwrap().throttled > 1);
}

#[test]
fn each_name_of_a_route53_batch_gets_its_own_result() {
    let url = cloud::serve(|request| {
        if request.contains("<Name>wrong.test<") {
            return (
                400,
                "<InvalidChangeBatch><Message>not in this zone</Message></InvalidChangeBatch>".to_owned(),
            );
        }
        let records = [("\\052", "192.0.2.7"), ("b", "192.0.2.8"), ("c", "192.0.2.7")].map(|(name, value)| {
            format!("<ResourceRecordSet><Name>{name}.test.</Name><Type>A</Type><Value>{value}</Value></ResourceRecordSet>")
        });
        (200, records.concat())
    });
    let engine = engine();
    let config =
        json!({"endpoint": url, "zone": "Z1", "address": "192.0.2.7", "access_key": "A", "secret_key": "s"});
    let successes = |hook| -> Vec<bool> {
        let names = ["C.test", "wrong.test", "b.test", "*.test."];
        let results = together(names.map(|name| engine.call(call(&engine, "route53", hook, name, &config))));
        results.iter().map(|result| *result == Ok(ScriptOutcome::Yes)).collect()
    };

    assert_eq!(successes(ScriptHook::Alive), [true, false, true, true]);
    assert_eq!(successes(ScriptHook::Observe), [true, false, false, true]);
}

/// Runs a hook with the timeout that docs/clouds.md recommends for its system.
fn switch(engine: &Engine, config: &Value) -> Result<ScriptOutcome, String> {
    let call = call(engine, "hetzner_failover", ScriptHook::Alive, "203.0.113.9", config);
    together([engine.call(ScriptCall { timeout: Duration::from_secs(240), ..call })]).remove(0)
}

#[test]
fn hetzner_routes_the_address() {
    let (url, requests, answers) = api();
    let engine = engine();
    let config = json!({"endpoint": url, "server_ip": "192.0.2.1", "user": "#ws+1", "password": "päss"});
    let switch_with = |status, body| {
        answers.send((200, r#"{"failover":{"active_server_ip":"192.0.2.2"}}"#)).unwrap();
        answers.send((status, body)).unwrap();
        switch(&engine, &config)
    };
    assert_eq!(switch_with(200, "{}"), Ok(ScriptOutcome::Yes));
    assert!(requests.recv().unwrap().starts_with("GET /failover/203.0.113.9 HTTP/1.1\r\n"));
    let request = requests.recv().unwrap();
    assert!(request.starts_with("POST /failover/203.0.113.9 HTTP/1.1\r\n"), "{request}");
    assert!(request.ends_with("\r\n\r\nactive_server_ip=192.0.2.1"), "{request}");
    // `printf '#ws+1:päss' | base64`
    assert_eq!(header(&request, "authorization"), "Basic I3dzKzE6cMOkc3M=");
    assert_eq!(switch_with(409, r#"{"error":{"code":"FAILOVER_ALREADY_ROUTED"}}"#), Ok(ScriptOutcome::Yes));
    let Ok(ScriptOutcome::No(why)) = switch_with(500, r#"{"error":{"code":"FAILOVER_FAILED"}}"#) else {
        panic!()
    };
    assert!(why.contains("Hetzner answered 500") && why.contains("FAILOVER_FAILED"), "{why}");
}

#[test]
#[ignore = "system"]
fn hetzner_may_take_longer_than_other_requests() {
    // Longer than the default timeout of `flip.http`.
    let robot = Robot::new(RobotState { switch: Duration::from_millis(10_500), ..RobotState::default() });
    let config =
        json!({"endpoint": robot.url, "server_ip": "192.0.2.1", "user": "user", "password": "right"});
    assert_eq!(switch(&engine(), &config), Ok(ScriptOutcome::Yes));
    assert_eq!(robot.switches(), ("192.0.2.1".to_owned(), 1));
}

#[test]
#[ignore = "system"]
fn hetzner_is_asked_again_after_another_switch() {
    let robot = Robot::new(RobotState { foreign: 3, ..RobotState::default() });
    let config = json!({"endpoint": robot.url, "server_ip": "192.0.2.1", "user": "user", "password": "right", "pause": 20});
    let engine = engine();
    assert_eq!(switch(&engine, &config), Ok(ScriptOutcome::Yes));
    assert_eq!(robot.switches(), ("192.0.2.1".to_owned(), 1));
    // A system whose timeout is too short for a switch never begins one.
    let short = run(&engine, "hetzner_failover", ScriptHook::Alive, "203.0.113.9", &config);
    let Ok(ScriptOutcome::No(why)) = short else { panic!("{short:?}") };
    assert!(why.contains(r#"hooks of this system have 10 s: set its "timeout" to 240000"#), "{why}");
}

#[test]
fn hetzner_is_not_asked_again_with_a_wrong_password() {
    let robot = Robot::new(RobotState::default());
    let engine = engine();
    let config = |password| json!({"endpoint": robot.url, "server_ip": "192.0.2.1", "user": "user", "password": password});
    // More often than flip tries before the item moves to another server.
    for _ in 0..5 {
        let why = switch(&engine, &config("wrong")).unwrap_err();
        assert!(why.contains("Hetzner refuses user user with this password"), "{why}");
    }
    assert_eq!(robot.state().wrong_logins, 1);
    assert_eq!(
        switch(&engine, &config("right")),
        Ok(ScriptOutcome::Yes),
        "another password is tried at once"
    );
}

#[test]
#[ignore = "system"]
fn an_api_is_reached_at_its_second_address_while_the_first_is_silent() {
    net::unshared(|| {
        ip("link set lo up");
        net::set_hosts("::1 robot.test\n127.0.0.1 robot.test\n");
        let robot = Robot::new(RobotState { active: "192.0.2.1".to_owned(), ..RobotState::default() });
        let port: u16 = robot.url.rsplit_once(':').unwrap().1.parse().unwrap();
        let _silent = net::silence((Ipv6Addr::LOCALHOST, port).into());

        let endpoint = format!("http://robot.test:{port}");
        let config =
            json!({"endpoint": endpoint, "server_ip": "192.0.2.1", "user": "user", "password": "right"});
        let observed = run(&engine(), "hetzner_failover", ScriptHook::Observe, "203.0.113.9", &config);
        assert_eq!(observed, Ok(ScriptOutcome::Yes));
    });
}

#[test]
#[ignore = "system"]
fn addresses_by_script_are_those_of_the_native_handler() {
    net::unshared(|| {
        ip("link add v0 type veth peer name v1");
        ip("link set v0 up");
        ip("link set v1 up");
        let engine = engine();
        let config = json!({"interface": "v0"});
        for (written, address) in [("10.9.0.5/24", "10.9.0.5/32"), ("2001:db8::5", "2001:db8::5")] {
            assert_eq!(run(&engine, "ip_up", ScriptHook::Alive, written, &config), Ok(ScriptOutcome::Yes));
            assert_eq!(run(&engine, "ip_up", ScriptHook::Announce, written, &config), Ok(ScriptOutcome::Yes));
            let shown = ip("-d addr show dev v0");
            assert!(shown.contains(address), "{shown}");
            assert_eq!(run(&engine, "ip_down", ScriptHook::Down, written, &config), Ok(ScriptOutcome::Yes));
            assert!(!ip("addr show dev v0").contains(address));
        }
        let error =
            run(&engine, "ip_up", ScriptHook::Alive, "10.9.0.5", &json!({"interface": "no0"})).unwrap_err();
        assert!(error.contains("no0"), "{error}");
    });
}

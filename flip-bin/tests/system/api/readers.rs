//! Readers take nothing that the loop or a client with full rights needs.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::*;

fn read_only_socket(one: &One) -> PathBuf {
    one.local.state_dir().join(".look/a")
}

/// Sends a request, and returns the connection with the code of the answer.
fn open<S: Read + Write>(mut stream: S, path: &str, headers: &[(&str, &str)]) -> (S, String) {
    stream.write_all(&request("GET", path, headers, None)).unwrap();
    let mut line = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut line).unwrap();
    (stream, String::from_utf8_lossy(&line["HTTP/1.0 ".len()..]).into_owned())
}

#[test]
#[ignore = "system"]
fn readers_do_not_use_up_the_streams_of_admins() {
    let one = One::with_tokens();
    let watch = || open(by_socket(&read_only_socket(&one)), "/v1/events", &[]);
    let watchers: Vec<_> = (0..64).map(|_| watch()).collect();
    assert!(watchers.iter().all(|(_, code)| code == "200"));
    assert_eq!(watch().1, "503");
    for path in ["/v1/events", "/v1/status/watch"] {
        assert_eq!(open(by_socket(&one.socket()), path, &[]).1, "200", "{path}");
        assert_eq!(open(by_tcp(one.port), path, &[("Flip-Token", ADMIN)]).1, "200", "{path}");
    }
}

#[test]
#[ignore = "system"]
fn a_byte_order_mark_revives_no_token_that_is_commented_out() {
    let one = One::with_tokens();
    let revoked = "revoked-revoked-revoked";
    let tokens = format!("\u{feff}#bob {revoked}\r\nann {ADMIN}\r\n");
    crate::support::one::secret(one.local.state_dir(), "token", &tokens);
    assert!(one.local.command_about(0, &["reload"]).status().unwrap().success());

    let drain = |token: &str| one.tcp("POST", "/v1/drain/a", &[("Flip-Token", token)]).code;
    assert_eq!([drain(revoked), drain(ADMIN)], [403, 200]);
}

#[test]
#[ignore = "system"]
fn busy_connections_of_readers_make_room_for_an_admin_and_streams_stay() {
    let one = One::with_tokens();
    let (mut stream, _) = open(by_tcp(one.port), "/v1/events", &[("Flip-Token", READ)]);
    let mut busy: Vec<_> = (0..127).map(|_| by_tcp(one.port)).collect();
    std::thread::scope(|scope| {
        let admin = scope.spawn(|| one.tcp("POST", "/v1/drain/a", &[("Flip-Token", ADMIN)]));
        // No connection is idle for long enough to be closed for that.
        while !admin.is_finished() {
            busy.retain_mut(|reader| reader.write_all(b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n").is_ok());
            std::thread::sleep(Duration::from_millis(500));
        }
        assert_eq!(admin.join().unwrap().code, 200);
    });
    let mut events = Vec::new();
    while !String::from_utf8_lossy(&events).contains("POST /v1/drain/a") {
        let mut chunk = [0; 4096];
        let length = stream.read(&mut chunk).unwrap();
        assert!(length > 0, "the stream was cut");
        events.extend_from_slice(&chunk[..length]);
    }
}

#[test]
#[ignore = "system"]
fn many_readers_have_one_question_in_the_inbox_of_the_loop_at_a_time() {
    let items: Vec<_> = (0..300).map(|n| format!("item{n}")).collect();
    let systems = json!({"items": {"alive": "memory_up", "down": "memory_down", "data": items}});
    let one = One::start(json!({}), json!({"cluster": {"system": systems}}));
    let plan = json!({"what_if": vec![json!({"stop": "a"}); 10]}).to_string();
    let (answers, is_done) = (AtomicUsize::new(0), AtomicBool::new(false));
    let waiting = || {
        let metrics = one.ask("GET", "/metrics", None).body;
        let line = metrics.lines().find(|line| line.contains("queue=\"asks\""))?;
        line.rsplit(' ').next()?.parse::<usize>().ok()
    };
    let mut seen = Vec::new();
    std::thread::scope(|scope| {
        let reader = || {
            while !is_done.load(Ordering::Relaxed) {
                let asked = request("POST", "/v1/plan", &[], Some(&plan));
                let answer = exchange(by_socket(&read_only_socket(&one)), &asked);
                assert_eq!(answer.code, 200, "{answer:?}");
                answers.fetch_add(1, Ordering::Relaxed);
            }
        };
        let readers: Vec<_> = (0..24).map(|_| scope.spawn(reader)).collect();
        while answers.load(Ordering::Relaxed) < 48 && !readers.iter().any(|reader| reader.is_finished()) {
            seen.push(waiting());
        }
        is_done.store(true, Ordering::Relaxed);
    });
    // The daemon has a few questions of its own.
    assert!(seen.iter().all(|waiting| waiting.is_some_and(|waiting| waiting <= 4)), "{seen:?}");

    let long = json!({"what_if": vec![json!({"stop": "a"}); 50_000]}).to_string();
    let refused = exchange(by_tcp(one.port), &request("POST", "/v1/plan", &[], Some(&long)));
    assert_eq!((refused.code, refused.refusal().as_str()), (409, "refused"));
}

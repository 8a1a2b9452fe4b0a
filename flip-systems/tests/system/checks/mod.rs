//! Checks against real servers on loopback, with good and bad answers, and their messages.

mod databases;

use std::convert::Infallible;
use std::future::Future;
use std::net::Ipv6Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flip_core::config::checks::{CheckEndpoint, CheckTls, HttpCheck};
use flip_core::config::{Check, CheckKind, Config, Server, System};
use flip_core::id::{CheckRef, ShortId};
use flip_core::io::CheckCall;
use flip_systems::check::{Checks, Scripts};
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;

use crate::support::{TIMEOUT, net, tls};

fn on_runtime(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { tokio::time::timeout(TIMEOUT, test).await.expect("in time") });
}

fn config(kind: CheckKind) -> Arc<Config> {
    let ms = Duration::from_millis;
    let server = Server {
        host: None,
        id: "me".into(),
        short: ShortId::of("me"),
        addr: ([127, 0, 0, 1], 1).into(),
        more: Vec::new(),
        systems: vec![0],
        priority: 1,
        retired: false,
    };
    let checks = vec![Check {
        kind,
        interval: ms(1000),
        timeout: ms(1000),
        rise: 1,
        fall: 3,
        passes_on: None,
        start_period: None,
    }];
    let system = System { checks, ..System::plain("sys", "memory_up", Vec::new()) };
    Arc::new(Config::plain(vec![server], vec![system]))
}

const CALL: CheckCall = CheckCall {
    id: 1,
    check: CheckRef { system: 0, item: None, check: 0 },
    timeout: Duration::from_millis(1000),
};
const PATIENT_CALL: CheckCall = CheckCall { timeout: Duration::from_secs(15), ..CALL };

async fn run(kind: CheckKind) -> Result<(), String> {
    Checks::new(config(kind), None).unwrap().run(CALL).await
}

/// Like [`run`], with enough time for a busy machine.
async fn run_patiently(kind: CheckKind) -> Result<(), String> {
    Checks::new(config(kind), None).unwrap().run(PATIENT_CALL).await
}

fn local(port: u16) -> CheckEndpoint {
    CheckEndpoint { host: "127.0.0.1".into(), port }
}

#[test]
#[ignore = "system"]
fn tcp_is_well_where_somebody_listens() {
    on_runtime(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(run(CheckKind::Tcp(local(port))).await, Ok(()));
        assert_eq!(run(CheckKind::Tcp(CheckEndpoint { host: "localhost".into(), port })).await, Ok(()));
        drop(listener);
        let expected = format!("cannot connect to 127.0.0.1:{port}: Connection refused");
        assert_eq!(run(CheckKind::Tcp(local(port))).await, Err(expected));
    });
}

#[test]
#[ignore = "system"]
fn a_check_tries_the_second_address_of_a_name_while_the_first_is_silent() {
    net::in_namespace(|| async {
        net::set_hosts("::1 web.test\n127.0.0.1 web.test\n");
        let port = http_server(None).await;
        let _silent = net::silence((Ipv6Addr::LOCALHOST, port).into());

        let to = CheckEndpoint { host: "web.test".into(), port };
        assert_eq!(run_patiently(CheckKind::Tcp(to.clone())).await, Ok(()));
        let http = HttpCheck { to, ..http(port, "/health") };
        assert_eq!(run_patiently(CheckKind::Http(Box::new(http))).await, Ok(()));
    });
}

#[test]
#[ignore = "system"]
fn an_address_without_a_route_does_not_hide_the_answer_of_another() {
    net::in_namespace(|| async {
        net::set_hosts("2001:db8::1 web.test\n127.0.0.1 web.test\n");
        let to = CheckEndpoint { host: "web.test".into(), port: 80 };
        let expected = "cannot connect to web.test:80: Connection refused".to_owned();
        assert_eq!(run_patiently(CheckKind::Tcp(to)).await, Err(expected));
    });
}

/// Answers with parts of the request.
async fn serve(request: Request<hyper::body::Incoming>) -> Result<Response<Full<Bytes>>, Infallible> {
    let header =
        |name: &str| request.headers().get(name).and_then(|v| v.to_str().ok()).unwrap_or("-").to_owned();
    let answer = Response::builder();
    let (status, body) = match request.uri().path() {
        "/health" => (200, "all is well".to_owned()),
        "/say" => (200, format!("{} {} {}", request.method(), header("host"), header("x-flip"))),
        "/private" if header("authorization") == "Bearer right" => (200, String::new()),
        "/private" => (401, String::new()),
        "/sick" => (503, "no".to_owned()),
        // lighttpd does this with a POST.
        "/strict" if header("content-length") == "-" => (411, String::new()),
        "/strict" => (200, header("content-length")),
        "/moved" => (302, String::new()),
        "/long" => (200, "x".repeat(3 << 20)),
        "/slow" => {
            tokio::time::sleep(Duration::from_secs(10)).await;
            (200, String::new())
        }
        other => (404, format!("nothing at\n{other}")),
    };
    Ok(answer.status(status).header("location", "/health").body(Full::new(body.into())).unwrap())
}

async fn http_server(tls: Option<Arc<rustls::ServerConfig>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                // A client that disconnects is no failure of the server.
                let _ended = match tls {
                    None => {
                        http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(serve)).await
                    }
                    Some(tls) => {
                        let Ok(stream) = tokio_rustls::TlsAcceptor::from(tls).accept(stream).await else {
                            return;
                        };
                        http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(serve)).await
                    }
                };
            });
        }
    });
    port
}

fn http(port: u16, path: &str) -> HttpCheck {
    HttpCheck {
        identity: None,
        token_file: None,
        to: local(port),
        tls: None,
        path: path.into(),
        method: "GET".into(),
        headers: Vec::new(),
        status: vec![(200, 299)],
        body_equals: None,
        body_contains: None,
    }
}

async fn asked(http: HttpCheck) -> Result<(), String> {
    run(CheckKind::Http(Box::new(http))).await
}

#[test]
#[ignore = "system"]
fn http_is_well_when_the_answer_is_what_was_expected() {
    on_runtime(async {
        let port = http_server(None).await;
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(asked(http(port, "/health")).await, Ok(()));
        assert_eq!(
            asked(HttpCheck { body_equals: some("all is well"), ..http(port, "/health") }).await,
            Ok(())
        );
        assert_eq!(asked(HttpCheck { body_contains: some("is w"), ..http(port, "/health") }).await, Ok(()));
        assert_eq!(asked(HttpCheck { method: "HEAD".into(), ..http(port, "/health") }).await, Ok(()));
        assert_eq!(
            asked(HttpCheck { status: vec![(404, 404), (500, 599)], ..http(port, "/sick") }).await,
            Ok(())
        );
        let said = format!("OPTIONS 127.0.0.1:{port} yes");
        let headers = vec![("X-Flip".to_owned(), "yes".to_owned())];
        let say =
            HttpCheck { method: "OPTIONS".into(), headers, body_equals: Some(said), ..http(port, "/say") };
        assert_eq!(asked(say).await, Ok(()));

        for method in ["POST", "PUT", "PATCH"] {
            let empty = HttpCheck { method: method.into(), body_equals: some("0"), ..http(port, "/strict") };
            assert_eq!(asked(empty).await, Ok(()), "{method}");
        }

        let refused = |text: &str| Err(text.to_owned());
        assert_eq!(asked(http(port, "/strict")).await, refused("HTTP status 411, expected 200 to 299"));
        assert_eq!(asked(http(port, "/sick")).await, refused("HTTP status 503, expected 200 to 299"));
        assert_eq!(
            asked(HttpCheck { status: vec![(200, 200), (204, 210)], ..http(port, "/moved") }).await,
            refused("HTTP status 302, expected 200 or 204 to 210"),
            "no redirect is followed"
        );
        assert_eq!(
            asked(HttpCheck { body_equals: some("all is"), ..http(port, "/health") }).await,
            refused("unexpected response body, starting with \"all is well\"")
        );
        assert_eq!(
            asked(HttpCheck { body_contains: some("x"), status: vec![(404, 404)], ..http(port, "/a") }).await,
            refused("the response body lacks the text of `body_contains`; it starts with \"nothing at /a\"")
        );
        let long = asked(HttpCheck { body_contains: some("y"), ..http(port, "/long") }).await;
        assert!(long.unwrap_err().starts_with("cannot read the body (at most 1048576 bytes)"));
        assert_eq!(asked(http(port, "/long")).await, Ok(()), "what nobody asks for is not read");
        let began = Instant::now();
        assert_eq!(asked(http(port, "/slow")).await, refused("no answer within 1000 ms"));
        assert!(began.elapsed() < Duration::from_secs(5));
    });
}

#[test]
#[ignore = "system"]
fn http_names_what_is_no_http() {
    on_runtime(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            use tokio::io::AsyncWriteExt as _;
            while let Ok((mut stream, _)) = listener.accept().await {
                let _gone = stream.write_all(b"SSH-2.0-OpenSSH_9.2p1\r\n").await;
            }
        });
        let error = asked(http(port, "/")).await.unwrap_err();
        assert!(error.starts_with("no HTTP response: "), "{error}");
    });
}

#[test]
#[ignore = "system"]
fn tls_is_verified_unless_the_config_says_otherwise() {
    on_runtime(async {
        let dir = tempfile::tempdir().unwrap();
        let (right, wrong) = (tls::Authority::new(), tls::Authority::new());
        let right_file = Some(right.write(&dir.path().join("right.pem")));
        let wrong_file = Some(wrong.write(&dir.path().join("wrong.pem")));
        let port = http_server(Some(right.server(&["check.test"]))).await;
        let ask = |name: Option<&str>, ca_file: Option<String>, verify| {
            let tls = CheckTls { name: name.map(str::to_owned), ca_file, verify };
            let tls = HttpCheck {
                tls: Some(tls),
                body_equals: Some("all is well".into()),
                ..http(port, "/health")
            };
            run_patiently(CheckKind::Http(Box::new(tls)))
        };
        assert_eq!(ask(Some("check.test"), right_file.clone(), true).await, Ok(()));
        assert_eq!(ask(None, None, false).await, Ok(()));
        let refused = "invalid peer certificate";
        let wrong = ask(Some("check.test"), wrong_file, true).await.unwrap_err();
        assert!(wrong.starts_with(&format!("TLS handshake with check.test failed: {refused}")), "{wrong}");
        let other = ask(Some("other.test"), right_file.clone(), true).await.unwrap_err();
        assert!(other.starts_with(&format!("TLS handshake with other.test failed: {refused}")), "{other}");
        let unnamed = ask(None, right_file, true).await.unwrap_err();
        assert!(unnamed.starts_with(&format!("TLS handshake with 127.0.0.1 failed: {refused}")), "{unnamed}");
        let unknown = ask(Some("check.test"), None, true).await.unwrap_err();
        assert!(unknown.contains("certificate"), "{unknown}");
        let missing = ask(Some("check.test"), Some("/nowhere.pem".into()), true).await.unwrap_err();
        assert!(missing.starts_with("cannot use the certificates in /nowhere.pem"), "{missing}");
        let empty = dir.path().join("empty.pem");
        std::fs::write(&empty, "").unwrap();
        let none = ask(Some("check.test"), Some(empty.to_str().unwrap().into()), true).await;
        assert!(none.unwrap_err().ends_with("no certificates found"));
        let plain = http_server(None).await;
        let tls = Some(CheckTls { name: None, ca_file: None, verify: false });
        let error = asked(HttpCheck { tls, ..http(plain, "/health") }).await.unwrap_err();
        assert!(error.starts_with("TLS handshake with 127.0.0.1 failed"), "{error}");
    });
}

#[test]
#[ignore = "system"]
fn http_logs_in_with_a_client_certificate_or_the_current_token() {
    on_runtime(async {
        let (dir, authority) = (tempfile::tempdir().unwrap(), tls::Authority::new());
        let port = http_server(Some(authority.server_for_own_clients(&["check.test"]))).await;
        let ask = |identity| {
            let tls = Some(CheckTls { name: None, ca_file: None, verify: false });
            run_patiently(CheckKind::Http(Box::new(HttpCheck { tls, identity, ..http(port, "/health") })))
        };
        assert_eq!(ask(Some(authority.write_client(dir.path()))).await, Ok(()));
        assert!(ask(None).await.is_err());

        let (port, file) = (http_server(None).await, dir.path().join("token"));
        let token_file = Some(file.to_str().unwrap().to_owned());
        let check = HttpCheck { token_file, ..http(port, "/private") };
        assert!(asked(check.clone()).await.unwrap_err().starts_with("cannot read "));
        std::fs::write(&file, "expired\n").unwrap();
        assert!(asked(check.clone()).await.unwrap_err().contains("401"));
        std::fs::write(&file, "right\n").unwrap();
        assert_eq!(asked(check).await, Ok(()));
    });
}

fn program(dir: &Path, name: &str, text: &str) -> CheckKind {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;
    let path = dir.join(name);
    let mut file =
        std::fs::OpenOptions::new().create(true).write(true).truncate(true).mode(0o755).open(&path).unwrap();
    file.write_all(text.as_bytes()).unwrap();
    CheckKind::Exec {
        command: path.to_str().unwrap().to_owned(),
        args: vec!["one two".into(), "$HOME".into()],
    }
}

#[test]
#[ignore = "system"]
fn exec_is_well_with_exit_code_zero() {
    on_runtime(async {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name).display().to_string();
        let ok = "#!/bin/sh\n[ \"$1\" = 'one two' ] && [ \"$2\" = '$HOME' ] && [ \"$FLIP_NODE $FLIP_SYSTEM\" = 'me sys' ]";
        assert_eq!(run(program(dir.path(), "ok", ok)).await, Ok(()), "no shell touches arguments");
        let bad =
            program(dir.path(), "bad", "#!/bin/sh\necho first >&2; echo disk is full >&2; echo >&2; exit 3");
        assert_eq!(run(bad).await, Err(format!("{} failed with exit code 3: disk is full", at("bad"))));
        let killed = program(dir.path(), "killed", "#!/bin/sh\nkill -9 $$");
        assert_eq!(run(killed).await, Err(format!("{} was killed by signal 9", at("killed"))));
        // More output than is kept, and than fits into a pipe, must not block the program.
        let loud = program(dir.path(), "loud", "#!/bin/sh\nhead -c 300000 /dev/zero >&2; exit 0");
        assert_eq!(run(loud).await, Ok(()));
        // The check does not wait for a child that keeps the pipe open.
        let forks = program(dir.path(), "forks", "#!/bin/sh\nsleep 3 & exit 1");
        let began = Instant::now();
        assert_eq!(run(forks).await, Err(format!("{} failed with exit code 1", at("forks"))));
        assert!(began.elapsed() < Duration::from_secs(2));
        let gone = CheckKind::Exec { command: "/nowhere/x".into(), args: Vec::new() };
        assert_eq!(run(gone).await, Err("cannot run /nowhere/x: No such file or directory".into()));
    });
}

#[test]
#[ignore = "system"]
fn exec_ends_with_all_its_children_at_its_timeout() {
    on_runtime(async {
        let dir = tempfile::tempdir().unwrap();
        let text = format!(
            "#!/bin/sh\nsleep 1000 &\necho $$ $! > {0}/tmp && mv {0}/tmp {0}/pids\nwait",
            dir.path().display()
        );
        let hangs = program(dir.path(), "hangs", &text);
        assert_eq!(run(hangs).await, Err("no answer within 1000 ms".into()));
        let pids = std::fs::read_to_string(dir.path().join("pids")).unwrap();
        let pids: Vec<_> = pids.split_whitespace().map(str::to_owned).collect();
        assert_eq!(pids.len(), 2);
        // A zombie counts as dead; its parent has to wait for it.
        let lives = |pid: &String| {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z') && !rest.starts_with('X'))
        };
        while pids.iter().any(lives) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
}

#[test]
#[ignore = "system"]
fn ping_is_well_where_a_host_answers() {
    on_runtime(async {
        assert_eq!(run(CheckKind::Ping { ip: "127.0.0.1".parse().unwrap() }).await, Ok(()));
    });
}

struct Script;

impl Scripts for Script {
    fn check(&self, script: &str, at: CheckRef, timeout: Duration) -> flip_systems::check::ScriptRun {
        let said = format!("{script}: {at:?} within {timeout:?}");
        Box::pin(async move {
            if said.starts_with("hangs") {
                std::future::pending::<()>().await;
            }
            Err(said.into())
        })
    }
}

#[test]
#[ignore = "system"]
fn lua_is_asked_of_whoever_runs_scripts() {
    on_runtime(async {
        let lua = |script: &str| config(CheckKind::Lua { script: script.into() });
        let refused = Checks::new(lua("x"), None).err().expect("nobody runs it");
        assert!(refused.contains("`sys`") && refused.contains("\"lua\""), "{refused}");
        let asked = |script| Checks::new(lua(script), Some(Arc::new(Script))).unwrap().run(CALL);
        let error = asked("x").await.unwrap_err();
        assert!(error.starts_with("x: CheckRef { system: 0, item: None, check: 0 }"), "{error}");
        assert_eq!(asked("hangs").await, Err("no answer within 1000 ms".into()));
    });
}

#[test]
#[ignore = "system"]
fn a_check_that_is_not_there_is_an_error() {
    on_runtime(async {
        let checks = Checks::new(config(CheckKind::Tcp(local(1))), None).unwrap();
        let at = CheckRef { system: 0, item: None, check: 7 };
        assert!(checks.run(CheckCall { check: at, ..CALL }).await.is_err());
    });
}

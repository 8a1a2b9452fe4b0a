//! `flip.http` with a real TLS server: the right certificate is accepted, and wrong ones are
//! refused.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::sync::Arc;

use flip_systems::lua::{Engine, EngineSetup, Script, ScriptCall, ScriptHook, ScriptOutcome, Scripts};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::support::{cloud, tls};

/// Answers every request with its first line, over TLS. Clients that abort the handshake are
/// ignored.
pub(super) fn serve(config: Arc<ServerConfig>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let connection = ServerConnection::new(Arc::clone(&config)).unwrap();
            let mut stream = StreamOwned::new(connection, stream.unwrap());
            let mut request = Vec::new();
            let mut buffer = [0; 1024];
            while !request.windows(4).any(|end| end == b"\r\n\r\n") {
                match stream.read(&mut buffer) {
                    Ok(read @ 1..) => request.extend_from_slice(&buffer[..read]),
                    Ok(0) | Err(_) => break,
                }
            }
            let text = String::from_utf8_lossy(&request);
            let body = text.lines().next().unwrap_or_default();
            let answer = format!(
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
            // A client that refused the certificate is gone.
            let _ = stream.write_all(answer.as_bytes()).and_then(|()| stream.flush());
        }
    });
    port
}

fn ask(url: &str, ca_file: Option<&str>) -> Result<ScriptOutcome, String> {
    let text = "return { alive = function(item, config)
        local answer = flip.http({url = config.url, ca_file = config.ca_file})
        return answer.status == 200 and answer.body == 'GET /health?deep=1 HTTP/1.1', answer.body
    end }";
    run(text, &json!({"url": url, "ca_file": ca_file}))
}

fn run(text: &str, config: &Value) -> Result<ScriptOutcome, String> {
    let mut scripts = Scripts::default();
    scripts.add(Script::compile("ask", "ask.lua", text.as_bytes()).unwrap());
    let engine = Engine::new(EngineSetup { scripts, ..EngineSetup::new("web1") }).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let mut config = config.as_object().unwrap().clone();
    config.retain(|_, value| !value.is_null());
    let script = engine.script("ask").unwrap();
    let call =
        ScriptCall { config: Arc::new(config), ..ScriptCall::new(&script, ScriptHook::Alive, "s", "x") };
    runtime.block_on(engine.call(call)).result
}

#[test]
fn https_is_verified_against_the_file_or_the_host() {
    let dir = tempfile::tempdir().unwrap();
    let (right, wrong) = (tls::Authority::new(), tls::Authority::new());
    let right_file = right.write(&dir.path().join("right.pem"));
    let wrong_file = wrong.write(&dir.path().join("wrong.pem"));
    let port = serve(right.server(&["localhost", "127.0.0.1"]));
    for host in ["localhost", "127.0.0.1"] {
        let url = format!("https://{host}:{port}/health?deep=1");
        assert_eq!(ask(&url, Some(&right_file)), Ok(ScriptOutcome::Yes), "{url}");
        let refused = ask(&url, Some(&wrong_file)).unwrap_err();
        assert!(refused.starts_with("ask.lua:2: http: https://"), "{refused}");
        assert!(
            refused.contains(&format!("TLS handshake with {host} failed: invalid peer certificate")),
            "{refused}"
        );
        // No host trusts an authority that was created a moment ago.
        let refused = ask(&url, None).unwrap_err();
        assert!(refused.contains("certificate"), "{refused}");
    }
    let url = format!("https://localhost:{port}/");
    let missing = ask(&url, Some("/nowhere.pem")).unwrap_err();
    assert!(missing.contains("cannot use the certificates in /nowhere.pem"), "{missing}");
    let other = serve(right.server(&["other.test"]));
    let refused = ask(&format!("https://localhost:{other}/"), Some(&right_file)).unwrap_err();
    assert!(refused.contains("TLS handshake with localhost failed: invalid peer certificate"), "{refused}");
}

#[test]
fn a_post_without_a_body_has_a_length() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let mut request = Vec::new();
        let mut buffer = [0; 1024];
        while !request.ends_with(b"\r\n\r\n") {
            let read = stream.read(&mut buffer).unwrap();
            request.extend_from_slice(&buffer[..read]);
        }
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
        String::from_utf8(request).unwrap()
    });
    let script = "return flip.http({ method = 'POST', url = ({...})[2].url }).status == 204";
    assert_eq!(run(script, &json!({"url": url})), Ok(ScriptOutcome::Yes));
    assert!(server.join().unwrap().contains("\r\ncontent-length: 0\r\n"));
}

#[test]
fn a_certificate_for_another_name_needs_tls_name_or_no_verification() {
    let (dir, authority) = (tempfile::tempdir().unwrap(), tls::Authority::new());
    let ca_file = authority.write(&dir.path().join("ca.pem"));
    let url = format!("https://127.0.0.1:{}/", serve(authority.server(&["box.test"])));
    let send = |request: Value| run("return flip.http(({...})[2]).status == 200", &request);

    assert_eq!(send(json!({"url": url, "ca_file": ca_file, "tls_name": "box.test"})), Ok(ScriptOutcome::Yes));
    assert_eq!(send(json!({"url": url, "verify": false})), Ok(ScriptOutcome::Yes));
    for (request, part) in [
        (json!({"url": url}), "certificate"),
        (json!({"url": url, "ca_file": ca_file, "tls_name": "other.test"}), "not for other.test"),
        (json!({"url": url, "verify": "false"}), "expected true or false"),
    ] {
        let error = send(request).unwrap_err();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn repeated_headers_pass_a_unix_socket_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("api.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let request = cloud::request(&mut stream);
        stream.write_all(b"HTTP/1.1 204 X\r\nSet-Cookie: b=1\r\nSet-Cookie: a=2\r\n\r\n").unwrap();
        request
    });

    let script = "local answer = flip.http(({...})[2])
        assert(answer.headers['set-cookie'] == 'a=2')
        assert(table.concat(answer.all_headers['set-cookie'], ' ') == 'b=1 a=2')";
    let request =
        json!({"url": "http://localhost/info", "unix_socket": socket, "headers": {"tag": ["z", "y"]}});
    assert_eq!(run(script, &request), Ok(ScriptOutcome::Yes));

    let sent = server.join().unwrap();
    assert!(sent.starts_with("GET /info HTTP/1.1\r\nhost: localhost\r\ntag: z\r\ntag: y\r\n"), "{sent}");
}

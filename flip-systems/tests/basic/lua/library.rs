//! `require`, the built-in modules, `flip.cached`, `flip.later`, pools, and the options of `flip.http`.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flip_systems::lua::{Engine, EngineSetup, ScriptCall, ScriptHook, ScriptOutcome, Scripts, script};

use crate::support::{cloud, tls};

/// An engine for a folder of scripts.
pub(super) struct Folder {
    pub(super) engine: Engine,
    dir: tempfile::TempDir,
}

impl Folder {
    pub(super) fn new(files: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::write(dir.path().join(format!("{name}.lua")), text).unwrap();
        }
        let mut scripts = Scripts::default();
        for (name, _) in files {
            scripts.add(script::find(dir.path(), name).unwrap().unwrap());
        }
        Self { engine: Engine::new(EngineSetup { scripts, ..EngineSetup::new("web1") }).unwrap(), dir }
    }

    pub(super) fn call(&self, name: &str) -> ScriptCall {
        ScriptCall::new(&self.engine.script(name).unwrap(), ScriptHook::Alive, "s", "x")
    }

    /// Runs calls at the same time. Messages are without the folder.
    pub(super) fn run(&self, calls: Vec<ScriptCall>) -> Vec<Result<(), String>> {
        let calls: Vec<_> = calls.into_iter().map(|call| self.engine.call(call)).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let results = calls.into_iter().map(|call| match runtime.block_on(call).result {
            Ok(ScriptOutcome::Yes | ScriptOutcome::Absent) => Ok(()),
            Ok(ScriptOutcome::No(why)) | Err(why) => {
                Err(why.replace(&format!("{}/", self.dir.path().display()), ""))
            }
        });
        results.collect()
    }
}

pub(super) fn run(text: &str) -> Result<(), String> {
    let folder = Folder::new(&[("main", text)]);
    folder.run(vec![folder.call("main")]).remove(0)
}

/// Returns the URL of a server whose answers count its requests, and that count.
fn counter() -> (String, Arc<AtomicUsize>) {
    let count = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&count);
    (cloud::serve(move |_| (200, (seen.fetch_add(1, Ordering::SeqCst) + 1).to_string())), count)
}

#[test]
fn a_module_of_the_folder_comes_before_a_built_in_one() {
    let main = "local own, built_in = require('encode'), require 'aws_api'
        return { observe = print, alive = function() return own.answer == 42 and built_in.ec2 ~= nil end }";
    let folder = Folder::new(&[
        ("main", main),
        ("encode", "\u{feff}return { answer = math.floor(require(\"deep\") + 0.5) }"),
        ("deep", "return 42"),
    ]);
    assert_eq!(folder.run(vec![folder.call("main")]), [Ok(())]);
    let before = folder.engine.script("main").unwrap();
    assert!(before.has(ScriptHook::Observe), "its functions are known");
    std::fs::write(folder.dir.path().join("deep.lua"), "return 43").unwrap();
    assert!(!script::find(folder.dir.path(), "main").unwrap().unwrap().is_same(&before));
    std::fs::write(folder.dir.path().join("deep.lua"), "\nreturn +").unwrap();
    assert!(script::find(folder.dir.path(), "main").unwrap_err().contains("deep.lua:2: "));
}

#[test]
fn a_module_that_is_missing_outside_or_circular_is_named_with_the_line() {
    for name in ["nothing", "../main", "/etc/passwd"] {
        let error = run(&format!("\nrequire('{name}')")).unwrap_err();
        assert!(error.starts_with(&format!("main.lua:2: no module \"{name}\"")), "{error}");
    }
    assert!(run("require('main')").unwrap_err().contains("requires itself"));
    assert_eq!(run("if false then require('socket') end"), Ok(()));
}

#[test]
fn the_modules_encode_and_count_as_the_rfcs_say() {
    let text = r#"local encode, range = require("encode"), require("ip_range")
        for text, digits in { [""] = "", f = "Zg==", fo = "Zm8=", foo = "Zm9v", foobar = "Zm9vYmFy", ["\255\0\n\254"] = "/wAK/g==" } do
          assert(encode.base64(text) == digits, text)
          assert(encode.from_base64(digits) == text, digits)
        end
        assert(encode.from_base64("_wAK\n_g") == "\255\0\n\254")
        for _, text in { "Z", "Zg=a", "Z!==" } do assert(not pcall(encode.from_base64, text), text) end
        assert(flip.sha1("abc") == "a9993e364706816aba3e25717850c26c9cd0d89d")
        assert(encode.form({ ["a.b"] = "ä ~", a = true }) == "a=true&a.b=%C3%A4%20~")
        for text, usual in { ["FD00:0:0:1:0:0:0:A"] = "fd00:0:0:1::a", ["0::1"] = "::1", ["1::"] = "1::", ["1:0:2:3:4:5:6:7"] = "1:0:2:3:4:5:6:7" } do
          assert(range.canonical(text) == usual, text)
        end
        for _, text in { "10.0.0.256", "1::2::3", "1:2", "shop", "" } do assert(range.canonical(text) == nil, text) end
        local ranges = { "10.0.0.255-10.0.1.0", "fd00::fffe/127", "10.0.2.7" }
        for family, all in { IPv4 = "10.0.0.255 10.0.1.0 10.0.2.7 ", IPv6 = "fd00::fffe fd00::ffff " } do
          local found = ""
          for address in range.each(ranges, family) do found ..= address .. " " end
          assert(found == all, found)
        end
        assert(range.prefix_length("255.255.255.248") == 29 and range.prefix_length("ffff:ffff:ffff:ffff::") == 64)
        assert(range.contains("2001:db8::/64", "2001:db8::5") and not range.contains(ranges, "10.0.1.1"))
        assert(not pcall(range.contains, "10.0.0.9-10.0.0.1", "10.0.0.5"))"#;
    assert_eq!(run(text), Ok(()));
}

#[test]
fn a_cached_function_runs_once_for_all_calls_and_an_error_is_not_kept() {
    let (url, requests) = counter();
    let ask = format!("function() flip.sleep(50) return {{ flip.http({{ url = '{url}' }}).body }} end");
    let folder = Folder::new(&[
        ("main", &format!("return flip.cached('n', 600, {ask})[1] == '1'")),
        ("anew", &format!("return flip.cached('n', 0, {ask})[1] == '2'")),
        ("fails", "flip.cached('n', 0, function() error('no') end)"),
        ("waits", "flip.cached('n', 0, function() flip.later(60000, 'no') end)"),
        ("peeks", "return flip.cached('n', 600) == nil"),
    ]);
    assert!(folder.run(vec![folder.call("main"); 20]).iter().all(Result::is_ok));
    assert_eq!(requests.load(Ordering::SeqCst), 1);
    assert_eq!(folder.run(vec![folder.call("waits")]), [Err("waits.lua: no".to_owned())]);
    assert_eq!(folder.run(vec![folder.call("anew")]), [Ok(())], "the name is not locked any more");
    assert_eq!(folder.run(vec![folder.call("fails")]), [Err("fails.lua:1: no".to_owned())]);
    assert_eq!(folder.run(vec![folder.call("peeks")]), [Ok(())]);
}

#[test]
#[ignore = "system"]
fn later_ends_the_call_and_brings_another_until_the_timeout() {
    let (url, requests) = counter();
    let text = format!(
        "if flip.http({{ url = '{url}' }}).body ~= '3' then pcall(flip.later, 100, 'not yet') error('it went on') end"
    );
    let folder = Folder::new(&[("main", &text)]);
    assert_eq!(folder.run(vec![folder.call("main")]), [Ok(())]);
    assert_eq!(requests.load(Ordering::SeqCst), 3);
    let call = ScriptCall { timeout: Duration::from_secs(1), ..folder.call("main") };
    assert_eq!(folder.run(vec![call]), [Err("main.lua: not yet".to_owned())]);
}

#[test]
fn a_repeated_call_keeps_its_timeout_and_has_less_time_left() {
    let text = "
        if flip.state.add('has waited', true) then flip.later(300) end
        assert(flip.timeout == 60000, flip.timeout)
        assert(flip.time_left() > 0 and flip.time_left() <= 59700, flip.time_left())
    ";
    let folder = Folder::new(&[("main", text)]);
    let call = ScriptCall { timeout: Duration::from_secs(60), ..folder.call("main") };
    assert_eq!(folder.run(vec![call]), [Ok(())]);
}

#[test]
fn a_timeout_is_blamed_on_the_waiting_or_the_last_call_whichever_took_longer() {
    let outcome_after_pause = |pause: u32| {
        let text = format!(
            "if flip.state.add('has waited', true) then flip.later({pause}, 'busy') end flip.sleep(1e6)"
        );
        let folder = Folder::new(&[("main", &text)]);
        let call = ScriptCall { timeout: Duration::from_secs(3), ..folder.call("main") };
        folder.run(vec![call]).remove(0).unwrap_err()
    };

    assert_eq!(outcome_after_pause(2500), "main.lua: busy");
    assert_eq!(outcome_after_pause(10), "main.lua:1: took longer than 3s and was stopped in flip.sleep");
}

#[test]
fn lines_returns_before_the_body_ends() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        cloud::request(&mut stream);
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\none\nt\r\n5\r\nwo\nth\r\n")
            .unwrap();
        stream
    });
    assert_eq!(
        run(&format!("return flip.http({{ url = '{url}', lines = 2 }}).body == 'one\\ntwo\\n'")),
        Ok(())
    );
    drop(server.join());
    assert!(run(&format!("flip.http({{ url = '{url}', lines = 0 }})")).unwrap_err().contains("at least 1"));
}

#[test]
fn a_proxy_gets_its_own_login_and_tunnels_tls() {
    let echo = cloud::serve(|request| (200, request.to_owned())).replace("//", "//me:p%40ss@");
    let text = format!("error(flip.http({{ url = 'http://you:x@shop.test/a', proxy = '{echo}' }}).body)");
    let request = run(&text).unwrap_err();
    for part in [
        "GET http://shop.test/a ",
        "proxy-authorization: Basic bWU6cEBzcw==",
        " authorization: Basic eW91Ong=",
        "user-agent: flip/",
    ] {
        assert!(request.contains(part), "{part} in {request}");
    }

    let (dir, authority) = (tempfile::tempdir().unwrap(), tls::Authority::new());
    let ca_file = authority.write(&dir.path().join("ca.pem"));
    let port = super::https::serve(authority.server(&["shop.test"]));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy = listener.local_addr().unwrap();
    let tunnel = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let request = cloud::request(&mut client);
        let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        let (mut from_client, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
        std::thread::spawn(move || std::io::copy(&mut from_client, &mut to_server));
        drop(std::io::copy(&mut server, &mut client));
        request
    });
    let ask = |proxy: &str| {
        run(&format!(
            "return flip.http({{ url = 'https://shop.test/a', proxy = '{proxy}', ca_file = '{ca_file}' }}).body == 'GET /a HTTP/1.1'"
        ))
    };
    assert_eq!(ask(&format!("http://{proxy}")), Ok(()));
    assert!(tunnel.join().unwrap().starts_with("CONNECT shop.test:443 HTTP/1.1\r\n"));
    let refused = ask(&cloud::serve(|_| (407, String::new()))).unwrap_err();
    assert!(refused.ends_with("proxy: refused with status 407"), "{refused}");
}

#[test]
fn built_in_scripts_test_their_settings_and_their_standbys() {
    for name in ["aws", "hetzner_cloud", "hetzner_failover", "kubernetes", "ocf", "route53", "systemd"] {
        let script =
            Scripts::default().get(name).map(Arc::clone).unwrap_or_else(|| panic!("{name} does not compile"));
        assert!(matches!(script.form, script::Form::Functions(_)), "{name}");
        let text = format!(
            "local it = require('@flip/{name}'); assert(#it.settings > 0 and it.preflight and it.validate_config); return it"
        );
        let extended = script::Script::compile("own", "own.lua", text.as_bytes()).unwrap();
        assert_eq!(extended.form, script.form, "{name}");
    }
}

#[test]
fn an_api_that_is_slower_than_the_first_timeout_is_reached() {
    let url = cloud::serve(|_| {
        std::thread::sleep(Duration::from_millis(3500));
        (200, "{}".to_owned())
    });
    let folder = Folder::new(&[("ask", &format!(r#"require("api").json("GET", "{url}")"#))]);

    let call = ScriptCall { timeout: crate::support::TIMEOUT, ..folder.call("ask") };
    assert_eq!(folder.run(vec![call]), [Ok(())]);
}

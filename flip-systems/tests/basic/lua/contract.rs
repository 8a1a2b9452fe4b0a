//! The results of hooks, the kinds of HTTP errors, state and its limits, and the messages for mistakes.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use super::library::{Folder, run};
use crate::support::{cloud, tls};

#[test]
fn nil_with_a_reason_is_a_failure() {
    assert_eq!(run("return nil, 'the mount failed'"), Err("main.lua: the mount failed".to_owned()));
    // As `return api.json(…)` for an empty answer.
    assert_eq!(run("return nil, 204"), Ok(()));
}

#[test]
fn an_error_of_http_has_a_kind() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = silent.local_addr().unwrap();
    let large = cloud::serve(|_| (200, "x".repeat(2 << 20)));
    let (dir, stranger) = (tempfile::tempdir().unwrap(), tls::Authority::new());
    let ca_file = stranger.write(&dir.path().join("ca.pem"));
    let port = super::https::serve(tls::Authority::new().server(&["localhost"]));

    for (request, kind) in [
        ("url = 'shop.test/a'".to_owned(), "local"),
        (format!("url = '{large}', proxy = '127.0.0.1:3128'"), "local"),
        (format!("url = 'https://{silent}', ca_file = '/no/such/file'"), "local"),
        (format!("url = 'https://localhost:{port}', ca_file = '{ca_file}'"), "tls"),
        (format!("url = '{large}'"), "too_large"),
        (format!("url = 'http://{silent}', timeout = 50"), "timeout"),
    ] {
        let text =
            format!("local _, why, kind = flip.try_http({{ {request} }}) return kind == '{kind}', why");
        assert_eq!(run(&text), Ok(()), "{request}");
    }
}

#[test]
fn a_silent_server_leaves_a_long_hook_the_time_to_ask_another() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", silent.local_addr().unwrap());
    let text =
        format!("local _, why, kind = flip.try_http({{ url = '{url}' }}) return kind == 'timeout', why");

    let folder = Folder::new(&[("main", &text)]);
    let call = flip_systems::lua::ScriptCall { timeout: Duration::from_secs(60), ..folder.call("main") };
    assert_eq!(folder.run(vec![call]), [Ok(())]);
}

#[test]
fn only_an_error_that_may_pass_is_tried_again() {
    let broken = cloud::serve(|_| (500, r#"{"message": "out of order"}"#.to_owned()));
    let html = cloud::serve(|_| (200, "<html>".to_owned()));

    for (call, expected) in [
        ("'GET', 'shop.test/a'".to_owned(), "main.lua:2: the API: `url`: "),
        (
            format!("'GET', '{broken}', nil, {{ name = 'shop', retry = false }}"),
            "main.lua:2: shop answered 500: out of order",
        ),
        (
            format!("'GET', '{html}', nil, {{ name = 'shop' }}"),
            "main.lua:2: shop answered 200, but not with JSON: <html>",
        ),
    ] {
        let error = run(&format!("local api = require('api')\napi.json({call})\nreturn true")).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn a_header_of_the_caller_replaces_the_default() {
    let count =
        cloud::serve(|request| (200, request.to_lowercase().matches("content-type").count().to_string()));
    let options = "{ headers = { ['Content-Type'] = 'application/merge-patch+json' } }";
    assert_eq!(run(&format!("return require('api').json('PUT', '{count}', {{}}, {options}) == 1")), Ok(()));
}

#[test]
fn the_first_of_several_requests_to_end_is_returned() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (silent, quick) = (silent.local_addr().unwrap(), cloud::serve(|_| (200, "here".to_owned())));
    let text = format!(
        "local at, answer = flip.http_any({{ {{ url = 'http://{silent}', timeout = 600000 }}, {{ url = '{quick}' }} }})
         return at == 2 and answer.body == 'here'"
    );
    assert_eq!(run(&text), Ok(()));
}

#[test]
fn state_lasts_from_call_to_call_and_that_of_an_item_is_its_own() {
    let folder = Folder::new(&[
        ("count", "flip.state.incr('calls', 1) flip.item_state.incr('calls', 1)"),
        ("lock", "return flip.state.add('lock', flip.item), 'taken'"),
        ("read", "return false, `{flip.state.get('calls')} {flip.item_state.get('calls')}`"),
        ("expired", "flip.state.set('lock', 1, 0) return flip.state.add('lock', 2)"),
    ]);
    let of_item =
        |script: &str, item: &str| flip_systems::lua::ScriptCall { item: item.into(), ..folder.call(script) };

    assert!(folder.run(vec![folder.call("count"); 50]).iter().all(Result::is_ok));
    let counts = folder.run(vec![of_item("read", "x"), of_item("read", "y")]);
    assert_eq!(counts, [Err("read.lua: 50 50".to_owned()), Err("read.lua: 50 nil".to_owned())]);

    let attempts = folder.run(vec![folder.call("lock"); 50]);
    assert_eq!(attempts.iter().filter(|attempt| attempt.is_ok()).count(), 1);
    assert_eq!(folder.run(vec![folder.call("expired")]), [Ok(())]);
}

#[test]
fn the_cache_drops_old_values_and_the_state_refuses_new_ones() {
    let cache = "for n = 1, 100 do flip.cached(`{n}`, 600, function() return string.rep('x', 500000) end) end
        return flip.cached('1', 600) == nil and flip.cached('100', 600) ~= nil";
    assert_eq!(run(cache), Ok(()));

    let state = |seconds| {
        format!("for n = 1, 100 do flip.state.set(`{{n}}`, string.rep('x', 500000), {seconds}) end")
    };
    let error = run(&state(600)).unwrap_err();
    assert_eq!(
        error,
        "main.lua:1: state.set: the state of all scripts would exceed 32 MiB; store less, set unused values to nil, or give them a lifetime"
    );
    assert_eq!(run(&state(0)), Ok(()), "expired values make room");
}

#[test]
fn a_misspelt_function_is_named() {
    let error = run("\nflip.exce('true')").unwrap_err();
    assert!(error.ends_with("`flip.exce` does not exist: did you mean `flip.exec`?"), "{error}");
}

#[test]
fn plain_text_is_a_success_without_a_value() {
    let url = cloud::serve(|_| (200, "ok".to_owned()));
    let text = format!(
        "local value, status = require('api').json('POST', '{url}') return not value and status == 200"
    );
    assert_eq!(run(&text), Ok(()));
}

#[test]
fn a_written_file_keeps_its_mode_and_a_link_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (file, link) = (dir.path().join("file"), dir.path().join("link"));
    assert_eq!(run(&format!("flip.write({file:?}, 'the first')")), Ok(()));

    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(run(&format!("flip.write({file:?}, 'next')")), Ok(()));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o640);

    std::os::unix::fs::symlink(&file, &link).unwrap();
    let error = run(&format!("flip.write({link:?}, 'other')")).unwrap_err();
    assert!(error.ends_with("not a regular file"), "{error}");
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "next");
    assert_eq!(dir.path().read_dir().unwrap().count(), 2);
}

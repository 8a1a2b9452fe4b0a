//! Programs as hooks, and programs that are told where items are.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use flip_core::event::{Event, ItemState};
use flip_lab::local::free_port;
use flip_systems::{Flip, Registry};
use serde_json::json;
use tokio::time::timeout;

/// Longer than any step here takes on a busy machine.
const LONG: Duration = Duration::from_secs(60);

/// Writes a shell script that adds its arguments, and what `more` prints, to a file.
fn script(folder: &Path, name: &str, more: &str) -> PathBuf {
    let path = folder.join(name);
    let log = folder.join("log");
    let text = format!("#!/bin/sh\n{{ printf '%s ' {name} \"$@\"; {more} }} >> {}\n", log.display());
    fs::write(&path, text).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    path
}

fn on_runtime(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(LONG, test).await.expect("in time") });
}

async fn until(events: &mut tokio::sync::broadcast::Receiver<flip_systems::NodeEvent>, state: ItemState) {
    while !matches!(events.recv().await.unwrap().event, Event::Item { to, .. } if to == state) {}
}

#[test]
#[ignore = "system"]
fn programs_get_the_item_and_its_settings_in_three_ways() {
    let folder = tempfile::tempdir().unwrap();
    let up = script(folder.path(), "up", "echo \"$FLIP_ACTION $FLIP_ITEM $FLIP_CONFIG\"; cat; echo;");
    let down = script(folder.path(), "down", "echo $FLIP_SYSTEM;");
    let notify = script(folder.path(), "notify", "echo $FLIP_REASON;");
    let config = json!({
        "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["job"]}},
        "cluster": {"config": {"depth": 1}, "system": {"job": {
            "alive": [up, "fast"], "down": down, "notify": [notify, "pager"],
            "data": [{"name": "x y", "depth": 2}],
        }}},
    });
    on_runtime(async {
        let builder = Flip::node("a", &config.to_string(), Registry::default()).unwrap();
        let flip = builder.start().await.unwrap();
        let node = flip.handle();
        let mut events = node.events();
        let run = tokio::spawn(flip.run());
        until(&mut events, ItemState::Active).await;
        node.leave();
        run.await.unwrap().unwrap();
    });
    let log = fs::read_to_string(folder.path().join("log")).unwrap();
    let lines: Vec<_> = log.lines().collect();
    let settings = r#"{"depth":2}"#;
    let input =
        r#"{"action":"alive","item":"x y","config":{"depth":2},"system":"job","node":"a","reason":"start"}"#;
    assert_eq!(lines[0], format!("up fast x y {settings} alive x y {settings}"), "{log}");
    assert_eq!(lines[1], input);
    // The notice of the arrival runs beside the hook that releases the item.
    let mut rest = lines[2..].to_vec();
    rest.sort_unstable();
    assert_eq!(
        rest,
        [
            format!("down x y {settings} job").as_str(),
            "notify pager acquired x y start",
            "notify pager released x y shutdown"
        ]
    );
    let at = |word| lines.iter().position(|line| line.contains(word));
    assert!(at("pager acquired") < at("pager released"), "in order: {log}");
}

#[test]
#[ignore = "system"]
fn a_server_that_starts_without_the_item_tells_its_program() {
    let folder = tempfile::tempdir().unwrap();
    let notify = script(folder.path(), "notify", "echo $FLIP_EVENT;");
    // Without the other two servers there is no quorum, so the item stays away.
    let server = |port| json!({"ip": "127.0.0.1", "port": port, "systems": ["job"]});
    let config = json!({
        "servers": {"a": server(free_port()), "b": server(free_port()), "c": server(free_port())},
        "cluster": {"system": {"job": {"alive": "/bin/true", "down": "/bin/true", "notify": notify, "data": ["x"]}}},
    });
    on_runtime(async {
        let builder = Flip::node("a", &config.to_string(), Registry::default()).unwrap();
        let flip = builder.start().await.unwrap();
        let node = flip.handle();
        let run = tokio::spawn(flip.run());
        let told = async {
            while !folder.path().join("log").exists() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(20), told).await.expect("it is told");
        node.leave();
        run.await.unwrap().unwrap();
    });
    let log = fs::read_to_string(folder.path().join("log")).unwrap();
    assert_eq!(log, "notify standby x standby\n", "once");
}

#[test]
#[ignore = "system"]
fn a_program_that_fails_is_tried_again_and_its_last_line_is_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let tried = folder.path().join("tried");
    let more = format!(
        "}}; test -e {0} || {{ touch {0}; echo no licence >&2; exit 3; }}; {{ true;",
        tried.display()
    );
    let up = script(folder.path(), "up", &more);
    let down = script(folder.path(), "down", "true;");
    let config = json!({
        "servers": {"a": {"ip": "127.0.0.1", "port": free_port(), "systems": ["job"]}},
        "cluster": {"system": {"job": {"alive": up, "down": down, "data": ["x"]}}},
    });
    on_runtime(async {
        let node = Flip::node("a", &config.to_string(), Registry::default()).unwrap().spawn().await.unwrap();
        let mut events = node.events();
        let mut error = None;
        loop {
            match events.recv().await.unwrap().event {
                Event::HookFailed { error: why, .. } => error = Some(why),
                Event::Item { to: ItemState::Active, .. } => break,
                _ => {}
            }
        }
        let error = error.expect("it failed first");
        assert!(error.ends_with("up failed with exit code 3: no licence"), "{error}");
        node.leave();
        node.ended().await;
    });
}

//! A daemon that is stopped takes all its items down.

use rustix::process::Signal;
use serde_json::{Map, json};

use crate::support::healthy;

#[test]
#[ignore = "system"]
fn a_shutdown_waits_for_hooks_that_take_turns() {
    let scripts = tempfile::tempdir().unwrap();
    let script = "return { alive = function() end, down = function() flip.sleep(1000) print('flushed') end }";
    std::fs::write(scripts.path().join("job.lua"), script).unwrap();
    let items: Vec<_> = (0..16).map(|n| format!("job{n}")).collect();
    let system = json!({"alive": "job", "down": "job", "parallel": 1, "data": items});
    let extra = Map::from_iter([
        ("scripts_dir".to_owned(), json!(scripts.path())),
        ("hook_timeout".to_owned(), json!(3000)),
        ("cluster".to_owned(), json!({"system": {"items": system}})),
    ]);
    let mut local = healthy(1, 0, &[], extra);

    local.signal(0, Signal::TERM).unwrap();
    assert!(local.wait(0).unwrap().success(), "{}", local.log(0));
    assert_eq!(local.log(0).matches("flushed").count(), items.len());
}

//! The calls of `observe` right after a start.

use std::fs;

use flip_core::status::Status;
use serde_json::json;

use crate::support::{TIMEOUT, started};

/// Its service answers once the file `@/ready` exists.
const SCRIPT: &str = "return {
    alive = function() print('the service is started') end,
    down = function() end,
    observe = function() return (pcall(flip.read, '@/ready')) end,
}";

#[test]
#[ignore = "system"]
fn a_service_that_starts_slowly_is_reported_but_not_restarted() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("slow.lua"), SCRIPT.replace('@', dir.path().to_str().unwrap())).unwrap();
    let system = json!({ "alive": "slow", "down": "slow", "observe_interval": "30s", "data": ["x"] });
    let extra = json!({ "scripts_dir": dir.path(), "cluster": { "system": { "items": system } } });
    let local = started(1, 0, &[], extra.as_object().unwrap().clone());

    local.until_all(1, TIMEOUT, |status| status.summary.contains("`observe` did not find"));
    fs::write(dir.path().join("ready"), "").unwrap();
    local.until_all(1, TIMEOUT, Status::healthy);
    assert_eq!(local.log(0).matches("the service is started").count(), 1, "{}", local.log(0));
}

//! The example files for monitoring: the alerts fire when they should, and the textfile of a dead
//! daemon is removed.

use std::path::PathBuf;
use std::process::Command;

use flip_core::status::Status;
use flip_tests::local::Local;
use serde_json::Map;

use crate::support::{self, TIMEOUT};

fn examples() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "..", "examples", "monitoring"].iter().collect()
}

#[test]
#[ignore = "interop"]
fn a_dead_daemon_silences_no_alert() {
    let test = examples().join("flip-alerts-test.yml");
    let out =
        Command::new("promtool").args(["test", "rules"]).arg(test).output().expect("promtool is installed");
    assert!(out.status.success(), "{out:?}");
}

#[test]
#[ignore = "system"]
fn the_textfile_of_a_dead_daemon_is_removed() {
    let flip = support::flip();
    let mut local = Local::prepare(flip, 1, 0, &["one"], Map::new()).unwrap();
    local.start(0).unwrap();
    local.watch(0).unwrap().until(TIMEOUT, Status::healthy).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = format!("{}:/usr/bin:/bin", flip.parent().unwrap().display());
    let state = local.state_dir().to_owned();
    let write = || {
        let mut command = Command::new(examples().join("flip-textfile"));
        command.env("PATH", &path).arg(dir.path()).arg("--state-dir").arg(&state);
        command.output().unwrap()
    };
    let files = || {
        let files = std::fs::read_dir(dir.path()).unwrap();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
    };
    let out = write();
    assert!(out.status.success(), "{out:?}");
    assert_eq!(files(), ["flip.prom"]);
    let metrics = std::fs::read_to_string(dir.path().join("flip.prom")).unwrap();
    assert!(metrics.contains("\nflip_items_wrong{what=\"unheld\"} 0\n"), "{metrics}");

    local.kill(0).unwrap();
    let out = write();
    assert_eq!(out.status.code(), Some(1), "{out:?}");
    assert_eq!(files(), [""; 0]);
}

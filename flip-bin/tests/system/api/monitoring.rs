//! The example files for monitoring: the alerts fire when they should, and the textfile of a dead
//! daemon is removed.

use std::path::PathBuf;
use std::process::Command;

use serde_json::Map;

use crate::support::run::Run;
use crate::support::{self, healthy};

fn examples() -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "..", "examples", "monitoring"].iter().collect()
}

#[test]
#[ignore = "interop"]
fn a_dead_daemon_silences_no_alert() {
    let test = examples().join("flip-alerts-test.yml");
    Command::new("promtool").args(["test", "rules"]).arg(test).run().ok();
}

#[test]
#[ignore = "system"]
fn the_textfile_of_a_dead_daemon_is_removed() {
    let flip = support::flip();
    let mut local = healthy(1, 0, &["one"], Map::new());
    let dir = tempfile::tempdir().unwrap();
    let path = format!("{}:/usr/bin:/bin", flip.parent().unwrap().display());
    let state = local.state_dir().to_owned();
    let write = || {
        let mut command = Command::new(examples().join("flip-textfile"));
        command.env("PATH", &path).arg(dir.path()).arg("--state-dir").arg(&state);
        command.run()
    };
    let files = || {
        let files = std::fs::read_dir(dir.path()).unwrap();
        files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
    };
    write().ok();
    assert_eq!(files(), ["flip.prom"]);
    let metrics = std::fs::read_to_string(dir.path().join("flip.prom")).unwrap();
    assert!(metrics.contains("\nflip_items_wrong{what=\"unheld\"} 0\n"), "{metrics}");

    local.kill(0).unwrap();
    write().exits(1);
    assert_eq!(files(), [""; 0]);
}

//! `flip key` on real daemons: replaces the key of a running cluster.

use std::io::Write;
use std::process::Stdio;

use flip_core::status::{MemberState, Status};
use flip_tests::local::{Local, name};
use serde_json::Map;

use crate::support::run::{Daemons, Outcome, Run};
use crate::support::{self, TIMEOUT, started};

fn key(local: &Local, n: usize, args: &[&str]) -> Outcome {
    local.flip(n, &[&["key"], args].concat())
}

#[test]
#[ignore = "system"]
fn keys_are_changed_while_all_run() {
    let mut local = started(3, 1, &["one", "two"], Map::new());
    let watch = local.watch(2).unwrap();
    let before = watch.until(TIMEOUT, Status::healthy).unwrap();
    let old = before.keys[0].id.clone();
    assert!(before.keys.len() == 1 && before.keys[0].in_use && before.keys[0].in_config);

    let added = key(&local, 0, &["add", "generate"]);
    let line = added.stderr.clone();
    let said = added.ok().stdout;
    let printed = said.trim_end();
    let new = line.strip_prefix("key ").unwrap()[..2].to_owned();
    assert_eq!(line, format!("key {new} added on all servers that are up\n"));
    assert_eq!(printed.len(), 64);
    key(&local, 1, &["remove", &old]).exits(1).warns("is in use; switch to another key first");
    // The id of a generated key is random.
    let unknown = ["00", "01", "02"].into_iter().find(|id| *id != old && *id != new).unwrap();
    key(&local, 1, &["use", unknown]).exits(1).warns(&format!("key {unknown} does not exist"));
    let mut same = local.command();
    same.args(["key", "add", "--file", "-", "--id", "b", "--state-dir"]).arg(local.state_dir());
    same.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut same = same.spawn().unwrap();
    same.stdin.take().unwrap().write_all(printed.as_bytes()).unwrap();
    Outcome::from(same.wait_with_output().unwrap()).exits(1).warns("already exists");

    key(&local, 1, &["use", &new]).ok();
    key(&local, 2, &["remove", &old]).ok().warns(&format!("the key file of c had key {old}"));
    let table = key(&local, 0, &["list"]).ok().stdout;
    assert_eq!(table, format!("KEY  USE     CONFIG  KNOWN TO\n{new}   active  no      all\n"));

    let outages = local.flip(0, &["outages"]).ok().stdout;
    assert!(!outages.contains("no record of"), "{outages}");

    // The config has the old key, but the disk has the ring, so a restarted daemon still gets
    // along.
    local.kill(0).unwrap();
    watch.until(TIMEOUT, |status| status.members[0].state == MemberState::Down).unwrap();
    local.start(0).unwrap();
    let after = watch.until(TIMEOUT, Status::healthy).unwrap();
    assert_eq!(after.keys.iter().map(|key| &key.id).collect::<Vec<_>>(), [&new]);
    let unopened = ["cluster", "seal"].map(|why| after.refused.get(why).copied().unwrap_or(0));
    assert_eq!(unopened, [0, 0], "{:?}", after.refused);
    for n in 0..3 {
        assert!(!local.log(n).contains(printed), "the key is in the log of {}", name(n));
    }
}

#[test]
#[ignore = "system"]
fn what_is_no_key_is_refused_before_anybody_is_asked() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("key");
    std::fs::write(&file, "secret\n").unwrap();
    let flip = |args: &[&str]| {
        let mut command = std::process::Command::new(support::flip());
        command.arg("key").args(args).arg("--state-dir").arg(dir.path()).run()
    };
    let told = flip(&["add", "--file", file.to_str().unwrap()]).exits(1).stderr;
    assert!(told.contains("expected 64 hexadecimal digits") && !told.contains("secret"), "{told}");
    assert_eq!(flip(&["add"]).code, Some(2), "neither a file nor generate");
    flip(&["use", "xyz"]).exits(2);
    assert_eq!(flip(&["list"]).code, Some(2), "no daemon");
}

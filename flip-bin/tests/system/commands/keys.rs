//! `flip key` on real daemons: replaces the key of a running cluster.

use std::io::Write;
use std::process::{Output, Stdio};

use flip_core::status::{MemberState, Status};
use flip_tests::local::{Local, name};
use serde_json::Map;

use crate::support::{self, TIMEOUT};

fn key(local: &Local, n: usize, args: &[&str]) -> Output {
    local.command_about(n, &[&["key"], args].concat()).output().unwrap()
}

fn done(out: Output) -> String {
    let (said, error) = (String::from_utf8(out.stdout).unwrap(), String::from_utf8(out.stderr).unwrap());
    assert_eq!(out.status.code(), Some(0), "{error}");
    said
}

fn refused(out: Output) -> String {
    assert_eq!(out.status.code(), Some(1), "{}", String::from_utf8_lossy(&out.stdout));
    String::from_utf8(out.stderr).unwrap()
}

#[test]
#[ignore = "system"]
fn keys_are_changed_while_all_run() {
    let mut local = Local::prepare(support::flip(), 3, 1, &["one", "two"], Map::new()).unwrap();
    for n in 0..3 {
        local.start(n).unwrap();
    }
    let watch = local.watch(2).unwrap();
    let before = watch.until(TIMEOUT, Status::healthy).unwrap();
    let old = before.keys[0].id.clone();
    assert!(before.keys.len() == 1 && before.keys[0].in_use && before.keys[0].in_config);

    let added = key(&local, 0, &["add", "generate"]);
    let line = String::from_utf8(added.stderr.clone()).unwrap();
    let said = done(added);
    let printed = said.trim_end();
    let new = line.strip_prefix("key ").unwrap()[..2].to_owned();
    assert_eq!(line, format!("key {new} added on all servers that are up\n"));
    assert_eq!(printed.len(), 64);
    let again = refused(key(&local, 1, &["remove", &old]));
    assert!(again.contains("is in use; switch to another key first"), "{again}");
    assert!(refused(key(&local, 1, &["use", "00"])).contains("key 00 does not exist"));
    let mut same = local.command();
    same.args(["key", "add", "--file", "-", "--id", "b", "--state-dir"]).arg(local.state_dir());
    same.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut same = same.spawn().unwrap();
    same.stdin.take().unwrap().write_all(printed.as_bytes()).unwrap();
    assert!(refused(same.wait_with_output().unwrap()).contains("already exists"));

    done(key(&local, 1, &["use", &new]));
    done(key(&local, 2, &["remove", &old]));
    let table = done(key(&local, 0, &["list"]));
    assert_eq!(table, format!("KEY  USE     CONFIG  KNOWN TO\n{new}   seals   no      all\n"));

    let outages = done(local.command_about(0, &["outages"]).output().unwrap());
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
        command.arg("key").args(args).arg("--state-dir").arg(dir.path()).output().unwrap()
    };
    let out = flip(&["add", "--file", file.to_str().unwrap()]);
    let told = String::from_utf8(out.stderr).unwrap();
    assert_eq!(out.status.code(), Some(1), "{told}");
    assert!(told.contains("expected 64 hexadecimal digits") && !told.contains("secret"), "{told}");
    assert_eq!(flip(&["add"]).status.code(), Some(2), "neither a file nor generate");
    assert_eq!(flip(&["use", "xyz"]).status.code(), Some(2));
    assert_eq!(flip(&["list"]).status.code(), Some(2), "no daemon");
}

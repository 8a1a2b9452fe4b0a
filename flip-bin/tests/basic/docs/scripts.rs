//! Runs the notify programs of the manual as they stand, with stand-ins for what they call.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::read;
use crate::support::run::Run;

/// Returns the blocks of a page that are in this language.
fn blocks(page: &str, language: &str) -> Vec<String> {
    let fence = format!("```{language}\n");
    read(page).split(&fence).skip(1).map(|rest| rest.split("```").next().unwrap().to_owned()).collect()
}

/// Writes a program that appends its arguments to the file `calls`, one on each line.
fn stand_in(dir: &Path, name: &str) {
    let program = format!("#!/bin/sh\nprintf '%s\\n' \"$@\" >>{}/calls\n", dir.display());
    fs::write(dir.join(name), program).unwrap();
    fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o755)).unwrap();
}

/// Runs a command with the stand-ins of `dir`, and returns the arguments that they got.
fn calls_of(command: &mut Command, dir: &Path) -> Vec<String> {
    fs::write(dir.join("calls"), "").unwrap();
    command.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).run().ok();
    fs::read_to_string(dir.join("calls")).unwrap().lines().map(str::to_owned).collect()
}

#[test]
fn the_scripts_of_notify_post_a_message_and_tell_conntrackd() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let chat = &blocks("docs/monitoring.md", "sh").pop().unwrap();
    let conntrackd = &blocks("docs/notify.md", "sh")[0];
    stand_in(dir, "curl");
    stand_in(dir, "primary-backup.sh");
    fs::write(dir.join("webhook"), "http://chat.test/hook\n").unwrap();
    let run = |script: &str, event: &str| {
        let own = dir.to_str().unwrap();
        let script = script.replace("/etc/flip", own).replace("/etc/conntrackd", own);
        let mut command = Command::new("/bin/sh");
        command.args(["-c", &script, "notify.sh", event, "10.0.0.51"]);
        command.envs([("FLIP_NODE", "web1"), ("FLIP_REASON", "member_down"), ("FLIP_AFTER_MS", "690")]);
        calls_of(&mut command, dir)
    };
    let message = "web1: 10.0.0.51 acquired (member_down, after 690 ms)";
    assert!(read("docs/monitoring.md").contains(message));
    let body = format!(r#"{{"text": "{message}"}}"#);
    assert!(run(chat, "acquired").ends_with(&[body, "http://chat.test/hook".to_owned()]));
    assert_eq!(run(chat, "standby"), [""; 0]);
    assert_eq!([run(conntrackd, "acquired"), run(conntrackd, "released")], [["primary"], ["backup"]]);
}

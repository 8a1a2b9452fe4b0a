//! The commands, flags, config keys and Lua API of earlier releases are still there.

mod surface;

use std::process::Command;

use crate::support::released::read;
use crate::support::run::Run;
use crate::support::{TIMEOUT, flip};

#[test]
fn every_command_and_flag_is_still_there() {
    let mut missing = Vec::new();
    let all = ["98c8019", "a7e94e9", "a547dcd", "0991801", "22b1e62", "f5c25d62", "2efe4220"]
        .map(|release| read(release, "commands.txt"))
        .concat();
    for part in all.split("## ").filter(|part| !part.is_empty()) {
        let (name, options) = part.split_once('\n').unwrap();
        let words: Vec<_> = name.split(' ').skip(1).collect();
        let out = Command::new(flip()).args(&words).arg("--help").run();
        let help = &out.stdout;
        let options = options.lines().map(str::trim).filter(|line| line.starts_with('-'));
        // A duration may still be a number of seconds.
        let options = options.map(|option| {
            ["<SECONDS>", "<TIME>", "<LENGTH>"]
                .iter()
                .fold(option.to_owned(), |option, name| option.replace(name, "<DURATION>"))
        });
        missing
            .extend(options.filter(|option| !help.contains(option)).map(|option| format!("{name} {option}")));
        if !out.is_ok() {
            missing.push(name.to_owned());
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}

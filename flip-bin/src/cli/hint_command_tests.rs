//! Reads the commands that hints and refusals print with the parser of the command line, so each of
//! them exists and means what the hint means.

use std::process::Command as Process;
use std::time::Duration;

use clap::Parser as _;
use flip_core::Command;
use flip_core::catalog::Edit;

use crate::cli::{self, Cli, EditArgs, ForceArgs, KeyCommand};
use crate::commands::edit;

/// Returns the command that the words of a command line mean.
fn read(words: &[String]) -> Command {
    let edits = |(mut edits, args): (Vec<Edit>, EditArgs)| {
        for edit in &mut edits {
            edit::key_path::expand(edit, None).expect("valid keys");
        }
        let timeout = args.timeout.unwrap_or(Duration::from_secs(10));
        Command::Edit { edits, local: args.local, force: args.force, timeout }
    };
    let one = |(edit, args): (Edit, EditArgs)| edits((vec![edit], args));
    let by =
        |force: ForceArgs, command| if force.force { Command::ByForce(Box::new(command)) } else { command };
    let cli = Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
    match cli.command.expect("a command") {
        cli::CliCommand::Drain(args) => Command::Drain { server: args.server.server.expect("a server") },
        cli::CliCommand::Undrain(args) => Command::Undrain { server: args.server.expect("a server") },
        cli::CliCommand::ConfirmReleased(args) => Command::ConfirmReleased { item: args.item },
        cli::CliCommand::Retry(args) => Command::Retry { item: args.item },
        cli::CliCommand::Announce(args) => Command::Announce { item: args.item },
        cli::CliCommand::Reload(args) => {
            by(args.force, Command::File { text: String::new(), scripts: Vec::new() })
        }
        cli::CliCommand::Key(KeyCommand::Add(args)) => {
            assert_eq!(args.generate, Some(cli::KeySource::Config), "a hint names no other key");
            by(args.force, Command::KeyAddOwn)
        }
        cli::CliCommand::Key(KeyCommand::Use(args)) => by(args.force, Command::KeyUse { id: args.key.0 }),
        cli::CliCommand::Key(KeyCommand::Remove(args)) => {
            by(args.force, Command::KeyRemove { id: args.key.0 })
        }
        cli::CliCommand::Server(command) => edits(edit::server_edits(command)),
        cli::CliCommand::System(command) => one(edit::system_edit(command)),
        cli::CliCommand::Item(cli::ItemCommand::Edit(command)) => one(edit::item_edit(command)),
        cli::CliCommand::Unfreeze(args) => one((Edit::Unfreeze { since_ms: None }, args)),
        cli::CliCommand::Move(args) => {
            let (system, item) = args.item.split_once('/').expect("SYSTEM/ITEM");
            one((Edit::MoveItem { system: system.into(), item: item.into(), to: args.server }, args.edit))
        }
        other => panic!("no hint names {other:?}"),
    }
}

/// Returns the words that a shell makes of a line.
fn words(line: &str) -> Vec<String> {
    let script = format!("printf '%s\\n' {line}");
    let output = Process::new("sh").args(["-c", &script]).output().expect("a shell");
    String::from_utf8(output.stdout).expect("text").lines().map(str::to_owned).collect()
}

#[test]
fn what_a_hint_prints_is_the_command_that_it_means() {
    let edits = r#"[
        [{"remove_server": {"id": "web2"}}, {"remove_server": {"id": "vote"}}],
        [{"set_server": {"id": "d", "value": {"ip": "10.0.0.4"}, "new": true}}],
        [{"set_server": {"id": "d", "value": {"ip": "fd00::4", "port": 2201, "systems": ["ip", "job"], "priority": 3,
            "config": {"interface": "eth 1"}}, "new": true}}],
        [{"change_server": {"id": "d", "change": {"ip": "10.0.0.9", "port": 2300}}}],
        [{"change_server": {"id": "d", "change": {"votes": true, "systems": ["ip"], "priority": null}}}],
        [{"change_server": {"id": "d", "change": {"config": {"interface": "ens18", "vlan": "7"}}}}],
        [{"set_system": {"name": "job", "value": {"alive": "x", "down": "x"}, "new": true}}],
        [{"change_system": {"name": "ip", "change": {"isolated": "drop", "servers": null}}}],
        [{"remove_system": {"name": "jobs"}}],
        [{"set_item": {"system": "ip", "value": "10.0.0.9/24@eth0", "new": true}}],
        [{"set_item": {"system": "ip", "value": {"ip": "10.0.0.9", "note": "it's $HOME"}, "new": true}}],
        [{"change_item": {"system": "ip", "item": "10.0.0.9", "change": {"servers": null, "size": "2"}}}],
        [{"remove_item": {"system": "ip", "item": "10.0.0.9/24"}}],
        [{"move_item": {"system": "ip", "item": "10.0.0.9/24", "to": "home"}}],
        [{"unfreeze": {}}]
    ]"#;
    let edits: Vec<Vec<Edit>> = serde_json::from_str(edits).expect("edits");
    let by_force = |force| edits.iter().map(move |edits| Command::from_edits(edits.clone(), force));
    let slow = Command::Edit {
        edits: edits[0].clone(),
        local: true,
        force: false,
        timeout: Duration::from_secs(30),
    };
    let others = [
        slow,
        Command::Drain { server: "web2".into() },
        Command::Undrain { server: "web2".into() },
        Command::ConfirmReleased { item: "10.0.0.9".into() },
        Command::Retry { item: "a job".into() },
        Command::Announce { item: Some("x".into()) },
        Command::Announce { item: None },
        Command::KeyAddOwn,
        Command::KeyUse { id: 7 },
        Command::KeyRemove { id: 0xf0 },
        Command::File { text: String::new(), scripts: Vec::new() },
        Command::ByForce(Box::new(Command::File { text: String::new(), scripts: Vec::new() })),
        Command::ByForce(Box::new(Command::KeyUse { id: 7 })),
    ];
    for command in by_force(false).chain(by_force(true)).chain(others) {
        let line = command.shell_line().expect("an operator can type it");
        assert_eq!(read(&words(&line)), command, "{line}");
    }
}

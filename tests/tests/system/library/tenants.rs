//! The program of the README, with a daemon as its arbiter. Its ports are fixed, so it needs a
//! network of its own.

use std::time::Duration;

use anyhow::Result;
use flip_tests::cluster::flip_binary;
use flip_tests::processes::{HOST, Processes};
use flip_tests::until::until;
use rustix::process::Signal;

const CONFIG: &str = include_str!("../../../../flip-cluster/examples/cluster.json");

fn start(processes: &mut Processes, id: &str, folder: &str) -> Result<()> {
    let dir = processes.scratch.path().join(folder);
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("cluster.json"), CONFIG)?;

    let mut command = processes.lab.command(HOST, env!("CARGO_BIN_EXE_example-tenants"))?;
    command.env("ID", id).env("STATE_DIRECTORY", processes.scratch.path().join("state")).current_dir(dir);
    processes.start(id, command)
}

/// Waits until each process has printed a line that begins with its text, in any order.
fn until_printed(processes: &Processes, expected: &[(&str, &str)]) -> Result<()> {
    let mut missing = expected.to_vec();
    processes.until_line(&format!("{expected:?}"), |line| {
        missing.retain(|(name, text)| line.name != *name || !line.text.starts_with(text));
        missing.is_empty()
    })?;
    Ok(())
}

#[test]
#[ignore = "system"]
fn tenants_fail_over_obey_the_daemon_and_stay_out_of_the_next_tutorial() -> Result<()> {
    let mut processes = Processes::new()?;
    for id in ["app1", "app2", "vote"] {
        start(&mut processes, id, "first")?;
    }
    until_printed(&processes, &[("app1", "serving north (free)"), ("app2", "serving south (pro)")])?;
    processes.signal("app1", Signal::KILL)?;
    until_printed(&processes, &[("app2", "serving north")])?;
    start(&mut processes, "app1", "first")?;
    until_printed(&processes, &[("app2", "stopping north"), ("app1", "serving north")])?;

    // The daemon goes on with the state of the program that has voted.
    processes.stop("vote", Signal::TERM)?;
    let (dir, lab) = (processes.scratch.path().to_owned(), processes.lab.clone());
    let flip = |words: &str| {
        let mut command = lab.command(HOST, flip_binary().unwrap()).unwrap();
        command
            .args(words.split(' '))
            .env("STATE_DIRECTORY", dir.join("state"))
            .current_dir(dir.join("first"));
        command
    };
    let print = |words: &str| {
        flip(words).output().map(|it| String::from_utf8([it.stdout, it.stderr].concat()).unwrap()).unwrap()
    };
    let run = |words: &str| {
        let output = flip(words).output().unwrap();
        assert!(output.status.success(), "flip {words}: {output:?}");
    };
    let until_healthy = || {
        let is_healthy = |status: String| status.starts_with("healthy") && !status.contains("hint");
        until(
            "a status without a hint",
            Duration::from_secs(60),
            || print("status"),
            || is_healthy(print("status")),
        );
    };
    processes.start("vote", flip("--config cluster.json --id vote"))?;
    until_healthy();

    let checked = print("check --config cluster.json --id vote");
    assert!(checked.contains("warning: no key") && checked.contains(" 1 warning"), "{checked}");
    run("why north");
    run("item add tenants west");
    until_printed(&processes, &[("app1", "serving west (free)")])?;
    run("move west app2");
    until_printed(&processes, &[("app1", "stopping west"), ("app2", "serving west")])?;
    until_healthy();
    run("drain app1");
    until_printed(&processes, &[("app2", "serving north")])?;

    // Neither the drain nor the third tenant is in a cluster whose file is in another folder.
    for id in ["app1", "app2", "vote"] {
        processes.stop(id, Signal::TERM)?;
    }
    for id in ["app1", "app2", "vote"] {
        start(&mut processes, id, "second")?;
    }
    until_printed(&processes, &[("app1", "serving north"), ("app2", "serving south")])?;
    assert!(dir.join("state/app1~2/catalog").exists());
    Ok(())
}

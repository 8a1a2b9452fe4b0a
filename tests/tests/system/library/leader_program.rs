//! The leader of `docs/embedding.md`. Its ports are fixed, so it needs a network of its own.

use std::time::Duration;

use anyhow::Result;
use flip_lab::local::KEY;
use flip_tests::lab::{Lab, Scratch, Who};
use flip_tests::until::until;

const TIMEOUT: Duration = Duration::from_secs(60);
const SEEDS: [&str; 3] = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];

#[test]
#[ignore = "system"]
fn one_process_leads_and_another_follows_when_it_is_killed() -> Result<()> {
    let (lab, logs) = (Lab::new(1)?, Scratch::new()?);
    let mut processes = Vec::new();
    for seed in SEEDS {
        let mut command = lab.command(Who::Host(0), env!("CARGO_BIN_EXE_example-hello"))?;
        command.env("SECRET", KEY).env("ADDR", seed).stdout(logs.log(seed)?);
        processes.push(lab.spawn(command)?);
    }

    let token_of = |at: usize| -> Option<u64> {
        logs.read(SEEDS[at]).lines().last()?.strip_prefix("leading with token ")?.parse().ok()
    };
    let leader = || (0..SEEDS.len()).filter(|at| token_of(*at).is_some()).max_by_key(|at| token_of(*at));
    until("a leader", TIMEOUT, String::new, || leader().is_some());

    let first = leader().unwrap();
    processes[first].kill()?;
    until("a leader with a higher token", TIMEOUT, String::new, || leader() != Some(first));
    Ok(())
}

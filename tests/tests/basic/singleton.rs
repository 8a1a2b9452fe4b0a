//! The example `singleton` of flip-cluster, as three processes on loopback.

use std::process::Command;

use flip_lab::lab::Scratch;
use flip_lab::local::{KEY, free_port};
use flip_lab::until::until;
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{Process, TIMEOUT};

#[test]
fn a_leader_leaves_on_sigterm_and_another_follows_with_a_higher_token() {
    let logs = Scratch::new().unwrap();
    let seeds = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let mut members = seeds.each_ref().map(|addr| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_example-singleton"));
        command.env("SECRET", KEY).env("ADDR", addr).env("SEEDS", seeds.join(","));
        Process(command.stdout(logs.log(addr).unwrap()).spawn().unwrap())
    });
    let token_of = |n: usize| -> Option<u64> {
        let log = logs.read(&seeds[n]);
        log.lines().last()?.strip_prefix("leading with token ")?.parse().ok()
    };
    let highest_token = || (0..3).filter_map(token_of).max();
    until("a leader", TIMEOUT, String::new, || highest_token().is_some());

    let leader = (0..3).max_by_key(|n| token_of(*n)).unwrap();
    let process = &mut members[leader].0;
    kill_process(Pid::from_child(process), Signal::TERM).unwrap();
    let exit = process.wait().unwrap();
    assert!(exit.success(), "{exit}");

    until("the next leader", TIMEOUT, String::new, || highest_token() > token_of(leader));
}

#[test]
fn an_empty_list_of_seeds_is_refused() {
    for seeds in ["", ", ,"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_example-singleton"));
        let output = command.env("SECRET", KEY).env("SEEDS", seeds).env_remove("ADDR").output().unwrap();
        assert!(String::from_utf8_lossy(&output.stderr).contains("SEEDS is empty"), "{output:?}");
    }
}

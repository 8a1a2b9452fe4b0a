//! One program through a rolling upgrade of its flip-cluster from the last release, and back.

use flip_tests::processes::Processes;
use rustix::process::Signal;

use super::tenures::Tenures;

const MEMBERS: usize = 3;
const SHARDS: usize = 12;

#[test]
#[ignore = "scripts/dev/compat runs it"]
fn a_program_is_upgraded_one_process_at_a_time_and_back() {
    let released = std::env::var("FLIP_RELEASED_MEMBER").expect("scripts/dev/compat sets it");
    let mut processes = Processes::new().unwrap();
    let start = |processes: &mut Processes, n: usize, program: &str| {
        let mut command = processes.member(program, n, MEMBERS).unwrap();
        command.env("ID", n.to_string()).env("SHARDS", SHARDS.to_string());
        command.env("STATE", processes.scratch.path());
        processes.start(&n.to_string(), command).unwrap();
    };

    let mut tenures = Tenures::default();
    (0..MEMBERS).for_each(|n| start(&mut processes, n, &released));
    tenures.follow_until_spread(&processes, SHARDS);

    for program in [env!("CARGO_BIN_EXE_flip-member"), &released] {
        for n in 0..MEMBERS {
            processes.stop(&n.to_string(), Signal::INT).unwrap();
            tenures.follow_until_spread(&processes, SHARDS);
            start(&mut processes, n, program);
            tenures.follow_until_spread(&processes, SHARDS);
        }
    }
    println!("longest gap: {:?}", tenures.judge(&processes));
}

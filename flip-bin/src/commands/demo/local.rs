//! The demo without privileges: the same daemons on loopback, with items in memory.

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use flip_core::status::Status;
use flip_lab::local::Local;
use rustix::process::Signal;
use serde_json::{Map, Value};

use super::{STEP_TIMEOUT, format_duration, holder, print_status, print_step};

pub fn run(binary: &Path, profile: &str) -> anyhow::Result<()> {
    writeln!(io::stdout(), "Servers a and b share two jobs, and c only votes. The profile is {profile}.")?;
    let extra = Map::from_iter([("profile".to_owned(), Value::from(profile))]);
    // Three servers, of which the last one only votes. Below, 0, 1 and 2 stand for a, b and c.
    let mut local = Local::prepare(binary, 3, 1, &["job1", "job2"], extra)?;
    let is_at_home = |status: &Status| status.healthy() && holder(&status.items[0]) == Some("a");
    let is_on_b = |status: &Status| holder(&status.items[0]) == Some("b");
    let is_gone = |status: &Status| !status.members[0].state.is_up() && is_on_b(status);

    print_step("The servers are starting.")?;
    for server in 0..3 {
        local.start(server)?;
    }
    let watch = local.watch(2)?;
    print_status(&watch.until(STEP_TIMEOUT, is_at_home)?)?;

    print_step("Server a is killed. The others agree that it is down, and b takes over.")?;
    let killed = Instant::now();
    local.kill(0)?;
    let status = watch.until(STEP_TIMEOUT, is_gone)?;
    let failover = killed.elapsed();
    print_status(&status)?;

    print_step("Server a restarts and takes its job back.")?;
    local.start(0)?;
    print_status(&watch.until(STEP_TIMEOUT, is_at_home)?)?;

    print_step("Server a is stopped (SIGTERM) and hands over its job before exiting.")?;
    let asked = Instant::now();
    local.signal(0, Signal::TERM)?;
    watch.until(STEP_TIMEOUT, is_on_b)?;
    let handover = asked.elapsed();
    let exit = local.wait(0)?;
    ensure!(exit.success(), "a exited with {exit}\n{}", local.log(0));
    print_status(&local.watch(2)?.until(STEP_TIMEOUT, is_gone)?)?;

    print_step("Time until server c reported that job1 had moved to server b:")?;
    writeln!(io::stdout(), "    killed   {:>7}", format_duration(failover))?;
    writeln!(io::stdout(), "    SIGTERM  {:>7}", format_duration(handover))?;
    Ok(())
}

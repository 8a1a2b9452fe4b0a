//! The demo without privileges: the same daemons on loopback, with items in memory.

use std::io::{self, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use flip_core::status::Status;
use flip_lab::local::Local;
use rustix::process::Signal;
use serde_json::{Map, Value};

use super::{LIMIT, holder, show, span, tell};

pub fn run(binary: &Path, profile: &str) -> anyhow::Result<()> {
    writeln!(io::stdout(), "Servers a and b share two jobs, and c only votes. The profile is {profile}.")?;
    let extra = Map::from_iter([("profile".to_owned(), Value::from(profile))]);
    let mut local = Local::prepare(binary, 3, 1, &["job1", "job2"], extra)?;
    let is_at_home = |status: &Status| status.healthy() && holder(&status.items[0]) == Some("a");
    let is_on_b = |status: &Status| holder(&status.items[0]) == Some("b");
    let is_gone = |status: &Status| !status.members[0].state.is_up() && is_on_b(status);

    tell("They start.")?;
    (0..3).try_for_each(|n| local.start(n))?;
    let watch = local.watch(2)?;
    show(&watch.until(LIMIT, is_at_home)?)?;

    tell("a is killed. The others agree that it is down, and b takes over.")?;
    let killed = Instant::now();
    local.kill(0)?;
    let status = watch.until(LIMIT, is_gone)?;
    let failover = killed.elapsed();
    show(&status)?;

    tell("a starts again, and takes its job back.")?;
    local.start(0)?;
    show(&watch.until(LIMIT, is_at_home)?)?;

    tell("a is stopped (SIGTERM), and hands its job over first.")?;
    let asked = Instant::now();
    local.signal(0, Signal::TERM)?;
    watch.until(LIMIT, is_on_b)?;
    let handover = asked.elapsed();
    let exit = local.wait(0)?;
    ensure!(exit.success(), "a ended with {exit}\n{}", local.log(0));
    show(&local.watch(2)?.until(LIMIT, is_gone)?)?;

    tell("Time until the status of c showed job1 on b:")?;
    writeln!(io::stdout(), "    killed   {:>7}\n    SIGTERM  {:>7}", span(failover), span(handover))?;
    Ok(())
}

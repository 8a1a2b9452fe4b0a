//! `flip-bench services`: what the client of a [database](crate::services) feels under flip and under
//! Pacemaker. Each run has a new cluster, which goes through five situations.

mod client;
mod flip;
mod pacemaker;

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use self::client::{Seen, has_disk, watch};
use self::flip::Flip;
use self::pacemaker::Pacemaker;
use crate::machine::Machine;
use crate::services::ServiceLab;
use crate::spread::Spread;
use crate::until::until;

const TIMEOUT: Duration = Duration::from_secs(180);
/// The time for which a cluster rests before each situation.
const REST: Duration = Duration::from_secs(6);
/// How often both tools look at each resource, unless they are tuned.
const MONITOR_INTERVAL: Duration = Duration::from_secs(10);
const TUNED_MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// The host that only votes.
const ARBITER: usize = 2;

/// A program that moves the database. A tuned one has, for each situation, the one setting that its
/// manual offers.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Tool {
    /// flip with its defaults.
    Flip,
    /// With a `stop_timeout` that fits, and an `observe_interval` of 1 s.
    FlipTuned,
    /// Pacemaker and Corosync with their defaults, a monitor every 10 s, and no fencing.
    Pacemaker,
    /// With `token: 1000`, a monitor every second, and `maintenance-mode` for its own upgrade.
    PacemakerTuned,
}

/// What starts the disk, the database and the web server.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Resources {
    /// Debian's units of systemd.
    Units,
    /// Debian's resource agents.
    Agents,
}

/// What an admin types for a tool.
trait Manager {
    /// Starts the tool on all machines, with the resources of `group` and the address.
    fn start(&self, machines: &[Machine], group: &[Value]) -> Result<()>;

    /// Waits until all machines are in the cluster, and nothing is about to move.
    fn settle(&self, machines: &[Machine]) -> Result<()>;

    /// Moves the database to a host, and waits for that.
    fn move_to(&self, machines: &[Machine], host: usize) -> Result<()>;

    /// Restarts the tool on each of these hosts in turn, as after an upgrade of its package.
    fn upgrade(&self, machines: &[Machine], order: [usize; 3]) -> Result<()>;
}

/// Prints a table.
///
/// # Errors
/// When a cluster cannot be set up, or does not recover.
pub fn run(kinds: &[Resources], tools: &[Tool], runs: usize, program: &Path) -> Result<()> {
    println!("The client's time without an answer, in seconds.\n");
    println!("| | power loss | cut | both hosts had the disk | planned move | crash | rolling upgrade |");
    println!("| --- |{}", " ---: |".repeat(6));

    for &resources in kinds {
        for &tool in tools {
            let manager: &dyn Manager = match tool {
                Tool::Flip => &Flip { program, resources, is_tuned: false },
                Tool::FlipTuned => &Flip { program, resources, is_tuned: true },
                Tool::Pacemaker => &Pacemaker { is_tuned: false },
                Tool::PacemakerTuned => &Pacemaker { is_tuned: true },
            };

            let mut columns: [Vec<f64>; 6] = Default::default();
            for run in 0..runs {
                // The crashes are spread evenly over the time between two looks.
                let crash_delay = MONITOR_INTERVAL.mul_f64(run as f64 / runs as f64);
                let times = measure(manager, resources, crash_delay)
                    .with_context(|| format!("measuring {tool:?} with {resources:?}"))?;
                columns.iter_mut().zip(times).for_each(|(column, time)| column.push(time.as_secs_f64()));
            }

            let cells = columns.map(|column| Spread::new(column, 1).to_string());
            println!("| {resources:?}, {tool:?} | {} |", cells.join(" | "));
        }
    }
    Ok(())
}

/// Returns the times of one cluster, in the order of the table's columns.
fn measure(manager: &dyn Manager, resources: Resources, crash_delay: Duration) -> Result<[Duration; 6]> {
    let services = ServiceLab::new()?;
    let machines = (0..3).map(|host| services.boot(host)).collect::<Result<Vec<_>>>()?;
    let mut group = services.agents();
    for machine in &machines {
        // Each host gets its own copy of the data. Two databases would destroy a shared one, and
        // Pacemaker without fencing runs two after a cut.
        machine.type_in("cp -a /shared/disk /srv/copy && mount --bind /srv/copy /shared/disk")?;
        if matches!(resources, Resources::Units) {
            group = services.install_units(machine)?;
        }
    }
    manager.start(&machines, &group)?;

    // Lets the cluster rest, and then causes a situation, which gets the database's host.
    let play = |situation: &dyn Fn(usize) -> Result<()>| -> Result<Seen> {
        manager.settle(&machines)?;
        until("the database answers", TIMEOUT, String::new, || services.serving_host().is_some());
        thread::sleep(REST);
        let holder = services.serving_host().context("the database has stopped")?;
        watch(&services.lab, &machines, || situation(holder))
    };

    let moved = play(&|holder| manager.move_to(&machines, 1 - holder))?;
    let crashed = play(&|holder| {
        thread::sleep(crash_delay);
        machines[holder].type_in("pkill -KILL -x postgres").map(drop)
    })?;
    // With the holder last, the database moves only once.
    let upgraded = play(&|holder| manager.upgrade(&machines, [ARBITER, 1 - holder, holder]))?;

    let cut = play(&|holder| {
        services.lab.cut(holder)?;
        until("the cut-off host has stopped", TIMEOUT, String::new, || !has_disk(&machines[holder]));
        Ok(())
    })?;
    services.lab.heal()?;

    let lost_power = play(&|holder| {
        services.lab.unplug(holder)?;
        machines[holder].kill()
    })?;
    Ok([lost_power.outage, cut.outage, cut.overlap, moved.outage, crashed.outage, upgraded.outage])
}

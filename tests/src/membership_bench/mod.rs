//! `flip-bench membership`: flip-cluster beside serf and chitchat, which also run tuned. Every
//! member is a process on the loopback interface of one network namespace.

mod fleet;
mod shards;
pub mod start;

use std::time::{Duration, Instant};

use rustix::process::Signal;

use self::fleet::Fleet;
pub use self::fleet::Peer;
use crate::spread::Spread;

/// How long the seed runs alone. That of flip first listens for a former cluster.
const SEED_LEAD_PERIOD: Duration = Duration::from_secs(5);
/// How long a cluster gets to come to rest, and how long its packets are counted then.
const SETTLE_PERIOD: Duration = Duration::from_secs(15);
const COUNTING_PERIOD: Duration = Duration::from_secs(10);

/// Measures, and prints Markdown tables.
///
/// # Errors
/// When a program is missing, or a cluster does not agree in time.
pub fn run(peers: &[Peer], sizes: &[usize], runs: usize) -> anyhow::Result<()> {
    println!(
        "| members | | all see all, s | live members declared down | `kill -9` known to all, s | `SIGSTOP` known to \
         all, s | packets a second and member | half have left, s | packets after that |"
    );
    println!("| ---: | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for &size in sizes {
        for &peer in peers {
            let row = measure(peer, size, runs).unwrap_or_else(|error| format!("{error:#}"));
            println!("| {size} | {peer} | {row} |");
        }
    }
    if peers.contains(&Peer::Flip) { shards::run(sizes, runs) } else { Ok(()) }
}

fn measure(peer: Peer, size: usize, runs: usize) -> anyhow::Result<String> {
    let (mut joins, mut false_verdicts) = (Vec::new(), 0);
    let (mut traffic, mut deaths) = (String::new(), String::new());
    for run in 0..runs.max(2) {
        let mut fleet = Fleet::new(peer, 1, &[])?;
        fleet.start(0)?;
        fleet.watch(SEED_LEAD_PERIOD);
        let start = Instant::now();
        (1..size).try_for_each(|n| fleet.start(n))?;
        joins.push(fleet.until_agreed(start)?);
        match run {
            0 => deaths = measure_deaths(&mut fleet, runs)?,
            1 => traffic = measure_traffic(&mut fleet)?,
            _ => {}
        }
        false_verdicts += fleet.false_verdicts();
    }
    Ok(format!("{} | {false_verdicts} | {deaths} | {traffic}", Spread::new(joins, 2)))
}

fn measure_deaths(fleet: &mut Fleet, runs: usize) -> anyhow::Result<String> {
    fleet.watch(SETTLE_PERIOD);
    let mut deaths = [(Signal::KILL, Vec::new()), (Signal::STOP, Vec::new())];
    for run in 0..runs {
        for (signal, times) in &mut deaths {
            // The newest member, whose successor has a new name and address.
            let start = Instant::now();
            let victim = fleet.remove_newest(*signal)?;
            times.push(fleet.until_agreed(start)?);
            fleet.start(victim + 1)?;
            fleet.until_agreed(start)?;
            // Each death comes at another point of the probe cycles.
            fleet.watch(Duration::from_millis(3_000 + 370 * run as u64));
        }
    }
    Ok(deaths.map(|(_, times)| Spread::new(times, 2).to_string()).join(" | "))
}

/// Counts packets before and after the older half has left. The seed stays.
fn measure_traffic(fleet: &mut Fleet) -> anyhow::Result<String> {
    let before = packet_rate(fleet)?;
    let start = Instant::now();
    (1..=fleet.len() / 2).try_for_each(|n| fleet.remove(n, Signal::INT))?;
    let left = fleet.until_agreed(start)?;
    Ok(format!("{before:.1} | {left:.1} | {:.1}", packet_rate(fleet)?))
}

/// Returns the packets a second and member at rest, by UDP, TCP and ICMP.
fn packet_rate(fleet: &mut Fleet) -> anyhow::Result<f64> {
    fleet.watch(SETTLE_PERIOD);
    let before = fleet.processes.packets()?;
    fleet.watch(COUNTING_PERIOD);
    Ok((fleet.processes.packets()? - before) as f64 / COUNTING_PERIOD.as_secs_f64() / fleet.len() as f64)
}

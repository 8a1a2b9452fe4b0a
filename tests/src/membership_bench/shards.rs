//! The shards of flip-cluster through a rolling update and deaths, by what their handlers print.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use flip_systems::internal::clock;
use rustix::process::Signal;

use super::fleet::{Fleet, Peer};
use crate::spread::Spread;

const SHARDS: &str = "256";
const SEEDS: usize = 3;

/// One run of a handler, with times in seconds of `CLOCK_BOOTTIME`.
#[derive(Default)]
struct Tenure {
    member: String,
    begin: f64,
    end: Option<f64>,
}

pub(super) fn run(sizes: &[usize], runs: usize) -> anyhow::Result<()> {
    println!(
        "\n| members | rolling update: moves | gap of a shard, ms | two owners | with `Fast`: a dead member's shards are served again, s | `owner_of`, ns |"
    );
    println!("| ---: | ---: | ---: | ---: | ---: | ---: |");
    for &size in sizes {
        let update = rolling_update(size).unwrap_or_else(|error| format!("{error:#}"));
        let deaths = deaths(size, runs).unwrap_or_else(|error| format!("{error:#}"));
        println!("| {size} | {update} | {deaths} |");
    }
    Ok(())
}

fn start(size: usize, variables: &[(&'static str, &'static str)]) -> anyhow::Result<Fleet> {
    let mut fleet = Fleet::new(Peer::Flip, SEEDS, variables)?;
    (0..size).try_for_each(|n| fleet.start(n))?;
    fleet.until_agreed(Instant::now())?;
    fleet.watch(Duration::from_secs(10));
    Ok(fleet)
}

/// Returns the tenures of each shard, by token.
fn tenures(fleet: &Fleet) -> anyhow::Result<BTreeMap<&str, BTreeMap<u64, Tenure>>> {
    let mut shards = BTreeMap::<_, BTreeMap<u64, Tenure>>::new();
    for line in &fleet.other_lines {
        let [what @ ("begin" | "end"), shard, token, nanos] = line.text.split(' ').collect::<Vec<_>>()[..]
        else {
            continue;
        };
        let (tenure, at) =
            (shards.entry(shard).or_default().entry(token.parse()?), nanos.parse::<f64>()? / 1e9);
        let tenure = tenure.or_insert_with(|| Tenure { member: line.name.clone(), begin: at, end: None });
        tenure.end = (what == "end").then_some(at);
    }
    Ok(shards)
}

/// Replaces each member by one with a new name, as soon as its predecessor is in.
fn rolling_update(size: usize) -> anyhow::Result<String> {
    let mut fleet = start(size, &[("SHARDS", SHARDS)])?;
    let began = clock::now().as_nanos() as f64 / 1e9;
    for n in 0..size {
        let name = fleet.name(n);
        fleet.remove(n, Signal::INT)?;
        fleet.processes.stop(&name, Signal::INT)?;
        fleet.start(n)?;
        fleet.until_agreed(Instant::now())?;
    }
    fleet.watch(Duration::from_secs(10));
    let (mut gaps, shards) = (Vec::new(), tenures(&fleet)?);
    for tenures in shards.values() {
        ensure!(tenures.values().last().is_some_and(|last| last.end.is_none()), "a shard has no owner");
        for (old, new) in tenures.values().zip(tenures.values().skip(1)).filter(|(_, new)| new.begin > began)
        {
            let end = old.end.with_context(|| format!("{} has lost a lease", old.member))?;
            gaps.push((new.begin - end) * 1000.0);
        }
    }
    let overlaps = gaps.iter().filter(|gap| **gap < 0.0).count();
    Ok(format!("{} | {} | {overlaps}", gaps.len(), Spread::new(gaps, 0)))
}

fn deaths(size: usize, runs: usize) -> anyhow::Result<String> {
    let mut fleet = start(size, &[("SHARDS", SHARDS), ("FAST", "1")])?;
    let (mut outages, mut lookups) = (Vec::new(), Vec::new());
    for run in 0..runs {
        fleet.processes.signal(&fleet.name(size - 1), Signal::USR1)?;
        fleet.watch(Duration::from_secs(1));
        // The first are voters.
        let (victim, died) = (fleet.name(run % size), clock::now().as_nanos() as f64 / 1e9);
        fleet.remove(run % size, Signal::STOP)?;
        fleet.watch(Duration::from_secs(5));
        let mut outage = None::<f64>;
        for tenures in tenures(&fleet)?.values() {
            let mut rest = tenures.values().skip_while(|it| it.member != victim || it.end.is_some());
            if rest.next().is_some() {
                let successor = rest.next().context("a shard is not served after 5 s")?;
                outage = Some(outage.unwrap_or_default().max(successor.begin - died));
            }
        }
        outages.extend(outage);
        fleet.processes.running.remove(&victim);
        fleet.start(run % size)?;
        fleet.until_agreed(Instant::now())?;
        fleet.watch(Duration::from_secs(10));
    }
    for line in fleet.other_lines.iter().filter_map(|line| line.text.strip_prefix("owner_of ")) {
        lookups.push(line.split(' ').next().unwrap_or_default().parse()?);
    }
    Ok(format!("{} | {}", Spread::new(outages, 2), Spread::new(lookups, 0)))
}

//! `flip-bench shards`: processes with shards that all start at once, what they cost at rest, and
//! whether later joins cost a lease. Beside them runs etcd, with three servers and a lease for each
//! member.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::fleet::{Fleet, Peer};
use super::{COUNTING_PERIOD, SETTLE_PERIOD};
use crate::processes::{HOST, Line, Processes};
use crate::spread::Spread;

const SEEDS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(150);
const LATER_JOINS: usize = 3;
const ETCD_SERVERS: usize = 3;

/// The cost of all processes together, for one second at rest.
struct RestCost {
    cpu_ms: f64,
    packets: f64,
}

/// One run of flip. Its times count from the start of the first process.
struct Start {
    served_after: Duration,
    even_after: Duration,
    lost_leases: usize,
    lost_by_joins: usize,
    false_verdicts: usize,
    cost: RestCost,
}

/// Measures, and prints a Markdown table.
///
/// # Errors
/// When a program is missing, or a cluster does not come to rest.
pub fn run(sizes: &[usize], shard_counts: &[usize], runs: usize) -> anyhow::Result<()> {
    println!(
        "| members | shards | all served, s | evenly, s | leases lost | by {LATER_JOINS} later joins | live \
         members declared down | processor time at rest, ms/s | packets/s |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");

    for &size in sizes {
        for &shards in shard_counts {
            let starts: Vec<_> = (0..runs).map(|_| start_flip(size, shards)).collect::<Result<_, _>>()?;
            let seconds = |time: fn(&Start) -> Duration| {
                Spread::new(starts.iter().map(|start| time(start).as_secs_f64()).collect(), 1)
            };
            println!(
                "| flip, {size} | {shards} | {} | {} | {} | {} | {} | {} |",
                seconds(|start| start.served_after),
                seconds(|start| start.even_after),
                starts.iter().map(|start| start.lost_leases).sum::<usize>(),
                starts.iter().map(|start| start.lost_by_joins).sum::<usize>(),
                starts.iter().map(|start| start.false_verdicts).sum::<usize>(),
                cost_columns(starts.iter().map(|start| &start.cost)),
            );
        }

        let costs: Vec<_> = (0..runs).map(|_| start_etcd(size)).collect::<Result<_, _>>()?;
        println!("| etcd, {size} | | | | | | | {} |", cost_columns(costs.iter()));
    }
    Ok(())
}

fn cost_columns<'a>(costs: impl Iterator<Item = &'a RestCost>) -> String {
    let (cpu, packets) = costs.map(|cost| (cost.cpu_ms, cost.packets)).unzip();
    format!("{} | {}", Spread::new(cpu, 0), Spread::new(packets, 0))
}

fn start_flip(size: usize, shards: usize) -> anyhow::Result<Start> {
    let mut fleet = Fleet::new(Peer::Flip, SEEDS, &[("SHARDS", &shards.to_string())])?;
    let start = Instant::now();
    (0..size).try_for_each(|n| fleet.start(n))?;

    let mut owners = Owners::default();
    let served_after = owners.wait_until_even(&mut fleet, size, shards)? - start;
    let even_after = start.elapsed();

    let cost = rest_cost(&fleet.processes)?;
    fleet.watch(Duration::from_millis(100));
    owners.read(fleet.other_lines.drain(..));
    ensure!(owners.served() == shards, "only {} of {shards} shards are served at rest", owners.served());

    let lost_leases = owners.lost;
    for n in size..size + LATER_JOINS {
        fleet.start(n)?;
        owners.wait_until_even(&mut fleet, n + 1, shards)?;
    }

    Ok(Start {
        served_after,
        even_after,
        lost_leases,
        lost_by_joins: owners.lost - lost_leases,
        false_verdicts: fleet.false_verdicts(),
        cost,
    })
}

/// The handlers that run, by what the members print.
#[derive(Default)]
struct Owners {
    /// The member of each, by shard and token.
    running: BTreeMap<(String, String), String>,
    /// How many were dropped before they returned.
    lost: usize,
}

impl Owners {
    /// Waits until each member has its share. Returns when all shards were served first.
    fn wait_until_even(
        &mut self,
        fleet: &mut Fleet,
        members: usize,
        shards: usize,
    ) -> anyhow::Result<Instant> {
        let start = Instant::now();
        let mut served_at = None;
        while !self.is_even(members, shards) {
            ensure!(start.elapsed() < START_TIMEOUT, "only {} of {shards} shards are served", self.served());
            fleet.watch(Duration::from_millis(100));
            self.read(fleet.other_lines.drain(..));

            if self.served() == shards {
                served_at.get_or_insert_with(Instant::now);
            }
        }
        Ok(served_at.unwrap_or(start))
    }

    fn read(&mut self, lines: impl Iterator<Item = Line>) {
        for line in lines {
            let [what, shard, token, ..] = line.text.split(' ').collect::<Vec<_>>()[..] else { continue };
            let handler = (shard.to_owned(), token.to_owned());
            if what == "begin" {
                self.running.insert(handler, line.name);
            } else if self.running.remove(&handler).is_some() && what == "dropped" {
                self.lost += 1;
            }
        }
    }

    fn served(&self) -> usize {
        self.running.len()
    }

    fn is_even(&self, members: usize, shards: usize) -> bool {
        let mut loads = BTreeMap::<_, usize>::new();
        for member in self.running.values() {
            *loads.entry(member).or_default() += 1;
        }

        let is_shared = loads.len() == members.min(shards);
        self.served() == shards && is_shared && loads.values().all(|load| *load <= shards.div_ceil(members))
    }
}

fn start_etcd(members: usize) -> anyhow::Result<RestCost> {
    let mut processes = Processes::new()?;
    let client_url = |n: usize| format!("http://127.1.0.{}:2379", n + 1);
    let peer_url = |n: usize| format!("http://127.1.0.{}:2380", n + 1);
    let peers: Vec<_> = (0..ETCD_SERVERS).map(|n| format!("e{n}={}", peer_url(n))).collect();

    for n in 0..ETCD_SERVERS {
        let name = format!("e{n}");
        let mut command = processes.lab.command(HOST, "etcd")?;
        command.args(["--name", &name, "--initial-cluster", &peers.join(",")]);
        command.args(["--listen-client-urls", &client_url(n), "--advertise-client-urls", &client_url(n)]);
        command.args(["--listen-peer-urls", &peer_url(n), "--initial-advertise-peer-urls", &peer_url(n)]);
        command.arg("--data-dir").arg(processes.scratch.path().join(&name));
        processes.start(&name, command)?;
    }

    for n in 0..members {
        let etcdctl = |processes: &Processes| -> anyhow::Result<Command> {
            let mut command = processes.lab.command(HOST, "etcdctl")?;
            command.env("ETCDCTL_API", "3");
            command.args(["--endpoints", &client_url(n % ETCD_SERVERS), "--command-timeout=30s", "lease"]);
            Ok(command)
        };

        // It prints `lease ID granted with TTL(2s)`. That is as long as a lease of flip.
        let granted = etcdctl(&processes)?.args(["grant", "2"]).output()?;
        let granted = String::from_utf8_lossy(&granted.stdout);
        let lease = granted.split(' ').nth(1).context("etcd has granted no lease")?;

        let name = format!("n{n}");
        let mut command = etcdctl(&processes)?;
        command.args(["keep-alive", lease]);
        processes.start(&name, command)?;
        processes.until_line("a lease is renewed", |line| line.name == name)?;
    }
    rest_cost(&processes)
}

fn rest_cost(processes: &Processes) -> anyhow::Result<RestCost> {
    let totals = || -> anyhow::Result<(Duration, u64)> {
        let cpu = processes.running.values().map(|process| process.cpu_precise()).sum::<Result<_, _>>()?;
        Ok((cpu, processes.packets()?))
    };

    // A rate is measured over a fixed time, so there is no event to wait for.
    std::thread::sleep(SETTLE_PERIOD);
    let (cpu_before, packets_before) = totals()?;
    std::thread::sleep(COUNTING_PERIOD);
    let (cpu, packets) = totals()?;

    let seconds = COUNTING_PERIOD.as_secs_f64();
    Ok(RestCost {
        cpu_ms: (cpu - cpu_before).as_secs_f64() * 1e3 / seconds,
        packets: (packets - packets_before) as f64 / seconds,
    })
}

//! Measures what daemons cost while nothing happens: flip with a holder, a standby and an arbiter,
//! and keepalived with a master and a backup.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use flip_core::config::IsolationPolicy;
use serde_json::json;

use crate::cluster::ClusterSpec;
use crate::keepalived::{Keepalived, Spec};
use crate::lab::{Lab, Process, Who};
use crate::probe::wait_held;
use crate::spread::Spread;
use crate::vip_bench;

/// The limit of every wait.
const LIMIT: Duration = Duration::from_secs(120);

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// How many times in a row each cluster is measured.
    pub runs: usize,
    /// The numbers of addresses of the holder.
    pub addresses: Vec<usize>,
    /// How many connections the firewall of flip's holder tracks.
    pub connections: u16,
    /// How long a cluster gets to come to rest.
    pub settle: Duration,
    /// The length of one measurement.
    pub span: Duration,
    /// The profile of flip.
    pub profile: String,
    /// The policies of flip's addresses.
    pub policies: Vec<IsolationPolicy>,
    /// keepalived's `advert_int`.
    pub advert: Duration,
}

/// Measures everything, and prints Markdown.
///
/// # Errors
/// When a lab cannot be built, keepalived is missing, or a cluster does not settle.
pub fn run(options: &Options, flip: &Path) -> anyhow::Result<()> {
    println!("Median (least to greatest) of {} times {:?}.\n", options.runs, options.span);
    println!("| addresses | | processor time, ms a second | wake-ups a second | packets a second |");
    println!("| ---: | --- | ---: | ---: | ---: |");
    for &count in &options.addresses {
        for &isolated in &options.policies {
            let spec = ClusterSpec::new(2, 0, &options.profile);
            let spec = ClusterSpec { arbiters: 1, isolated: Some(isolated), ..spec };
            let cluster = vip_bench::start(spec, count, &json!({}), flip)?;
            // Watching the status of many items would keep the daemons busy.
            let last = vip_bench::address(count.saturating_sub(1)).into();
            wait_held(cluster.lab(), last, LIMIT, |hosts| *hosts == [0].into())?;
            let daemons = (0..3).map(|n| cluster.process(n)).collect::<anyhow::Result<Vec<_>>>()?;
            track_connections(cluster.lab(), last, options.connections)?;
            let costs = measure(cluster.lab(), &daemons, options)?;
            ensure!(cluster.lab().addresses(Who::Host(0))?.len() > count, "flip has lost addresses");
            let policy = format!("{isolated:?}").to_lowercase();
            for (role, cost) in ["holder", "standby", "arbiter"].into_iter().zip(costs) {
                let (cpu, wake_ups) = (Spread::new(cost.cpu, 2), Spread::new(cost.wake_ups, 0));
                let (profile, packets) = (&options.profile, Spread::new(cost.packets, 1));
                println!(
                    "| {count} | flip `{profile}`, `{policy}`: {role} | {cpu} | {wake_ups} | {packets} |"
                );
            }
        }
        let lab = Lab::new(2)?;
        let spec = Spec { advert: options.advert, excluded: count.saturating_sub(1), ..Spec::default() };
        let keepalived = Keepalived::start(&lab, &spec)?;
        keepalived.wait_settled(LIMIT)?;
        let costs = measure(&lab, &[keepalived.process(0)?, keepalived.process(1)?], options)?;
        ensure!(lab.addresses(Who::Host(0))?.len() > count, "keepalived lacks addresses");
        // Adding many addresses can take it longer than its backup waits.
        ensure!(costs[1].packets.iter().all(|sent| *sent < 1.0), "keepalived is not at rest; raise --advert");
        for (role, cost) in ["master", "backup"].into_iter().zip(costs) {
            // Its work is done by a child, whose wake-ups are not counted.
            let (cpu, packets) = (Spread::new(cost.cpu, 2), Spread::new(cost.packets, 1));
            println!("| {count} | keepalived, {:?}: {role} | {cpu} | | {packets} |", options.advert);
        }
    }
    Ok(())
}

/// Gives the first host a stateful firewall that tracks so many flows of UDP. They need no sockets.
fn track_connections(lab: &Lab, address: IpAddr, count: u16) -> anyhow::Result<()> {
    if count == 0 {
        return Ok(());
    }

    let firewall = "nft 'table inet own { chain input { type filter hook input priority 0; ct state established accept; }; }' &&
                    echo 3600 >/proc/sys/net/netfilter/nf_conntrack_udp_timeout";
    ensure!(
        lab.command(Who::Host(0), "sh")?.args(["-c", firewall]).status()?.success(),
        "cannot set up a firewall"
    );

    let socket = lab.enter(Who::Client, || UdpSocket::bind("0.0.0.0:0"))??;
    for port in (1..=count).map(|n| u16::MAX - n + 1) {
        socket.send_to(&[], (address, port))?;
    }

    let tracked =
        lab.enter(Who::Host(0), || std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count"))??;
    ensure!(
        tracked.trim().parse::<u32>()? >= u32::from(count) * 9 / 10,
        "only {tracked} connections are tracked"
    );
    Ok(())
}

/// What a daemon needed per second, in each measurement.
#[derive(Clone, Default)]
struct Cost {
    /// In milliseconds.
    cpu: Vec<f64>,
    wake_ups: Vec<f64>,
    packets: Vec<f64>,
}

/// flip's threads come and go, and keepalived works in a child. Each count misses one of these.
fn cpu_time(daemon: &Process) -> anyhow::Result<Duration> {
    Ok(daemon.cpu()?.max(daemon.cpu_precise()?))
}

/// The daemons run on the first hosts of the lab.
fn measure(lab: &Lab, daemons: &[&Process], options: &Options) -> anyhow::Result<Vec<Cost>> {
    let read = || -> anyhow::Result<Vec<_>> {
        let sent = |host| lab.traffic(Who::Host(host)).map(|traffic| traffic.packets_out);
        daemons
            .iter()
            .enumerate()
            .map(|(host, daemon)| Ok((cpu_time(daemon)?, daemon.wake_ups()?, sent(host)?)))
            .collect()
    };
    thread::sleep(options.settle);
    let mut costs = vec![Cost::default(); daemons.len()];
    for _ in 0..options.runs {
        let (before, began) = (read()?, Instant::now());
        thread::sleep(options.span);
        let (after, seconds) = (read()?, began.elapsed().as_secs_f64());
        for ((cost, before), after) in costs.iter_mut().zip(before).zip(after) {
            cost.cpu.push(after.0.saturating_sub(before.0).as_secs_f64() * 1000.0 / seconds);
            cost.wake_ups.push(after.1.saturating_sub(before.1) as f64 / seconds);
            cost.packets.push(after.2.saturating_sub(before.2) as f64 / seconds);
        }
    }
    Ok(costs)
}

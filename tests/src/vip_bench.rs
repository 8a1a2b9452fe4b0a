//! Measures the cost of addresses, and how fast they answer again: after a death, while they are
//! renewed, and in a planned move.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use flip_core::config::IsolationPolicy;
use serde_json::{Value, json};

use crate::cluster::{Cluster, ClusterSpec, name};
use crate::lab::{INTERFACE, Who, vip};
use crate::probe::Probe;
use crate::spread::Spread;
use crate::takeover::{Steps, takeover};

/// The limit of every wait.
const LIMIT: Duration = Duration::from_secs(120);
/// The number of addresses that are used of each network of 256. It leaves out the first and the
/// last one.
const PER_BYTE: usize = 250;

/// The options of the benchmark.
#[derive(Clone, Debug)]
pub struct Options {
    /// The number of runs.
    pub runs: usize,
    /// The numbers of addresses of the host that dies.
    pub addresses: Vec<usize>,
    /// The number of addresses that are renewed.
    pub renewed: usize,
    /// How long renewals are watched.
    pub span: Duration,
    /// The profile of flip.
    pub profile: String,
}

/// Measures everything, and prints Markdown.
///
/// # Errors
/// When a lab cannot be built, or a cluster does not settle.
pub fn run(options: &Options, flip: &Path) -> anyhow::Result<()> {
    let Options { runs, profile, .. } = options;
    println!("Median (least to greatest) of {runs} runs, profile {profile}.\n");
    println!(
        "| addresses of the host that died | from the verdict, ms | in a kernel | announced | answered |"
    );
    println!("| --- | --- | --- | --- | --- |");
    for &count in &options.addresses {
        let steps: Vec<_> = (0..*runs).map(|_| takeover(count, profile, flip)).collect::<Result<_, _>>()?;
        for (which, percent) in [("median address", 50), ("the last", 100)] {
            let row = |step: fn(&Steps) -> Duration| {
                let of = |steps: &Vec<Steps>| {
                    let mut times: Vec<_> = steps.iter().map(step).collect();
                    times.sort_unstable();
                    times[(times.len() - 1) * percent / 100]
                };
                Spread::of_millis(&steps.iter().map(of).collect::<Vec<_>>())
            };
            let [there, announced, answered] =
                [row(|steps| steps.there), row(|steps| steps.announced), row(|steps| steps.answered)];
            println!("| {count} | {which} | {there} | {announced} | {answered} |");
        }
    }
    println!("\n| addresses with a lease | processor time, ms a second |");
    println!("| --- | --- |");
    for count in [1, options.renewed] {
        let cpu = (0..*runs).map(|_| renewals(count, options.span, profile, flip));
        let cpu = cpu.collect::<anyhow::Result<Vec<_>>>()?;
        println!("| {count} | {} |", Spread::new(cpu, 2));
    }
    println!("\n| planned move, one datagram a millisecond | lost |");
    println!("| --- | --- |");
    let (there, back) = planned(*runs, profile, flip)?;
    println!("| flip drain | {} |", Spread::new(there, 0));
    println!("| flip undrain | {} |", Spread::new(back, 0));
    Ok(())
}

/// Returns the address number `k`, in the second network of the hosts.
#[must_use]
pub fn address(k: usize) -> Ipv4Addr {
    let byte = |n: usize| u8::try_from(n).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 78, byte(1 + k / PER_BYTE), byte(1 + k % PER_BYTE))
}

/// Starts a cluster whose addresses are all at home on the first host, in a network with room for
/// them. Does not wait for anything. `settings` are those of the addresses: `config` of the
/// cluster.
///
/// # Errors
/// When a lab cannot be built, or a daemon cannot be started.
pub fn start(spec: ClusterSpec, count: usize, settings: &Value, flip: &Path) -> anyhow::Result<Cluster> {
    let hosts = spec.hosts + spec.arbiters;
    let mut config = spec.config();
    let item = |k| json!({ "ip": address(k), "prefer": name(0) });
    config["cluster"]["system"]["ip"]["data"] = (0..count).map(item).collect::<Value>();
    config["cluster"]["config"] = settings.clone();
    let mut cluster = Cluster::prepare(spec, flip)?;
    cluster.set_config(&config)?;
    for who in (0..hosts).map(Who::Host).chain([Who::Client]) {
        let last = match who {
            Who::Host(n) => n + 1,
            Who::Client | Who::Bridge => 100,
        };
        let mut ip = cluster.lab().command(who, "ip")?;
        ip.args(["address", "add", &format!("10.78.0.{last}/16"), "dev", INTERFACE]).stdin(Stdio::null());
        ensure!(cluster.lab().spawn(ip)?.wait(LIMIT)?.success(), "cannot add a network");
    }
    for n in 0..hosts {
        cluster.restart(n)?;
    }
    Ok(cluster)
}

pub(crate) fn cluster(spec: ClusterSpec, count: usize, flip: &Path) -> anyhow::Result<Cluster> {
    let cluster = start(spec, count, &json!({}), flip)?;
    cluster.wait_healthy(LIMIT)?;
    Ok(cluster)
}

/// Returns the processor time of a daemon with `count` addresses under leases, in milliseconds per
/// second.
fn renewals(count: usize, span: Duration, profile: &str, flip: &Path) -> anyhow::Result<f64> {
    let spec =
        ClusterSpec { arbiters: 2, isolated: Some(IsolationPolicy::Drop), ..ClusterSpec::new(1, 0, profile) };
    let cluster = cluster(spec, count, flip)?;
    // By then the announcements of the start are over.
    thread::sleep(Duration::from_secs(8));
    let (before, start) = (cluster.process(0)?.cpu_precise()?, Instant::now());
    thread::sleep(span);
    let used = cluster.process(0)?.cpu_precise()? - before;
    let held = cluster.lab().addresses(Who::Host(0))?;
    let lost = (0..count).filter(|k| !held.contains(&address(*k).into())).count();
    ensure!(lost == 0, "{lost} of {count} addresses were not renewed");
    Ok(used.as_secs_f64() * 1000.0 / start.elapsed().as_secs_f64())
}

/// Returns how many datagrams a client loses in each run while its address moves away, and while it
/// moves back.
fn planned(runs: usize, profile: &str, flip: &Path) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let cluster = Cluster::start(ClusterSpec::new(3, 1, profile), flip)?;
    cluster.wait_healthy(LIMIT)?;
    let (mut there, mut back) = (Vec::new(), Vec::new());
    for _ in 0..runs {
        for (what, lost) in [("drain", &mut there), ("undrain", &mut back)] {
            let probe = Probe::start(cluster.lab(), vip(0), Duration::from_millis(1))?;
            thread::sleep(Duration::from_secs(1));
            let from = probe.mark();
            let state = cluster.socket(0);
            let state = state.parent().and_then(Path::parent).context("a socket in a state dir")?;
            let mut tool = Command::new(flip);
            tool.args([what, &name(0), "--id", &name(0), "--state-dir"]).arg(state).stdout(Stdio::null());
            ensure!(tool.status()?.success(), "flip {what} failed");
            let away = what == "drain";
            cluster.wait_for(0, LIMIT, |status| {
                let holders = &status.items[0].holders;
                matches!(&holders[..], [one] if (one.server != name(0)) == away)
            })?;
            thread::sleep(Duration::from_secs(1));
            let to = probe.mark();
            let report = probe.stop()?;
            lost.push(report.outages(from, to).iter().map(|outage| outage.lost as f64).sum::<f64>() + 0.0);
        }
    }
    Ok((there, back))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_differ() {
        let all: std::collections::BTreeSet<_> = (0..1000).map(address).collect();
        assert_eq!(all.len(), 1000);
        assert!(all.iter().all(|address| !matches!(address.octets()[3], 0 | 255)));
    }
}

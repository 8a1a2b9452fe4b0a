//! The demo with real addresses: servers in network namespaces, and a client that probes one of the
//! addresses continuously.

use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use flip_lab::cluster::{Cluster, ClusterSpec};
use flip_lab::lab::{Who, available, vip};
use flip_lab::probe::{Probe, Report, wait_held};
use rustix::thread::{CapabilitySet, capabilities};

use super::{STEP_TIMEOUT, format_duration, print_status, print_step};

/// How often the client sends a datagram.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);
/// How long the client keeps probing after an address has arrived.
const SETTLE_DELAY: Duration = Duration::from_millis(300);
/// The server that fails, which is the home of the first address.
const HOME: usize = 0;
/// The server whose status is shown.
const OBSERVER: usize = 2;

/// Builds the namespaces and their network, or returns a short reason why that is impossible here.
pub fn prepare(binary: &Path, profile: &str) -> anyhow::Result<Cluster> {
    ensure!(rustix::process::geteuid().is_root(), "network namespaces require root");
    let held = capabilities(None)?.effective;
    for (capability, name) in [
        (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
        (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
        (CapabilitySet::NET_RAW, "CAP_NET_RAW"),
    ] {
        ensure!(held.contains(capability), "{name} is missing");
    }

    ensure!(available().is_ok(), "nftables is not installed");
    // Three servers share two addresses.
    Cluster::prepare(ClusterSpec::new(3, 2, profile), binary).map_err(|error| {
        let causes: Vec<_> = error.chain().map(ToString::to_string).collect();
        // The last two are the operation and the kernel's error.
        anyhow!(causes[causes.len().saturating_sub(2)..].join(": "))
    })
}

pub fn run(mut cluster: Cluster) -> anyhow::Result<()> {
    let ip = vip(0);
    let profile = &cluster.spec().profile;
    writeln!(io::stdout(), "Three servers in network namespaces, with the profile {profile}.")?;

    let interval = PROBE_INTERVAL.as_millis();
    print_step(&format!("The servers are starting. A client probes {ip} every {interval} ms."))?;
    for host in 0..cluster.lab().hosts() {
        cluster.restart(host)?;
    }
    show_at_home(&cluster)?;
    let probe = Probe::start(cluster.lab(), ip, PROBE_INTERVAL)?;
    probe.wait_answered(STEP_TIMEOUT)?;

    print_step(&format!("h{HOME} loses power. The other servers declare it down and take over."))?;
    let power_lost_at = probe.mark();
    // Suspend the daemon first. If it outlived its link even briefly, it would release the
    // addresses, which a host without power cannot do.
    cluster.stop(HOME)?;
    cluster.lab().unplug(HOME)?;
    cluster.kill(HOME)?;
    print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?;
    std::thread::sleep(SETTLE_DELAY);

    print_step(&format!("h{HOME} is powered on again and reacquires its address."))?;
    let power_back_at = probe.mark();
    // A host that loses its power also loses its addresses.
    cluster.lab().delete_address(Who::Host(HOME), ip)?;
    cluster.lab().plug(HOME)?;
    cluster.restart(HOME)?;
    show_at_home(&cluster)?;
    std::thread::sleep(SETTLE_DELAY);

    print_step(&format!("h{HOME} is stopped (SIGTERM) and hands over its address before exiting."))?;
    let sigterm_at = probe.mark();
    cluster.term(HOME)?;
    let exit = cluster.wait_exit(HOME, STEP_TIMEOUT)?;
    ensure!(exit.success(), "h{HOME} exited with {exit}\n{}", cluster.log(HOME));
    print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?;
    std::thread::sleep(SETTLE_DELAY);
    let end = probe.mark();

    let report = probe.stop()?;
    print_step(&format!("The client received {} replies to {} requests:", report.answered(), report.sent()))?;
    for (what, from, to) in [
        ("power lost", power_lost_at, power_back_at),
        ("power back", power_back_at, sigterm_at),
        ("SIGTERM", sigterm_at, end),
    ] {
        let outage = format_duration(report.outage(from, to));
        let served = describe_responders(&report, from, to);
        writeln!(io::stdout(), "    {what:10}  no answer for {outage:>7}  ({served})")?;
    }
    Ok(())
}

/// Waits until the cluster is healthy and the address is at home alone, and shows that.
fn show_at_home(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.wait_healthy(STEP_TIMEOUT)?;
    wait_held(cluster.lab(), vip(0), STEP_TIMEOUT, |hosts| hosts.iter().eq([&HOME]))
        .context("waiting for the address to fail back")?;
    Ok(print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?)
}

fn describe_responders(report: &Report, from: Instant, to: Instant) -> String {
    let hosts: Vec<_> =
        report.answered_by(from, to).iter().map(|service| format!("h{}", service.host)).collect();
    format!("answered by {}", hosts.join(", then "))
}

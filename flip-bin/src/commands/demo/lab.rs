//! The demo with real addresses: servers in network namespaces, and a client that asks one of the
//! addresses all the time.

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
/// How long the client goes on after an address has arrived.
const SETTLE_DELAY: Duration = Duration::from_millis(300);
/// The server that fails, which is the home of the first address.
const HOME: usize = 0;
/// The server whose status is shown.
const OBSERVER: usize = 2;

/// Builds the namespaces and their network, or says in a few words why this machine cannot.
pub fn prepare(binary: &Path, profile: &str) -> anyhow::Result<Cluster> {
    ensure!(rustix::process::geteuid().is_root(), "network namespaces need root");
    let held = capabilities(None)?.effective;
    for (capability, name) in [
        (CapabilitySet::SYS_ADMIN, "CAP_SYS_ADMIN"),
        (CapabilitySet::NET_ADMIN, "CAP_NET_ADMIN"),
        (CapabilitySet::NET_RAW, "CAP_NET_RAW"),
    ] {
        ensure!(held.contains(capability), "root lacks {name} here");
    }
    ensure!(available().is_ok(), "nftables is not installed");
    Cluster::prepare(ClusterSpec::new(3, 2, profile), binary).map_err(|error| {
        let causes: Vec<_> = error.chain().map(ToString::to_string).collect();
        // The last two say what was tried, and what the kernel answered.
        anyhow!(causes[causes.len().saturating_sub(2)..].join(": "))
    })
}

pub fn run(mut cluster: Cluster) -> anyhow::Result<()> {
    let (ip, profile) = (vip(0), &cluster.spec().profile);
    writeln!(io::stdout(), "Three servers in network namespaces, with the profile {profile}.")?;
    print_step(&format!("They start. A client asks {ip} every {} ms.", PROBE_INTERVAL.as_millis()))?;
    (0..cluster.lab().hosts()).try_for_each(|n| cluster.restart(n))?;
    show_at_home(&cluster)?;
    let probe = Probe::start(cluster.lab(), ip, PROBE_INTERVAL)?;
    probe.wait_answered(STEP_TIMEOUT)?;

    print_step(&format!("h{HOME} loses power. The others agree that it is down, and take over."))?;
    let dead = probe.mark();
    // The daemon is suspended first: if it lived a moment longer than its link, it would release
    // the addresses.
    cluster.stop(HOME)?;
    cluster.lab().unplug(HOME)?;
    cluster.kill(HOME)?;
    print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?;
    std::thread::sleep(SETTLE_DELAY);

    print_step(&format!("h{HOME} has power again, and takes its address back."))?;
    let back = probe.mark();
    // A host that loses its power also loses its addresses.
    cluster.lab().delete_address(Who::Host(HOME), ip)?;
    cluster.lab().plug(HOME)?;
    cluster.restart(HOME)?;
    show_at_home(&cluster)?;
    std::thread::sleep(SETTLE_DELAY);

    print_step(&format!("h{HOME} is stopped (SIGTERM), and hands its address over first."))?;
    let term = probe.mark();
    cluster.term(HOME)?;
    let exit = cluster.wait_exit(HOME, STEP_TIMEOUT)?;
    ensure!(exit.success(), "h{HOME} ended with {exit}\n{}", cluster.log(HOME));
    print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?;
    std::thread::sleep(SETTLE_DELAY);
    let end = probe.mark();

    let seen = probe.stop()?;
    print_step(&format!("The client got {} answers to {} requests:", seen.answered(), seen.sent()))?;
    for (what, from, to) in [("power lost", dead, back), ("power back", back, term), ("SIGTERM", term, end)] {
        let (outage, served) = (format_duration(seen.outage(from, to)), describe_responders(&seen, from, to));
        writeln!(io::stdout(), "    {what:10}  no answer for {outage:>7}  ({served})")?;
    }
    Ok(())
}

/// Waits until the cluster is healthy and the address is at home alone, and shows that.
fn show_at_home(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.wait_healthy(STEP_TIMEOUT)?;
    wait_held(cluster.lab(), vip(0), STEP_TIMEOUT, |hosts| hosts.iter().eq([&HOME]))
        .context("waiting for the address to come home")?;
    Ok(print_status(&cluster.wait_settled(STEP_TIMEOUT)?[&OBSERVER])?)
}

fn describe_responders(seen: &Report, from: Instant, to: Instant) -> String {
    let hosts: Vec<_> =
        seen.answered_by(from, to).iter().map(|service| format!("h{}", service.host)).collect();
    format!("answered by {}", hosts.join(", then "))
}

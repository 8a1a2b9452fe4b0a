//! Counts the ARP packets that a server sends: many switches shut a port that sends more than 15 in
//! a second.

use std::fmt::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::cluster::ClusterSpec;
use crate::keepalived;
use crate::lab::{INTERFACE, Lab, Process, Scratch, Tap, Who};
use crate::until::until;
use crate::vip_bench::{address, start};

/// The limit of every wait.
const LIMIT: Duration = Duration::from_secs(60);
/// The time after a takeover in which the busiest second is sought.
const TAKEOVER: Duration = Duration::from_secs(30);
/// The host that has the addresses first, and the one that takes them over.
const HOLDER: usize = 0;
const NEXT: usize = 1;

/// Measures servers with these numbers of addresses, and prints Markdown. `rest` is the time over
/// which packets are counted when all is well.
///
/// # Errors
/// When a lab cannot be built, or the addresses do not move.
pub fn run(counts: &[usize], rest: Duration, flip: &Path) -> anyhow::Result<()> {
    println!("| addresses | | ARP packets in the busiest second of a takeover | a second at rest |");
    println!("| ---: | --- | ---: | ---: |");
    for &count in counts {
        let cluster = start(
            ClusterSpec { arbiters: 1, ..ClusterSpec::new(2, 0, "balanced") },
            count,
            &json!({}),
            flip,
        )?;
        cluster.wait_healthy(LIMIT)?;
        row(count, "flip", measure(cluster.lab(), count, rest)?);
        drop(cluster);
        let lab = Lab::new(2)?;
        let running = start_keepalived(&lab, count)?;
        row(count, "keepalived", measure(&lab, count, rest)?);
        drop(running);
    }
    Ok(())
}

fn row(count: usize, program: &str, (most, each_second): (usize, f64)) {
    println!("| {count} | {program} | {most} | {each_second:.1} |");
}

/// Starts keepalived with its default settings on two hosts. One instance has all addresses,
/// because there are 255 at most.
fn start_keepalived(lab: &Lab, count: usize) -> anyhow::Result<(Vec<Process>, Scratch)> {
    keepalived::available().map_err(anyhow::Error::msg)?;
    let (mut all, scratch) = (Vec::new(), Scratch::new()?);
    for host in [HOLDER, NEXT] {
        let mut config = format!(
            "vrrp_instance V {{\n  state BACKUP\n  interface {INTERFACE}\n  virtual_router_id 7\n  priority {}\n  \
             virtual_ipaddress {{\n",
            200 - host
        );
        for k in 0..count {
            let _ = writeln!(config, "    {}/32", address(k));
        }
        let config = scratch.write(&format!("h{host}.conf"), &(config + "  }\n}\n"))?;
        let mut command = lab.command(Who::Host(host), "keepalived")?;
        command.args(["-n", "-l", "-P", "-f"]).arg(config);
        for (flag, suffix) in [("-p", "pid"), ("-r", "vrrp"), ("-c", "checkers")] {
            command.arg(flag).arg(scratch.path().join(format!("h{host}.{suffix}")));
        }
        let log = scratch.log(&format!("h{host}.log"))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        all.push(lab.spawn(command)?);
    }
    Ok((all, scratch))
}

/// Cuts the holder off. Returns how many ARP packets the other host sends in the busiest second
/// after that, and how many a second later on.
fn measure(lab: &Lab, count: usize, rest: Duration) -> anyhow::Result<(usize, f64)> {
    let has_all = |host| {
        let there = lab.addresses(Who::Host(host)).unwrap_or_default();
        (0..count).all(|k| there.contains(&address(k).into()))
    };
    let holds = |host| until("all addresses on one host", LIMIT, String::new, || has_all(host));
    holds(HOLDER);
    let show = || Command::new("ip").args(["-o", "link", "show", "dev", INTERFACE]).output();
    let link = String::from_utf8(lab.enter(Who::Host(NEXT), show)??.stdout)?;
    let mac = link.split("link/ether ").nth(1).and_then(|rest| rest.split(' ').next()).context("no link")?;
    let mac: Vec<_> = mac.split(':').map(|byte| u8::from_str_radix(byte, 16)).collect::<Result<_, _>>()?;
    let tap = lab.tap(Who::Host(NEXT))?;
    lab.cut(HOLDER)?;
    holds(NEXT);
    let taken = sent(&tap, &mac, TAKEOVER);
    let second = |from: &Instant| {
        taken.iter().filter(|at| (*from..*from + Duration::from_secs(1)).contains(*at)).count()
    };
    let most = taken.iter().map(second).max().unwrap_or(0);
    let later = sent(&tap, &mac, rest).len();
    ensure!(has_all(NEXT), "the addresses moved again");
    Ok((most, later as f64 / rest.as_secs_f64()))
}

/// Returns when the host with this hardware address sent ARP packets, after some time.
fn sent(tap: &Tap, mac: &[u8], span: Duration) -> Vec<Instant> {
    std::thread::sleep(span);
    let is_sent = |frame: &[u8]| frame.get(6..12) == Some(mac) && frame.get(12..14) == Some(&[8, 6]);
    tap.take().into_iter().filter(|(_, frame)| is_sent(frame)).map(|(at, _)| at).collect()
}

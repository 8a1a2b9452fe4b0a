//! Measures what daemons cost while nothing happens: flip with a holder, a standby and an arbiter,
//! and keepalived with a master and a backup.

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
    println!("| addresses | | processor time, ms a second | wake-ups a second |");
    println!("| ---: | --- | ---: | ---: |");
    for &count in &options.addresses {
        for &isolated in &options.policies {
            let spec = ClusterSpec::like_init(2, 0, &options.profile);
            let spec = ClusterSpec { arbiters: 1, isolated: Some(isolated), ..spec };
            let cluster = vip_bench::start(spec, count, &json!({}), flip)?;
            // Watching the status of many items would keep the daemons busy.
            let last = vip_bench::address(count.saturating_sub(1)).into();
            wait_held(cluster.lab(), last, LIMIT, |hosts| *hosts == [0].into())?;
            let daemons = (0..3).map(|n| cluster.process(n)).collect::<anyhow::Result<Vec<_>>>()?;
            let costs = measure(&daemons, options)?;
            ensure!(cluster.lab().addresses(Who::Host(0))?.len() > count, "flip has lost addresses");
            let policy = format!("{isolated:?}").to_lowercase();
            for (role, cost) in ["holder", "standby", "arbiter"].into_iter().zip(costs) {
                let (cpu, wake_ups) = (Spread::new(cost.cpu, 2), Spread::new(cost.wake_ups, 0));
                println!("| {count} | flip `{}`, `{policy}`: {role} | {cpu} | {wake_ups} |", options.profile);
            }
        }
        let lab = Lab::new(2)?;
        let spec = Spec { advert: options.advert, excluded: count.saturating_sub(1), ..Spec::default() };
        let keepalived = Keepalived::start(&lab, &spec)?;
        keepalived.wait_settled(LIMIT)?;
        let costs = measure(&[keepalived.process(0)?, keepalived.process(1)?], options)?;
        ensure!(lab.addresses(Who::Host(0))?.len() > count, "keepalived lacks addresses");
        for (role, cost) in ["master", "backup"].into_iter().zip(costs) {
            // Its work is done by a child, whose wake-ups are not counted.
            println!(
                "| {count} | keepalived, {:?}: {role} | {} | |",
                options.advert,
                Spread::new(cost.cpu, 2)
            );
        }
    }
    Ok(())
}

/// What a daemon needed per second, in each measurement.
#[derive(Clone, Default)]
struct Cost {
    /// In milliseconds.
    cpu: Vec<f64>,
    wake_ups: Vec<f64>,
}

fn measure(daemons: &[&Process], options: &Options) -> anyhow::Result<Vec<Cost>> {
    let read = || -> anyhow::Result<Vec<_>> {
        daemons.iter().map(|daemon| Ok((daemon.cpu_precise()?, daemon.wake_ups()?))).collect()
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
        }
    }
    Ok(costs)
}

//! Does one measurement at a time: with fresh probes, one fault and one figure.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

use super::subject::{HOSTS, Kind, Subject, VIPS};
use super::{Options, What};
use crate::busy::BusyLoops;
use crate::lab::{Traffic, Who, vip};
use crate::probe::{Holders, Probe, Report};
use crate::spread::Spread;

/// How often the client sends a datagram.
const EACH: Duration = Duration::from_millis(1);
/// How often it sends a datagram while seven labs run at once.
const SELDOM: Duration = Duration::from_millis(2);
/// How long the client must have had answers before a fault.
const SERVED_BEFORE: Duration = Duration::from_millis(500);
/// How long it must have them again afterwards. A second outage may follow the first answers, as
/// when two standbys have taken over.
const SERVED_AFTER: Duration = Duration::from_secs(3);
/// If no host takes an address within this time, none will.
const NEVER: Duration = Duration::from_secs(15);
/// The announcements of a start are over after this.
const CALM: Duration = Duration::from_secs(6);

/// How long after its onset loss could be taken for a dead link.
const ONSET_SPAN: Duration = Duration::from_secs(12);
/// The most labs that run at the same time.
const MAX_LABS: usize = 25;

/// The group of the client while the network is split: that of host 0, or that of the others.
const MINORITY: usize = 0;
const MAJORITY: usize = 1;

/// The figures of all runs.
#[derive(Default)]
pub struct Figures {
    /// The client's longest outage in each run.
    pub outages: Vec<Duration>,
    /// How often a host took an address in each run.
    pub moves: Option<Vec<f64>>,
    /// A remark for the table.
    pub remark: String,
}

pub fn measure(what: What, kind: &Kind, options: &Options, flip: &Path) -> anyhow::Result<Figures> {
    match what {
        What::HostCut => one_by_one(kind, options, flip, host_cut),
        What::Sigterm => one_by_one(kind, options, flip, sigterm),
        What::Sigkill => one_by_one(kind, options, flip, sigkill),
        What::Deaf => one_by_one(kind, options, flip, deaf),
        What::LossOnset => loss_onsets(kind, options, flip),
        What::Loss20 => at_once(kind, options, flip, |subject, _| loss(subject, 20, options.span)),
        What::Loss40 => at_once(kind, options, flip, |subject, _| loss(subject, 40, options.span)),
        What::Heal => {
            at_once(kind, options, flip, |subject, delay| heal(subject, MAJORITY, delay, options.span))
        }
        What::HealMinority => {
            at_once(kind, options, flip, |subject, delay| heal(subject, MINORITY, delay, options.span))
        }
        What::Busy => one_by_one(kind, options, flip, |subject| busy(subject, options.span)),
        What::Idle => idle(kind, flip),
    }
}

/// The result of one run: the outage, the number of moves if it matters, and a remark.
struct Run {
    /// None if the run does not count.
    outage: Option<Duration>,
    moves: Option<f64>,
    remark: Option<String>,
}

impl Run {
    fn outage(outage: Duration) -> Self {
        Self { outage: Some(outage), moves: None, remark: None }
    }
}

fn collect(runs: Vec<Run>) -> Figures {
    let mut remarks: Vec<_> = runs.iter().filter_map(|run| run.remark.clone()).collect();
    remarks.sort();
    let mut counted: Vec<(String, usize)> = Vec::new();
    for remark in remarks {
        match counted.last_mut() {
            Some((last, count)) if *last == remark => *count += 1,
            _ => counted.push((remark, 1)),
        }
    }
    Figures {
        outages: runs.iter().filter_map(|run| run.outage).collect(),
        moves: runs.iter().map(|run| run.moves).collect(),
        remark: counted.iter().map(|(what, n)| format!("{n} × {what}")).collect::<Vec<_>>().join(", "),
    }
}

/// Does runs that must not disturb each other, one after the other in one lab, at different moments
/// of the probe cycle.
fn one_by_one(
    kind: &Kind,
    options: &Options,
    flip: &Path,
    each: impl Fn(&mut Subject) -> anyhow::Result<Run>,
) -> anyhow::Result<Figures> {
    let mut subject = Subject::start(kind, flip)?;
    thread::sleep(CALM);

    let mut runs = Vec::new();
    for run in 0..options.runs {
        thread::sleep(Duration::from_millis(1000 + 71 * run as u64));
        runs.push(each(&mut subject)?);
        subject.wait_home()?;
    }
    Ok(collect(runs))
}

/// Does long runs at the same time, each in a lab of its own. Each gets another delay below a
/// second, so that the runs together meet all moments between two advertisements.
fn at_once(
    kind: &Kind,
    options: &Options,
    flip: &Path,
    each: impl Fn(&mut Subject, Duration) -> anyhow::Result<Run> + Sync,
) -> anyhow::Result<Figures> {
    let delay = |run: usize| Duration::from_secs_f64(run as f64 / options.runs as f64);
    let run = |run| each(&mut Subject::start(kind, flip)?, delay(run));
    Ok(collect(side_by_side(options.runs, run)?))
}

/// Calls `run` with each number below `runs`, in threads.
fn side_by_side<T: Send>(
    runs: usize,
    run: impl Fn(usize) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    let threads = runs.min(MAX_LABS);
    let share_of = |first| (first..runs).step_by(threads).map(&run).collect::<anyhow::Result<Vec<_>>>();

    thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|first| scope.spawn(move || share_of(first))).collect();
        let mut results = Vec::new();
        for thread in threads {
            results.extend(thread.join().map_err(|_| anyhow!("a run panicked"))??);
        }
        Ok(results)
    })
}

fn host_cut(subject: &mut Subject) -> anyhow::Result<Run> {
    let (run, _) = fault(subject, SERVED_AFTER, |subject| subject.lab().cut(0))?;
    subject.lab().heal()?;
    Ok(run)
}

fn sigterm(subject: &mut Subject) -> anyhow::Result<Run> {
    let (run, _) = fault(subject, SERVED_AFTER, Subject::terminate)?;
    subject.restart()?;
    Ok(run)
}

fn sigkill(subject: &mut Subject) -> anyhow::Result<Run> {
    // The announcements are repeated after 1 s and 5 s.
    let (mut run, seen) = fault(subject, CALM, Subject::kill)?;
    if run.remark.is_none() {
        let end = Instant::now();
        let last = seen.answered_by(end - 2 * CALM, end).last().map(|service| service.host);
        let remark = if last == Some(0) { "the dead daemon's address wins" } else { "the new holder wins" };
        run.remark = Some(remark.to_owned());
    }
    subject.restart()?;
    Ok(run)
}

fn deaf(subject: &mut Subject) -> anyhow::Result<Run> {
    let (run, _) = fault(subject, SERVED_AFTER, |subject| subject.lab().deafen(0))?;
    subject.lab().heal()?;
    Ok(run)
}

/// Measures the outage of the client of `vip(0)` after a fault at its holder. The run counts only if
/// the client had answers before the fault, and has them again for `rest`.
fn fault(
    subject: &mut Subject,
    rest: Duration,
    happen: impl FnOnce(&mut Subject) -> anyhow::Result<()>,
) -> anyhow::Result<(Run, Report)> {
    // After the last run's heal, the client may still send to the host that stood in.
    subject.lab().forget_neighbour(Who::Client, vip(0))?;
    let probe = Probe::start(subject.lab(), vip(0), EACH)?;
    ensure!(probe.wait_served(SERVED_BEFORE, NEVER), "the client has no answers before the fault");

    let mark = probe.mark();
    happen(subject)?;
    let taken = subject.taken(NEVER);
    let is_served = probe.wait_served(rest, NEVER);
    let seen = probe.stop()?;

    let remark = match (taken, is_served) {
        (true, true) => None,
        (false, true) => Some("never replaced"),
        (true, false) => Some("replaced, but not served again, so not counted"),
        (false, false) => Some("never replaced, so not counted"),
    };
    let outage = is_served.then(|| seen.outage_since(mark));
    Ok((Run { outage, moves: None, remark: remark.map(str::to_owned) }, seen))
}

/// The client loses nothing. Otherwise its own lost ARP requests, which Linux repeats once a second,
/// would count as outages.
fn loss(subject: &mut Subject, percent: u8, span: Duration) -> anyhow::Result<Run> {
    thread::sleep(CALM);
    let watch = Watch::start(subject)?;
    let from = Instant::now();
    subject.lab().host_loss(percent)?;
    thread::sleep(span);
    let to = Instant::now();
    subject.lab().heal()?;
    watch.stop(from, to)
}

/// Counts the moves after loss has begun. There is no client, so that many labs fit on a machine.
fn loss_onsets(kind: &Kind, options: &Options, flip: &Path) -> anyhow::Result<Figures> {
    let moves = side_by_side(options.runs, |_| {
        let subject = Subject::start(kind, flip)?;
        thread::sleep(CALM);

        let holders = Holders::start(subject.lab())?;
        let from = Instant::now();
        subject.lab().host_loss(40)?;
        thread::sleep(ONSET_SPAN);
        let held = holders.stop()?;
        Ok((0..VIPS).map(|k| held.taken_in(vip(k), from, Instant::now())).sum::<usize>() as f64)
    })?;

    let remark = format!("{} runs with a move", moves.iter().filter(|count| **count > 0.0).count());
    Ok(Figures { moves: Some(moves), remark, ..Figures::default() })
}

/// Puts host 0 alone on one side of a partition, and measures after it has healed. `client` is the
/// side of the client.
fn heal(subject: &mut Subject, client: usize, delay: Duration, span: Duration) -> anyhow::Result<Run> {
    // The announcements that are repeated after a start or a takeover would end the outage.
    thread::sleep(CALM);
    subject.lab().partition(&[&[0], &[1, 2]], client)?;
    ensure!(subject.taken(NEVER), "nobody took over on the larger side");
    thread::sleep(CALM);
    let watch = Watch::start(subject)?;
    thread::sleep(SERVED_BEFORE + delay);
    subject.lab().heal()?;
    // The outage of the partition itself ends here.
    let from = Instant::now();
    thread::sleep(span);
    let mut run = watch.stop(from, Instant::now())?;
    // The number of moves does not matter here.
    run.moves = None;
    Ok(run)
}

/// Measures without any fault while other threads use the processors.
fn busy(subject: &mut Subject, span: Duration) -> anyhow::Result<Run> {
    let watch = Watch::start(subject)?;
    let from = Instant::now();
    let loops = BusyLoops::start(3);
    thread::sleep(span);
    drop(loops);
    watch.stop(from, Instant::now())
}

/// A client of each address, and an observer of the holders.
struct Watch {
    probes: Vec<Probe>,
    holders: Holders,
}

impl Watch {
    fn start(subject: &Subject) -> anyhow::Result<Self> {
        let probes =
            (0..VIPS).map(|k| Probe::start(subject.lab(), vip(k), SELDOM)).collect::<Result<_, _>>()?;
        Ok(Self { probes, holders: Holders::start(subject.lab())? })
    }

    fn stop(self, from: Instant, to: Instant) -> anyhow::Result<Run> {
        let held = self.holders.stop()?;
        let moves: usize = (0..VIPS).map(|k| held.taken_in(vip(k), from, to)).sum();
        let seen = self.probes.into_iter().map(Probe::stop).collect::<Result<Vec<Report>, _>>()?;
        let outage = seen.iter().map(|report| report.outage_within(from, to)).max().context("no probe")?;
        Ok(Run { moves: Some(moves as f64), ..Run::outage(outage) })
    }
}

fn idle(kind: &Kind, flip: &Path) -> anyhow::Result<Figures> {
    let span = Duration::from_secs(20);
    let subject = Subject::start(kind, flip)?;
    thread::sleep(CALM);
    let traffic = || {
        let each = (0..HOSTS).map(|n| subject.lab().traffic(Who::Host(n)));
        each.collect::<anyhow::Result<Vec<Traffic>>>()
    };
    let (before, cpu, begin) = (traffic()?, subject.cpu()?, Instant::now());
    thread::sleep(span);
    let (after, used, took) = (traffic()?, subject.cpu()?, begin.elapsed().as_secs_f64());
    let each = |field: fn(&Traffic) -> u64| {
        let rates = before.iter().zip(&after).map(|(was, is)| (field(is) - field(was)) as f64 / took);
        Spread::new(rates.collect(), 1)
    };
    let share = (used - cpu).as_secs_f64() / took / HOSTS as f64 * 100.0;
    let (packets, bytes) = (each(|t| t.packets_out), each(|t| t.bytes_out));
    Ok(Figures {
        remark: format!(
            "sent per host: {packets} packets/s, {bytes} bytes/s, {share:.2} % of a core per daemon"
        ),
        ..Figures::default()
    })
}

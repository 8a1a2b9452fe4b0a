//! Runs the steps of a benchmark on a cluster of flip-cluster members, under virtual time.
//! `Scenario::take` applies a setting at once. For an event, such as a join or a kill, it does
//! this:
//!
//! 1. It saves the accounts of all members, which count their processor time and traffic.
//! 2. `begin` starts the event.
//! 3. `follow` polls until every shard is served, every member knows the new owners, and nothing
//!    has moved for `QUIET_PERIOD`. It gives up after `patience`. `wait` and `rest` take a fixed
//!    time instead.
//! 4. It reports the difference of the accounts, and the moves that the `Ledger` has recorded.
//!
//! The ledger is the ground truth about which handlers run.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use flip::test::Network;
use flip::{Builder, Cluster, Lease, Profile, Shard, System};
use flip_runtime::clock::thread_cpu_time;
use flip_runtime::os::lock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::ledger::{self, Ledger, StepLedger};
use crate::meter::{Account, Meter};
use crate::report::{AccountChanges, Cost, EventReport, Report, RestReport, rounded};
use crate::step::Step;

pub const SECRET: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
const SEEDS: [&str; 3] = ["10.0.0.1", "10.0.0.2", "10.0.0.3"];
/// The most shards in one system. A scenario with more shards declares several systems.
const SHARDS_PER_SYSTEM: u32 = 10_000;
/// An event is over when all is well, and nothing has moved for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(4);
/// Long enough for each edit of the jobs to get a config of its own.
const JOB_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A cluster whose members all serve the same shards. It needs a runtime with a paused clock.
pub struct Scenario {
    shards: u32,
    network: Network,
    meter: Meter,
    ledger: Arc<Mutex<Ledger>>,
    members: BTreeMap<SocketAddr, Member>,
    /// The pending calls of `join`, which return the new member, and of `leave`, which return none.
    calls: JoinSet<Result<Option<Member>, flip::Error>>,
    /// The number of members that have ever been started.
    started: usize,
    /// The numbers of the members that have left or were killed, the latest one last.
    gone: Vec<usize>,
    /// The system of `Step::Spread`, as one member has declared it.
    jobs: Option<System<String>>,
    /// The numbers of its items.
    job_numbers: Range<usize>,
    /// The number of steps so far, from which new names are made.
    events: u64,
    /// The number of `cut` steps so far.
    cuts: usize,
    profile: Profile,
    /// The longest virtual time that one event may take.
    patience: Duration,
    /// The thread's processor time at which all waiting ends.
    cpu_deadline: Duration,
    /// The cost per member and second in the last `rest` step.
    cost_at_rest: Cost,
}

struct Member {
    number: usize,
    cluster: Cluster,
    systems: Vec<System<Shard>>,
}

/// How far the members have followed an event.
#[derive(Default)]
struct Progress {
    /// The number of handlers that had been started at the last poll.
    seen_starts: u64,
    /// The number of members at the last poll.
    seen_members: usize,
    /// How many members, in the order of `Scenario::members`, have passed `is_informed` since the
    /// last change. They are not checked again.
    informed: usize,
    /// The time from the start of the event until all members were informed.
    known_after: Option<Duration>,
    percent_served: Vec<usize>,
}

impl Scenario {
    #[must_use]
    pub fn new(shards: u32, seed: u64) -> Self {
        let meter = Meter::default();
        let mut ledger = Ledger::default();
        ledger.flush_time = Duration::from_millis(20);

        Self {
            shards,
            network: Network::new(seed).instrumented(Arc::new(meter.clone())),
            meter,
            ledger: Arc::new(Mutex::new(ledger)),
            members: BTreeMap::new(),
            calls: JoinSet::new(),
            started: 0,
            gone: Vec::new(),
            jobs: None,
            job_numbers: 0..0,
            events: 0,
            cuts: 0,
            profile: Profile::default(),
            patience: Duration::from_secs(60),
            cpu_deadline: Duration::MAX,
            cost_at_rest: Cost::default(),
        }
    }

    /// Takes a step. A setting has no report.
    ///
    /// # Errors
    /// If the cluster lacks a member that the step needs.
    pub async fn take(&mut self, step: Step) -> anyhow::Result<Option<Report>> {
        match step {
            Step::Profile(profile) => self.profile = profile,
            Step::FlushTime(time) => lock(&self.ledger).flush_time = time,
            Step::Patience(time) => self.patience = time,
            Step::Budget(time) => self.cpu_deadline = thread_cpu_time() + time,
            Step::Limit(limit) => {
                let mut state = self.meter.state();
                state.limit = limit;
                state.limit_end = None;
            }
            Step::LimitEnd(time) => self.meter.state().limit_end = Some(Instant::now() + time),
            Step::Delay(delay) => self.meter.state().delay = delay,
            event => return self.measure(event).await.map(Some),
        }
        Ok(None)
    }

    #[must_use]
    pub fn is_over_budget(&self) -> bool {
        thread_cpu_time() > self.cpu_deadline
    }

    async fn measure(&mut self, event: Step) -> anyhow::Result<Report> {
        self.meter.reset_longest_turns();
        lock(&self.ledger).step = StepLedger::default();
        let before = self.meter.state().accounts.clone();
        let start = Instant::now();

        let minimum = self.begin(event).await?;
        let progress = self.follow(event, start).await;

        let changes = AccountChanges::new(before, self.meter.state().accounts.clone());
        Ok(match event {
            Step::Rest(_) => Report::Rest(self.rest_report(&changes, start.elapsed())),
            _ => Report::Event(self.event_report(&changes, start, minimum, progress)),
        })
    }

    /// Starts an event, and returns the fewest moves of shards that it needs.
    async fn begin(&mut self, event: Step) -> anyhow::Result<u64> {
        self.events += 1;
        match event {
            Step::Join(count) => {
                self.started += count;
                return Ok(self.start_members((self.started - count..self.started).collect()));
            }
            Step::Return(count) => {
                let first = self.gone.len().checked_sub(count).context("too few members have gone")?;
                let numbers = self.gone.split_off(first);
                // Those that were killed are still cut off.
                self.network.heal();
                lock(&self.ledger).killed.clear();
                return Ok(self.start_members(numbers));
            }
            Step::Leave(count) | Step::Kill(count) | Step::KillVoter(count) => {
                return self.stop_members(event, count);
            }
            Step::Cut(time) => self.cut_off(time).await?,
            Step::Spread(count) => self.spread_jobs(count).await?,
            Step::Add(count) | Step::Remove(count) => self.edit_jobs(event, count).await?,
            Step::Tag => self.newest()?.set_tag("step", self.events).await?,
            Step::Scrape => drop(self.newest()?.metrics().await?),
            _ => {}
        }
        Ok(0)
    }

    fn newest(&self) -> anyhow::Result<&Cluster> {
        let newest = self.members.values().max_by_key(|member| member.number);
        Ok(&newest.context("no member is left")?.cluster)
    }

    async fn cut_off(&mut self, time: Duration) -> anyhow::Result<()> {
        let addr = self.members.keys().cycle().nth(self.cuts).context("no member is left")?;
        self.cuts += 1;

        self.network.isolate(*addr);
        sleep(time).await;
        self.network.heal();
        Ok(())
    }

    async fn spread_jobs(&mut self, count: usize) -> anyhow::Result<()> {
        self.job_numbers = 0..count;
        for member in self.members.values() {
            let handler = |lease: Lease<String>| async move { lease.revoked().await };
            self.jobs = Some(member.cluster.spread("jobs", (0..count).map(job_name), handler).await?);
        }
        Ok(())
    }

    /// Adds new jobs, or removes the oldest ones.
    async fn edit_jobs(&mut self, event: Step, count: usize) -> anyhow::Result<()> {
        let jobs = self.jobs.as_ref().context("there are no jobs; begin with `spread`")?;
        for _ in 0..count {
            if matches!(event, Step::Add(_)) {
                jobs.add(job_name(self.job_numbers.end)).await?;
                self.job_numbers.end += 1;
            } else {
                jobs.remove(&job_name(self.job_numbers.next().context("no job is left")?)).await?;
            }
            sleep(JOB_INTERVAL).await;
        }
        Ok(())
    }

    /// Stops `count` members, and returns how many shards they had.
    fn stop_members(&mut self, event: Step, count: usize) -> anyhow::Result<u64> {
        let loads = self.loads();
        let mut minimum = 0;
        for _ in 0..count {
            let (addr, member) = self.remove_oldest(matches!(event, Step::KillVoter(_)))?;
            minimum += loads[&addr];
            self.gone.push(member.number);

            if matches!(event, Step::Leave(_)) {
                self.calls.spawn(async move { member.cluster.leave().await.map(|()| None) });
            } else {
                // To the others, a member that is cut off and then dropped looks like a crash.
                self.network.isolate(addr);
                lock(&self.ledger).killed.insert(addr);
            }
        }
        Ok(minimum)
    }

    /// Starts members, and returns how many shards they get in an even distribution.
    fn start_members(&mut self, numbers: Vec<usize>) -> u64 {
        let count = numbers.len();
        for number in numbers {
            let builder = Cluster::builder("bench", SECRET)
                .bind(format!("10.0.{}.{}", number / 250, number % 250 + 1))
                .id(format!("m{}", number + 1))
                .seeds(SEEDS)
                .profile(self.profile)
                .network(&self.network);
            self.calls.spawn(join(builder, number, self.shards, Arc::clone(&self.ledger)));
        }

        u64::from(self.shards) * count as u64 / (self.members.len() + count).max(1) as u64
    }

    /// Removes the oldest voter from `members`, or the oldest non-voter if `is_voter` is false. If
    /// there is no such member, as in a small cluster where all vote, it removes the oldest of all.
    fn remove_oldest(&mut self, is_voter: bool) -> anyhow::Result<(SocketAddr, Member)> {
        let state = self.meter.state();
        let preferred = state.accounts.iter().filter(|account| account.is_voter == is_voter);
        let mut candidates = preferred.chain(&state.accounts).filter_map(|account| account.addr);
        candidates.find_map(|addr| self.members.remove_entry(&addr)).context("no member is left")
    }

    /// Waits for the time that the event names, or else until the cluster is at rest.
    async fn follow(&mut self, event: Step, start: Instant) -> Progress {
        let fixed_time = match event {
            Step::Wait(time) | Step::Rest(time) => Some(time),
            _ => None,
        };

        let mut progress = Progress::default();
        while start.elapsed() < fixed_time.unwrap_or(self.patience) && !self.is_over_budget() {
            sleep(POLL_INTERVAL).await;
            self.collect_calls();
            self.update(&mut progress, start.elapsed());

            let is_quiet = progress.known_after.is_some_and(|known| start.elapsed() >= known + QUIET_PERIOD);
            if is_quiet && fixed_time.is_none() {
                break;
            }
        }
        progress
    }

    fn collect_calls(&mut self) {
        while let Some(result) = self.calls.try_join_next() {
            match result.expect("no call panics") {
                Ok(Some(member)) => {
                    self.members.insert(member.cluster.me().addr(), member);
                }
                Ok(None) => {}
                Err(error) => {
                    lock(&self.ledger).step.errors.insert(error.to_string());
                }
            }
        }
    }

    /// Updates `progress` after one poll. Any new handler or member makes all members count as
    /// uninformed again.
    fn update(&self, progress: &mut Progress, elapsed: Duration) {
        let ledger = lock(&self.ledger);
        let is_served = self.calls.is_empty() && ledger.owners.len() == self.shards as usize;
        let has_changed =
            ledger.step.starts != progress.seen_starts || self.members.len() != progress.seen_members;
        if has_changed || !is_served {
            progress.seen_starts = ledger.step.starts;
            progress.seen_members = self.members.len();
            progress.informed = 0;
            progress.known_after = None;
        }

        if is_served {
            let unchecked = self.members.values().skip(progress.informed);
            progress.informed += unchecked.take_while(|member| self.is_informed(member, &ledger)).count();
            if progress.informed == self.members.len() {
                progress.known_after.get_or_insert(elapsed);
            }
        }

        if self.shards > 0 && elapsed.as_secs() > progress.percent_served.len() as u64 {
            let held = ledger.owners.values().filter(|(_, lease)| lease.is_held()).count();
            progress.percent_served.push(held * 100 / self.shards as usize);
        }
    }

    /// Returns whether a member sees all others, and names the right owner of each shard that has
    /// moved.
    fn is_informed(&self, member: &Member, ledger: &Ledger) -> bool {
        if member.cluster.members().len() != self.members.len() {
            return false;
        }

        ledger.step.moved.iter().all(|shard| {
            let system = &member.systems[(shard / SHARDS_PER_SYSTEM) as usize];
            let owner = system.owner(&Shard(shard % SHARDS_PER_SYSTEM));
            owner.is_some_and(|owner| owner.addr() == ledger.owners[shard].0)
        })
    }

    /// Returns the number of shards that each member serves.
    fn loads(&self) -> BTreeMap<SocketAddr, u64> {
        let mut loads: BTreeMap<_, _> = self.members.keys().map(|addr| (*addr, 0)).collect();
        for (owner, _) in lock(&self.ledger).owners.values() {
            if let Some(load) = loads.get_mut(owner) {
                *load += 1;
            }
        }
        loads
    }

    fn rest_report(&mut self, changes: &AccountChanges, elapsed: Duration) -> RestReport {
        let is_member = |account: &Account| account.addr.is_some_and(|addr| self.members.contains_key(&addr));
        let voter = changes.average_cost(elapsed, |account| is_member(account) && account.is_voter);
        let plain = changes.average_cost(elapsed, |account| is_member(account) && !account.is_voter);
        self.cost_at_rest = changes.average_cost(elapsed, is_member);

        let step = &lock(&self.ledger).step;
        RestReport {
            members: self.members.len(),
            voter,
            plain,
            heap_kb: crate::heap::allocated() / 1000 / self.members.len().max(1),
            moved: step.starts,
            lost: step.lost,
            violations: step.violations,
            kinds: changes.frequent_kinds(),
        }
    }

    fn event_report(
        &self,
        changes: &AccountChanges,
        start: Instant,
        minimum: u64,
        progress: Progress,
    ) -> EventReport {
        let (total, _) = changes.cost(|_| true);
        let at_rest = self.cost_at_rest.scaled(start.elapsed().as_secs_f64() * self.members.len() as f64);
        let loads = self.loads();

        let step = &lock(&self.ledger).step;
        EventReport {
            members: self.members.len(),
            cost: total.rounded_excess_over(at_rest),
            streams: changes.sum(|account| account.streams),
            dropped: changes.sum(|account| account.dropped),
            longest_turn_ms: rounded(changes.longest_turn().as_secs_f64() * 1e3),
            moved: step.starts,
            minimum,
            load: [loads.values().min(), loads.values().max()].map(|load| load.copied().unwrap_or_default()),
            served_s: step.last_start.map(|at| rounded((at - start).as_secs_f64())),
            known_s: progress.known_after.map(|after| rounded(after.as_secs_f64())),
            gap_s: rounded(step.longest_gap.as_secs_f64()),
            lost: step.lost,
            violations: step.violations,
            declared_down: changes.new_generations(),
            errors: step.errors.clone(),
            percent_served: progress.percent_served,
            kinds: changes.frequent_kinds(),
        }
    }
}

async fn join(
    builder: Builder,
    number: usize,
    shards: u32,
    ledger: Arc<Mutex<Ledger>>,
) -> Result<Option<Member>, flip::Error> {
    let cluster = builder.join().await?;
    let addr = cluster.me().addr();

    let mut systems = Vec::new();
    for first in (0..shards).step_by(SHARDS_PER_SYSTEM as usize) {
        let ledger = Arc::clone(&ledger);
        let handler = move |lease| ledger::serve(Arc::clone(&ledger), addr, first, lease);
        let count = SHARDS_PER_SYSTEM.min(shards - first);
        systems.push(cluster.shards(&format!("s{first}"), count, handler).await?);
    }
    Ok(Some(Member { number, cluster, systems }))
}

fn job_name(number: usize) -> String {
    format!("job{number}")
}

//! Follows the shards of several `flip-member` processes by the lines that they print.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flip_core::Time;
use flip_runtime::clock;
use flip_tests::processes::{Line, Processes};

const TIMEOUT: Duration = Duration::from_secs(90);

/// The time for which one member has served one shard.
#[derive(Debug)]
struct Tenure {
    member: String,
    token: u64,
    begin: Time,
    end: Option<Time>,
}

/// By shard, all tenures. Lines of different members arrive in any order, so they are judged at the end.
#[derive(Default)]
pub struct Tenures(BTreeMap<u32, Vec<Tenure>>);

impl Tenures {
    fn record(&mut self, line: &Line) {
        let [word @ ("begin" | "end" | "dropped"), shard, token, nanos] =
            line.text.split(' ').collect::<Vec<_>>()[..]
        else {
            return;
        };
        let (token, at) = (token.parse().unwrap(), Time::from_nanos(nanos.parse().unwrap()));

        let tenures = self.0.entry(shard.parse().unwrap()).or_default();
        if word == "begin" {
            tenures.push(Tenure { member: line.name.clone(), token, begin: at, end: None });
        } else {
            tenures.iter_mut().rfind(|tenure| tenure.token == token).expect("it has begun").end = Some(at);
        }
    }

    /// Reads the members' lines until a time.
    pub fn follow(&mut self, processes: &Processes, until: Instant) {
        while let Some(line) = processes.next_line(until) {
            self.record(&line);
        }
    }

    /// Reads the members' lines until all shards are served, and each member has one.
    pub fn follow_until_spread(&mut self, processes: &Processes, shards: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let running = self.0.values().flatten().filter(|tenure| tenure.end.is_none());
            let holders: Vec<_> = running.map(|tenure| &tenure.member).collect();
            if holders.len() == shards
                && BTreeSet::from_iter(holders).into_iter().eq(processes.running.keys())
            {
                return;
            }

            let Some(line) = processes.next_line(deadline) else {
                panic!("the shards do not spread:\n{}", processes.warnings(processes.running.keys()));
            };
            self.record(&line);
        }
    }

    /// Kills a member, which ends its tenures.
    pub fn kill(&mut self, processes: &mut Processes, member: &str) {
        processes.running.remove(member).expect("it runs").kill().unwrap();
        let killed_at = clock::now();

        // Its last lines may still be on their way.
        self.follow(processes, Instant::now() + Duration::from_millis(50));
        for tenure in self.0.values_mut().flatten().filter(|tenure| tenure.member == member) {
            tenure.end.get_or_insert(killed_at);
        }
    }

    /// Checks that each shard has had one holder at a time, each with a higher token. Returns the longest time
    /// for which one had none.
    pub fn judge(mut self, processes: &Processes) -> Duration {
        let mut longest_gap = Duration::ZERO;
        for (shard, tenures) in &mut self.0 {
            tenures.sort_by_key(|tenure| tenure.begin);
            for (old, new) in tenures.iter().zip(&tenures[1..]) {
                let report = || {
                    let warnings = processes.warnings([&old.member, &new.member]);
                    format!("shard {shard}, from {old:?} to {new:?}\n{warnings}")
                };
                let Some(end) = old.end.filter(|end| *end <= new.begin) else {
                    panic!("two holders: {}", report());
                };
                assert!(old.token < new.token, "a lower token: {}", report());
                longest_gap = longest_gap.max(new.begin.since(end));
            }
        }
        longest_gap
    }
}

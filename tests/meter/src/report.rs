//! The results of a step of a scenario, which the command line prints as one line of JSON. A `rest`
//! step measures the cost of an idle cluster (`RestReport`). Any other event, such as a join, gives
//! an `EventReport`, whose cost is what the event adds to that idle cost.
//!
//! A handler serves one shard on one member, so each start of a handler is a move of a shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::meter::Account;

/// The result of an event, or of a time at rest.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum Report {
    Event(EventReport),
    Rest(RestReport),
}

/// Processor time, traffic and allocations.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Cost {
    pub cpu_ms: f64,
    /// Datagrams, and exchanges on streams.
    pub messages: f64,
    pub kb: f64,
    pub allocated_kb: f64,
    /// How often an item of the config was looked at. Only a build with debug assertions counts
    /// that.
    pub item_visits: f64,
}

impl Cost {
    pub(crate) fn scaled(self, factor: f64) -> Self {
        Self {
            cpu_ms: self.cpu_ms * factor,
            messages: self.messages * factor,
            kb: self.kb * factor,
            allocated_kb: self.allocated_kb * factor,
            item_visits: self.item_visits * factor,
        }
    }

    pub(crate) fn rounded_excess_over(self, other: Self) -> Self {
        Self {
            cpu_ms: (self.cpu_ms - other.cpu_ms).round(),
            messages: (self.messages - other.messages).round(),
            kb: (self.kb - other.kb).round(),
            allocated_kb: (self.allocated_kb - other.allocated_kb).round(),
            item_visits: (self.item_visits - other.item_visits).round(),
        }
    }

    fn serialize_as_list<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        [self.cpu_ms, self.messages, self.kb, self.allocated_kb].map(rounded).serialize(serializer)
    }
}

/// The cost of a cluster in which nothing happens.
#[derive(Clone, Debug, Serialize)]
pub struct RestReport {
    pub members: usize,
    /// The cost per second of a member that votes.
    #[serde(serialize_with = "Cost::serialize_as_list")]
    pub voter: Cost,
    /// The cost per second of a member that does not vote.
    #[serde(serialize_with = "Cost::serialize_as_list")]
    pub plain: Cost,
    /// The heap per member.
    pub heap_kb: usize,
    /// This field and the next three are as in `EventReport`.
    pub moved: u64,
    pub lost: u64,
    pub violations: u64,
    pub kinds: BTreeMap<&'static str, u64>,
}

/// The cost and the effects of one event. Times in `_s` are seconds of virtual time.
#[derive(Clone, Debug, Serialize)]
pub struct EventReport {
    pub members: usize,
    /// For all members together, above their cost at rest.
    #[serde(flatten)]
    pub cost: Cost,
    pub streams: u64,
    /// The datagrams for which a socket had no room.
    pub dropped: u64,
    pub longest_turn_ms: f64,
    /// The number of handlers that were started.
    pub moved: u64,
    /// The fewest moves that the event needs.
    pub minimum: u64,
    /// The fewest and the most shards of a member.
    pub load: [u64; 2],
    /// When the last handler was started.
    pub served_s: Option<f64>,
    /// When all members saw each other, and named the right owner of each shard that has moved.
    pub known_s: Option<f64>,
    /// The longest time between two handlers of a shard.
    pub gap_s: f64,
    /// The handlers of live members that were dropped before they returned.
    pub lost: u64,
    /// How often a shard had two owners, or its token did not grow.
    pub violations: u64,
    /// The live members that were declared down.
    pub declared_down: usize,
    /// The errors that calls of `join` and `leave` returned.
    pub errors: BTreeSet<String>,
    /// The percentage of the shards that had an owner, sampled once per second.
    pub percent_served: Vec<usize>,
    /// The number of sent messages of each frequent kind.
    pub kinds: BTreeMap<&'static str, u64>,
}

/// The accounts of all members before and after a step.
pub(crate) struct AccountChanges(Vec<(Account, Account)>);

impl AccountChanges {
    pub(crate) fn new(mut before: Vec<Account>, after: Vec<Account>) -> Self {
        // Members that started during the step begin with an empty account.
        before.resize(after.len(), Account::default());
        Self(before.into_iter().zip(after).collect())
    }

    pub(crate) fn sum(&self, field: impl Fn(&Account) -> u64) -> u64 {
        self.0.iter().map(|(before, after)| field(after) - field(before)).sum()
    }

    /// Returns the cost of the selected members together, and their number.
    pub(crate) fn cost(&self, is_selected: impl Fn(&Account) -> bool) -> (Cost, usize) {
        let mut cost = Cost::default();
        let mut count = 0;
        for (before, after) in self.0.iter().filter(|(_, after)| is_selected(after)) {
            cost.cpu_ms += (after.cpu_time - before.cpu_time).as_secs_f64() * 1e3;
            cost.messages += (after.messages - before.messages) as f64;
            cost.kb += (after.bytes - before.bytes) as f64 / 1e3;
            cost.allocated_kb += (after.allocated - before.allocated) as f64 / 1e3;
            cost.item_visits += (after.item_visits - before.item_visits) as f64;
            count += 1;
        }
        (cost, count)
    }

    /// Returns the cost of one of the selected members for one second.
    pub(crate) fn average_cost(&self, elapsed: Duration, is_selected: impl Fn(&Account) -> bool) -> Cost {
        let (cost, count) = self.cost(is_selected);
        cost.scaled(1.0 / elapsed.as_secs_f64() / count.max(1) as f64)
    }

    pub(crate) fn longest_turn(&self) -> Duration {
        self.0.iter().map(|(_, after)| after.longest_turn).max().unwrap_or_default()
    }

    /// Returns how many members that were running before have a new generation. A live member takes
    /// a new generation when it learns that the others have declared it down.
    pub(crate) fn new_generations(&self) -> usize {
        let running = self.0.iter().filter(|(before, _)| before.generation != 0);
        running.filter(|(before, after)| before.generation != after.generation).count()
    }

    /// Returns the kinds that make more than 2 % of the messages, with their numbers.
    pub(crate) fn frequent_kinds(&self) -> BTreeMap<&'static str, u64> {
        let mut kinds = BTreeMap::new();
        for (before, after) in &self.0 {
            for ((kind, old), (_, new)) in before.counters.sent.iter().zip(after.counters.sent.iter()) {
                // A member that joins again counts from zero.
                *kinds.entry(kind).or_default() += new.count.saturating_sub(old.count);
            }
        }

        let total: u64 = kinds.values().sum();
        kinds.retain(|_, count| *count * 50 > total);
        kinds
    }
}

pub(crate) fn rounded(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

//! Counts the allocations and the visited items of each kind of event, at two numbers of shards.
//! The difference is the part of the cost that follows the size of the cluster instead of the
//! change. The counts repeat by seed.

use flip_meter::{Cost, CountingAllocator};

use super::{cluster, event};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const MEMBERS: usize = 6;
/// With fewer shards, the assertions of a debug build make passes of their own.
const SHARDS: [u32; 2] = [640, 2_560];

/// The most that something may cost a member for each further shard. Lower a limit when a change
/// allows it.
#[derive(Clone, Copy, Debug)]
struct Limit {
    bytes: f64,
    visits: f64,
}

/// In a change of the members, a sixth of the shards moves, and placement passes over all of them.
const LIMITS: [(&str, Limit); 7] = [
    ("tag", Limit { bytes: 20.0, visits: 0.1 }),
    ("scrape", Limit { bytes: 20.0, visits: 0.5 }),
    ("spread add", Limit { bytes: 20.0, visits: 0.2 }),
    ("join", Limit { bytes: 2_500.0, visits: 30.0 }),
    ("leave", Limit { bytes: 1_100.0, visits: 26.0 }),
    ("return", Limit { bytes: 3_300.0, visits: 150.0 }),
    ("kill", Limit { bytes: 1_100.0, visits: 80.0 }),
];

/// For a second at rest. A copy of the owners would take 8 bytes.
const LIMIT_AT_REST: Limit = Limit { bytes: 3.0, visits: 0.1 };

/// Returns a member's allocated bytes and visited items: for a second at rest, and for each step.
async fn costs(shards: u32) -> Vec<[f64; 2]> {
    let per_member = |cost: Cost, members: usize| {
        [cost.allocated_kb * 1e3, cost.item_visits].map(|sum| sum / members as f64)
    };

    let (mut scenario, rest) = cluster(MEMBERS, shards).await;
    let mut costs = vec![per_member(rest.voter, 1)];
    for (steps, _) in LIMITS {
        let event = event(&mut scenario, steps).await;
        costs.push(per_member(event.cost, event.members));
    }
    costs
}

#[tokio::test(start_paused = true)]
async fn no_event_costs_more_for_each_shard_than_its_limit() {
    let (few, many) = (costs(SHARDS[0]).await, costs(SHARDS[1]).await);
    let totals = many.iter().fold([0.0; 2], |sum, cost| [sum[0] + cost[0], sum[1] + cost[1]]);
    assert!(totals.iter().all(|total| *total > 0.0), "nothing was counted: {totals:?}");

    let mut excesses = Vec::new();
    let limits = [("rest", LIMIT_AT_REST)].into_iter().chain(LIMITS);
    for (((steps, limit), few), many) in limits.zip(few).zip(many) {
        let [bytes, visits] = [0, 1].map(|at| (many[at] - few[at]) / f64::from(SHARDS[1] - SHARDS[0]));
        println!("{steps}: {bytes:.0} bytes and {visits:.2} visits for each shard");
        if bytes > limit.bytes || visits > limit.visits {
            excesses.push(steps);
        }
    }
    assert!(excesses.is_empty(), "{excesses:?}");
}

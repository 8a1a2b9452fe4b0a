//! What each kind of event allocates, at two numbers of shards. The difference is the part of the
//! cost that follows the size of the cluster instead of the change. The counts repeat by seed.

use flip_meter::CountingAllocator;

use super::{cluster, event};

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

const MEMBERS: usize = 6;
const SHARDS: [u32; 2] = [256, 2_048];

/// Each step with the bytes that it may allocate on a member for each further shard. Lower a limit
/// when a change allows it. The steps that still make a new `Config` have thousands.
const LIMITS: [(&str, f64); 7] = [
    ("tag", 20.0),
    ("scrape", 20.0),
    // The first one declares the system.
    ("add add", 2_400.0),
    ("join", 6_300.0),
    ("leave", 2_300.0),
    ("return", 5_000.0),
    ("kill", 2_300.0),
];

/// The same for a second at rest. A copy of the owners would take 8.
const LIMIT_AT_REST: f64 = 3.0;

/// Returns the kilobytes that a member allocates in a second at rest, and for each step.
async fn allocations(shards: u32) -> (f64, Vec<f64>) {
    let (mut scenario, rest) = cluster(MEMBERS, shards).await;
    let mut by_step = Vec::new();
    for (steps, _) in LIMITS {
        let event = event(&mut scenario, steps).await;
        by_step.push(event.cost.allocated_kb / event.members as f64);
    }
    (rest.voter.allocated_kb, by_step)
}

#[tokio::test(start_paused = true)]
async fn no_event_allocates_more_for_each_shard_than_its_limit() {
    let (few_at_rest, few) = allocations(SHARDS[0]).await;
    let (many_at_rest, many) = allocations(SHARDS[1]).await;
    let bytes_per_shard = |few: f64, many: f64| (many - few) * 1e3 / f64::from(SHARDS[1] - SHARDS[0]);
    let at_rest = bytes_per_shard(few_at_rest, many_at_rest);
    assert!(few_at_rest > 0.0 && at_rest <= LIMIT_AT_REST, "{few_at_rest}, {many_at_rest}");

    let mut excesses = Vec::new();
    for (((steps, limit), few), many) in LIMITS.into_iter().zip(few).zip(many) {
        let bytes_per_shard = bytes_per_shard(few, many);
        println!("{steps}: {bytes_per_shard:.0} bytes for each shard");
        if bytes_per_shard > limit {
            excesses.push(steps);
        }
    }
    assert!(excesses.is_empty(), "{excesses:?}");
}

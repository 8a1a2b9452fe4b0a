//! Shards while members come and go. The judge fails a test if there are ever two owners.

use std::time::Duration;

use flip::{Change, Profile, Shard};
use tokio::time::{sleep, timeout};

use crate::support::{Judge, join_all, leave_all, member, network, secs, until};

#[tokio::test(start_paused = true)]
async fn all_members_name_the_owner_whose_handler_runs() {
    let (net, judge) = (network(1), Judge::default());
    let all = join_all((1..=5).map(|n| member(&net, n))).await;
    let carts = judge.shards_on_all(&all, 64).await;
    judge.until_even(64, 5).await;
    sleep(secs(10)).await;
    let holders = judge.tokens();
    for (key, system) in (0..200).zip(carts.iter().cycle()) {
        let shard = system.shard_of(format!("user{key}"));
        let owner = system.owner_of(format!("user{key}")).unwrap();
        assert_eq!(
            (owner.id(), Some(&owner)),
            (&*holders[shard.0 as usize].0, system.owner(&shard).as_ref())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_shard_of_a_key_never_changes_and_keys_spread_evenly() {
    let cluster = member(&network(1), 1).seeds([""]).join().await.unwrap();
    let carts = Judge::default().shards(&cluster, 64).await;
    assert_eq!(["", "alice", "bob", "user1", "user2"].map(|key| carts.shard_of(key).0), [61, 49, 27, 46, 49]);
    let mut keys = [0; 64];
    (0..64_000).for_each(|key| keys[carts.shard_of(format!("user{key}")).0 as usize] += 1);
    assert!(keys.iter().all(|count| (850..1150).contains(count)), "{keys:?}");
}

#[tokio::test(start_paused = true)]
async fn a_rolling_update_leaves_short_gaps_with_old_names_and_with_new_ones() {
    for (seed, renames) in [(1, false), (2, true)] {
        let (net, judge) = (network(seed), Judge::default());
        let mut all = join_all((1..=5).map(|n| member(&net, n))).await;
        judge.shards_on_all(&all, 32).await;
        judge.until_even(32, 5).await;
        for n in 1..=5 {
            all.remove(0).leave().await.unwrap();
            let next = if renames { member(&net, n).id(format!("new{n}")) } else { member(&net, n) };
            all.push(next.join().await.unwrap());
            judge.shards(&all[4], 32).await;
            sleep(secs(1)).await;
        }
        judge.until_even(32, 5).await;
        assert!(judge.longest_gap() < Duration::from_millis(500), "{:?}", judge.longest_gap());
    }
}

#[tokio::test(start_paused = true)]
async fn the_older_half_leaves_at_once() {
    let (net, judge) = (network(3), Judge::default());
    let mut all = join_all((1..=6).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 32).await;
    judge.until_even(32, 6).await;
    leave_all(all.drain(..3)).await;
    judge.until_even(32, 3).await;
    assert!(judge.longest_gap() < Duration::from_millis(500), "{:?}", judge.longest_gap());
    all.pop();
    judge.until_even(32, 2).await;
}

#[tokio::test(start_paused = true)]
async fn the_shards_of_a_dead_member_are_served_again_soon_after_its_lease() {
    let (net, judge) = (network(4), Judge::default());
    let mut all = join_all((1..=4).map(|n| member(&net, n).profile(Profile::Fast))).await;
    judge.shards_on_all(&all, 16).await;
    judge.until_even(16, 4).await;
    sleep(secs(10)).await;
    let starts = judge.starts();
    net.isolate(all.remove(0).me().addr());
    until(Duration::from_millis(1500), "four shards move", || judge.starts() == starts + 4).await;
    assert_eq!(judge.served(), 16);
}

/// With ten members, SWIM alone may be slow to probe the dead one. `FLIP_ROUNDS` says how many are replaced.
#[tokio::test(start_paused = true)]
async fn a_replacement_that_joins_at_once_does_not_delay_the_failover() {
    let rounds = std::env::var("FLIP_ROUNDS").map_or(12, |rounds| rounds.parse().unwrap());
    let (net, judge) = (network(1), Judge::default());
    let mut all = join_all((1..=10).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 64).await;
    judge.until_even(64, 10).await;

    for round in 0..rounds {
        let victim = all.remove(1 + round * 5 % 9).me();
        net.isolate(victim.addr());

        let (builder, its_judge) = (member(&net, 11 + round), judge.clone());
        let replacement = tokio::spawn(async move {
            let cluster = builder.join().await.unwrap();
            its_judge.shards(&cluster, 64).await;
            cluster
        });

        let have_moved = || judge.tokens().iter().all(|(member, _)| member != victim.id());
        let outage = until(secs(10), "the dead member's shards move", have_moved).await;
        assert!(outage < Duration::from_millis(2_200), "round {round}: {outage:?}");

        all.push(replacement.await.unwrap());
        sleep(secs(10) - outage).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_minority_loses_its_shards_and_gets_its_share_back_after_it_was_forgotten() {
    let (net, judge) = (network(5), Judge::default());
    let all = join_all((1..=5).map(|n| member(&net, n))).await;
    let carts = judge.shards_on_all(&all, 20).await;
    judge.until_even(20, 5).await;
    sleep(secs(10)).await;
    net.split([all[3].me().addr(), all[4].me().addr()]);
    judge.until_even(20, 3).await;
    sleep(secs(60)).await;
    net.heal();
    judge.until_even(20, 5).await;
    sleep(secs(5)).await;
    assert!((0..20).all(|shard| carts[4].owner(&Shard(shard)) == carts[0].owner(&Shard(shard))));
}

#[tokio::test(start_paused = true)]
async fn a_restarted_member_gets_no_shard_before_it_has_a_handler() {
    let (net, judge) = (network(6), Judge::default());
    let mut all = join_all((1..=4).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 16).await;
    judge.until_even(16, 4).await;
    all.pop();
    all.push(member(&net, 4).join().await.unwrap());
    judge.until_even(16, 3).await;
    let starts = judge.starts();
    sleep(secs(40)).await;
    assert_eq!((judge.served(), judge.starts()), (16, starts));
    judge.shards(&all[3], 16).await;
    judge.until_even(16, 4).await;
}

#[tokio::test(start_paused = true)]
async fn the_shards_of_a_member_that_returns_start_only_once() {
    for seed in 1..=4 {
        let (net, judge) = (network(seed), Judge::default());
        let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
        judge.shards_on_all(&all, 6).await;
        judge.until_even(6, 3).await;
        sleep(secs(10)).await;
        all.pop().unwrap().leave().await.unwrap();
        sleep(secs(5)).await;
        let starts = judge.starts();
        all.push(member(&net, 3).join().await.unwrap());
        judge.shards(&all[2], 6).await;
        judge.until_even(6, 3).await;
        sleep(secs(10)).await;
        assert_eq!(judge.starts(), starts + 2, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cluster_shrinks_to_one_member_grows_again_and_stops_as_a_whole() {
    let (net, judge) = (network(7), Judge::default());
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 6).await;
    for left in [3, 2] {
        judge.until_even(6, left).await;
        all.pop().unwrap().leave().await.unwrap();
    }
    sleep(secs(60)).await;
    judge.until_even(6, 1).await;
    all.extend(join_all((2..=3).map(|n| member(&net, n))).await);
    judge.shards_on_all(&all[1..], 6).await;
    judge.until_even(6, 3).await;
    assert!(judge.longest_gap() < Duration::from_millis(500), "{:?}", judge.longest_gap());

    leave_all(all).await;
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 6).await;
    judge.until_even(6, 3).await;
}

#[tokio::test(start_paused = true)]
async fn while_two_of_three_voters_are_dead_nobody_holds_a_lease() {
    let (net, judge) = (network(8), Judge::default());
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 6).await;
    judge.until_even(6, 3).await;
    all.truncate(1);
    sleep(secs(60)).await;
    assert_eq!(judge.served(), 0);
    let mut changes = all[0].changes();
    while timeout(secs(1), changes.next()).await.expect("it says so") != Some(Change::Isolated) {}
    all.extend(join_all((2..=3).map(|n| member(&net, n))).await);
    judge.shards_on_all(&all[1..], 6).await;
    judge.until_even(6, 3).await;
}

#[tokio::test(start_paused = true)]
async fn members_may_die_two_at_a_time_long_before_they_are_forgotten() {
    let (net, judge) = (network(8), Judge::default());
    let mut all = join_all((1..=9).map(|n| member(&net, n).forget_after(secs(3600)))).await;
    judge.shards_on_all(&all, 18).await;
    judge.until_even(18, 9).await;

    // The last three vote alone, so they survive one more death.
    for deaths in [2, 2, 2, 1] {
        sleep(secs(10)).await;
        all.drain(..deaths);

        let is_served = || judge.served() == 18 && judge.loads().len() == all.len();
        until(secs(5), "the others serve all shards", is_served).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_update_of_a_large_cluster_leaves_short_gaps() {
    let count = std::env::var("FLIP_MEMBERS").map_or(20, |count| count.parse().unwrap());
    let shards = std::env::var("FLIP_SHARDS").map_or(256, |count| count.parse().unwrap());
    let (net, judge) = (network(9), Judge::default());
    let mut all = join_all((1..=count).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, shards).await;
    judge.until_even(shards as usize, count).await;
    judge.forget_gaps();
    for n in 1..=4 {
        all.remove(0).leave().await.unwrap();
        all.push(member(&net, n).id(format!("new{n}")).join().await.unwrap());
        judge.shards(&all[count - 1], shards).await;
    }
    judge.until_even(shards as usize, count).await;
    println!("longest gap: {:?}", judge.longest_gap());
    assert!(judge.longest_gap() < Duration::from_millis(500));
}

/// Cuts, crashes and leaves members under loss. Returns who holds each shard in the end, with its token.
async fn run_faults(seed: u64) -> Vec<(String, u64)> {
    let (net, judge) = (network(seed), Judge::default());
    let mut all = join_all((1..=5).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 10).await;
    sleep(secs(10)).await;
    net.loss(0.1);
    for round in 0..6 {
        let dice = blake3::hash(&[seed as u8, round]);
        let [victim, fault, pause, ..] = dice.as_bytes().map(usize::from);
        let (victim, pause) = (victim % 5, Duration::from_millis(pause as u64 * 30));
        if fault % 3 == 0 {
            net.isolate(all[victim].me().addr());
            sleep(pause).await;
            net.heal();
        } else {
            let stopped = all.remove(victim);
            if fault % 3 == 1 {
                stopped.leave().await.unwrap();
            }
            drop(stopped);
            sleep(pause).await;
            all.insert(victim, member(&net, victim + 1).join().await.unwrap());
            judge.shards(&all[victim], 10).await;
        }
        sleep(secs(10)).await;
    }
    net.loss(0.0);
    judge.until_even(10, 5).await;
    judge.tokens()
}

#[test]
fn random_faults_never_give_two_owners_and_a_seed_repeats() {
    let run = |seed| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        println!("seed {seed}");
        runtime.unwrap().block_on(run_faults(seed))
    };
    assert_eq!(run(0), run(0));
    let seeds = std::env::var("FLIP_SEEDS").map_or(3, |seeds| seeds.parse().unwrap());
    (1..seeds).for_each(|seed| drop(run(seed)));
}

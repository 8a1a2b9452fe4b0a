//! The cluster finds itself again, and has a way out of each lost quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flip::{Cluster, ErrorKind, Lease, Shard, System};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{Judge, SEEDS, Warnings, join_all, leave_all, member, network, secs, until};

/// All leases on tenants that any member has had. Unlike the [`Judge`], it allows for two holders.
#[derive(Clone, Default)]
struct Tenants(Arc<Mutex<Vec<Lease<u8>>>>);

impl Tenants {
    async fn serve(&self, cluster: &Cluster) -> System<u8> {
        let leases = Arc::clone(&self.0);
        let handler = move |lease: Lease<u8>| {
            leases.lock().unwrap().push(lease.clone());
            async move { lease.revoked().await }
        };
        cluster.spread("tenants", [1], handler).await.unwrap()
    }

    async fn serve_all(&self, clusters: &[Cluster]) -> Vec<System<u8>> {
        let mut systems = Vec::new();
        for cluster in clusters {
            systems.push(self.serve(cluster).await);
        }
        systems
    }

    /// Returns the tenants that have one holder, whose token is the highest so far.
    fn sound(&self) -> BTreeSet<u8> {
        let mut by_tenant: BTreeMap<u8, Vec<Lease<u8>>> = BTreeMap::new();
        for lease in self.0.lock().unwrap().iter() {
            by_tenant.entry(*lease.item()).or_default().push(lease.clone());
        }

        by_tenant.retain(|_, leases| {
            leases.sort_by_key(Lease::token);
            leases.pop().is_some_and(|newest| newest.is_held()) && !leases.iter().any(Lease::is_held)
        });
        by_tenant.into_keys().collect()
    }

    fn holders(&self, tenant: u8) -> usize {
        self.0.lock().unwrap().iter().filter(|lease| *lease.item() == tenant && lease.is_held()).count()
    }
}

#[tokio::test(start_paused = true)]
async fn two_clusters_become_one_with_the_items_of_both_and_higher_tokens() {
    let (net, tenants) = (network(1), Tenants::default());
    let seeds = join_all((1..=3).map(|n| member(&net, n))).await;
    let others = join_all((4..=6).map(|n| member(&net, n))).await;
    let old = tenants.serve_all(&others).await;
    for seed in seeds {
        seed.leave().await.unwrap();
    }
    sleep(secs(40)).await;

    net.split(SEEDS.map(|seed| format!("{seed}:2200").parse().unwrap()));
    let seeds = join_all((1..=3).map(|n| member(&net, n))).await;
    let new = tenants.serve_all(&seeds).await;
    old[0].add(2).await.unwrap();
    new[0].add(3).await.unwrap();
    until(secs(30), "a second cluster", || tenants.holders(1) == 2 && tenants.holders(3) == 1).await;

    net.heal();
    let is_one = || seeds.iter().chain(&others).all(|it| it.members().len() == 6);
    until(secs(10), "one cluster", || is_one() && tenants.sound() == [1, 2, 3].into()).await;
}

#[tokio::test(start_paused = true)]
async fn force_quorum_goes_on_without_lost_voters_and_else_changes_nothing() {
    let (net, judge) = (network(2), Judge::default());
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 6).await;
    judge.until_even(6, 3).await;

    let tokens = judge.tokens();
    all[0].force_quorum().await.unwrap();
    sleep(secs(10)).await;
    assert_eq!(judge.tokens(), tokens);

    all.truncate(1);
    until(secs(10), "no leases", || judge.served() == 0).await;
    sleep(secs(60)).await;
    assert_eq!(judge.served(), 0, "nothing happens without the program's word");

    all[0].force_quorum().await.unwrap();
    judge.until_even(6, 1).await;
    let replacement = member(&net, 4).join().await.unwrap();
    let _shards = judge.shards(&replacement, 6).await;
    judge.until_even(6, 2).await;
}

#[tokio::test(start_paused = true)]
async fn those_that_left_first_go_on_without_the_last_one_only_if_it_does_not_run() {
    for is_cut_off in [false, true] {
        let (net, judge, dir) = (network(3), Judge::default(), tempfile::tempdir().unwrap());
        let start = async |numbers: &[usize]| {
            join_all(numbers.iter().map(|n| member(&net, *n).state_dir(dir.path()))).await
        };
        let all = start(&[1, 2, 3]).await;
        judge.shards_on_all(&all, 6).await;
        judge.until_even(6, 3).await;

        all[0].leave().await.unwrap();
        all[1].leave().await.unwrap();
        if is_cut_off {
            net.isolate(all[2].me().addr());
        } else {
            all[2].leave().await.unwrap();
        }

        let returned = start(&[1, 2]).await;
        judge.shards_on_all(&returned, 6).await;
        sleep(secs(60)).await;
        let holders = Vec::from_iter(judge.loads().into_keys());
        assert_eq!(holders, if is_cut_off { vec!["m3"] } else { vec!["m1", "m2"] });
    }
}

#[test]
fn a_seed_repeats_with_state_dirs_too() {
    let restart = async || {
        let (net, judge, dir) = (network(3), Judge::default(), tempfile::tempdir().unwrap());
        let began = Instant::now();
        for _ in 0..2 {
            let all = join_all((1..=3).map(|n| member(&net, n).state_dir(dir.path()))).await;
            judge.shards_on_all(&all, 6).await;
            judge.until_even(6, 3).await;
            leave_all(all).await;
        }
        (began.elapsed(), judge.tokens())
    };

    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(restart())
    };
    assert_eq!(run(), run());
}

#[tokio::test(start_paused = true)]
async fn an_item_that_only_the_last_member_had_comes_back_with_it() {
    let (net, tenants, dir) = (network(9), Tenants::default(), tempfile::tempdir().unwrap());
    let start = async |numbers: &[usize]| {
        join_all(numbers.iter().map(|n| member(&net, *n).state_dir(dir.path()))).await
    };
    let all = start(&[1, 2, 3]).await;
    let systems = tenants.serve_all(&all).await;
    until(secs(30), "served", || tenants.sound() == [1].into()).await;

    all[0].leave().await.unwrap();
    all[1].leave().await.unwrap();
    systems[2].add(2).await.unwrap();
    all[2].leave().await.unwrap();

    let returned = start(&[1, 2]).await;
    let _systems = tenants.serve_all(&returned).await;
    until(secs(60), "a recovery", || tenants.sound() == [1].into()).await;
    // By then they have forgotten the last one, and purged its tombstone.
    sleep(secs(60)).await;

    let last = start(&[3]).await;
    let _system = tenants.serve(&last[0]).await;
    until(secs(30), "both items", || tenants.sound() == [1, 2].into()).await;
}

#[tokio::test(start_paused = true)]
async fn a_founder_that_leaves_at_once_does_not_take_the_quorum_along() {
    let (net, judge) = (network(4), Judge::default());
    let mut all = join_all((1..=2).map(|n| member(&net, n))).await;
    all.push(member(&net, 3).join().await.unwrap());
    all.remove(0).leave().await.unwrap();

    judge.shards_on_all(&all, 6).await;
    judge.until_even(6, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_retry_of_add_or_remove_needs_a_majority_too() {
    let (net, tenants) = (network(5), Tenants::default());
    let all = join_all((1..=4).map(|n| member(&net, n))).await;
    let systems = tenants.serve_all(&all).await;
    until(secs(30), "served", || tenants.sound() == [1].into()).await;

    net.isolate(all[3].me().addr());
    for _ in 0..2 {
        assert_eq!(systems[3].add(2).await.unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(systems[3].remove(&1).await.unwrap_err().kind(), ErrorKind::TimedOut);
    }
    systems[0].add(1).await.unwrap();
    systems[0].remove(&9).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn of_two_shard_counts_that_are_declared_at_once_one_is_served() {
    for seed in 0..5 {
        let (net, judge) = (network(seed), Judge::default());
        let all = join_all((1..=3).map(|n| member(&net, n))).await;
        sleep(secs(10)).await;

        let (few, many) = tokio::join!(judge.try_shards(&all[0], 4), judge.try_shards(&all[1], 8));
        let outcomes = [("m1", 4, few), ("m2", 8, many)];
        for (_, _, result) in &outcomes {
            assert!(
                result.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::Conflict),
                "{result:?}"
            );
        }

        // Both may have had a majority, one after the other.
        sleep(secs(30)).await;
        let has_owners = |shards: &System<Shard>| shards.owner_of("alice").is_some();
        let winners: Vec<_> =
            outcomes.iter().filter(|(.., result)| result.as_ref().is_ok_and(has_owners)).collect();
        let [(winner, count, _)] = winners[..] else { panic!("seed {seed}: {winners:?}") };
        assert_eq!(judge.loads(), [((*winner).to_owned(), *count)].into(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_waits_for_the_verdict_but_a_duplicate_is_refused() {
    let net = network(6);
    let mut all = join_all((1..=4).map(|n| member(&net, n))).await;
    until(secs(30), "all see all", || all.iter().all(|it| it.members().len() == 4)).await;

    let duplicate = member(&net, 5).id("m4").join().await.unwrap_err();
    assert_eq!(duplicate.kind(), ErrorKind::Conflict);

    // No ICMP error tells the others of its death.
    net.isolate(all[3].me().addr());
    all.pop();
    timeout(secs(10), member(&net, 5).id("m4").join()).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_state_dir_is_found_again_at_a_new_address() {
    let (net, dir) = (network(7), tempfile::tempdir().unwrap());
    let start = async |ip: &str| {
        let builder = Cluster::builder("test", "secret").bind(ip).state_dir(dir.path()).network(&net);
        builder.join().await.unwrap()
    };

    let tenants = Tenants::default();
    let first = start("10.0.0.1").await;
    tenants.serve(&first).await.add(2).await.unwrap();
    first.leave().await.unwrap();

    let second = start("10.0.0.2").await;
    let _system = tenants.serve(&second).await;
    assert_eq!(second.me().id(), first.me().id());
    until(secs(30), "the added item", || tenants.sound() == [1, 2].into()).await;
}

#[tokio::test(start_paused = true)]
async fn recover_after_needs_a_dns_name() {
    let error = member(&network(8), 1).recover_after(secs(30)).join().await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("DNS name"), "{error}");
}

/// The two ids have the same 16-bit hash, so the second one's short id changes with the first one's
/// removal.
#[tokio::test(start_paused = true)]
async fn a_member_keeps_its_shards_when_one_with_the_same_hash_is_forgotten() {
    let (net, judge) = (network(1), Judge::default());
    let mut clusters = join_all((1..=3).map(|n| member(&net, n))).await;
    clusters.extend(join_all([member(&net, 4).id("web326")]).await);
    clusters.extend(join_all([member(&net, 5).id("web866")]).await);
    let systems = judge.shards_on_all(&clusters, 20).await;
    judge.until_even(20, 5).await;

    clusters.remove(3).leave().await.unwrap();
    judge.until_even(20, 4).await;
    let (starts, warnings) = (judge.starts(), Warnings::collect());
    sleep(secs(90)).await;

    assert_eq!((judge.starts(), judge.served()), (starts, 20));
    assert_eq!(warnings.text(), "");
    let owners = (0..20).map(|shard| systems[0].owner(&Shard(shard)).unwrap());
    assert_eq!(owners.filter(|owner| owner.id() == "web866").count(), 5);
}

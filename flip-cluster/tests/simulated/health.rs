//! Readiness, metrics, and settings that a cluster ignores.

use std::collections::BTreeMap;
use std::net::IpAddr;

use flip::{Change, Cluster, NotReady, Profile};
use tokio::time::{sleep, timeout};

use crate::support::{Judge, Warnings, join_all, member, network, secs, until};

/// Returns the samples of a member's metrics, by name and labels.
pub async fn samples(cluster: &Cluster) -> BTreeMap<String, u64> {
    let text = cluster.metrics().await.unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let samples = lines.map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_member_is_ready_from_its_first_share_until_it_is_cut_off_or_leaves() {
    let (net, judge) = (network(1), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 12).await;
    assert!(all.iter().all(|cluster| !cluster.health().is_ready), "no lease is granted yet");
    until(secs(30), "all are ready", || all.iter().all(|cluster| cluster.health().is_ready)).await;

    let new = member(&net, 4).join().await.unwrap();
    judge.shards(&new, 12).await;
    let why = || new.health().not_ready.unwrap().to_string();
    until(secs(2), "it says why", || why() == "serves 0 of the 3 items that are its share of carts").await;
    until(secs(30), "it is ready", || new.health().is_ready).await;
    assert_eq!(judge.loads()["m4"], 3);
    assert!(all.iter().all(|cluster| cluster.health().is_ready));

    net.isolate(all[0].me().addr());
    until(secs(2), "it notices the cut", || !all[0].health().has_quorum).await;
    let health = all[0].health();
    assert_eq!((health.is_ready, health.voters, health.voters_up), (false, 3, 1));
    assert_eq!(health.not_ready, Some(NotReady::NoQuorum));

    new.leave().await.unwrap();
    assert!(!new.health().is_ready && new.metrics().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_starts_without_a_quorum_says_so() {
    let (net, dir) = (network(2), tempfile::tempdir().unwrap());
    let all = join_all((1..=3).map(|n| member(&net, n).state_dir(dir.path()))).await;
    sleep(secs(10)).await;
    drop(all);
    sleep(secs(1)).await;

    let alone = member(&net, 1).state_dir(dir.path()).join().await.unwrap();
    assert!(!alone.health().has_quorum && !alone.health().is_ready);

    let mut changes = alone.changes();
    let isolated = async { while changes.next().await != Some(Change::Isolated) {} };
    timeout(secs(5), isolated).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn metrics_count_members_items_and_moves() {
    let (net, judge) = (network(3), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 12).await;
    judge.until_even(12, 3).await;
    all[2].leave().await.unwrap();
    judge.until_even(12, 2).await;
    sleep(secs(1)).await;

    let samples = samples(&all[0]).await;
    for (name, expected) in [
        ("flip_quorum_seen", 1),
        ("flip_leases_held", 6),
        (r#"flip_members{state="up"}"#, 2),
        (r#"flip_items{state="active",server="m1"}"#, 6),
        (r#"flip_items_wrong{what="unheld"}"#, 0),
    ] {
        assert_eq!(samples[name], expected, "{name}");
    }

    let moves = |direction: &str| -> u64 {
        let prefix = format!(r#"flip_moves_total{{direction="{direction}""#);
        samples.iter().filter(|(name, _)| name.starts_with(&prefix)).map(|(_, count)| count).sum()
    };
    assert_eq!(moves("in") - moves("out"), 6);
}

#[tokio::test(start_paused = true)]
async fn a_member_warns_of_timings_that_its_cluster_does_not_have() {
    let (net, warnings) = (network(4), Warnings::collect());
    let _all = join_all((1..=3).map(|n| member(&net, n))).await;
    assert!(!warnings.contains("is ignored"), "{warnings:?}");

    let _new = member(&net, 4).profile(Profile::Wan).forget_after(secs(60)).join().await.unwrap();
    assert!(warnings.contains("`profile` is ignored: the cluster was bootstrapped with leases of 2s"));
    assert!(warnings.contains("`forget_after` is ignored: the cluster was bootstrapped with 30s, not 60s"));
}

#[tokio::test(start_paused = true)]
async fn members_wait_for_their_dns_name() {
    let net = network(5);
    let mut joins = Box::pin(join_all((1..=3).map(|n| member(&net, n).seeds(["shop.svc"]))));
    assert!(timeout(secs(20), &mut joins).await.is_err());

    net.dns("shop.svc", (1..=3).map(|n| IpAddr::from([10, 0, 0, n])));
    let all = joins.await;
    until(secs(10), "they are one cluster", || all.iter().all(|it| it.members().len() == 3)).await;
}

#[tokio::test(start_paused = true)]
async fn warnings_speak_of_the_builder_and_not_of_the_daemon() {
    let (net, judge, warnings) = (network(9), Judge::default(), Warnings::collect());
    net.dns("pods", ["10.0.0.1".parse().unwrap()]);
    let alone = member(&net, 1).seeds(["pods"]).join();
    assert!(tokio::time::timeout(secs(10), alone).await.is_err());
    assert!(warnings.contains("set `expect`"), "{warnings:?}");

    let all = join_all((1..=6).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 12).await;
    judge.until_even(12, 6).await;

    let stranger = Cluster::builder("test", "another secret").seeds(["10.0.0.1"]).network(&net).join();
    assert!(tokio::time::timeout(secs(10), stranger).await.is_err());
    net.isolate(all[5].me().addr());
    sleep(secs(60)).await;
    net.heal();
    judge.until_even(12, 6).await;
    all.iter().for_each(|cluster| net.isolate(cluster.me().addr()));
    sleep(secs(20)).await;

    let text = warnings.text();
    assert!(text.contains("no quorum"), "{text}");
    for word in
        ["daemon", " --", "`flip ", "config file", "\"isolated\":", "`join`", "cluster_id", "firewall"]
    {
        assert!(!text.contains(word), "{word}: {text}");
    }
}

//! Wrong settings and calls get an error that names the cause.

use std::future::pending;

use flip::{Builder, Cluster, Error, ErrorKind, Lease, Shard};
use tokio::time::timeout;

use crate::support::{Judge, SEEDS, Warnings, join_all, member, network, secs};

#[track_caller]
fn assert_error<T: std::fmt::Debug>(result: Result<T, Error>, kind: ErrorKind, text: &str) {
    let error = result.unwrap_err();
    println!("{error}");
    assert!(error.kind() == kind && error.to_string().contains(text), "{:?}: {error}", error.kind());
}

#[tokio::test]
async fn wrong_settings_are_refused_before_anything_is_sent() {
    let net = network(1);
    let good = || member(&net, 1);
    let table: [(Builder, &str); 11] = [
        (Cluster::builder("test", " ").network(&net), "the secret is empty"),
        (Cluster::builder("", "secret").network(&net), "name"),
        (good().bind("localhost:80"), "bind: \"localhost:80\" is not an IP address"),
        (Cluster::builder("test", "secret").bind("127.0.0.1:0").advertise("0.0.0.0"), "advertise"),
        (good().seeds(["a:b"]), "seed \"a:b\": `b` is not a valid port"),
        (good().id("pod #1"), "pod #1"),
        (good().expect(0), "expect"),
        (good().expect(4), "expect"),
        (good().forget_after(secs(0)), "forget_after"),
        (good().tag("a=b", 1), "tag \"a=b\""),
        (good().tag("long", "x".repeat(900)), "tag \"long\": a member may have 31 tags"),
    ];
    for (builder, text) in table {
        assert_error(timeout(secs(5), builder.join()).await.expect(text), ErrorKind::InvalidInput, text);
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_list_of_seeds_bootstraps_alone_with_a_warning() {
    let (net, warnings) = (network(1), Warnings::collect());
    let cluster = member(&net, 1).seeds("".split(',')).join().await.unwrap();

    assert_eq!(cluster.members().len(), 1);
    assert!(warnings.text().contains("the list of seeds is empty"), "{}", warnings.text());
}

#[tokio::test(start_paused = true)]
async fn another_secret_or_cluster_waits_and_an_id_in_use_is_refused() {
    let net = network(2);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    for (name, secret) in [("test", "wrong"), ("other", crate::support::SECRET)] {
        let stranger = Cluster::builder(name, secret).seeds(SEEDS).network(&net);
        assert!(timeout(secs(20), stranger.join()).await.is_err());
    }
    assert_error(member(&net, 1).join().await, ErrorKind::Io, "cannot listen on 10.0.0.1:2200");
    assert_error(
        timeout(secs(60), member(&net, 4).id("m2").join()).await.unwrap(),
        ErrorKind::Conflict,
        "m2",
    );
    assert_eq!(Vec::from_iter(all[0].members().iter().map(ToString::to_string)), ["m1", "m2", "m3"]);
}

#[tokio::test(start_paused = true)]
async fn wrong_calls_change_nothing() {
    let (net, judge) = (network(3), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let carts = judge.shards(&all[0], 8).await;
    judge.until_even(8, 1).await;
    let (cluster, idle) = (&all[1], |_: Lease<Shard>| pending());
    assert_error(cluster.shards("carts", 9, idle).await, ErrorKind::Conflict, "8");
    assert_error(cluster.singleton("carts", |_| pending()).await, ErrorKind::Conflict, "carts");
    let table = [
        (all[0].shards("carts", 8, idle).await.map(drop), "already"),
        (cluster.shards("none", 0, idle).await.map(drop), "at least one shard"),
        (cluster.shards("many", u32::MAX, idle).await.map(drop), "more than 10000"),
        (cluster.shards("a b", 1, idle).await.map(drop), "a b"),
        (cluster.spread("long", ["x".repeat(256)], |_| pending()).await.map(drop), "255"),
        (carts.add(Shard(8)).await, "fixed"),
        (cluster.set_tag("long", "x".repeat(900)).await, "tag \"long\": a member may have 31 tags"),
        (cluster.set_tag("a=b", 1).await, "tag \"a=b\": \"a=b\" is not a valid name"),
        (cluster.broadcast("topic", [0; 995]), "1000 bytes"),
    ];
    for (result, text) in table {
        assert_error(result, ErrorKind::InvalidInput, text);
    }
    judge.shards(cluster, 8).await;
    judge.until_even(8, 2).await;
    cluster.leave().await.unwrap();
    cluster.leave().await.unwrap();
    assert_error(cluster.set_tag("a", 1).await, ErrorKind::Stopped, "no longer a member");
    assert_error(cluster.broadcast("a", []), ErrorKind::Stopped, "no longer a member");
    assert_error(cluster.shards("late", 1, idle).await, ErrorKind::Stopped, "no longer a member");
}

#[test]
fn a_local_cluster_says_that_it_has_ended_with_its_runtime() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let cluster = runtime().block_on(flip::Cluster::local()).unwrap();

    runtime().block_on(async {
        let hint = "call `Cluster::local` in each test";
        assert_error(cluster.singleton("billing", |_| pending()).await, ErrorKind::Stopped, hint);
        assert_error(cluster.set_tag("a", 1).await, ErrorKind::Stopped, hint);
        assert_error(cluster.leave().await, ErrorKind::Stopped, hint);
    });
}

#[test]
fn tokens_and_shards_are_stored_as_numbers() {
    let stored = serde_json::to_string(&(flip::Token::from(7), Shard(3))).unwrap();
    assert_eq!(stored, "[7,3]");
    let (token, shard): (flip::Token, Shard) = serde_json::from_str(&stored).unwrap();
    assert_eq!((token.get(), shard), (7, Shard(3)));
}

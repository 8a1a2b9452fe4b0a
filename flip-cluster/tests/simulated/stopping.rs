//! The end of a system or of a member, other than by `leave`.

use std::collections::{BTreeSet, HashSet};
use std::error::Error as _;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flip::{ErrorKind, Lease, Shard};
use tokio::time::{sleep, timeout};

use crate::support::{Judge, join_all, member, network, secs, until};

#[tokio::test(start_paused = true)]
async fn a_stopped_system_hands_its_items_over_and_can_run_again() {
    let (net, judge) = (network(1), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let carts = judge.shards_on_all(&all, 12).await;
    judge.until_even(12, 3).await;

    carts[0].stop().await.unwrap();
    assert!(!judge.loads().contains_key("m1"));
    judge.until_even(12, 2).await;
    sleep(secs(40)).await;
    assert!(all[0].health().is_ready && carts[0].owner_of("alice").is_some() && judge.loads().len() == 2);
    assert_eq!(carts[0].items(), Vec::from_iter((0..12).map(Shard)));

    judge.shards(&all[0], 12).await;
    carts[0].stop().await.unwrap();
    judge.until_even(12, 3).await;
}

#[tokio::test(start_paused = true)]
async fn the_last_member_stops_its_system_during_a_warm_up_and_learns_why_a_flush_has_failed() {
    #[derive(Debug)]
    struct FlushError(io::Error);
    impl std::fmt::Display for FlushError {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("cannot flush")
        }
    }
    impl std::error::Error for FlushError {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }

    let cluster = member(&network(2), 1).seeds([""]).join().await.unwrap();
    let handler = |lease: Lease<String>| async move {
        lease.revoked().await;
        Err::<(), Box<dyn std::error::Error + Send + Sync>>(FlushError(io::Error::other("disk full")).into())
    };
    let billing = cluster.system("billing").warm_up(secs(600)).run(handler).await.unwrap();
    until(secs(30), "it warms up", || cluster.health().starting == 1).await;

    let error = timeout(secs(1), billing.stop()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unfinished);
    assert_eq!(error.to_string(), "the handler of billing/billing has failed: cannot flush: disk full");
    assert!(error.source().is_some_and(|source| source.is::<FlushError>()));
}

#[tokio::test(start_paused = true)]
async fn the_handler_of_a_cancelled_declaration_never_starts() {
    let net = network(3);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    sleep(secs(10)).await;
    let starts = Arc::new(AtomicUsize::new(0));
    let declare = || {
        let starts = Arc::clone(&starts);
        all[0].singleton("reports", move |lease| {
            starts.fetch_add(1, Ordering::Relaxed);
            async move { lease.revoked().await }
        })
    };

    net.isolate(all[0].me().addr());
    assert!(timeout(secs(2), declare()).await.is_err());
    net.heal();
    sleep(secs(30)).await;
    assert_eq!(starts.load(Ordering::Relaxed), 0);
    assert!(all[0].health().is_ready);

    let reports = declare().await.unwrap();
    until(secs(10), "it leads", || reports.leader() == Some(all[0].me())).await;
}

#[tokio::test(start_paused = true)]
async fn a_weak_handle_in_a_handler_does_not_keep_its_member_alive() {
    let net = network(4);
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    let weak = all[2].weak();
    let handler = move |lease: Lease<String>| {
        let cluster = weak.clone();
        async move {
            cluster.set_tag("leads", true).await.unwrap();
            lease.revoked().await;
        }
    };
    let billing = all[2].singleton("billing", handler).await.unwrap().weak();
    until(secs(30), "it leads", || all[0].members().iter().any(|it| it.tag("leads").is_some())).await;

    all.pop();
    until(secs(5), "it has died", || all[0].members().len() == 2).await;
    assert_eq!(billing.stop().await.unwrap_err().kind(), ErrorKind::Stopped);
}

#[tokio::test(start_paused = true)]
async fn a_cut_link_moves_nothing_and_a_long_pause_does() {
    let (net, judge) = (network(5), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all, 12).await;
    judge.until_even(12, 3).await;
    let (starts, mut messages) = (judge.starts(), all[1].messages());

    net.cut(all[0].me().addr(), all[1].me().addr());
    sleep(secs(20)).await;
    all[0].broadcast("news", "").unwrap();
    assert!(timeout(secs(1), messages.next()).await.is_err());
    assert_eq!((judge.starts(), judge.served()), (starts, 12));
    net.heal();

    net.pause(all[2].me().addr());
    judge.until_even(12, 2).await;
    net.resume(all[2].me().addr());
    judge.until_even(12, 3).await;
}

#[tokio::test(start_paused = true)]
async fn each_run_of_a_member_is_a_key_of_its_own() {
    let net = network(6);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    all[1].leave().await.unwrap();
    let again = member(&net, 2).id(all[1].me().id()).join().await.unwrap();

    let runs = [again.me(), all[1].me(), again.me()];
    assert_eq!(HashSet::from(runs.clone()).len(), 2);
    assert_eq!(Vec::from_iter(BTreeSet::from(runs)), [all[1].me(), again.me()]);
}

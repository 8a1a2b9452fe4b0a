//! Members, their tags and their messages.

use flip::{Change, Changes, Cluster};
use tokio::time::{sleep, timeout};

use crate::support::{SEEDS, join_all, leave_all, member, network, secs, until};

async fn next(changes: &mut Changes) -> String {
    timeout(secs(60), changes.next()).await.expect("a change").expect("still a member").to_string()
}

async fn complete(clusters: &[Cluster]) {
    until(secs(60), "all see all", || clusters.iter().all(|it| it.members().len() == clusters.len())).await;
}

#[tokio::test(start_paused = true)]
async fn changes_begin_with_everybody_and_tell_a_leave_from_a_death() {
    let net = network(1);
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    complete(&all).await;
    let mut changes = all[0].changes();
    for expected in ["m1 joined", "m2 joined", "m3 joined"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    let fourth = member(&net, 4).tag("http", 8080).join().await.unwrap();
    let Some(Change::Joined(joined)) = changes.next().await else { panic!("it has joined") };
    assert_eq!((&joined, Vec::from_iter(joined.tags())), (&fourth.me(), vec![("http", "8080")]));
    fourth.set_tag("http", 9090).await.unwrap();
    assert_eq!(fourth.me().tag("http"), Some("9090"));
    assert_eq!(next(&mut changes).await, "m4 changed its tags");
    fourth.leave().await.unwrap();
    assert_eq!(next(&mut changes).await, "m4 left");
    all.pop();
    assert_eq!(next(&mut changes).await, "m3 died");
    let _again = member(&net, 3).join().await.unwrap();
    assert_eq!(next(&mut changes).await, "m3 joined");
    all[0].leave().await.unwrap();
    while let Some(change) = changes.next().await {
        assert_eq!(change.to_string(), "m1 left");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_learns_how_members_ended_even_after_they_were_forgotten() {
    let net = network(2);
    let mut all = join_all((1..=5).map(|n| member(&net, n))).await;
    complete(&all).await;
    let mut changes = all[0].changes();
    for _ in 0..5 {
        next(&mut changes).await;
    }
    all.pop().unwrap().leave().await.unwrap();
    all.pop();
    for round in 0..200 {
        all[1].set_tag("round", round).await.unwrap();
    }
    sleep(secs(60)).await;
    for expected in ["m4 died", "m5 left", "m2 changed its tags"] {
        assert_eq!(next(&mut changes).await, expected);
    }
    assert!(timeout(secs(5), changes.next()).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_is_cut_off_says_so_and_returns_with_its_tags_after_it_was_forgotten() {
    let net = network(3);
    let all = join_all((1..=4).map(|n| member(&net, n))).await;
    complete(&all).await;
    all[3].set_tag("zone", "b").await.unwrap();
    let mut changes = all[3].changes();
    net.isolate(all[3].me().addr());
    while next(&mut changes).await != "this member is isolated" {}
    sleep(secs(60)).await;
    assert_eq!(all[0].members().len(), 3);
    net.heal();
    while next(&mut changes).await != "this member is connected again" {}
    complete(&all).await;
    assert_eq!(all[0].members()[3].tag("zone"), Some("b"));
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_restarts_finds_its_cluster_even_if_it_is_the_only_one() {
    for (seeds, leaves) in [(&SEEDS[..], false), (&SEEDS[..1], false), (&SEEDS[..1], true)] {
        let net = network(4);
        let mut all = join_all((1..=4).map(|n| member(&net, n).seeds(seeds))).await;
        complete(&all).await;
        sleep(secs(15)).await;
        for pause in [0, 60] {
            let first = all.remove(0);
            if leaves {
                first.leave().await.unwrap();
            }
            drop(first);
            sleep(secs(pause)).await;
            all.insert(0, member(&net, 1).seeds(seeds).join().await.unwrap());
            complete(&all).await;
            sleep(secs(15)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn seeds_that_return_after_they_were_forgotten_join_the_remaining_members() {
    let net = network(4);
    let mut all = join_all((1..=6).map(|n| member(&net, n))).await;
    complete(&all).await;
    sleep(secs(15)).await;

    leave_all(all.drain(..SEEDS.len())).await;
    sleep(secs(40)).await;
    all.extend(join_all((1..=SEEDS.len()).map(|n| member(&net, n))).await);
    complete(&all).await;
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_restarts_behind_a_cut_waits() {
    let net = network(5);
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    complete(&all).await;
    net.isolate(all.remove(0).me().addr());
    let join = tokio::spawn(member(&net, 1).join());
    sleep(secs(20)).await;
    assert!(!join.is_finished());
    net.heal();
    all.push(join.await.unwrap().unwrap());
    complete(&all).await;
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_reaches_each_other_member_once() {
    let net = network(6);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    complete(&all).await;
    let mut inboxes = Vec::from_iter(all.iter().map(Cluster::messages));
    all[0].broadcast("evict", [7; 994]).unwrap();
    for inbox in &mut inboxes[1..] {
        let message = inbox.next().await.unwrap();
        assert_eq!((message.from().id(), message.topic(), message.bytes()), ("m1", "evict", &[7; 994][..]));
    }
    for inbox in &mut inboxes {
        assert!(timeout(secs(5), inbox.next()).await.is_err());
    }
}

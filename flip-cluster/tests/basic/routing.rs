//! The owners of items, as a member that routes requests sees them.

use std::collections::BTreeMap;
use std::future::pending;

use flip::{ErrorKind, Lease, Member, Owners, Shard};
use tokio::time::timeout;

use crate::support::{Judge, join_all, member, network, secs, until};

/// Applies the changes of a stream until it has been silent for a while.
async fn follow(owners: &mut Owners<Shard>, known: &mut BTreeMap<Shard, Member>) {
    while let Ok(Some((shard, owner))) = timeout(secs(10), owners.next()).await {
        let before = match owner.clone() {
            Some(owner) => known.insert(shard, owner),
            None => known.remove(&shard),
        };
        assert_ne!(before, owner, "{shard} has not changed");
    }
}

#[tokio::test(start_paused = true)]
async fn all_members_know_the_leader_and_only_that_has_the_lease() {
    let net = network(1);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let mut systems = Vec::new();
    for cluster in &all {
        let handler = |lease: Lease<String>| async move { lease.revoked().await };
        systems.push(cluster.singleton("billing", handler).await.unwrap());
    }
    let name = "billing".to_owned();

    let leader = timeout(secs(30), systems[0].wait_for_owner(&name)).await.unwrap().unwrap();
    until(secs(1), "all know it", || systems.iter().all(|it| it.leader().as_ref() == Some(&leader))).await;
    for (cluster, system) in all.iter().zip(&systems) {
        assert_eq!(system.lease(&name).is_some_and(|lease| lease.is_held()), cluster.me() == leader);
    }

    let at = all.iter().position(|cluster| cluster.me() == leader).unwrap();
    all[at].leave().await.unwrap();
    assert!(systems[at].lease(&name).is_none());
    assert_eq!(systems[at].wait_for_owner(&name).await.unwrap_err().kind(), ErrorKind::Stopped);
    assert_ne!(systems[(at + 1) % 3].wait_for_owner(&name).await.unwrap(), leader);
}

#[tokio::test(start_paused = true)]
async fn a_revoked_lease_is_not_given_to_new_requests() {
    let cluster = member(&network(2), 1).seeds([""]).join().await.unwrap();
    let tenants = cluster.spread("tenants", [7], |_: Lease<u32>| pending()).await.unwrap();
    tenants.wait_for_owner(&7).await.unwrap();
    let lease = tenants.lease(&7).unwrap();

    tenants.remove(&7).await.unwrap();
    lease.revoked().await;
    assert!(lease.is_held() && tenants.lease(&7).is_none());
}

#[tokio::test(start_paused = true)]
async fn the_stream_of_owners_follows_a_death_and_ends_with_its_member() {
    let (net, judge) = (network(3), Judge::default());
    let mut all = join_all((1..=3).map(|n| member(&net, n))).await;
    let mut systems = judge.shards_on_all(&all, 12).await;
    let (mut owners, mut known) = (systems[0].owners(), BTreeMap::new());

    for members in [3, 2] {
        all.truncate(members);
        systems.truncate(members);
        follow(&mut owners, &mut known).await;

        let expected = (0..12).map(|n| (Shard(n), systems[0].owner(&Shard(n)).unwrap()));
        assert_eq!(known, expected.collect());
        assert!(known.values().all(|owner| all.iter().any(|cluster| cluster.me() == *owner)));
    }

    all[0].leave().await.unwrap();
    follow(&mut owners, &mut known).await;
    assert!(known.is_empty() && owners.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn the_stream_of_owners_reports_an_item_that_is_removed() {
    let cluster = member(&network(4), 1).seeds([""]).join().await.unwrap();
    let handler = |lease: Lease<u32>| async move { lease.revoked().await };
    let tenants = cluster.spread("tenants", [7], handler).await.unwrap();
    let mut owners = tenants.owners();
    assert_eq!(owners.next().await, Some((7, Some(cluster.me()))));

    tenants.remove(&7).await.unwrap();
    assert_eq!(owners.next().await, Some((7, None)));
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_no_dead_member_is_an_owner() {
    let (net, judge) = (network(5), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let systems = judge.shards_on_all(&all, 12).await;
    let owned = || (0..12).filter_map(|n| systems[0].owner(&Shard(n))).count();
    until(secs(30), "all have owners", || owned() == 12).await;

    net.isolate(all[0].me().addr());
    until(secs(5), "none has", || owned() == 0).await;
    net.heal();
    until(secs(30), "all have owners again", || owned() == 12).await;
}

#[tokio::test(start_paused = true)]
async fn an_observer_routes_and_adds_items_but_gets_none() {
    let net = network(6);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let gateway = all[0].system("tenants").items::<u32>([]).observe().await.unwrap();
    let handler = |lease: Lease<u32>| async move { lease.revoked().await };
    all[1].spread("tenants", [1, 2, 3], handler).await.unwrap();

    gateway.add(4).await.unwrap();
    for tenant in 1..=4 {
        assert_eq!(gateway.wait_for_owner(&tenant).await.unwrap(), all[1].me());
    }
    until(secs(5), "the observer is ready", || all[0].health().is_ready).await;

    all[1].leave().await.unwrap();
    assert!(timeout(secs(60), gateway.wait_for_owner(&4)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_observer_with_another_number_of_shards_is_refused() {
    let (net, judge) = (network(7), Judge::default());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards(&all[0], 12).await;
    judge.until_even(12, 1).await;

    let refused = all[1].system("carts").shards(8).observe().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
}

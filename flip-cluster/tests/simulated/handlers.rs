//! When handlers start and end.

use std::future::pending;
use std::time::Duration;

use flip::{Cluster, Lease, Shard, Token};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{join_all, member, network, secs, until};

/// A step of a handler: the position of its member, what it did, and its token.
type Step = (usize, &'static str, Token);

/// Reports when a handler's future is dropped, also after its return.
struct DropReport(mpsc::UnboundedSender<Step>, usize, Token);

impl Drop for DropReport {
    fn drop(&mut self) {
        let _ = self.0.send((self.1, "ended", self.2));
    }
}

/// Declares a singleton on all members. Once it is revoked, its handler needs this long.
async fn elect(all: &[Cluster], flush: Duration) -> mpsc::UnboundedReceiver<Step> {
    let (steps, receiver) = mpsc::unbounded_channel();
    for (n, cluster) in all.iter().enumerate() {
        let steps = steps.clone();
        let handler = move |lease: Lease<String>| {
            let report = DropReport(steps.clone(), n, lease.token());
            async move {
                report.0.send((n, "started", lease.token())).unwrap();
                lease.revoked().await;
                sleep(flush).await;
                report.0.send((n, if lease.is_held() { "flushed" } else { "late" }, lease.token())).unwrap();
            }
        };
        cluster.singleton("billing", handler).await.unwrap();
    }
    receiver
}

async fn next(steps: &mut mpsc::UnboundedReceiver<Step>) -> Step {
    timeout(secs(60), steps.recv()).await.expect("a step").unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_leader_may_flush_for_longer_than_a_lease_but_not_for_ever() {
    for (flush, expected) in [(8, &["flushed", "ended"][..]), (3600, &["ended"])] {
        let net = network(1);
        let all = join_all((1..=3).map(|n| member(&net, n))).await;
        let mut steps = elect(&all, secs(flush)).await;
        let (leader, _, token) = next(&mut steps).await;
        assert!(timeout(secs(20), steps.recv()).await.is_err(), "the leader stays");
        all[leader].leave().await.unwrap();
        for step in expected {
            assert_eq!(next(&mut steps).await, (leader, *step, token));
        }
        let (successor, step, next_token) = next(&mut steps).await;
        assert!(successor != leader && step == "started" && next_token > token);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_is_dropped_before_the_next_starts_and_does_not_return() {
    for is_leaving in [false, true] {
        let net = network(2);
        let all = join_all((1..=3).map(|n| member(&net, n))).await;
        let mut steps = elect(&all, secs(8)).await;
        let (leader, _, token) = next(&mut steps).await;
        sleep(secs(10)).await;
        if is_leaving {
            assert!(timeout(secs(1), all[leader].leave()).await.is_err());
        }
        net.isolate(all[leader].me().addr());
        assert_eq!(next(&mut steps).await, (leader, "ended", token));
        let (_, step, next_token) = next(&mut steps).await;
        assert!(step == "started" && next_token > token);
        net.heal();
        assert!(timeout(secs(30), steps.recv()).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn a_handler_that_returns_or_panics_starts_again_under_the_same_lease() {
    let cluster = member(&network(3), 1).seeds([""]).join().await.unwrap();
    let (starts, mut receiver) = mpsc::unbounded_channel();
    let first = Instant::now();
    let handler = move |lease: Lease<String>| {
        starts.send((lease.token(), Instant::now())).unwrap();
        async move { assert!(first.elapsed().as_secs().is_multiple_of(2), "a panic of every other run") }
    };
    cluster.singleton("job", handler).await.unwrap();
    let (token, start) = receiver.recv().await.unwrap();
    for run in 1..4 {
        assert_eq!(receiver.recv().await.unwrap(), (token, start + secs(run)));
    }
}

#[tokio::test(start_paused = true)]
async fn items_of_any_type_come_and_go() {
    let net = network(4);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let (events, mut receiver) = mpsc::unbounded_channel();
    let handler = move |lease: Lease<String>| {
        let events = events.clone();
        async move {
            events.send(format!("+{}", lease.item())).unwrap();
            lease.revoked().await;
            let _ = events.send(format!("-{}", lease.item()));
        }
    };
    let first = all[0].spread("tenants", [], handler.clone()).await.unwrap();
    let second = all[1].spread("tenants", [], handler).await.unwrap();
    let numbers = all[2].spread("numbers", [7, -9, 7], |_: Lease<i32>| pending()).await.unwrap();
    for name in
        ["acme", "7", "10.0.0.1", "10.0.0.0/24", "a b", "tenants/acme", "Zürich", "*"].map(String::from)
    {
        first.add(name.clone()).await.unwrap();
        second.add(name.clone()).await.unwrap();
        assert_eq!(timeout(secs(20), receiver.recv()).await.unwrap().unwrap(), format!("+{name}"));
        sleep(secs(1)).await;
        assert!(first.owner(&name).is_some() && first.owner(&name) == second.owner(&name));
        second.remove(&name).await.unwrap();
        assert_eq!(receiver.recv().await.unwrap(), format!("-{name}"));
        first.remove(&name).await.unwrap();
    }
    assert_eq!((numbers.owner(&-9), numbers.owner(&8)), (Some(all[2].me()), None));
}

#[tokio::test(start_paused = true)]
async fn a_member_with_many_items_names_itself_as_the_owner_of_each() {
    let cluster = member(&network(5), 1).seeds([""]).join().await.unwrap();
    let tenants = cluster.spread("tenants", 0..100, |_: Lease<u32>| pending()).await.unwrap();
    until(secs(60), "the first are served", || tenants.owner(&99).is_some()).await;

    // Each comes so soon after the last that the member delays its report.
    for tenant in 100..105 {
        tenants.add(tenant).await.unwrap();
        until(secs(1), "the owner is known", || tenants.owner(&tenant) == Some(cluster.me())).await;
    }
}

#[tokio::test(start_paused = true)]
async fn all_handlers_of_a_member_that_leaves_flush_at_once() {
    let cluster = member(&network(6), 1).seeds([""]).join().await.unwrap();
    let (steps, received) = mpsc::unbounded_channel();
    let handler = move |lease: Lease<Shard>| {
        let steps = steps.clone();
        async move {
            steps.send("started").unwrap();
            lease.revoked().await;
            sleep(secs(8)).await;
            steps.send("flushed").unwrap();
        }
    };
    cluster.shards("carts", 256, handler).await.unwrap();
    until(secs(60), "all have started", || received.len() == 256).await;

    timeout(secs(15), cluster.leave()).await.expect("one round of flushes").unwrap();
    assert_eq!(received.len(), 2 * 256);
}

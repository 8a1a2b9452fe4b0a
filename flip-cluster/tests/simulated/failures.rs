//! Handlers that fail, resign, or do not finish.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flip::{Cluster, ErrorKind, Lease, Shard};
use tokio::time::{Instant, sleep, sleep_until};

use crate::health::samples;
use crate::support::{Judge, Warnings, join_all, member, network, secs, until};

/// When each lease of a member has begun.
#[derive(Clone, Default)]
struct Tenures(Arc<Mutex<Vec<(Shard, flip::Token, Instant)>>>);

impl Tenures {
    fn note(&self, lease: &Lease<Shard>) {
        let mut tenures = self.0.lock().unwrap();
        if !tenures.iter().any(|(shard, token, _)| shard == lease.item() && *token == lease.token()) {
            tenures.push((*lease.item(), lease.token(), Instant::now()));
        }
    }

    fn shards(&self) -> Vec<Shard> {
        let mut shards: Vec<_> = self.0.lock().unwrap().iter().map(|(shard, ..)| *shard).collect();
        shards.sort();
        shards.dedup();
        shards
    }

    /// Returns the whole seconds from each lease of a shard to the next.
    fn pauses(&self, of: Shard) -> Vec<u64> {
        let tenures = self.0.lock().unwrap();
        let starts: Vec<_> = tenures.iter().filter(|(shard, ..)| *shard == of).map(|(.., at)| *at).collect();
        starts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect()
    }
}

async fn declare_failing(cluster: &Cluster, count: u32) -> Tenures {
    declare_failing_after(cluster, count, Duration::ZERO).await
}

async fn declare_failing_after(cluster: &Cluster, count: u32, delay: Duration) -> Tenures {
    let breaks_at = Instant::now() + delay;
    let tenures = Tenures::default();
    let noted = tenures.clone();
    let handler = move |lease| {
        noted.note(&lease);
        async move {
            sleep_until(breaks_at).await;
            Err("the disk is gone")
        }
    };
    cluster.system("carts").shards(count).run(handler).await.unwrap();
    tenures
}

#[tokio::test(start_paused = true)]
async fn the_items_of_a_failing_member_move_and_it_tries_ever_less_often() {
    let (net, judge, warnings) = (network(1), Judge::default(), Warnings::collect());
    let all = join_all((1..=4).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all[..3], 24).await;
    judge.until_even(24, 3).await;

    // It breaks only when it has its share, and goes on serving a singleton.
    let _leader = all[3].singleton("billing", |lease| async move { lease.revoked().await }).await.unwrap();
    let tenures = declare_failing_after(&all[3], 24, secs(30)).await;
    until(secs(40), "it has given up", || all[3].health().failing == 6 && judge.served() == 24).await;
    assert!(warnings.contains(&format!("of carts/{} has failed: the disk is gone", tenures.shards()[0])));
    assert_eq!(samples(&all[3]).await[r#"flip_hook_failures_total{system="carts",action="alive"}"#], 18);

    sleep(secs(1500)).await;
    assert_eq!(tenures.shards().len(), 6, "it gets no other shards instead");
    assert_eq!(tenures.pauses(tenures.shards()[0])[1..], [62, 122, 242, 482, 482]);
    assert!(judge.served() == 24 && all[3].health().is_ready);
}

#[tokio::test(start_paused = true)]
async fn items_that_keep_failing_hide_no_further_one_and_are_listed() {
    let (cluster, warnings) = (Cluster::local().await.unwrap(), Warnings::collect());
    let handler = |lease: Lease<u32>| async move {
        Err::<(), _>(if *lease.item() < 5 { "its input is broken" } else { "its password has expired" })
    };
    let tenants = cluster.system("tenants").items(1..5).run(handler).await.unwrap();
    sleep(secs(10)).await;

    tenants.add(5).await.unwrap();
    let news = "the handler of tenants/5 has failed: its password has expired";
    until(secs(5), "the log has the new error", || warnings.contains(news)).await;
    assert_eq!(warnings.text().matches("has failed: ").count(), 2, "{warnings:?}");

    // The list does not flicker while the handlers are tried again.
    for _ in 0..300 {
        let failing = tenants.failing();
        assert_eq!(Vec::from_iter(failing.iter().map(|(item, _)| item)), ["1", "2", "3", "4", "5"]);
        assert_eq!((failing[4].1.kind(), &*failing[4].1.to_string()), (ErrorKind::HandlerFailed, news));
        sleep(secs(1)).await;
    }
    tenants.remove(&5).await.unwrap();
    until(secs(5), "a removed item is not listed", || tenants.failing().len() == 4).await;
}

#[tokio::test(start_paused = true)]
async fn an_item_that_works_again_is_listed_as_failing_for_a_minute() {
    let cluster = Cluster::local().await.unwrap();
    let has_failed = std::sync::atomic::AtomicBool::new(false);
    let handler = move |_| {
        let is_first = !has_failed.swap(true, std::sync::atomic::Ordering::Relaxed);
        async move { if is_first { Err("not yet") } else { pending().await } }
    };
    let billing = cluster.system("billing").run(handler).await.unwrap();

    until(secs(5), "it is listed", || billing.failing().len() == 1).await;
    let listed_for = until(secs(62), "it is no longer listed", || billing.failing().is_empty()).await;
    assert!(listed_for > secs(59), "{listed_for:?}");
}

#[tokio::test(start_paused = true)]
async fn to_drop_the_last_handle_is_a_warning_unless_the_member_has_left() {
    for has_left in [true, false] {
        let (cluster, warnings) = (Cluster::local().await.unwrap(), Warnings::collect());
        let billing =
            cluster.singleton("billing", |lease| async move { lease.revoked().await }).await.unwrap();
        if has_left {
            cluster.leave().await.unwrap();
        }

        drop(cluster);
        assert_eq!(warnings.text(), "");
        drop(billing);
        assert_eq!(warnings.contains("has dropped its last `Cluster`"), !has_left, "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_member_that_fails_tries_one_item_at_a_time_and_ever_less_often() {
    let (net, judge) = (network(1), Judge::default());
    let all = join_all((1..=4).map(|n| member(&net, n))).await;
    judge.shards_on_all(&all[..3], 24).await;
    until(secs(30), "three are ready", || all[..3].iter().all(|it| it.health().is_ready)).await;

    let tenures = declare_failing(&all[3], 24).await;
    sleep(secs(1700)).await;
    let starts: Vec<_> = tenures.0.lock().unwrap().iter().map(|(.., at)| *at).collect();
    let pauses: Vec<_> = starts.windows(2).map(|pair| (pair[1] - pair[0]).as_secs()).collect();
    assert_eq!(pauses, [5, 10, 20, 40, 80, 160, 320, 480, 480]);
    assert!(judge.served() == 24 && !all[3].health().is_ready);
}

#[tokio::test(start_paused = true)]
async fn an_item_that_fails_everywhere_is_tried_at_least_every_half_minute() {
    let cluster = member(&network(2), 1).seeds([""]).join().await.unwrap();
    let tenures = declare_failing(&cluster, 1).await;

    sleep(secs(150)).await;
    assert_eq!(tenures.pauses(Shard(0)), [3, 4, 6, 10, 18, 32, 32, 32]);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_keeps_panicking_is_replaced_for_good() {
    let net = network(3);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let bad = all[0].singleton("billing", |_| async { panic!("a bad canary") }).await.unwrap();
    assert_eq!(bad.wait_for_owner(&"billing".into()).await.unwrap(), all[0].me());

    all[1].singleton("billing", |lease| async move { lease.revoked().await }).await.unwrap();
    until(secs(5), "the other one leads", || bad.leader() == Some(all[1].me())).await;
    for _ in 0..120 {
        sleep(secs(1)).await;
        assert_eq!(bad.leader(), Some(all[1].me()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_resigns_finishes_and_is_followed_by_another() {
    let (net, name) = (network(4), "billing".to_owned());
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let mut systems = Vec::new();
    for cluster in &all {
        let handler = |lease: Lease<String>| async move {
            lease.revoked().await;
            sleep(secs(3)).await;
        };
        systems.push(cluster.singleton(&name, handler).await.unwrap());
    }
    until(secs(30), "one leads", || systems.iter().any(|system| system.lease(&name).is_some())).await;
    let old = systems.iter().position(|system| system.lease(&name).is_some()).unwrap();
    let lease = systems[old].lease(&name).unwrap();

    let warnings = Warnings::collect();
    lease.resign();
    let next = || systems.iter().find_map(|system| system.lease(&name));
    let took =
        until(secs(4), "another leads", || next().is_some_and(|next| next.token() > lease.token())).await;
    assert!(took >= secs(3) && systems[old].lease(&name).is_none());
    assert_eq!(all[old].health().failing, 0);

    sleep(secs(120)).await;
    assert!(systems[old].lease(&name).is_none());
    assert_eq!(warnings.text(), "");
}

#[tokio::test(start_paused = true)]
async fn a_handler_may_flush_for_its_grace_period_and_no_longer() {
    for (flush, error) in [(119, None), (121, Some("4 handlers have not finished; the handler of carts/"))] {
        let (net, judge, warnings) = (network(5), Judge::default(), Warnings::collect());
        let all = join_all((1..=3).map(|n| member(&net, n))).await;
        let handler = move |lease: Lease<Shard>| async move {
            lease.revoked().await;
            sleep(secs(flush)).await;
            lease.is_held().then_some(()).ok_or("the lease has ended")
        };
        judge.shards_on_all(&all[1..], 12).await;
        all[0].system("carts").shards(12).grace(secs(120)).run(handler).await.unwrap();
        until(secs(30), "it has its share", || all[0].health().is_ready).await;

        let left = all[0].leave().await;
        judge.until_even(12, 2).await;
        let Some(expected) = error else {
            left.unwrap();
            continue;
        };

        let error = left.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unfinished);
        assert!(error.to_string().starts_with(expected), "{error}");
        assert!(warnings.contains("was dropped 120s after its lease was revoked"), "{warnings:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_flush_that_fails_fails_the_leave() {
    let cluster = member(&network(6), 1).seeds([""]).join().await.unwrap();
    let handler = |lease: Lease<String>| async move {
        lease.revoked().await;
        Err("no space left")
    };
    let billing = cluster.system("billing").run(handler).await.unwrap();
    billing.wait_for_owner(&"billing".into()).await.unwrap();

    let error = cluster.leave().await.unwrap_err();
    assert_eq!(error.to_string(), "the handler of billing/billing has failed: no space left");
}

#[tokio::test(start_paused = true)]
async fn only_a_handler_of_run_fails_the_leave_by_ignoring_its_revocation() {
    for has_run in [false, true] {
        let (net, warnings) = (network(8), Warnings::collect());
        let cluster = member(&net, 1).seeds([""]).join().await.unwrap();
        let _billing = cluster.singleton("billing", |_| pending()).await.unwrap();
        let _carts = cluster.shards("carts", 2, |_| pending()).await.unwrap();
        let _feeds = cluster.spread("feeds", ["news".to_owned()], |_| pending()).await.unwrap();
        if has_run {
            cluster.system("mail").run(|_| pending::<Result<(), String>>()).await.unwrap();
        }
        until(secs(30), "it serves all items", || cluster.health().is_ready).await;

        let error = cluster.leave().await.err().map(|error| error.to_string());

        let dropped = "was dropped 10s after its lease was revoked";
        assert!(warnings.contains(dropped), "{warnings:?}");
        assert_eq!(error.is_some(), has_run, "{error:?}");
        if let Some(error) = error {
            assert!(error.starts_with(&format!("the handler of mail/mail {dropped}")), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn times_without_a_limit_are_refused() {
    let net = network(7);
    let refused = member(&net, 1).deadlock_timeout(Duration::ZERO).join().await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::InvalidInput);

    let cluster = member(&net, 1).seeds([""]).join().await.unwrap();
    let refused = cluster.system("a").grace(Duration::MAX).run(|_| async { Err("never") }).await.unwrap_err();
    assert_eq!(refused.to_string(), "`grace` of a is longer than a day");
}

#[tokio::test(start_paused = true)]
async fn a_handler_may_resign_right_after_a_failure_in_its_warm_up() {
    let net = network(9);
    let all = join_all((1..=3).map(|n| member(&net, n))).await;
    let kept = Arc::new(Mutex::new(None));
    let keep = Arc::clone(&kept);
    let fail_once = move |lease: Lease<String>| {
        let is_first = keep.lock().unwrap().replace(lease.clone()).is_none();
        async move {
            if is_first {
                return Err("the store is away");
            }
            lease.ready();
            lease.revoked().await;
            Ok(())
        }
    };
    all[0].system("billing").warm_up(secs(60)).run(fail_once).await.unwrap();
    let other = all[1].singleton("billing", |lease| async move { lease.revoked().await }).await.unwrap();
    until(secs(30), "it has failed", || kept.lock().unwrap().is_some()).await;
    sleep(Duration::from_millis(10)).await;

    kept.lock().unwrap().as_ref().unwrap().resign();
    until(secs(5), "the other one leads", || other.leader() == Some(all[1].me())).await;
}

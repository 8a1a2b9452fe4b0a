//! Members with threads and sockets of their own, on loopback.

use std::future::pending;
use std::net::{TcpListener, UdpSocket};

use flip::{Builder, Cluster, ErrorKind, Lease, Profile};

use crate::support::{Judge, SECRET, join_all, secs, until};

fn local() -> Builder {
    Cluster::builder("test", SECRET).bind("127.0.0.1:0")
}

/// Returns three members, of which the first is the seed.
async fn three(profile: Profile) -> Vec<Cluster> {
    let first = local().profile(profile).join().await.unwrap();
    let port = first.me().addr().port();
    let by_name = local().bind("0.0.0.0:0").seeds([format!("localhost:{port}")]);
    let advertised = local().bind("0.0.0.0:0").advertise("127.0.0.1").seeds([first.me().addr()]);
    let all = [vec![first], join_all([by_name, advertised]).await].concat();
    until(secs(30), "all see all", || all.iter().all(|it| it.members().len() == 3)).await;
    all
}

#[tokio::test]
#[ignore = "system"]
async fn a_program_that_blocks_its_runtime_stays_a_member_and_keeps_its_shards() {
    let (all, judge) = (three(Profile::Lan).await, Judge::default());
    assert!(all.iter().all(|it| it.me().addr().ip().is_loopback() && it.me().addr().port() != 0));
    judge.shards_on_all(&all, 6).await;
    judge.until_even(6, 3).await;
    let (members, tokens) = (all[0].members(), judge.tokens());
    // Longer than a lease.
    std::thread::sleep(secs(5));
    assert_eq!((all[0].members(), judge.served(), judge.tokens()), (members, 6, tokens));
    all[0].leave().await.unwrap();
    judge.until_even(6, 2).await;
    UdpSocket::bind(all[0].me().addr()).expect("the port is free");
    TcpListener::bind(all[0].me().addr()).expect("the port is free");
}

#[tokio::test]
#[ignore = "system"]
async fn items_and_tokens_survive_a_restart_by_the_state_dir() {
    let (dir, mut last_token) = (tempfile::tempdir().unwrap(), None);
    let settings = || local().id("a").profile(Profile::Fast).state_dir(dir.path());
    for run in 0..2 {
        let cluster = settings().join().await.unwrap();
        let error = settings().join().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Io && error.to_string().contains("`state_dir`"), "{error}");
        let (tokens, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let handler = move |lease: Lease<u8>| {
            tokens.send(lease.token()).unwrap();
            async move { lease.revoked().await }
        };
        let tenants = cluster.spread("tenants", [], handler).await.unwrap();
        if run == 0 {
            tenants.add(7).await.unwrap();
        }
        let token = tokio::time::timeout(secs(30), receiver.recv()).await.expect("the item is served");
        assert!(token > last_token);
        last_token = token;
        cluster.leave().await.unwrap();
    }
}

#[tokio::test]
async fn a_port_in_use_is_named_and_a_dropped_member_frees_its_own() {
    let first = local().join().await.unwrap();
    let addr = first.me().addr();
    let error = local().bind(addr).join().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Io && error.to_string().contains(&addr.to_string()), "{error}");
    first.singleton("job", |_| pending()).await.unwrap();
    drop(first);
    local().bind(addr).join().await.unwrap();
}

#[test]
#[ignore = "system"]
fn a_deadlock_timeout_gives_up_the_shards_of_a_blocked_runtime_until_it_runs_again() {
    let runtime =
        |threads| tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
    let (healthy, stuck, judge) = (runtime(2).unwrap(), runtime(1).unwrap(), Judge::default());

    let first = healthy.block_on(local().profile(Profile::Lan).join()).unwrap();
    let second = local().profile(Profile::Lan).seeds([first.me().addr()]).deadlock_timeout(secs(1));
    let second = stuck.block_on(second.join()).unwrap();
    healthy.block_on(async {
        judge.shards_on_all(&[first.clone(), second.clone()], 6).await;
        judge.until_even(6, 2).await;
    });

    let (unblock, blocked) = std::sync::mpsc::channel::<()>();
    stuck.spawn(async move { blocked.recv() });
    healthy.block_on(judge.until_even(6, 1));
    assert!(!second.health().is_ready);

    drop(unblock);
    healthy.block_on(judge.until_even(6, 2));
}

/// A member with a socket listens for a second before it founds a cluster, and then outwaits a
/// lease.
#[tokio::test]
async fn a_local_cluster_waits_for_nobody_and_needs_no_port() {
    let start = std::time::Instant::now();
    let clusters = [Cluster::local().await.unwrap(), Cluster::local().await.unwrap()];
    for cluster in &clusters {
        let billing =
            cluster.singleton("billing", |lease| async move { lease.revoked().await }).await.unwrap();
        assert_eq!(billing.wait_for_owner(&"billing".to_owned()).await.unwrap(), cluster.me());
        println!("leads after {:?}", start.elapsed());
    }

    let carts = clusters[0].shards("carts", 256, |lease| async move { lease.revoked().await }).await.unwrap();
    for shard in 0..256 {
        carts.wait_for_owner(&flip::Shard(shard)).await.unwrap();
    }
    println!("serves after {:?}", start.elapsed());
    assert!(start.elapsed() < std::time::Duration::from_secs(2), "less than a lease");

    for cluster in clusters {
        cluster.leave().await.unwrap();
    }
}

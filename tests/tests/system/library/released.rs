//! A program for the last release of flip-cluster still runs, and the state dirs of each release
//! open.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use flip::test::Network;
use flip::{Cluster, Lease, Shard};
use flip_tests::lab::Scratch;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;

#[test]
#[ignore = "system"]
fn the_program_of_the_last_release_runs_unchanged() {
    let output = Command::new(env!("CARGO_BIN_EXE_released-program")).output().unwrap();
    assert!(output.status.success() && output.stdout.ends_with(b"ok\n"), "{output:?}");
}

#[tokio::test]
#[ignore = "system"]
async fn the_state_dirs_of_22b1e62_open_whole() {
    assert_opens("22b1e62", 1_931_310_147_552_935_937, "carts2").await;
}

#[tokio::test]
#[ignore = "system"]
async fn the_state_dirs_of_f5c25d62_open_whole() {
    assert_opens("f5c25d62", 1_931_509_896_818_196_481, "carts2").await;
}

#[tokio::test]
#[ignore = "system"]
async fn the_state_dirs_of_2efe4220_open_whole() {
    assert_opens("2efe4220", 1_931_729_526_413_328_386, "carts2").await;
}

#[tokio::test]
#[ignore = "system"]
async fn the_state_dirs_of_cad74acb_open_whole() {
    assert_opens("cad74acb", 1_932_109_489_285_103_619, "carts").await;
}

/// The release's `tokens.txt` describes this cluster.
async fn assert_opens(release: &str, last_token: u64, sharded: &str) {
    const TIMEOUT: Duration = Duration::from_secs(120);

    let recorded = format!("{}/../flip-bin/tests/released/{release}/library/.", env!("CARGO_MANIFEST_DIR"));
    let dirs = Scratch::new().unwrap();
    assert!(Command::new("cp").args(["-R", &recorded]).arg(dirs.path()).status().unwrap().success());

    let net = Network::new(1);
    let seeds = ["127.0.0.1:23481", "127.0.0.1:23482", "127.0.0.1:23483"];
    let join = |id: &str, addr: &str| {
        let member = Cluster::builder("shop", "01".repeat(32)).id(id).bind(addr).seeds(seeds);
        member.state_dir(dirs.path()).network(&net).join()
    };
    let (a, b, c) = tokio::try_join!(join("a", seeds[0]), join("b", seeds[1]), join("c", seeds[2])).unwrap();

    // No member names the tenants, so they can only come from the state dirs.
    let (sender, mut served) = unbounded_channel();
    for member in [&a, &b, &c] {
        let leader = sender.clone();
        let lead = move |lease: Lease<String>| {
            leader.send(("billing".to_owned(), lease.token())).unwrap();
            async move { lease.revoked().await }
        };
        member.singleton("billing", lead).await.unwrap();

        let tenant = sender.clone();
        let serve = move |lease: Lease<u8>| {
            tenant.send((lease.item().to_string(), lease.token())).unwrap();
            async move { lease.revoked().await }
        };
        member.spread("tenants", [], serve).await.unwrap();
    }

    let mut missing = BTreeSet::from(["billing", "7", "9"]);
    while !missing.is_empty() {
        let (item, token) = timeout(TIMEOUT, served.recv()).await.expect("all is served").unwrap();
        assert!(token.get() > last_token, "{item}: {token}");
        missing.remove(item.as_str());
    }

    // The stored number of shards refuses another one.
    let idle = |lease: Lease<Shard>| async move { lease.revoked().await };
    assert!(a.shards(sharded, 5, idle).await.is_err());
}

//! The parts of programs that `docs/embedding.md` shows.

use std::time::Duration;

use flip::{BoxError, Cluster, Lease};

const CONFIG: &str = "examples/cluster.json";

async fn alive<T>(_: Lease<T>) -> Result<(), BoxError> {
    Ok(())
}

async fn down<T>(_: Lease<T>, (): ()) -> Result<(), BoxError> {
    Ok(())
}

use {alive as load_carts, down as save_carts};

async fn serve_carts(cluster: &Cluster) -> Result<(), BoxError> {
    let carts = cluster.system("carts").shards(64).serve(load_carts, save_carts).await?;
    let owner = carts.system().wait_for_owner(&carts.system().shard_of("alice")).await?;
    println!("the cart of alice is on {owner}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_shard_of_a_key_gets_an_owner() -> Result<(), BoxError> {
    tokio::time::timeout(Duration::from_secs(60), serve_carts(&Cluster::local().await?)).await?
}

#[tokio::test(start_paused = true)]
async fn a_tenant_moves_when_its_server_is_cut_off() -> Result<(), BoxError> {
    let net = flip::test::Network::new(1);
    let start = async |id| {
        let cluster = Cluster::from_file(CONFIG).id(id).network(&net).join().await?;
        cluster.system("tenants").serve(alive, down).await
    };
    let (app1, app2, _vote) = tokio::try_join!(start("app1"), start("app2"), start("vote"))?;
    let north = "north".to_owned();

    net.isolate(app1.system().wait_for_owner(&north).await?.addr());
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(app1.local(&north).is_none() && app2.local(&north).is_some());
    Ok(())
}

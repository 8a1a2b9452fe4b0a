//! Serves the items of the native system `tenants`. Run it in this folder, which has its
//! `cluster.json`.

use flip::{BoxError, Cluster, Lease};

#[derive(serde::Deserialize)]
struct Settings {
    plan: String,
}

async fn alive(tenant: Lease<String>) -> Result<(), BoxError> {
    let Settings { plan } = tenant.config()?;
    println!("serving {} ({plan}) with token {}", tenant.item(), tenant.token());
    Ok(())
}

async fn down(tenant: Lease<String>, _state: ()) -> Result<(), BoxError> {
    println!("stopping {}", tenant.item());
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let cluster = Cluster::from_file("cluster.json").id(std::env::var("ID")?).join().await?;
    cluster.system("tenants").serve(alive, down).await?;
    Ok(cluster.leave_on_signal().await?)
}

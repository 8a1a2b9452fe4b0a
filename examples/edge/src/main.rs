//! An edge service. Each tenant has a connection to an upstream on one server, and each server has
//! the lists. The address and the script of `cluster.json` need no code.

use std::net::IpAddr;

use flip::{BoxError, Cluster, Lease, System};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

/// Takes one line from each connection: `add TENANT` or `remove TENANT`.
const ADMIN_ADDRESS: &str = "127.0.0.1:7100";

#[derive(Deserialize)]
struct TenantSettings {
    upstream: String,
}

#[derive(Deserialize)]
struct List {
    hosts: Vec<IpAddr>,
}

/// A tenant that is up on this server.
struct Tenant {
    name: String,
    upstream: TcpStream,
}

/// This also runs when the lease is lost, and there is no time for `close`.
impl Drop for Tenant {
    fn drop(&mut self) {
        println!("down {}", self.name);
    }
}

async fn open(lease: Lease<String>) -> Result<Tenant, BoxError> {
    let mut upstream = TcpStream::connect(lease.config::<TenantSettings>()?.upstream).await?;
    // The upstream can refuse a lower token than it has seen for this tenant.
    upstream.write_all(format!("{} {}\n", lease.item(), lease.token()).as_bytes()).await?;

    println!("up {} {}", lease.item(), lease.token());
    Ok(Tenant { name: lease.item().clone(), upstream })
}

async fn close(_: Lease<String>, mut tenant: Tenant) -> Result<(), BoxError> {
    Ok(tenant.upstream.shutdown().await?)
}

async fn load_list(lease: Lease<String>) -> Result<List, BoxError> {
    let list: List = lease.config()?;
    println!("list {} with {} hosts", lease.item(), list.hosts.len());
    Ok(list)
}

async fn answer_admin(mut stream: TcpStream, tenants: System<String>) -> Result<(), BoxError> {
    let mut line = String::new();
    BufReader::new(&mut stream).read_line(&mut line).await?;

    let result = match line.trim().split_once(' ') {
        Some(("add", name)) => tenants.add(name.to_owned()).await.map_err(|error| error.to_string()),
        Some(("remove", name)) => tenants.remove(&name.to_owned()).await.map_err(|error| error.to_string()),
        _ => Err("expected `add TENANT` or `remove TENANT`".to_owned()),
    };
    Ok(stream.write_all(format!("{}\n", result.err().unwrap_or("ok".to_owned())).as_bytes()).await?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    let admin = TcpListener::bind(ADMIN_ADDRESS).await?;

    // It finds its server in the file by the name or the address of this host.
    let cluster = Cluster::from_file("cluster.json").join().await?;
    let tenants = cluster.system("tenants").serve(open, close).await?;
    let _lists = cluster.system("lists").replicated().serve(load_list, async |_, _| Ok(())).await?;

    tokio::spawn(async move {
        while let Ok((stream, _)) = admin.accept().await {
            tokio::spawn(answer_admin(stream, tenants.system().clone()));
        }
    });
    Ok(cluster.leave_on_signal().await?)
}

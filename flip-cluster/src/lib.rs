//! flip in your own program: the systems of a `cluster.json` with handlers in Rust, and members, a
//! leader and shards for processes that come and go.
//!
//! There is no store and no first process. To own an item is to hold a `Lease`, and no two members
//! hold it at once,
//! [under these conditions](#conditions). The module `flip_core::glossary` explains the terms.
//!
//! ```toml
//! [dependencies]
//! flip-cluster = { path = "../flip/flip-cluster" }   # in your checkout; imported as `flip`
//! tokio = { version = "1", features = ["full"] }
//! ```
//!
//! ## A config file
//!
//! With the feature `file`, `Cluster::from_file` starts a server of the daemon's config file. The
//! program has the hooks of each system with `"alive": "native"`:
//!
//! ```rust,no_run
//! use flip::{BoxError, Cluster, Lease};
//! use tokio::io::AsyncWriteExt;
//! use tokio::net::TcpStream;
//!
//! #[derive(serde::Deserialize)]
//! struct Settings { upstream: String }
//!
//! async fn alive(tenant: Lease<String>) -> Result<TcpStream, BoxError> {
//!     let mut stream = TcpStream::connect(tenant.config::<Settings>()?.upstream).await?;
//!     stream.write_all(format!("{} {}\n", tenant.item(), tenant.token()).as_bytes()).await?;
//!     Ok(stream)
//! }
//!
//! async fn down(_: Lease<String>, mut stream: TcpStream) -> Result<(), BoxError> {
//!     Ok(stream.shutdown().await?)
//! }
//!
//! # #[cfg(not(feature = "file"))]
//! # fn main() {}
//! # #[cfg(feature = "file")]
//! #[tokio::main]
//! async fn main() -> Result<(), BoxError> {
//!     let cluster = Cluster::from_file("cluster.json").join().await?;
//!     let tenants = cluster.system("tenants").serve(alive, down).await?;
//!     tenants.system().add("acme".into()).await?;
//!     Ok(cluster.leave_on_signal().await?)
//! }
//! ```
//!
//! The items go to the servers by the file's priorities, as those of a script do. The features
//! `ip`, `lua` and `checks` run the file's addresses, scripts and health checks in the same node.
//! `docs/embedding.md` in the repository has such files.
//!
//! ## Members
//!
//! Without a file, all processes start with the same name, secret and seeds:
//!
//! ```rust,no_run
//! use std::env::var;
//!
//! use tokio::signal::unix::{SignalKind, signal};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let seeds = var("SEEDS")?;
//!     if seeds.trim_matches([',', ' ']).is_empty() {
//!         return Err("SEEDS is empty, so each process would be alone".into());
//!     }
//!
//!     let cluster = flip::Cluster::builder("chat", var("SECRET")?)
//!         .bind(var("ADDR")?)
//!         .seeds(seeds.split(','))
//!         .tag("http", 8080)
//!         .join().await?;
//!
//!     let mut terminate = signal(SignalKind::terminate())?;
//!     let mut changes = cluster.changes();
//!     loop {
//!         tokio::select! {
//!             Some(change) = changes.next() => println!("{change}"),
//!             _ = terminate.recv() => break,
//!             _ = tokio::signal::ctrl_c() => break,
//!         }
//!     }
//!     cluster.leave().await?;
//!     Ok(())
//! }
//! ```
//!
//! Start it three times, each with another of these addresses as `ADDR`:
//!
//! ```sh
//! export SECRET=$(openssl rand -hex 32) SEEDS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
//! ```
//!
//! `join` waits until two of the three seeds run. flip logs through `tracing`, so a subscriber shows why it
//! waits. A new cluster grants its first leases about 2 s later. On a laptop, `Cluster::local`
//! starts a cluster of one process, which leads at once.
//!
//! **The list of members and `join` need a majority of the voters.** Up to five members vote. While
//! most of those are dead, the list stands still and no process can join,
//! [until the quorum is back](#without-a-quorum).
//!
//! ## A leader
//!
//! ```rust,no_run
//! # use std::time::Duration;
//! # use flip::Lease;
//! # use tokio::time::sleep;
//! # async fn write_invoices(_: flip::Token) {}
//! async fn bill(lease: Lease<String>) {
//!     while lease.is_held() {
//!         write_invoices(lease.token()).await; // The database refuses lower tokens.
//!         tokio::select! {
//!             () = lease.revoked() => return,
//!             () = sleep(Duration::from_secs(1)) => {}
//!         }
//!     }
//! }
//!
//! # async fn run(cluster: flip::Cluster) -> Result<(), Box<dyn std::error::Error>> {
//! cluster.singleton("billing", bill).await?;
//! cluster.leave_on_signal().await?; // SIGTERM or SIGINT
//! # Ok(()) }
//! ```
//!
//! ## Shards
//!
//! ```rust,no_run
//! # use flip::{Lease, Shard};
//! # struct Carts;
//! # impl Carts { async fn flush(self) {} }
//! # async fn load(_: &Shard) -> Carts { Carts }
//! # async fn forward(_: std::net::IpAddr, _: Option<&str>) {}
//! # async fn poll_tenant(_: Lease<u32>) {}
//! async fn serve(lease: Lease<Shard>) {
//!     let carts = load(lease.item()).await;
//!     lease.revoked().await;
//!     if lease.has_time_to_finish() {
//!         carts.flush().await; // The next owner begins when this function has returned.
//!     }
//! }
//!
//! # async fn run(cluster: flip::Cluster) -> Result<(), flip::Error> {
//! let carts = cluster.shards("carts", 64, serve).await?;
//! if let Some(owner) = carts.owner_of("alice") {
//!     forward(owner.addr().ip(), owner.tag("http")).await;
//! }
//!
//! // Any values with Display and FromStr are items.
//! cluster.spread("tenants", [7, 9], poll_tenant).await?;
//! # Ok(()) }
//! ```
//!
//! ## Which way to declare a system
//!
//! | you have | call |
//! | --- | --- |
//! | a system of the config file | `Cluster::system`, then `serve` or `run` |
//! | items that run on every member | the same, with `replicated` |
//! | one leader | `Cluster::singleton`, or `try_singleton` if its handler uses `?` |
//! | keys that map to a fixed number of shards | `Cluster::shards` |
//! | named items, also some that come and go | `Cluster::spread` |
//! | shards or items whose handler uses `?`, or needs time to start or stop | `Cluster::system`, then `run` |
//! | a state in memory for each item, and requests for it | `Cluster::system`, then `serve` |
//! | a gateway, which gets no item | `Cluster::system`, then `observe` |
//!
//! ```rust,no_run
//! # use flip::{Lease, Shard};
//! # async fn try_serve(_: Lease<Shard>) -> std::io::Result<()> { Ok(()) }
//! # async fn run(cluster: flip::Cluster, minute: std::time::Duration) -> Result<(), flip::Error> {
//! // The handler has a minute to call `lease.ready()`, and one to flush.
//! cluster.system("carts").shards(64).warm_up(minute).grace(minute).run(try_serve).await?;
//! # Ok(()) }
//! ```
//!
//! The folder `examples` has a leader whose late writes PostgreSQL refuses, and a sharded service with axum.
//! The module `flip::test` runs your handlers on a virtual network, with cuts, loss and pauses.
//!
//! ## Routing and probes
//!
//! If each shard has a state in memory, `SystemBuilder::serve` keeps it, and returns a `Router`.
//! Its `route` gives a request that state, or calls your function with the owner, and waits while
//! the shard moves. A gateway does the same with `System::forward`.
//!
//! | to find out | call |
//! | --- | --- |
//! | who leads, or owns an item | `System::leader`, `owner`, `owner_of`; `None` during a move |
//! | the same, after a move has ended | `System::wait_for_owner` |
//! | each change of an owner | `System::owners` |
//! | whether this process may serve a request | `System::lease` |
//! | the items of a system | `System::items`, `contains` |
//! | which items fail in this process, and why | `System::failing` |
//! | whether it has proved itself, for a readiness probe | `cluster.health().is_ready` |
//! | its metrics, for Prometheus | `Cluster::metrics` |
//!
//! ## When something fails
//!
//! | what happens | result |
//! | --- | --- |
//! | a member calls `leave`, or `System::stop` | its leases are revoked, and each item moves when its handler has returned |
//! | a member dies, is paused or is cut off | its handlers are dropped, and its items move when their leases have run out: after 2 s, or 1 s with `Profile::Fast`; twice that in an overloaded cluster of more than 16 members or 512 items |
//! | a revoked handler fails, or takes longer than its `grace` of 10 s | the item moves; flip logs an error, and for a handler of `SystemBuilder::run`, `leave` returns it |
//! | a handler returns, fails or panics by itself | it starts again a second later |
//! | it fails or panics three times, or exceeds its `warm_up` | another member gets the item; this one tries again after 30 s, and ever less often |
//! | it fails on a member that has just joined | the item goes back at once, and that member does not get ready |
//! | it calls `Lease::resign` | the item moves as planned |
//! | the program blocks its runtime, or its log | nothing moves, because flip has a thread of its own; with `Builder::deadlock_timeout`, all items do |
//! | a voter leaves or dies | another member gets its vote within seconds |
//! | **most voters die at once** | nobody holds a lease, and the others report `Change::Isolated`; see below |
//! | two clusters with one name and secret meet | they become one within 10 s, with the additions and removals of both; handlers with a lower token start again |
//! | a member declares another number of shards | it gets `ErrorKind::Conflict`, and serves none; see `SystemBuilder::replaces` |
//! | a process has another secret | `join` waits, and logs why; see `Builder::also_accept` |
//!
//! In a cluster with a config file, the voters are those of the file. Any other
//! cluster has three voters, or five once it has five members. One that has begun alone keeps its
//! one voter until it has three members. So three members survive one death at a time, and five
//! survive two. Once any member serves a system, those that serve none vote only to make up three.
//! Members with `Builder::votes(false)` never vote. The voters are spread over the zones that
//! `Builder::zone` names, or else over subnets. Without `state_dir`, a cluster whose members all
//! stop begins anew: it has forgotten added items, and its tokens grow only if the wall clock has.
//!
//! ### Without a quorum
//!
//! The log names the missing voters. Leases are granted again after any of these:
//!
//! | way out | two holders, if |
//! | --- | --- |
//! | All voters return under their ids, or a majority with its `state_dir`. | never |
//! | Your program calls `Cluster::force_quorum` on one member. It fails while most other seeds are silent, and names them. If they are down, call `force_quorum_without_seeds`. | the missing voters still run on the other side of a partition |
//! | With `Builder::recover_after`, the seeds' DNS name has not listed them for that long, and the addresses that it does list agree. While it lists dead pods that may have votes, the log asks you to delete them. | they still run on the other side of a partition, and DNS has dropped them, as it does for pods that are not ready |
//! | All members have left in order, and two return before the last one, whose host resets connections to its port for 15 s. | that one then starts while it is cut off from them |
//!
//! If the host of that last member is off, the others cannot tell that from a partition, and wait
//! for it or for `force_quorum`.
//!
//! ## Conditions
//!
//! - Clocks run within 1 % of real time, also while a virtual machine is paused.
//! - A process can be paused after it has checked its lease and before it writes, so send the
//!   lease's fencing token with the write.
//! - Each process has its own id, and no copy of its `state_dir` runs behind a partition.
//! - No second cluster forms behind a partition. One does if most seeds restart there without their
//!   state, if DNS hides the running members from new ones, or in the cases of the table above.
//!
//! `docs/internals/guarantees.md` in the repository has the exact statements.
//!
//! ## Look at a running cluster
//!
//! A flip daemon can join the cluster without serving anything. Save this as `admin.json`, with your
//! name, secret and addresses, and run `flip --config admin.json`:
//!
//! ```json
//! { "cluster_id": "chat", "key_file": "secret.txt", "bind": "127.0.0.1", "votes": false, "join": ["127.0.0.1:7001"] }
//! ```
//!
//! Then `flip status`, `flip top`, `flip why carts/7` and `flip drain MEMBER` work. Your program does not list
//! the daemon as a member.
//!
//! ## What it brings along
//!
//! - It needs tokio and a Unix. It is tested on Linux, and known to compile for macOS and FreeBSD.
//!   Its features need Linux, and `lua` a C++ compiler.
//! - Without features, it adds about 60 crates to those of tokio.
//! - **It turns on `preserve_order` and `float_roundtrip` of serde_json, for your whole program.**
//!   So `json!({"b": 1, "a": 2})` keeps its order and is no longer sorted. That changes hashes and
//!   snapshots of JSON; `Value::sort_all_objects` gives the old order.
//! - foca, its SWIM, has the licence MPL-2.0. That covers foca's own files, and not your program.
//! - bincode 2 is no longer maintained (RUSTSEC-2025-0141). flip pins its version.
//!
//! If you run `cargo deny`, add this to your `deny.toml`:
//!
//! ```toml
//! [advisories]
//! ignore = ["RUSTSEC-2025-0141"]
//!
//! [licenses]
//! allow = ["Apache-2.0", "MIT", "Unicode-3.0", "Zlib"]
//! exceptions = [{ crate = "foca", allow = ["MPL-2.0"] }]
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs, missing_debug_implementations)]

mod agent;
mod builder;
mod cluster;
mod error;
mod health;
mod lease;
mod member;
mod message;
mod owners;
mod profile;
mod router;
mod system;
mod system_builder;
pub mod test;

pub use builder::Builder;
pub use cluster::Cluster;
pub use error::{BoxError, Error, ErrorKind};
pub use health::{Health, NotReady};
pub use lease::{Lease, Token};
pub use member::{Change, Changes, Member};
pub use message::{Message, Messages};
pub use owners::Owners;
pub use profile::Profile;
pub use router::{Local, Router};
pub use system::{Item, Shard, System};
pub use system_builder::SystemBuilder;

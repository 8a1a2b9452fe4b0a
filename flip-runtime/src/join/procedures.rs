//! Gets the catalog from the cluster's members. These functions are for callers that start no node,
//! or start it by themselves; the others use `lifecycle.rs`.
//!
//! The `join` functions also ask the cluster to admit this server, whose `entry` they send. The
//! `catalog` functions only fetch.
//!
//! flip-core's `JoinProcedure` makes all decisions, and `run_procedure` does its I/O.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::catalog::{BootstrapSettings, Catalog};
use flip_core::config::{Config, JoinConfig, SeedAddress};
use flip_core::internal::{JoinProcedure, JoinTarget, LifecycleOutput, WaitReason};
use serde_json::{Map, Value};
use tokio::sync::mpsc;

use super::tasks::JoinTasks;
use super::{HOST, random, vote_not_stored};
use crate::environment::{BoxFuture, Environment, FilterWatch};
use crate::net::stream::StreamEvent;

/// Joins a cluster through one of `members`, which are tried in turn, and returns the catalog to
/// start with. `config` and `entry` come from the server's own file
/// ([`flip_core::config::JoinConfig`]). Failures that may be temporary are retried until `timeout`
/// has passed. `on_failure` is called whenever the reason for failing changes.
///
/// # Errors
/// One line for the operator: why the server was not admitted.
pub async fn join(
    members: &[SocketAddr],
    config: &Config,
    entry: &Map<String, Value>,
    timeout: Duration,
    on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let target = JoinTarget {
        config: config.clone(),
        entry: Some(entry.clone()),
        seeds: Vec::new(),
        known: members.to_vec(),
        deadline: Some(HOST.now() + timeout),
    };
    request_catalog(HOST, target, on_failure).await
}

/// Like [`join`], for members with host names. The names are resolved again for each round, because
/// their addresses may have changed, and all addresses of a name are tried.
///
/// # Errors
/// As [`join`].
pub async fn join_by_name(
    members: &[SeedAddress],
    config: &Config,
    entry: &Map<String, Value>,
    timeout: Duration,
    on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let target = JoinTarget {
        config: config.clone(),
        entry: Some(entry.clone()),
        seeds: members.to_vec(),
        known: Vec::new(),
        deadline: Some(HOST.now() + timeout),
    };
    request_catalog(HOST, target, on_failure).await
}

/// Like [`join_by_name`], in any environment and without a time limit.
///
/// # Errors
/// One line for the operator: why the server was refused for good.
pub async fn join_in(
    env: &dyn Environment,
    file: &JoinConfig,
    on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let target = JoinTarget {
        config: file.config.clone(),
        entry: Some(file.entry.clone()),
        seeds: file.members.clone(),
        known: Vec::new(),
        deadline: None,
    };
    request_catalog(env, target, on_failure).await
}

/// Fetches the current catalog of a cluster from one of `members`, for a server that belongs to it.
///
/// # Errors
/// One line for the operator: why there is no catalog.
pub async fn catalog(members: &[SocketAddr], config: &Config, timeout: Duration) -> Result<Catalog, String> {
    let target = JoinTarget {
        config: config.clone(),
        entry: None,
        seeds: Vec::new(),
        known: members.to_vec(),
        deadline: Some(HOST.now() + timeout),
    };
    request_catalog(HOST, target, |_| {}).await
}

/// Like [`catalog`], for members with host names, as in [`join_by_name`].
///
/// # Errors
/// As [`catalog`].
pub async fn catalog_by_name(
    members: &[SeedAddress],
    config: &Config,
    timeout: Duration,
    on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let target = JoinTarget {
        config: config.clone(),
        entry: None,
        seeds: members.to_vec(),
        known: Vec::new(),
        deadline: Some(HOST.now() + timeout),
    };
    request_catalog(HOST, target, on_failure).await
}

/// Like [`join_by_name`], but if no seed is in a cluster, the seeds bootstrap a new one. It has no
/// time limit. Call it only for a server that has no stored catalog, not even one from which it was
/// removed. `settings` come from [`flip_core::catalog::LocalSettings::bootstrap`].
///
/// `serve` accepts connections at this server's TCP port, as [`serve`](crate::net::stream::serve)
/// does.
///
/// `store` keeps this server's vote durably, and `stored` is what it got last, or empty. A program
/// without a disk keeps nothing, so each of its restarts counts as a lost disk. `on_wait` gets the
/// reason after each round without success.
///
/// # Errors
/// One line for the operator: the server cannot store its vote, or was refused for good.
pub async fn join_or_bootstrap(
    env: &dyn Environment,
    serve: impl FnOnce(FilterWatch, mpsc::Sender<StreamEvent>) -> BoxFuture<'static, ()>,
    file: &JoinConfig,
    settings: &BootstrapSettings,
    stored: &[u8],
    store: impl FnMut(&[u8]) -> io::Result<()>,
    on_wait: impl FnMut(&str),
) -> Result<Catalog, String> {
    let procedure = JoinProcedure::bootstrap(file.clone(), settings.clone(), stored, random(env)?, env.now());
    let mut tasks = JoinTasks::new(env);
    tasks.accept(&file.config, serve);
    run_procedure(env, procedure, tasks, store, on_wait).await
}

/// Gets the catalog from an existing cluster. If `target` has an `entry`, it first asks to be
/// admitted.
async fn request_catalog(
    env: &dyn Environment,
    target: JoinTarget,
    on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let procedure = JoinProcedure::join(target, random(env)?, env.now());
    run_procedure(
        env,
        procedure,
        JoinTasks::new(env),
        |_| unreachable!("only a server that bootstraps votes"),
        on_failure,
    )
    .await
}

/// Does the I/O of a procedure until it has a catalog or has failed.
async fn run_procedure(
    env: &dyn Environment,
    mut procedure: JoinProcedure,
    mut tasks: JoinTasks<'_>,
    mut store_vote: impl FnMut(&[u8]) -> io::Result<()>,
    mut on_wait: impl FnMut(&str),
) -> Result<Catalog, String> {
    let mut catalog = Catalog::default();
    loop {
        while let Some(output) = procedure.next_output() {
            match output {
                LifecycleOutput::Resolve { id, seeds } => tasks.resolve(id, seeds),
                LifecycleOutput::Exchange { id, to, data } => tasks.exchange(id, to, data),
                LifecycleOutput::Reply { data } => tasks.reply(data),
                // The caller serves the port already.
                LifecycleOutput::AcceptConnections => {}
                LifecycleOutput::StoreVote(vote) => {
                    store_vote(&vote).map_err(|error| vote_not_stored(&error))?
                }
                LifecycleOutput::StoreCatalog(joined) => catalog = *joined,
                LifecycleOutput::Waiting(WaitReason::Joining(why)) => on_wait(&why),
                LifecycleOutput::Done(Ok(())) => return Ok(catalog),
                LifecycleOutput::Done(Err(error)) => return Err(error.to_string()),
                LifecycleOutput::ReceiveDatagram | LifecycleOutput::Waiting(_) => {
                    unreachable!("only a whole life cycle waits for these")
                }
            }
        }

        let input = tasks.next_input(procedure.poll_timeout()).await;
        procedure.handle(input, env.now());
    }
}

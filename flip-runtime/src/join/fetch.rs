//! Fetches the catalog from a cluster's members, for a caller that starts no node.
//!
//! flip-core's `CatalogFetch` makes all decisions, and this file does its I/O.

use std::net::SocketAddr;
use std::time::Duration;

use flip_core::catalog::Catalog;
use flip_core::config::Config;
use flip_core::internal::{CatalogFetch, JoinTarget, LifecycleOutput};

use super::tasks::JoinTasks;
use super::{HOST, random};
use crate::environment::Environment as _;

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
    let mut fetch = CatalogFetch::new(target, random(HOST)?, HOST.now());
    let mut tasks = JoinTasks::new(HOST);

    loop {
        while let Some(output) = fetch.poll_output() {
            match output {
                LifecycleOutput::Resolve { id, seeds } => tasks.resolve(id, seeds),
                LifecycleOutput::Exchange { id, to, data } => tasks.exchange(id, to, data),
                // The other outputs are for a server that starts.
                _ => {}
            }
        }

        let input = tasks.next_input(fetch.poll_timeout()).await;
        if let Some(result) = fetch.handle(input, HOST.now()) {
            return result.map(|catalog| *catalog).map_err(|error| error.to_string());
        }
    }
}

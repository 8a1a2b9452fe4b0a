//! The client side of the join protocol: [`catalog`] fetches a cluster's catalog, and
//! [`ask_program`] sends a request to the program that runs another node.
//!
//! This file has the helpers that they share.

mod fetch;
mod program_query;
pub(crate) mod tasks;

use std::io;
use std::net::SocketAddr;

use flip_core::config::SeedAddress;

pub use self::fetch::catalog;
pub use self::program_query::ask_program;
use crate::environment::{Environment, Host};

/// The real clock and network, for the functions whose caller passes no `Environment`.
const HOST: &Host = &Host { source: None };

/// Returns the present addresses of these members.
///
/// # Errors
/// One line for the operator, if there is none.
pub async fn resolve(env: &dyn Environment, members: &[SeedAddress]) -> Result<Vec<SocketAddr>, String> {
    let mut addresses = Vec::new();
    let mut errors = Vec::new();
    for SeedAddress { host, port } in members {
        let found = match host.parse() {
            Ok(ip) => Ok(vec![ip]),
            Err(_) => env.resolve(host).await,
        };
        match found {
            Ok(ips) => addresses.extend(ips.into_iter().map(|ip| SocketAddr::new(ip, *port))),
            Err(why) => errors.push(format!("cannot resolve {host}: {why}")),
        }
    }

    if addresses.is_empty() && !errors.is_empty() { Err(errors.join("; ")) } else { Ok(addresses) }
}

/// Returns the message for a server that cannot store its vote on the first members of a new
/// cluster.
pub(crate) fn vote_not_stored(error: &io::Error) -> String {
    format!("cannot store the vote on the initial voters: {error}")
}

/// Returns random bytes, or one line for the operator.
pub fn random<const N: usize>(env: &dyn Environment) -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    env.random(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

//! The client side of joining: asks the members of a cluster to admit this server, and fetches
//! the *catalog*, the cluster's replicated config. Those functions are in `procedures.rs`.
//!
//! This file has their helpers, and [`ask_program`], which sends a request to the program that runs
//! another node.

mod procedures;
pub(crate) mod tasks;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::config::{ClusterKey, SeedAddress};
use flip_core::internal::join::{InvalidResponse, ProgramQuery, ProgramQueryStep};
use tokio::time::{Instant, sleep, timeout_at};

pub use self::procedures::{catalog, catalog_by_name, join, join_by_name, join_in, join_or_bootstrap};
use crate::environment::{Environment, Host};
use crate::net::stream;

/// The interval at which a request is repeated while the program is still working on it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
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

/// Sends a request to the program that runs the node at an address, and returns its response. The
/// node's cluster has this key and id; this server need not be in it.
///
/// # Errors
/// One line for the operator: why there is no answer.
pub async fn ask_program(
    to: SocketAddr,
    (key, cluster_id): (&ClusterKey, &str),
    text: &str,
    timeout: Duration,
) -> Result<String, String> {
    let deadline = Instant::now() + timeout;
    let mut query = ProgramQuery::new(key, cluster_id, text, random(HOST)?);
    // A node with another key closes the connection, and asking again is useless. But once the node
    // has proved that it has the key, a closed connection means that it restarts.
    let mut has_key = false;

    loop {
        // A host that is down sends no reset, so the exchange is limited to the caller's deadline.
        let request = query.question(random(HOST)?);
        let exchange = timeout_at(deadline, stream::exchange(None, to, &request));
        let result = exchange.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));

        let why = match result {
            Ok(response) => match query.answer(&response) {
                Ok(ProgramQueryStep::Answer(text)) => return Ok(text),
                Ok(ProgramQueryStep::Refused(why)) => return Err(why),
                // The node has answered under the key, and the query goes on with its next request
                // at once.
                Ok(ProgramQueryStep::Ask) => {
                    has_key = true;
                    continue;
                }
                // The program is still working. The text is reported only if the time runs out.
                Ok(ProgramQueryStep::Wait) => "timed out waiting for the server's response".to_owned(),
                Err(InvalidResponse) => "the server sent an invalid response".to_owned(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !has_key => {
                return Err(
                    "the server closed the connection: it uses a different key, or runs an older release"
                        .to_owned(),
                );
            }
            Err(error) => format!("the server does not answer: {error}"),
        };

        if Instant::now() + POLL_INTERVAL >= deadline {
            return Err(why);
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) fn vote_not_stored(error: &io::Error) -> String {
    format!("cannot store the vote on the initial voters: {error}")
}

/// Returns random bytes, or one line for the operator.
pub fn random<const N: usize>(env: &dyn Environment) -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    env.random(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

//! The client side of joining: asks the members of a cluster to admit this server, and fetches the
//! catalog. It also sends requests to the program that runs a node ([`ask_program`]).

mod bootstrap;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use flip_core::catalog::Catalog;
use flip_core::config::{ClusterKey, Config, JoinConfig, SeedAddress};
use flip_core::join::{InvalidResponse, JoinStep, Joiner, ProgramQuery, ProgramQueryStep};
use serde_json::{Map, Value};
use tokio::time::{Instant, sleep, timeout_at};

pub use self::bootstrap::join_or_bootstrap;
use crate::environment::{Environment, Host};
use crate::net::stream;
use crate::net::stream::StuckExchange;

/// The interval at which a request is repeated while the member is still working on it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const HOST: &Host = &Host { source: None };
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Added after a round in which no member has answered: they may all wait for each other.
const NO_CLUSTER_HINT: &str = ". If the cluster does not exist yet, bootstrap it with `bootstrap_expect`, or \
 on one server whose config has `servers` and no `join`";

/// Added if a host refuses the connection, as the holder of a virtual address does.
const REFUSED_HINT: &str = ". A member listens only on its own address, not on a virtual one";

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
    let joiner = Joiner::new(config, entry, random(HOST)?);
    try_members(HOST, SeedMembers::Addresses(members), joiner, timeout, on_failure).await
}

/// Like [`join`], for members with host names. They are resolved again for each round, because
/// their addresses may have changed, and all of its addresses are tried.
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
    let joiner = Joiner::new(config, entry, random(HOST)?);
    try_members(HOST, SeedMembers::HostNames(members), joiner, timeout, on_failure).await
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
    let joiner = Joiner::new(&file.config, &file.entry, random(env)?);
    let seeds = SeedMembers::HostNames(&file.members);
    try_members(env, seeds, joiner, Duration::from_secs(u32::MAX.into()), on_failure).await
}

/// Returns the present addresses of these members.
///
/// # Errors
/// One line for the operator, if there is none.
pub async fn resolve(env: &dyn Environment, members: &[SeedAddress]) -> Result<Vec<SocketAddr>, String> {
    let (mut all, mut errors) = (Vec::new(), Vec::new());
    for SeedAddress { host, port } in members {
        let found = if let Ok(ip) = host.parse() { Ok(vec![ip]) } else { env.resolve(host).await };
        match found {
            Ok(found) => all.extend(found.into_iter().map(|ip| SocketAddr::new(ip, *port))),
            Err(why) => errors.push(format!("cannot resolve {host}: {why}")),
        }
    }
    if all.is_empty() && !errors.is_empty() { Err(errors.join("; ")) } else { Ok(all) }
}

/// Fetches the current catalog of a cluster from one of `members`, for a server that belongs to it.
///
/// # Errors
/// One line for the operator: why there is no catalog.
pub async fn catalog(members: &[SocketAddr], config: &Config, timeout: Duration) -> Result<Catalog, String> {
    let joiner = Joiner::of_member(config, random(HOST)?);
    try_members(HOST, SeedMembers::Addresses(members), joiner, timeout, |_| {}).await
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
    let joiner = Joiner::of_member(config, random(HOST)?);
    try_members(HOST, SeedMembers::HostNames(members), joiner, timeout, on_failure).await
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
    // Once the node has proved that it has the key, a closed connection means that it restarts.
    let mut has_key = false;
    loop {
        // A host that is down sends no reset, so the exchange is limited to the caller's deadline.
        let request = query.question(random(HOST)?);
        let exchange = timeout_at(deadline, stream::exchange(None, to, &request));
        let why = match exchange.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(response) => match query.answer(&response) {
                Ok(ProgramQueryStep::Answer(text)) => return Ok(text),
                Ok(ProgramQueryStep::Refused(why)) => return Err(why),
                Ok(ProgramQueryStep::Ask) => {
                    has_key = true;
                    continue;
                }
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

/// The members to contact, by address or by host name.
enum SeedMembers<'a> {
    Addresses(&'a [SocketAddr]),
    HostNames(&'a [SeedAddress]),
}

async fn try_members(
    env: &dyn Environment,
    seeds: SeedMembers<'_>,
    mut joiner: Joiner,
    timeout: Duration,
    mut on_failure: impl FnMut(&str),
) -> Result<Catalog, String> {
    let deadline = Instant::now() + timeout;
    let mut last_reason = String::new();
    let mut members = VecDeque::new();
    // Starts as true, so that the first round does not count as following a silent one.
    let mut answered_in_round = true;
    let mut last_round_was_silent = false;
    loop {
        let mut resolve_error = String::new();
        if members.is_empty() {
            last_round_was_silent = !std::mem::take(&mut answered_in_round);
            let lookup = match seeds {
                SeedMembers::Addresses(addresses) => Ok(Ok(addresses.to_vec())),
                SeedMembers::HostNames(names) => timeout_at(deadline, resolve(env, names)).await,
            };
            match lookup {
                Ok(Ok(found)) if found.is_empty() => {
                    return Err("no member address was specified".to_owned());
                }
                Ok(Ok(found)) => members = found.into(),
                Ok(Err(why)) => resolve_error = why,
                Err(_) => return Err("the DNS lookup timed out".to_owned()),
            }
        }
        let why = match members.pop_front() {
            Some(member) => match try_member(env, member, &mut joiner, deadline).await? {
                JoinAttempt::Joined(catalog) => return Ok(*catalog),
                JoinAttempt::Unreachable(error) => {
                    let hint = if last_round_was_silent { NO_CLUSTER_HINT } else { "" };
                    let is_refused = error.kind() == io::ErrorKind::ConnectionRefused;
                    let refused = if is_refused { REFUSED_HINT } else { "" };
                    format!("{member} does not answer: {error}{refused}{hint}")
                }
                JoinAttempt::Failed(why) => {
                    answered_in_round = true;
                    last_round_was_silent = false;
                    format!("{member}: {why}")
                }
            },
            None => resolve_error,
        };
        if Instant::now() + RETRY_DELAY >= deadline {
            return Err(why);
        }
        if why != last_reason {
            on_failure(&why);
            last_reason = why;
        }
        sleep(RETRY_DELAY).await;
        joiner.again(random(env)?);
    }
}

/// The outcome of an attempt with one member. A failure may go away with time, or with another
/// member.
enum JoinAttempt {
    Joined(Box<Catalog>),
    Unreachable(io::Error),
    /// The member is reachable, but does not admit this server now.
    Failed(String),
}

/// Makes one attempt with one member. After an error, no other attempt can succeed.
async fn try_member(
    env: &dyn Environment,
    member: SocketAddr,
    joiner: &mut Joiner,
    deadline: Instant,
) -> Result<JoinAttempt, String> {
    let began = Instant::now();
    let why = loop {
        // A member that takes long may be busy with the requests of many others.
        let pause = (began.elapsed() / 2).clamp(POLL_INTERVAL, RETRY_DELAY / 2);
        let response = match env.exchange(member, joiner.question(random(env)?)).await {
            Ok(response) => response,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                break "the member closed the connection: it has a different `key` or `cluster_id` (the \
                       cluster's secret and name), or runs an older release"
                    .to_owned();
            }
            Err(error) if StuckExchange::is(&error) => break error.to_string(),
            Err(error) => return Ok(JoinAttempt::Unreachable(error)),
        };
        match joiner.answer(&response) {
            Ok(JoinStep::Ask) => {}
            Ok(JoinStep::Wait) if Instant::now() < deadline => sleep(pause).await,
            Ok(JoinStep::Wait) => {
                break "timed out waiting for the member to add this server to the cluster".to_owned();
            }
            Ok(JoinStep::Refused { why, again: true }) => break why,
            Ok(JoinStep::Refused { why, again: false }) => return Err(format!("{member}: {why}")),
            Ok(JoinStep::Joined(catalog)) => return Ok(JoinAttempt::Joined(catalog)),
            Err(InvalidResponse) => break "the server sent an invalid response".to_owned(),
        }
    };
    Ok(JoinAttempt::Failed(why))
}

/// Returns random bytes, or one line for the operator.
pub fn random<const N: usize>(env: &dyn Environment) -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    env.random(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

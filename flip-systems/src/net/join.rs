//! Asks the members of a cluster to admit this server, and gets the catalog from them. Also asks the
//! programs that run their nodes.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flip_core::catalog::Catalog;
use flip_core::config::{ClusterKey, Config, SeedAddress};
use flip_core::join::{InvalidResponse, JoinStep, Joiner, ProgramQuery, ProgramQueryStep};
use serde_json::{Map, Value};
use tokio::time::{sleep, timeout_at};

use crate::linux::entropy::entropy;
use crate::net::lookup::resolve_with_port;
use crate::net::stream;
use crate::net::stream::StuckExchange;

/// Pause before the same question is repeated while an edit is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Pause before another attempt.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Added after a round in which no member has answered: they may all wait for each other.
const NO_CLUSTER_HINT: &str =
    ". If there is no cluster yet, begin it on one server, whose config has `servers` and `cluster`";

/// Has this server admitted to a cluster by one of `members`, which are tried in turn, and returns
/// the catalog to start with. `config` and `entry` come from the server's own file
/// ([`flip_core::config::JoinConfig`]). Failures that may be temporary are retried for as long as
/// `patience`. `told` is called with each new reason.
///
/// # Errors
/// One line for the operator: why the server was not admitted.
pub async fn join(
    members: &[SocketAddr],
    config: &Config,
    entry: &Map<String, Value>,
    patience: Duration,
    told: impl FnMut(&str),
) -> Result<Catalog, String> {
    try_members(SeedMembers::Addresses(members), Joiner::new(config, entry, random()?), patience, told).await
}

/// Like [`join`], for members with host names. They are looked up again for each round, because a
/// name may lead elsewhere by then, and all of its addresses are tried.
///
/// # Errors
/// As [`join`].
pub async fn join_by_name(
    members: &[SeedAddress],
    config: &Config,
    entry: &Map<String, Value>,
    patience: Duration,
    told: impl FnMut(&str),
) -> Result<Catalog, String> {
    try_members(SeedMembers::HostNames(members), Joiner::new(config, entry, random()?), patience, told).await
}

/// Fetches the current catalog of a cluster from one of `members`, for a server that belongs to it.
///
/// # Errors
/// One line for the operator: why there is no catalog.
pub async fn catalog(members: &[SocketAddr], config: &Config, patience: Duration) -> Result<Catalog, String> {
    try_members(SeedMembers::Addresses(members), Joiner::of_member(config, random()?), patience, |_| {}).await
}

/// Asks the program that runs the node at an address, and returns its answer. The node's cluster has
/// this key and id; this server need not be in it.
///
/// # Errors
/// One line for the operator: why there is no answer.
pub async fn ask_program(
    to: SocketAddr,
    (key, cluster_id): (&ClusterKey, &str),
    text: &str,
    patience: Duration,
) -> Result<String, String> {
    let end = Instant::now() + patience;
    let mut asking = ProgramQuery::new(key, cluster_id, text, random()?);
    loop {
        // A host without power says nothing at all, and the caller has no more time than this.
        let question = asking.question(random()?);
        let exchange = timeout_at(end.into(), stream::exchange(None, to, &question));
        let why = match exchange.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => match asking.answer(&answer) {
                Ok(ProgramQueryStep::Answer(text)) => return Ok(text),
                Ok(ProgramQueryStep::Refused(why)) => return Err(why),
                Ok(ProgramQueryStep::Ask) => continue,
                Ok(ProgramQueryStep::Wait) => "it has not answered in time".to_owned(),
                Err(InvalidResponse) => "it answered something else".to_owned(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(
                    "it closed the connection: it has another key, or is of an older release".to_owned()
                );
            }
            Err(error) => format!("it does not answer: {error}"),
        };
        if Instant::now() + POLL_INTERVAL >= end {
            return Err(why);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The members to ask, as they are known.
enum SeedMembers<'a> {
    Addresses(&'a [SocketAddr]),
    HostNames(&'a [SeedAddress]),
}

impl SeedMembers<'_> {
    /// Returns the present addresses of all members, or why there is none.
    async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let members = match self {
            Self::Addresses(members) => return Ok(members.to_vec()),
            Self::HostNames(members) => members,
        };
        let (mut all, mut faults) = (Vec::new(), Vec::new());
        for SeedAddress { host, port } in *members {
            match resolve_with_port(host, *port).await {
                Ok(found) => all.extend(found),
                Err(why) => faults.push(format!("cannot find the address of {host}: {why}")),
            }
        }
        if all.is_empty() && !faults.is_empty() { Err(faults.join("; ")) } else { Ok(all) }
    }
}

async fn try_members(
    asked: SeedMembers<'_>,
    mut joiner: Joiner,
    patience: Duration,
    mut told: impl FnMut(&str),
) -> Result<Catalog, String> {
    let end = Instant::now() + patience;
    let (mut last, mut members) = (String::new(), VecDeque::new());
    // Whether a member has answered anything in this round, and whether none has in the last one.
    let (mut answered, mut silent) = (true, false);
    loop {
        let mut fault = String::new();
        if members.is_empty() {
            silent = !std::mem::take(&mut answered);
            match timeout_at(end.into(), asked.resolve()).await {
                Ok(Ok(found)) if found.is_empty() => {
                    return Err("no address of a member was given".to_owned());
                }
                Ok(Ok(found)) => members = found.into(),
                Ok(Err(why)) => fault = why,
                Err(_) => return Err("the resolver of this host does not answer".to_owned()),
            }
        }
        let why = match members.pop_front() {
            Some(member) => match try_member(member, &mut joiner, end).await? {
                JoinAttempt::Joined(catalog) => return Ok(*catalog),
                JoinAttempt::Unreachable(error) => {
                    let begin = if silent { NO_CLUSTER_HINT } else { "" };
                    format!("{member}: it does not answer: {error}{begin}")
                }
                JoinAttempt::Failed(why) => {
                    (answered, silent) = (true, false);
                    format!("{member}: {why}")
                }
            },
            None => fault,
        };
        if Instant::now() + RETRY_DELAY >= end {
            return Err(why);
        }
        if why != last {
            told(&why);
            last = why;
        }
        sleep(RETRY_DELAY).await;
        joiner.again(random()?);
    }
}

/// The end of an attempt with one member. A failure may go away with time, or with another member.
enum JoinAttempt {
    Joined(Box<Catalog>),
    /// The member is not reached.
    Unreachable(io::Error),
    /// It is reached, and does not admit this server now.
    Failed(String),
}

/// Makes one attempt with one member. After an error, no other attempt can succeed.
async fn try_member(member: SocketAddr, joiner: &mut Joiner, end: Instant) -> Result<JoinAttempt, String> {
    let why = loop {
        let answer = match stream::exchange(None, member, &joiner.question(random()?)).await {
            Ok(answer) => answer,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                break "it closed the connection: `key` or `cluster_id` differs from its own, or it is of an \
                       older release"
                    .to_owned();
            }
            Err(error) if StuckExchange::is(&error) => break error.to_string(),
            Err(error) => return Ok(JoinAttempt::Unreachable(error)),
        };
        match joiner.answer(&answer) {
            Ok(JoinStep::Ask) => {}
            Ok(JoinStep::Wait) if Instant::now() < end => sleep(POLL_INTERVAL).await,
            Ok(JoinStep::Wait) => break "it is still adding this server".to_owned(),
            Ok(JoinStep::Refused { why, again: true }) => break why,
            Ok(JoinStep::Refused { why, again: false }) => return Err(format!("{member}: {why}")),
            Ok(JoinStep::Joined(catalog)) => return Ok(JoinAttempt::Joined(catalog)),
            Err(InvalidResponse) => break "it answered something else".to_owned(),
        }
    };
    Ok(JoinAttempt::Failed(why))
}

fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    entropy(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

//! Asks the members of a cluster to admit this server, and gets the catalog from them. Also asks the
//! programs that run their nodes.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flip_core::catalog::Catalog;
use flip_core::config::{ClusterKey, Config, Peer};
use flip_core::join::{Asking, Heard, Joiner, Next, NoAnswer};
use serde_json::{Map, Value};
use tokio::time::{sleep, timeout_at};

use crate::linux::entropy::entropy;
use crate::net::lookup::look_up_with_port;
use crate::net::stream;
use crate::net::stream::StuckExchange;

/// Pause before the same question is repeated while an edit is in progress.
const SOON: Duration = Duration::from_millis(50);
/// Pause before another attempt.
const LATER: Duration = Duration::from_secs(1);

/// Added after a round in which no member has answered: they may all wait for each other.
const NO_CLUSTER: &str =
    ". If there is no cluster yet, begin it on one server, whose config has `servers` and `cluster`";

/// Has this server admitted to a cluster by one of `members`, which are tried in turn, and returns
/// the catalog to start with. `config` and `entry` come from the server's own file
/// ([`flip_core::config::Joining`]). Failures that may be temporary are retried for as long as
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
    ask_in_turn(AskedMembers::At(members), Joiner::new(config, entry, random()?), patience, told).await
}

/// Like [`join`], for members with host names. They are looked up again for each round, because a
/// name may lead elsewhere by then, and all of its addresses are tried.
///
/// # Errors
/// As [`join`].
pub async fn join_by_name(
    members: &[Peer],
    config: &Config,
    entry: &Map<String, Value>,
    patience: Duration,
    told: impl FnMut(&str),
) -> Result<Catalog, String> {
    ask_in_turn(AskedMembers::Named(members), Joiner::new(config, entry, random()?), patience, told).await
}

/// Fetches the current catalog of a cluster from one of `members`, for a server that belongs to it.
///
/// # Errors
/// One line for the operator: why there is no catalog.
pub async fn catalog(members: &[SocketAddr], config: &Config, patience: Duration) -> Result<Catalog, String> {
    ask_in_turn(AskedMembers::At(members), Joiner::of_member(config, random()?), patience, |_| {}).await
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
    let mut asking = Asking::new(key, cluster_id, text, random()?);
    loop {
        // A host without power says nothing at all, and the caller has no more time than this.
        let question = asking.question(random()?);
        let exchange = timeout_at(end.into(), stream::exchange(None, to, &question));
        let why = match exchange.await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(answer) => match asking.answer(&answer) {
                Ok(Heard::Answer(text)) => return Ok(text),
                Ok(Heard::Refused(why)) => return Err(why),
                Ok(Heard::Ask) => continue,
                Ok(Heard::Wait) => "it has not answered in time".to_owned(),
                Err(NoAnswer) => "it answered something else".to_owned(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(
                    "it closed the connection: it has another key, or is of an older release".to_owned()
                );
            }
            Err(error) => format!("it does not answer: {error}"),
        };
        if Instant::now() + SOON >= end {
            return Err(why);
        }
        sleep(SOON).await;
    }
}

/// The members to ask, as they are known.
enum AskedMembers<'a> {
    At(&'a [SocketAddr]),
    Named(&'a [Peer]),
}

impl AskedMembers<'_> {
    /// Returns the present addresses of all members, or why there is none.
    async fn find(&self) -> Result<Vec<SocketAddr>, String> {
        let members = match self {
            Self::At(members) => return Ok(members.to_vec()),
            Self::Named(members) => members,
        };
        let (mut all, mut faults) = (Vec::new(), Vec::new());
        for Peer { host, port } in *members {
            match look_up_with_port(host, *port).await {
                Ok(found) => all.extend(found),
                Err(why) => faults.push(format!("cannot find the address of {host}: {why}")),
            }
        }
        if all.is_empty() && !faults.is_empty() { Err(faults.join("; ")) } else { Ok(all) }
    }
}

async fn ask_in_turn(
    asked: AskedMembers<'_>,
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
            match timeout_at(end.into(), asked.find()).await {
                Ok(Ok(found)) if found.is_empty() => {
                    return Err("no address of a member was given".to_owned());
                }
                Ok(Ok(found)) => members = found.into(),
                Ok(Err(why)) => fault = why,
                Err(_) => return Err("the resolver of this host does not answer".to_owned()),
            }
        }
        let why = match members.pop_front() {
            Some(member) => match ask(member, &mut joiner, end).await? {
                JoinAttempt::Joined(catalog) => return Ok(*catalog),
                JoinAttempt::Silent(error) => {
                    let begin = if silent { NO_CLUSTER } else { "" };
                    format!("{member}: it does not answer: {error}{begin}")
                }
                JoinAttempt::Failed(why) => {
                    (answered, silent) = (true, false);
                    format!("{member}: {why}")
                }
            },
            None => fault,
        };
        if Instant::now() + LATER >= end {
            return Err(why);
        }
        if why != last {
            told(&why);
            last = why;
        }
        sleep(LATER).await;
        joiner.again(random()?);
    }
}

/// The end of an attempt with one member. A failure may go away with time, or with another member.
enum JoinAttempt {
    Joined(Box<Catalog>),
    /// The member is not reached.
    Silent(io::Error),
    /// It is reached, and does not admit this server now.
    Failed(String),
}

/// Makes one attempt with one member. After an error, no other attempt can succeed.
async fn ask(member: SocketAddr, joiner: &mut Joiner, end: Instant) -> Result<JoinAttempt, String> {
    let why = loop {
        let answer = match stream::exchange(None, member, &joiner.question(random()?)).await {
            Ok(answer) => answer,
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                break "it closed the connection: `key` or `cluster_id` differs from its own, or it is of an \
                       older release"
                    .to_owned();
            }
            Err(error) if StuckExchange::is(&error) => break error.to_string(),
            Err(error) => return Ok(JoinAttempt::Silent(error)),
        };
        match joiner.answer(&answer) {
            Ok(Next::Ask) => {}
            Ok(Next::Wait) if Instant::now() < end => sleep(SOON).await,
            Ok(Next::Wait) => break "it is still adding this server".to_owned(),
            Ok(Next::Refused { why, again: true }) => break why,
            Ok(Next::Refused { why, again: false }) => return Err(format!("{member}: {why}")),
            Ok(Next::Joined(catalog)) => return Ok(JoinAttempt::Joined(catalog)),
            Err(NoAnswer) => break "it answered something else".to_owned(),
        }
    };
    Ok(JoinAttempt::Failed(why))
}

fn random<const N: usize>() -> Result<[u8; N], String> {
    let mut bytes = [0; N];
    entropy(&mut bytes).map_err(|error| format!("cannot get random bytes: {error}"))?;
    Ok(bytes)
}

//! Runs the rounds of a [`Bootstrap`], until this server has joined a cluster or is one of the
//! founders of a new one. The seeds choose the founders by Paxos. `Bootstrap` has those rules, and
//! this file adds lookups and timing.
//!
//! 1. `Resolving`: look up the addresses of the seeds.
//! 2. `Querying`: send each seed a request, and collect all answers. This repeats for each phase of
//!    Paxos.
//! 3. `Joining`: if a seed may be a member of an existing cluster, ask it to admit this server.
//! 4. `Pausing`: after a round without a result, wait a random time and begin again.
//!
//! In every state, this server also answers the requests of other seeds. At first it listens for
//! *beacons*, the datagrams by which an existing cluster shows itself (`listener`).

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::RETRY_DELAY;
use super::attempt::{Attempt, AttemptEnd};
use super::interface::{
    Context, ExchangeError, JoinError, LifecycleInput, LifecycleOutput, SeedLookup, WaitReason,
};
use super::join::JoinResult;
use super::listener::BeaconListener;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::{BootstrapSettings, Catalog};
use crate::config::JoinConfig;
use crate::rules::join::{Bootstrap, BootstrapStep, Joiner};
use crate::rules::voters::gate::DEAD_SEED_TIMEOUT;

/// DNS counts as late if it has not listed this server for so long.
const MAX_DNS_DELAY: Duration = Duration::from_secs(2);

pub(super) struct BootstrapRounds {
    /// The rules, which decide each next step.
    bootstrap: Bootstrap<'static>,
    deadline: Option<Time>,
    /// None if the driver has no socket for datagrams.
    listener: Option<BeaconListener>,
    /// The seeds that have accepted no connection, and since when.
    silent_since: SortedMap<SocketAddr, Time>,
    /// Since when the seeds have lacked most of the founders for which this server has voted.
    lacks_founders_since: Option<Time>,
    /// The time of the first input, before which the driver has bound this server's port.
    bound_at: Option<Time>,
    is_dns_late: bool,
    state: State,
}

enum State {
    /// The seeds are being looked up, under this id.
    Resolving(u64),
    /// The seeds that have not answered, by the id of the exchange, and the frames of the others.
    Querying {
        pending: SortedMap<u64, SocketAddr>,
        frames: Vec<(SocketAddr, Vec<u8>)>,
    },
    Joining(Box<Attempt>),
    Pausing(Time),
}

impl BootstrapRounds {
    /// The first round begins with the next timeout, which is due at once. `vote` is the last
    /// [`LifecycleOutput::StoreVote`], or empty.
    pub(super) fn start(
        cx: &mut Context,
        file: JoinConfig,
        settings: BootstrapSettings,
        vote: &[u8],
        deadline: Option<Time>,
    ) -> Self {
        cx.emit(LifecycleOutput::AcceptConnections);
        let bootstrap = Bootstrap::owned(file, settings, vote, cx.rng.random());
        Self {
            bootstrap,
            deadline,
            listener: None,
            silent_since: SortedMap::new(),
            lacks_founders_since: None,
            bound_at: None,
            is_dns_late: false,
            state: State::Pausing(cx.now),
        }
    }

    /// Makes this server listen for an existing cluster before it takes part in a bootstrap.
    pub(super) fn listen_first(&mut self, cx: &mut Context) {
        self.listener = Some(BeaconListener::start(cx));
    }

    /// Returns since when this server has had its port, if `catalog` is that of a cluster which it
    /// has voted for and is a founder of. Only the first founder starts by itself: the others learn
    /// of the choice by joining it.
    ///
    /// DNS that was late for this server may be late for the members of an existing cluster too.
    /// The node then needs its whole quarantine to find them, so this returns none.
    pub(super) fn founder_since(&self, catalog: &Catalog) -> Option<Time> {
        self.bound_at.filter(|_| !self.is_dns_late && self.bootstrap.is_founder_of(catalog))
    }

    /// Returns when the listening ends, if it still lasts.
    fn listening_end(&self, now: Time) -> Option<Time> {
        self.listener.as_ref().map(BeaconListener::end).filter(|end| now < *end)
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        let state = match &self.state {
            State::Resolving(_) | State::Querying { .. } => None,
            State::Joining(attempt) => attempt.timeout(),
            State::Pausing(until) => Some(*until),
        };
        [state, self.deadline].into_iter().flatten().min()
    }

    /// Handles one input. Returns the catalog or an error once the rounds have ended.
    pub(super) fn handle(&mut self, cx: &mut Context, input: LifecycleInput) -> Option<JoinResult> {
        self.bound_at.get_or_insert(cx.now);
        if self.deadline.is_some_and(|deadline| deadline <= cx.now) {
            return Some(Err(JoinError::Failed("timed out waiting for the seeds".into())));
        }

        if let (Some(listener), LifecycleInput::Datagram { from }) = (&mut self.listener, &input) {
            listener.on_datagram(cx, *from);
        }
        // While it listens, this server neither proposes nor votes, because a cluster may exist.
        self.bootstrap.set_listening(self.listening_end(cx.now).is_some());

        match (&mut self.state, input) {
            (_, LifecycleInput::Request { data }) => {
                self.serve(cx, &data);
                None
            }
            (State::Pausing(until), LifecycleInput::Timeout) if *until <= cx.now => self.begin_round(cx),
            // The datagram may be the beacon of an existing cluster, so its sender is asked.
            (State::Pausing(_), LifecycleInput::Datagram { .. }) => {
                let sender = self.listener.as_mut()?.take_due_sender(cx.now)?;
                self.carry_out(cx, BootstrapStep::Join(sender))
            }
            (State::Resolving(lookup_id), LifecycleInput::Resolved { id, result }) if id == *lookup_id => {
                self.on_resolved(cx, result)
            }
            (State::Querying { pending, frames }, LifecycleInput::Response { id, result }) => {
                let seed = pending.remove(&id)?;
                if let Some(frame) = response_frame(result) {
                    frames.push((seed, frame));
                }

                if !pending.is_empty() {
                    return None;
                }
                let frames = std::mem::take(frames);
                self.on_responses(cx, &frames)
            }
            (State::Joining(attempt), input) => {
                let end = attempt.handle(cx, input)?;
                let peer = attempt.member();
                self.on_attempt_end(cx, peer, end)
            }
            _ => None,
        }
    }

    /// Answers the request of another seed. A changed vote is stored before the answer leaves.
    fn serve(&mut self, cx: &mut Context, request: &[u8]) {
        let Some((response, vote)) = self.bootstrap.serve(request) else { return };
        if !vote.is_empty() {
            cx.emit(LifecycleOutput::StoreVote(vote));
        }
        cx.emit(LifecycleOutput::Reply { data: response });
    }

    fn begin_round(&mut self, cx: &mut Context) -> Option<JoinResult> {
        match cx.resolve(&self.bootstrap.file().members) {
            SeedLookup::Done(seeds) => self.query_seeds(cx, &seeds),
            SeedLookup::Pending(id) => {
                self.state = State::Resolving(id);
                None
            }
        }
    }

    fn on_resolved(
        &mut self,
        cx: &mut Context,
        result: Result<Vec<SocketAddr>, String>,
    ) -> Option<JoinResult> {
        let own_addr = self.bootstrap.file().config.my().addr;
        let is_listed = result.as_ref().is_ok_and(|seeds| seeds.contains(&own_addr));
        self.is_dns_late |= !is_listed && self.bound_at.is_some_and(|at| cx.now.since(at) >= MAX_DNS_DELAY);

        match result {
            Ok(seeds) => self.query_seeds(cx, &seeds),
            Err(why) => self.carry_out(cx, BootstrapStep::Wait(why)),
        }
    }

    fn query_seeds(&mut self, cx: &mut Context, seeds: &[SocketAddr]) -> Option<JoinResult> {
        // Each seed counts as silent from its first lookup on, until `on_responses` sees an answer.
        self.silent_since.retain(|seed, _| seeds.contains(seed));
        for seed in seeds {
            self.silent_since.entry(*seed).or_insert(cx.now);
        }

        let next = self.bootstrap.begin_round(seeds);
        self.carry_out(cx, next)
    }

    fn on_responses(&mut self, cx: &mut Context, frames: &[(SocketAddr, Vec<u8>)]) -> Option<JoinResult> {
        for (seed, _) in frames {
            self.silent_since.remove(seed);
        }
        // If the seeds come from DNS, a round needs the answers of all of them, except for a
        // minority that has been silent for so long that it counts as dead.
        let dead = self.silent_since.iter().filter(|(_, since)| cx.now.since(**since) >= DEAD_SEED_TIMEOUT);
        self.bootstrap.set_dead_seeds(dead.map(|(seed, _)| *seed).collect());

        let next = self.bootstrap.on_responses(frames);
        self.forget_missing_founders(cx.now);

        if matches!(next, BootstrapStep::Wait(_))
            && let Some(end) = self.listening_end(cx.now)
        {
            // The wait for beacons is part of each start, so it is not reported to the operator.
            // The pause is random, because seeds that have started together must not propose at the
            // same time.
            self.state = State::Pausing(end + cx.rng.random_range(Duration::ZERO..RETRY_DELAY / 4));
            return None;
        }
        self.carry_out(cx, next)
    }

    /// Withdraws this server's vote for a list of founders, if most of them have long been missing
    /// from the seeds. Paxos would otherwise keep choosing that list, and all seeds would wait for
    /// those founders forever.
    fn forget_missing_founders(&mut self, now: Time) {
        if !self.bootstrap.lacks_founders() {
            self.lacks_founders_since = None;
            return;
        }

        let since = *self.lacks_founders_since.get_or_insert(now);
        if now.since(since) >= DEAD_SEED_TIMEOUT {
            self.bootstrap.withdraw_vote();
            self.lacks_founders_since = None;
        }
    }

    /// Does what the rules have decided, and enters the state that waits for the result.
    fn carry_out(&mut self, cx: &mut Context, next: BootstrapStep) -> Option<JoinResult> {
        self.state = match next {
            // This server is one of the founders of a new cluster.
            BootstrapStep::Found(catalog) => return Some(Ok(catalog)),
            BootstrapStep::Ask(requests) if requests.is_empty() => return self.on_responses(cx, &[]),
            BootstrapStep::Ask(requests) => {
                let mut pending = SortedMap::new();
                for (seed, frame) in requests {
                    let id = cx.exchange(seed, frame);
                    pending.insert(id, seed);
                }
                State::Querying { pending, frames: Vec::new() }
            }
            BootstrapStep::Join(member) => {
                let JoinConfig { config, entry, .. } = self.bootstrap.file();
                let joiner = Joiner::new(config, entry, cx.rng.random());
                let deadline = cx.now + limits::STREAM_TIMEOUT * 3;
                State::Joining(Box::new(Attempt::start(cx, joiner, member, Some(deadline))))
            }
            BootstrapStep::Wait(why) => {
                cx.report_waiting(WaitReason::Joining(why));
                // The pause is random, so that competing proposers do not try again at the same
                // time.
                State::Pausing(cx.now + cx.rng.random_range(RETRY_DELAY / 2..RETRY_DELAY * 3 / 2))
            }
        };
        None
    }

    fn on_attempt_end(&mut self, cx: &mut Context, peer: SocketAddr, end: AttemptEnd) -> Option<JoinResult> {
        // A *stranger* is a peer that is certainly no member of this cluster: it lacks the key, or
        // refuses the connection. Its datagrams need not hold up the bootstrap.
        let (why, is_stranger) = match end {
            AttemptEnd::Joined(catalog) => return Some(Ok(catalog)),
            AttemptEnd::Refused(why) => return Some(Err(JoinError::Failed(why))),
            AttemptEnd::Postponed(why) => (why, false),
            AttemptEnd::Unauthenticated(why) => (why, true),
            // Without any answer, it may be a member behind a firewall.
            AttemptEnd::Unreachable { why, is_refused } => (why, is_refused),
        };

        if is_stranger && let Some(listener) = &mut self.listener {
            listener.mark_as_stranger(peer, cx.now);
        }
        self.carry_out(cx, BootstrapStep::Wait(why))
    }
}

/// Returns the frame that stands for a seed's response; none if the seed has accepted no
/// connection.
fn response_frame(result: Result<Vec<u8>, ExchangeError>) -> Option<Vec<u8>> {
    match result {
        Ok(frame) => Some(frame),
        // Anything that accepts a connection may be a member: a running node closes the connection
        // on these requests. An empty frame stands for that.
        Err(ExchangeError::Closed | ExchangeError::Stuck(_)) => Some(Vec::new()),
        Err(ExchangeError::ConnectionRefused(_) | ExchangeError::Unreachable(_)) => None,
    }
}

//! Joins an existing cluster: asks one member after the other to admit this server and to send the
//! catalog. A server that is listed already only fetches the catalog.
//!
//! A *round* asks each seed, then each other known member, with a pause after each failure. The
//! seeds are resolved again for each round, because their addresses may have changed. The rounds
//! end with a catalog, a final refusal, or the deadline.

use std::collections::VecDeque;
use std::net::SocketAddr;

use rand::RngExt;
use serde_json::{Map, Value};

use super::RETRY_DELAY;
use super::attempt::{Attempt, AttemptEnd};
use super::interface::{Context, JoinError, LifecycleInput, SeedLookup, WaitReason};
use crate::base::time::Time;
use crate::catalog::Catalog;
use crate::config::{Config, SeedAddress};
use crate::rules::join::Joiner;

/// Added after a round in which no member has answered: they may all wait for each other.
const NO_CLUSTER_HINT: &str = ". If the cluster does not exist yet, bootstrap it with `bootstrap_expect`, or \
 on one server whose config has `servers` and no `join`";

/// Added if a host refuses the connection, as the holder of a virtual address does.
const REFUSED_HINT: &str = ". A member listens only on its own address, not on a virtual one";

/// Added instead if that host is this one.
const OWN_ADDRESS_HINT: &str = ". That is this server itself, and it has found no other address: start a \
 member, or correct `join`";

/// The end of a phase that gets a catalog.
pub(super) type JoinResult = Result<Box<Catalog>, JoinError>;

/// The request of a server that joins, and the members that it asks.
pub struct JoinTarget {
    /// The config of the server's own file.
    pub config: Config,
    /// Its entry for the cluster's `servers`; none if it is listed already, and only needs the
    /// catalog.
    pub entry: Option<Map<String, Value>>,
    /// The members that are asked first in each round.
    pub seeds: Vec<SeedAddress>,
    /// Further addresses at which members may be.
    pub known: Vec<SocketAddr>,
    /// When it gives up.
    pub deadline: Option<Time>,
}

pub(super) struct JoinRounds {
    target: JoinTarget,
    /// The members that this round has not asked yet.
    remaining: VecDeque<SocketAddr>,
    /// True once a member has answered in this round.
    round_has_answer: bool,
    last_round_was_silent: bool,
    state: State,
}

enum State {
    /// Waits for the DNS lookup with this id.
    Resolving(u64),
    Attempting(Box<Attempt>),
    Pausing(Time),
}

impl JoinRounds {
    /// The first round begins with the next timeout, which is due at once.
    pub(super) const fn new(target: JoinTarget, now: Time) -> Self {
        Self {
            target,
            remaining: VecDeque::new(),
            // The first round does not follow a silent one.
            round_has_answer: true,
            last_round_was_silent: false,
            state: State::Pausing(now),
        }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        match &self.state {
            State::Resolving(_) => self.target.deadline,
            State::Attempting(attempt) => attempt.timeout(),
            State::Pausing(until) => Some(*until),
        }
    }

    /// Handles one input. Returns the catalog or an error once the rounds have ended.
    pub(super) fn handle(&mut self, cx: &mut Context, input: LifecycleInput) -> Option<JoinResult> {
        let is_due = self.timeout().is_some_and(|due| due <= cx.now);
        match (&mut self.state, input) {
            (State::Pausing(_), LifecycleInput::Timeout) if is_due => match self.remaining.pop_front() {
                Some(member) => self.start_attempt(cx, member),
                None => self.begin_round(cx),
            },
            (State::Resolving(lookup_id), LifecycleInput::Resolved { id, result }) if id == *lookup_id => {
                self.on_resolved(cx, result)
            }
            (State::Resolving(_), LifecycleInput::Timeout) if is_due => {
                Some(Err(JoinError::Failed("the DNS lookup timed out".into())))
            }
            (State::Attempting(attempt), input) => {
                let end = attempt.handle(cx, input)?;
                let member = attempt.member;
                self.on_attempt_end(cx, member, end)
            }
            _ => None,
        }
    }

    fn begin_round(&mut self, cx: &mut Context) -> Option<JoinResult> {
        self.last_round_was_silent = !self.round_has_answer;
        self.round_has_answer = false;

        match cx.resolve(&self.target.seeds) {
            SeedLookup::Done(addresses) => self.on_resolved(cx, Ok(addresses)),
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
        let seeds = result.as_deref().unwrap_or_default();
        let other_members = self.target.known.iter().filter(|addr| !seeds.contains(addr));
        self.remaining = seeds.iter().chain(other_members).copied().collect();

        // Servers that share one list of seeds find themselves in it. This server skips its own
        // address, unless it has no other.
        let own = self.target.config.my().addr;
        if self.remaining.iter().any(|addr| *addr != own) {
            self.remaining.retain(|addr| *addr != own);
        }

        match (self.remaining.pop_front(), result) {
            (Some(member), _) => self.start_attempt(cx, member),
            (None, Ok(_)) => Some(Err(JoinError::NoSeeds)),
            (None, Err(why)) => self.pause_or_give_up(cx, why),
        }
    }

    fn start_attempt(&mut self, cx: &mut Context, member: SocketAddr) -> Option<JoinResult> {
        let JoinTarget { config, entry, deadline, .. } = &self.target;
        let joiner = match entry {
            Some(entry) => Joiner::new(config, entry, cx.rng.random()),
            None => Joiner::of_member(config, cx.rng.random()),
        };
        self.state = State::Attempting(Box::new(Attempt::start(cx, joiner, member, *deadline)));
        None
    }

    fn on_attempt_end(
        &mut self,
        cx: &mut Context,
        member: SocketAddr,
        end: AttemptEnd,
    ) -> Option<JoinResult> {
        match end {
            AttemptEnd::Joined(catalog) => Some(Ok(catalog)),
            AttemptEnd::Refused(why) => Some(Err(JoinError::Failed(why))),
            AttemptEnd::Postponed(why) | AttemptEnd::Unauthenticated(why) => {
                self.round_has_answer = true;
                self.last_round_was_silent = false;
                self.pause_or_give_up(cx, why)
            }
            AttemptEnd::Unreachable { mut why, is_refused } => {
                // The hints are worded for the daemon, not for a program that embeds flip.
                if is_refused && !cx.is_library {
                    let is_own = member == self.target.config.my().addr;
                    why.push_str(if is_own { OWN_ADDRESS_HINT } else { REFUSED_HINT });
                }
                if self.last_round_was_silent && !cx.is_library {
                    why.push_str(NO_CLUSTER_HINT);
                }
                self.pause_or_give_up(cx, why)
            }
        }
    }

    /// Pauses after a failure, or gives up if the deadline would pass meanwhile.
    fn pause_or_give_up(&mut self, cx: &mut Context, why: String) -> Option<JoinResult> {
        let retry_at = cx.now + RETRY_DELAY;
        if self.target.deadline.is_some_and(|deadline| deadline <= retry_at) {
            return Some(Err(JoinError::Failed(why)));
        }

        cx.report_waiting(WaitReason::Joining(why));
        self.state = State::Pausing(retry_at);
        None
    }
}

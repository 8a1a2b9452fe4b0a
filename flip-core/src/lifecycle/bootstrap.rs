//! Runs the rounds of a [`Bootstrap`]: looks up the seeds, asks them, and answers them, until this server
//! has joined a cluster or is one of its founders.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use rand::RngExt;

use super::RETRY_DELAY;
use super::attempt::{Attempt, AttemptEnd};
use super::interface::{
    Context, ExchangeError, JoinError, LifecycleInput, LifecycleOutput, SeedLookup, WaitReason,
};
use super::join::JoinResult;
use crate::base::limits;
use crate::base::time::Time;
use crate::catalog::BootstrapSettings;
use crate::config::JoinConfig;
use crate::rules::join::{Bootstrap, BootstrapStep, Joiner};

pub(super) struct BootstrapRounds {
    bootstrap: Bootstrap<'static>,
    deadline: Option<Time>,
    step: Step,
}

enum Step {
    Resolving(u64),
    /// The seeds that have not answered, by the id of the exchange, and the frames of the others.
    Querying {
        pending: BTreeMap<u64, SocketAddr>,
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
        Self { bootstrap, deadline, step: Step::Pausing(cx.now) }
    }

    pub(super) fn timeout(&self) -> Option<Time> {
        let step = match &self.step {
            Step::Resolving(_) | Step::Querying { .. } => None,
            Step::Joining(attempt) => attempt.timeout(),
            Step::Pausing(until) => Some(*until),
        };
        step.into_iter().chain(self.deadline).min()
    }

    pub(super) fn handle(&mut self, cx: &mut Context, input: LifecycleInput) -> Option<JoinResult> {
        if self.deadline.is_some_and(|deadline| deadline <= cx.now) {
            return Some(Err(JoinError::Failed("timed out waiting for the seeds".into())));
        }

        match (&mut self.step, input) {
            (_, LifecycleInput::Request { data }) => {
                self.serve(cx, &data);
                None
            }
            (Step::Pausing(until), LifecycleInput::Timeout) if *until <= cx.now => self.begin_round(cx),
            (Step::Resolving(asked), LifecycleInput::Resolved { id, result }) if id == *asked => {
                let next =
                    result.map_or_else(BootstrapStep::Wait, |seeds| self.bootstrap.begin_round(&seeds));
                self.take_step(cx, next)
            }
            (Step::Querying { pending, frames }, LifecycleInput::Response { id, result }) => {
                let seed = pending.remove(&id)?;
                match result {
                    Ok(frame) => frames.push((seed, frame)),
                    // Whatever accepts a connection may be a member.
                    Err(ExchangeError::Closed | ExchangeError::Stuck(_)) => frames.push((seed, Vec::new())),
                    Err(ExchangeError::ConnectionRefused(_) | ExchangeError::Unreachable(_)) => {}
                }
                if !pending.is_empty() {
                    return None;
                }
                let next = self.bootstrap.on_responses(frames);
                self.take_step(cx, next)
            }
            (Step::Joining(attempt), input) => match attempt.handle(cx, input)? {
                AttemptEnd::Joined(catalog) => Some(Ok(catalog)),
                AttemptEnd::Refused(why) => Some(Err(JoinError::Failed(why))),
                AttemptEnd::Postponed(why) | AttemptEnd::Unreachable { why, .. } => {
                    self.take_step(cx, BootstrapStep::Wait(why))
                }
            },
            _ => None,
        }
    }

    fn serve(&mut self, cx: &mut Context, request: &[u8]) {
        let Some((response, vote)) = self.bootstrap.serve(request) else { return };
        if !vote.is_empty() {
            cx.emit(LifecycleOutput::StoreVote(vote));
        }
        cx.emit(LifecycleOutput::Reply { data: response });
    }

    fn begin_round(&mut self, cx: &mut Context) -> Option<JoinResult> {
        match cx.resolve(&self.bootstrap.file().members) {
            SeedLookup::Done(seeds) => {
                let next = self.bootstrap.begin_round(&seeds);
                self.take_step(cx, next)
            }
            SeedLookup::Pending(id) => {
                self.step = Step::Resolving(id);
                None
            }
        }
    }

    fn take_step(&mut self, cx: &mut Context, next: BootstrapStep) -> Option<JoinResult> {
        self.step = match next {
            BootstrapStep::Found(catalog) => return Some(Ok(catalog)),
            BootstrapStep::Ask(requests) if requests.is_empty() => {
                let next = self.bootstrap.on_responses(&[]);
                return self.take_step(cx, next);
            }
            BootstrapStep::Ask(requests) => {
                let mut pending = BTreeMap::new();
                for (seed, frame) in requests {
                    pending.insert(cx.exchange(seed, frame), seed);
                }
                Step::Querying { pending, frames: Vec::new() }
            }
            BootstrapStep::Join(member) => {
                let JoinConfig { config, entry, .. } = self.bootstrap.file();
                let joiner = Joiner::new(config, entry, cx.rng.random());
                let deadline = cx.now + limits::STREAM_TIMEOUT * 3;
                Step::Joining(Box::new(Attempt::start(cx, joiner, member, Some(deadline))))
            }
            BootstrapStep::Wait(why) => {
                cx.wait(WaitReason::Joining(why));
                // Rivals must not come back at the same time.
                Step::Pausing(cx.now + cx.rng.random_range(RETRY_DELAY / 2..RETRY_DELAY * 3 / 2))
            }
        };
        None
    }
}

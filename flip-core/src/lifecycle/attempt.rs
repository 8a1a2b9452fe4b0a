//! One attempt to get the catalog from one member. `join`, `bootstrap` and `blocked` run such
//! attempts, and decide whom to ask next.
//!
//! `Joiner` has the protocol: `question` gives the next request, and `answer` reads the response.
//! This file sends each request over TCP, pauses when the member says "wait", and turns the outcome
//! into an `AttemptEnd`.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;

use super::RETRY_DELAY;
use super::interface::{Context, ExchangeError, LifecycleInput};
use crate::base::time::Time;
use crate::catalog::Catalog;
use crate::rules::join::{InvalidResponse, JoinStep, Joiner};

/// The shortest pause before a request is repeated on which the member is still working.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

const CLOSED_MESSAGE: &str = "the member closed the connection: it has a different `key` or `cluster_id` \
    (the cluster's secret and name)";
const CLOSED_MESSAGE_FOR_LIBRARY: &str = "the member closed the connection: its cluster has another name or \
    secret; to change the secret, see `Builder::also_accept`";
const TIMEOUT_MESSAGE: &str = "timed out waiting for the member to add this server to the cluster";

pub(super) struct Attempt {
    joiner: Joiner,
    pub(super) member: SocketAddr,
    started_at: Time,
    /// A member that is still working on the request is not asked again after this time.
    deadline: Option<Time>,
    state: State,
}

/// The answer for which the attempt waits.
enum State {
    /// The response to the exchange with this id.
    AwaitingResponse(u64),
    /// The time at which the member is asked again.
    Pausing(Time),
}

/// How an attempt has ended. The texts are for the operator, and name the member.
pub(super) enum AttemptEnd {
    Joined(Box<Catalog>),
    /// No connection was possible.
    Unreachable {
        why: String,
        /// True if the host refused the connection, so that nothing listens there.
        is_refused: bool,
    },
    /// The peer has not shown that it has the cluster's key.
    Unauthenticated(String),
    /// The member does not admit this server now.
    Postponed(String),
    /// No other attempt can succeed.
    Refused(String),
}

impl Attempt {
    pub(super) fn start(
        cx: &mut Context,
        joiner: Joiner,
        member: SocketAddr,
        deadline: Option<Time>,
    ) -> Self {
        let request = joiner.question(cx.rng.random());
        let state = State::AwaitingResponse(cx.exchange(member, request));
        Self { joiner, member, started_at: cx.now, deadline, state }
    }

    pub(super) const fn member(&self) -> SocketAddr {
        self.member
    }

    pub(super) const fn timeout(&self) -> Option<Time> {
        match self.state {
            State::AwaitingResponse(_) => None,
            State::Pausing(until) => Some(until),
        }
    }

    /// Handles one input. Returns the outcome once the attempt has ended.
    pub(super) fn handle(&mut self, cx: &mut Context, input: LifecycleInput) -> Option<AttemptEnd> {
        match (&self.state, input) {
            (State::AwaitingResponse(request_id), LifecycleInput::Response { id, result })
                if id == *request_id =>
            {
                match result {
                    Ok(frame) => self.on_frame(cx, &frame),
                    Err(error) => Some(self.on_error(cx, error)),
                }
            }
            (State::Pausing(until), LifecycleInput::Timeout) if *until <= cx.now => {
                self.send_request(cx);
                None
            }
            _ => None,
        }
    }

    fn send_request(&mut self, cx: &mut Context) {
        let request = self.joiner.question(cx.rng.random());
        self.state = State::AwaitingResponse(cx.exchange(self.member, request));
    }

    fn on_frame(&mut self, cx: &mut Context, frame: &[u8]) -> Option<AttemptEnd> {
        match self.joiner.answer(frame) {
            Ok(JoinStep::Ask) => {
                self.send_request(cx);
                None
            }
            Ok(JoinStep::Wait) if self.deadline.is_none_or(|deadline| cx.now < deadline) => {
                // A member that takes long may be busy with the requests of many others.
                let pause = (cx.now.since(self.started_at) / 2).clamp(MIN_POLL_INTERVAL, RETRY_DELAY / 2);
                self.state = State::Pausing(cx.now + pause);
                None
            }
            Ok(JoinStep::Wait) => Some(self.postponed(TIMEOUT_MESSAGE)),
            Ok(JoinStep::Refused { why, again: true }) => Some(self.postponed(&why)),
            Ok(JoinStep::Refused { why, again: false }) => {
                Some(AttemptEnd::Refused(format!("{}: {why}", self.member)))
            }
            Ok(JoinStep::Joined(catalog)) => Some(AttemptEnd::Joined(catalog)),
            Err(InvalidResponse) => Some(self.unauthenticated("the server sent an invalid response")),
        }
    }

    fn on_error(&self, cx: &Context, error: ExchangeError) -> AttemptEnd {
        let is_refused = matches!(error, ExchangeError::ConnectionRefused(_));
        match error {
            ExchangeError::Closed if cx.is_library => self.unauthenticated(CLOSED_MESSAGE_FOR_LIBRARY),
            ExchangeError::Closed => self.unauthenticated(CLOSED_MESSAGE),
            ExchangeError::Stuck(why) => self.postponed(&why),
            ExchangeError::ConnectionRefused(why) | ExchangeError::Unreachable(why) => {
                AttemptEnd::Unreachable { why: format!("{} does not answer: {why}", self.member), is_refused }
            }
        }
    }

    fn unauthenticated(&self, why: &str) -> AttemptEnd {
        AttemptEnd::Unauthenticated(format!("{}: {why}", self.member))
    }

    fn postponed(&self, why: &str) -> AttemptEnd {
        AttemptEnd::Postponed(format!("{}: {why}", self.member))
    }
}

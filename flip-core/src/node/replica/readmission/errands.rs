//! The client of the join protocol in a running node. It sends the requests of each errand, and
//! tells what has come of it.

use std::net::SocketAddr;
use std::time::Duration;

use rand::RngExt;
use serde_json::{Map, Value};

use crate::base::id::ShortId;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::catalog::Catalog;
use crate::interface::Output;
use crate::node::channel::ctx::Ctx;
use crate::rules::join::{JoinStep, Joiner};

/// The pause before a request is repeated on which the member is still working.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a `Fetch` waits for its first answer. The address may be forged.
const CHALLENGE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Errand {
    /// To be admitted.
    Enter,
    /// To be admitted, and get the member's catalog.
    Rejoin,
    /// To get the catalog of the sender of a datagram, which had this short id.
    Fetch(ShortId),
}

/// The result of an answer.
pub(super) enum Outcome {
    UnderWay,
    Refused { by: SocketAddr, why: String },
    Entered,
    Rejoined(Box<Catalog>),
    Fetched { from: SocketAddr, sender: ShortId, catalog: Box<Catalog> },
}

/// The errands, by the address that is asked.
#[derive(Default)]
pub(super) struct Errands(SortedMap<SocketAddr, Attempt>);

struct Attempt {
    errand: Errand,
    /// None once a `Fetch` has ended. The attempt then only keeps its address from being asked.
    joiner: Option<Joiner>,
    /// True once the address has answered, which no replay can do, unless it proved to be useless.
    is_promising: bool,
    /// When the request is repeated; none while it waits for its answer.
    retry_at: Option<Time>,
    expires: Time,
}

impl Attempt {
    const fn is_fetch(&self) -> bool {
        matches!(self.errand, Errand::Fetch(_))
    }

    fn send_request(&mut self, cx: &mut Ctx, to: SocketAddr) {
        let Some(joiner) = &self.joiner else { return };
        let is_unproven = self.is_fetch() && !self.is_promising;
        self.expires = cx.now + if is_unproven { CHALLENGE_TIMEOUT } else { limits::STREAM_TIMEOUT };
        self.retry_at = None;

        let data = joiner.question(cx.rng.random());
        cx.emit(Output::Stream { to, data });
    }
}

impl Errands {
    /// Begins an errand, in place of any other at that address. `entry` is this server's part of
    /// the config key `servers`.
    pub(super) fn begin(&mut self, cx: &mut Ctx, to: SocketAddr, errand: Errand, entry: &Map<String, Value>) {
        let joiner = match errand {
            Errand::Fetch(_) => Joiner::of_member(&cx.config, cx.rng.random()),
            Errand::Enter | Errand::Rejoin => {
                self.cancel_entering();
                Joiner::new(&cx.config, entry, cx.rng.random())
            }
        };
        let random = cx.rng.random();
        let joiner = Some(joiner.with_key(cx.key_for_non_member(random)));

        let mut attempt = Attempt { errand, joiner, is_promising: false, retry_at: None, expires: cx.now };
        attempt.send_request(cx, to);
        self.0.insert(to, attempt);
    }

    /// Returns whether an `Enter` or a `Rejoin` is under way.
    pub(super) fn is_entering(&self, now: Time) -> bool {
        self.0.values().any(|attempt| !attempt.is_fetch() && now < attempt.expires)
    }

    pub(super) fn cancel_entering(&mut self) {
        self.0.retain(|_, attempt| attempt.is_fetch());
    }

    /// Returns whether an address has not been asked lately, and fewer than `limit` others are.
    pub(super) fn has_room_for(&mut self, addr: SocketAddr, limit: usize, now: Time) -> bool {
        self.0.retain(|_, attempt| now < attempt.expires);
        let running = self.0.values().filter(|attempt| attempt.joiner.is_some());
        running.count() < limit && !self.0.contains_key(&addr)
    }

    /// Returns whether some address has answered, and may still be of use.
    pub(super) fn is_any_promising(&self, now: Time) -> bool {
        self.0.values().any(|attempt| attempt.is_promising && now < attempt.expires)
    }

    /// Keeps an address whose `Fetch` has ended from being asked again before that time.
    pub(super) fn ignore_until(&mut self, addr: SocketAddr, until: Time) {
        if let Some(attempt) = self.0.get_mut(&addr) {
            attempt.is_promising = false;
            attempt.expires = until;
        }
    }

    pub(super) fn due(&self) -> Option<Time> {
        self.0.values().filter_map(|attempt| attempt.retry_at).min()
    }

    pub(super) fn repeat_due_requests(&mut self, cx: &mut Ctx) {
        for (to, attempt) in self.0.iter_mut() {
            if attempt.retry_at.is_some_and(|at| at <= cx.now) {
                attempt.send_request(cx, *to);
            }
        }
    }

    /// Passes a frame to the errand that it answers; none if there is no such errand.
    pub(super) fn on_response(&mut self, cx: &mut Ctx, frame: &[u8]) -> Option<Outcome> {
        let (from, step, attempt) = self.0.iter_mut().find_map(|(from, attempt)| {
            let step = attempt.joiner.as_mut()?.answer(frame).ok()?;
            Some((*from, step, attempt))
        })?;
        attempt.is_promising = attempt.is_fetch();
        attempt.expires = cx.now + limits::STREAM_TIMEOUT;
        let is_admitted = attempt.joiner.as_ref().is_some_and(Joiner::is_admitted);

        let outcome = match (attempt.errand, step) {
            (Errand::Enter, _) if is_admitted => Outcome::Entered,
            (_, JoinStep::Ask) => {
                attempt.send_request(cx, from);
                return Some(Outcome::UnderWay);
            }
            (Errand::Fetch(_), JoinStep::Wait | JoinStep::Refused { .. }) => {
                attempt.is_promising = false;
                Outcome::UnderWay
            }
            (Errand::Fetch(sender), JoinStep::Joined(catalog)) => Outcome::Fetched { from, sender, catalog },
            (_, JoinStep::Wait) => {
                attempt.retry_at = Some(cx.now + POLL_INTERVAL);
                return Some(Outcome::UnderWay);
            }
            (_, JoinStep::Refused { why, .. }) => Outcome::Refused { by: from, why },
            (_, JoinStep::Joined(catalog)) => Outcome::Rejoined(catalog),
        };

        if attempt.is_fetch() {
            attempt.joiner = None;
        } else {
            self.0.remove(&from);
        }
        Some(outcome)
    }
}

//! Checks the promises that hold in every mode, at the moment at which a machine could break one:
//!
//! | promise | |
//! | --- | --- |
//! | one holder | No two machines hold a leased item, or run one resource (P3). |
//! | highest token | A holder has a higher fencing token than all before it (P14). |
//! | agreement | Each number of a founding stands for one voter set (V2). |
//!
//! A [`Foul`] fails the run, unless the [`Mode`](super::Mode) has an excuse for it.

use std::collections::BTreeMap;

use super::node::describe;
use super::{Fleet, Observation, ObservedHook};
use crate::base::voter_set::{SetId, Voter, VoterSet};
use crate::io::HookAction;
use crate::sim::Violation;

/// A broken promise that an assumption may still excuse.
pub(crate) struct Foul {
    pub(crate) kind: FoulKind,
    /// The item or the resource that a machine has taken; none for a voter set.
    pub(crate) item: Option<String>,
    pub(super) what: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FoulKind {
    SecondHolder,
    /// A resource of a service runs twice, perhaps under two items.
    SecondUser,
    LowToken,
    MissingToken,
    SecondSet,
}

impl FoulKind {
    pub(super) const fn promise(self) -> &'static str {
        match self {
            Self::SecondHolder | Self::SecondUser => "one holder",
            Self::LowToken | Self::MissingToken => "highest token",
            Self::SecondSet => "agreement",
        }
    }
}

/// The tokens and voter sets that the machines have used so far.
#[derive(Default)]
pub struct Referee {
    tokens: BTreeMap<String, HighestToken>,
    sets: BTreeMap<SetId, Vec<Voter>>,
}

/// The highest fencing token that a holder of an item has had.
struct HighestToken {
    token: u64,
    holder: usize,
    founding: Option<u64>,
}

impl Referee {
    pub fn highest_token(&self, item: &str) -> Option<u64> {
        self.tokens.get(item).map(|highest| highest.token)
    }

    /// Returns the number of voter sets that machines have used.
    pub fn set_count(&self) -> usize {
        self.sets.len()
    }

    /// Forgets the tokens of the foundings that have ended. Returns true if there were any.
    pub(crate) fn forget_tokens(&mut self, has_ended: impl Fn(u64) -> bool) -> bool {
        let before = self.tokens.len();
        self.tokens.retain(|_, highest| !highest.founding.is_some_and(&has_ended));
        self.tokens.len() < before
    }
}

impl Fleet {
    /// Fails the run. Only the first violation of each promise is kept.
    pub(crate) fn fail(&mut self, promise: &'static str, what: String) {
        if self.violations.iter().all(|known| known.promise != promise) {
            self.note(None, || format!("BROKEN {promise}: {what}"));
            self.violations.push(Violation { promise, at: self.now, what });
        }
    }

    pub fn has_failed(&self) -> bool {
        !self.violations.is_empty()
    }

    /// Returns the first violation as a sentence.
    pub(crate) fn failure(&self) -> Option<String> {
        self.violations.first().map(|first| format!("{}: {}", first.promise, first.what))
    }

    /// Judges a hook of an item that needs a lease.
    pub(super) fn judge_hook(&mut self, at: usize, hook: &ObservedHook) {
        if hook.action == HookAction::Alive {
            self.judge_holders(at, hook);
            self.judge_token(at, hook);
        }

        // A token may grow while its item is held. That of a former holder was judged already.
        let is_last_holder = self.referee.tokens.get(&hook.item).is_some_and(|highest| highest.holder == at);
        if hook.action != HookAction::Down || is_last_holder {
            self.record_token(at, &hook.item, hook.token);
        }
    }

    fn judge_holders(&mut self, at: usize, hook: &ObservedHook) {
        let Some(&other) = hook.other_holders.first().filter(|_| !hook.was_held) else { return };
        let what = format!("takes {}, which {} holds", hook.item, self.machines[other].name);
        self.call_foul(at, FoulKind::SecondHolder, Some(&hook.item), &what);
    }

    fn judge_token(&mut self, at: usize, hook: &ObservedHook) {
        let highest = self.referee.highest_token(&hook.item);
        let kind = match hook.token {
            // Without a voter set there are no tokens.
            None if self.machines[at].voter_set().is_none() => return,
            None => FoulKind::MissingToken,
            Some(token) if hook.was_held && Some(token) >= highest => return,
            // Databases store a token as a signed number.
            Some(token) if Some(token) > highest && i64::try_from(token).is_ok() => return,
            Some(_) => FoulKind::LowToken,
        };

        let what = format!("takes {} with token {:?}, after {highest:?}", hook.item, hook.token);
        self.call_foul(at, kind, Some(&hook.item), &what);
    }

    pub(crate) fn record_token(&mut self, holder: usize, item: &str, token: Option<u64>) {
        if let Some(token) = token.filter(|token| Some(*token) > self.referee.highest_token(item)) {
            let founding = self.machines[holder].founding();
            self.referee.tokens.insert(item.to_owned(), HighestToken { token, holder, founding });
        }
    }

    /// Judges a set that a machine has begun to use.
    pub(super) fn judge_voter_set(&mut self, at: usize, set: &VoterSet) {
        let known = self.referee.sets.entry(set.id()).or_insert_with(|| set.voters.clone());
        if *known != set.voters {
            let what =
                format!("has {} as set {}, not {}", describe(&set.voters), set.number, describe(known));
            self.call_foul(at, FoulKind::SecondSet, None, &what);
        }
    }

    pub(super) fn call_foul(&mut self, at: usize, kind: FoulKind, item: Option<&str>, deed: &str) {
        let what = format!("{} {deed}", self.machines[at].name);
        self.observe(at, Observation::Foul(Foul { kind, item: item.map(str::to_owned), what }));
    }
}

//! Adds a site to a federation. The new site is the *candidate*, and the sites that belong to the
//! federation are its *members*.
//!
//! `SiteAddition` does no I/O. The daemon calls `next`, carries out that action, and passes the
//! result to `done`, until the action is `End`. The phases are:
//!
//! 1. It invites the candidate.
//! 2. It puts each member under *review*, in which the member refuses edits of items and other
//!    additions.
//! 3. It adds the candidate to the federation's config, and waits until the candidate is up. If
//!    that wait fails, it removes the candidate again.
//! 4. It sends `Over` to each member to end the review, and after a failure also to the candidate.
//!
//! Nothing here needs to be undone by hand: invitations and reviews expire.

use super::SiteTransition;

/// Timeout for adding a site, in milliseconds.
pub const ADDITION_TIMEOUT_MS: u64 = 60_000;

/// The coordinator of a site's addition, on the site that received the request. Every step can
/// fail, and the coordinator can die at any point: the states that it leaves behind expire.
#[derive(Debug)]
pub struct SiteAddition {
    /// Deadline for the addition.
    pub until_ms: u64,
    candidate: String,
    /// The sites that review the candidate, this one first.
    members: Vec<String>,
    phase: AdditionPhase,
    failure: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AdditionPhase {
    InviteCandidate,
    /// Sends `Review` to the member with this index.
    BeginReview(usize),
    AddToConfig,
    AwaitCandidate,
    RemoveFromConfig,
    /// Sends `Over` to the member with this index.
    EndReview(usize),
    /// Sends `Over` to the candidate, because the addition has failed.
    DismissCandidate,
    Done,
}

/// The next action of a [`SiteAddition`]. Its result goes to [`SiteAddition::done`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdditionAction {
    /// Send the transition `Invite` to the candidate.
    Invite,
    /// Send this transition to a member.
    Tell(String, SiteTransition),
    /// Notify the candidate that the addition was rolled back.
    Dismiss(SiteTransition),
    /// Add the candidate to the config of the federation.
    Enter,
    /// Wait until the candidate is up as a member.
    Arrive,
    /// Remove the candidate from the config again.
    Remove,
    /// The addition is over.
    End(Result<(), String>),
}

impl SiteAddition {
    /// Begins to add a site. `members` are all sites of the federation, this one first.
    #[must_use]
    pub const fn new(candidate: String, members: Vec<String>, now_ms: u64) -> Self {
        let until_ms = now_ms + ADDITION_TIMEOUT_MS;
        Self { until_ms, candidate, members, phase: AdditionPhase::InviteCandidate, failure: None }
    }

    /// Returns the action that is due.
    #[must_use]
    pub fn next(&self) -> AdditionAction {
        match self.phase {
            AdditionPhase::InviteCandidate => AdditionAction::Invite,
            AdditionPhase::BeginReview(member) => {
                let review =
                    SiteTransition::Review { candidate: self.candidate.clone(), until_ms: self.until_ms };
                AdditionAction::Tell(self.members[member].clone(), review)
            }
            AdditionPhase::AddToConfig => AdditionAction::Enter,
            AdditionPhase::AwaitCandidate => AdditionAction::Arrive,
            AdditionPhase::RemoveFromConfig => AdditionAction::Remove,
            AdditionPhase::EndReview(member) => {
                AdditionAction::Tell(self.members[member].clone(), self.over_transition())
            }
            AdditionPhase::DismissCandidate => AdditionAction::Dismiss(self.over_transition()),
            AdditionPhase::Done => match &self.failure {
                Some(why) => AdditionAction::End(Err(why.clone())),
                None => AdditionAction::End(Ok(())),
            },
        }
    }

    fn over_transition(&self) -> SiteTransition {
        SiteTransition::Over { candidate: self.candidate.clone() }
    }

    /// Records the result of the last action.
    pub fn done(&mut self, result: Result<(), String>) {
        use AdditionPhase::{
            AddToConfig, AwaitCandidate, BeginReview, DismissCandidate, Done, EndReview, InviteCandidate,
            RemoveFromConfig,
        };

        let member_count = self.members.len();
        let has_failed = result.is_err();

        // A failure while the addition is ended or rolled back does not change its result.
        if !matches!(self.phase, RemoveFromConfig | EndReview(_) | DismissCandidate)
            && let Err(why) = result
        {
            self.failure = Some(why);
        }

        self.phase = match self.phase {
            InviteCandidate if has_failed => Done,
            InviteCandidate => BeginReview(0),
            BeginReview(_) if has_failed => EndReview(0),
            BeginReview(member) if member + 1 < member_count => BeginReview(member + 1),
            BeginReview(_) => AddToConfig,
            AddToConfig if has_failed => EndReview(0),
            AddToConfig => AwaitCandidate,
            AwaitCandidate if has_failed => RemoveFromConfig,
            AwaitCandidate | RemoveFromConfig => EndReview(0),
            EndReview(member) if member + 1 < member_count => EndReview(member + 1),
            EndReview(_) if self.failure.is_some() => DismissCandidate,
            EndReview(_) | DismissCandidate | Done => Done,
        };
    }
}

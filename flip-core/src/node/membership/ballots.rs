//! Counts ballots. A *ballot* is a voter's statement that a server is down, or the withdrawal of
//! that statement.
//!
//! 1. This node investigates a silent server in a [case](super::cases), and casts its own Down
//!    ballot after a window without an answer.
//! 2. The ballot of another voter opens a case here too, because each voter votes only by its own
//!    pings.
//! 3. A quorum of Down ballots makes a [verdict](super::verdicts), which marks the server as down.
//!
//! A ballot is about one generation of a server, and expires after three windows. Its field
//! `electorate` is a hash of the sender's list of voters.

use std::collections::BTreeSet;

use crate::base::coverage::reached;
use crate::base::event::{CaseCause, Event};
use crate::base::id::ShortId;
use crate::base::quorum;
use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::cases::{Case, OPPOSING_BALLOT_WINDOWS};
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::rules::ballot::evidence;
use crate::wire::message::{Ballot, Message, Verdict};

/// Number of windows for which a Down ballot is valid.
const DOWN_BALLOT_WINDOWS: u32 = 3;

/// The statement of a ballot about its server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BallotValue {
    Down,
    /// The server answers this voter. This withdraws an earlier Down ballot.
    Up,
}

impl Membership {
    /// Casts or repeats this node's Down ballot about a server.
    pub(super) fn cast_down_ballot(&mut self, cx: &mut Ctx, server: usize) {
        let ballot = self.next_ballot(cx, server, BallotValue::Down);
        self.publish_ballot(cx, server, ballot);

        let Some(case) = self.cases.get_mut(&server) else { return };
        let is_repeat = case.ballot_sent_at.is_some() && case.ballot_generation == ballot.about.generation;
        case.ballot_sent_at = Some(cx.now);
        case.ballot_generation = ballot.about.generation;
        if !is_repeat {
            let ballots = self.down_ballots(cx, server, cx.now).len();
            cx.event(Event::BallotCast { server, ballots, quorum: cx.config.quorum });
        }
    }

    /// Withdraws this node's Down ballot about a server.
    pub(super) fn withdraw_ballot(&mut self, cx: &mut Ctx, server: usize) {
        let ballot = self.next_ballot(cx, server, BallotValue::Up);
        self.publish_ballot(cx, server, ballot);
    }

    /// Records a ballot of this node, and sends it to the other voters that are up.
    fn publish_ballot(&mut self, cx: &mut Ctx, server: usize, ballot: Ballot) {
        debug_assert!(
            cx.is_voter() && server != cx.config.me,
            "only a voter casts ballots, and only about others"
        );

        self.ballots.record(server, cx.config.me, &ballot, cx.now);
        for voter in self.up_voters(cx, server) {
            cx.send(voter, &Message::Ballot(ballot));
        }
    }

    /// Returns a ballot of this node with a new sequence number, without recording or sending it.
    pub(super) fn next_ballot(&mut self, cx: &Ctx, server: usize, value: BallotValue) -> Ballot {
        self.ballot_seq = self.ballot_seq.wrapping_add(1);
        Ballot {
            electorate: cx.voters_hash,
            voter_generation: cx.generation,
            about: self.member_id(cx, server),
            seq: self.ballot_seq,
            down: value == BallotValue::Down,
        }
    }

    /// Handles the ballot of another voter, and opens a case about the same server.
    pub(crate) fn on_ballot(&mut self, cx: &mut Ctx, voter: usize, ballot: Ballot) {
        let Some(server) = cx.server_of(ballot.about) else { return };
        // A ballot counts only if both nodes have the same voters. The hashes may differ merely
        // because one config lacks a server, so the agreed voter set is compared too.
        if ballot.electorate != cx.voters_hash && !self.has_agreed_on_same_voters(cx, voter) {
            return self.report_config_skew(cx, voter);
        }
        if cx.config.voters.binary_search(&voter).is_err() || server == cx.config.me {
            return;
        }

        let known_generation = self.view.get(server).generation;
        if ballot.about.generation > known_generation {
            // The voter has seen a newer generation than this node.
            self.view.heard_of(server, ballot.about.generation);
        }

        if ballot.down && self.has_just_stalled(cx, cx.now) {
            // The ballot may have waited in the socket while this node was stopped, and may have
            // been withdrawn since. A voter that still suspects the server repeats it.
            reached!("ballot: ignored shortly after a stall");
            return self.open_case(cx, server, CaseCause::Ballot);
        }

        let is_recorded = self.ballots.record(server, voter, &ballot, cx.now);
        if !is_recorded || !ballot.down {
            return;
        }
        if ballot.about.generation < known_generation {
            // The voter accuses an outdated generation, so it may have missed a verdict.
            return self.send_verdict(cx, voter, server);
        }

        self.open_case(cx, server, CaseCause::Ballot);
        self.end_overdue_window(cx, server);
        if ballot.about.generation > known_generation
            && self.cases.get(&server).is_some_and(|case| case.ballot_sent_at.is_some())
        {
            // This node's own ballot is about the older generation, and no longer counts.
            self.cast_down_ballot(cx, server);
        }
        self.check_for_verdict(cx, server);
    }

    /// Returns the voters with an unexpired Down ballot about the newest generation of `server`,
    /// and their generations.
    pub(crate) fn down_ballots(&self, cx: &Ctx, server: usize, now: Time) -> Vec<(usize, u64)> {
        let generation = self.view.get(server).generation;
        let ballots =
            self.ballots.standing(server, generation, now, cx.config.timing.window() * DOWN_BALLOT_WINDOWS);
        ballots.filter(|(voter, _)| *voter != server).collect()
    }

    /// Returns the voters that report that `server` answers them, although it does not answer this
    /// node. Such a report is a ballot with `down: false`.
    pub(crate) fn voters_that_hear(&self, cx: &Ctx, server: usize, now: Time) -> Vec<usize> {
        if !self.cases.get(&server).is_some_and(Case::is_silent) {
            return Vec::new();
        }
        let generation = self.view.get(server).generation;
        self.ballots
            .opposed(server, generation, now, cx.config.timing.window() * OPPOSING_BALLOT_WINDOWS)
            .collect()
    }

    /// Returns whether `server` does not answer this node, but so many other voters hear it that it
    /// has a quorum with them. Those voters pass on which items each of the two holds.
    pub(crate) fn is_heard_indirectly(&self, cx: &Ctx, server: usize, now: Time) -> bool {
        let witnesses = self.voters_that_hear(cx, server, now).len();
        witnesses > 0 && quorum::has_contact(witnesses, cx.config.quorum)
    }

    /// Declares a server down if a quorum of Down ballots is valid.
    pub(crate) fn check_for_verdict(&mut self, cx: &mut Ctx, server: usize) {
        if self.is_gone(server) {
            return;
        }
        let ballots_down = self.down_ballots(cx, server, cx.now);
        if !quorum::is_verdict(ballots_down.len(), cx.config.quorum) {
            return;
        }
        debug_assert!(
            ballots_down.iter().all(|(voter, _)| cx.config.voters.contains(voter)),
            "a verdict counts only ballots of current voters"
        );

        let ballots =
            evidence(ballots_down.into_iter().map(|(voter, generation)| (cx.short_of(voter).0, generation)));
        // `ack` asks each receiver to acknowledge the verdict.
        let verdict =
            Verdict { electorate: cx.voters_hash, about: self.member_id(cx, server), ballots, ack: true };
        self.accept_verdict(cx, server, verdict);
    }

    /// Returns true if a verdict has ballots of a quorum of distinct voters, in the current voter
    /// set or in a former one. A verdict is never undone for its generation, not even by a change
    /// of the voters: servers that were away meanwhile still have to learn about it.
    pub(crate) fn is_valid_verdict(&self, cx: &Ctx, verdict: &Verdict) -> bool {
        let voter_set = if verdict.electorate == cx.voters_hash {
            Some(VerdictQuorum::of(&cx.config))
        } else {
            self.former_voter_sets.get(verdict.electorate).cloned()
        };
        let Some(VerdictQuorum { voters, quorum }) = voter_set else { return false };

        let ballots = verdict.ballots.iter().map(|ballot| ShortId(ballot.id));
        let cast: BTreeSet<_> = ballots.filter(|voter| voters.contains(voter)).collect();
        quorum::is_verdict(cast.len(), quorum)
            && cx.server_of(verdict.about).is_some()
            && !cast.contains(&ShortId(verdict.about.id))
    }

    /// Returns true if a hash belongs to the current voter set or to a former one of this process.
    pub(crate) fn knows_voter_set(&self, cx: &Ctx, hash: u32) -> bool {
        hash == cx.voters_hash || self.former_voter_sets.get(hash).is_some()
    }

    /// Returns true while any open case has a Down ballot, and so may soon become a verdict. The
    /// placement of items waits for such a case.
    pub(crate) fn others_near_verdict(&self, cx: &Ctx, now: Time) -> bool {
        self.cases.keys().any(|server| self.is_near_verdict(cx, *server, now))
    }

    pub(crate) fn is_near_verdict(&self, cx: &Ctx, server: usize, now: Time) -> bool {
        self.cases.contains_key(&server) && !self.down_ballots(cx, server, now).is_empty()
    }
}

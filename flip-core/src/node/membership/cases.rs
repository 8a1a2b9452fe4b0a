//! Failure detection. A *case* is this node's investigation of a suspected server, its *subject*. A
//! voter that gets no pong for a whole *window* of pings casts a Down *ballot*, and a quorum of
//! unexpired ballots is a *verdict*: the server is down. *Contact pings* to other voters show
//! meanwhile that this node is not isolated itself.
//!
//! ```text
//!               pong to an own nonce            pong
//!   Probing ──────────────────────▶ closed ◀────────── Accusing ──▶ verdict
//!      │ window over, no pong                             ▲   (quorum of valid ballots)
//!      ├── in contact with quorum - 1 others ─────────────┘
//!      └── else: abstain, keep probing with backoff
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{AbstainReason, CaseCause, Event};
use crate::base::id::ShortId;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::verdict_quorums::VerdictQuorum;
use crate::rules::ballot::evidence;
use crate::rules::loss::{MAX_CONSECUTIVE_LOSSES, PingPurpose, pings_needed};
use crate::rules::view::Liveness;
use crate::wire::message::{Ballot, MemberId, Message, Verdict};

/// Number of pings to the subject after which other voters are asked to examine it too, if all
/// servers probe each other. Otherwise they are asked after a quarter of the window.
pub(crate) const PINGS_BEFORE_SUSPICION: u32 = 1;

/// For how many windows a voter's word counts that it hears the subject.
pub(crate) const OPPOSING_BALLOT_WINDOWS: u32 = 3;

/// Number of cases about servers that were never seen that are opened at once. The others wait
/// until these have had a window.
const MAX_NEVER_SEEN_CASES: usize = 64;

/// The budget of pings in a large cluster, in cases.
const CASES_AT_FULL_RATE: usize = 2;

/// An open case about one server.
#[derive(Debug, Hash)]
pub(crate) struct Case {
    pub(crate) cause: CaseCause,
    pub(crate) opened: Time,
    window: CaseWindow,
    /// Round-robin index of the next voter that gets a contact ping.
    next_contact: usize,
    /// Windows that ended without an answer.
    silent_windows: u32,
    suspicion_sent: bool,
    /// When this node last sent its Down ballot; none if it has none.
    ballot_sent_at: Option<Time>,
    /// The generation that the ballot is about.
    ballot_generation: u64,
    /// True while this node gets no answer, but may be cut off itself.
    pub(crate) abstained: bool,
}

/// The current window of a case.
#[derive(Debug, Default, Hash)]
struct CaseWindow {
    start: Time,
    /// Pings to the subject in this window.
    pings_sent: u32,
    /// Contact pings that were sent in this window, and the number of their answers.
    contact_sent: u32,
    contact_answers: u32,
    /// Other servers that answered in this window, and when the newest ping that they answered was
    /// sent.
    contacts: BTreeMap<usize, Time>,
}

impl Case {
    /// Creates a case whose first window begins now.
    fn new(cause: CaseCause, now: Time) -> Self {
        Self {
            cause,
            opened: now,
            window: CaseWindow { start: now, ..CaseWindow::default() },
            next_contact: 0,
            silent_windows: 0,
            // Another voter has sent its suspicion or ballot to all voters.
            suspicion_sent: cause == CaseCause::Ballot,
            ballot_sent_at: None,
            ballot_generation: 0,
            abstained: false,
        }
    }

    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self {
            cause: _,
            opened: _,
            window: CaseWindow { start: _, pings_sent: _, contact_sent: _, contact_answers: _, contacts },
            next_contact: _,
            silent_windows: _,
            suspicion_sent: _,
            ballot_sent_at: _,
            ballot_generation: _,
            abstained: _,
        } = self;
        to.by_server(contacts);
    }

    /// Returns true if the subject did not answer for a whole window.
    pub(crate) const fn is_silent(&self) -> bool {
        self.silent_windows > 0
    }

    /// Records that a contact ping sent at `sent` was answered, if it belongs to this window.
    pub(crate) fn contact_answered(&mut self, from: usize, sent: Time) {
        if sent >= self.window.start {
            let newest = self.window.contacts.entry(from).or_insert(sent);
            *newest = (*newest).max(sent);
            self.window.contact_answers += 1;
        }
    }

    /// Returns the number of other servers that answered recently. Packet loss lengthens the
    /// window, so answers from its start do not prove contact at its end.
    fn recent_contacts(&self, window: Duration, now: Time) -> usize {
        let since = now - (now.since(self.window.start) / 2).max(window * 3);
        self.window.contacts.values().filter(|sent| **sent >= since).count()
    }

    /// Returns the share of this window's contact pings that were lost, without the newest ones,
    /// which may still be answered. If nobody answers at all, it is an outage and counts as no
    /// loss: a node that is cut off would otherwise need ten times as long to notice.
    fn contact_loss(&self, per_round: u32, quorum: usize) -> f64 {
        let CaseWindow { pings_sent, contact_sent, contact_answers, .. } = self.window;
        let settled = contact_sent.saturating_sub(per_round);
        let outage = contact_answers == 0 && pings_sent + settled > MAX_CONSECUTIVE_LOSSES;
        if settled == 0 || outage && !quorum::has_contact(0, quorum) {
            return 0.0;
        }
        f64::from(settled.saturating_sub(contact_answers)) / f64::from(settled)
    }
}

impl Membership {
    /// Opens a case about a server, unless there is one or the server is known to be gone.
    pub(crate) fn open_case(&mut self, cx: &mut Ctx, server: usize, cause: CaseCause) {
        let is_exempt = server == cx.config.me || self.is_gone(server);
        if is_exempt || self.cases.contains_key(&server) || self.leaving.is_some() {
            return;
        }
        self.cases.insert(server, Case::new(cause, cx.now));
        cx.event(Event::CaseOpened { server, cause });
        self.suspect_removal(cx);
        self.advance_case(cx, server);
    }

    /// Opens cases about servers that were never seen since this node started.
    pub(crate) fn open_never_seen_cases(&mut self, cx: &mut Ctx) {
        // A server that takes items without a quorum has waited for this moment.
        cx.changes.step_all_items = true;
        // Alone, this node cannot judge a server whose address it does not know.
        let has_no_address = |server: usize| !self.has_quorum && cx.addr_of(server).ip().is_unspecified();
        let unseen = |server: &usize| {
            self.view.get(*server).life == Liveness::Unknown
                && !self.cases.contains_key(server)
                && !has_no_address(*server)
                && (cx.is_voter() || !cx.is_large_cluster() || cx.config.voters.contains(server))
        };
        let mut unseen: Vec<_> = cx.others().filter(unseen).collect();
        // In a large cluster that starts, only voters examine the missing servers, a few at a time.
        // The other servers receive the verdicts. They examine missing servers only while they see
        // no quorum.
        let left_to_voters =
            cx.config.servers.len() > limits::MAX_ALL_VOTING_SERVERS && !cx.is_voter() && self.has_quorum;
        let probing = self.cases.values().filter(|case| !case.is_silent()).count();
        let room = if left_to_voters { 0 } else { MAX_NEVER_SEEN_CASES.saturating_sub(probing) };
        let more = unseen.len() > room || !cx.knows_all_addresses();
        unseen.truncate(room);
        for server in unseen {
            self.open_case(cx, server, CaseCause::NeverSeen);
        }
        if more {
            cx.timers.set(NodeTimer::NeverSeen, cx.now + cx.config.timing.window());
        }
    }

    /// Closes a case because its subject has answered, and withdraws this node's ballot.
    pub(crate) fn close_case(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.remove(&server) else { return };
        cx.changes.reachability_changed = true;
        cx.timers.cancel(NodeTimer::Case(server));
        if case.ballot_sent_at.is_some() {
            self.cast_ballot(cx, server, false);
        } else if cx.is_voter() {
            // A server that gets no answer learns that only its own path is broken.
            let ballot = self.next_ballot(cx, server, false);
            for (accuser, _) in self.down_ballots(cx, server, cx.now) {
                cx.send(accuser, &Message::Ballot(ballot));
            }
        }
        self.ballots.forget(server);
        let after = cx.now.since(case.opened);
        cx.event(Event::CaseClosed { server, after });
        if case.is_silent() {
            self.on_contact_restored(cx, server);
        }
        // The placement may continue, unless another case is near a verdict.
        cx.changes.cases_settled = !self.others_near_verdict(cx, cx.now);
    }

    /// Drops all cases after a stall, because this node's own absence may have caused them. A
    /// member that is really gone will miss its next probe too. A server that was never seen gets
    /// the full time to start once more.
    pub(crate) fn discard_cases(&mut self, cx: &mut Ctx) {
        let open: Vec<_> = self.cases.keys().copied().collect();
        for server in open {
            self.drop_case(cx, server);
            cx.event(Event::Abstained { server, reason: AbstainReason::Stalled });
            // A server that was never seen is not probed, whatever the cause of its case was.
            if self.view.get(server).life == Liveness::Unknown {
                self.wait_for_unseen(cx);
            }
        }
    }

    /// Gives servers that were never seen some time before cases about them are opened.
    pub(crate) fn wait_for_unseen(&mut self, cx: &mut Ctx) {
        let extra = super::probing::mass_join_delay(cx.config.servers.len());
        cx.timers.set(NodeTimer::NeverSeen, cx.now + cx.startup_grace() + extra);
    }

    /// Discards all ballots, because the voters have changed. A voter that still suspects the
    /// server repeats it.
    pub(crate) fn discard_ballots(&mut self, cx: &Ctx) {
        self.ballots.clear();
        for case in self.cases.values_mut() {
            case.ballot_sent_at = None;
            // Only voters show whether this node has contact.
            case.window.contacts.retain(|server, _| cx.config.voters.contains(server));
        }
    }

    /// Takes the next step of a case: judges the window if it is over, and pings the subject.
    pub(crate) fn advance_case(&mut self, cx: &mut Ctx, server: usize) {
        let timing = &cx.config.timing;
        let (interval, window) = (timing.case_ping_interval(), timing.window());
        let per_round = self.contact_pings_per_round(cx);
        let Some(case) = self.cases.get(&server) else { return };
        let losses = self.pings.losses().filter(|(other, _)| self.view.is_up(*other));
        let loss =
            losses.map(|(_, loss)| loss).fold(case.contact_loss(per_round, cx.config.quorum), f64::max);
        let extra_pings = self.overload_patience(cx).div_duration_f32(interval) as u32;
        if case.window.pings_sent >= pings_needed(loss, cx.config.timing.case_pings) + extra_pings {
            self.conclude_window(cx, server);
        }
        let suspect_after =
            if self.is_full_mesh(cx) { PINGS_BEFORE_SUSPICION } else { cx.config.timing.case_pings / 4 };
        let others = if cx.is_voter() { self.contact_candidates(cx, server) } else { Vec::new() };
        let min_pause = interval * self.case_stretch(cx);
        let Some(case) = self.cases.get_mut(&server) else { return };
        // The pauses grow while the subject stays silent without a verdict.
        let pause = (interval * 2u32.pow(case.silent_windows.min(6))).min(window).max(min_pause);
        case.window.pings_sent += 1;
        let sends_suspicion = !case.suspicion_sent && case.window.pings_sent >= suspect_after.max(1);
        case.suspicion_sent |= sends_suspicion;
        let mut contacts = Vec::new();
        for _ in 0..others.len().min(per_round as usize) {
            contacts.push(others[case.next_contact % others.len()]);
            case.next_contact += 1;
            case.window.contact_sent += 1;
        }
        let repeat = case.ballot_sent_at.is_some_and(|cast| cx.now.since(cast) >= window / 2);
        let pause = if case.ballot_sent_at.is_some() { pause.min(window / 2) } else { pause };
        cx.timers.set(NodeTimer::Case(server), cx.now + pause);
        self.ping(cx, server, PingPurpose::Case);
        self.ping_witness(cx);
        for contact in contacts {
            self.ping(cx, contact, PingPurpose::Contact(server));
        }
        if sends_suspicion {
            self.send_suspicion(cx, server);
        }
        if repeat {
            self.cast_ballot(cx, server, true);
        }
        self.check_for_verdict(cx, server);
    }

    /// Returns by how much the pings of each case are slowed down, so that all cases share one budget. Late
    /// answers open many at once. Only a voter that keeps up has no limit, because verdicts wait for it.
    fn case_stretch(&self, cx: &Ctx) -> u32 {
        if !cx.is_large_cluster() || cx.is_voter() && !self.has_recent_stall(cx.now) {
            return 1;
        }
        self.cases.len().div_ceil(CASES_AT_FULL_RATE) as u32
    }

    /// Ends a window without an answer: this node casts a ballot, or abstains if it may be cut off
    /// itself.
    pub(crate) fn conclude_window(&mut self, cx: &mut Ctx, server: usize) {
        let (is_voter, quorum) = (cx.is_voter(), cx.config.quorum);
        let min_window = cx.config.timing.window();
        let Some(case) = self.cases.get_mut(&server) else { return };
        case.silent_windows += 1;
        let has_contact = quorum::has_contact(case.recent_contacts(min_window, cx.now), quorum);
        let window_start = case.window.start;
        let first_abstention = !case.abstained;
        case.window = CaseWindow { start: cx.now, ..CaseWindow::default() };
        cx.changes.reachability_changed = true;
        let witnessed = self.witness_answered(cx, window_start);
        let Some(case) = self.cases.get_mut(&server) else { return };
        if !is_voter {
            // A node without a vote asks the voters again.
            case.suspicion_sent = false;
            return;
        }
        if has_contact && witnessed {
            case.abstained = false;
            if case.ballot_sent_at.is_none() {
                self.cast_ballot(cx, server, true);
            }
        } else {
            // This node stops repeating its earlier ballot, which then expires at the other voters.
            case.ballot_sent_at = None;
            case.abstained = true;
            if first_abstention {
                let reason =
                    if has_contact { AbstainReason::WitnessSilent } else { AbstainReason::NoContact };
                cx.event(Event::Abstained { server, reason });
            }
        }
    }

    /// Casts a ballot about a server and sends it to all voters. `down` is false to withdraw an
    /// earlier one.
    pub(crate) fn cast_ballot(&mut self, cx: &mut Ctx, server: usize, down: bool) {
        debug_assert!(
            cx.is_voter() && server != cx.config.me,
            "only a voter casts ballots, and only about others"
        );
        let ballot = self.next_ballot(cx, server, down);
        self.ballots.record(server, cx.config.me, &ballot, cx.now);
        for voter in self.up_voters(cx, server) {
            cx.send(voter, &Message::Ballot(ballot));
        }
        if down && let Some(case) = self.cases.get_mut(&server) {
            let is_repeat =
                case.ballot_sent_at.is_some() && case.ballot_generation == ballot.about.generation;
            case.ballot_sent_at = Some(cx.now);
            case.ballot_generation = ballot.about.generation;
            if !is_repeat {
                let ballots = self.down_ballots(cx, server, cx.now).len();
                cx.event(Event::BallotCast { server, ballots, quorum: cx.config.quorum });
            }
        }
    }

    fn next_ballot(&mut self, cx: &Ctx, server: usize, down: bool) -> Ballot {
        self.ballot_seq = self.ballot_seq.wrapping_add(1);
        Ballot {
            electorate: cx.voters_hash,
            voter_generation: cx.generation,
            about: self.member_id(cx, server),
            seq: self.ballot_seq,
            down,
        }
    }

    /// Asks the other voters to examine a server.
    pub(crate) fn send_suspicion(&mut self, cx: &mut Ctx, server: usize) {
        let about = self.member_id(cx, server);
        for voter in self.up_voters(cx, server) {
            cx.send(voter, &Message::Hint(about));
        }
    }

    /// Handles the ballot of another voter, and opens a case about the same server.
    pub(crate) fn on_ballot(&mut self, cx: &mut Ctx, voter: usize, ballot: Ballot) {
        let Some(server) = cx.server_of(ballot.about) else { return };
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
        if !self.ballots.record(server, voter, &ballot, cx.now) || !ballot.down {
            return;
        }
        if ballot.about.generation < known_generation {
            return self.send_verdict(cx, voter, server);
        }
        self.open_case(cx, server, CaseCause::Ballot);
        if ballot.about.generation > known_generation
            && self.cases.get(&server).is_some_and(|case| case.ballot_sent_at.is_some())
        {
            self.cast_ballot(cx, server, true);
        }
        self.check_for_verdict(cx, server);
    }

    /// Handles a suspicion: another server needs to be examined, or a later generation of this one
    /// is known.
    pub(crate) fn on_suspicion(&mut self, cx: &mut Ctx, about: MemberId) {
        if about.id == cx.config.my().short.0 {
            // This node needs a later generation than the known one to be heard, unless it has just
            // sent its leave message.
            if about.generation > cx.generation && self.leaving.is_none() {
                cx.changes.declared_down = Some(about.generation);
            }
        } else if let Some(server) = cx.server_of(about)
            && about.generation >= self.view.get(server).generation
        {
            self.view.heard_of(server, about.generation);
            self.open_case(cx, server, CaseCause::Ballot);
        }
    }

    /// Opens a case about a server whose host reports that nothing listens at its port.
    pub(crate) fn on_unreachable(&mut self, cx: &mut Ctx, addr: std::net::SocketAddr) {
        if let Some(server) = cx.server_at(addr)
            && self.view.is_up(server)
        {
            self.open_case(cx, server, CaseCause::PortUnreachable);
        }
    }

    /// Returns the voters with an unexpired Down ballot about the newest generation of `server`,
    /// and their generations.
    pub(crate) fn down_ballots(&self, cx: &Ctx, server: usize, now: Time) -> Vec<(usize, u64)> {
        let generation = self.view.get(server).generation;
        let ballots = self.ballots.standing(server, generation, now, cx.config.timing.window() * 3);
        ballots.filter(|(voter, _)| *voter != server).collect()
    }

    /// Returns the voters that report that a server answers them, although it does not answer here.
    pub(crate) fn heard_by(&self, cx: &Ctx, server: usize, now: Time) -> Vec<usize> {
        if !self.cases.get(&server).is_some_and(Case::is_silent) {
            return Vec::new();
        }
        let generation = self.view.get(server).generation;
        self.ballots
            .opposed(server, generation, now, cx.config.timing.window() * OPPOSING_BALLOT_WINDOWS)
            .collect()
    }

    /// Returns whether a server does not answer here, but so many other voters hear it that it has a quorum
    /// with them. They pass on its facts, and this node's.
    pub(crate) fn is_heard_indirectly(&self, cx: &Ctx, server: usize, now: Time) -> bool {
        let witnesses = self.heard_by(cx, server, now).len();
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

    /// Drops a case without a result, because its subject is down, has left or was replaced.
    pub(crate) fn drop_case(&mut self, cx: &mut Ctx, server: usize) {
        if self.cases.remove(&server).is_some() {
            cx.changes.reachability_changed = true;
        }
        cx.timers.cancel(NodeTimer::Case(server));
        self.ballots.forget(server);
    }

    /// Returns the number of contact pings that accompany each ping to the subject. Within one
    /// window, they add up to two for each other voter that a quorum needs, and show the loss in
    /// that window.
    pub(crate) fn contact_pings_per_round(&self, cx: &Ctx) -> u32 {
        let wanted = u32::try_from(2 * cx.config.quorum.saturating_sub(1)).unwrap_or(u32::MAX);
        wanted.div_ceil(cx.config.timing.case_pings).max(1)
    }

    /// Returns the voters that get contact pings during a case about `subject`.
    pub(crate) fn contact_candidates(&self, cx: &Ctx, subject: usize) -> Vec<usize> {
        let up = self.up_voters(cx, subject);
        // Voters with open cases say little about the network. They are pinged only if the others
        // are too few.
        let unsuspected: Vec<_> =
            up.iter().copied().filter(|voter| !self.cases.contains_key(voter)).collect();
        if quorum::has_contact(unsuspected.len(), cx.config.quorum) {
            return unsuspected;
        }
        up.into_iter().filter(|voter| self.is_responsive(*voter)).collect()
    }

    /// Returns the other voters that are up, except for `except`.
    pub(crate) fn up_voters(&self, cx: &Ctx, except: usize) -> Vec<usize> {
        cx.other_voters().filter(|voter| *voter != except && self.view.is_up(*voter)).collect()
    }

    /// Returns true while a case may soon become a verdict. The placement waits for it.
    pub(crate) fn others_near_verdict(&self, cx: &Ctx, now: Time) -> bool {
        self.cases.keys().any(|server| !self.down_ballots(cx, *server, now).is_empty())
    }
}

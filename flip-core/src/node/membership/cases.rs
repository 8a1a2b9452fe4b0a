//! Failure detection. A *case* is this node's investigation of a suspected server, its *subject*. A
//! voter that gets no pong for a whole *window* of pings casts a Down *ballot*, and a quorum of
//! unexpired [ballots](super::ballots) is a *verdict*: the server is down. *Contact pings* to other
//! voters show meanwhile that this node is not isolated itself.
//!
//! ```text
//!               pong to an own nonce            pong
//!   Probing ──────────────────────▶ closed ◀────────── Accusing ──▶ verdict
//!      │ window over, no pong                             ▲   (quorum of valid ballots)
//!      ├── in contact with quorum - 1 others ─────────────┘
//!      └── else: abstain, keep probing with backoff
//! ```
//!
//! A missed probe, a suspicion or ballot of another server, or a closed port calls `open_case`.
//! From then on, the timer `NodeTimer::Case` calls `advance_case` once for each *round*: one ping
//! to the subject, along with its contact pings. A server that is no voter runs cases too, but only
//! asks the voters to examine the subject (a *suspicion*).

use std::time::Duration;

use crate::base::coverage::reached;
use crate::base::event::{AbstainReason, CaseCause, Event};
use crate::base::quorum;
use crate::base::time::Time;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::node::membership::ballots::BallotValue;
pub(crate) use crate::node::membership::case_state::Case;
use crate::node::membership::case_state::CaseWindow;
use crate::rules::loss::{PingPurpose, pings_needed};
use crate::rules::view::Liveness;
use crate::wire::message::{MemberId, Message};

/// Number of pings to the subject after which other voters are asked to examine it too, if all
/// servers probe each other. Otherwise they are asked after a quarter of the window.
pub(crate) const PINGS_BEFORE_SUSPICION: u32 = 1;

/// Number of windows for which a voter's report that it hears the subject is valid.
pub(crate) const OPPOSING_BALLOT_WINDOWS: u32 = 3;

/// In a cluster with much work, all cases together send only as many pings as this many cases
/// would. See `case_slowdown_factor`.
const CASES_AT_FULL_RATE: usize = 2;

/// The most pings that a server of a pair sends in the time of one, and the shortest pause between
/// them. Timers are not exact enough for less.
const MAX_PING_DENSITY: u32 = 3;
const MIN_DENSE_PING_INTERVAL: Duration = Duration::from_millis(10);

/// The messages of one round, besides the ping to the subject.
struct Round {
    /// The voters that get a contact ping.
    contacts: Vec<usize>,
    sends_suspicion: bool,
    repeats_ballot: bool,
    /// The time until the next round.
    pause: Duration,
}

impl Membership {
    /// Opens a case about a server, unless there is one or the server is known to be gone.
    pub(crate) fn open_case(&mut self, cx: &mut Ctx, server: usize, cause: CaseCause) {
        let is_exempt = server == cx.config.me || self.is_gone(server);
        if is_exempt || self.cases.contains_key(&server) || self.leaving.is_some() {
            return;
        }

        let follows_ballot = !self.down_ballots(cx, server, cx.now).is_empty();
        self.cases.insert(server, Case::new(cause, follows_ballot, cx.now));
        cx.event(Event::CaseOpened { server, cause });
        // If too many voters are silent now, the cluster may have removed this server. This call
        // asks the voters about that.
        self.suspect_removal(cx);
        self.advance_case(cx, server);
    }

    /// Runs one round of a case: judges the window if it is over, and pings the subject.
    pub(crate) fn advance_case(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.get(&server) else { return };
        let no_ballot_before = self.records.get(server).no_ballot_before;
        if case.window.pings_sent >= self.pings_per_window(cx, server, case) && cx.now >= no_ballot_before {
            self.conclude_window(cx, server);
        }

        let Some(round) = self.begin_round(cx, server) else { return };
        cx.timers.set(NodeTimer::Case(server), cx.now + round.pause);

        self.ping(cx, server, PingPurpose::Case);
        // Like the contacts, the witness shows that this node's own network works.
        self.ping_witness(cx);
        for contact in round.contacts {
            self.ping(cx, contact, PingPurpose::Contact(server));
        }

        if round.sends_suspicion {
            self.send_suspicion(cx, server);
        }
        if round.repeats_ballot {
            self.cast_down_ballot(cx, server);
        }
        self.check_for_verdict(cx, server);
    }

    /// Makes the window of any case about a server last at least until this time.
    pub(crate) fn postpone_ballot(&mut self, server: usize, until: Time) {
        self.records.get_mut(server).no_ballot_before = until;
    }

    /// Returns the number of unanswered pings that end a window. Packet loss and a slow path raise
    /// it.
    fn pings_per_window(&self, cx: &Ctx, server: usize, case: &Case) -> u32 {
        let timing = &cx.config.timing;
        let contact_loss = case.contact_loss(self.contact_pings_per_round(cx), cx.config.quorum);
        let member_losses = self.pings.losses().filter(|(server, _)| self.view.is_up(*server));
        let worst_loss = member_losses.map(|(_, loss)| loss).fold(contact_loss, f64::max);

        let extra_pings =
            self.extra_wait(cx, server, case).div_duration_f32(timing.case_ping_interval()) as u32;
        (pings_needed(worst_loss, timing.case_pings) + extra_pings) * ping_density(cx, case)
    }

    /// Returns how much longer the first window of a case lasts, so that late answers still count.
    fn extra_wait(&self, cx: &Ctx, server: usize, case: &Case) -> Duration {
        if case.is_silent() {
            return Duration::ZERO;
        }
        // The probe has had its round trip, but may have been lost. With `quorum: 1`, no other voter
        // waits for the answers to the case's pings.
        if case.cause == CaseCause::ProbeFailed && cx.config.quorum == 1 {
            return self.expected_round_trip(cx, server);
        }
        if !matches!(case.cause, CaseCause::Ballot | CaseCause::Suspicion) {
            return Duration::ZERO;
        }

        // The other server has asked after a quarter of `ping_timeout`, and its pong may still come. A
        // new Down ballot shows that it has not. An older one shows nothing: a voter whose link to
        // the subject is cut repeats it all the time. One more ping makes up for the rounding.
        let timing = &cx.config.timing;
        let is_confirmed = !case.follows_ballot && self.is_near_verdict(cx, server, cx.now);
        let rest_of_timeout =
            if is_confirmed { Duration::ZERO } else { timing.open_after() + timing.case_ping_interval() };
        rest_of_timeout + self.expected_round_trip(cx, server)
    }

    /// Ends the window of a case if it has only gone on for lack of another voter's ballot.
    pub(super) fn end_overdue_window(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.get(&server) else { return };
        if case.window.pings_sent > self.pings_per_window(cx, server, case) {
            cx.timers.set_earlier(NodeTimer::Case(server), cx.now);
        }
    }

    /// Records whether any item has a working link here.
    pub(crate) fn set_link_up(&mut self, cx: &mut Ctx, is_up: bool) {
        let was_up = std::mem::replace(&mut self.is_link_up, is_up);
        if was_up || !is_up {
            return;
        }

        // The silence so far may have been this server's own, so a pair begins its windows anew.
        if cx.config.quorum == 1 {
            for (server, case) in self.cases.iter_mut() {
                case.window = CaseWindow { start: cx.now, ..CaseWindow::default() };
                case.silent_windows = case.silent_windows.min(1);
                cx.timers.set(NodeTimer::Case(*server), cx.now);
            }
        }
        self.ping_all(cx);
    }

    /// Ends a window without an answer: this node casts a ballot, or abstains if it may be cut off
    /// itself.
    pub(crate) fn conclude_window(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.get_mut(&server) else { return };
        let contacts = case.recent_contacts(cx.config.timing.window(), cx.now);
        let window_start = case.window.start;
        // With `quorum: 1`, no other voter can show that the fault is not here, but a dead link
        // shows that it may be. Otherwise a pair would swap its items after a restart of the
        // switch.
        let has_contact =
            quorum::has_contact(contacts, cx.config.quorum) && (self.is_link_up || cx.config.quorum > 1);
        let first_abstention = !case.abstained;

        case.silent_windows += 1;
        case.window = CaseWindow { start: cx.now, ..CaseWindow::default() };
        cx.changes.reachability_changed = true;

        let has_witness_answered = self.witness_answered(cx, window_start);
        let Some(case) = self.cases.get_mut(&server) else { return };
        if !cx.is_voter() {
            // A node without a vote asks the voters again.
            case.suspicion_sent = false;
            return;
        }

        if has_contact && has_witness_answered {
            case.abstained = false;
            if case.ballot_sent_at.is_none() {
                self.cast_down_ballot(cx, server);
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

    /// Counts a new round in the case about `server`, and returns what the round sends. Returns
    /// none if there is no such case any more.
    fn begin_round(&mut self, cx: &Ctx, server: usize) -> Option<Round> {
        let interval = cx.config.timing.case_ping_interval() / ping_density(cx, self.cases.get(&server)?);
        let window = cx.config.timing.window();
        let contact_count = self.contact_pings_per_round(cx);
        let suspect_after =
            if self.is_full_mesh(cx) { PINGS_BEFORE_SUSPICION } else { cx.config.timing.case_pings / 4 };
        let candidates = if cx.is_voter() { self.contact_candidates(cx, server) } else { Vec::new() };
        let min_pause = interval * self.case_slowdown_factor(cx);

        let case = self.cases.get_mut(&server)?;
        case.window.pings_sent += 1;
        let contacts = case.take_contacts(&candidates, contact_count);
        let sends_suspicion = !case.suspicion_sent && case.window.pings_sent >= suspect_after.max(1);
        case.suspicion_sent |= sends_suspicion;
        let repeats_ballot = case.ballot_sent_at.is_some_and(|cast| cx.now.since(cast) >= window / 2);

        // The pause doubles with each window that ends without an answer or a verdict, up to a
        // whole window.
        let mut pause = (interval * 2u32.pow(case.silent_windows.min(6))).min(window).max(min_pause);
        if case.ballot_sent_at.is_some() {
            // A ballot has to be repeated every half window, so the next round must not be later.
            pause = pause.min(window / 2);
        }
        Some(Round { contacts, sends_suspicion, repeats_ballot, pause })
    }

    /// Returns the number of contact pings that accompany each ping to the subject, so that one
    /// window has at least `2 * (quorum - 1)` of them. Their answers also measure the packet loss
    /// in that window.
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

    /// Returns the factor by which the pings of each case are slowed down, so that all cases of a
    /// cluster with much work share one budget: late answers open many cases at once. A voter
    /// without a recent stall is exempt, because verdicts wait for its ballots.
    fn case_slowdown_factor(&self, cx: &Ctx) -> u32 {
        if !cx.can_be_overloaded() || (cx.is_voter() && !self.has_recent_stall(cx.now)) {
            return 1;
        }
        reached!("scale: cases shared their pings");
        self.cases.len().div_ceil(CASES_AT_FULL_RATE) as u32
    }

    /// Asks the other voters to examine a server.
    pub(crate) fn send_suspicion(&mut self, cx: &mut Ctx, server: usize) {
        let about = self.member_id(cx, server);
        for voter in self.up_voters(cx, server) {
            cx.send(voter, &Message::Hint(about));
        }
    }

    /// Closes a case because its subject has answered, and withdraws this node's ballot.
    pub(crate) fn close_case(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.remove(&server) else { return };
        cx.changes.reachability_changed = true;
        cx.timers.cancel(NodeTimer::Case(server));

        if case.ballot_sent_at.is_some() {
            self.withdraw_ballot(cx, server);
        } else if cx.is_voter() {
            // This node has no ballot to withdraw. It still tells the accusers that the subject
            // answers here, which shows them that only their own path is broken.
            let ballot = self.next_ballot(cx, server, BallotValue::Up);
            for (accuser, _) in self.down_ballots(cx, server, cx.now) {
                cx.send(accuser, &Message::Ballot(ballot));
            }
        }
        self.ballots.forget(server);

        let after = cx.now.since(case.opened);
        cx.event(Event::CaseClosed { server, after });
        // After a whole window of silence, failed TCP streams are no evidence of a firewall.
        if case.is_silent() {
            self.on_contact_restored(cx, server);
        }

        // The placement of items on servers waits while a case may soon become a verdict. It may
        // continue now, unless another case has a Down ballot.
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
            // A server that was never seen is not probed, so no missed probe would reopen its case.
            // The timer for unseen servers does that instead.
            if self.view.get(server).life == Liveness::Unknown {
                self.wait_for_unseen(cx);
            }
        }
    }

    /// Discards all ballots, because the voters have changed. A voter that still suspects a server
    /// sends its ballot again.
    pub(crate) fn discard_ballots(&mut self, cx: &Ctx) {
        self.ballots.clear();
        for case in self.cases.values_mut() {
            case.ballot_sent_at = None;
            // Only voters show whether this node has contact.
            case.window.contacts.retain(|server, _| cx.config.voters.contains(server));
        }
    }

    /// Handles a `Message::Hint`, which has two meanings. If it is about another server, it asks
    /// this node to examine that server. If it is about this server, it says that the sender knows
    /// a later generation of this server than the present one.
    pub(crate) fn on_hint(&mut self, cx: &mut Ctx, about: MemberId) {
        if about.id == cx.config.my().short.0 {
            // The others ignore a generation below the one that they know. So this node acts as if
            // that generation had been declared down, and starts a later one, unless it is leaving.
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
            // The process is gone, so its last renewal says nothing any more.
            self.postpone_ballot(server, Time::ZERO);
            self.open_case(cx, server, CaseCause::PortUnreachable);
        }
    }

    /// Drops a case without a result, because its subject is down, has left or was replaced.
    pub(crate) fn drop_case(&mut self, cx: &mut Ctx, server: usize) {
        if self.cases.remove(&server).is_some() {
            cx.changes.reachability_changed = true;
        }
        cx.timers.cancel(NodeTimer::Case(server));
        self.ballots.forget(server);
    }

    /// Returns the other voters that are up, except for `except`.
    pub(crate) fn up_voters(&self, cx: &Ctx, except: usize) -> Vec<usize> {
        cx.other_voters().filter(|voter| *voter != except && self.view.is_up(*voter)).collect()
    }
}

/// Returns how many pings a case sends in the time of one. In a pair, one ballot is a verdict, and
/// no third server shows that packets are being lost. So the same window needs more pings.
fn ping_density(cx: &Ctx, case: &Case) -> u32 {
    if cx.config.quorum > 1 || cx.config.voters.len() != 2 || case.is_silent() {
        return 1;
    }
    let most = cx.config.timing.case_ping_interval().div_duration_f32(MIN_DENSE_PING_INTERVAL);
    (most as u32).clamp(1, MAX_PING_DENSITY)
}

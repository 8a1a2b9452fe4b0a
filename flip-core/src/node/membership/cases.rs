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

use std::collections::BTreeMap;
use std::time::Duration;

use crate::base::event::{AbstainReason, CaseCause, Event};
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::Membership;
use crate::rules::loss::{MAX_CONSECUTIVE_LOSSES, PingPurpose, pings_needed};
use crate::rules::view::Liveness;
use crate::wire::message::{MemberId, Message};

/// Number of pings to the subject after which other voters are asked to examine it too, if all
/// servers probe each other. Otherwise they are asked after a quarter of the window.
pub(crate) const PINGS_BEFORE_SUSPICION: u32 = 1;

/// Number of windows for which a voter's report that it hears the subject is valid.
pub(crate) const OPPOSING_BALLOT_WINDOWS: u32 = 3;

/// Number of cases about servers that were never seen that are opened at once. The others wait
/// until these have had a window.
const MAX_NEVER_SEEN_CASES: usize = 64;

/// In a large cluster, all cases together send only as many pings as this many cases would. See
/// `case_stretch`.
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
    /// True if the other voters need not be asked (again) to examine the subject.
    suspicion_sent: bool,
    /// When this node last sent its Down ballot; none if it has none.
    pub(super) ballot_sent_at: Option<Time>,
    /// The generation that the ballot is about.
    pub(super) ballot_generation: u64,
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

    /// Returns the number of other servers that answered recently: in the second half of the
    /// current window, or within three times the configured `window` if that is longer. Packet loss
    /// lengthens the current window, so answers from its start do not prove contact at its end.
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
        let is_outage = contact_answers == 0 && pings_sent + settled > MAX_CONSECUTIVE_LOSSES;
        let needs_contacts = !quorum::has_contact(0, quorum);
        if settled == 0 || (is_outage && needs_contacts) {
            return 0.0;
        }
        f64::from(settled.saturating_sub(contact_answers)) / f64::from(settled)
    }

    /// Picks the next `count` of the `candidates` in round-robin order, and counts their contact
    /// pings.
    fn take_contacts(&mut self, candidates: &[usize], count: u32) -> Vec<usize> {
        let mut contacts = Vec::new();
        for _ in 0..candidates.len().min(count as usize) {
            contacts.push(candidates[self.next_contact % candidates.len()]);
            self.next_contact += 1;
            self.window.contact_sent += 1;
        }
        contacts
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

    /// Opens cases about servers that were never seen since this node started. The timer
    /// `NodeTimer::NeverSeen` calls it once those servers have had the time to start.
    pub(crate) fn open_never_seen_cases(&mut self, cx: &mut Ctx) {
        // Items that this server may take without a quorum have waited for the others to start.
        // That wait is over now.
        cx.changes.step_all_items = true;

        let mut unseen: Vec<_> =
            cx.others().filter(|server| self.needs_never_seen_case(cx, *server)).collect();

        // In a large cluster that starts, only voters examine the missing servers, a few at a time.
        // The other servers receive the verdicts. They examine missing servers only while they see
        // no quorum.
        let left_to_voters =
            cx.config.servers.len() > limits::MAX_ALL_VOTING_SERVERS && !cx.is_voter() && self.has_quorum;
        let probing = self.cases.values().filter(|case| !case.is_silent()).count();
        let room = if left_to_voters { 0 } else { MAX_NEVER_SEEN_CASES.saturating_sub(probing) };
        let needs_another_round = unseen.len() > room || !cx.knows_all_addresses();
        unseen.truncate(room);

        for server in unseen {
            self.open_case(cx, server, CaseCause::NeverSeen);
        }
        if needs_another_round {
            cx.timers.set(NodeTimer::NeverSeen, cx.now + cx.config.timing.window());
        }
    }

    /// Returns whether a server was never seen, has no case yet, and is for this node to examine.
    fn needs_never_seen_case(&self, cx: &Ctx, server: usize) -> bool {
        if self.view.get(server).life != Liveness::Unknown || self.cases.contains_key(&server) {
            return false;
        }
        // Alone, this node cannot judge a server whose address it does not know.
        if !self.has_quorum && cx.addr_of(server).ip().is_unspecified() {
            return false;
        }
        // In a large cluster, a node without a vote examines only the voters.
        cx.is_voter() || !cx.is_large_cluster() || cx.config.voters.contains(&server)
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

    /// Takes the next step of a case: judges the window if it is over, and pings the subject.
    pub(crate) fn advance_case(&mut self, cx: &mut Ctx, server: usize) {
        let interval = cx.config.timing.case_ping_interval();
        let window = cx.config.timing.window();
        let per_round = self.contact_pings_per_round(cx);

        let Some(case) = self.cases.get(&server) else { return };
        if case.window.pings_sent >= self.pings_per_window(cx, case) {
            self.conclude_window(cx, server);
        }

        let suspect_after =
            if self.is_full_mesh(cx) { PINGS_BEFORE_SUSPICION } else { cx.config.timing.case_pings / 4 };
        let candidates = if cx.is_voter() { self.contact_candidates(cx, server) } else { Vec::new() };
        let min_pause = interval * self.case_stretch(cx);

        let Some(case) = self.cases.get_mut(&server) else { return };
        case.window.pings_sent += 1;
        let contacts = case.take_contacts(&candidates, per_round);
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
        cx.timers.set(NodeTimer::Case(server), cx.now + pause);

        self.ping(cx, server, PingPurpose::Case);
        self.ping_witness(cx);
        for contact in contacts {
            self.ping(cx, contact, PingPurpose::Contact(server));
        }

        if sends_suspicion {
            self.send_suspicion(cx, server);
        }
        if repeats_ballot {
            self.cast_down_ballot(cx, server);
        }
        self.check_for_verdict(cx, server);
    }

    /// Returns the number of unanswered pings that end a window. Packet loss and overload raise it.
    fn pings_per_window(&self, cx: &Ctx, case: &Case) -> u32 {
        let timing = &cx.config.timing;
        let contact_loss = case.contact_loss(self.contact_pings_per_round(cx), cx.config.quorum);
        let member_losses = self.pings.losses().filter(|(server, _)| self.view.is_up(*server));
        let worst_loss = member_losses.map(|(_, loss)| loss).fold(contact_loss, f64::max);

        let extra_pings = self.overload_patience(cx).div_duration_f32(timing.case_ping_interval()) as u32;
        pings_needed(worst_loss, timing.case_pings) + extra_pings
    }

    /// Returns the factor by which the pings of each case are slowed down, so that all cases of a
    /// large cluster share one budget: late answers open many cases at once. A voter without a
    /// recent stall is exempt, because verdicts wait for its ballots.
    fn case_stretch(&self, cx: &Ctx) -> u32 {
        if !cx.is_large_cluster() || (cx.is_voter() && !self.has_recent_stall(cx.now)) {
            return 1;
        }
        self.cases.len().div_ceil(CASES_AT_FULL_RATE) as u32
    }

    /// Ends a window without an answer: this node casts a ballot, or abstains if it may be cut off
    /// itself.
    pub(crate) fn conclude_window(&mut self, cx: &mut Ctx, server: usize) {
        let Some(case) = self.cases.get_mut(&server) else { return };
        let contacts = case.recent_contacts(cx.config.timing.window(), cx.now);
        let has_contact = quorum::has_contact(contacts, cx.config.quorum);
        let window_start = case.window.start;
        let first_abstention = !case.abstained;

        case.silent_windows += 1;
        case.window = CaseWindow { start: cx.now, ..CaseWindow::default() };
        cx.changes.reachability_changed = true;

        let witnessed = self.witness_answered(cx, window_start);
        let Some(case) = self.cases.get_mut(&server) else { return };
        if !cx.is_voter() {
            // A node without a vote asks the voters again.
            case.suspicion_sent = false;
            return;
        }

        if has_contact && witnessed {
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

    /// Asks the other voters to examine a server.
    pub(crate) fn send_suspicion(&mut self, cx: &mut Ctx, server: usize) {
        let about = self.member_id(cx, server);
        for voter in self.up_voters(cx, server) {
            cx.send(voter, &Message::Hint(about));
        }
    }

    /// Handles a `Message::Hint`, which has two meanings. If it is about another server, it asks
    /// this node to examine that server. If it is about this server, it says that the sender knows
    /// a later generation (incarnation) of this server than the present one.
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

    /// Drops a case without a result, because its subject is down, has left or was replaced.
    pub(crate) fn drop_case(&mut self, cx: &mut Ctx, server: usize) {
        if self.cases.remove(&server).is_some() {
            cx.changes.reachability_changed = true;
        }
        cx.timers.cancel(NodeTimer::Case(server));
        self.ballots.forget(server);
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

    /// Returns the other voters that are up, except for `except`.
    pub(crate) fn up_voters(&self, cx: &Ctx, except: usize) -> Vec<usize> {
        cx.other_voters().filter(|voter| *voter != except && self.view.is_up(*voter)).collect()
    }
}

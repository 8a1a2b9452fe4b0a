//! The state of a *case*: this node's investigation of a suspected server, its *subject*.
//! [`cases`](super::cases) drives it.
//!
//! A case pings its subject in *rounds*, and a series of rounds is a window. After a window without
//! a pong from the subject, a voter casts a ballot.
//!
//! Each round also sends *contact pings* to other voters, which serve two purposes. If too few
//! voters answer, this node may be cut off itself, and abstains (`recent_contacts`). If some of the
//! pings get lost, the window is extended by more rounds, so that loss is not taken for a death
//! (`contact_loss`).

use std::time::Duration;

use crate::base::event::CaseCause;
use crate::base::quorum;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::rules::loss::MAX_CONSECUTIVE_LOSSES;

/// An open case about one server.
#[derive(Debug, Hash)]
pub(crate) struct Case {
    pub(crate) cause: CaseCause,
    pub(crate) opened: Time,
    /// True if another voter had cast its Down ballot before this case opened.
    pub(super) follows_ballot: bool,
    pub(super) window: CaseWindow,
    /// Round-robin index of the next voter that gets a contact ping.
    pub(super) next_contact: usize,
    /// Windows that ended without an answer.
    pub(super) silent_windows: u32,
    /// True if the other voters need not be asked (again) to examine the subject.
    pub(super) suspicion_sent: bool,
    /// When this node last sent its Down ballot; none if it has none.
    pub(super) ballot_sent_at: Option<Time>,
    /// The subject's generation that the ballot is about.
    pub(super) ballot_generation: u64,
    /// True while this node gets no answer, but may be cut off itself.
    pub(crate) abstained: bool,
}

/// The current window of a case.
#[derive(Debug, Default, Hash)]
pub(super) struct CaseWindow {
    pub(super) start: Time,
    /// Pings to the subject in this window.
    pub(super) pings_sent: u32,
    /// Contact pings that were sent in this window, and the number of their answers.
    pub(super) contact_sent: u32,
    pub(super) contact_answers: u32,
    /// Other servers that answered in this window, and when they did so last.
    pub(super) contacts: SortedMap<usize, Time>,
}

impl Case {
    /// Creates a case whose first window begins now.
    pub(super) fn new(cause: CaseCause, follows_ballot: bool, now: Time) -> Self {
        Self {
            cause,
            opened: now,
            follows_ballot,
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
            follows_ballot: _,
            window: CaseWindow { start: _, pings_sent: _, contact_sent: _, contact_answers: _, contacts },
            next_contact: _,
            silent_windows: _,
            suspicion_sent: _,
            ballot_sent_at: _,
            ballot_generation: _,
            abstained: _,
        } = self;
        to.map_of_servers(contacts);
    }

    /// Returns true if the subject did not answer for a whole window.
    pub(crate) const fn is_silent(&self) -> bool {
        self.silent_windows > 0
    }

    /// Records that a contact ping sent at `sent` was answered.
    ///
    /// An answer to a ping of an earlier window counts too, because the subject has had as long for
    /// its own. Otherwise a round trip above the window would rule out every verdict.
    pub(crate) fn contact_answered(&mut self, from: usize, sent: Time, now: Time) {
        if sent >= self.opened {
            self.window.contacts.insert(from, now);
        }
        self.window.contact_answers += u32::from(sent >= self.window.start);
    }

    /// Returns the number of other servers that answered recently: in the second half of the
    /// current window, or within three times the configured `window` if that is longer. Packet loss
    /// lengthens the current window, so answers from its start do not prove contact at its end.
    pub(super) fn recent_contacts(&self, window: Duration, now: Time) -> usize {
        let since = now - (now.since(self.window.start) / 2).max(window * 3);
        self.window.contacts.values().filter(|answered| **answered >= since).count()
    }

    /// Returns the share of this window's contact pings that were lost. The newest `per_round`
    /// pings do not count, because they may still be answered.
    ///
    /// If nobody answers at all, that is an outage, and the result is zero. Counting it as loss
    /// would extend the window, and a node that is cut off would need ten times as long to notice.
    pub(super) fn contact_loss(&self, per_round: u32, quorum: usize) -> f64 {
        let CaseWindow { pings_sent, contact_sent, contact_answers, .. } = self.window;
        let old_enough = contact_sent.saturating_sub(per_round);
        let is_outage = contact_answers == 0 && pings_sent + old_enough > MAX_CONSECUTIVE_LOSSES;
        // With a quorum of one, this node may cast a ballot without any contact. It would not
        // abstain in an outage, so there the outage does count as loss.
        let needs_contacts = !quorum::has_contact(0, quorum);
        if old_enough == 0 || (is_outage && needs_contacts) {
            return 0.0;
        }
        f64::from(old_enough.saturating_sub(contact_answers)) / f64::from(old_enough)
    }

    /// Picks the next `count` of the `candidates` in round-robin order, and counts their contact
    /// pings.
    pub(super) fn take_contacts(&mut self, candidates: &[usize], count: u32) -> Vec<usize> {
        let mut contacts = Vec::new();
        for _ in 0..candidates.len().min(count as usize) {
            contacts.push(candidates[self.next_contact % candidates.len()]);
            self.next_contact += 1;
            self.window.contact_sent += 1;
        }
        contacts
    }
}

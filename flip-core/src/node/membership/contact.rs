//! Decides whether this node *sees a quorum*: so many voters are up and answer it that it may take
//! items. The node calls `update_quorum` at the end of each input. All of these must hold:
//!
//! 1. Enough other voters answer. They are called *contacts*.
//! 2. This node has heard a voter, has no other voter to hear, or has waited long enough after its
//!    start. This wait is called *discovery*.
//! 3. If a single voter is a quorum and no other voter answers, the witness does. That shows that
//!    this node's network works.
//! 4. While the set of voters changes, a majority of the former voters answers too.

use crate::base::event::Event;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::rules::view::Liveness;

impl Membership {
    /// Updates whether this node sees a quorum, and reports a change.
    pub(crate) fn update_quorum(&mut self, cx: &mut Ctx) {
        let contacts = self.reachable_voter_count(cx);
        // Members send a report if a second daemon uses the id of this server. These reports do not
        // affect the quorum, but they expire with time, so each input checks them.
        self.evaluate_duplicate_reports(cx);
        // Condition 3. The call also starts and stops the pings to the witness.
        let is_connected = self.update_connectivity(cx, contacts);

        // Condition 2. With `quorum: 1`, this node needs no other voter. But after a start it first
        // waits for one, because that voter may hold the items, know that an operator has drained
        // this server, or know another daemon with this server's id.
        let is_discovery_done =
            contacts > 0 || cx.config.voters.len() < 2 || self.is_discovery_done(cx, cx.now);
        // Condition 1. A voter counts itself towards the quorum.
        let has_contact = if cx.is_voter() {
            quorum::has_contact(contacts, cx.config.quorum)
        } else {
            contacts >= cx.config.quorum
        };

        // Condition 4. After a change of the voters, the former ones may still be a quorum
        // elsewhere until their leases are over (rule V4 in `rules::voters`). `former_missing` is
        // the number of answers that their majority lacks.
        let former_missing =
            cx.voting.former_missing(|server| server == cx.config.me || self.is_up_and_responsive(server));
        let has_quorum = is_discovery_done && is_connected && has_contact && former_missing == 0;

        // A node that is cut off asks the others whether it was removed from the cluster, and
        // `set_isolated` turns that on. With `quorum: 1`, this node sees a quorum even when it is
        // alone, so it also asks if it hears no other voter. In contrast, `isolated_since` and
        // `Event::Isolated` follow the quorum alone.
        let hears_no_voter = contacts == 0 && cx.config.voters.len() > 1;
        self.set_isolated(cx, !has_quorum || hears_no_voter);

        if has_quorum != self.has_quorum {
            self.on_quorum_changed(cx, has_quorum);
        }
    }

    /// Returns the number of other voters that are up and answer. It stops counting at a quorum.
    fn reachable_voter_count(&self, cx: &Ctx) -> usize {
        cx.other_voters().filter(|voter| self.is_in_contact_with(cx, *voter)).take(cx.config.quorum).count()
    }

    /// Returns whether a server is up and answers this node.
    pub(crate) fn is_in_contact_with(&self, cx: &Ctx, server: usize) -> bool {
        // If all servers probe each other, this node must have heard the server itself. A report of
        // another one that it is up is not enough.
        self.is_up_and_responsive(server) && (!self.is_full_mesh(cx) || self.last_heard(server).is_some())
    }

    /// Records and reports that this node has gained or lost its quorum.
    fn on_quorum_changed(&mut self, cx: &mut Ctx, has_quorum: bool) {
        self.has_quorum = has_quorum;
        self.quorum_since = has_quorum.then_some(cx.now);
        cx.changes.reachability_changed = true;

        if has_quorum {
            // Members that did not hear this node may have taken its items over, and neighbours may
            // have learned their addresses.
            cx.changes.reannounce_all |= self.ever_had_quorum;
            self.ever_had_quorum = true;
            self.first_quorum_at.get_or_insert(cx.now);
            self.returned_at.get_or_insert(cx.now);
            cx.changes.quorum_gained = true;
            cx.event(Event::QuorumSeen);
            self.isolated_since = None;
        } else {
            cx.event(Event::Isolated);
            self.isolated_since = Some(cx.now);
        }
    }

    /// Returns whether this node has seen a quorum since its start, or had enough time to find the
    /// other servers. Time alone is not enough while the address of a server is unknown.
    pub(crate) fn is_discovery_done(&self, cx: &Ctx, now: Time) -> bool {
        self.ever_had_quorum || (now.since(cx.started) >= cx.startup_grace() && cx.knows_all_addresses())
    }

    /// Returns whether this node started so recently that it may not yet have heard all servers
    /// that are up.
    pub(crate) fn is_in_startup_grace(&self, cx: &Ctx) -> bool {
        cx.now.since(cx.started) < cx.startup_grace()
    }

    /// Returns the end of this node's startup; none if it is over. Until then, this node waits for
    /// the others to report their items, before it announces the items that it found on its host.
    pub(crate) fn startup_until(&self, cx: &Ctx, now: Time) -> Option<Time> {
        let until = match self.first_quorum_at {
            Some(first_quorum_at) => first_quorum_at + cx.config.timing.window() / 2,
            None => cx.started + cx.startup_grace(),
        };
        (until > now).then_some(until)
    }

    /// Returns the other voters that do not answer. Those that were never seen may still start, so
    /// they count only when this node has finished discovery.
    pub(crate) fn unreachable_voters(&self, cx: &Ctx) -> Vec<usize> {
        let is_discovery_done = self.is_discovery_done(cx, cx.now);
        let unreachable = cx.other_voters().filter(|&voter| match self.view.get(voter).life {
            Liveness::Unknown => is_discovery_done,
            _ => self.is_unreachable(voter) || !self.view.is_up(voter),
        });
        unreachable.collect()
    }

    /// Returns whether this node sees no quorum, but for so short a time that a stall may be the
    /// only cause.
    pub(crate) fn has_just_lost_quorum(&self, cx: &Ctx) -> bool {
        self.isolated_since.is_some_and(|since| cx.now.since(since) < cx.startup_grace())
    }

    /// Returns when this node has last gained or lost its quorum.
    pub(crate) fn last_quorum_change(&self) -> Option<Time> {
        self.quorum_since.or(self.isolated_since)
    }

    /// Starts a new session if this node has seen no quorum for a while. A machine that resumes
    /// from an old snapshot reuses old counters, and the others refuse its datagrams as replays.
    pub(crate) fn renew_session(&mut self, cx: &mut Ctx) {
        if self.isolated_since.is_some_and(|since| cx.now.since(since) >= limits::CHALLENGE_TTL) {
            self.isolated_since = Some(cx.now);
            let session = cx.random_number();
            cx.channel.seals.begin(session);
        }
    }

    /// Returns whether all servers probe each other. In larger clusters the SWIM layer probes them.
    pub(crate) fn is_full_mesh(&self, cx: &Ctx) -> bool {
        cx.config.timing.probes_everybody(self.view.named())
    }
}

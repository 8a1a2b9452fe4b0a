//! Decides whether this node sees a quorum: enough voters are up and answer it. Also decides whether a
//! server that shows up at a new address has moved, and tells the operator how to recover a lost quorum.

use std::net::SocketAddr;

use serde_json::Map;

use crate::base::event::Event;
use crate::base::time::Time;
use crate::base::{limits, quorum};
use crate::catalog::Edit;
use crate::io::Command;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::report::hint::{OperatorHint, StepPrecondition, pluralize};
use crate::rules::view::Liveness;

impl Membership {
    /// Records that a server was heard.
    pub(crate) fn note_heard(&mut self, server: usize, now: Time) {
        self.records.get_mut(server).last_heard = Some(now);
    }

    /// Returns when a server was heard last.
    pub(crate) fn last_heard(&self, server: usize) -> Option<Time> {
        self.records.get(server).last_heard
    }

    /// Forgets that a server was heard earlier, because others report that a new generation of it
    /// is up.
    pub(crate) fn clear_last_heard(&mut self, server: usize, now: Time) {
        self.records.get_mut(server).last_heard.take_if(|at| *at < now);
    }

    /// Returns none if no daemon can be up at the known address of a server. Otherwise, returns
    /// whether that may change soon.
    pub(crate) fn may_be_up(&self, cx: &Ctx, server: usize) -> Option<bool> {
        if server == cx.config.me {
            return Some(false);
        }
        if self.view.is_up(server) {
            let silence = self.last_heard(server).map(|heard| cx.now.since(heard));
            // Without a quorum, nobody can declare the server down, and no other member hears it.
            let is_gone = !self.has_quorum && silence.is_some_and(|silence| silence > cx.startup_grace());
            return (!is_gone).then(|| silence.is_none_or(|silence| silence > cx.config.timing.window()));
        }
        let unknown = self.view.get(server).life == Liveness::Unknown;
        (unknown && self.is_in_startup_grace(cx)).then_some(true)
    }

    /// Returns whether a daemon that has authenticated as `server` from the new address `at` is
    /// that server after a move, and not a duplicate. That requires that no daemon can be up at the
    /// old address.
    ///
    /// The original may still run on the other side of a partition. So without a quorum, the
    /// unheard voters must be too few to form one, unless `at` is a known address of the server.
    pub(crate) fn may_have_moved(&self, cx: &Ctx, server: usize, at: SocketAddr) -> bool {
        // Without any address for it, there is no other place where it could be.
        if cx.addr_of(server).ip().is_unspecified() {
            return true;
        }
        let is_vacant = self.may_be_up(cx, server).is_none();
        if cx.may_be_at(server, at) {
            let only_others_hear_it = self.view.is_up(server) && !self.is_responsive(server);
            return is_vacant || only_others_hear_it && !self.is_in_startup_grace(cx);
        }
        is_vacant && (self.has_quorum || self.unheard_voters(cx, server) + 1 < cx.config.quorum)
    }

    /// Returns the number of voters, other than this node and `server`, of which this node hears
    /// nothing, not even from another address.
    fn unheard_voters(&self, cx: &Ctx, server: usize) -> usize {
        let heard = |voter: usize| {
            [cx.config.me, server].contains(&voter)
                || self.is_up_and_responsive(voter)
                || cx.channel.refused.has_recent_from(voter, cx.now)
        };
        cx.config.voters.iter().filter(|voter| !heard(**voter)).count()
    }

    /// Returns whether servers that are up may not have been heard yet.
    pub(crate) fn is_in_startup_grace(&self, cx: &Ctx) -> bool {
        cx.now.since(cx.started) < cx.startup_grace()
    }

    /// Returns the other voters that do not answer. Those that were never seen may still start, so
    /// they count only when this node has finished discovery.
    pub(crate) fn unreachable_voters(&self, cx: &Ctx) -> Vec<usize> {
        let is_discovery_done = self.is_discovery_done(cx, cx.now);
        let gone = |voter: &usize| match self.view.get(*voter).life {
            Liveness::Unknown => is_discovery_done,
            _ => self.is_unreachable(*voter) || !self.view.is_up(*voter),
        };
        cx.other_voters().filter(gone).collect()
    }

    /// Returns what to do if too few voters are up for a quorum, or to agree to a change of the
    /// voters; none if enough are, or if all others run and only their messages are refused.
    pub(crate) fn no_quorum_hint(&self, cx: &Ctx) -> Option<OperatorHint> {
        let mut gone = self.unreachable_voters(cx);
        let total = cx.config.voters.len();
        let up = total - gone.len();
        let required = cx.config.quorum.max(quorum::majority(total));
        gone.retain(|voter| !cx.channel.refused.has_recent_from(*voter, cx.now));
        if gone.is_empty() || up >= required {
            return None;
        }
        let ids: Vec<String> = cx.ids(&gone).into_iter().map(str::to_owned).collect();
        let verb = pluralize(up, "is", "are");
        let problem = format!("no quorum: {up} of {total} voters {verb} up, and {required} are needed; ");
        let mut hint = OperatorHint::unreachable_servers(&problem, &ids);
        // If no voter is up, this server has to become a voter before the others can be removed.
        let added = usize::from(up == 0);
        if up + added < quorum::majority(total + added - gone.len()) {
            return Some(hint);
        }
        if added > 0 {
            let change = Map::from_iter([("votes".to_owned(), true.into())]);
            let vote = Edit::ChangeServer { id: cx.config.my().id.clone(), change };
            hint = hint.run(StepPrecondition::Gone(ids.clone()), Command::from_edits(vec![vote], true));
        }
        let hint = hint.with_removal_step(&ids, true);
        Some(OperatorHint {
            cost: Some("This discards changes that were saved only on the removed servers".into()),
            ..hint
        })
    }

    /// Returns why the voters cannot agree to a change of the voters at the moment; none if they
    /// can.
    pub(crate) fn voter_change_refusal(&self, cx: &Ctx) -> Option<String> {
        let hint = OperatorHint { global: cx.is_federation, ..self.no_quorum_hint(cx)? };
        Some(format!("nothing was changed: changing the voters requires a majority; {hint}"))
    }

    /// Returns whether this node sees no quorum, but for so short a time that a stall may be the
    /// only cause.
    pub(crate) fn has_just_lost_quorum(&self, cx: &Ctx) -> bool {
        self.isolated_since.is_some_and(|since| cx.now.since(since) < cx.startup_grace())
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

    /// Updates whether this node sees a quorum, and reports a change.
    pub(crate) fn update_quorum(&mut self, cx: &mut Ctx) {
        let contacts = self.reachable_voter_count(cx);
        self.evaluate_duplicate_reports(cx);
        let is_connected = self.check_connectivity(cx, contacts);
        // With `quorum: 1`, this node needs no other voter. But after a start it asks the other one
        // first, which may hold the item, know that this server is drained, or know another daemon
        // with its id.
        let is_discovery_done =
            contacts > 0 || cx.config.voters.len() < 2 || self.is_discovery_done(cx, cx.now);
        let has_contact = match cx.is_voter() {
            true => quorum::has_contact(contacts, cx.config.quorum),
            false => contacts >= cx.config.quorum,
        };
        // The former voters may be a quorum elsewhere until the new set is settled (V4).
        let is_here = |server| server == cx.config.me || self.is_up_and_responsive(server);
        let has_former_quorum = cx.voting.former_missing(is_here) == 0;
        let has_quorum = is_discovery_done && is_connected && has_contact && has_former_quorum;
        // With `quorum: 1`, this node always sees a quorum, so its contacts decide.
        self.note_isolation(cx, !has_quorum || contacts == 0 && cx.config.voters.len() > 1);
        if has_quorum == self.has_quorum {
            return;
        }
        self.has_quorum = has_quorum;
        self.quorum_since = has_quorum.then_some(cx.now);
        cx.changes.reachability_changed = true;
        if has_quorum {
            // Members that did not hear this node may have taken its items over, and neighbours may
            // have learned their addresses.
            cx.changes.reannounce_all |= self.ever_had_quorum;
            self.ever_had_quorum = true;
            self.first_quorum_at.get_or_insert(cx.now);
            cx.changes.quorum_gained = true;
            cx.event(Event::QuorumSeen);
            self.isolated_since = None;
        } else {
            cx.event(Event::Isolated);
            self.isolated_since = Some(cx.now);
        }
    }

    /// Returns the number of other voters that are up and answer. It stops counting at a quorum.
    pub(crate) fn reachable_voter_count(&self, cx: &Ctx) -> usize {
        // If all servers probe each other, this node must have heard the voter itself.
        let is_heard = |voter| !self.is_full_mesh(cx) || self.last_heard(voter).is_some();
        let reachable =
            cx.other_voters().filter(|voter| self.is_up_and_responsive(*voter) && is_heard(*voter));
        reachable.take(cx.config.quorum).count()
    }

    /// Returns whether all servers probe each other. In larger clusters the SWIM layer probes them.
    pub(crate) fn is_full_mesh(&self, cx: &Ctx) -> bool {
        cx.config.timing.probes_everybody(self.view.named())
    }
}

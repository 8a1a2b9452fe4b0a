//! Anti-entropy: repairs updates that got lost.
//!
//! 1. At each `digest_interval`, a node sends a digest to a random member. It has hashes of the
//!    node's view of the members, of all facts, of the flags (`marks` on the wire), and of its
//!    config.
//! 2. The receiver compares the digest with its own, in `on_digest`.
//! 3. If they differ, it sends its whole state in `request_state`, and gets the other's in return.
//!    Both merge what is newer.
//!
//! A node also exchanges the state with its first contact after a start, and after it was declared
//! down. A difference in the config is only reported here, not repaired.
//!
//! In a small cluster all servers probe each other (a *full mesh*), and in a larger one the SWIM
//! protocol probes them.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::base::coverage::reached;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;
use crate::rules::view::Liveness;
use crate::wire::long::LongMessage;
use crate::wire::message::{FullState, Message, StateDigest};

/// How long a node that has just started waits for a state before it asks again.
const FIRST_STATE_TIMEOUT: Duration = Duration::from_millis(100);

/// The state of the exchange with the other servers.
#[derive(Debug, Default, Hash)]
pub(crate) struct SyncState {
    /// Number of times that `publication` still has to repeat this node's newest facts.
    pub(super) facts_retransmits_left: usize,
    /// True if this generation has had its first contact.
    contacted: bool,
    /// When a full state was last requested.
    state_requested_at: Option<Time>,
    /// The server that has not answered that request yet.
    state_requested_from: Option<usize>,
    /// True if a request was repeated after [`FIRST_STATE_TIMEOUT`].
    has_repeated_request: bool,
    /// True if a digest waits to be piggybacked on a datagram.
    digest_due: bool,
    /// When lost facts were last requested, by server.
    pub(super) facts_requested_at: SortedMap<usize, Time>,
    /// When the facts of any server last changed.
    pub(super) facts_changed_at: Time,
    /// Since when all digests of other servers have differed from this node's.
    differs_since: Option<Time>,
    /// True once another server has sent all its flags, or a digest with the same flags as this
    /// node's. Until then, `items::moves::acquisition` waits before it takes an item from its
    /// holder, because an operator may have drained this node while it was away.
    pub(crate) knows_flags: bool,
}

impl Gossip {
    /// Returns the server that gets a digest now, and schedules the next one. If SWIM probes the
    /// servers, the digest is piggybacked on its next datagram instead.
    pub(crate) fn on_digest_timer(&mut self, cx: &mut Ctx, members: &Membership) -> Option<usize> {
        let jitter = cx.rng.random_range(0.8..1.2);
        cx.timers.set(NodeTimer::Digest, cx.now + cx.config.timing.digest_interval.mul_f64(jitter));

        if members.is_full_mesh(cx) {
            return members.up_others(cx).choose(&mut cx.rng).copied();
        }
        // SWIM sends something to a random member several times a second.
        self.sync.digest_due = true;
        None
    }

    /// Returns true if a digest is due and can be piggybacked on a datagram to this member. It then
    /// counts as sent.
    pub(crate) fn take_piggyback_digest(&mut self, members: &Membership, to: usize) -> bool {
        members.view.is_up(to) && std::mem::take(&mut self.sync.digest_due)
    }

    /// Sends a server the digest of what this node knows. The values that Lua scripts share (script
    /// facts) are not in the digest, so their versions follow in a message of their own.
    pub(crate) fn send_digest(&mut self, cx: &mut Ctx, members: &Membership, to: usize) {
        cx.send(to, &Message::Digest(self.digest(cx, members, to)));
        self.send_script_versions(cx, members, to);
    }

    /// Returns hashes of everything that this node knows, for another server.
    pub(crate) fn digest(&self, cx: &Ctx, members: &Membership, to: usize) -> StateDigest {
        StateDigest {
            members: members.view.digest(),
            facts: self.facts.digest(),
            electorate: cx.voters_hash,
            content: members.content_hash_for(cx, to),
            marks: self.flags.digest(cx),
        }
    }

    /// Compares a server's digest with this node's. Reports a different config, and requests the
    /// whole state if anything else differs. `is_replicating` is true while a change of the config
    /// is still on its way between the two.
    pub(crate) fn on_digest(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        server: usize,
        digest: StateDigest,
        is_replicating: bool,
    ) {
        let own = self.digest(cx, members, server);
        members.on_config_hashes(cx, server, digest.electorate, digest.content, is_replicating);

        let differs = digest.members != own.members || digest.facts != own.facts || digest.marks != own.marks;
        self.sync.knows_flags |= digest.marks == own.marks;
        cx.history.record_digest_comparison(cx.hash_of(server), differs, cx.now);

        // With many servers or items, the whole state is long. While facts or the config keep
        // changing there, a difference is more likely news that is on its way than a loss.
        let has_news = cx.now.since(self.sync.facts_changed_at) < limits::STALE_FACTS_TIMEOUT
            || members.has_other_config(server);
        let min_duration = if differs && cx.can_be_overloaded() && has_news {
            reached!("scale: a differing digest was taken for news");
            limits::STALE_FACTS_TIMEOUT
        } else {
            Duration::ZERO
        };
        let keeps_differing = self.sync.has_differed_for(differs, min_duration, cx.now);

        // No digest covers *flaps*, the recent verdicts that prolong a server's hold-down. A server
        // that has missed this node's flaps would leave items to this node, which does not take
        // them yet. So the state is sent even if the digests are equal.
        let is_held_down =
            members.is_full_mesh(cx) && cx.now < members.hold_down_end(cx, cx.config.me, cx.now);
        if keeps_differing || is_held_down {
            self.request_state(cx, members, server);
        }
    }

    /// Exchanges the whole state with a server. Does nothing if the last exchange with any server
    /// began less than half a digest interval ago.
    pub(crate) fn request_state(&mut self, cx: &mut Ctx, members: &Membership, server: usize) {
        let pause = cx.config.timing.digest_interval / 2;
        if self.sync.state_requested_at.is_some_and(|last| cx.now.since(last) < pause) {
            return;
        }

        self.sync.state_requested_at = Some(cx.now);
        self.sync.state_requested_from = Some(server);
        self.send_state_request(cx, members, server);
    }

    /// Exchanges the whole state with a server, if it is the first contact of this generation.
    pub(crate) fn on_contact(&mut self, cx: &mut Ctx, members: &Membership, server: usize) {
        if self.sync.take_first_contact() {
            self.request_state(cx, members, server);
        }
    }

    /// Sends the state to a server that has come up, if a third one has flaps. Its first contact
    /// may have started just as lately and know none, and no digest would show the difference.
    pub(crate) fn share_flaps_of_others(&self, cx: &mut Ctx, members: &Membership, server: usize) {
        let has_flaps = |other: usize| other != server && members.has_flaps(other, cx.now);
        if members.is_full_mesh(cx) && (0..cx.config.servers.len()).any(has_flaps) {
            self.send_state_request(cx, members, server);
        }
    }

    /// Repeats a request for the state at once: `server` may have refused the last one because it
    /// did not know this session.
    pub(crate) fn retry_state_request(&mut self, cx: &mut Ctx, members: &Membership, server: usize) {
        if self.sync.state_requested_from == Some(server) {
            self.sync.state_requested_at = None;
            self.request_state(cx, members, server);
        }
    }

    /// Repeats an unanswered request for the state, once after the start. The request may have
    /// arrived before the handshake was done, and been ignored. It is urgent, because only the
    /// state says which of the unseen servers have left before this node started.
    pub(crate) fn repeat_first_state_request(&mut self, cx: &mut Ctx, members: &Membership) {
        let Some(server) = self.sync.state_requested_from else { return };
        let is_overdue =
            self.sync.state_requested_at.is_some_and(|at| cx.now.since(at) >= FIRST_STATE_TIMEOUT);
        if !is_overdue || self.sync.has_repeated_request || !members.is_in_startup_grace(cx) {
            return;
        }

        if cx.others().any(|other| members.view.get(other).life == Liveness::Unknown) {
            self.sync.has_repeated_request = true;
            self.retry_state_request(cx, members, server);
        }
    }

    /// Sends a server everything that this node knows, and asks for the same in return.
    fn send_state_request(&self, cx: &mut Ctx, members: &Membership, server: usize) {
        let state = FullState { answer: true, ..self.full_state(cx, members, cx.now) };
        let expects_response = state.answer;
        cx.send_long_request(server, LongMessage::State(state), expects_response);
    }

    /// Returns everything that this node knows, in a form that asks for no answer.
    pub(crate) fn full_state(&self, cx: &Ctx, members: &Membership, now: Time) -> FullState {
        let servers = 0..cx.config.servers.len();
        // The whole state need not fit into a datagram, so long lists of items are included too.
        let by_stream = true;
        FullState {
            answer: false,
            generation: cx.generation,
            members: servers.clone().map(|server| members.member_snapshot(cx, server, now)).collect(),
            facts: servers
                // Generation zero means that no facts of this server are known.
                .filter(|server| self.facts.of(*server).generation > 0)
                .map(|server| (cx.config.servers[server].short.0, self.facts.to_wire(server, now, by_stream)))
                .collect(),
            marks: self.flags.all(),
        }
    }

    /// Sends a digest to all servers that are up, so that they learn which config this node runs.
    pub(crate) fn send_digest_to_all(&mut self, cx: &mut Ctx, members: &Membership) {
        let servers = members.up_others(cx);
        self.send_digest_to(cx, members, servers);
    }

    /// Sends digests, so that the other servers learn that this node runs another config.
    /// `is_announced_to_few` is true if all servers of a large cluster make the same change, so
    /// that only some of them need the digest. [`Membership::expect_shared_change`] decides that.
    pub(crate) fn announce_config(
        &mut self,
        cx: &mut Ctx,
        members: &mut Membership,
        is_announced_to_few: bool,
    ) {
        let servers =
            if is_announced_to_few { members.finish_shared_change(cx) } else { members.up_others(cx) };
        self.send_digest_to(cx, members, servers);
    }

    fn send_digest_to(&mut self, cx: &mut Ctx, members: &Membership, servers: Vec<usize>) {
        let digest = self.digest(cx, members, cx.config.me);
        for server in servers {
            let content = members.content_hash_for(cx, server);
            cx.send(server, &Message::Digest(StateDigest { content, ..digest }));
        }
    }

    /// Retries failed or doubtful paths to other servers, and reports changes. The retry is an
    /// exchange of the whole state, which is why it is in this file.
    pub(crate) fn on_transport_probe_timer(&mut self, cx: &mut Ctx, members: &mut Membership) {
        let Some(failing) = members.probe_transports(cx) else { return };
        for server in failing {
            self.send_state_request(cx, members, server);
        }
        members.report_all_transports(cx);
    }
}

impl SyncState {
    /// Records the comparison of a digest. Returns true if all digests have differed for
    /// `min_duration`. The period then starts anew.
    fn has_differed_for(&mut self, differs: bool, min_duration: Duration, now: Time) -> bool {
        if !differs {
            self.differs_since = None;
            return false;
        }

        let since = *self.differs_since.get_or_insert(now);
        if now.since(since) < min_duration {
            return false;
        }
        self.differs_since = None;
        true
    }

    /// Records that a server has sent its state.
    pub(crate) fn on_state_response(&mut self, server: usize) {
        if self.state_requested_from == Some(server) {
            self.state_requested_from = None;
        }
    }

    pub(crate) fn reindex(&mut self, to: &IndexMap) {
        let Self {
            facts_retransmits_left: _,
            contacted: _,
            state_requested_at: _,
            state_requested_from,
            has_repeated_request: _,
            digest_due: _,
            facts_requested_at,
            facts_changed_at: _,
            differs_since: _,
            knows_flags: _,
        } = self;
        *state_requested_from = state_requested_from.and_then(|server| to.server(server));
        to.map_of_servers(facts_requested_at);
    }

    /// Returns true on the first call in each generation.
    pub(crate) fn take_first_contact(&mut self) -> bool {
        !std::mem::replace(&mut self.contacted, true)
    }

    /// Resets the first contact for a new generation.
    pub(crate) fn reset_first_contact(&mut self) {
        self.contacted = false;
    }
}

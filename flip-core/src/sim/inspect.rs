//! Queries and changes that only the simulator and tests need.

use std::hash::Hash;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::node::Node;
use crate::node::items::Items;
use crate::node::items::base::LowerLayers;
use crate::node::parts::NodeParts;
use crate::sim::trace::TraceDigest;

impl NodeParts {
    /// Returns the digest of the config that this node runs.
    pub(crate) const fn config_digest(&self) -> u32 {
        self.base.cx.config_digest()
    }

    /// Seals any bytes for `to`, even if they are no message.
    pub(crate) fn seal_for(&mut self, to: usize, mut body: Vec<u8>) -> Vec<u8> {
        crate::wire::message::pad(&mut body);
        self.base.cx.seal(to, &body)
    }

    /// Returns the keys of this node.
    pub(crate) const fn ring(&self) -> &crate::wire::ring::KeyRing {
        self.base.cx.channel.seals.ring()
    }

    /// Returns whether a server is known to have all keys of this node.
    pub(crate) fn has_keys(&self, server: usize) -> bool {
        server == self.base.cx.config.me || self.base.cx.has_current_ring(server)
    }

    /// Returns a digest of what this node knows and is about to do, to prove that something changed
    /// nothing.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut trace = TraceDigest::default();
        let LowerLayers { cx, members, gossip, .. } = &self.base;
        (cx.generation, members.has_quorum, &gossip.sync, members.last_heard_and_broadcasts())
            .hash(&mut trace);
        (members.ballots(), &members.leaving, &members.cases).hash(&mut trace);
        self.items.trace(&mut trace);
        trace.word(members.view.digest());
        trace.word(gossip.facts.digest());
        trace.digest()
    }

    /// Makes this node believe that all servers have been up for long, in this generation. No
    /// session is known: two servers still prove themselves to each other when they first talk.
    pub(crate) fn assume_all_up(&mut self, generation: u64) {
        for server in self.base.cx.others() {
            self.base.members.view.alive(server, generation, self.base.cx.now);
        }
        let peers: Vec<_> =
            self.base.cx.others().map(|server| self.base.members.peer(&self.base.cx, server)).collect();
        self.base.members.swim.know(peers.into_iter(), self.base.cx.now);
        self.base.gossip.sync.take_first_contact();
    }

    /// Returns whether retired or redefined parts of an earlier config remain.
    pub(crate) fn is_adopting(&self) -> bool {
        self.items.table.has_config_leftovers || !self.items.table.outdated.is_empty()
    }

    /// Returns how long until all of these servers that are up may get items, and all checks that
    /// succeed again here count; none if that is so now.
    pub(crate) fn hold_down_remaining(&self, servers: &[usize]) -> Option<Duration> {
        let known = servers.iter().filter(|server| **server < self.base.cx.config.servers.len());
        let up = known.filter(|server| self.base.members.view.is_up(**server));
        let cx = &self.base.cx;
        let latest = up.map(|server| self.base.members.hold_down_end(cx, *server, cx.now)).max();
        let mature = latest.filter(|latest| *latest > cx.now).map(|latest| latest.since(cx.now));
        mature.max(self.items.hold_down_remaining(&self.base))
    }

    /// Returns whether an item is being taken or released here.
    pub(crate) fn is_moving(&self) -> bool {
        let moving = |state| matches!(state, ItemState::Acquiring | ItemState::Releasing);
        self.items.table.held(&self.base.cx.config).values().any(|(state, _)| moving(*state))
    }

    /// Returns the tables that can grow: name, number of entries, and the limit.
    pub(crate) fn table_sizes(&self) -> Vec<(&'static str, usize, usize)> {
        let servers = self.base.cx.config.servers.len();
        vec![
            ("open cases", self.base.members.cases.len(), servers),
            ("ballots", self.base.members.ballots().len(), servers * servers),
            ("pings in flight", self.base.members.pings.in_flight(), 1_000 + 200 * servers),
            ("outputs after draining", self.base.cx.outputs.len(), 0),
            ("messages left in the outbox after an input", self.base.cx.channel.outbox.len(), 0),
        ]
    }

    /// True if no item is here.
    pub(crate) fn holds_nothing(&self) -> bool {
        self.base.cx.item_refs().all(|at| self.items.table.item_state(at).0 == ItemState::Standby)
    }

    /// Returns whether the cluster continues without this server.
    pub(crate) fn is_removed(&self) -> bool {
        self.base.members.is_removed()
    }

    /// Returns whether a server has to release all items, whatever its config says.
    pub(crate) fn must_release_all(&self, server: usize) -> bool {
        self.base.gossip.must_release_all(&self.base.cx, &self.base.members, server)
    }

    /// Returns the state of an item here and when it began.
    pub(crate) fn item_state(&self, at: ItemRef) -> (ItemState, Time) {
        self.items.table.item_state(at)
    }
}

impl Node {
    /// Also supports the next wire version, as a node of the next release will.
    pub fn speak_next_version(&mut self) {
        self.parts.base.cx.channel.seals.speak(crate::wire::seal::NEXT_WIRE_VERSION);
    }
}

impl Items {
    /// Adds the items to a digest of what a node knows, except for what follows from the config.
    fn trace(&self, trace: &mut TraceDigest) {
        let Self { table, assignment, .. } = self;
        let placed: Vec<_> =
            (0..table.items.len()).map(|system| assignment.placement(system).to_vec()).collect();
        (&table.items, placed, table.hooks.next_id(), table.hooks.len()).hash(trace);
        (
            assignment.is_pending(),
            table.facts_dirty,
            table.facts_published_at,
            table.own_change_affects_placement,
            table.is_startup_done,
        )
            .hash(trace);
    }
}

//! Cluster membership: which servers are up, and whether this node sees a quorum of them.
//!
//! Servers ping each other: in a full mesh if the cluster is small, otherwise by SWIM. A missed
//! pong opens a case about that server, and Down ballots from a quorum of voters are a verdict that
//! it is down ([`cases`]).
//!
//! All files of this module add methods to one struct, `Membership`. `node::parts` calls them with
//! the messages and timers of the node. In all of them:
//!
//! - A server is named by its position (`usize`) in `cx.config.servers`.
//! - The *view* holds the state of each server: unknown, up, down or left. A server is *gone* if it
//!   is down or has left.
//! - A window lasts three quarters of `ping_timeout`.
//! - A *large cluster* has more than 16 servers.
//! - This node still talks to a retired server.

mod ballots;
mod case_state;
pub(crate) mod cases;
pub(crate) mod config_skew;
pub(crate) mod contact;
pub(crate) mod damping;
mod departed;
pub(crate) mod duplicate;
pub(crate) mod feature_versions;
mod former;
mod frames;
mod generations;
mod greetings;
mod hints;
pub(crate) mod holders;
pub(crate) mod leaving;
pub(crate) mod liveness;
mod overload;
pub(crate) mod probe_schedule;
pub(crate) mod probing;
mod reachability;
pub(crate) mod records;
mod relay;
mod relocation;
mod removal_queries;
pub(crate) mod removed;
pub(crate) mod seeds;
mod shared_config_change;
mod short_ids;
pub(crate) mod stall;
#[cfg(any(test, feature = "sim"))]
mod testing;
mod transport_hints;
pub(crate) mod transports;
mod unseen;
pub(crate) mod verdict_quorums;
pub(crate) mod verdicts;
pub(crate) mod witness;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

pub(crate) use self::relocation::AddressState;
use crate::base::coverage::reached;
use crate::base::id::{Peer, ServerHash};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Time;
use crate::config::Config;
use crate::config::index_map::IndexMap;
use crate::node::channel::ctx::{Ctx, NodeTimer};
use crate::node::membership::cases::Case;
use crate::node::membership::duplicate::Duplicates;
use crate::node::membership::former::FormerMembers;
use crate::node::membership::greetings::INITIAL_DISCOVERY_INTERVAL;
use crate::node::membership::leaving::LeaveState;
use crate::node::membership::probe_schedule::ProbeSchedule;
use crate::node::membership::records::ServerRecords;
use crate::node::membership::removed::RemovalDetector;
use crate::node::membership::seeds::SeedDiscovery;
use crate::node::membership::short_ids::ReassignedShortIds;
use crate::node::membership::stall::StallBackoff;
use crate::node::membership::verdict_quorums::FormerVoterSets;
use crate::node::membership::witness::WitnessPings;
use crate::rules::ballot::BallotBox;
use crate::rules::loss::PingTracker;
use crate::rules::swim::Swim;
use crate::rules::view::MembershipView;
use crate::wire::message::MemberId;

/// A node's view of the other servers, and of its own standing in the cluster.
pub(crate) struct Membership {
    pub(crate) swim: Swim,
    pub(crate) view: MembershipView,
    ballots: BallotBox,
    pub(crate) pings: PingTracker,
    pub(crate) cases: SortedMap<usize, Case>,
    /// The sequence number of this node's newest ballot, about any server.
    ballot_seq: u32,
    /// The details that are remembered about single servers, such as their feature versions.
    records: ServerRecords,
    /// The servers that run another config. Cached, because every item step reads it.
    skewed_servers: BTreeSet<usize>,
    /// Until when the members are busy with a large change of the catalog.
    load_expected_until: Time,
    /// The pings to an address outside of the cluster, which show that this node's network works.
    pub(crate) witness: WitnessPings,
    probe_schedule: ProbeSchedule,
    /// The pause after the next round of greetings, the pings to servers that are not up.
    discovery_interval: Duration,
    /// `schedule_discovery` brings the next round forward, but not before this time.
    earliest_discovery: Time,
    /// When the last stall of this node was noticed. Pongs from before do not prove contact.
    last_stall: Option<Time>,
    /// False while all items of this server are addresses on dead links.
    is_link_up: bool,
    /// Since when this node has seen no quorum in its current session.
    isolated_since: Option<Time>,
    stall_backoff: StallBackoff,
    pub(crate) has_quorum: bool,
    pub(crate) ever_had_quorum: bool,
    /// Until when the first handshakes of this node may go on; none before the first one.
    handshakes_until: Option<Time>,
    /// When this node first saw a quorum.
    pub(crate) first_quorum_at: Option<Time>,
    /// The same for its present generation.
    returned_at: Option<Time>,
    /// The earliest time since which another server is known to count this node as up.
    seen_up_since: Option<Time>,
    /// Since when this node has seen a quorum without a break.
    quorum_since: Option<Time>,
    pub(crate) leaving: Option<LeaveState>,
    /// The queries by which this node finds out whether the cluster has removed it.
    pub(crate) removal: RemovalDetector,
    pub(crate) seeds: SeedDiscovery,
    pub(crate) former: FormerMembers,
    duplicates: Duplicates,
    /// The voter sets of this process's earlier configs.
    pub(crate) former_voter_sets: FormerVoterSets,
    reassigned: ReassignedShortIds,
}

impl Membership {
    /// Creates the membership of a node that has seen no other server yet.
    pub(crate) fn new(swim: Swim, config: &Config, seed: &[u8; 32], now: Time) -> Self {
        Self {
            swim,
            view: MembershipView::new(config.servers.len(), now),
            ballots: BallotBox::default(),
            pings: PingTracker::default(),
            cases: SortedMap::new(),
            ballot_seq: 0,
            records: ServerRecords::default(),
            skewed_servers: BTreeSet::new(),
            load_expected_until: Time::ZERO,
            witness: WitnessPings::default(),
            probe_schedule: ProbeSchedule::default(),
            discovery_interval: INITIAL_DISCOVERY_INTERVAL,
            earliest_discovery: Time::ZERO,
            last_stall: None,
            is_link_up: true,
            isolated_since: None,
            stall_backoff: StallBackoff::default(),
            has_quorum: false,
            ever_had_quorum: false,
            handshakes_until: None,
            first_quorum_at: None,
            returned_at: None,
            seen_up_since: None,
            quorum_since: None,
            leaving: None,
            removal: RemovalDetector::new(seed),
            seeds: SeedDiscovery::default(),
            former: FormerMembers::default(),
            duplicates: Duplicates::default(),
            former_voter_sets: FormerVoterSets::default(),
            reassigned: ReassignedShortIds::default(),
        }
    }

    /// Remaps positions after a config change. All fields are listed, so that a new one cannot be
    /// forgotten.
    pub(crate) fn reindex(&mut self, cx: &Ctx, to: &IndexMap) {
        let Self {
            swim: _,
            view,
            ballots,
            pings,
            cases,
            ballot_seq: _,
            records,
            skewed_servers,
            load_expected_until: _,
            witness: _,
            probe_schedule,
            discovery_interval: _,
            earliest_discovery: _,
            last_stall: _,
            is_link_up: _,
            isolated_since: _,
            stall_backoff: _,
            has_quorum: _,
            ever_had_quorum: _,
            handshakes_until: _,
            first_quorum_at: _,
            returned_at: _,
            seen_up_since: _,
            quorum_since: _,
            leaving,
            removal: _,
            seeds: _,
            former: _,
            duplicates,
            former_voter_sets: _,
            reassigned: _,
        } = self;

        if let Some(leaving) = leaving {
            let kept = (0..view.named()).filter_map(|server| to.server(server));
            if kept.filter(|server| *server < to.named_servers()).count() < to.named_servers() {
                leaving.admitted_at = Some(cx.now);
            }
        }

        view.reindex(to, cx.now);
        ballots.reindex(to);
        pings.reindex(to);
        to.map_of_servers(cases);
        for case in cases.values_mut() {
            case.reindex(to);
        }
        records.reindex(to);
        *skewed_servers = records.with_other_config(cx);
        probe_schedule.reindex(to);
        if let Some(waiting) = leaving.as_mut().and_then(|leaving| leaving.unacknowledged.as_mut()) {
            to.set_of_servers(waiting);
        }
        duplicates.reindex(to);
    }

    /// Starts the discovery of the other servers. `full_mesh` is true if all servers probe each
    /// other.
    pub(crate) fn start(&mut self, cx: &mut Ctx, full_mesh: bool) {
        self.view.alive(cx.config.me, cx.generation, cx.now);
        cx.timers.set(NodeTimer::Greet, cx.now);
        if cx.config.servers.len() > 1 {
            self.start_timers(cx, full_mesh);
            self.wait_for_unseen(cx);
        }
    }

    /// Starts the periodic work, which a server that is alone does not have.
    fn start_timers(&mut self, cx: &mut Ctx, full_mesh: bool) {
        if full_mesh {
            self.start_mesh_probes(cx);
        }
        if !cx.timers.has(&NodeTimer::Digest) {
            cx.timers.set(NodeTimer::Digest, cx.now + cx.config.timing.digest_interval);
            cx.timers.set(NodeTimer::TransportProbe, cx.now + cx.startup_grace());
        }
    }

    /// Starts the discovery of servers that are new in the config. Restarts the SWIM layer if its
    /// members or the timings have changed.
    pub(crate) fn join_new_servers(&mut self, cx: &mut Ctx, old: &Config, to: &IndexMap) {
        let before = named_hashes(old);
        let after = named_hashes(&cx.config);
        // The hashes leave out retired servers, so they may be equal although this node has just
        // got its first peer: a removed voter is still in the voter set, but is not in the config
        // with which a server starts.
        let has_first_peer = old.servers.len() < 2 && cx.config.servers.len() > 1;
        if before == after && old.timing == cx.config.timing && !has_first_peer && !to.changes_short_ids() {
            return;
        }

        let full_mesh = self.is_full_mesh(cx);
        self.restart_swim(cx, full_mesh);
        if !full_mesh || cx.config.servers.len() < 2 {
            self.stop_mesh_probes(cx);
        }
        if cx.config.servers.len() > 1 {
            self.start_timers(cx, full_mesh);
        }

        if self.leaving.is_none() && (has_first_peer || !after.is_subset(&before)) {
            reached!("config: a server was added");
            self.wait_for_unseen(cx);
            self.schedule_discovery(cx);
        }
    }

    /// Restarts the SWIM layer with the members of the current config.
    fn restart_swim(&mut self, cx: &mut Ctx, full_mesh: bool) {
        let mut up = Vec::new();
        let mut gone = Vec::new();
        for server in cx.others().filter(|server| !cx.config.servers[*server].retired) {
            let peer = self.peer(cx, server);
            if self.view.is_up(server) {
                up.push(peer);
            } else if self.is_gone(server) && peer.generation > 0 {
                gone.push(peer);
            }
        }

        let rng = StdRng::from_seed(cx.rng.random());
        self.swim.restart((&cx.config.timing, full_mesh), up.into_iter(), gone.into_iter(), rng, cx.now);
    }

    pub(crate) fn member_id(&self, cx: &Ctx, server: usize) -> MemberId {
        MemberId { id: cx.config.servers[server].short.0, generation: self.view.get(server).generation }
    }

    pub(crate) fn peer(&self, cx: &Ctx, server: usize) -> Peer {
        Peer { id: cx.config.servers[server].short, generation: self.view.get(server).generation }
    }

    pub(crate) fn up_others(&self, cx: &Ctx) -> Vec<usize> {
        cx.others().filter(|server| self.view.is_up(*server)).collect()
    }
}

/// Returns the hashes of the servers that a config names, which leaves out the retired ones.
fn named_hashes(config: &Config) -> BTreeSet<ServerHash> {
    config.servers.hashes()[..config.named_servers()].iter().copied().collect()
}

#[cfg(any(test, feature = "sweeps"))]
impl Membership {
    /// Asserts what the fields promise.
    pub(crate) fn validate(&self, cx: &Ctx) {
        assert_eq!(self.has_quorum, self.quorum_since.is_some());
        assert_eq!(self.ever_had_quorum, self.first_quorum_at.is_some());
        assert_eq!(self.ever_had_quorum && !self.has_quorum, self.isolated_since.is_some());
        assert!(self.view.get(cx.config.me).generation <= cx.generation || self.leaving.is_some());
        assert_eq!(self.skewed_servers, self.records.with_other_config(cx), "the cache is outdated");

        for (&server, case) in &self.cases {
            assert!(
                server != cx.config.me && !self.is_gone(server),
                "a case about {server} can have no result"
            );
            assert!(cx.timers.has(&NodeTimer::Case(server)), "the case about {server} would never end");
            assert!(case.ballot_sent_at.is_none() || cx.is_voter(), "only a voter casts a ballot");
            assert!(case.ballot_sent_at.is_none() || !case.abstained);
        }
    }
}

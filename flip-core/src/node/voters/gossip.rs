//! Spreads the voter set to all servers.
//!
//! 1. Servers send each other their *status*: a summary of their set, the id of their state dir
//!    (their *disk*), and whether they can vote. It goes along with each periodic digest, and to
//!    the voters whenever it changes (`announce`).
//! 2. `on_status` compares the two sets. The server with the newer set sends it whole. The server
//!    with the older set answers with its status, which has the same effect.
//! 3. `on_set` adopts a set that is newer, or whose *founding* (bootstrap of the cluster) prevails.
//!
//! Statuses also show when a new set is *settled*: the leases of the former set are over, so that
//! set is no longer needed. `Legacy` is a server that takes its voters from the config because of
//! an older release, and `Unfounded` one that has no set yet.

use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::IndexedRandom;

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::limits::AUTO_VOTER_TARGET;
use crate::base::time::{Time, millis};
use crate::base::voter_set::{DiskId, VoterSet, is_majority};
use crate::config::Config;
use crate::interface::Alert;
use crate::node::items::base::LowerLayers;
use crate::node::leases::claims::Succession;
use crate::node::replica::ReplicaManager;
use crate::rules::voters::split_brain::Side;
use crate::wire::voters::{
    AGREEMENT_VERSION, MESSAGE_KIND, Reassembly, VoterMessage, VoterSource, VoterStatus,
};

/// How often voters repeat their status while there is no settled set.
const STATUS_INTERVAL: Duration = Duration::from_millis(300);

/// The longest pause before a server is asked for its status again.
const MAX_POLL_DELAY: Duration = Duration::from_secs(2);
/// How many servers are asked at once.
const MAX_POLLED_SERVERS: usize = 64;

/// What this node knows of another server.
#[derive(Debug, Default)]
pub(super) struct PeerRecord {
    /// The last status in its present session.
    pub(super) status: Option<VoterStatus>,
    /// The server's last disk, and the highest revision of its stored state that it has reported
    /// for that disk. A lower revision later shows that the disk was restored from a snapshot.
    pub(super) seen: Option<(DiskId, u64)>,
    /// The host from which its last status came.
    host: Option<PeerHost>,
    reassembly: Reassembly,
}

/// The disk and the address of a server, and since when it has had both.
#[derive(Clone, Copy, Debug)]
struct PeerHost {
    disk: DiskId,
    addr: SocketAddr,
    since: Time,
}

impl PeerRecord {
    /// Records a status that came from `addr`. Returns the highest revision that the server had
    /// shown of this disk before.
    fn record_status(&mut self, status: VoterStatus, addr: SocketAddr, now: Time) -> u64 {
        let known_revision = match self.seen {
            Some((disk, revision)) if disk == status.disk => revision,
            _ => 0,
        };
        self.seen = Some((status.disk, status.revision.max(known_revision)));
        self.status = Some(status);

        if self.host.is_none_or(|host| host.disk != status.disk || host.addr != addr) {
            self.host = Some(PeerHost { disk: status.disk, addr, since: now });
        }
        known_revision
    }
}

impl VoterAgreement {
    /// Decodes a message of the agreement from the server `name`. A long message comes in parts,
    /// and is returned with its last part.
    pub(crate) fn decode(&mut self, name: &str, kind: u8, content: &[u8]) -> Option<VoterMessage> {
        if kind == MESSAGE_KIND {
            return VoterMessage::decode(content);
        }
        self.peers.entry(name.to_owned()).or_default().reassembly.add(content)
    }

    /// Forgets the status of a server that has a new session: it may have another disk or release.
    pub(crate) fn forget_status(&mut self, name: &str) {
        if let Some(peer) = self.peers.get_mut(name) {
            peer.status = None;
        }
    }

    /// Returns `SameHost` if a server has had the same disk and address for as long as any lease
    /// under its name can last. Its process may then inherit the leases of an earlier process,
    /// because no other host can still hold those items.
    pub(super) fn succession(&self, base: &LowerLayers, server: usize) -> Succession {
        if let Some(peer) = self.peers.get(&base.cx.config.servers[server].id)
            && peer.status.is_some()
            && let Some(host) = peer.host
            && host.addr == base.cx.addr_of(server)
            && base.cx.now.since(host.since) >= base.leases.longest_promise_duration()
        {
            Succession::SameHost
        } else {
            Succession::OtherHost
        }
    }

    /// Drops the records of servers that the config no longer has.
    pub(super) fn drop_former_peers(&mut self, config: &Config) {
        self.peers.retain(|name, _| config.servers.with_id(name).is_some());
    }

    /// Returns whether a member answers, and takes no part in the agreement.
    pub(super) fn predates_agreement(&self, base: &LowerLayers, server: usize) -> bool {
        let spec = &base.cx.config.servers[server];
        !spec.retired
            && base.members.answers_below_version(server, AGREEMENT_VERSION)
            && self.peers.get(&spec.id).is_none_or(|peer| peer.status.is_none())
    }

    /// Returns this node's status, without what it has seen of the receiver.
    pub(super) fn status(&self, base: &LowerLayers, replica: &ReplicaManager) -> VoterStatus {
        let now = base.cx.now;
        let stored = self.writer.stored.as_ref().filter(|stored| stored.disk == self.state.disk);
        let is_stored = stored.is_some_and(|stored| stored.source.summary() == self.state.source.summary());
        let is_disk_failing = self.writer.is_failing || replica.cannot_keep_up();

        // This node cannot vote without a complete catalog (the replicated config): it would lack
        // edits that it has acknowledged, and would not know how long leases are.
        let catalog = replica.catalog_digest();
        let has_catalog = catalog.is_some_and(|catalog| catalog.complete) && !replica.is_replaced();
        let goal = match &self.goal {
            Some(goal) if has_catalog => goal.hash(),
            _ => 0,
        };

        // The remaining time of the promises is rounded up.
        let promises = self.promises_end.max(base.leases.quarantine_end()).since(now);
        let promises_ms =
            u32::try_from(millis(promises) + u64::from(!promises.is_zero())).unwrap_or(u32::MAX);

        VoterStatus {
            disk: self.state.disk,
            revision: stored.map_or(0, |stored| stored.revision),
            seen: None,
            source: self.state.source.summary(),
            promises_ms: (is_stored && has_catalog).then_some(promises_ms),
            is_caught_up: self.set().is_some_and(|set| self.settlement.is_caught_up(set)),
            can_vote: has_catalog && stored.is_some() && !is_disk_failing && base.leases.can_grant(now),
            highest_token: base.leases.token_counter.highest,
            catalog: catalog.map_or(0, |catalog| catalog.records),
            goal,
        }
    }

    pub(crate) fn send_status(
        &self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        to: usize,
        want: bool,
    ) {
        let seen = self.peers.get(&base.cx.config.servers[to].id).and_then(|peer| peer.seen);
        let status = VoterStatus { seen, ..self.status(base, replica) };
        base.cx.send_to_voter(to, &VoterMessage::Status { status, want });
        Self::send_min_token(base, to);
    }

    /// Sends this node's status to the voters if it has changed, and repeats it while there is no
    /// settled set.
    pub(super) fn announce(&mut self, base: &mut LowerLayers, replica: &ReplicaManager) {
        let config = &base.cx.config;
        let former = base.cx.voting.former.iter().flat_map(|former| &former.servers);
        let mut voters: Vec<usize> = config.voters.iter().chain(former).copied().collect();
        if !voters.contains(&config.me) {
            // This node has no vote, and tells one random voter only while it holds leases under a
            // joint quorum: a holder must learn that the set is settled before the former voters
            // leave.
            let is_joint = base.cx.voting.former.is_some() && base.leases.holder.count() > 0;
            voters.retain(|voter| is_joint && base.members.view.is_up(*voter));
            let Some(voter) = voters.choose(&mut base.cx.rng) else { return };
            voters = vec![*voter];
        }

        // This copy only serves to detect a change. Fields that change with each edit, or as time
        // passes, are blanked, so that they alone cause no announcement.
        let status = self.status(base, replica);
        let status = VoterStatus {
            revision: 0,
            promises_ms: status.promises_ms.and(Some(0)),
            highest_token: 0,
            catalog: 0,
            ..status
        };
        let repeats = match &self.state.source {
            VoterSource::Unfounded => true,
            VoterSource::Legacy { .. } => false,
            VoterSource::Member(set) => !set.is_settled(),
        };
        if let Some((announced, at)) = self.announced
            && announced == status
            && (!repeats || base.cx.now.since(at) < STATUS_INTERVAL)
        {
            return;
        }
        self.announced = Some((status, base.cx.now));

        voters.sort_unstable();
        voters.dedup();
        voters.retain(|voter| *voter != config.me && base.members.view.is_up(*voter));
        for voter in voters {
            self.send_status(base, replica, voter, false);
        }
    }

    /// Asks servers for their status: those of `needed` that are up and have sent none, and those
    /// that should get a vote, until they are ready. Returns whether there are any.
    pub(super) fn poll_statuses(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        needed: &[usize],
    ) -> bool {
        let servers = self.servers_to_poll(base, needed);
        if servers.is_empty() {
            self.poll_delay = POLL_INTERVAL;
            return false;
        }

        if base.cx.now >= self.poll_at {
            self.poll_at = base.cx.now + self.poll_delay;
            self.poll_delay = self.poll_delay.mul_f64(1.2).min(MAX_POLL_DELAY);
            for server in servers {
                self.send_status(base, replica, server, true);
            }
        }
        true
    }

    /// Returns the servers that [`Self::poll_statuses`] asks.
    fn servers_to_poll(&self, base: &LowerLayers, needed: &[usize]) -> Vec<usize> {
        let config = &base.cx.config;
        let is_up = |server: &usize| *server != config.me && base.members.view.is_up(*server);

        let mut servers = Vec::new();
        for server in needed.iter().copied().filter(is_up) {
            let has_status =
                self.peers.get(&config.servers[server].id).is_some_and(|peer| peer.status.is_some());
            if !has_status && !base.members.answers_below_version(server, AGREEMENT_VERSION) {
                servers.push(server);
            }
        }

        if let (Some(set), Some(goal)) = (self.set(), &self.goal) {
            let candidates = goal.candidates(&set.voters).filter_map(|name| config.servers.with_id(name));
            servers.extend(candidates.filter(is_up).take(AUTO_VOTER_TARGET));
        }

        servers.truncate(MAX_POLLED_SERVERS);
        servers
    }

    /// Handles the status of another server. `want` is true if it asks for this node's.
    pub(super) fn on_status(
        &mut self,
        base: &mut LowerLayers,
        replica: &ReplicaManager,
        from: usize,
        status: VoterStatus,
        want: bool,
    ) {
        self.is_due = true;
        let peer = self.peers.entry(base.cx.config.servers[from].id.clone()).or_default();
        let known_revision = peer.record_status(status, base.cx.addr_of(from), base.cx.now);
        base.members.note_voter_set(from, status.source.set().map(|set| set.id));
        base.leases.token_counter.observe(status.highest_token);

        // If the other server has seen a later revision of this disk, the disk is a snapshot.
        let is_snapshot = status
            .seen
            .is_some_and(|(disk, revision)| disk == self.state.disk && revision > self.state.revision);
        if is_snapshot {
            self.replace_disk(base);
        }

        let is_behind = self.compare_source(base, from, &status);
        self.count_status(base, replica, from, &status);
        if want || is_behind || status.revision < known_revision {
            // A revision that has gone back gets an answer too, whose `seen` tells the sender that
            // its disk is a snapshot. The answer has `want: false`, so the exchange ends once
            // neither side is behind.
            self.send_status(base, replica, from, false);
        }
    }

    /// Compares this node's set with the one in a server's status. It sends its set to a server
    /// that is behind, and follows a server that has fallen back to `Legacy`. Returns true if this
    /// node is behind: it then sends its status, to get the newer set.
    fn compare_source(&mut self, base: &mut LowerLayers, from: usize, status: &VoterStatus) -> bool {
        match (&self.state.source, status.source) {
            (VoterSource::Unfounded, VoterSource::Legacy { abandoned }) => {
                self.return_to_legacy(base, abandoned)
            }
            // The other server has given up this founding, or a later one, because of an older
            // release.
            (VoterSource::Member(own), VoterSource::Legacy { abandoned: Some(abandoned) })
                if abandoned == own.founding || abandoned.replaces(&own.founding) =>
            {
                self.return_to_legacy(base, Some(abandoned));
            }
            (VoterSource::Member(own), VoterSource::Member(theirs))
                if own.founding.id == theirs.id.founding =>
            {
                if theirs.id.number > own.number {
                    return true;
                }
                if theirs.id.number < own.number || (own.is_settled() && !theirs.is_settled) {
                    self.send_set(base, from);
                } else if theirs.is_settled {
                    self.mark_settled();
                }
            }
            (VoterSource::Member(_), _) => self.send_set(base, from),
            (VoterSource::Unfounded | VoterSource::Legacy { .. }, theirs) => return theirs.set().is_some(),
        }
        false
    }

    /// Returns whether this node sees a majority of its voters.
    pub(crate) fn sees_majority(&self, base: &LowerLayers) -> bool {
        self.set().is_some_and(|set| is_majority(&set.voters, |name| self.live_disk(base, name)))
    }

    pub(crate) fn send_set(&self, base: &mut LowerLayers, to: usize) {
        if let Some(set) = self.set() {
            let message = VoterMessage::Set { set: set.clone(), has_quorum: self.knows_majority(base) };
            base.cx.send_to_voter(to, &message);
        }
    }

    /// Sends a set that this node has chosen or settled to all servers that are up.
    pub(crate) fn broadcast_set(&self, base: &mut LowerLayers) {
        for server in base.members.up_others(&base.cx) {
            self.send_set(base, server);
        }
    }

    /// Adopts another server's set if it is newer, or if its founding prevails.
    pub(super) fn on_set(
        &mut self,
        base: &mut LowerLayers,
        replica: &mut ReplicaManager,
        from: usize,
        set: VoterSet,
        has_quorum: bool,
    ) {
        match &self.state.source {
            // The order of the arms matters: the same set, then the same founding, then another
            // founding that loses, and last one that wins.
            VoterSource::Member(own) if own.id() == set.id() => {
                debug_assert_eq!(own.voters, set.voters, "V2: one set for each number");
                if set.is_settled() {
                    self.mark_settled();
                }
            }
            VoterSource::Member(own) if own.founding == set.founding => {
                if own.number < set.number {
                    self.change_source(base, VoterSource::Member(set));
                }
            }
            VoterSource::Member(own)
                if own.founding.beats(self.knows_majority(base), &set.founding, has_quorum) =>
            {
                if has_quorum && own.founding.root != set.founding.root && self.note_rival(&set) {
                    base.cx.emit(Alert::SplitBrain { other: base.cx.addr_of(from), prevails: true });
                }
                self.send_set(base, from);
            }
            VoterSource::Member(_) => {
                let addr = base.cx.addr_of(from);
                self.adopt_set(base, replica, addr, Side { set: &set, has_majority: has_quorum });
            }
            // This node has given that founding up. Its status makes the sender do the same.
            VoterSource::Legacy { abandoned: Some(abandoned) }
                if *abandoned == set.founding || abandoned.replaces(&set.founding) =>
            {
                self.send_status(base, replica, from, false);
            }
            VoterSource::Legacy { .. } => self.change_source(base, VoterSource::Member(set)),
            VoterSource::Unfounded => {
                Self::check_first_set(base, replica, &set);
                self.change_source(base, VoterSource::Member(set));
            }
        }
    }
}

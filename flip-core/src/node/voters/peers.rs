//! Remembers what the other servers have reported in the agreement on the voters.
//!
//! A server's *status* names its disk and the *revision* of the state that is stored there. From
//! the history of those, this node can tell that a server was restored from a snapshot, or that it
//! still runs on the same host.

use std::net::SocketAddr;

use super::VoterAgreement;
use crate::base::time::Time;
use crate::base::voter_set::DiskId;
use crate::config::Config;
use crate::node::items::base::LowerLayers;
use crate::node::leases::claims::Succession;
use crate::wire::voters::{Reassembly, VOTER_MESSAGE_KIND, VoterMessage, VoterStatus};

/// This node's knowledge of another server.
#[derive(Debug, Default)]
pub(super) struct PeerRecord {
    /// The last status in its present session.
    pub(super) status: Option<VoterStatus>,
    /// The server's last disk, and the highest revision of its stored state that it has reported
    /// for that disk. A lower revision later shows that the disk was restored from a snapshot.
    pub(super) seen: Option<(DiskId, u64)>,
    /// True if it has said in its present session that it refuses to vote.
    pub(super) abstains: bool,
    /// True if it has said in its present session that it has no state dir.
    pub(super) is_stateless: bool,
    /// The host from which its last status came.
    host: Option<PeerHost>,
    /// The parts that have arrived of its latest long message.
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
    pub(super) fn record_status(&mut self, status: VoterStatus, addr: SocketAddr, now: Time) -> u64 {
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
        if kind == VOTER_MESSAGE_KIND {
            return VoterMessage::decode(content);
        }
        self.peers.entry(name.to_owned()).or_default().reassembly.add(content)
    }

    /// Forgets the status of a server that has a new session: it may have another disk or release.
    pub(crate) fn forget_status(&mut self, name: &str) {
        if let Some(peer) = self.peers.get_mut(name) {
            peer.status = None;
            peer.abstains = false;
            peer.is_stateless = false;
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
}

//! Lets the daemons of cases with a catalog agree on their voters, and keeps their state on the
//! simulated disks. Without [`use_agreement`], they follow rule R9, as beside an older release.

use std::sync::atomic::{AtomicBool, Ordering};

use super::world::SimWorld;
use super::world_event::QueuedInput;
use crate::base::quorum::majority;
use crate::base::voter_set::Voter;
use crate::catalog::{Catalog, LocalSettings};
use crate::config::{IsolationPolicy, SystemKind};
use crate::interface::NodeInput;
use crate::node::setup::Protocol;
use crate::wire::stored::StoredVoterState;

static USES_AGREEMENT: AtomicBool = AtomicBool::new(false);

/// Makes all daemons that start from now on agree on their voters, if they have a catalog.
#[cfg(feature = "harness")]
pub fn use_agreement() {
    USES_AGREEMENT.store(true, Ordering::Relaxed);
}

/// Returns the protocol of a daemon that has read this catalog, if any.
pub(super) fn protocol(catalog: Option<(Catalog, LocalSettings)>, stored: &StoredVoterState) -> Protocol {
    match catalog {
        Some((catalog, local)) if USES_AGREEMENT.load(Ordering::Relaxed) => {
            Protocol::Agreement { catalog, local, voter_state: stored.clone() }
        }
        Some((catalog, local)) => Protocol::Legacy { catalog, local },
        None => Protocol::FixedConfig,
    }
}

impl SimWorld {
    /// Returns whether an item needs a lease that these hosts cannot grant among themselves.
    ///
    /// A server that has lost its disk grants none until a change seats it (V3). That change needs a
    /// majority with their disks too, or all names of the set (V8).
    pub(super) fn lacks_granters(&self, item: usize, hosts: &[usize]) -> bool {
        let thing = &self.things[item];
        if thing.policy != IsolationPolicy::Drop || thing.kind == SystemKind::Replicate {
            return false;
        }
        let nodes = hosts.iter().filter_map(|host| self.hosts[*host].node.as_deref());
        let sets = nodes.clone().filter_map(|node| node.parts.base.cx.voting.set());
        let Some(set) = sets.max_by_key(|set| (set.number, set.former.is_none())) else { return false };
        let disk_of = |voter: &Voter| {
            let node = nodes.clone().find(|node| node.config().my().id == voter.name)?;
            node.parts.base.cx.voting.disk
        };
        std::iter::once(&set.voters).chain(&set.former).any(|voters| {
            let seated = voters.iter().filter(|voter| voter.disk.is_some() && disk_of(voter) == voter.disk);
            seated.count() < majority(voters.len()) && voters.iter().any(|voter| disk_of(voter).is_none())
        })
    }

    /// Writes a daemon's state. The daemon learns of the result after the inputs that
    /// wait for it.
    pub(super) fn store_voter_state(&mut self, index: usize, bytes: Vec<u8>) {
        let host = &mut self.hosts[index];
        if !host.disk_full {
            host.voter_state = StoredVoterState::Written(bytes);
        }
        host.inbox.push_back(QueuedInput::VoterStateWritten { succeeded: !host.disk_full });
    }

    pub(super) fn on_voter_state_written(&mut self, index: usize, succeeded: bool) {
        self.judge_attack(index);
        self.checker.budget = None;
        let host = &mut self.hosts[index];
        if let Some(node) = &mut host.node {
            node.handle_input(NodeInput::VoterStateStored { succeeded }, host.clock.local(self.now));
        }
    }
}

//! Keeps the state of the voters on the simulated disks.

use super::world::SimWorld;
use super::world_event::QueuedInput;
use crate::base::quorum::majority;
use crate::base::voter_set::Voter;
use crate::config::{IsolationPolicy, SystemKind};
use crate::interface::Input;
use crate::wire::stored::StoredVoterState;

impl SimWorld {
    /// Returns whether an item needs a lease that these hosts cannot grant among themselves.
    ///
    /// A server that has lost its disk grants none until a change seats it (V3). That change needs
    /// a majority with their disks too, or all names of the set (V8).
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

    /// Records at rest that [`Self::lacks_granters`] has excused an item without a holder.
    pub(super) fn note_items_without_granters(&mut self, hosts: &[usize]) {
        if (0..self.things.len()).any(|item| self.lacks_granters(item, hosts)) {
            self.note_excuse("A7 (no lease while voters with disks stay away)");
        }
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
            node.handle(Input::VoterStateStored { succeeded }, host.clock.local(self.now));
        }
    }
}

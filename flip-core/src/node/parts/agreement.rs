//! Connects a node to the agreement on the voter set (`node::voters`), and to the search for other
//! clusters (`node::discovery`), which depends on that agreement.
//!
//! `self.voters` is none in a node whose driver does not store a voter's state. Such a node takes
//! its voters from its config, and all methods here do nothing in it.

use crate::node::discovery::{ClusterParts, Discovery};
use crate::node::membership::duplicate::ContestStep;
use crate::node::parts::NodeParts;

impl NodeParts {
    /// Takes the steps of the agreement that are due, and hands each new set to the other parts.
    pub(super) fn advance_voter_agreement(&mut self) {
        let Self { base, items, replica, voters, discovery, .. } = self;
        let Some(voters) = voters else { return };
        // `is_due` says that something has happened since the last `advance`, which clears the
        // flag. A step is also needed when this voter has to store a higher *ceiling*, the limit up
        // to which it may accept fencing tokens.
        while voters.is_due || voters.token_ceiling_to_store(base).is_some() {
            if let Some(voting) = voters.changed_active_voters(&base.cx) {
                items.apply_pending_changes(base);
                replica.apply_voters(base, items, voting);
            }
            voters.advance(base, replica);
            discovery.advance_forces(&mut ClusterParts { base, replica, voters });
        }
    }

    /// Makes up for what a copy of this server has granted behind a partition (X8). Like a voter
    /// that has restarted, this one does not know those promises (R4), nor their tokens.
    pub(super) fn outlast_copy(&mut self) {
        let Self { base, replica, voters, .. } = self;
        let Some(step) = base.members.take_contest_step(base.cx.now) else { return };
        // The loser waits too: it may hear of the winner's new set, and must not use its tokens.
        base.leases.voter_set_changed(&base.cx.config, base.cx.now);
        if step == ContestStep::Losing {
            return;
        }

        // The copy may have written its own address into the catalog.
        base.members.removal.address_changed = true;

        if step == ContestStep::Won
            && let Some(voters) = voters
            && let Some(set) = voters.set().cloned()
        {
            voters.raise_tokens_above(base, replica, &set);
        }
    }

    /// Makes `advance_voter_agreement` take a step at the end of this input.
    pub(super) const fn schedule_voter_agreement(&mut self) {
        if let Some(voters) = &mut self.voters {
            voters.is_due = true;
        }
    }

    pub(super) fn on_voter_message(&mut self, server: usize, kind: u8, content: &[u8]) {
        if let Some(voters) = &mut self.voters
            && let Some(message) = voters.decode(&self.base.cx.config.servers[server].id, kind, content)
        {
            voters.on_message(&mut self.base, &mut self.replica, server, message);
        }
    }

    /// Sends a server the summary of this node's voter set, by which the two notice a difference.
    pub(super) fn send_voter_status(&mut self, to: usize) {
        if let Some(voters) = &mut self.voters {
            voters.send_status(&mut self.base, &self.replica, to);
            voters.is_due = true;
        }
    }

    /// Runs a function of the discovery. Returns none in a node that looks for no other clusters:
    /// it takes no part in the agreement, or is a site of a federation, which an operator links.
    pub(in crate::node) fn with_discovery<T>(
        &mut self,
        run: impl FnOnce(&mut Discovery, &mut ClusterParts<'_>) -> T,
    ) -> Option<T> {
        let Self { base, replica, voters, discovery, .. } = self;
        if base.cx.is_federation {
            return None;
        }

        let voters = voters.as_mut()?;
        Some(run(discovery, &mut ClusterParts { base, replica, voters }))
    }
}

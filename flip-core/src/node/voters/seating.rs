//! Finds out which members of the library should not have a seat in the voter set (rule V12 in
//! `rules::voters`): *observers*, which serve no system although another member does, and
//! *abstainers*, whose program has called `votes(false)`.

use super::VoterAgreement;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::wire::voters::VoterMessage;

pub(super) fn abstains(replica: &ReplicaManager) -> bool {
    replica.library_settings().is_some_and(|settings| settings.abstains)
}

/// Returns whether the cluster is used for its membership alone, so that all members have the same
/// claim to a seat.
fn has_only_members(base: &LowerLayers) -> bool {
    base.cx.config.servers.iter().all(|server| server.systems.is_empty())
}

impl VoterAgreement {
    /// Tells a server, after each status message, if this one abstains or has no state dir.
    pub(super) fn send_seating_terms(base: &mut LowerLayers, replica: &ReplicaManager, to: usize) {
        if abstains(replica) {
            base.cx.send_to_voter(to, &VoterMessage::Abstention);
        }
        if base.cx.is_stateless {
            base.cx.send_to_voter(to, &VoterMessage::Stateless);
        }
    }

    pub(super) fn on_stateless(&mut self, base: &LowerLayers, from: usize) {
        self.peers.entry(base.cx.config.servers[from].id.clone()).or_default().is_stateless = true;
    }

    pub(super) fn on_abstention(&mut self, base: &LowerLayers, replica: &ReplicaManager, from: usize) {
        let peer = self.peers.entry(base.cx.config.servers[from].id.clone()).or_default();
        if !std::mem::replace(&mut peer.abstains, true) {
            self.update_unwilling_spares(base, replica);
            self.is_due = true;
        }
    }

    /// Notes the observers and the abstainers in the goal.
    pub(super) fn update_unwilling_spares(&mut self, base: &LowerLayers, replica: &ReplicaManager) {
        let config = &base.cx.config;
        let has_observers = !has_only_members(base);
        let Some(goal) = &mut self.goal else { return };

        goal.observers.clear();
        goal.abstainers.clear();
        for (position, server) in config.servers.iter().enumerate() {
            if !goal.spares.contains_key(&server.id) {
                continue;
            }

            let has_said_so = self.peers.get(&server.id).is_some_and(|peer| peer.abstains);
            if has_said_so || (position == config.me && abstains(replica)) {
                goal.abstainers.insert(server.id.clone());
            } else if server.systems.is_empty() && goal.is_autoscaled && has_observers {
                goal.observers.insert(server.id.clone());
            }
        }
    }
}

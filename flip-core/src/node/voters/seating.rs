//! Finds out which members of the library should not have a seat in the voter set (rule V12 in
//! `rules::voters`): *observers*, which take part in no system, and *abstainers*, whose program has
//! called `votes(false)`.

use super::VoterAgreement;
use crate::node::items::base::LowerLayers;
use crate::node::replica::ReplicaManager;
use crate::wire::voters::VoterMessage;

pub(super) fn abstains(replica: &ReplicaManager) -> bool {
    replica.library_settings().is_some_and(|settings| settings.abstains)
}

impl VoterAgreement {
    /// Tells a server whether this one abstains, after each status message.
    pub(super) fn send_willingness(&self, base: &mut LowerLayers, replica: &ReplicaManager, to: usize) {
        let abstains = abstains(replica);
        if abstains || self.goal.as_ref().is_some_and(|goal| goal.is_autoscaled) {
            base.cx.send_to_voter(to, &VoterMessage::Willingness { abstains });
        }
    }

    pub(super) fn on_willingness(
        &mut self,
        base: &LowerLayers,
        replica: &ReplicaManager,
        from: usize,
        abstains: bool,
    ) {
        let peer = self.peers.entry(base.cx.config.servers[from].id.clone()).or_default();
        if peer.abstains.replace(abstains) != Some(abstains) {
            self.update_unwilling_spares(base, replica);
            self.is_due = true;
        }
    }

    /// Notes the observers and the abstainers in the goal.
    pub(super) fn update_unwilling_spares(&mut self, base: &LowerLayers, replica: &ReplicaManager) {
        let config = &base.cx.config;
        // A voter of an older release would give each seat back that an observer has lost.
        let is_older = |name: &str| {
            self.live_status(base, name).is_some()
                && self.peers.get(name).is_some_and(|peer| peer.abstains.is_none())
        };
        let has_older_voter =
            self.set().is_some_and(|set| set.voters.iter().any(|voter| is_older(&voter.name)));
        let Some(goal) = &mut self.goal else { return };

        goal.observers.clear();
        goal.abstainers.clear();
        for (position, server) in config.servers.iter().enumerate() {
            if !goal.spares.contains_key(&server.id) {
                continue;
            }

            let said = self.peers.get(&server.id).and_then(|peer| peer.abstains);
            if said == Some(true) || (position == config.me && abstains(replica)) {
                goal.abstainers.insert(server.id.clone());
            } else if goal.is_autoscaled && !has_older_voter && server.systems.is_empty() {
                goal.observers.insert(server.id.clone());
            }
        }
    }
}

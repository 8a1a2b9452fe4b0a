//! Gives up the agreed voter set while a member runs an older release (rule V17 in
//! `rules::voters`). `VoterAgreement::advance` calls this.
//!
//! Normally the voters agree by Paxos on each change of their set. An older release takes no part
//! in that agreement, and reads the voters from the config. All members must count the same voters,
//! so this node then reads them from the config too. That state is called `Legacy`.

use super::{POLL_INTERVAL, VoterAgreement};
use crate::base::coverage::reached;
use crate::base::voter_set::ClusterFounding;
use crate::config::Config;
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::base::LowerLayers;
use crate::wire::voters::{AGREEMENT_VERSION, Acceptor, VoterSource};

impl VoterAgreement {
    /// Falls back to the voters that the config lists if a member runs an older release. `wanted`
    /// is the config before the voter set was applied to it.
    pub(super) fn fall_back_for_older_members(&mut self, base: &mut LowerLayers, wanted: &Config) {
        // A large cluster limits how often this runs: each member that comes up wakes the
        // agreement, and the check below visits all members.
        if base.cx.is_large_cluster() && base.cx.now < self.next_version_check {
            reached!("scale: the search for older releases was put off");
            return base.cx.timers.set_earlier(NodeTimer::Voters, self.next_version_check);
        }
        self.next_version_check = base.cx.now + POLL_INTERVAL;

        if !base.cx.others().any(|server| self.predates_agreement(base, server)) {
            return;
        }
        if self.is_legacy() {
            // This node may have accepted a proposal for a first voter set. That set may have been
            // chosen, so the node refuses all changes of the config's voters meanwhile
            // (`may_consent`). The older member rules out a founding, so the Paxos votes are
            // dropped.
            self.update(|state| state.acceptor = Acceptor::default());
        } else if self.set().is_none_or(|set| set.is_settled() && base.cx.config.voters == wanted.voters) {
            // The fallback is safe only if the config lists exactly the agreed voters. Otherwise
            // the set stays in use until it has changed to the config's list.
            self.return_to_legacy(base, self.set().map(|set| set.founding));
        }
    }

    /// Returns whether a member runs an older release: it answers, its feature version is too low
    /// for the agreement, and its present process has sent no voter status. A server that was
    /// removed from the config (`retired`) does not count.
    pub(super) fn predates_agreement(&self, base: &LowerLayers, server: usize) -> bool {
        let spec = &base.cx.config.servers[server];
        !spec.retired
            && base.members.answers_below_version(server, AGREEMENT_VERSION)
            && self.peers.get(&spec.id).is_none_or(|peer| peer.status.is_none())
    }

    /// Takes the voters from the config from now on. `abandoned` is the founding that is given up,
    /// if any. This node's status names it, so that the members that still use it give it up too.
    pub(super) fn return_to_legacy(&mut self, base: &mut LowerLayers, abandoned: Option<ClusterFounding>) {
        self.change_source(base, VoterSource::Legacy { abandoned });
    }
}

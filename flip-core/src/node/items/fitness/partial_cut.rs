//! Keeps items away from a server that is up, but cannot take them for lack of a quorum.
//!
//! Suppose that s1 reaches only s4, and s2, s3 and s4 reach each other. s1 has no quorum, so its
//! leases end. But only two of the four voters miss it, so it is not declared down, and its items
//! would wait for it for as long as the cut lasts.
//!
//! So a server that has reached some others but no quorum for one lease publishes that, and they
//! pass it on. It then counts as unfit for leased items, and for all that it does not hold, until
//! it has a quorum again. It need not reach a voter: if it votes itself, the other voters may be
//! too few to declare it down.

use crate::base::coverage::reached;
use crate::base::event::ItemState;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{IsolationPolicy, SystemKind};
use crate::node::channel::ctx::NodeTimer;
use crate::node::items::base::LowerLayers;

/// The words for the operator.
pub(crate) const NO_QUORUM_FAULT: &str = "reaches no quorum of voters";

/// This node's own time without a quorum.
#[derive(Debug, Default)]
pub(crate) struct PartialCut {
    /// Since when it has reached some servers, but no quorum.
    since: Option<Time>,
}

impl PartialCut {
    /// Publishes that this node lacks a quorum, or has one again, if that is due.
    pub(crate) fn update(&mut self, base: &mut LowerLayers) {
        let LowerLayers { cx, members, gossip, .. } = base;
        let is_cut = !members.has_quorum && cx.others().any(|server| members.is_in_contact_with(cx, server));
        self.since = is_cut.then(|| self.since.unwrap_or(cx.now));

        if gossip.lacks_quorum(members, cx.config.me) {
            if members.has_quorum {
                gossip.publish_lack_of_quorum(cx, members, false);
            }
        } else if let Some(due) = self.since.map(|since| since + cx.config.lease) {
            if cx.now < due {
                cx.timers.set_earlier(NodeTimer::PartialCut, due);
            } else {
                gossip.publish_lack_of_quorum(cx, members, true);
            }
        }
    }
}

impl LowerLayers {
    /// Returns whether another server cannot serve an item, because it has no quorum.
    pub(crate) fn lacks_quorum_for(&self, server: usize, at: ItemRef) -> bool {
        if !self.is_in_partial_cut(server) || self.cx.config.systems[at.system].kind != SystemKind::Shard {
            return false;
        }

        reached!("item: a server without a quorum was passed over");
        match self.cx.isolation_policy(at) {
            IsolationPolicy::Drop => true,
            // With `take`, the server places the item among those that it reaches, and may leave it
            // to one that leaves it to the server.
            IsolationPolicy::Keep | IsolationPolicy::Take => {
                !matches!(self.published_state(server, at), Some(ItemState::Active | ItemState::Acquiring))
            }
        }
    }

    /// Returns each server and item for which [`Self::lacks_quorum_for`] is true.
    pub(crate) fn items_lacking_quorum(&self) -> impl Iterator<Item = (usize, ItemRef)> {
        let servers = self.cx.others().filter(|server| self.is_in_partial_cut(*server));
        let pairs = servers.flat_map(|server| self.cx.item_refs().map(move |at| (server, at)));
        pairs.filter(|(server, at)| self.lacks_quorum_for(*server, *at))
    }

    /// Has the placement computed again when this node begins to act on such reports.
    pub(crate) fn schedule_placement_for_partial_cuts(&mut self) {
        if let Some(from) = self.acts_on_reports_from().filter(|from| self.cx.now < *from)
            && self.cx.others().any(|server| self.gossip.lacks_quorum(&self.members, server))
        {
            self.cx.timers.set_earlier(NodeTimer::HoldDownEnd, from);
        }
    }

    pub(crate) fn is_in_partial_cut(&self, server: usize) -> bool {
        self.gossip.lacks_quorum(&self.members, server)
            && self.members.view.is_up(server)
            && self.acts_on_reports_from().is_some_and(|from| from <= self.cx.now)
    }

    /// Returns whether no server can be declared down, as far as this node knows. It may have a
    /// quorum itself, while too many of those voters have none, and so abstain.
    pub(crate) fn is_verdict_impossible(&self) -> bool {
        let Self { cx, members, .. } = self;
        let voters = || cx.config.voters.iter().copied();
        let can_vote = |voter: &usize| {
            *voter == cx.config.me
                || (members.is_in_contact_with(cx, *voter) && !self.is_in_partial_cut(*voter))
        };

        !members.has_quorum
            || (voters().any(|voter| self.is_in_partial_cut(voter))
                && voters().filter(can_vote).count() < cx.config.quorum)
    }

    /// Returns when this node will have had its quorum for a lease. After an outage of all, each
    /// server finds a quorum at its own moment, and the first one must not take all items.
    fn acts_on_reports_from(&self) -> Option<Time> {
        let since = self.members.last_quorum_change().filter(|_| self.members.has_quorum)?;
        Some(since + self.cx.config.lease)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::cluster::{SECOND, TestCluster, daemon_files};

    /// Starts four daemons, of which a holds x, and then lets a reach only d.
    fn with_half_cut_holder(isolated: &str) -> TestCluster {
        let item = format!(r#"{{"name": "x", "isolated": "{isolated}", "prefer": "a"}}"#);
        let mut cluster = TestCluster::from_files(1, daemon_files("abcd", &item));
        cluster.run_until(|cluster| cluster.holders() == [0]);
        cluster.run(10 * SECOND);

        (1..3).for_each(|other| cluster.cut_link(0, other));
        cluster
    }

    #[test]
    fn the_others_serve_a_leased_item_until_its_server_has_a_quorum_again() {
        let mut cluster = with_half_cut_holder("drop");
        let lease = cluster[0].config().lease;
        cluster.run(3 * lease);

        assert!(cluster[3].view().is_up(0), "too few voters miss it");
        assert!(matches!(cluster.holders()[..], [1..=3]), "{:?}", cluster.states());
        let hints = cluster.hints(3);
        assert!(hints.iter().any(|hint| hint.starts_with("a reaches no quorum")), "{hints:?}");

        cluster.heal();
        cluster.run_until(|cluster| cluster.holders() == [0]);
    }

    /// c is dead, so a and b cannot declare each other down. Only d reaches a majority.
    #[test]
    fn a_server_without_a_vote_takes_over_from_two_voters_that_have_lost_each_other() {
        let files = daemon_files("abcd", r#"{"name": "x", "isolated": "drop", "prefer": "a"}"#);
        let files = files.iter().map(|file| file.replacen('{', r#"{"voters": ["a", "b", "c"], "#, 1));
        let mut cluster = TestCluster::from_files(1, files.collect());
        cluster.run_until(|cluster| cluster.holders() == [0]);
        [0, 1, 3].into_iter().for_each(|other| cluster.cut_link(2, other));
        cluster.run(10 * SECOND);

        cluster.cut_link(0, 1);
        cluster.run_until(|cluster| cluster.holders() == [3]);
    }

    /// Only d has a quorum. b and c abstain, so a is never declared down.
    #[test]
    fn a_take_item_leaves_a_dead_holder_that_nobody_can_declare_down() {
        let item = r#"{"name": "x", "isolated": "take", "prefer": "a"}"#;
        for middle in 1..4 {
            let mut cluster = TestCluster::from_files(1, daemon_files("abcd", item));
            cluster.run_until(|cluster| cluster.holders() == [0]);
            cluster.run(10 * SECOND);

            let ends: Vec<_> = (1..4).filter(|server| *server != middle).collect();
            cluster.cut_link(ends[0], ends[1]);
            cluster.cut_off(&[0]);
            cluster.run(3 * cluster[0].config().lease);

            assert!(cluster[middle].has_quorum() && cluster[middle].view().is_up(0));
            assert!(cluster.holders().iter().any(|holder| *holder != 0), "{middle}: {:?}", cluster.states());

            cluster.heal();
            cluster.run_until(|cluster| cluster.holders() == [0]);
        }
    }

    #[test]
    fn an_item_that_needs_no_quorum_stays() {
        let mut cluster = with_half_cut_holder("keep");
        cluster.effects.hooks.clear();
        cluster.run(30 * SECOND);
        assert_eq!((cluster.holders(), &cluster.effects.hooks[..]), (vec![0], &[][..]));
    }

    #[test]
    fn a_short_cut_is_not_reported() {
        let mut cluster = with_half_cut_holder("drop");
        cluster.run_until(|cluster| !cluster[0].has_quorum());
        cluster.run(cluster[0].config().lease / 2);
        cluster.heal();

        let end = cluster.now + 10 * SECOND;
        cluster.run_until(|cluster| {
            let base = &cluster[3].parts.base;
            assert!(!base.gossip.lacks_quorum(&base.members, 0));
            cluster.now >= end
        });
    }
}

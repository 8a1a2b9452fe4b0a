//! Answers two questions of the item layer:
//!
//! - Which servers must release all their items? Those that an operator has drained, those that a
//!   script has declared *inactive*, and those that are leaving.
//! - Who keeps an item while servers run different configs, and so disagree about where it belongs?

use crate::node::channel::ctx::Ctx;
use crate::node::gossip::Gossip;
use crate::node::membership::Membership;

impl Gossip {
    /// Returns whether a server has to release all items, whatever its config says.
    pub(crate) fn must_release_all(&self, cx: &Ctx, members: &Membership, server: usize) -> bool {
        self.is_drained(cx, server)
            || self.is_inactive(members, server)
            || self.is_departing(cx, members, server)
    }

    /// Returns whether `holder` may keep an item that this node's config assigns to this server. It
    /// may if it runs another config, by which the item may belong to it. A holder that this node's
    /// config no longer names keeps its items until it reports that it is leaving.
    pub(crate) fn may_keep(&self, cx: &Ctx, members: &Membership, holder: usize) -> bool {
        if cx.config.servers.get(holder).is_none_or(|server| server.retired) {
            return !self.is_departing(cx, members, holder);
        }
        members.has_other_config(holder) && !self.must_release_all(cx, members, holder)
    }

    /// Returns whether this node's config wins if two configs give an item to different servers.
    /// The winning side may take the item sooner. The config that wins is that of the server with
    /// the lowest short id, among the servers that may have items.
    pub(crate) fn wins_config_tiebreak(&self, cx: &Ctx, members: &Membership) -> bool {
        let eligible = cx
            .others()
            .filter(|&server| members.view.is_live(server) && !self.must_release_all(cx, members, server));
        let first = eligible.min_by_key(|server| cx.config.servers[*server].short);
        first.is_none_or(|first| {
            !members.has_other_config(first) || cx.config.my().short < cx.config.servers[first].short
        })
    }

    /// Returns whether a server is leaving, by the facts of its current generation.
    pub(crate) fn is_departing(&self, cx: &Ctx, members: &Membership, server: usize) -> bool {
        if server == cx.config.me {
            return members.leaving.is_some();
        }
        self.current_facts(members, server).is_some_and(|facts| facts.departing)
    }
}

//! Decides which servers must release all their items (drained, inactive or leaving ones), and
//! which holder keeps an item while servers run different configs and so disagree about its
//! placement.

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

    /// Returns whether a holder may keep an item that belongs to this server by this node's config.
    /// By another config, the item may belong to the holder. A removed server keeps its items until
    /// it reports that it is leaving.
    pub(crate) fn may_keep(&self, cx: &Ctx, members: &Membership, holder: usize) -> bool {
        if cx.config.servers.get(holder).is_none_or(|server| server.retired) {
            return !self.is_departing(cx, members, holder);
        }
        members.has_other_config(holder) && !self.must_release_all(cx, members, holder)
    }

    /// Returns whether this node runs the config of the first server that may have items, in the
    /// order of short ids. If two configs give an item to different servers, that side may take it
    /// sooner.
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

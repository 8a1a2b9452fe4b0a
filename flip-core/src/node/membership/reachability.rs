//! Tells the other parts of a node whether a server can be counted on. There are two sources:
//!
//! - The view has the state on which the cluster agrees: unknown, up, down or left. A server is
//!   down only after a verdict.
//! - A case is only this node's own suspicion. It is *silent* once a whole window has got no
//!   answer.
//!
//! | predicate | true if the server |
//! | --- | --- |
//! | `is_gone` | is down or has left |
//! | `is_unreachable` | is gone, or has a silent case |
//! | `is_responsive` | has no silent case, and was heard since this node's event loop last stalled |

use crate::base::time::Time;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::cases::Case;
use crate::rules::view::Liveness;

impl Membership {
    /// Returns true if a server is down or has left.
    pub(crate) fn is_gone(&self, server: usize) -> bool {
        matches!(self.view.get(server).life, Liveness::Down | Liveness::Left)
    }

    pub(crate) fn has_left(&self, server: usize) -> bool {
        self.view.get(server).life == Liveness::Left
    }

    /// Returns whether a server is gone, or did not answer for a whole window of a case.
    pub(crate) fn is_unreachable(&self, server: usize) -> bool {
        self.is_gone(server) || self.cases.get(&server).is_some_and(Case::is_silent)
    }

    /// Returns true if a server answers, as far as this node can tell. This does not look at the
    /// view.
    pub(crate) fn is_responsive(&self, server: usize) -> bool {
        self.heard_since_stall(server) && self.cases.get(&server).is_none_or(|case| !case.is_silent())
    }

    /// Returns whether a server is up and answers datagrams.
    pub(crate) fn is_up_and_responsive(&self, server: usize) -> bool {
        self.view.is_up(server) && self.is_responsive(server)
    }

    /// Returns whether a message of a server has arrived since the last stall. Without any stall,
    /// that is true.
    pub(crate) fn heard_since_stall(&self, server: usize) -> bool {
        self.last_stall.is_none_or(|stall| self.last_heard(server).is_some_and(|at| at >= stall))
    }

    /// Returns for each server whether it may hold items. With `by_quorum`, only a verdict or a
    /// leave message excludes a server. Without it, a server that does not answer this node is
    /// excluded too.
    pub(crate) fn usable_servers(&self, cx: &Ctx, by_quorum: bool) -> Vec<bool> {
        if by_quorum { self.live_servers(cx) } else { self.reachable_servers(cx) }
    }

    /// Returns for each server whether it has neither been declared down nor left.
    pub(crate) fn live_servers(&self, cx: &Ctx) -> Vec<bool> {
        (0..cx.config.servers.len()).map(|server| self.view.is_live(server)).collect()
    }

    /// Returns for each server whether it is this node, or answers this node.
    pub(crate) fn reachable_servers(&self, cx: &Ctx) -> Vec<bool> {
        let servers = 0..cx.config.servers.len();
        servers.map(|server| server == cx.config.me || !self.is_unreachable(server)).collect()
    }

    /// Returns the servers that count as up, although this node has neither heard them nor tested
    /// them yet. There are none in a cluster without a full mesh, where most are never heard.
    pub(crate) fn unheard_servers(&self, cx: &Ctx, now: Time) -> Vec<usize> {
        if !self.is_full_mesh(cx) {
            return Vec::new();
        }

        let mut unheard = self.up_others(cx);
        unheard.retain(|&server| {
            self.last_heard(server).is_none()
                && !self.is_unreachable(server)
                && !self.is_heard_indirectly(cx, server, now)
        });
        unheard
    }

    /// Records that a server was heard.
    pub(crate) fn note_heard(&mut self, server: usize, now: Time) {
        self.records.get_mut(server).last_heard = Some(now);
    }

    /// Returns when a server was heard last.
    pub(crate) fn last_heard(&self, server: usize) -> Option<Time> {
        self.records.get(server).last_heard
    }
}

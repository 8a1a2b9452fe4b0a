//! Handles reports that two daemons have this server's id, and lets one of them give way.
//!
//! A single member may belong to a copy of the cluster, with the same key and ids, that has reached
//! an address of this one. So this node does not believe one member while others accept it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use crate::base::limits;
use crate::base::time::Time;
use crate::config::translation::Translation;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::leaving::Leaving;
use crate::wire::message::Duplicate;

/// Members that have known another daemon with this id for longer, the address of that daemon, and
/// when they reported it.
#[derive(Debug, Default)]
pub(crate) struct Accusers(BTreeMap<usize, (SocketAddr, Time)>);

impl Accusers {
    pub(crate) fn translate(&mut self, to: &Translation) {
        let Self(accusers) = self;
        to.by_server(accusers);
    }
}

impl Membership {
    /// Takes in a report about another daemon with this id. The younger one gives way: this one if
    /// the other has been known for longer than this one runs, or if this one has never seen a
    /// quorum.
    pub(crate) fn on_duplicate(&mut self, cx: &mut Ctx, by: usize, word: Duplicate) {
        let known = Duration::from_millis(word.known_ms.into());
        cx.report_duplicate(cx.config.me, word.other);
        if known.is_zero() {
            cx.channel.refused.elsewhere.insert(cx.config.me, (word.other, cx.now, true));
            return;
        }
        if self.ever_had_quorum && cx.now.since(cx.started) >= known {
            return;
        }
        self.accusers.0.insert(by, (word.other, cx.now));
        self.weigh_accusers(cx);
    }

    /// Gives way to another daemon with this id, unless a member that does not report it has
    /// accepted this one. During startup, this takes reports by a quorum of voters. Until it is
    /// decided, this node takes nothing.
    pub(crate) fn weigh_accusers(&mut self, cx: &mut Ctx) {
        self.accusers.0.retain(|_, (_, at)| cx.now.since(*at) <= limits::DUPLICATE_MEMORY);
        let Some((other, _)) = self.accusers.0.values().next().copied() else { return };
        let voters = self.accusers.0.keys().filter(|server| cx.config.voters.contains(server)).count();
        let young = cx.now.since(cx.started) < cx.grace();
        if self.is_accepted(cx.now) || young && voters < cx.config.quorum {
            return;
        }
        self.accusers.0.clear();
        match &mut self.leaving {
            Some(leaving) => leaving.refused = leaving.refused.or(Some(other)),
            // This node releases its items, but must not say goodbye in the name of the other
            // daemon.
            None => self.leaving = Some(Leaving { refused: Some(other), ..Leaving::default() }),
        }
        cx.news.items = true;
        for server in cx.others() {
            self.drop_case(cx, server);
        }
    }

    /// Returns whether a member that reports no other daemon has recently answered this one.
    pub(crate) fn is_accepted(&self, now: Time) -> bool {
        let lately = |at: Time| now.since(at) <= limits::DUPLICATE_MEMORY;
        self.records.all().any(|(server, record)| {
            !self.accusers.0.contains_key(&server) && record.proven.is_some_and(lately)
        })
    }
}

//! How new the other servers are. While a cluster is upgraded, flip writes nothing into the catalog
//! of its own accord that the oldest member cannot read.

use std::time::Duration;

use crate::catalog;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
#[cfg(doc)]
use crate::placement;
use crate::wire::message::{Level, Message};

/// The first level at which servers leave items with their holders.
const STEADY: u16 = 2;
/// How long a server may take to say how new it is.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);

impl Membership {
    /// Tells a server how new this one is, and asks it for the same, until it has answered. By then
    /// it knows.
    pub(crate) fn ask_level(&self, cx: &mut Ctx, to: usize) {
        if self.records.of(to).level.is_none() {
            cx.send(to, &Message::Level(Level { level: catalog::LEVEL, want: true }));
        }
    }

    pub(crate) fn on_level(&mut self, cx: &mut Ctx, server: usize, stated: Level) {
        if self.records.at(server).level.replace(stated.level) != Some(stated.level) {
            cx.news.place = true;
        }
        if stated.want {
            cx.send(server, &Message::Level(Level { level: catalog::LEVEL, want: false }));
        }
    }

    /// Returns whether all members leave items with their holders ([`placement::place_steadily`]).
    /// One that has just come up has no time to say so, and is taken for a new one.
    pub(crate) fn places_steadily(&self, cx: &Ctx) -> bool {
        cx.others().filter(|server| self.view.is_up(*server)).all(|server| {
            match self.records.of(server).level {
                Some(level) => level >= STEADY,
                None => cx.now.since(self.view.get(server).since) < ANSWERED_WITHIN,
            }
        })
    }

    /// Returns whether a server is up and runs an older release than this node.
    pub(crate) fn is_older(&self, server: usize) -> bool {
        self.view.is_up(server) && self.records.of(server).level.is_none_or(|level| level < catalog::LEVEL)
    }
}

//! How new the other servers are. While a cluster is upgraded, flip writes nothing into the catalog
//! of its own accord that the oldest member cannot read.

use std::time::Duration;

use crate::catalog;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
#[cfg(doc)]
use crate::placement;
use crate::wire::message::{FeatureVersion, Message};

/// The first level at which servers leave items with their holders.
const STEADY_PLACEMENT_VERSION: u16 = 2;
/// How long a server may take to say how new it is.
const FEATURE_VERSION_TIMEOUT: Duration = Duration::from_secs(1);

impl Membership {
    /// Tells a server how new this one is, and asks it for the same, until it has answered. By then
    /// it knows.
    pub(crate) fn request_feature_version(&self, cx: &mut Ctx, to: usize) {
        if self.records.get(to).feature_version.is_none() {
            cx.send(to, &Message::Level(FeatureVersion { level: catalog::FEATURE_VERSION, want: true }));
        }
    }

    pub(crate) fn on_feature_version(&mut self, cx: &mut Ctx, server: usize, stated: FeatureVersion) {
        if self.records.get_mut(server).feature_version.replace(stated.level) != Some(stated.level) {
            cx.changes.needs_placement = true;
        }
        if stated.want {
            cx.send(server, &Message::Level(FeatureVersion { level: catalog::FEATURE_VERSION, want: false }));
        }
    }

    /// Returns whether all members leave items with their holders ([`placement::place_steadily`]).
    /// One that has just come up has no time to say so, and is taken for a new one.
    pub(crate) fn uses_steady_placement(&self, cx: &Ctx) -> bool {
        cx.others().filter(|server| self.view.is_up(*server)).all(|server| {
            match self.records.get(server).feature_version {
                Some(level) => level >= STEADY_PLACEMENT_VERSION,
                None => cx.now.since(self.view.get(server).since) < FEATURE_VERSION_TIMEOUT,
            }
        })
    }

    /// Returns whether a server is up and runs an older release than this node.
    pub(crate) fn runs_older_release(&self, server: usize) -> bool {
        self.view.is_up(server)
            && self.records.get(server).feature_version.is_none_or(|level| level < catalog::FEATURE_VERSION)
    }
}

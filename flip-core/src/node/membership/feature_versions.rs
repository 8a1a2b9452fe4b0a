//! Tracks the *feature version* of each other server: a number that says which messages and config
//! entries its release understands. Other parts ask here before they use a newer feature, so that a
//! rolling upgrade works. For example, flip makes no automatic change to the catalog that the
//! oldest member cannot read.
//!
//! Each ping carries a request for the version (`Message::Level`), until the server has answered.
//! The oldest releases never answer that request, so an unknown version can mean "not yet" or "too
//! old". `answers_below_version` tells the two apart.

use std::time::Duration;

use crate::catalog;
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::records::ServerRecord;
#[cfg(doc)]
use crate::placement;
use crate::wire::items::ITEM_MESSAGE_VERSION;
use crate::wire::message::{FeatureVersion, Message};

/// The first feature version with *steady placement*, the algorithm for assigning items to servers
/// that leaves items with their present holders.
const STEADY_PLACEMENT_VERSION: u16 = 2;
/// How long a server may take to send its feature version.
const FEATURE_VERSION_TIMEOUT: Duration = Duration::from_secs(1);

impl ServerRecord {
    pub(super) const fn forget_feature_version(&mut self) {
        self.feature_version = None;
        self.version_asked_since = None;
    }
}

impl Membership {
    /// Sends this node's feature version to a server and asks for that server's, unless it is known
    /// already. An answer implies that the server has received this node's version.
    pub(crate) fn request_feature_version(&mut self, cx: &mut Ctx, to: usize) {
        let record = self.records.get_mut(to);
        if record.feature_version.is_none() {
            record.version_asked_since.get_or_insert(cx.now);
            cx.send(to, &Message::Level(FeatureVersion { level: cx.voting.feature_version(), want: true }));
        }
    }

    /// Records the feature version of a server, and answers if the server asks for this node's.
    pub(crate) fn on_feature_version(&mut self, cx: &mut Ctx, server: usize, received: FeatureVersion) {
        let was_steady = self.supports_steady_placement(cx, server);
        let former_hash = self.content_hash_for(cx, server);
        let previous = self.records.get_mut(server).feature_version.replace(received.level);
        self.resend_digest_if_changed(cx, server, former_hash);

        let stays_steady = was_steady && self.supports_steady_placement(cx, server);
        // The version decides which placement algorithm the cluster uses. Nothing changes if the
        // server was rightly assumed to support the steady one.
        cx.changes.needs_placement |= previous != Some(received.level) && !stays_steady;

        if received.want {
            cx.send(
                server,
                &Message::Level(FeatureVersion { level: cx.voting.feature_version(), want: false }),
            );
        }
    }

    /// Returns whether all members leave items with their holders ([`placement::place_steadily`]).
    /// A member that has just come up and has not sent its version yet is assumed to support it.
    pub(crate) fn uses_steady_placement(&self, cx: &Ctx) -> bool {
        cx.others()
            .filter(|server| self.view.is_up(*server))
            .all(|server| self.supports_steady_placement(cx, server))
    }

    fn supports_steady_placement(&self, cx: &Ctx, server: usize) -> bool {
        match self.records.get(server).feature_version {
            Some(level) => level >= STEADY_PLACEMENT_VERSION,
            None => cx.now.since(self.view.get(server).since) < FEATURE_VERSION_TIMEOUT,
        }
    }

    /// Returns whether a server answers, and has a feature version below this one. The oldest
    /// releases state none: they answer a ping, but not the request that travels with it.
    pub(crate) fn answers_below_version(&self, server: usize, version: u16) -> bool {
        let record = self.records.get(server);
        let is_below = match record.feature_version {
            Some(level) => level < version,
            None => record.version_asked_since.is_some_and(|asked| {
                record.last_proven_alive.is_some_and(|answered| answered > asked + FEATURE_VERSION_TIMEOUT)
            }),
        };
        is_below && self.is_up_and_responsive(server)
    }

    /// Returns whether a server runs or is starting, and its feature version may still come. It
    /// will not come from a server that answers pings but ignores the request.
    pub(crate) fn awaits_feature_version(&self, server: usize) -> bool {
        self.records.get(server).feature_version.is_none()
            && !self.is_gone(server)
            && !self.answers_below_version(server, ITEM_MESSAGE_VERSION)
    }

    /// Returns whether a server is known to read and send the messages of [`crate::wire::items`].
    pub(crate) fn reads_item_messages(&self, server: usize) -> bool {
        self.has_feature_version(server, ITEM_MESSAGE_VERSION)
    }

    /// Returns whether a server is known to have at least this feature version.
    pub(crate) fn has_feature_version(&self, server: usize, version: u16) -> bool {
        self.records.get(server).feature_version >= Some(version)
    }

    /// Returns whether a server has stated a feature version below this one.
    pub(crate) fn has_stated_version_below(&self, server: usize, version: u16) -> bool {
        self.records.get(server).feature_version.is_some_and(|level| level < version)
    }

    /// Returns whether a server answers, and runs an older release than this node.
    pub(crate) fn runs_older_release(&self, cx: &Ctx, server: usize) -> bool {
        server != cx.config.me && self.answers_below_version(server, cx.voting.feature_version())
    }

    /// Returns whether a server is up, and is not known to understand two newer kinds of content in
    /// the catalog: host names of servers, and the state of `flip freeze`.
    pub(crate) fn may_lack_catalog_features(&self, server: usize) -> bool {
        self.view.is_up(server)
            && self.records.get(server).feature_version.is_none_or(|level| level < catalog::FEATURE_VERSION)
    }
}

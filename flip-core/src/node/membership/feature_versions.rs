//! Tracks the *feature version* of each other server, a number that tells its release. No rule
//! depends on it, because this release works with each peer that it supports in the same way. A
//! peer that is too old is still answered, or it would count as dead and lose its `keep` addresses.
//!
//! Each ping carries a request for the version (`Message::Level`), until the server has answered.

use std::time::Duration;

use crate::catalog::{FEATURE_VERSION, OLDEST_PEER_VERSION};
use crate::node::channel::ctx::Ctx;
use crate::node::membership::Membership;
use crate::node::membership::records::ServerRecord;
use crate::wire::message::{FeatureVersion, Message};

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
            cx.send(to, &Message::Level(FeatureVersion { level: FEATURE_VERSION, want: true }));
        }
    }

    /// Records the feature version of a server, and answers if the server asks for this node's.
    pub(crate) fn on_feature_version(&mut self, cx: &mut Ctx, server: usize, received: FeatureVersion) {
        let former_hash = self.content_hash_for(cx, server);
        self.records.get_mut(server).feature_version = Some(received.level);
        self.resend_digest_if_changed(cx, server, former_hash);

        if received.want {
            cx.send(server, &Message::Level(FeatureVersion { level: FEATURE_VERSION, want: false }));
        }
    }

    /// Returns whether a server answers, and has a feature version below this one. 0.1.0 may
    /// state none: it answers a ping, but not the request that travels with it.
    fn answers_below_version(&self, server: usize, version: u16) -> bool {
        let record = self.records.get(server);
        let is_below = match record.feature_version {
            Some(level) => level < version,
            None => record.version_asked_since.is_some_and(|asked| {
                record.last_proven_alive.is_some_and(|answered| answered > asked + FEATURE_VERSION_TIMEOUT)
            }),
        };
        is_below && self.is_up_and_responsive(server)
    }

    /// Returns whether a server has stated its version, or will not.
    pub(crate) fn knows_release(&self, server: usize) -> bool {
        self.records.get(server).feature_version.is_some()
            || !self.is_up_and_responsive(server)
            || self.answers_below_version(server, FEATURE_VERSION)
    }

    /// Returns whether a server answers, and runs an older release than this node.
    pub(crate) fn runs_older_release(&self, cx: &Ctx, server: usize) -> bool {
        server != cx.config.me && self.answers_below_version(server, FEATURE_VERSION)
    }

    /// Returns whether a server answers, and is too old for this node. Without a catalog none is:
    /// such a node of 0.1.5 states the version 3.
    pub(crate) fn is_unsupported(&self, cx: &Ctx, server: usize) -> bool {
        cx.voting.is_agreed()
            && server != cx.config.me
            && self.answers_below_version(server, OLDEST_PEER_VERSION)
    }

    pub(crate) fn unsupported_peers(&self, cx: &Ctx) -> impl Iterator<Item = usize> {
        cx.others().filter(|server| self.is_unsupported(cx, *server))
    }
}

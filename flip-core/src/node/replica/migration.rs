//! Decides when this node makes the edit of [`crate::catalog::migration`].
//!
//! The edit rewrites entries, so it waits for the latest edits, as the merge of a file does. The
//! servers of this release take turns in the order of the config, so that mostly one of them makes
//! it.

use std::time::Duration;

use super::{EditRequest, ReplicaManager, RequestedChange};
use crate::base::time::Time;
use crate::catalog::CatalogKey;
use crate::node::items::base::LowerLayers;

/// How much longer each server waits than the one before it.
const TURN_DELAY: Duration = Duration::from_secs(1);
/// The pause before the edit is tried again, if the catalog still lacks it.
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct MigrationState {
    /// Since when this node may make the edit, if that is its turn.
    ready_since: Option<Time>,
}

impl ReplicaManager {
    /// Takes the next step. `poll_file_merges` keeps calling this until the catalog has the edit.
    pub(super) fn poll_migration(&mut self, base: &mut LowerLayers) {
        let LowerLayers { cx, members, .. } = &*base;
        let replica = &mut self.replica;
        if !replica.catalog.needs_migration() || !members.has_quorum || members.leaving.is_some() {
            replica.migration.ready_since = None;
            return;
        }

        // A server without state learns only from its peers that the cluster is an older one. The
        // edit then has to start from the config with the pins.
        let up = members.up_others(cx);
        if !replica.catalog.is_inherited && up.iter().any(|server| members.runs_older_release(cx, *server)) {
            replica.catalog.is_inherited = true;
            replica.applier.outdate([CatalogKey::Cluster]);
            return;
        }

        let earlier =
            up.iter().filter(|server| **server < cx.config.me && !members.runs_older_release(cx, **server));
        let turn_at =
            *replica.migration.ready_since.get_or_insert(cx.now) + TURN_DELAY * earlier.count() as u32;
        let knows_releases = up.iter().all(|server| members.knows_release(*server));
        if cx.now < turn_at || !knows_releases || !self.has_latest_edits(base, turn_at) {
            return;
        }

        let now = base.cx.now;
        self.replica.migration.ready_since = Some(now + RETRY_DELAY);
        self.replica.queued.requests.push_back(EditRequest::internal(RequestedChange::Migration, now));
    }
}

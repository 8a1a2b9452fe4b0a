//! Decides whether entries that etcd lacks were removed on purpose, or lost with its data.
//!
//! An etcd that was wiped or restored may have the same cluster id, and other clients soon bring
//! its revision back to where it was. So a loss that was seen lasts until no entry is missing, also
//! across a restart of the daemon.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use flip_systems::internal::etcd::{PoolListing, Revision};

pub(super) struct DataLossDetector {
    /// etcd's revision at the last poll that showed no sign of a loss.
    last_complete: Option<Revision>,
    has_seen_loss: bool,
    /// An empty file, which exists while the loss lasts.
    marker: PathBuf,
}

impl DataLossDetector {
    pub(super) fn new(server_dir: &Path, system: &str) -> Self {
        let marker = server_dir.join(format!("pool-lost-{system}"));
        Self { last_complete: None, has_seen_loss: marker.exists(), marker }
    }

    /// Returns whether the entries that a listing lacks count as lost. Before the first good poll,
    /// only an empty listing shows that.
    pub(super) fn suspects_loss(&self, listing: &PoolListing) -> bool {
        self.has_seen_loss
            || self.last_complete.map_or(listing.addresses.is_empty(), |before| !listing.at.follows(before))
    }

    pub(super) fn on_loss(&mut self) {
        if !std::mem::replace(&mut self.has_seen_loss, true)
            && let Err(error) = File::create(&self.marker)
        {
            tracing::warn!("cannot create {}: {error}", self.marker.display());
        }
    }

    pub(super) fn on_complete(&mut self, at: Revision) {
        self.last_complete = Some(at);
        if std::mem::take(&mut self.has_seen_loss) {
            // A marker that stays only keeps addresses.
            let _ = fs::remove_file(&self.marker);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(addresses: &[&str], cluster: u64, revision: u64) -> PoolListing {
        PoolListing {
            addresses: addresses.iter().map(|address| (address.parse().unwrap(), None)).collect(),
            at: Revision { cluster, revision },
            ..PoolListing::default()
        }
    }

    #[test]
    fn what_a_database_has_lost_is_not_removed() {
        let dir = tempfile::tempdir().unwrap();
        let mut detector = DataLossDetector::new(dir.path(), "ip");
        assert!(!detector.suspects_loss(&listing(&["10.0.0.9"], 7, 1)));
        assert!(detector.suspects_loss(&listing(&[], 7, 1)), "an empty one at the start");

        detector.on_complete(Revision { cluster: 7, revision: 20 });
        assert!(!detector.suspects_loss(&listing(&[], 7, 21)), "the last one was removed");
        assert!(detector.suspects_loss(&listing(&["10.0.0.9"], 7, 19)), "an old backup");
        assert!(detector.suspects_loss(&listing(&["10.0.0.9"], 8, 21)), "another database");
    }

    #[test]
    fn a_loss_outlasts_later_revisions_and_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let restarted = || DataLossDetector::new(dir.path(), "ip");
        let caught_up = listing(&["10.0.0.9"], 7, 30);

        let mut detector = restarted();
        detector.on_complete(Revision { cluster: 7, revision: 20 });
        detector.on_loss();
        assert!(detector.suspects_loss(&caught_up) && restarted().suspects_loss(&caught_up));

        detector.on_complete(caught_up.at);
        assert!(!detector.suspects_loss(&caught_up) && !restarted().suspects_loss(&caught_up));
    }
}

//! Decides which of two bases is the cluster's. The *base* is the
//! cluster's first config file, into which all later files are merged.
//!
//! A server without state starts with its own file as the base, which may be an old copy or a new
//! edit. When it meets servers with another base, the base that has been in use longer wins:
//!
//! 1. Each side writes a *claim* into the catalog (`base_claim`). The claim is a note, which is
//!    copied to all servers whatever their base. Its name is `base HASH`, and its text is the time
//!    (in ms) at which the side got that base.
//! 2. A server that sees an earlier claim than its own adopts that base (`prefers_base`).

use crate::catalog::edit::Edit;
use crate::catalog::entry::CatalogKey;
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;

const BASE_PREFIX: &str = "base ";

impl Catalog {
    /// Returns the edit that records since when this server has its base, if another server has a
    /// different one and no earlier time is recorded.
    pub(crate) fn base_claim(&self) -> Option<Edit> {
        if self.file_conflicts().is_empty() {
            return None;
        }

        let since = self.loaded_file()?.since;
        let hash = self.file().hash;
        if self.claimed_base_time(hash).is_some_and(|claimed| claimed <= since) {
            return None;
        }
        Some(Edit::SetNote { name: base_note_name(hash), text: Some(since.to_string()) })
    }

    /// Returns whether another server's base of the same version, which has this hash, replaces
    /// this server's base.
    pub(crate) fn prefers_base(&self, their_hash: u64, local: &LocalSettings) -> bool {
        let own_hash = self.file().hash;
        if their_hash == own_hash {
            return false;
        }
        let Some(their_time) = self.claimed_base_time(their_hash) else { return false };

        // `self.file()` is the base. Its age is known from a claim, or from `loaded_file`, the
        // record of the file that this server has loaded. The earlier time counts, and the hash
        // breaks a tie.
        let own_times = [self.claimed_base_time(own_hash), self.loaded_file().map(|loaded| loaded.since)];
        match own_times.into_iter().flatten().min() {
            Some(own_time) => (their_time, their_hash) < (own_time, own_hash),
            // This server knows no time for its own base. If its own file lists the servers,
            // it yields to the claim. Otherwise it has joined and got its base
            // from the cluster. It then waits for the claims of both bases, because the first claim
            // to arrive may be a newcomer's.
            None => local.lists_servers,
        }
    }

    /// Returns the earliest time, in milliseconds, from which some server is known to have had the
    /// base with this hash.
    pub(super) fn claimed_base_time(&self, hash: u64) -> Option<u64> {
        self.read_note(&CatalogKey::note(&base_note_name(hash)))
    }

    /// Returns the latest time that any claim of a base names.
    pub(super) fn latest_claimed_base_time(&self) -> Option<u64> {
        self.notes_with_prefix(BASE_PREFIX).into_iter().filter_map(|note| self.read_note(note)).max()
    }
}

fn base_note_name(hash: u64) -> String {
    format!("{BASE_PREFIX}{hash:016x}")
}

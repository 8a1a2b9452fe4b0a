//! The config file that this server loaded last. The next file counts
//! only as far as it differs from this one. Each server keeps its own copy in its state dir:
//!
//! ```text
//! flip loaded 1
//! {"version":0,"base":{"version":0,"hash":123},"since":456,"fresh":true}
//! the cluster-wide part of the file, as JSON
//! ```
//!
//! The *base* is the cluster's first file, into which all later files are merged. The catalog holds
//! it as its file layer, `catalog.file()`. In the header above, `version` is that of the loaded
//! file, and `base` identifies the base into which it was merged.
//!
//! A server that starts without state takes its own file for the base. If it then meets servers
//! with another base of the same version, each side writes into the catalog the time at which it
//! got its base (`since`), and the earlier time wins (`base_claims.rs`). If this server's base
//! loses, the loaded file has to be merged again, into the winning base.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::catalog::file::FileLayer;
use crate::catalog::local::LocalSettings;
use crate::catalog::store::Catalog;

const MAGIC: &str = "flip loaded 1\n";

/// The cluster's part of the file that this server loaded last.
#[derive(Clone, Debug)]
pub(crate) struct LoadedFile {
    pub(crate) file: FileLayer,
    base: Base,
    /// Since when this server has that base, in milliseconds.
    pub(super) since: u64,
    /// True if no earlier release had run the catalog (`catalog::migration`).
    is_fresh: bool,
}

/// The file layer into which a file was merged.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Base {
    version: u64,
    hash: u64,
}

#[derive(Deserialize, Serialize)]
struct Header {
    version: u64,
    base: Base,
    since: u64,
    #[serde(default)]
    fresh: bool,
}

impl LoadedFile {
    /// Returns the record of a file that this server merges now. The core has no wall clock, so the
    /// server's `generation`, which grows with each start, stands for the time.
    pub(crate) fn new(file: FileLayer, catalog: &Catalog, generation: u64) -> Self {
        let base = Base { version: catalog.file().version, hash: catalog.file().hash };
        // `since` is chosen once for a base, and later files keep it. It is put after all times
        // that the catalog has for any base, so that a newcomer whose clock is behind cannot make
        // its own file win against the cluster's base.
        let after_others = catalog.latest_claimed_base_time().map_or(0, |since| since.saturating_add(1));
        let since = catalog.loaded_file().map_or(generation.max(after_others), |loaded| loaded.since);
        Self { file, base, since, is_fresh: catalog.is_fresh() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let header =
            Header { version: self.file.version, base: self.base, since: self.since, fresh: self.is_fresh };
        format!("{MAGIC}{}\n{}", json!(header), self.file.text).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, text) = str::from_utf8(bytes).ok()?.strip_prefix(MAGIC)?.split_once('\n')?;
        let Header { version, base, since, fresh } = serde_json::from_str(header).ok()?;
        let file = FileLayer::from_text(version, text).filter(|file| !file.is_empty())?;
        Some(Self { file, base, since, is_fresh: fresh })
    }

    /// Returns whether the file was merged into a base that has lost against `base`, the present
    /// one. Only bases of the same version compete, so a base of another version does not count.
    pub(crate) const fn was_merged_into_other_base(&self, base: &FileLayer) -> bool {
        self.base.version == base.version && self.base.hash != base.hash
    }
}

impl Catalog {
    /// Returns the file that this server has merged into this catalog last.
    pub(crate) fn loaded_file(&self) -> Option<&LoadedFile> {
        self.own_files.loaded.as_ref().filter(|loaded| !loaded.was_merged_into_other_base(self.file()))
    }

    /// Returns whether no earlier release has run this catalog here.
    #[doc(hidden)]
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        // A migrated catalog looks the same in both cases, so only the record can tell.
        let was_fresh = self.loaded_file().is_some_and(|loaded| loaded.is_fresh);
        !self.is_inherited || (was_fresh && !self.needs_migration())
    }

    /// Adds the content of the state dir's file `loaded`. A damaged one counts as none, so all keys
    /// of the next config file count.
    #[doc(hidden)]
    pub fn restore_loaded_file(&mut self, bytes: &[u8], local: &LocalSettings) {
        self.own_files.loaded = LoadedFile::decode(bytes)
            .map(|loaded| LoadedFile { file: loaded.file.localized(local), ..loaded });

        // A new cluster may be restarted before it has had a quorum for its migration.
        if self.needs_migration() && self.loaded_file().is_some_and(|loaded| loaded.is_fresh) {
            self.is_inherited = false;
        }
    }

    /// Returns whether 0.1.5 has run this server, and has ignored the file for its lower `version`.
    /// The file then counts as loaded, or its old values would come back.
    pub(crate) fn was_ignored(&self, file: &FileLayer) -> bool {
        self.is_inherited && self.loaded_file().is_none() && file.version < self.file().version
    }

    /// Returns whether a file has the same content as the one that this server loaded last.
    pub(crate) fn has_loaded(&self, file: &FileLayer) -> bool {
        self.loaded_file()
            .is_some_and(|loaded| loaded.file.text == file.text && loaded.file.version == file.version)
    }
}

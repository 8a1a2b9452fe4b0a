//! The file that a server loaded last, and its form in the state dir: a line that names the format,
//! a line of JSON with the numbers, and the text of the file's layer.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::catalog::file::{FileLayer, LocalSettings};
use crate::catalog::store::Catalog;

const MAGIC: &str = "flip loaded 1\n";

/// The cluster's part of the file that this server loaded last.
#[derive(Clone, Debug)]
pub(crate) struct LoadedFile {
    pub(crate) file: FileLayer,
    base: Base,
    /// Since when this server has that base, in milliseconds.
    pub(super) since: u64,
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
}

impl LoadedFile {
    /// Returns the record of a file that a server merges now. Its generation stands for the time.
    pub(crate) fn new(file: FileLayer, catalog: &Catalog, generation: u64) -> Self {
        let base = Base { version: catalog.file().version, hash: catalog.file().hash };
        // A newcomer whose clock is wrong must not outbid those that were there before it.
        let after_others = catalog.newest_base_since().map_or(0, |since| since.saturating_add(1));
        let since = catalog.loaded_file().map_or(generation.max(after_others), |loaded| loaded.since);
        Self { file, base, since }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let header = Header { version: self.file.version, base: self.base, since: self.since };
        format!("{MAGIC}{}\n{}", json!(header), self.file.text).into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (header, text) = str::from_utf8(bytes).ok()?.strip_prefix(MAGIC)?.split_once('\n')?;
        let Header { version, base, since } = serde_json::from_str(header).ok()?;
        let file = FileLayer::from_text(version, text).filter(|file| !file.is_empty())?;
        Some(Self { file, base, since })
    }

    /// Returns whether the file was merged into a base that has turned out not to be the cluster's.
    pub(crate) const fn has_lost_its_base(&self, base: &FileLayer) -> bool {
        self.base.version == base.version && self.base.hash != base.hash
    }
}

impl Catalog {
    /// Returns the file that this server has merged into this catalog last.
    pub(crate) fn loaded_file(&self) -> Option<&LoadedFile> {
        self.own_files.loaded.as_ref().filter(|loaded| !loaded.has_lost_its_base(self.file()))
    }

    /// Adds the content of the state dir's file `loaded`. A damaged one counts as none, so all keys
    /// of the next config file count.
    #[doc(hidden)]
    pub fn restore_loaded_file(&mut self, bytes: &[u8], local: &LocalSettings) {
        self.own_files.loaded = LoadedFile::decode(bytes)
            .map(|loaded| LoadedFile { file: loaded.file.localized(local), ..loaded });
    }

    /// Returns whether a file has the same content as the one that this server loaded last.
    pub(crate) fn has_loaded(&self, file: &FileLayer) -> bool {
        self.loaded_file()
            .is_some_and(|loaded| loaded.file.text == file.text && loaded.file.version == file.version)
    }
}

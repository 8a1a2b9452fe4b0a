//! The replicated catalog: the cluster's servers, systems, items and settings, as entries that
//! every server stores and that any server can change.
//!
//! ```text
//!  config file ──► file ─┐
//!  edits ──► change ─────┼─► store (merges) ──► compose ──► config::load ──► Config
//!  other servers, disk ──┘                       ▲ the local keys of the server's own file
//! ```
//!
//! If only a few items changed, `composed` loads those alone.
//!
//! It has two layers. The **file layer** is the content of a config file: one whole set with a
//! `version`. The highest version is in effect everywhere. Above it are **records**, one for each
//! key that an edit changed. The last writer wins, by a stamp. A record that changes or hides an
//! entry of the file is bound to the file's version and expires with it. A record of an entry that
//! an edit added stays until an edit removes it. Concurrent changes of different settings of one
//! entry are merged (`patches`).
//!
//! With `"reload": "merge"`, the file layer stays the cluster's first file, and later files become
//! records (`merge`).

pub(crate) mod balance;
mod bootstrap;
mod carry_over;
mod change;
mod compare;
mod compose;
mod composed;
mod dangling;
#[doc(hidden)]
pub mod disk;
mod edit;
mod entry;
mod export;
mod file;
mod forgotten;
#[doc(hidden)]
pub mod homes;
mod list;
mod merge;
mod patches;
mod plain_items;
mod records;
mod replace_warnings;
mod startup;
mod store;
mod votes;

#[cfg(test)]
mod tests;

/// Incremented by each release that accepts entries which the previous one rejects. Servers
/// announce it to each other.
pub const FEATURE_VERSION: u16 = 3;

pub use crate::aliases::catalog::*;
pub use crate::config::{LOCAL_KEYS, VOTES};
pub use bootstrap::BootstrapSettings;
pub(crate) use carry_over::History;
pub use change::{CatalogTransaction, HOME};
pub use compare::{EntryChanges, FileChange};
pub(crate) use compare::{PER_HOST_INTERFACE_HINT, describe_changes_by_server};
pub(crate) use compose::EntryWarning;
pub use compose::{InvalidCatalog, config, script_names};
pub use composed::ComposedConfig;
pub use edit::Edit;
pub(crate) use entry::HomeKey;
pub use entry::{COUNT_MAX, CatalogEntry, CatalogKey, CatalogRecord, LamportStamp};
pub(crate) use file::LibrarySettings;
pub use file::{FileLayer, LocalSettings, ResolvedScript, open};
pub(crate) use forgotten::{AUTOMATIC_WRITER, joining_entry};
pub use list::{
    ConflictingEntry, EntryOrigin, ListedFileConflict, ListedItem, ListedServer, ListedSystem, ListedValue,
    Listing,
};
#[doc(hidden)]
pub use merge::{FileRefusal, MergePreview, MergeScope};
pub(crate) use merge::{LoadedFile, MergePlan};
pub use records::BUCKETS;
pub(crate) use records::bucket;
#[doc(hidden)]
pub use replace_warnings::ReplaceWarning;
pub use startup::{StartupState, check_file, is_removed_from_cluster, load_at_start};
pub use store::{Catalog, CatalogDigest, FileMerge};
pub(crate) use votes::{VoterSnapshot, is_desired_vote, spare_vote_note};

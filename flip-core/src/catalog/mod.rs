//! The replicated catalog: the cluster's servers, systems, items and settings, as entries that
//! every server stores and that any server can change. This module has the data and the pure
//! functions on it. `node::replica` decides when a change is written and sent.
//!
//! The catalog has two layers:
//!
//! - The **file layer** is the cluster-wide part of a config file. It is replaced as a whole, and
//!   the layer with the highest `version` is in effect everywhere.
//! - Above the file layer are **records**, one for each key that an edit has changed. Of two
//!   records for one key, the record with the later Lamport stamp wins. A record that changes or
//!   hides an entry of the file is *bound* to the file's version, and expires when a higher version
//!   takes effect. A record that adds an entry stays until an edit removes the entry.
//!
//! The file layer stays the cluster's first file, and later files become
//! records (`merge`).
//!
//! A change becomes a running config in three steps:
//!
//! 1. `file` turns a config file into a file layer, and `apply_edit` turns an edit into records.
//! 2. `store` merges these with the layers and records from other servers and from the disk.
//!    `patches` merges concurrent changes of different settings of one entry.
//! 3. `compose` builds a `Config` from the result and from the local settings in this server's own
//!    file. If only a few items have changed, `composed` updates the previous config instead.

mod apply_edit;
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
mod edit_checks;
mod effective;
mod entry;
mod export;
mod file;
mod forgotten;
#[doc(hidden)]
pub mod homes;
mod list;
mod local;
mod merge;
pub(crate) mod merged_file;
pub(crate) mod migration;
mod patches;
mod plain_items;
mod records;
mod startup;
mod store;
mod votes;

#[cfg(test)]
mod tests;

/// The number by which servers tell each other their release.
pub const FEATURE_VERSION: u16 = 10;
/// The oldest release that this one works with.
pub const OLDEST_PEER: &str = "0.1.5";
/// The feature version of [`OLDEST_PEER`].
pub(crate) const OLDEST_PEER_VERSION: u16 = 9;

pub use crate::config::{LOCAL_KEYS, VOTES};
pub use apply_edit::HOME;
pub use bootstrap::BootstrapSettings;
pub(crate) use carry_over::History;
pub use change::CatalogTransaction;
pub use compare::EntryChanges;
pub(crate) use compose::EntryWarning;
#[doc(hidden)]
pub use compose::stored_programs;
pub use compose::{InvalidCatalog, config, script_names};
pub(crate) use composed::ComposedConfig;
pub use edit::Edit;
pub(crate) use entry::HomeKey;
pub use entry::{COUNT_MAX, CatalogEntry, CatalogKey, CatalogRecord, LamportStamp};
pub use file::FileLayer;
pub(crate) use forgotten::{AUTOMATIC_WRITER, entry_with_address};
pub use list::{
    ConflictingEntry, EntryOrigin, ListedFileConflict, ListedItem, ListedServer, ListedSystem, ListedValue,
    Listing,
};
pub(crate) use local::LibrarySettings;
pub use local::{LocalSettings, ResolvedScript, open};
#[cfg(feature = "sweeps")]
pub(crate) use merge::UNKNOWN_ORDER;
#[doc(hidden)]
pub use merge::{FileRefusal, MergePreview, MergeScope};
pub(crate) use merge::{LoadedFile, MergePlan, describe_differences, describe_effect};
pub use records::BUCKETS;
pub(crate) use records::bucket;
#[doc(hidden)]
pub use startup::{StartupState, is_removed_from_cluster, load_at_start};
pub use store::{Catalog, CatalogDigest, FileMerge};
pub(crate) use votes::{is_desired_vote, spare_vote_note, vote_note_keys};

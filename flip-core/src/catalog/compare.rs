//! Names the *entries* (servers, systems, items and the cluster's settings) that a change adds,
//! removes or alters.

mod describe;
mod other_files;

pub(super) use self::describe::format_names;

/// Changes of entries, by their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryChanges {
    /// Entries that the file has and the cluster does not.
    pub added: Vec<String>,
    /// Entries that would be gone.
    pub removed: Vec<String>,
    /// Entries with other values, and the settings that differ.
    pub changed: Vec<String>,
}

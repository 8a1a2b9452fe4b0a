//! Tracks the servers whose config file has the same `version` as this server's, but other content.
//! Neither file replaces the other, so an operator has to choose. To show the operator how they
//! differ, this server fetches the other file once. `node::replica::exchange` calls these steps:
//!
//! 1. A summary of another server's catalog shows the conflict (`record_file_conflict`).
//! 2. This server asks for the file (`should_fetch_file_of`), and keeps it (`record_file_of`).
//! 3. The conflict ends when either server gets another file.

use super::Catalog;
use crate::base::id::ServerHash;
use crate::base::limits;
use crate::base::sorted_map::SortedMap;
use crate::catalog::file::FileLayer;

/// Another server's file of the same version.
#[derive(Clone, Debug)]
pub(crate) struct ConflictingFile {
    pub(crate) hash: u64,
    /// None until that server has sent it.
    pub(crate) file: Option<FileLayer>,
    /// True if that server has answered a request for the file with this hash. It is not asked
    /// again, also if the answer lacked the file.
    answered: bool,
}

impl Catalog {
    /// Returns the servers whose file has the same version and other content.
    pub(crate) const fn file_conflicts(&self) -> &SortedMap<ServerHash, ConflictingFile> {
        &self.file_conflicts
    }

    /// Records that a server has a conflicting file with this hash. Returns false if that was
    /// known.
    pub(crate) fn record_file_conflict(&mut self, server: ServerHash, hash: u64) -> bool {
        if self.file_conflicts.get(&server).is_some_and(|other| other.hash == hash) {
            return false;
        }

        // Another server may have sent the same file already.
        let same = self.file_conflicts.values().find(|other| other.hash == hash);
        let file = same.and_then(|other| other.file.clone());
        self.file_conflicts.insert(server, ConflictingFile { hash, file, answered: false });
        true
    }

    /// Returns whether this server should ask another one for its file, to show the operator how
    /// the two differ.
    pub(crate) fn should_fetch_file_of(&self, server: ServerHash) -> bool {
        let known = self.file_conflicts.values().filter(|other| other.file.is_some()).count();
        let other = self.file_conflicts.get(&server);
        other.is_some_and(|other| other.file.is_none() && !other.answered)
            && known < limits::MAX_PEER_CONFIG_FILES
    }

    /// Stores the conflicting file of a server; none if its response had no file.
    pub(crate) fn record_file_of(&mut self, server: ServerHash, file: Option<FileLayer>) {
        let Some(other) = self.file_conflicts.get_mut(&server) else { return };
        other.answered = true;
        if let Some(file) = file
            && file.hash == other.hash
        {
            other.file = Some(file);
        }
    }

    /// Clears the conflict with a server that now has the same file, or one of another version.
    pub(crate) fn clear_file_conflict(&mut self, server: ServerHash) {
        self.file_conflicts.remove(&server);
    }
}

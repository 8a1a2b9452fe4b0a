//! The file `voters`: this server's state in the agreement on which servers vote.
//!
//! The file counts only if the two generation files have a *mark*. Without the mark, 0.1.0 has run
//! last, which changes the voters without this file.

use std::io;
use std::path::Path;

use flip_core::internal::stored::StoredVoterState;

use super::generation::GENERATION_FILES;
use super::{Context, StateDir, read_file};

pub(super) const FILE_NAME: &str = "voters";
/// The mark: an empty line after the number, which every release ignores.
pub(super) const GENERATION_MARK: &str = "\n\n";
/// The largest file that is read. A longer one counts as damaged.
const MAX_FILE_LEN: usize = 1 << 20;

/// Reads the state in a server's folder without its lock, and changes nothing.
pub fn peek_voter_state(dir: &Path) -> io::Result<StoredVoterState> {
    let mut generations = Vec::new();
    for name in GENERATION_FILES {
        generations.extend(read_file(dir, name, 64)?);
    }

    if generations.iter().any(|content| content.ends_with(GENERATION_MARK.as_bytes())) {
        return Ok(read_file(dir, FILE_NAME, MAX_FILE_LEN)?
            .map_or(StoredVoterState::Empty, StoredVoterState::Written));
    }
    Ok(if generations.is_empty() { StoredVoterState::Empty } else { StoredVoterState::Listed })
}

impl StateDir {
    /// Reads the state of the previous run. Call it before this run's generation is stored.
    pub fn load_voter_state(&self) -> io::Result<StoredVoterState> {
        let state = peek_voter_state(&self.dir)?;
        if matches!(state, StoredVoterState::Written(_)) {
            return Ok(state);
        }

        // This run is about to store its generation with the mark, which would make an outdated
        // file count again. So the file is removed first. Storing the generation syncs the folder,
        // and so makes the removal durable.
        let path = self.dir.join(FILE_NAME);
        // A read-only disk refuses the removal even if there is no such file, which is no error.
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
            && path.exists()
        {
            return Err(error).with_context(|| format!("cannot remove the outdated file {}", path.display()));
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_is_void_after_an_older_release_has_run() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let start = |generation| {
            let stored = state.load_voter_state().unwrap();
            state.store_generation(generation).unwrap();
            stored
        };
        assert_eq!(start(1), StoredVoterState::Empty);
        state.write(FILE_NAME, b"state").unwrap();
        assert_eq!(start(2), StoredVoterState::Written(b"state".to_vec()));

        for name in GENERATION_FILES {
            let marked = state.read(name, 64).unwrap().unwrap();
            assert_eq!(flip_core::internal::stored::generation(&marked), Ok(2), "as older releases read it");
            state.write(name, b"3\n").unwrap();
        }
        assert_eq!(start(4), StoredVoterState::Listed);
        assert_eq!(start(5), StoredVoterState::Empty, "the outdated state must not come back");
    }
}

//! The file `voters`: this server's state in the agreement on which servers vote.
//!
//! After a downgrade and another upgrade, this file is outdated: an older release neither reads nor
//! updates it, and may change the voters without it.
//!
//! The two generation files reveal that case, because every release rewrites them when it starts.
//! This release appends a *mark* to the generation, and an older one does not. So the file `voters`
//! counts only if the mark is there.

use std::io;

use flip_core::internal::stored::StoredVoterState;

use super::generation::GENERATION_FILES;
use super::{Context, StateDir};

pub(super) const FILE_NAME: &str = "voters";
/// The mark: an empty line after the number, which every release ignores.
pub(super) const GENERATION_MARK: &str = "\n\n";
/// The largest file that is read. A longer one counts as damaged.
const MAX_FILE_LEN: usize = 1 << 20;

impl StateDir {
    /// Reads the state of the previous run. Call it before this run's generation is stored.
    pub fn load_voter_state(&self) -> io::Result<StoredVoterState> {
        let mut generations = Vec::new();
        for name in GENERATION_FILES {
            if let Some(content) = self.read(name, 64)? {
                generations.push(content);
            }
        }

        let is_marked = generations.iter().any(|content| content.ends_with(GENERATION_MARK.as_bytes()));
        if is_marked {
            return Ok(match self.read(FILE_NAME, MAX_FILE_LEN)? {
                Some(bytes) => StoredVoterState::Written(bytes),
                None => StoredVoterState::Empty,
            });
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

        let has_run_before = !generations.is_empty();
        Ok(if has_run_before { StoredVoterState::Listed } else { StoredVoterState::Empty })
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

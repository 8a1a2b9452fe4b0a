//! Stores the cluster's flags. The servers tell each other the flags, so the file matters only if
//! all daemons restart at once.

use std::io;
use std::path::Path;

use flip_core::internal::stored::{MAX_FLAGS_FILE_LEN, StoredFlags};

use super::StateDir;
use super::disk::replace_file;

const FILE_NAME: &str = "marks";

/// Replaces the stored flags durably. If that fails, the other servers still know them.
pub(super) fn write(dir: &Path, flags: &StoredFlags) {
    if let Err(error) = replace_file(dir, FILE_NAME, &flags.to_bytes()) {
        tracing::error!(
            file = %dir.join(FILE_NAME).display(), %error,
            "cannot store the `drained` and `unclean` flags: free up disk space, or they will be lost if all \
             servers restart at once"
        );
    }
}

impl StateDir {
    /// Reads the flags of the previous run. A damaged file is renamed: the others know its content.
    pub fn load_flags(&self) -> io::Result<Option<StoredFlags>> {
        let Some(bytes) = self.read(FILE_NAME, MAX_FLAGS_FILE_LEN)? else { return Ok(None) };
        match StoredFlags::from_bytes(&bytes) {
            Ok(flags) => Ok(Some(flags)),
            Err(error) => {
                let aside = self.set_aside_damaged(FILE_NAME);
                tracing::warn!(
                    file = %self.dir.join(FILE_NAME).display(), set_aside = %aside.display(),
                    "cannot read the stored flags: {error}; recovering the `drained` and `unclean` flags \
                     from the other servers"
                );
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_kept_and_damage_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert_eq!(state.load_flags().unwrap(), None);
        let flags = StoredFlags::default();
        write(dir.path(), &flags);
        assert_eq!(state.load_flags().unwrap(), Some(flags));
        std::fs::write(dir.path().join(FILE_NAME), "flip marks 1\nx").unwrap();
        assert_eq!(state.load_flags().unwrap(), None);
        assert_eq!(std::fs::read_to_string(dir.path().join("marks.damaged.1")).unwrap(), "flip marks 1\nx");
        assert_eq!(state.load_flags().unwrap(), None, "once");
    }
}

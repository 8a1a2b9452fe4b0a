//! The cluster's keys on disk, in a file that only its owner may read. They can be changed while
//! the cluster runs, so they may differ from the key in the config.

use std::io;

use flip_core::internal::stored::{MAX_FILE_LEN, StoredKeys};

use super::{Context, StateDir};

impl StateDir {
    /// Replaces the stored keys durably.
    pub fn store_keys(&self, keys: &StoredKeys) -> io::Result<()> {
        let written = self.write("keys", &keys.to_bytes());
        written.with_context(|| format!("cannot store the keys in {}", self.dir.join("keys").display()))
    }

    /// Reads the keys of the previous run. A damaged file is renamed: the config still has its key,
    /// and the other servers know the rest.
    pub fn load_keys(&self) -> io::Result<Option<StoredKeys>> {
        let Some(bytes) = self.read("keys", MAX_FILE_LEN + 1)? else { return Ok(None) };
        match StoredKeys::from_bytes(&bytes) {
            Ok(keys) => Ok(Some(keys)),
            Err(error) => {
                let aside = self.set_aside_damaged("keys");
                tracing::warn!(
                    file = %self.dir.join("keys").display(), set_aside = %aside.display(),
                    "cannot read the stored keys: {error}; continuing with the configured key"
                );
                Ok(None)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use flip_core::config::ClusterKey;
    use flip_core::wire::ring::KeyRing;

    use super::*;

    #[test]
    fn keys_are_kept_from_others_and_damage_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert_eq!(state.load_keys().unwrap(), None);
        let key = ClusterKey([7; 32]);
        let keys = StoredKeys::new(&key, KeyRing::new(key.clone()).with(ClusterKey([8; 32])).unwrap());
        state.store_keys(&keys).unwrap();
        assert_eq!(state.load_keys().unwrap(), Some(keys));
        let mode = std::fs::metadata(dir.path().join("keys")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        std::fs::write(dir.path().join("keys"), "flip keys 1\n").unwrap();
        assert_eq!(state.load_keys().unwrap(), None);
        assert_eq!(std::fs::read_to_string(dir.path().join("keys.damaged.1")).unwrap(), "flip keys 1\n");
        assert_eq!(state.load_keys().unwrap(), None, "once");
    }
}

//! Reads and replaces the file with the catalog, before a node runs. The writes of a running node
//! go through `writer.rs`.
//!
//! A damaged catalog, or one of a later release, is renamed; the other servers still have its
//! content.

use std::io;

use flip_core::catalog::{Catalog, disk};
use flip_core::internal::stored::CorruptFile;

use super::{Context, StateDir};

/// The largest catalog that is read. A longer file counts as damaged.
const MAX_CATALOG_BYTES: usize = 512 << 20;
pub(super) const FILE_NAME: &str = "catalog";
/// The name of the copy of the config file that was last merged into the catalog. The next merge
/// compares with it to find what the file's author has changed.
pub const LOADED_FILE: &str = "loaded";

impl StateDir {
    /// Reads the catalog of the previous run. There is no log yet, so messages for the operator go
    /// into `notes`.
    pub fn load_catalog(&self, notes: &mut Vec<String>) -> io::Result<Option<Catalog>> {
        let path = self.dir.join(FILE_NAME);
        let Some(bytes) = self.read(FILE_NAME, MAX_CATALOG_BYTES + 1)? else { return Ok(None) };

        let read = if bytes.len() > MAX_CATALOG_BYTES { Err(CorruptFile) } else { disk::read(&bytes) };
        match read {
            Ok((catalog, is_torn)) => {
                if is_torn {
                    let file = path.display();
                    notes.push(format!("ignoring an incomplete write at the end of {file}"));
                }
                Ok(Some(catalog))
            }
            Err(error) => {
                let aside = self.set_aside_damaged(FILE_NAME);
                notes.push(format!(
                    "cannot load the stored catalog {}: {error}; moved it to {}; continuing with the config \
                     file and the catalog from the other servers",
                    path.display(),
                    aside.display()
                ));
                Ok(None)
            }
        }
    }

    /// Stores a catalog that came from a member, in place of the old one.
    pub fn store_catalog(&self, catalog: &Catalog) -> io::Result<()> {
        let stored = self.write(FILE_NAME, &disk::encode_file(catalog));
        stored.with_context(|| format!("cannot write {}", self.dir.join(FILE_NAME).display()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::mpsc;
    use std::time::Duration;

    use flip_core::catalog::{CatalogKey, CatalogRecord, LamportStamp};

    use super::*;
    use crate::state::StateWriter;

    fn entry(n: u64) -> (CatalogKey, CatalogRecord) {
        let stamp = LamportStamp { count: n, writer: 1 };
        let record = CatalogRecord { value: Some("\"x\"".into()), stamp, born: stamp, bound: None };
        (CatalogKey::Item("ip".into(), n.to_string()), record)
    }

    fn store(writer: &StateWriter, bytes: Vec<u8>, whole: bool) -> Result<(), String> {
        let (sender, receiver) = mpsc::channel();
        writer.store_catalog(bytes, whole, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap()
    }

    #[tokio::test]
    async fn a_flush_waits_for_a_slow_disk_but_not_for_ever() {
        let dir = tempfile::tempdir().unwrap();
        let writer = StateDir::open(dir.path()).unwrap().spawn_writer().unwrap();

        // The callback of an earlier write holds up the thread, as a slow disk would.
        let (resume, paused) = mpsc::channel();
        writer.store_catalog(Vec::new(), true, Box::new(move |_| paused.recv().unwrap()));
        writer.store_loaded_file(b"file".to_vec());
        assert!(!writer.flush_within(Duration::from_millis(10)).await);

        resume.send(()).unwrap();
        assert!(writer.flush_within(Duration::from_secs(60)).await);
        assert_eq!(std::fs::read(dir.path().join(LOADED_FILE)).unwrap(), b"file");
    }

    #[test]
    fn a_catalog_is_written_appended_to_and_read() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none());
        let writer = state.spawn_writer().unwrap();
        store(&writer, disk::frame(None, &Catalog::default(), vec![entry(1)]), false)
            .expect_err("there is nothing to append to");
        let mut catalog = Catalog::default();
        catalog.merge(entry(1).0, entry(1).1);
        store(&writer, disk::encode_file(&catalog), true).unwrap();
        store(&writer, disk::frame(None, &Catalog::default(), vec![entry(2)]), false).unwrap();
        catalog.merge(entry(2).0, entry(2).1);
        assert_eq!(state.load_catalog(&mut Vec::new()).unwrap().unwrap().digest(), catalog.digest());
        let mode = std::fs::metadata(dir.path().join(FILE_NAME)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);

        // A torn end is left out. Any other damage has the file renamed and kept.
        let bytes = std::fs::read(dir.path().join(FILE_NAME)).unwrap();
        std::fs::write(dir.path().join(FILE_NAME), &bytes[..bytes.len() - 3]).unwrap();
        assert_eq!(state.load_catalog(&mut Vec::new()).unwrap().unwrap().len(), 1);
        std::fs::write(dir.path().join(FILE_NAME), "flip catalog 9\n").unwrap();
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none());
        assert_eq!(
            std::fs::read_to_string(dir.path().join("catalog.damaged.1")).unwrap(),
            "flip catalog 9\n"
        );
        assert!(state.load_catalog(&mut Vec::new()).unwrap().is_none(), "once");
    }
}

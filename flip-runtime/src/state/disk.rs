//! Atomic replacement of files, and background threads for disk writes.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Replaces the file `name` in `dir` atomically and durably, with mode 0600. Returns the new file,
/// positioned at its end.
pub fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<File> {
    let temporary = dir.join(format!("{name}.new"));
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;

    std::fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()?;
    Ok(file)
}

/// Like [`replace_file`], for a file of one block, but without new disk space. The content goes
/// into the block of a spare file, and the two then swap their names.
#[cfg(target_os = "linux")]
pub(super) fn replace_in_place(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};

    let path = dir.join(name);
    let spare = dir.join(format!("{name}.spare"));
    overwrite(&spare, bytes)?;

    // The first write has no file to swap with, and some file systems cannot swap.
    let is_swapped = renameat_with(CWD, &spare, CWD, &path, RenameFlags::EXCHANGE).is_ok();
    if !is_swapped {
        std::fs::rename(&spare, &path)?;
        // The state is stored, so a disk that has no room for the next spare is no error yet.
        let _ = overwrite(&spare, bytes);
    }

    File::open(dir)?.sync_all()
}

#[cfg(not(target_os = "linux"))]
pub(super) fn replace_in_place(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    replace_file(dir, name, bytes).map(drop)
}

/// Writes a file without truncating it first, which would free its block.
#[cfg(target_os = "linux")]
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Starts a thread that passes jobs to `write` in order, and `None` after each `idle_interval`
/// without a job. The thread exits when the sender is dropped.
///
/// A disk can stall for minutes, for example during a snapshot, and the event loop must not.
pub fn spawn_writer<Job: Send + 'static>(
    name: &str,
    idle_interval: Duration,
    mut write: impl FnMut(Option<Job>) + Send + 'static,
) -> io::Result<mpsc::Sender<Job>> {
    let (sender, jobs) = mpsc::channel();
    let log = crate::log::queue::LogQueue::current();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        log.attach_thread();
        loop {
            match jobs.recv_timeout(idle_interval) {
                Ok(job) => write(Some(job)),
                Err(RecvTimeoutError::Timeout) => write(None),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    })?;
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_file_that_is_replaced_in_place_uses_the_same_two_inodes() {
        use std::os::unix::fs::MetadataExt;

        let dir = tempfile::tempdir().unwrap();
        let write = |content: &str| {
            replace_in_place(dir.path(), "file", content.as_bytes()).unwrap();
            assert_eq!(std::fs::read_to_string(dir.path().join("file")).unwrap(), content);
            ["file", "file.spare"].map(|name| dir.path().join(name).metadata().unwrap().ino())
        };

        let [first, second] = write("first, and long");
        assert_eq!(write("second"), [second, first]);
        assert_eq!(write("third"), [first, second]);
    }

    #[test]
    fn a_replaced_file_is_private_and_can_be_appended_to() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, "old and longer").unwrap();
        replace_file(dir.path(), "file", b"new").unwrap().write_all(b"er").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "newer");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
    }
}

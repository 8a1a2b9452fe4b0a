//! The records of earlier releases, in `tests/released/`.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the path of a file or folder of a release.
pub fn recorded(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(release).join(name)
}

/// Returns the text of a file of a release.
pub fn read(release: &str, name: &str) -> String {
    fs::read_to_string(recorded(release, name)).unwrap()
}

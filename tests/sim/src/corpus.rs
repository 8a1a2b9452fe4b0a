//! Cases that once failed, stored as explicit schedules: a seed gives another case when the swarm
//! changes.

use std::path::PathBuf;

use anyhow::Context;
use flip_core::sim::Violation;
use flip_core::sim::planted::{Bug, plant};

use crate::figures::side_by_side;
use crate::mode::Mode;
use crate::modes::{World, WorldCase};

/// One file of the corpus.
pub struct Entry {
    /// The name of the file, without its extension.
    pub name: String,
    /// The case in the file.
    pub case: WorldCase,
}

/// Reads all entries, in the order of their names.
///
/// # Errors
/// When the folder or a file cannot be read, or a file is no case.
pub fn corpus() -> anyhow::Result<Vec<Entry>> {
    let dir: PathBuf = [env!("CARGO_MANIFEST_DIR"), "..", "corpus", "sim"].iter().collect();
    let mut entries = Vec::new();
    let files =
        std::fs::read_dir(&dir).with_context(|| format!("cannot read the corpus {}", dir.display()))?;
    for file in files {
        let path = file?.path();
        if path.extension().is_none_or(|ending| ending != "json") {
            continue;
        }
        let case = WorldCase::read(&path)?;
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        entries.push(Entry { name, case });
    }
    entries.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(entries)
}

/// Runs the cases on `jobs` threads, perhaps with a planted bug. Returns a line for each that
/// fails.
#[must_use]
pub fn failures_in(corpus: &[Entry], world: &World, bug: Option<Bug>, jobs: usize) -> Vec<String> {
    let failures = side_by_side(corpus.len() as u64, jobs, |at| {
        let Entry { name, case } = &corpus[at as usize];
        plant(bug);
        let Violation { promise, what, .. } = world.attempt(case, false).violations.into_iter().next()?;
        Some(format!("FAILED --case tests/corpus/sim/{name}.json: {promise}: {what}"))
    });
    failures.into_iter().flatten().collect()
}

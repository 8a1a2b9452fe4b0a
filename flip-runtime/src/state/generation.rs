//! Stores the *generation* (SWIM's incarnation number), which tells the runs of one server apart
//! and must grow with each start. It is the wall clock in milliseconds, or the stored generation
//! plus one if that is larger.
//!
//! - With its disk, each start has a larger generation than all before, whatever the clock says.
//!   The number is stored twice, so that this also holds if one of the files is damaged or missing.
//! - Without its disk, or with both files damaged, the clock alone decides. So the generation grows
//!   unless the clock is behind that of an earlier run. The same holds after a full disk kept a
//!   generation from being stored.
//!
//! If the clock is behind, the peers report that they know a later generation of this server, and
//! it continues with a still larger one. Leases that an earlier run granted are safe in any case:
//! the server waits until they have expired, whatever its generation is.

use std::io;

use flip_core::Start;

use super::{Context, StateDir, voters};
use crate::clock;

/// The file with the generation, and its copy.
pub(super) const GENERATION_FILES: [&str; 2] = ["generation", "generation.copy"];

impl StateDir {
    /// Returns a generation that is larger than all before. The caller has to store it before using
    /// it. It depends on the clock too, so that a lost disk does not bring back an old generation.
    pub fn next_generation(&self) -> io::Result<u64> {
        self.next_generation_at(clock::wall_millis())
    }

    /// Like [`StateDir::next_generation`], at the time `wall` in milliseconds.
    pub(crate) fn next_generation_at(&self, wall: u64) -> io::Result<u64> {
        let [file, copy] = GENERATION_FILES.map(|name| self.read_generation(name));
        Ok(Start::next_generation(file?.max(copy?), wall))
    }

    /// Replaces the stored generation durably.
    pub fn store_generation(&self, generation: u64) -> io::Result<()> {
        let [file, copy] = GENERATION_FILES;
        // The mark after the number says that the file `voters` is up to date; see `voters.rs`.
        let line = format!("{generation}{}", voters::GENERATION_MARK);
        let written = self.write(file, line.as_bytes()).and_then(|()| self.write(copy, line.as_bytes()));

        let files = format!("the files {file} and {copy} in {}", self.dir.display());
        written.with_context(|| format!("cannot write the generation number to {files}"))
    }

    /// Reads a stored generation. A damaged file is renamed.
    fn read_generation(&self, name: &str) -> io::Result<Option<u64>> {
        let path = self.dir.join(name);
        let Some(bytes) = self.read(name, 64)? else { return Ok(None) };
        let number = std::str::from_utf8(&bytes).ok().and_then(|text| text.trim_end().parse::<u64>().ok());

        // A larger number would leave no room to grow, and cannot come from this code.
        if let Some(number) = number
            && (1..u64::MAX / 2).contains(&number)
        {
            return Ok(Some(number));
        }

        let aside = self.set_aside_damaged(name);
        tracing::warn!(
            file = %path.display(), set_aside = %aside.display(),
            "a generation file is damaged; recovering the generation from the second copy and the system \
             clock"
        );
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores and returns the next generation, as a daemon does at its start.
    fn begin(state: &StateDir, wall: u64) -> u64 {
        let next = state.next_generation_at(wall).unwrap();
        state.store_generation(next).unwrap();
        next
    }

    #[test]
    fn generations_grow_whatever_the_clock_says() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let first = begin(&state, clock::wall_millis());
        assert!(first > 1_600_000_000);
        assert!(state.next_generation().unwrap() > first);
        state.store_generation(first + 1_000_000_000).unwrap();
        assert_eq!(state.next_generation().unwrap(), first + 1_000_000_001);
    }

    #[test]
    fn generations_grow_with_a_clock_far_back_and_one_file_damaged() {
        /// The time on a machine without a battery for its clock.
        const EPOCH: u64 = 3;
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path()).unwrap();
        let mut last = begin(&state, 1_800_000_000);
        for damage in ["", "1", "18446744073709551615", "garbage", "\u{0}\u{0}\u{0}"] {
            for name in GENERATION_FILES {
                std::fs::write(dir.path().join(name), damage).unwrap();
                let next = begin(&state, EPOCH);
                assert_eq!(next, last + 1, "{name} holds {damage:?}");
                last = next;
                std::fs::remove_file(dir.path().join(name)).unwrap();
                last += 1;
                assert_eq!(begin(&state, EPOCH), last, "{name} is gone");
            }
        }
        // With both files damaged, only the clock is left, and the guarantees for that case hold.
        for name in GENERATION_FILES {
            std::fs::write(dir.path().join(name), "x").unwrap();
        }
        assert_eq!(begin(&state, EPOCH), EPOCH);
        assert_eq!(begin(&state, 0), EPOCH + 1);
        assert_eq!(state.next_generation_at(1_900_000_000).unwrap(), 1_900_000_000);
    }

    #[test]
    fn a_damaged_file_is_set_aside_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        for (n, damage) in ["", "12x\n", "0\n", "18446744073709551615\n", "\u{0}\u{0}"].iter().enumerate() {
            std::fs::write(dir.path().join("generation"), damage).unwrap();
            let state = StateDir::open(dir.path()).unwrap();
            assert!(begin(&state, clock::wall_millis()) > 1_600_000_000);
            let kept =
                std::fs::read_to_string(dir.path().join(format!("generation.damaged.{}", n + 1))).unwrap();
            assert_eq!(kept, *damage);
        }
    }
}

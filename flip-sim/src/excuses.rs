//! Counts what the judges of a sweep have excused, so that nobody takes those seeds for a proof.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// The exceptions and assumptions that have excused something in a sweep.
#[derive(Debug, Default)]
pub struct Excuses(BTreeMap<&'static str, Coverage>);

#[derive(Debug, Default)]
struct Coverage {
    seeds: u64,
    longest_overlap: Duration,
}

impl Excuses {
    /// Counts one more seed for an excuse. `overlap` is zero if no item had two holders.
    pub fn add(&mut self, by: &'static str, overlap: Duration) {
        let coverage = self.0.entry(by).or_default();
        coverage.seeds += 1;
        coverage.longest_overlap = coverage.longest_overlap.max(overlap);
    }
}

/// One line for each excuse.
impl fmt::Display for Excuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (by, Coverage { seeds, longest_overlap }) in &self.0 {
            write!(f, "excused in {seeds} seeds: {by}")?;
            if !longest_overlap.is_zero() {
                write!(f, ", longest overlap {:.3} s", longest_overlap.as_secs_f64())?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

//! Clusters whose members come and go: servers join, are removed and replaced, votes change, disks
//! are lost and releases are mixed, during partitions and crashes.
//!
//! ```text
//!  draw ─► ChurnCase ─► operator: one step after the other ─► fleet ─► judge
//! ```
//!
//! These cases stay within the assumptions, and check the rules of the protocol one by one. Those
//! of the [orchestrator](super::orchestrator) do not.

mod departures;
mod directed;
mod draw;
mod judge;
mod operator;
mod siege;
mod world;

pub use self::departures::Departure;
pub use self::draw::ChurnStep;
pub use self::judge::Request;
pub use self::operator::set_vote;
pub use self::world::ChurnWorld;
use super::Violation;
use super::fleet::Fleet;

/// A cluster, and what happens to it.
#[derive(Clone, Debug)]
pub struct ChurnCase {
    /// The cluster at the beginning.
    pub plan: ChurnPlan,
    /// Each step with the pause after it, in milliseconds.
    pub steps: Vec<(ChurnStep, u64)>,
}

/// The cluster with which a [`ChurnCase`] begins.
#[derive(Clone, Copy, Debug)]
pub struct ChurnPlan {
    pub seed: u64,
    /// The servers in the first config file.
    pub founders: usize,
    /// True if the founders begin with the state of 0.1.0, which has no voter set (V17).
    pub is_migrating: bool,
    pub lease_ms: u64,
    pub forget_after_ms: Option<u64>,
}

/// What became of a [`ChurnCase`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ChurnOutcome {
    /// Broken promises. Empty if all is well.
    pub violations: Vec<Violation>,
    /// What happened, if it was asked for.
    pub timeline: Vec<String>,
    /// The number of voter sets that were chosen.
    pub sets: usize,
    /// The number of disks that were lost.
    pub lost_disks: usize,
    /// The longest time for which an item had no holder during a rolling replacement.
    pub longest_gap: std::time::Duration,
    /// The assumptions that have excused something.
    pub excuses: std::collections::BTreeSet<&'static str>,
}

impl ChurnCase {
    /// Runs the case, and records its timeline if `with_timeline`.
    #[must_use]
    pub fn run(&self, with_timeline: bool) -> ChurnOutcome {
        let mut world = ChurnWorld::new(&self.plan, with_timeline);
        world.begin();
        for (step, pause_ms) in &self.steps {
            if !world.fleet.has_failed() {
                world.take_step(step);
                world.run_for(*pause_ms);
            }
        }
        if !world.fleet.has_failed() {
            world.end();
        }

        let Fleet { referee, violations, excuses, timeline, .. } = world.fleet;
        ChurnOutcome {
            violations,
            timeline: timeline.unwrap_or_default(),
            sets: referee.set_count(),
            lost_disks: world.lost_disks,
            longest_gap: world.longest_gap,
            excuses,
        }
    }

    /// Returns the case without the steps that `still_fails` does not need.
    #[must_use]
    pub fn shrink(mut self, still_fails: impl Fn(&Self) -> bool) -> Self {
        for at in (0..self.steps.len()).rev() {
            let mut shorter = self.clone();
            shorter.steps.remove(at);
            if still_fails(&shorter) {
                self = shorter;
            }
        }
        self
    }
}

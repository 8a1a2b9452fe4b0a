//! Tests a voter that goes back to a snapshot of its disk. Assumption A8 excludes that, so only the
//! orchestrator draws it; but a server that has seen a later state of the disk gives it away.

use flip_core::internal::sim::{ChurnPlan, ChurnStep, ChurnWorld, disk_id};
use flip_core::sim::ChurnCase;

#[test]
fn a_snapshot_counts_as_a_lost_disk_if_it_is_outdated() {
    for (seed, is_outdated) in [(1, false), (2, true), (3, true), (4, true)] {
        let plan = ChurnPlan { founders: 3, is_migrating: false, ..ChurnCase::draw(seed * 10).plan };
        let mut world = ChurnWorld::new(&plan, true);
        world.begin();
        world.end();
        let (snapshot, disk) = (world.fleet.machines[1].disk.clone(), disk_id(&world.fleet.machines[1]));
        if is_outdated {
            world.take_step(&ChurnStep::Join { via: 0 });
            world.end();
            world.take_step(&ChurnStep::SetVote { at: 0, server: 3, votes: true });
            world.end();
        }
        world.fleet.crash(1, 1000);
        world.fleet.machines[1].disk = snapshot;
        // At rest, the set names the present disk of each voter.
        world.end();
        assert!(world.fleet.violations.is_empty(), "{}", world.fleet.timeline.unwrap_or_default().join("\n"));
        assert_eq!(disk_id(&world.fleet.machines[1]) != disk, is_outdated, "seed {seed}");
    }
}

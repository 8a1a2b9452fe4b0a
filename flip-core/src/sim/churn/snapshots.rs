//! Tests a voter that goes back to a snapshot of its disk. Assumption A8 excludes that, so no seed
//! draws it; but a server that has seen a later state of the disk gives it away.

use super::ChurnCase;
use super::draw::ChurnStep;
use super::machine::Release;
use super::world::ChurnWorld;

#[test]
fn a_snapshot_counts_as_a_lost_disk_if_it_is_outdated() {
    for (seed, is_outdated) in [(1, false), (2, true), (3, true), (4, true)] {
        let case = ChurnCase { founders: 3, release: Release::Agreeing, ..ChurnCase::draw(seed * 10) };
        let mut world = ChurnWorld::new(&case, true);
        world.begin();
        world.end();
        let (snapshot, disk) = (world.machines[1].disk.clone(), world.machines[1].disk_id());
        if is_outdated {
            world.take_step(&ChurnStep::Join { via: 0 });
            world.end();
            world.take_step(&ChurnStep::SetVote { at: 0, server: 3, votes: true });
            world.end();
        }
        world.crash(1, 1000);
        world.machines[1].disk = snapshot;
        // At rest, the set names the present disk of each voter.
        world.end();
        assert!(world.outcome.violations.is_empty(), "{}", world.outcome.timeline.join("\n"));
        assert_eq!(world.machines[1].disk_id() != disk, is_outdated, "seed {seed}");
    }
}

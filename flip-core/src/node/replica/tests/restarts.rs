//! Servers that restart, or remove themselves, while the catalog changes.

use std::time::Duration;

use rand::RngExt;

use super::{ClusterWorld, SECOND};
use crate::base::event::Event;
use crate::catalog::{self, CatalogKey};

const ADD_KEPT: &str = r#"[{"set_item": {"system": "job", "value": "kept"}}]"#;
const ADD_OTHER: &str = r#"[{"set_item": {"system": "job", "value": "other"}}]"#;
const REMOVE_OTHER: &str = r#"[{"remove_item": {"system": "job", "item": "other"}}]"#;

/// Removals raise the floor, so a server that restarts among them may take its disk for an old one.
/// It then asks for all records, while the answer to an earlier question is on its way.
#[test]
fn a_restart_during_edits_forgets_nothing() {
    for seed in 0..4 {
        let mut world = ClusterWorld::new(seed);
        world.run(SECOND);
        world.answer(1, ADD_KEPT).expect("acknowledged");
        world.stream_delay = Duration::from_millis(1000);
        world.loss = 0.2;
        for restart in 0..12 {
            for edit in [ADD_OTHER, REMOVE_OTHER].repeat(3) {
                world.edit(1, edit);
                let pause = Duration::from_millis(world.rng.random_range(10..300));
                world.run(pause);
            }
            assert!(world.items(0).contains(&"kept".to_owned()), "seed {seed}, restart {restart}");
            world.kill(0);
            world.start(0);
        }
        world.loss = 0.0;
        world.stream_delay = Duration::ZERO;
        world.run(SECOND * 10);
        assert!(world.is_one(), "seed {seed}");
        let hints: Vec<_> = (0..3).flat_map(|at| world.node(at).status(world.now).hints).collect();
        assert!(!hints.iter().any(|hint| hint.contains("is missing here")), "seed {seed}: {hints:?}");
    }
}

/// Release a547dcd could leave such a disk.
#[test]
fn a_server_that_lost_an_entry_says_which_one() {
    let mut world = ClusterWorld::new(5);
    world.run(SECOND);
    for edit in [ADD_KEPT, ADD_OTHER, REMOVE_OTHER] {
        world.answer(1, edit).expect("acknowledged");
    }
    world.run(SECOND * 5);
    let mut damaged = world.node(0).catalog().expect("it has one").clone();
    damaged.purge(&CatalogKey::Item("job".into(), "kept".into()));
    world.kill(0);
    world.disks[0].bytes = catalog::disk::encode_file(&damaged);
    world.start(0);
    world.run(SECOND * 5);
    let hints = world.node(0).status(world.now).hints.join("\n");
    assert!(hints.contains("item job/kept is missing here"), "{hints}");

    world.answer(0, ADD_KEPT).expect("acknowledged");
    world.run(SECOND * 5);
    assert!(world.is_one());
    assert_eq!(world.node(0).status(world.now).hints, [""; 0]);
}

/// The config that follows has no position for the server that composes it.
#[test]
fn a_server_can_remove_itself_beside_any_other_edit() {
    let others = [
        r#"{"set_item": {"system": "job", "value": "z"}}"#,
        r#"{"move_item": {"system": "job", "item": "x", "to": "b"}}"#,
        r#"{"change_server": {"id": "b", "change": {"systems": []}}}"#,
        r#"{"remove_system": {"name": "job"}}"#,
    ];
    for (at, id) in [(0, "a"), (2, "c")] {
        for other in others {
            let mut world = ClusterWorld::new(6);
            world.run(SECOND * 11);
            let removal = world.edit(at, &format!(r#"[{other}, {{"remove_server": {{"id": "{id}"}}}}]"#));
            // More edits come while it leaves.
            for _ in 0..20 {
                world.run(Duration::from_millis(4));
                world.edit(at, ADD_OTHER);
                assert_eq!(world.node(at).status(world.now).node, id);
            }
            world.run(SECOND * 4);
            assert!(world.answers[&removal].is_ok(), "{id}, {other}: {:?}", world.answers[&removal]);
            assert!(!world.servers(1).contains(&id.to_owned()), "{id}, {other}");
            assert!(world.events.contains(&(at, Event::Outcast)), "{id}, {other}");
        }
    }
}

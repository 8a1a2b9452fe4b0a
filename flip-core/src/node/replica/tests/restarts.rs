//! Servers that restart, or remove themselves, while the catalog changes.

use std::time::Duration;

use rand::RngExt;

use super::{SECOND, TestCluster};
use crate::base::event::Event;
use crate::catalog::CatalogKey;

const ADD_KEPT: &str = r#"[{"set_item": {"system": "job", "value": "kept"}}]"#;
const ADD_OTHER: &str = r#"[{"set_item": {"system": "job", "value": "other"}}]"#;
const REMOVE_OTHER: &str = r#"[{"remove_item": {"system": "job", "item": "other"}}]"#;

/// Removals raise the floor, so a server that restarts among them may take its disk for an old one.
/// It then asks for all records, while the answer to an earlier request is on its way.
#[test]
#[ignore = "sim"]
fn a_restart_during_edits_forgets_nothing() {
    for seed in 0..4 {
        let mut cluster = TestCluster::daemons(seed, "abc");
        cluster.run(SECOND);
        cluster.answer(1, ADD_KEPT).expect("acknowledged");
        cluster.tap.reply_delay = Duration::from_millis(1000);
        cluster.network.loss_percent = 20;
        for restart in 0..12 {
            for edit in [ADD_OTHER, REMOVE_OTHER].repeat(3) {
                cluster.edit(1, edit);
                let pause = Duration::from_millis(cluster.rng.random_range(10..300));
                cluster.run(pause);
            }
            assert!(cluster.items(0).contains(&"kept".to_owned()), "seed {seed}, restart {restart}");
            cluster.power_off(0);
            cluster.start(0);
        }
        cluster.network.loss_percent = 0;
        cluster.tap.reply_delay = Duration::ZERO;
        cluster.run(SECOND * 10);
        assert!(cluster.is_one(), "seed {seed}");
        let hints: Vec<_> = (0..3).flat_map(|at| cluster.hints(at)).collect();
        assert!(!hints.iter().any(|hint| hint.contains("but not on this server")), "seed {seed}: {hints:?}");
    }
}

/// Release a547dcd could leave such a disk.
#[test]
fn a_server_that_lost_an_entry_reports_which_one() {
    let mut cluster = TestCluster::daemons(5, "abc");
    cluster.run(SECOND);
    for edit in [ADD_KEPT, ADD_OTHER, REMOVE_OTHER] {
        cluster.answer(1, edit).expect("acknowledged");
    }
    cluster.run(SECOND * 5);
    let mut damaged = cluster[0].catalog().expect("it has one").clone();
    damaged.purge(&CatalogKey::Item("job".into(), "kept".into()), 0);
    cluster.power_off(0);
    cluster.machines[0].disk.set_catalog(&damaged);
    cluster.start(0);
    cluster.run(SECOND * 5);
    let hints = cluster.hints(0).join("\n");
    assert!(hints.contains("item job/kept exists on"), "{hints}");

    cluster.answer(0, ADD_KEPT).expect("acknowledged");
    cluster.run(SECOND * 5);
    assert!(cluster.is_one());
    assert_eq!(cluster.hints(0), [""; 0]);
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
            let mut cluster = TestCluster::daemons(6, "abc");
            cluster.run(SECOND * 11);
            let removal = cluster.edit(at, &format!(r#"[{other}, {{"remove_server": {{"id": "{id}"}}}}]"#));
            // More edits come while it leaves.
            for _ in 0..20 {
                cluster.run(Duration::from_millis(4));
                cluster.edit(at, ADD_OTHER);
                assert_eq!(cluster[at].status(cluster.now).node, id);
            }
            cluster.run(SECOND * 4);
            assert!(cluster.responses[&removal].is_ok(), "{id}, {other}: {:?}", cluster.responses[&removal]);
            assert!(!cluster.servers(1).contains(&id.to_owned()), "{id}, {other}");
            assert!(cluster.events.contains(&(at, Event::Outcast)), "{id}, {other}");
        }
    }
}

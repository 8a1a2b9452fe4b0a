//! What the operator reads at the worst moment.

use std::time::Duration;

use crate::io::Input;
use crate::node::replica::tests::ClusterWorld;
use crate::report::status::Status;

const SECOND: Duration = Duration::from_secs(1);

fn status(world: &ClusterWorld, at: usize) -> Status {
    world.node(at).status(world.node(at).parts.base.cx.now)
}

fn commands(status: &Status) -> Vec<String> {
    let steps = status.hint_details.iter().flat_map(|hint| &hint.steps);
    steps.filter_map(|step| step.command.clone()).collect()
}

#[test]
fn with_two_of_three_dead_it_is_clear_what_is_lost_and_how_to_go_on() {
    let mut world = ClusterWorld::new(1);
    world.run(SECOND * 5);
    assert_eq!(status(&world, 0).hints, Vec::<String>::new());
    world.kill(1);
    world.kill(2);
    world.run(SECOND * 5);
    let shown = status(&world, 0);
    assert_eq!((shown.live, shown.has_quorum), (1, false));
    let y = &shown.items[1];
    assert_eq!((&y.item[..], y.holders.len(), &y.silent_on[..]), ("y", 0, &["b".to_owned()][..]));
    assert!(shown.problems().any(|trouble| trouble == "y was on b, which does not answer"));
    let expected = "no quorum: 1 of 3 voters is up, and 2 are needed; b and c do not answer. y was there, and was \
                    probably lost with them. Start them, or mend the network. If b and c are gone for good, run \
                    `flip server remove b c --force`. Changes that only they had saved are lost then";
    assert_eq!(shown.hints, [expected]);
    assert_eq!(commands(&shown), ["flip server remove b c --force"]);
    // The refusal of a change that needs a majority names the same way.
    let why = world.answer(0, r#"[{"remove_server": {"id": "b"}}]"#).expect_err("no majority");
    assert!(why.contains("run `flip server remove b c --force`"), "{why}");
}

#[test]
fn an_item_that_only_a_dead_server_may_have_is_named() {
    let mut world = ClusterWorld::new(2);
    world.run(SECOND * 5);
    let only = r#"[{"change_item": {"system": "job", "item": "x", "change": {"servers": ["c"]}}}]"#;
    world.answer(0, only).expect("acknowledged");
    world.run(SECOND * 2);
    world.kill(2);
    world.run(SECOND * 5);
    let shown = status(&world, 0);
    let expected = "x is nowhere: the config gives it to c only, and that server is down. Start it. If c is gone for \
                    good, run `flip server remove c`";
    assert_eq!(shown.hints, [expected]);
    world
        .answer(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"servers": null}}}]"#)
        .expect("two of three have it");
    world.run(SECOND * 2);
    assert_eq!(status(&world, 0).hints, Vec::<String>::new());
}

/// After a reboot, its service did not start.
#[test]
fn a_server_that_was_stopped_and_forgotten_is_a_trouble() {
    let mut world = ClusterWorld::new(4);
    world.run(SECOND * 5);
    world.feed(1, Input::Leave);
    world.run(SECOND * 5);
    assert!(status(&world, 0).healthy(), "{:?}", status(&world, 0).problems().next());
    world.run(SECOND * 60 * 15);
    let troubles: Vec<_> = status(&world, 0).problems().collect();
    let forgotten = "(b: stopped over 15 minutes ago; there: systemctl enable --now flip)";
    assert!(troubles.iter().any(|trouble| trouble.contains(forgotten)), "{troubles:?}");
}

#[test]
fn an_item_that_a_drained_server_keeps_is_not_nowhere() {
    let mut world = ClusterWorld::new(3);
    world.run(SECOND * 5);
    let none = r#"[{"change_server": {"id": "b", "change": {"systems": null}}}, {"change_server": {"id": "c", "change": {"systems": null}}}]"#;
    world.answer(0, none).expect("acknowledged");
    world.ask(1, crate::io::Command::Drain { server: "a".into() });
    world.run(SECOND * 5);
    assert_eq!(status(&world, 1).hints, Vec::<String>::new(), "it keeps what nobody else may have");
}

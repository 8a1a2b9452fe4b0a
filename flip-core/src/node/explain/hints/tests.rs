//! The hints that an operator gets after severe failures.

use crate::interface::Input;
use crate::report::status::Status;
use crate::testing::cluster::{SECOND, TestCluster};

fn status(cluster: &TestCluster, at: usize) -> Status {
    cluster[at].status(cluster[at].parts.base.cx.now)
}

fn commands(status: &Status) -> Vec<String> {
    let steps = status.hint_details.iter().flat_map(|hint| &hint.steps);
    steps.filter_map(|step| step.command.clone()).collect()
}

#[test]
fn the_first_server_of_a_new_cluster_is_not_told_to_force_anything() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.isolate_all();
    cluster.run(SECOND * 60);

    let shown = status(&cluster, 0);
    assert!(shown.hints[0].starts_with("no quorum yet: waiting for b and c"), "{:?}", shown.hints);
    assert_eq!(commands(&shown), Vec::<String>::new());
}

#[test]
fn with_two_of_three_dead_it_is_clear_what_is_lost_and_what_to_do() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.run(SECOND * 5);
    assert_eq!(status(&cluster, 0).hints, Vec::<String>::new());
    cluster.power_off(1);
    cluster.power_off(2);
    cluster.run(SECOND * 5);
    let shown = status(&cluster, 0);
    assert_eq!((shown.live, shown.has_quorum), (1, false));
    let y = &shown.items[1];
    assert_eq!((&y.item[..], y.holders.len(), &y.silent_on[..]), ("y", 0, &["b".to_owned()][..]));
    assert!(shown.problems().any(|problem| problem == "y was last active on b, which is not responding"));
    let expected = "no quorum: 1 of 3 voters is up, and 2 are needed; b and c do not answer. y was active on \
                    unreachable servers, and may be down. Start them, or fix the network. \
                    If b and c are permanently gone, run \
                    `flip server remove b c --force`. This discards changes that were saved only on the removed servers";
    assert_eq!(shown.hints, [expected]);
    assert_eq!(commands(&shown), ["flip server remove b c --force"]);
    // The refusal of a change that needs a majority names the same remedy.
    let why = cluster.answer(0, r#"[{"remove_server": {"id": "b"}}]"#).expect_err("no majority");
    assert!(why.contains("run `flip server remove b c --force`"), "{why}");
}

#[test]
fn an_item_that_only_a_dead_server_may_have_is_named() {
    let mut cluster = TestCluster::daemons(2, "abc");
    cluster.run(SECOND * 5);
    let only = r#"[{"change_item": {"system": "job", "item": "x", "change": {"servers": ["c"]}}}]"#;
    cluster.answer(0, only).expect("acknowledged");
    cluster.run(SECOND * 2);
    cluster.power_off(2);
    cluster.run(SECOND * 5);
    let shown = status(&cluster, 0);
    let expected = "x is not active on any server: the config allows it only on c, and that server is down. Start it. If c is permanently \
                    gone, run `flip server remove c`";
    assert_eq!(shown.hints, [expected]);
    cluster
        .answer(0, r#"[{"change_item": {"system": "job", "item": "x", "change": {"servers": null}}}]"#)
        .expect("two of three have it");
    cluster.run(SECOND * 2);
    assert_eq!(status(&cluster, 0).hints, Vec::<String>::new());
}

/// After a reboot, its service did not start.
#[test]
#[ignore = "sim"]
fn a_server_that_was_stopped_and_forgotten_is_a_problem() {
    let mut cluster = TestCluster::daemons(4, "abc");
    cluster.run(SECOND * 5);
    cluster.feed(1, Input::Leave);
    cluster.run(SECOND * 5);
    assert!(status(&cluster, 0).healthy(), "{:?}", status(&cluster, 0).problems().next());
    cluster.run(SECOND * 60 * 15);
    let problems: Vec<_> = status(&cluster, 0).problems().collect();
    let forgotten = "(b: needed for a quorum, but stopped over 15 minutes ago; on that server, run: systemctl enable --now flip)";
    assert!(problems.iter().any(|problem| problem.contains(forgotten)), "{problems:?}");
}

#[test]
fn an_item_that_a_drained_server_keeps_causes_no_hint() {
    let mut cluster = TestCluster::daemons(3, "abc");
    cluster.run(SECOND * 5);
    let none = r#"[{"change_server": {"id": "b", "change": {"systems": null}}}, {"change_server": {"id": "c", "change": {"systems": null}}}]"#;
    cluster.answer(0, none).expect("acknowledged");
    cluster.ask(1, crate::io::Command::Drain { server: "a".into() });
    cluster.run(SECOND * 5);
    assert_eq!(status(&cluster, 1).hints, Vec::<String>::new(), "it keeps what nobody else may have");
}

//! Clusters with two voters.

use crate::io::Command;
use crate::testing::cluster::{SECOND, TestCluster, daemon_file};

const ADD_ITEM: &str = r#"[{"set_item": {"system": "job", "value": "y"}}]"#;

/// Starts daemons whose file has these further keys.
fn started(servers: &str, keys: &str) -> TestCluster {
    let file =
        |id: char| daemon_file(servers, &id.to_string(), 1, r#""x""#).replacen('{', &format!("{{{keys},"), 1);
    let mut cluster = TestCluster::from_files(1, servers.chars().map(file).collect());
    cluster.run(10 * SECOND);
    cluster
}

#[test]
fn with_a_quorum_of_one_an_edit_needs_the_peer_only_while_that_is_up() {
    let mut cluster = started("ab", r#""quorum": 1, "reload": "merge""#);
    let done = cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "w"}}]"#).unwrap();
    assert!(!done.contains("saved on"), "{done}");

    // The edit comes before the verdict.
    cluster.power_off(1);
    let request = cluster.edit(0, ADD_ITEM);
    cluster.run(3 * SECOND);
    let done = cluster.responses[&request].clone().unwrap();
    assert!(done.contains("(saved on 1 of 2 voters); warning: until b can be reached again"), "{done}");

    let keys = r#"{"quorum": 1, "reload": "merge", "mature": 7000,"#;
    let text = daemon_file("ab", "a", 1, r#""x""#).replacen('{', keys, 1);
    let done = cluster.command(0, Command::File { text, scripts: Vec::new() }).unwrap();
    assert!(done.contains("mature") && done.contains("warning: until b"), "{done}");

    cluster.start(1);
    cluster.run_until(|cluster| cluster.is_running(1) && cluster[1].config().systems[0].items.len() == 3);
}

#[test]
fn with_a_majority_for_a_quorum_an_edit_needs_the_peer() {
    let mut cluster = started("ab", r#""quorum": 2"#);
    cluster.stop(1);
    cluster.run(5 * SECOND);

    let request = cluster.edit(0, ADD_ITEM);
    cluster.run(4 * SECOND);
    assert!(cluster.responses[&request].is_err());
}

#[test]
fn the_status_names_the_command_that_gives_a_third_server_its_vote() {
    const REMEDY: &str = "flip server set c votes=true";

    for (keys, can_fail_over) in
        [(r#""voters": ["a", "b"]"#, false), (r#""voters": ["a", "b"], "quorum": 1"#, true)]
    {
        let mut cluster = started("abc", keys);
        let status = cluster[0].status(cluster.now);
        assert!(status.hints.iter().any(|hint| hint.contains(REMEDY)), "{:?}", status.hints);
        let problem = status.problem_summary();
        assert_eq!(problem.as_ref().is_none_or(|it| !it.contains(REMEDY)), can_fail_over, "{problem:?}");

        let request = cluster.edit(0, r#"[{"change_server": {"id": "c", "change": {"votes": true}}}]"#);
        cluster.run(10 * SECOND);
        assert_eq!(cluster.voters(0), "abc", "{:?}", cluster.responses.get(&request));
        assert!(cluster.hints(0).iter().all(|hint| !hint.contains(REMEDY)));
    }
}

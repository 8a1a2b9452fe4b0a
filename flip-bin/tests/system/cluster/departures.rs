//! Members that stop, stay away and leave for good, on real daemons on loopback.

use flip_core::status::Status;
use flip_tests::local::{Local, name};
use rustix::process::Signal;
use serde_json::json;

use super::join::{ask, file, member};
use super::voters::{founders_with, until, voters};

/// Starts a server that joins by the first one, and waits until it is a member.
fn join(local: &mut Local, n: usize) {
    let config = file(local, &name(n), json!({ "join": [member(local, 0)] }));
    local.start_with(n, &config, &[]).unwrap();
    until(local, n, Status::healthy);
}

/// Stops daemons at the same moment.
fn stop(local: &mut Local, servers: &[usize]) {
    servers.iter().for_each(|n| local.signal(*n, Signal::TERM).unwrap());
    for n in servers {
        assert!(local.wait(*n).unwrap().success(), "{}", local.log(*n));
    }
}

fn has_only(status: &Status, ids: &str) -> bool {
    status.healthy() && status.members.iter().map(|member| member.id.as_str()).collect::<String>() == ids
}

#[test]
#[ignore = "system"]
fn voters_that_stop_hand_over_their_votes_and_are_forgotten() {
    let mut local = founders_with(&[("forget_after", json!(5000))]);
    (3..5).for_each(|n| join(&mut local, n));
    stop(&mut local, &[0, 1]);
    until(&local, 2, |status| has_only(status, "cde") && voters(status) == "cde");
    let logs: String = (2..5).map(|n| local.log(n)).collect();
    assert!(logs.contains("stopped or down for more than 5s (forget_after)"), "{logs}");

    // Without spares, the last one goes on alone.
    stop(&mut local, &[2, 3]);
    until(&local, 4, |status| has_only(status, "e") && voters(status) == "e");
}

#[test]
#[ignore = "system"]
fn a_paused_member_is_forgotten_and_joins_again() {
    let mut local = founders_with(&[("forget_after", json!(5000))]);
    join(&mut local, 3);
    local.signal(3, Signal::STOP).unwrap();
    until(&local, 0, |status| has_only(status, "abc"));
    local.signal(3, Signal::CONT).unwrap();
    until(&local, 0, |status| has_only(status, "abcd"));
    until(&local, 3, |status| has_only(status, "abcd"));
}

#[test]
#[ignore = "system"]
fn a_server_leaves_for_good_without_forget_after() {
    let mut local = founders_with(&[]);
    join(&mut local, 3);
    let said = ask(&local, 0, &["leave", "--timeout", "60"]);
    assert!(said.contains("the voters are now b, c, d"), "{said}");
    assert!(local.wait(0).unwrap().success(), "{}", local.log(0));
    until(&local, 3, |status| has_only(status, "bcd") && voters(status) == "bcd");
}

#[test]
#[ignore = "system"]
fn a_server_that_stops_without_a_quorum_reports_none() {
    let mut local = founders_with(&[]);
    (1..3).for_each(|n| local.kill(n).unwrap());
    until(&local, 0, |status| !status.has_quorum);
    stop(&mut local, &[0]);

    let log = local.log(0);
    let (before, after) = log.rsplit_once("shutting down").expect(&log);
    assert!(before.contains("sees a quorum") && !after.contains("sees a quorum"), "{log}");
}

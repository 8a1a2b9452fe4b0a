//! Tests the words of the status, `flip why` and the metrics in everyday situations.

use serde_json::json;

use crate::interface::ItemAction;
use crate::report::summary::{Headline, HealthSummary};
use crate::report::why::{MoveKind, WaitReason};
use crate::testing::cluster::{MS, TestCluster};

fn with_database() -> TestCluster {
    let mut cluster =
        TestCluster::with_services(json!([{"name": "db", "stop_timeout": "10s", "group": [{"unit": "db"}]}]));
    cluster.run_until(|it| it.holders_of("db") == [0]);
    cluster.run(MS(30_000));
    cluster
}

#[test]
fn all_voters_say_when_a_service_starts_after_its_holders_death() {
    let mut cluster = with_database();
    let forecast = cluster[1].config().timing_tradeoff().outage;
    let died_at = cluster.now;
    cluster.power_off(0);
    cluster.run(MS(6000));

    let mut promised = Vec::new();
    for at in [1, 2] {
        let waits = cluster[at].explain("db", cluster.now).unwrap().waits;
        let [WaitReason::FormerHolder { in_ms, .. }] = waits[..] else { panic!("{waits:?}") };
        promised.push(cluster.now + MS(in_ms));

        let hint = format!("db starts on b in {} s; a may still be stopping it", in_ms.div_ceil(1000));
        assert_eq!(cluster.hints(at), [hint]);
        let status = cluster[at].status(cluster.now);
        assert_eq!(HealthSummary::of(&status).remedy.unwrap(), "`flip why db` shows what it waits for");
    }

    cluster.run_until(|it| it.holders_of("db") == [1]);
    for expected in promised.into_iter().chain([died_at + forecast]) {
        assert!(
            cluster.now.since(expected).max(expected.since(cluster.now)) < MS(500),
            "{expected} {}",
            cluster.now
        );
    }
}

#[test]
fn a_restarted_daemon_lists_no_move_that_it_has_not_seen() {
    let mut cluster = with_database();
    let arrivals = |cluster: &TestCluster| {
        let moves = cluster[2].explain("db", cluster.now).unwrap().moves.into_iter();
        Vec::from_iter(moves.filter(|moved| moved.what == MoveKind::Came).map(|moved| moved.server))
    };
    assert_eq!(arrivals(&cluster), ["a"]);

    cluster.kill(2);
    cluster.start(2);
    cluster.run(MS(30_000));
    assert_eq!(arrivals(&cluster), [""; 0]);

    cluster.power_off(0);
    cluster.run(MS(20_000));
    assert_eq!(arrivals(&cluster), ["b"]);
}

#[test]
fn a_stopped_item_is_not_counted_as_unheld() {
    let mut cluster = with_database();
    cluster.item_command(1, "db", ItemAction::Stop).unwrap();
    cluster.run(MS(5000));

    assert_eq!(cluster.holders_of("db"), [0; 0]);
    for node in cluster.nodes() {
        assert_eq!(HealthSummary::of(&node.status(cluster.now)).headline, Headline::Healthy);
        assert_eq!(node.gauges(cluster.now).unheld, 0);
    }
}

#[test]
fn a_pair_is_told_to_remove_its_peer_only_after_a_death() {
    let mut cluster = TestCluster::new("ab", |config| config.quorum = 1);
    cluster.run(MS(30_000));
    cluster.stop(0);
    cluster.run(MS(60_000));
    assert_eq!(cluster.hints(1), [""; 0]);

    cluster.start(0);
    cluster.run(MS(30_000));
    cluster.power_off(0);
    cluster.run(MS(5000));
    assert_eq!(cluster.hints(1), [""; 0]);

    cluster.run(MS(10_000));
    let hints = cluster.hints(1);
    assert!(matches!(&hints[..], [hint] if hint.contains("`flip server remove a --force`")), "{hints:?}");
}

//! Each kind of move, and the cause that its hooks and every server's history report.

use crate::base::event::{Event, ItemState, Reason};
use crate::config::{Config, IsolationPolicy};
use crate::interface::Input;
use crate::io::{Command, HookAction};
use crate::report::why::MoveKind;
use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

/// Starts four servers, so that a quorum is left without the holder, which is the first one.
fn started(change: impl Fn(&mut Config)) -> TestCluster {
    let mut cluster = TestCluster::new("abcd", change);
    cluster.run(MS(8000));
    assert_eq!(causes(&mut cluster), [Reason::Home]);
    cluster
}

/// Returns the reasons of the `alive` hooks since the last call.
fn causes(cluster: &mut TestCluster) -> Vec<Reason> {
    let alive = cluster.effects.hooks.drain(..).filter(|(_, action, ..)| *action == HookAction::Alive);
    alive.map(|(.., reason)| reason).collect()
}

/// Returns the cause of the last arrival, as a server's history has it.
fn remembered_cause(cluster: &TestCluster, at: usize) -> Option<Reason> {
    let mut moves = cluster[at].parts.base.cx.history.moves.iter().rev();
    moves.find(|moved| moved.kind == MoveKind::Came)?.trigger
}

fn set_link(cluster: &mut TestCluster, trouble: Option<&str>) {
    cluster.feed(0, Input::Usable { item: ITEM, trouble: trouble.map(str::to_owned) });
}

#[test]
fn a_move_has_the_same_cause_on_every_server() {
    type Disruption = fn(&mut TestCluster);
    let disruptions: [(Disruption, Reason); 5] = [
        (|cluster| cluster.power_off(0), Reason::Failover),
        (|cluster| cluster.stop(0), Reason::Leave),
        (|cluster| _ = cluster.ask(0, Command::Drain { server: "a".to_owned() }), Reason::Drain),
        (|cluster| cluster.effects.check_answers[0] = CheckAnswer::Sick, Reason::HealthCheck),
        // The item has a health check too, which passes.
        (|cluster| set_link(cluster, Some("eth0 has no carrier")), Reason::Unusable),
    ];

    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Drop] {
        for (disrupt, cause) in disruptions {
            let mut cluster = started(|config| config.systems[0].items.edit(0).policy.isolated = isolated);
            disrupt(&mut cluster);
            cluster.run(MS(10_000));

            assert_eq!(causes(&mut cluster), [cause], "{isolated:?}");
            for at in 1..4 {
                assert_eq!(remembered_cause(&cluster, at), Some(cause), "{isolated:?}, on server {at}");
            }
        }
    }
}

#[test]
fn a_home_that_has_restarted_gets_its_item_by_a_failback() {
    let mut cluster = started(|_| {});
    cluster.stop(0);
    cluster.run(MS(3000));
    cluster.start(0);
    cluster.run(MS(10_000));

    assert_eq!(causes(&mut cluster), [Reason::Leave, Reason::Failback]);
}

#[test]
fn the_end_of_a_link_fault_is_not_reported_as_a_health_check() {
    let mut cluster = started(|_| {});
    set_link(&mut cluster, Some("eth0 has no carrier"));
    cluster.run(MS(2000));
    set_link(&mut cluster, None);
    cluster.run(MS(10_000));

    let recovery = cluster.events.iter().find_map(|(_, event)| match event {
        Event::Item { from: ItemState::Failing, reason, .. } => Some(*reason),
        _ => None,
    });
    assert_eq!(recovery, Some(Reason::Unusable));
}

#[test]
fn an_outage_counts_from_the_death_and_not_from_the_verdict() {
    let mut cluster = started(|_| {});
    let death = cluster.now;
    cluster.power_off(0);
    cluster.run(MS(5000));

    for at in 1..4 {
        let mut moves = cluster[at].parts.base.cx.history.moves.iter();
        let died = moves.find(|moved| moved.kind == MoveKind::Died).expect("it had the item").at;
        assert_eq!(Some(died), cluster[at].failed_at(0));
        assert!(died.since(death).max(death.since(died)) < MS(200), "on server {at}");
    }
}

use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::time::Time;
use crate::config::{Config, ReleaseMechanism};
use crate::io::Command;
use crate::node::parts::NodeParts;
use crate::testing::cluster::{ITEM, MS, Provider, TestCluster};

/// Starts three servers. The first one has the item of a script, whose moves take `move_ms`.
fn started(interval: Option<Duration>, move_ms: u64) -> TestCluster {
    started_with(interval, move_ms, false)
}

fn started_with(interval: Option<Duration>, move_ms: u64, runs_services: bool) -> TestCluster {
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        let system = &mut config.systems[0];
        system.release = ReleaseMechanism::Hook;
        system.hooks.observe_interval = interval;
        system.hooks.runs_services = runs_services;
        system.hooks.cool_down = MS(10_000);
        system.hooks.timeout = Some(MS(20_000));
    });
    cluster.effects.provider = Some(Provider::default());
    cluster.run(MS(8000));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.provider =
        Some(Provider { routed_to: Some(0), move_time: MS(move_ms), ..Provider::default() });
    cluster
}

fn provider(cluster: &mut TestCluster) -> &mut Provider {
    cluster.effects.provider.as_mut().unwrap()
}

fn command(cluster: &mut TestCluster, command: Command) {
    cluster.ask(0, command);
}

fn acquirer(cluster: &TestCluster) -> usize {
    cluster.states().iter().position(|state| *state == ItemState::Acquiring).expect("a server acquires it")
}

#[test]
fn only_the_holder_observes_and_only_if_there_is_an_interval() {
    for (interval, calls) in [(None, 0..=0), (Some(MS(10_000)), 6..=8)] {
        let mut cluster = started(interval, 0);
        cluster.run(MS(60_000));
        let provider = provider(&mut cluster);
        assert!(calls.contains(&provider.observe_calls.len()), "{:?}", provider.observe_calls);
        assert!(provider.observe_calls.iter().all(|node| *node == 0));
        assert_eq!(provider.alive_calls, [0; 0]);
    }
}

#[test]
fn a_missing_item_is_repaired_and_an_error_moves_nothing() {
    let mut cluster = started(Some(MS(2000)), 0);
    (provider(&mut cluster).routed_to, provider(&mut cluster).is_throttled) = (None, true);
    cluster.run(MS(30_000));
    assert_eq!(cluster.holders(), [0]);
    assert_eq!(provider(&mut cluster).alive_calls, [0; 0]);
    provider(&mut cluster).is_throttled = false;
    cluster.run(MS(4000));
    assert_eq!((cluster.holders(), provider(&mut cluster).routed_to), (vec![0], Some(0)));
}

#[test]
fn an_item_that_keeps_vanishing_moves() {
    let mut cluster = started(Some(MS(2000)), 0);
    for _ in 0..150 {
        cluster.run(MS(100));
        if cluster.state(0) == ItemState::Active {
            provider(&mut cluster).routed_to = None;
        }
    }
    assert_eq!(cluster.state(0), ItemState::Failing);
    assert_eq!(cluster.holders().len(), 1);
}

#[test]
fn a_service_that_crashes_after_its_start_moves_soon_and_stays_away() {
    let mut cluster = started_with(Some(MS(30_000)), 0, true);
    let started_at = cluster.now;
    vanish_until_it_moves(&mut cluster);
    assert!(cluster.now.since(started_at) < MS(20_000));

    cluster.run(MS(100_000));
    assert_eq!(cluster.state(0), ItemState::Failing);
}

fn vanish_until_it_moves(cluster: &mut TestCluster) {
    while cluster.state(0) != ItemState::Failing {
        if cluster.state(0) == ItemState::Active {
            provider(cluster).routed_to = None;
        }
        cluster.run(MS(500));
    }
}

#[test]
fn another_item_that_keeps_vanishing_returns_ever_less_often() {
    let mut cluster = started(Some(MS(2000)), 0);
    let mut stays_elsewhere = Vec::new();
    for _ in 0..3 {
        cluster.run_until(|cluster| cluster.state(0) == ItemState::Active);
        vanish_until_it_moves(&mut cluster);

        let given_up_at = cluster.now;
        cluster.run_until(|cluster| cluster.state(0) != ItemState::Failing);
        stays_elsewhere.push(cluster.now.since(given_up_at).as_millis().div_ceil(1000));
    }
    assert_eq!(stays_elsewhere, [10, 20, 40]);
}

/// Moves the item to another server, whose `alive` hook returns although the item is not there.
fn start_without_effect(cluster: &mut TestCluster) -> usize {
    command(cluster, Command::Drain { server: "a".to_owned() });
    cluster.run_until(|cluster| cluster.state(0) == ItemState::Standby && cluster.holders().len() == 1);
    provider(cluster).routed_to = None;
    provider(cluster).alive_calls.clear();
    cluster.holders()[0]
}

#[test]
fn an_item_that_starts_slowly_is_reported_but_not_restarted() {
    let mut cluster = started(Some(MS(30_000)), 0);
    let holder = start_without_effect(&mut cluster);
    let is_reported =
        |cluster: &TestCluster| !cluster[0].status(cluster.now).items[0].unhealthy_on.is_empty();

    cluster.run(MS(15_000));
    assert!(is_reported(&cluster));
    provider(&mut cluster).routed_to = Some(holder);

    cluster.run(MS(16_000));
    assert!(!is_reported(&cluster));
    assert_eq!(provider(&mut cluster).alive_calls, [0; 0]);
}

#[test]
fn an_item_that_never_comes_up_is_repaired_once_in_each_interval() {
    let mut cluster = started(Some(MS(30_000)), 0);
    start_without_effect(&mut cluster);

    // The interval is shortened by up to a quarter.
    for _ in 0..2 {
        let began = cluster.now;
        cluster.run_until(|cluster| cluster.effects.provider.as_ref().unwrap().routed_to.is_some());
        assert!(
            (MS(22_000)..MS(31_000)).contains(&cluster.now.since(began)),
            "{:?}",
            cluster.now.since(began)
        );
        cluster.run(MS(1000));
        provider(&mut cluster).routed_to = None;
    }
}

#[test]
fn an_early_call_repairs_an_item_that_has_been_found() {
    let mut cluster = started(Some(MS(30_000)), 0);
    let holder = start_without_effect(&mut cluster);
    provider(&mut cluster).routed_to = Some(holder);

    cluster.run(MS(5000));
    provider(&mut cluster).routed_to = None;
    cluster.run(MS(7000));
    assert_eq!(provider(&mut cluster).routed_to, Some(holder));
}

#[test]
fn a_freeze_of_the_checks_pauses_repairs() {
    let mut cluster = started(Some(MS(2000)), 0);
    provider(&mut cluster).routed_to = None;

    for checks_pause in [true, false] {
        for at in 0..3 {
            cluster.adopt(at, Config { checks_pause, ..Config::clone(cluster[at].config()) });
        }
        cluster.run(MS(10_000));
        assert_eq!(provider(&mut cluster).routed_to, (!checks_pause).then_some(0));
    }
}

#[test]
fn a_miss_during_a_short_loss_of_the_quorum_is_repaired_before_the_next_interval() {
    let mut cluster = started(Some(MS(60_000)), 0);
    cluster.run(MS(10_000));
    provider(&mut cluster).routed_to = None;

    // The call begins with a quorum, and ends without one.
    let now = cluster.now;
    let NodeParts { base, items, .. } = &mut cluster[0].parts;
    let monitor = &mut items.table.item_mut(ITEM).monitor;
    monitor.begin_call_if_due(Time::ZERO, Duration::ZERO, Duration::ZERO, now).unwrap();
    base.members.has_quorum = false;
    items.on_observe_result(base, ITEM, Some(false), now);
    base.members.has_quorum = true;

    cluster.run(MS(3000));
    assert_eq!(provider(&mut cluster).routed_to, Some(0));
}

#[test]
fn a_holder_without_a_quorum_does_not_take_the_item_back() {
    let mut cluster = started(Some(MS(1000)), 0);
    cluster.cut_off(&[0]);
    cluster.run(MS(5000));
    provider(&mut cluster).alive_calls.clear();
    cluster.run(MS(20_000));
    assert_eq!(cluster.state(0), ItemState::Active);
    assert_ne!(provider(&mut cluster).routed_to, Some(0));
    assert_eq!(provider(&mut cluster).alive_calls, [0; 0]);
}

#[test]
fn the_old_holder_keeps_the_item_during_a_slow_move_and_does_not_take_it_back() {
    let mut cluster = started(Some(MS(200)), 10_000);
    command(&mut cluster, Command::Drain { server: "a".to_owned() });
    cluster.run(MS(9000));
    let successor = acquirer(&cluster);
    assert_eq!(cluster.holders(), [0]);
    let status = cluster[successor].status(cluster.now);
    assert!(status.items[0].is_deferred(&status.node), "{:?}", status.items[0]);
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [successor]);
    assert!(provider(&mut cluster).alive_calls.iter().all(|node| *node == successor));
}

#[test]
fn the_holder_repairs_a_move_that_was_called_off_or_whose_server_died() {
    for dies in [false, true] {
        let mut cluster = started(Some(MS(3_600_000)), 6000);
        command(&mut cluster, Command::Drain { server: "a".to_owned() });
        cluster.run(MS(1000));
        let successor = acquirer(&cluster);
        if dies {
            cluster.cut_off(&[successor]);
        }
        command(&mut cluster, Command::Undrain { server: "a".to_owned() });
        cluster.run(MS(100));
        provider(&mut cluster).alive_calls.clear();
        cluster.run(MS(7000));
        assert!(dies || !provider(&mut cluster).alive_calls.contains(&successor), "it has left");
        if dies {
            cluster.freeze(successor);
        }
        cluster.run(MS(20_000));
        let now = cluster.now;
        assert_eq!(cluster.state(0), ItemState::Active, "{dies}");
        assert_eq!(provider(&mut cluster).routes_to(0, now), Some(true), "{dies}");
    }
}

#[test]
fn waiting_counts_as_a_failure_only_after_the_timeout() {
    let mut cluster = started(None, 0);
    provider(&mut cluster).is_throttled = true;
    cluster.freeze(0);
    cluster.run(MS(19_000));
    let successor = acquirer(&cluster);
    let failures = |cluster: &TestCluster| {
        cluster[successor].status(cluster.now).items[0].failure.as_ref().map(|failure| failure.failures)
    };
    assert_eq!(failures(&cluster), Some(0));
    cluster.run(MS(6000));
    assert_eq!(failures(&cluster), Some(1));
    cluster.run(MS(45_000));
    assert_eq!(cluster.state(successor), ItemState::Failing);
}

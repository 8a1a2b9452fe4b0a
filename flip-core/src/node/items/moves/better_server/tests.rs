//! Faults that all servers share, and faults of the holder alone.

use std::time::Duration;

use crate::base::event::ItemState;
use crate::config::{Config, WhenAllFail};
use crate::interface::Input;
use crate::io::HookAction;
use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

/// The moments, within one interval of the check, at which a fault reaches the other servers.
const DELAYS: [u64; 6] = [0, 150, 400, 650, 900, 1800];

fn started(change: impl Fn(&mut Config)) -> TestCluster {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).policy.when_all_fail = WhenAllFail::Keep;
        change(config);
    });
    cluster.pace = Some(MS(1)..=MS(3));
    cluster.run(MS(8000));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.hooks.clear();
    cluster
}

fn without_check(config: &mut Config) {
    config.systems[0].items.edit(0).checks.clear();
}

fn has_moved(cluster: &TestCluster) -> bool {
    cluster.effects.hooks.iter().any(|(_, action, ..)| *action != HookAction::Announce)
}

fn set_link(cluster: &mut TestCluster, at: usize, has_carrier: bool) {
    let trouble = (!has_carrier).then(|| "eth0 has no carrier".to_owned());
    cluster.handle(at, Input::Usable { item: ITEM, trouble });
}

/// Runs until the item is active on another server than the first. Returns how long that took.
fn time_until_takeover(cluster: &mut TestCluster) -> Duration {
    let began = cluster.now;
    cluster.run_until(|cluster| cluster.holders().iter().any(|holder| *holder != 0));
    cluster.now.since(began)
}

#[test]
#[ignore = "sim"]
fn a_check_that_fails_and_recovers_everywhere_moves_nothing() {
    for (rise, delay) in [1, 3].into_iter().flat_map(|rise| DELAYS.map(|delay| (rise, delay))) {
        let mut cluster = started(|config| config.systems[0].items.edit(0).checks[0].rise = rise);

        // From the second round on, the checks count as flapping.
        for length in [8000, 2600, 5000] {
            cluster.effects.check_answers[0] = CheckAnswer::Sick;
            cluster.run(MS(delay));
            cluster.effects.check_answers.fill(CheckAnswer::Sick);
            cluster.run(MS(length));
            cluster.effects.check_answers.fill(CheckAnswer::Well);
            cluster.run(MS(60_000 + delay));

            assert!(
                !has_moved(&cluster),
                "rise {rise}, {delay} ms, {length} ms: {:?}",
                cluster.effects.hooks
            );
        }
    }
}

#[test]
fn a_check_that_fails_on_the_holder_alone_costs_one_more_run_and_a_round_trip() {
    let mut cluster = started(|_| {});
    cluster.effects.check_answers = vec![CheckAnswer::Sick, CheckAnswer::Slow(40), CheckAnswer::Slow(40)];
    cluster.run_until(|cluster| cluster.health_events(0).last() == Some(&false));

    let took = time_until_takeover(&mut cluster);
    assert!(took < MS(2 * 40 + 20), "{took:?}");
    cluster.run(MS(20));
    assert_eq!(cluster.state(0), ItemState::Failing);
}

#[test]
fn a_server_that_recovers_alone_gets_the_item() {
    let mut cluster = started(|_| {});
    cluster.effects.check_answers.fill(CheckAnswer::Sick);
    cluster.run(MS(8000));
    cluster.effects.check_answers[2] = CheckAnswer::Well;

    assert!(time_until_takeover(&mut cluster) < MS(2200));
    cluster.run(MS(100));
    assert_eq!(cluster.holders(), [2]);
}

#[test]
fn the_holder_gives_way_to_a_successor_that_cannot_ping_it() {
    let mut cluster = started(|_| {});
    cluster.effects.check_answers[2] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    cluster.cut_link(0, 1);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(30_000));

    assert_eq!(cluster.holders(), [1]);
}

#[test]
fn a_switch_that_restarts_moves_nothing() {
    for change in [without_check, |_: &mut Config| {}] {
        for carries_cluster in [true, false] {
            let mut cluster = started(change);
            if carries_cluster {
                cluster.isolate_all();
            }
            for at in 0..3 {
                set_link(&mut cluster, at, false);
                cluster.run(MS(1));
            }
            cluster.run(MS(20_000));

            cluster.heal();
            for at in (0..3).rev() {
                set_link(&mut cluster, at, true);
                cluster.run(MS(100));
            }
            cluster.run(MS(10_000));
            assert!(!has_moved(&cluster), "{carries_cluster}: {:?}", cluster.effects.hooks);
        }
    }
}

#[test]
fn an_item_leaves_a_dead_link_when_a_peer_has_it() {
    let mut cluster = started(without_check);
    set_link(&mut cluster, 0, false);

    assert!(time_until_takeover(&mut cluster) < MS(20));
    cluster.run(MS(20));
    assert_eq!(cluster.state(0), ItemState::Failing);
}

//! The table of the states, and whole nodes whose links fail.

use std::time::Duration;

use crate::base::event::ItemState::{Active, Failing, Standby};
use crate::base::fitness::Fitness;
use crate::base::id::ItemRef;
use crate::base::time::Time;
use crate::config::{Config, Interface, IpItem, IsolationPolicy};
use crate::interface::Input;
use crate::node::items::fitness::link_state::{ItemLinkFault, LinkFaults, LinkTransition};
use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

const MATURE: Duration = Duration::from_secs(3);

/// Returns a letter for each state: Usable, uNusable, Returning.
fn letter(links: &LinkFaults) -> char {
    match links.faults.get(&ITEM) {
        None => 'u',
        Some(ItemLinkFault { recovering: false, .. }) => 'n',
        Some(ItemLinkFault { recovering: true, .. }) => 'r',
    }
}

#[test]
fn every_state_meets_every_report() {
    let t = Time::from_millis;
    const NO_FAULT: Option<&str> = None;
    const FAULT: Option<&str> = Some("eth0 has no carrier");
    // The reports before and their times, the report at 5000 ms, the state after it, and its
    // effect.
    type Word = Option<&'static str>;
    type Row = (&'static [(u64, Word)], Word, char, LinkTransition);
    let table: [Row; 6] = [
        (&[], NO_FAULT, 'u', LinkTransition::Unchanged),
        (&[], FAULT, 'n', LinkTransition::Lost),
        (&[(0, FAULT)], FAULT, 'n', LinkTransition::Unchanged),
        (&[(0, FAULT)], NO_FAULT, 'r', LinkTransition::Recovering),
        (&[(0, FAULT), (4000, NO_FAULT)], NO_FAULT, 'r', LinkTransition::Unchanged),
        (&[(0, FAULT), (4000, NO_FAULT)], FAULT, 'n', LinkTransition::Lost),
    ];
    for (before, report, state, transition) in table {
        let mut links = LinkFaults::default();
        for (at, report) in before {
            links.apply_report(ITEM, report.map(str::to_owned), t(*at));
        }
        assert_eq!(
            links.apply_report(ITEM, report.map(str::to_owned), t(5000)),
            transition,
            "{before:?} {report:?}"
        );
        assert_eq!(letter(&links), state, "{before:?} {report:?}");
    }
}

#[test]
fn it_returns_after_an_uninterrupted_while() {
    let t = Time::from_millis;
    let mut links = LinkFaults::default();
    let fault = || Some("eth0 is down".to_owned());
    links.apply_report(ITEM, fault(), t(0));
    assert_eq!(
        (links.next_deadline(MATURE), links.take_recovered(MATURE, t(99_999))),
        (None, vec![]),
        "it is not well"
    );
    links.apply_report(ITEM, None, t(1000));
    links.apply_report(ITEM, fault(), t(3900));
    links.apply_report(ITEM, None, t(4000));
    // Another report without a problem does not restart the time.
    links.apply_report(ITEM, None, t(6000));
    assert_eq!(links.next_deadline(MATURE), Some(t(7000)));
    assert_eq!(links.take_recovered(MATURE, t(6999)), []);
    assert_eq!(links.fitness(ITEM), Fitness::Unproven);
    assert_eq!(links.take_recovered(MATURE, t(7000)), [ITEM]);
    assert_eq!((links.fitness(ITEM), links.next_deadline(MATURE)), (Fitness::Fit, None));
}

/// Returns a cluster whose first server holds the item, which has no health checks.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks.clear();
        config.timing.mature = MATURE;
    });
    cluster.run(MS(1000));
    assert_eq!(cluster.holders(), [0]);
    cluster
}

fn lose(cluster: &mut TestCluster, node: usize) {
    let trouble = Some("eth0 has no carrier".to_owned());
    cluster.feed(node, Input::Usable { item: ITEM, trouble });
}

fn restore(cluster: &mut TestCluster, node: usize) {
    cluster.feed(node, Input::Usable { item: ITEM, trouble: None });
}

#[test]
fn an_item_without_a_link_moves_at_once_and_returns_when_it_has_had_it_for_a_while() {
    let mut cluster = cluster();
    lose(&mut cluster, 0);
    cluster.run(MS(60));
    assert_eq!(cluster.states(), [Failing, Active, Standby], "no probe was awaited");
    let status = cluster[0].status(cluster.now);
    assert_eq!(status.items[0].unusable.as_ref().expect("it says why").why, "eth0 has no carrier");
    assert_eq!(cluster[2].status(cluster.now).items[0].unhealthy_on, ["a"], "everybody knows");
    cluster.run(MS(5000));
    restore(&mut cluster, 0);
    cluster.run(MATURE - MS(10));
    assert_eq!(cluster.holders(), [1]);
    let returns = cluster[0].status(cluster.now).items[0].unusable.as_ref().unwrap().returns_in_ms;
    assert_eq!(returns, Some(10));
    cluster.run(MS(200));
    assert_eq!(cluster.states(), [Active, Standby, Standby]);
    assert_eq!(cluster[0].status(cluster.now).items[0].unusable, None);
}

/// Somebody has corrected the name of the interface. The driver looks at the new form of the item,
/// and reports only what is wrong with it.
#[test]
fn the_fault_of_an_item_ends_with_its_old_form() {
    let mut cluster =
        TestCluster::fixed_config("abc", |config| config.systems[0].items.edit(0).checks.clear());
    cluster.run(MS(1000));
    lose(&mut cluster, 0);
    lose(&mut cluster, 1);
    cluster.run(MS(1000));
    assert_eq!(cluster.holders(), [2]);
    for node in 0..3 {
        let mut config = Config::clone(cluster[node].config());
        config.systems[0].items.edit(0).ip = IpItem::parse("10.0.0.9", &Interface::Auto).ok();
        cluster.adopt(node, config);
    }
    cluster.run(MS(1000));
    assert_eq!(cluster.holders(), [0], "it need not be well for a while first");
    assert_eq!(cluster[1].status(cluster.now).items[0].unhealthy_on, [] as [&str; 0]);
}

#[test]
fn a_standby_without_a_link_gets_nothing() {
    let mut cluster = cluster();
    lose(&mut cluster, 1);
    cluster.run(MS(60));
    assert_eq!(cluster.states(), [Active, Failing, Standby]);
    assert_eq!(cluster[0].status(cluster.now).summary, "degraded: b is no standby for 0 (unusable)");
    lose(&mut cluster, 0);
    cluster.run(MS(60));
    assert_eq!(cluster.holders(), [2]);
}

#[test]
fn without_any_link_the_holder_keeps_it_until_the_first_link_returns() {
    let mut cluster = cluster();
    for node in [1, 2, 0] {
        lose(&mut cluster, node);
    }
    cluster.run(MS(1000));
    assert_eq!(cluster.holders(), [0], "there is none to give it to");
    assert!(!cluster[1].status(cluster.now).healthy());
    // The return of the holder's own link moves nothing.
    restore(&mut cluster, 0);
    cluster.run(MS(100));
    assert_eq!(cluster.holders(), [0]);
    lose(&mut cluster, 0);
    cluster.run(MS(100));
    restore(&mut cluster, 2);
    cluster.run(MS(100));
    assert_eq!(cluster.holders(), [2], "though it has not been well for long");
    // It stays there until another server has had no problem for long enough.
    restore(&mut cluster, 0);
    cluster.run(MATURE + MS(200));
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn a_node_without_a_quorum_keeps_what_it_has() {
    let mut cluster = cluster();
    cluster.isolate_all();
    cluster.run(MS(8000));
    lose(&mut cluster, 0);
    cluster.run(MS(1000));
    assert_eq!(cluster.holders(), [0], "nothing moves without a quorum");
}

#[test]
fn an_exclusive_item_is_released_at_once() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks.clear();
        config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
    });
    cluster.run(MS(15_000));
    assert_eq!(cluster.holders(), [0]);
    for node in [1, 2, 0] {
        lose(&mut cluster, node);
    }
    assert_eq!(cluster.holders(), [] as [usize; 0]);
    restore(&mut cluster, 1);
    cluster.run(MS(8000));
    assert_eq!(cluster.holders(), [1]);
}

#[test]
fn link_and_checks_must_both_be_healthy() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(3000));
    lose(&mut cluster, 0);
    cluster.run(MS(100));
    assert_eq!(cluster.holders(), [1]);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(4000));
    restore(&mut cluster, 0);
    cluster.run(MS(20_000));
    assert_eq!(cluster.holders(), [1], "its checks fail");
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn items_that_are_not_in_the_config_are_ignored() {
    let mut cluster = cluster();
    let trouble = Some("?".to_owned());
    for item in [ItemRef { system: 0, item: 9 }, ItemRef { system: 9, item: 0 }] {
        cluster.feed(0, Input::Usable { item, trouble: trouble.clone() });
    }
    assert!(cluster[0].parts.items.fitness.links.faults.is_empty());
}

#[test]
fn a_server_that_leaves_a_system_is_not_failing_in_it() {
    let mut cluster = cluster();
    lose(&mut cluster, 2);
    cluster.run(MS(1000));
    let listed = |cluster: &TestCluster| cluster[0].status(cluster.now).items[0].holders.len();
    assert_eq!(listed(&cluster), 2);

    cluster.edit(0, r#"[{"change_server": {"id": "c", "change": {"systems": []}}}]"#);
    cluster.run(MS(3000));
    assert_eq!(listed(&cluster), 1, "{:?}", cluster.states());

    lose(&mut cluster, 2);
    cluster.run(MS(1000));
    assert_eq!(listed(&cluster), 1, "{:?}", cluster.states());
}

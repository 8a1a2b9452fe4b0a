//! The kinds of faults, as other servers learn them and as the status reports them.

use super::FaultKind;
use crate::base::id::ItemRef;
use crate::config::checks::{CheckEndpoint, HttpCheck, PassesOn};
use crate::config::{Check, CheckKind, Config, ReleaseMechanism};
use crate::interface::Input;
use crate::report::status::{HealthLevel, Status};
use crate::testing;
use crate::testing::cluster::{CheckAnswer, ITEM, MS, Provider, TestCluster};

fn started(change: impl Fn(&mut Config)) -> TestCluster {
    let mut cluster = TestCluster::new("abc", change);
    cluster.run(MS(8000));
    cluster
}

/// Returns what the last server knows of the fault on another one.
fn fault_on(cluster: &TestCluster, server: usize, at: ItemRef) -> Option<FaultKind> {
    let parts = &cluster[2].parts;
    parts.items.fitness.fault_on(&parts.base, &parts.items.table, server, at)
}

fn status(cluster: &TestCluster) -> Status {
    cluster[2].status(cluster.now)
}

#[test]
fn each_item_of_a_system_has_its_own_kind() {
    let mut cluster = started(|config| {
        config.systems[0].items = testing::items(3);
        config.systems[0].checks = vec![testing::program_check("/x")];
    });
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.feed(0, Input::Usable { item: ITEM, trouble: Some("eth0 has no carrier".to_owned()) });
    cluster.feed(1, Input::Preflight { item: ITEM, result: Err("no token".to_owned()) });
    cluster.run(MS(5000));

    let kinds = |server| [0, 1, 2].map(|item| fault_on(&cluster, server, ItemRef { system: 0, item }));
    assert_eq!(kinds(0), [FaultKind::Unusable, FaultKind::Check, FaultKind::Check].map(Some));
    assert_eq!(kinds(1), [Some(FaultKind::Preflight), None, None]);
}

#[test]
fn a_preflight_that_fails_after_the_server_has_left_the_system_is_no_fault() {
    let mut cluster = started(|_| {});
    cluster.edit(0, r#"[{"change_server": {"id": "c", "change": {"systems": []}}}]"#);
    cluster.run(MS(3000));

    cluster.feed(2, Input::Preflight { item: ITEM, result: Err("no token".to_owned()) });
    cluster.run(MS(1000));

    assert_eq!(fault_on(&cluster, 2, ITEM), None);
    assert_eq!(status(&cluster).items[0].holders.len(), 1, "{:?}", cluster.states());
}

#[test]
fn a_dead_service_is_no_standby_for_a_role() {
    let http = HttpCheck {
        to: CheckEndpoint { host: "127.0.0.1".to_owned(), port: 8008 },
        tls: None,
        path: "/leader".to_owned(),
        method: "GET".to_owned(),
        headers: Vec::new(),
        status: vec![(200, 200)],
        body_equals: None,
        body_contains: None,
        identity: None,
        token_file: None,
    };
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        let check = testing::check(CheckKind::Http(http.clone().into()));
        config.systems[0].items.edit(0).checks = vec![Check { passes_on: Some(PassesOn::One), ..check }];
    });
    cluster.effects.check_answers[1..].fill(CheckAnswer::Other);
    cluster.run(MS(8000));
    assert_eq!(fault_on(&cluster, 1, ITEM), Some(FaultKind::Role));
    assert_eq!(status(&cluster).level(), HealthLevel::Ok);

    cluster.effects.check_answers[1..].fill(CheckAnswer::Sick);
    cluster.run(MS(2000));
    let summary = status(&cluster).summary;
    assert!(summary.starts_with("degraded") && summary.contains("b: health check fails"), "{summary}");
}

#[test]
fn two_masters_are_a_fault_unless_the_role_only_moves() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks[0].passes_on = Some(PassesOn::One);
    });
    cluster.effects.check_answers[1..].fill(CheckAnswer::Sick);
    cluster.run(MS(8000));

    cluster.effects.check_answers[1] = CheckAnswer::Well;
    cluster.run(MS(3000));
    assert!(status(&cluster).healthy());
    cluster.run(MS(5000));
    assert!(status(&cluster).summary.contains("a and b each pass the role check"));

    cluster.effects.check_answers[1] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    assert!(status(&cluster).healthy());
}

#[test]
fn errors_of_observe_are_a_fault_on_every_server_and_stop_nothing() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].release = ReleaseMechanism::Hook;
        config.systems[0].hooks.observe_interval = Some(MS(1000));
    });
    cluster.effects.provider = Some(Provider::default());
    cluster.run(MS(8000));
    assert!(status(&cluster).healthy());

    for is_throttled in [true, false] {
        cluster.effects.provider.as_mut().unwrap().is_throttled = is_throttled;
        cluster.run(MS(6000));
        assert_eq!(fault_on(&cluster, 0, ITEM), is_throttled.then_some(FaultKind::Observe));
        assert_eq!(status(&cluster).healthy(), !is_throttled);
        assert_eq!(cluster.holders(), [0]);
    }
}

#[test]
fn an_item_that_was_missing_is_not_served_until_observe_finds_it() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].release = ReleaseMechanism::Hook;
        config.systems[0].hooks.observe_interval = Some(MS(5000));
    });
    cluster.effects.provider = Some(Provider::default());
    cluster.run(MS(20_000));

    cluster.effects.provider.as_mut().unwrap().routed_to = None;
    cluster.run_until(|cluster| fault_on(cluster, 0, ITEM) == Some(FaultKind::Missing));
    let summary = status(&cluster).summary;
    assert!(summary.starts_with("not served") && summary.contains("`observe` did not find"), "{summary}");

    cluster.run(MS(2500));
    assert_eq!(status(&cluster).level(), HealthLevel::Ok);
    let last_cause = |at: usize| cluster[at].moves(cluster.now).pop().unwrap().trigger;
    // For the others, nothing has moved since the start.
    assert_eq!((last_cause(0).as_deref(), last_cause(2).as_deref()), (Some("drift"), Some("home")));
}

use std::collections::BTreeSet;
use std::time::Duration;

use crate::base::event::ItemState;
use crate::base::id::{ItemId, ItemRef, ServerHash};
use crate::base::limits;
use crate::config::{Config, IsolationPolicy, ReleaseMechanism};
use crate::interface::Input;
use crate::io::Command;
use crate::node::channel::history::PastMove;
use crate::placement::plan::WhatIf;
use crate::report::why::{ItemExplanation, MoveKind, PlacementObstacle, PlacementReason, WaitReason};
use crate::testing;
use crate::testing::cluster::{CheckAnswer, MS, TestCluster};

/// Three items without checks.
fn plain(config: &mut Config) {
    config.systems[0].items = testing::items(3);
}

fn why(cluster: &TestCluster, node: usize, item: &str) -> ItemExplanation {
    cluster[node].explain(item, cluster.now).unwrap()
}

fn against(why: &ItemExplanation, server: &str) -> Vec<PlacementObstacle> {
    why.servers.iter().find(|one| one.server == server).unwrap().against.clone()
}

fn moves(why: &ItemExplanation) -> Vec<(String, MoveKind, Option<String>)> {
    why.moves.iter().map(|m| (m.server.clone(), m.what, m.trigger.clone())).collect()
}

#[test]
fn the_more_items_the_fewer_events_a_plan_may_have() {
    let add = |n: usize| WhatIf::AddItem { system: "test".into(), name: format!("new{n}") };
    let (stop, down) = (|_| WhatIf::Stop("c".into()), |_| WhatIf::Down("c".into()));
    type Event = fn(usize) -> WhatIf;
    let table: [(usize, Event, usize); 5] =
        [(3, down, 256), (3, add, 256), (100, stop, 33), (4000, stop, 1), (4000, down, 250)];
    for (items, event, most) in table {
        let cluster = TestCluster::new("abc", |config| config.systems[0].items = testing::items(items));
        let plan = |events| cluster[0].plan(&(0..events).map(event).collect::<Vec<_>>(), cluster.now);
        assert_eq!(plan(most).map(|plan| plan.what_if.len()), Ok(most));
        assert!(plan(most + 1).unwrap_err().contains(&format!(" {} events", most + 1)), "{items}");
    }
}

#[test]
fn at_rest_an_item_is_at_home_and_nothing_is_in_between() {
    let mut cluster = TestCluster::new("abc", plain);
    cluster.run(MS(2000));
    for node in 0..3 {
        let why = why(&cluster, node, "1");
        let home = why.home.clone().unwrap();
        assert_eq!((home.server.as_str(), home.place, home.preferred), ("b", 2, false));
        assert_eq!(home.dealt_over, ["a", "b", "c"]);
        assert_eq!((why.because, why.wanted.clone()), (PlacementReason::Home, vec!["b".to_owned()]));
        assert!(why.servers.iter().all(|one| one.eligible && one.against.is_empty() && one.items == 1));
        assert_eq!((&why.waits[..], why.lease.clone(), &why.cases[..]), (&[][..], None, &[][..]));
        assert_eq!(why.holders.len(), 1);
        assert_eq!(
            moves(&why).last().map(|(server, what, _)| (server.as_str(), *what)),
            Some(("b", MoveKind::Came))
        );
        // It survives serialization unchanged.
        let json = serde_json::to_string(&why).unwrap();
        assert_eq!(serde_json::from_str::<ItemExplanation>(&json).unwrap(), why);
    }
    let node = &cluster[0];
    assert!(node.explain("nope", cluster.now).unwrap_err().contains("no item nope"));
    assert!(node.explain("test/1", cluster.now).is_ok());
}

#[test]
fn a_failover_names_the_voters_and_the_move() {
    // The third server waits for longer before it agrees.
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        plain(config);
        config.timing.ping_timeout *= if config.me == 2 { 2 } else { 1 };
    });
    cluster.run(MS(2000));
    cluster.freeze(1);
    // Until the window of the case is over, the answer names the examined server.
    let mut seen = None;
    for _ in 0..1000 {
        cluster.run(MS(1));
        let why = why(&cluster, 0, "1");
        if let Some(WaitReason::Case { server, quorum, .. }) = why.waits.first() {
            assert_eq!((server.as_str(), *quorum, why.cases[0].server.as_str()), ("b", 2, "b"));
            seen = Some(why);
            break;
        }
        assert!(against(&why, "b").is_empty(), "nobody has agreed that it is down: {why:#?}");
    }
    assert!(seen.is_some(), "there was a case");
    cluster.run(MS(2000));
    let why = why(&cluster, 0, "1");
    let [PlacementObstacle::Down { voters, .. }] = &against(&why, "b")[..] else { panic!("{why:?}") };
    assert_eq!(voters.iter().map(String::as_str).collect::<BTreeSet<_>>(), BTreeSet::from(["a", "c"]));
    assert_eq!(why.because, PlacementReason::Fewest);
    assert!(why.waits.is_empty(), "{:?}", why.waits);
    let last: Vec<_> = moves(&why).into_iter().rev().take(2).collect();
    let holder = why.wanted[0].clone();
    assert_eq!(last[0], (holder, MoveKind::Came, Some("failover".to_owned())));
    assert_eq!((last[1].0.as_str(), last[1].1), ("b", MoveKind::Died));
}

#[test]
fn every_reason_against_a_server_is_named() {
    let mut cluster = TestCluster::new("abc", |config| {
        plain(config);
        config.rules.drained_as_last_resort = false;
        config.systems[0].items.edit(0).checks = vec![testing::program_check("/x")];
    });
    cluster.run(MS(2000));
    cluster.ask(0, Command::Drain { server: "c".into() });
    let inactive = Command::SetActive { active: false, reason: "disk".into() };
    cluster.ask(1, inactive);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(6000));
    let here = why(&cluster, 0, "0");
    assert_eq!(against(&here, "c"), [PlacementObstacle::Drained]);
    assert_eq!(against(&here, "b"), [PlacementObstacle::Inactive { reasons: vec!["disk".into()] }]);
    let [PlacementObstacle::Unhealthy { checks, trouble: None }] = &against(&here, "a")[..] else {
        panic!("{here:?}")
    };
    assert_eq!(checks[0].error.as_deref(), Some("no answer"));
    assert!(here.servers.iter().all(|one| !one.eligible), "{here:?}");
    assert_eq!((here.because, &here.waits[..]), (PlacementReason::Nobody, &[WaitReason::NobodyMay][..]));
    // Another server knows only that the checks failed, not their errors.
    let there = why(&cluster, 1, "0");
    assert_eq!(against(&there, "a"), [PlacementObstacle::Unhealthy { checks: Vec::new(), trouble: None }]);
    // Items without that check may still go to a.
    assert_eq!(why(&cluster, 1, "1").wanted, ["a"]);
    let trouble = Some("eth0 has no carrier".to_owned());
    let item = ItemRef { system: 0, item: 1 };
    cluster.feed(0, Input::Usable { item, trouble: trouble.clone() });
    cluster.run(MS(100));
    let unusable = why(&cluster, 0, "1");
    assert_eq!(against(&unusable, "a"), [PlacementObstacle::Unhealthy { checks: Vec::new(), trouble }]);
}

#[test]
fn an_isolated_node_reports_its_open_cases() {
    let mut cluster = TestCluster::new("abc", plain);
    cluster.run(MS(2000));
    cluster.isolate_all();
    cluster.run(MS(3000));
    let lost = why(&cluster, 0, "1");
    assert!(
        lost.waits.iter().any(|wait| matches!(wait, WaitReason::Case { server, .. } if server == "b")),
        "{lost:?}"
    );
    assert!(lost.cases.iter().all(|case| case.abstains && case.ballots.is_empty()), "{:?}", lost.cases);
    assert!(why(&cluster, 0, "0").waits.is_empty(), "it is here, and stays");
}

/// The home of an item cannot hold it, so it belongs elsewhere, and both commands say so.
#[test]
fn an_item_that_fails_at_home_is_healthy_elsewhere() {
    let mut cluster = TestCluster::new("abc", plain);
    cluster.run(MS(2000));
    cluster.effects.broken = Some(0);
    cluster.feed(0, Input::Observed { item: ItemRef { system: 0, item: 0 }, present: false });
    cluster.run(MS(5000));
    assert_eq!(cluster.state(0), ItemState::Failing);
    for node in 0..3 {
        let why = why(&cluster, node, "0");
        assert!(why.waits.is_empty() && why.wanted != ["a"], "{why:?}");
        let status = cluster[node].status(cluster.now);
        assert!(status.healthy(), "{:?}", status.problems().collect::<Vec<_>>());
    }
}

#[test]
fn a_lease_that_is_refused_names_who_refuses_and_for_how_long() {
    let mut cluster = TestCluster::new("abc", |config| {
        plain(config);
        config.systems[0].release = ReleaseMechanism::Hook;
        config.systems[0].items.edit(1).policy.isolated = IsolationPolicy::Drop;
    });
    // Voters promise nothing for a while after their start.
    cluster.run(MS(100));
    let young = why(&cluster, 1, "1").lease.unwrap();
    assert!(young.silent_for_ms.is_some_and(|ms| ms > 1000), "{young:?}");
    // A rolling restart has to wait for that.
    let grants_in = |cluster: &TestCluster| cluster[1].status(cluster.now).grants_in_ms;
    assert_eq!(grants_in(&cluster), young.silent_for_ms);
    cluster.run(MS(15_000));
    assert_eq!(grants_in(&cluster), None);
    assert!(cluster[1].status(cluster.now).healthy());
    let held = why(&cluster, 1, "1").lease.unwrap();
    assert!(held.claimed && held.held_for_ms.is_some() && held.granted.len() >= held.needed, "{held:?}");
    assert_eq!(held.promised_to.as_deref(), Some("b"));
    cluster.freeze(1);
    let mut refused = None;
    for _ in 0..200 {
        cluster.run(MS(10));
        for node in [0, 2] {
            let why = why(&cluster, node, "1");
            let lease = why.lease.clone().unwrap();
            if !lease.refused.is_empty() {
                assert!(
                    why.waits.iter().any(|wait| matches!(wait, WaitReason::FormerHolder { .. })),
                    "{:?}",
                    why.waits
                );
                assert!(lease.claimed && lease.held_for_ms.is_none() && lease.refused[0].for_ms > 0);
                refused = Some(lease);
            }
        }
        if refused.is_some() {
            break;
        }
    }
    assert!(refused.is_some(), "voters that have promised it to the dead refuse it");
    cluster.run(MS(6000));
    let taken = why(&cluster, 0, "1");
    assert!(taken.waits.is_empty() && taken.wanted != ["b"], "{taken:?}");
}

#[test]
fn a_hook_that_fails_and_what_runs_are_named() {
    let mut cluster = TestCluster::new("abc", plain);
    cluster.run(MS(2000));
    let now = cluster.now;
    let node = &mut cluster[0];
    // No driver completes the hooks of this node, so they keep running.
    node.handle(Input::Observed { item: ItemRef { system: 0, item: 0 }, present: false }, now);
    let mut hook = None;
    while let Some(output) = node.poll_output() {
        if let crate::Output::Hook(call) = output {
            hook = Some(call.id);
        }
    }
    let runs = node.explain("0", now).unwrap();
    assert!(
        matches!(&runs.waits[..], [WaitReason::HookRuns { action, .. }] if action == "alive"),
        "{:?}",
        runs.waits
    );
    let error = "no such device".to_owned();
    node.handle(Input::HookDone { hook: hook.unwrap(), result: Err(error.clone()) }, now);
    let failed = node.explain("0", now).unwrap();
    assert_eq!(failed.failure.as_ref().map(|failure| failure.error.clone()), Some(error));
    assert!(
        matches!(&failed.waits[..], [WaitReason::Retry { in_ms, .. }] if *in_ms > 0),
        "{:?}",
        failed.waits
    );
}

#[test]
fn the_first_start_of_an_item_is_no_failback() {
    let mut cluster = TestCluster::new("abc", plain);
    cluster.run(MS(2000));
    for node in 0..3 {
        let came: Vec<_> = why(&cluster, node, "0").moves.into_iter().map(|moved| moved.trigger).collect();
        assert_eq!(came, [Some("home".to_owned())], "as node {node} sees it");
    }
}

#[test]
#[ignore = "sim"]
fn the_history_is_bounded() {
    let mut cluster = TestCluster::new("ab", |config| {
        plain(config);
        config.quorum = 1;
    });
    cluster.run(MS(2000));
    let drain = |server: &str| Command::Drain { server: server.into() };
    let undrain = |server: &str| Command::Undrain { server: server.into() };
    for _ in 0..20 {
        cluster.ask(0, drain("a"));
        cluster.run(MS(500));
        cluster.ask(0, undrain("a"));
        cluster.run(MS(500));
    }
    let why = why(&cluster, 0, "0");
    assert_eq!(why.moves.len(), limits::MAX_MOVES_SHOWN);
    let causes: BTreeSet<_> = why.moves.iter().filter_map(|m| m.trigger.clone()).collect();
    assert!(causes.contains("drain") && causes.contains("failback"), "{causes:?}");
    assert!(why.moves.is_sorted_by_key(|m| std::cmp::Reverse(m.ago_ms)), "{:?}", why.moves);
    let now = cluster.now;
    let history = &mut cluster[0].parts.base.cx.history;
    for n in 0..2 * limits::MOVE_HISTORY_LEN.max(limits::LEASE_REFUSAL_HISTORY_LEN) {
        let (item, server, at) = (ItemId(n as u64), ServerHash(1), now);
        history.record_move(PastMove {
            unexplained_from: None,
            item,
            server,
            kind: MoveKind::Came,
            was_drained: false,
            trigger: None,
            at,
        });
        history.record_claim_response(item, server, Some(Duration::from_secs(9)), at);
    }
    assert_eq!(
        (history.moves.len(), history.refused_leases.len()),
        (limits::MOVE_HISTORY_LEN, limits::LEASE_REFUSAL_HISTORY_LEN)
    );
}

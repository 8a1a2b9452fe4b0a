//! An item leaves only for a better place: drained servers, checks without a result, and overload.

use serde_json::json;

use crate::base::event::{Event, ItemState};
use crate::config::checks::PassesOn;
use crate::config::{CheckKind, Config, Failback, IsolationPolicy, RUN_HANDLERS, SystemKind, WhenAllFail};
use crate::interface::Input;
use crate::io::Command;
use crate::placement::plan::{self, ClusterState, WhatIf};
use crate::report::status::{HealthLevel, PROBLEMS_FACT};
use crate::testing;
use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

fn keep(config: &mut Config) {
    config.systems[0].items.edit(0).policy.when_all_fail = WhenAllFail::Keep;
}

fn started(change: impl Fn(&mut Config)) -> TestCluster {
    at_home(TestCluster::new("abc", change))
}

fn at_home(mut cluster: TestCluster) -> TestCluster {
    cluster.run(MS(8000));
    assert_eq!(cluster.holders(), [0]);
    cluster
}

fn drain(cluster: &mut TestCluster, server: &str) {
    cluster.ask(0, Command::Drain { server: server.to_owned() });
    cluster.run(MS(2000));
}

fn adopt(cluster: &mut TestCluster, change: impl Fn(&mut Config)) {
    for node in 0..cluster.hosts.len() {
        let mut config = Config::clone(cluster[node].config());
        change(&mut config);
        cluster.adopt(node, config);
    }
}

/// Returns the servers that the item has come to or left, with that state.
fn moves(cluster: &TestCluster) -> Vec<(usize, ItemState)> {
    let moves = cluster.events.iter().filter_map(|(node, event)| match event {
        Event::Item { to: to @ (ItemState::Acquiring | ItemState::Standby), .. } => Some((*node, *to)),
        _ => None,
    });
    moves.collect()
}

#[test]
fn a_drained_server_is_the_last_resort_if_the_config_says_so() {
    for (is_last_resort, isolated) in
        [(false, IsolationPolicy::Keep), (true, IsolationPolicy::Keep), (true, IsolationPolicy::Drop)]
    {
        let mut cluster = started(|config| {
            config.rules.drained_as_last_resort = is_last_resort;
            config.systems[0].items.edit(0).policy.isolated = isolated;
        });
        drain(&mut cluster, "a");
        assert_ne!(cluster.holders(), [0]);
        cluster.effects.check_answers[1..].fill(CheckAnswer::Sick);
        cluster.run(MS(6000));
        assert_eq!(cluster.holders(), if is_last_resort { vec![0] } else { vec![] });
        let status = cluster[1].status(cluster.now);
        assert_eq!(
            status.summary.contains("no server but the drained a"),
            is_last_resort,
            "{}",
            status.summary
        );
        cluster.effects.check_answers[2] = CheckAnswer::Well;
        cluster.run(MS(3000));
        assert_eq!(cluster.holders(), [2]);
    }
}

#[test]
fn a_check_that_fails_everywhere_does_not_switch_off_the_others() {
    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Drop] {
        let mut cluster = started(|config| {
            keep(config);
            let item = &mut *config.systems[0].items.edit(0);
            item.checks.extend_from_within(..1);
            item.policy.isolated = isolated;
        });
        cluster.effects.check_answers.fill(CheckAnswer::FirstFails);
        cluster.run(MS(6000));
        let [holder] = cluster.holders()[..] else { panic!("one server keeps it") };

        let better = (holder + 2) % 3;
        cluster.effects.check_answers.fill(CheckAnswer::Sick);
        cluster.effects.check_answers[better] = CheckAnswer::FirstFails;
        cluster.run(MS(6000));
        assert_eq!(cluster.holders(), [better]);

        cluster.effects.check_answers.fill(CheckAnswer::FirstFails);
        cluster.run(MS(6000));
        assert_eq!(cluster.holders(), [better], "the others are no better");
        assert_eq!(cluster[holder].status(cluster.now).level(), HealthLevel::Critical);
    }
}

#[test]
fn a_sick_last_resort_is_no_standby_and_a_role_needs_a_quorum() {
    let mut cluster = started(keep);
    cluster.effects.check_answers[1..].fill(CheckAnswer::Sick);
    cluster.run(MS(6000));
    let status = cluster[0].status(cluster.now);
    assert!(
        status.problems().any(|problem| problem.contains("is on a, with no standby")),
        "{}",
        status.summary
    );

    let mut cluster =
        started(|config| config.systems[0].items.edit(0).checks[0].passes_on = Some(PassesOn::One));
    cluster.effects.check_answers[1..].fill(CheckAnswer::Other);
    cluster.run(MS(6000));
    let status = cluster[0].status(cluster.now);
    assert!(
        status.healthy() && status.if_one_more_dies().unwrap().contains("pass the checks"),
        "{}",
        status.summary
    );
    cluster.freeze(2);
    cluster.run(MS(6000));
    assert_eq!(cluster[0].status(cluster.now).if_one_more_dies(), None);
}

#[test]
fn a_server_without_the_role_is_no_standby_while_it_reports_a_problem() {
    let mut cluster =
        started(|config| config.systems[0].items.edit(0).checks[0].passes_on = Some(PassesOn::One));
    cluster.effects.check_answers[1..].fill(CheckAnswer::Other);
    let problem = json!({ &cluster[0].config().systems[0].name: "eth0 has no carrier" }).to_string();
    let mut is_healthy_after = |server, value| {
        let command = Command::SetFact { key: PROBLEMS_FACT.to_owned(), value };
        cluster.ask(server, command);
        cluster.run(MS(6000));
        cluster[0].status(cluster.now).healthy()
    };
    assert!(!is_healthy_after(1, Some(problem)));
    assert!(is_healthy_after(1, None));
}

#[test]
fn a_drained_server_that_is_as_sick_as_the_holder_takes_nothing() {
    let mut cluster = started(|config| {
        config.rules.drained_as_last_resort = true;
        keep(config);
    });
    drain(&mut cluster, "a");
    cluster.effects.check_answers.fill(CheckAnswer::Sick);
    cluster.run(MS(8000));
    assert!(matches!(cluster.holders()[..], [1 | 2]), "{:?}", cluster.states());
}

#[test]
fn the_status_names_the_key_that_has_cost_an_item() {
    let mut cluster = started(|_| {});
    cluster.effects.check_answers.fill(CheckAnswer::Sick);
    cluster.run(MS(6000));
    let hints = cluster.hints(0);
    assert!(hints.iter().any(|hint| hint.contains("when_all_fail")), "{hints:?}");
}

#[test]
fn a_check_without_a_result_ranks_its_server_lower_but_releases_nothing() {
    for change in [keep, |_: &mut Config| {}] {
        let mut cluster = at_home(TestCluster::fixed_config("abc", change));
        cluster.events.clear();
        cluster.effects.check_answers.fill(CheckAnswer::Full);
        adopt(&mut cluster, |config| config.systems[0].items.edit(0).checks[0].fall = 2);
        cluster.run(MS(20_000));
        assert_eq!(moves(&cluster), []);
        let status = cluster[2].status(cluster.now);
        assert!(status.summary.starts_with("degraded: a does not fully check 0"), "{}", status.summary);

        cluster.effects.check_answers[2] = CheckAnswer::Well;
        cluster.run(MS(3000));
        assert_eq!(cluster.holders(), [2]);
        assert!(cluster.effects.emptied.is_empty());

        cluster.freeze(2);
        cluster.run(MS(5000));
        assert_eq!(cluster.holders(), [0, 2]);
    }
}

#[test]
fn beside_a_check_without_a_result_the_others_and_the_link_decide() {
    for is_link in [false, true] {
        let mut cluster = at_home(TestCluster::fixed_config("ab", keep));
        cluster.effects.check_answers.fill(CheckAnswer::OnlyFirstRuns(true));
        adopt(&mut cluster, |config| {
            config.systems[0].items.edit(0).checks.push(testing::program_check("/y"))
        });
        cluster.run(MS(8000));
        assert_eq!(cluster.holders(), [0]);

        if is_link {
            cluster.feed(0, Input::Usable { item: ITEM, trouble: Some("eth0 has no carrier".to_owned()) });
        } else {
            cluster.effects.check_answers[0] = CheckAnswer::OnlyFirstRuns(false);
        }
        cluster.run(MS(5000));
        assert_eq!(cluster.holders(), [1]);
    }
}

#[test]
fn a_role_does_not_outlast_a_restart_of_its_service_behind_a_refused_login() {
    let mut cluster =
        started(|config| config.systems[0].items.edit(0).checks[0].passes_on = Some(PassesOn::One));
    cluster.effects.check_answers = vec![CheckAnswer::Well, CheckAnswer::Other, CheckAnswer::Other];
    cluster.run(MS(6000));

    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(1100));
    cluster.effects.check_answers.fill(CheckAnswer::Full);
    cluster.run(MS(4000));
    assert_eq!(cluster.holders(), [0; 0]);
}

#[test]
fn an_overload_that_follows_the_item_moves_it_once_to_each_server() {
    let mut cluster = started(keep);
    cluster.events.clear();
    for _ in 0..500 {
        let answer = |state| if state == ItemState::Active { CheckAnswer::Never } else { CheckAnswer::Well };
        cluster.effects.check_answers = cluster.states().into_iter().map(answer).collect();
        cluster.run(MS(100));
    }
    assert_eq!(moves(&cluster).iter().filter(|(_, to)| *to == ItemState::Acquiring).count(), 2);
    let [holder] = cluster.holders()[..] else { panic!("{:?}", cluster.states()) };
    cluster.cut_off(&[holder]);
    cluster.run(MS(3000));
    assert!(cluster.holders().iter().any(|other| *other != holder), "the others can still take it");
}

/// Lets checks of the holder time out until its item has left. Then `later` befalls the others.
fn time_out_until_moved(cluster: &mut TestCluster, timeout: CheckAnswer, later: CheckAnswer) {
    cluster.effects.check_answers[0] = timeout;
    cluster.run_until(|cluster| matches!(cluster.holders()[..], [1 | 2]));
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.run(MS(5000));

    cluster.effects.check_answers[1..].fill(later);
    cluster.run(MS(10_000));
}

#[test]
fn an_overloaded_server_takes_the_item_back_from_one_that_fails_another_check() {
    for (later, is_back) in [(CheckAnswer::FirstFails, true), (CheckAnswer::OnlyFirstAnswers, false)] {
        let mut cluster = started(|config| {
            keep(config);
            let checks = &mut config.systems[0].items.edit(0).checks;
            checks.push(checks[0].clone());
        });
        time_out_until_moved(&mut cluster, CheckAnswer::OnlyFirstAnswers, later);
        assert_eq!(cluster.holders() == [0], is_back, "{:?}", cluster.states());
    }
}

#[test]
fn a_ping_that_times_out_is_no_overload() {
    let mut cluster = started(|config| {
        keep(config);
        config.systems[0].items.edit(0).checks[0].kind = CheckKind::Ping { ip: [192, 0, 2, 1].into() };
    });
    time_out_until_moved(&mut cluster, CheckAnswer::Never, CheckAnswer::Never);
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn only_the_holder_runs_a_check_that_passes_on_the_holder() {
    let mut cluster = started(|config| {
        let mut checks = std::mem::take(&mut config.systems[0].items.edit(0).checks);
        checks[0].passes_on = Some(PassesOn::Holder);
        config.systems[0].checks = checks;
    });
    assert_eq!(
        cluster.effects.check_times.iter().map(Vec::is_empty).collect::<Vec<_>>(),
        [false, true, true]
    );
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(6000));
    assert!(matches!(cluster.holders()[..], [1 | 2]), "{:?}", cluster.states());
}

#[test]
fn a_plan_counts_on_a_server_in_the_hold_down_of_a_check_only_if_no_other_one_is_fit() {
    let mut cluster = started(|_| {});
    time_out_until_moved(&mut cluster, CheckAnswer::Never, CheckAnswer::Well);
    let [holder] = cluster.holders()[..] else { panic!("{:?}", cluster.states()) };
    let other = 3 - holder;
    let name = |server: usize| ["a", "b", "c"][server].to_owned();
    let successors = |cluster: &TestCluster| {
        let plan = cluster[other].plan(&[WhatIf::Down(name(holder))], cluster.now).unwrap();
        plan.moves[0].to.clone()
    };
    assert_eq!(successors(&cluster), [name(other)]);

    cluster.effects.check_answers[other] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    assert_eq!(successors(&cluster), ["a"]);

    cluster.cut_off(&[holder]);
    cluster.run(MS(5000));
    assert!(cluster.holders().contains(&0), "{:?}", cluster.states());
}

#[test]
fn a_job_that_fails_at_each_start_moves_but_an_address_does_not() {
    for is_job in [true, false] {
        let mut cluster = at_home(TestCluster::fixed_config("abc", |config| {
            if is_job {
                config.systems[0].alive = RUN_HANDLERS.0.to_owned();
            }
        }));
        let item = cluster[0].config().systems[0].items[0].id;
        for _ in 0..3 {
            assert_eq!(cluster.holders(), [0]);
            cluster.feed(0, Input::CommandFailed { item, why: "the command has failed".to_owned() });
            cluster.run(MS(1000));
        }
        assert_eq!(cluster.state(0), if is_job { ItemState::Failing } else { ItemState::Active });
        assert_eq!(cluster.holders().len(), 1);
    }
}

#[test]
fn a_hold_down_evicts_no_item_that_is_to_stay() {
    let cluster = started(|config| config.systems[0].items.edit(0).policy.failback = Failback::Never);
    let mut state = cluster[0].parts.items.cluster_state(&cluster[0].parts.base, cluster.now);
    let mut config = Config::clone(cluster[0].config());
    config.systems[0].items.edit(0).stay = Some(1);
    let place = |state: &ClusterState| plan::place_all(&config, state);
    state.servers[1].mature = cluster.now + MS(60_000);
    assert_eq!(place(&state)[0][0], [0]);
    let known = state.items.entry(config.systems[0].items[0].id).or_default();
    (known.holds, known.unfit) = ([1].into(), [].into());
    assert_eq!(place(&state)[0][0], [1]);
}

#[test]
fn a_server_that_starts_takes_nothing_from_a_sick_holder_until_its_checks_pass() {
    let cases = [(SystemKind::Shard, false), (SystemKind::Shard, true), (SystemKind::Replicate, false)];
    for (kind, is_drained) in cases {
        let change = |config: &mut Config| {
            keep(config);
            config.systems[0].kind = kind;
            config.rules.drained_as_last_resort = true;
        };
        let mut cluster = TestCluster::new("abc", change);
        cluster.run(MS(8000));
        if is_drained {
            drain(&mut cluster, "b");
        }
        cluster.effects.check_answers[1..].fill(CheckAnswer::Sick);
        cluster.run(MS(6000));
        cluster.effects.check_answers[0] = CheckAnswer::Sick;
        cluster.run(MS(6000));
        assert_eq!(cluster.state(0), ItemState::Active);

        cluster.events.clear();
        cluster.restore(1);
        cluster.feed(1, Input::Timeout);
        cluster.run(MS(10_000));
        let has_moved = cluster.events.iter().any(|event| matches!(event, (0, Event::Item { .. })));
        assert!(!has_moved, "{kind:?}, drained: {is_drained}: {:?}", cluster.events);

        cluster.effects.check_answers[1] = CheckAnswer::Well;
        cluster.run(MS(10_000));
        assert_eq!(cluster.holders(), [1], "{kind:?}, drained: {is_drained}");
    }
}

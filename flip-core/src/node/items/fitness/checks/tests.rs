//! Whole nodes whose health checks answer as the test says.

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::config::checks::{CheckEndpoint, DatabaseLogin, DatabaseTlsMode, PassesOn, PostgresRole};
use crate::config::{Check, CheckKind, Config, Failback, Interface, IpItem, SystemKind, WhenAllFail};
use crate::interface::Input;
use crate::node::Node;
use crate::report::status::CheckHealth;
use crate::testing;
use crate::testing::cluster::{CheckAnswer, ITEM, MS, TestCluster};

fn keep(config: &mut Config) {
    config.systems[0].items.edit(0).policy.when_all_fail = WhenAllFail::Keep;
}

#[test]
fn an_item_goes_where_its_checks_succeed_and_returns_when_they_do_again() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    let before = cluster.now;
    cluster.run(MS(1500));
    assert_eq!(cluster.holders(), [0], "two failures are not three");
    cluster.run(MS(2000));
    assert_eq!(cluster.states(), [ItemState::Failing, ItemState::Active, ItemState::Standby]);
    let failing = cluster.events.iter().find_map(|(node, event)| match event {
        Event::Item { to: ItemState::Failing, reason, .. } => Some((*node, *reason)),
        _ => None,
    });
    assert_eq!(failing, Some((0, Reason::HealthCheck)));
    for node in cluster.nodes() {
        let status = node.status(cluster.now);
        assert_eq!(status.items[0].unhealthy_on, ["a"], "everybody knows");
        assert_eq!(status.summary, "degraded: a is no standby for 0 (health check fails)");
    }
    let own = &cluster[0].status(cluster.now).items[0].checks[0];
    assert_eq!((own.health, own.error.as_deref()), (CheckHealth::Unhealthy, Some("no answer")));
    assert!(own.failures >= 3 && before < cluster.now);
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.run(MS(3000));
    assert_eq!(cluster.states(), [ItemState::Active, ItemState::Standby, ItemState::Standby]);
    assert_eq!(cluster.health_events(0), [true, false, true]);
    assert_eq!(cluster.health_events(1), [true]);
}

#[test]
fn nobody_takes_what_is_not_proven_yet() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.effects.check_answers = vec![CheckAnswer::Never, CheckAnswer::Sick, CheckAnswer::Never];
    cluster.run(MS(1200));
    assert_eq!(cluster.states(), [ItemState::Standby; 3]);
    cluster.effects.check_answers[2] = CheckAnswer::Well;
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [2]);
}

#[test]
fn a_check_that_is_too_slow_or_never_ends_fails() {
    for answer in [CheckAnswer::Slow(501), CheckAnswer::Never] {
        let mut cluster = TestCluster::new("abc", |_| {});
        cluster.run(MS(3000));
        cluster.effects.check_answers[0] = answer;
        cluster.run(MS(4500));
        assert_eq!(cluster.holders(), [1], "{answer:?}");
        let errors = cluster.events.iter().filter_map(|(_, event)| match event {
            Event::CheckFailed { error, .. } => Some(error.as_str()),
            _ => None,
        });
        let expected = match answer {
            CheckAnswer::Never => "no result within 500 ms",
            _ => "took 501 ms, expected at most 500",
        };
        assert!(errors.clone().count() >= 3 && errors.clone().all(|error| error == expected));
    }
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.effects.check_answers[0] = CheckAnswer::Slow(499);
    cluster.run(MS(6000));
    assert_eq!(cluster.holders(), [0], "slow, but in time");
}

#[test]
fn hysteresis_counts_results_in_a_row() {
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks[0].rise = 2;
    });
    cluster.run(MS(800));
    assert_eq!(cluster.states(), [ItemState::Standby; 3], "one success is not two");
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [0]);
    // Two failures, one success, again and again: never three in a row.
    for _ in 0..5 {
        let runs = cluster.effects.check_times[0].len();
        for (more, answer) in [(2, CheckAnswer::Sick), (3, CheckAnswer::Well)] {
            cluster.effects.check_answers[0] = answer;
            while cluster.effects.check_times[0].len() < runs + more {
                cluster.run(MS(10));
            }
        }
    }
    assert_eq!(cluster.health_events(0), [true]);
    assert_eq!(cluster.holders(), [0]);
}

/// Gives the item a check that asks for the primary of a database.
fn ask_for_the_primary(config: &mut Config) {
    let login = DatabaseLogin {
        host: "127.0.0.1".into(),
        port: 5432,
        user: "flip".into(),
        password_file: None,
        database: "postgres".into(),
        tls: DatabaseTlsMode::Off,
        source: None,
    };
    let kind = CheckKind::Postgres { login, query: "SELECT 1".into(), role: Some(PostgresRole::Primary) };
    let check = Check { interval: MS(5000), ..testing::check(kind) };
    config.systems[0].items.edit(0).checks = vec![check];
}

#[test]
fn an_answer_about_the_role_is_enough_and_the_others_are_asked_at_once() {
    for seed in 0..8 {
        let mut cluster = TestCluster::new("abc", ask_for_the_primary);
        cluster.effects.check_answers = vec![CheckAnswer::Well, CheckAnswer::Other, CheckAnswer::Other];
        cluster.run(MS(8000 + seed * 600));
        assert_eq!(cluster.holders(), [0]);
        cluster.effects.check_answers = vec![CheckAnswer::Other, CheckAnswer::Well, CheckAnswer::Other];
        let reported =
            |cluster: &TestCluster| cluster.health_events(0).len() + cluster.health_events(1).len();
        let before = reported(&cluster);
        while reported(&cluster) == before {
            cluster.run(MS(1));
        }
        cluster.run(MS(50));
        assert_eq!(cluster.holders(), [1], "the first answer on either server was enough");
    }
}

/// These nodes have no catalog, so it is never stored that the item stays.
#[test]
fn one_answer_of_a_sick_former_primary_does_not_get_the_item_back() {
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        ask_for_the_primary(config);
        config.systems[0].items.edit(0).policy.failback = Failback::Never;
    });
    cluster.effects.check_answers = vec![CheckAnswer::Sick, CheckAnswer::Well, CheckAnswer::Other];
    cluster.run(MS(20_000));
    assert_eq!(cluster.holders(), [1]);
    let runs = cluster.effects.check_times[0].len();
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    while cluster.effects.check_times[0].len() == runs {
        cluster.run(MS(10));
    }
    cluster.run(MS(100));
    assert_eq!(cluster.holders(), [1]);
    let own = &cluster[0].status(cluster.now).items[0].checks[0];
    assert!(own.error.as_ref().is_some_and(|why| why.contains("has just taken over")), "{own:?}");
    // It need not wait once the other server is no longer the primary.
    cluster.effects.check_answers[1] = CheckAnswer::Other;
    while cluster.state(1) == ItemState::Active {
        cluster.run(MS(10));
    }
    cluster.run(MS(50));
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn an_inconclusive_check_changes_nothing() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(3000));
    cluster.effects.check_answers = vec![CheckAnswer::Full; 3];
    cluster.run(MS(12_000));
    assert_eq!((cluster.holders(), cluster.health_events(0)), (vec![0], vec![true]));
    let own = &cluster[0].status(cluster.now).items[0].checks[0];
    assert_eq!((own.health, own.unanswered), (CheckHealth::Healthy, true));
    assert_eq!(own.error.as_deref(), Some("no connection left"));
    let reported = cluster.events.iter().filter(|(node, event)| {
        *node == 0 && matches!(event, Event::CheckFailed { error, .. } if error == "no connection left")
    });
    assert_eq!(reported.count(), 1, "once, not at each run");
    let problem = cluster[1].status(cluster.now).problems().next();
    assert_eq!(problem.unwrap(), "a does not fully check 0 (health check cannot run)");

    // The same after a restart of the daemon, which finds the item there.
    cluster.restore(0);
    cluster.feed(0, Input::Observed { item: ITEM, present: true });
    cluster.feed(0, Input::Timeout);
    cluster.run(MS(10_000));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [1], "but a service that fails is not spared");
}

/// Returns three nodes whose checks have given no other answers than these.
fn answering(answers: [CheckAnswer; 3], change: impl Fn(&mut Config)) -> TestCluster {
    let mut cluster = TestCluster::new("abc", change);
    cluster.effects.check_answers = answers.to_vec();
    (0..3).for_each(|node| cluster.restore(node));
    (0..3).for_each(|node| cluster.feed(node, Input::Timeout));
    cluster
}

#[test]
fn where_a_check_could_never_ask_an_item_comes_only_if_it_would_be_nowhere() {
    let mut cluster = answering([CheckAnswer::Full, CheckAnswer::Well, CheckAnswer::Full], |_| {});
    cluster.run(MS(10_000));
    assert_eq!(cluster.holders(), [1], "not at home, where nothing is known of the service");
    cluster.effects.check_answers[1] = CheckAnswer::Sick;
    cluster.run(MS(6000));
    let holders = cluster.holders();
    assert!(holders == [0] || holders == [2], "{holders:?}");
    cluster.effects.check_answers[holders[0]] = CheckAnswer::Sick;
    cluster.run(MS(6000));
    assert_eq!(cluster.holders(), [2 - holders[0]], "a check that fails counts, also there");
}

#[test]
fn a_check_that_is_inconclusive_everywhere_does_not_cost_the_item() {
    let mut cluster = answering([CheckAnswer::Full; 3], |_| {});
    cluster.run(MS(10_000));
    assert_eq!(cluster.holders().len(), 1);
    // But nobody knows which server has the primary.
    let mut cluster = answering([CheckAnswer::Full; 3], ask_for_the_primary);
    cluster.run(MS(60_000));
    assert!(cluster.holders().is_empty());
}

/// A check that cannot run comes to items that are here, and then their server dies.
#[test]
fn an_item_leaves_a_dead_server_though_no_check_can_ask() {
    let mut cluster = TestCluster::fixed_config("ab", |config| config.systems[0].items = testing::items(2));
    cluster.run(MS(5000));
    let checked = |config: &mut Config| {
        config.systems[0].items = testing::items(2);
        config.systems[0].checks = vec![testing::program_check("/y")];
    };
    cluster.effects.check_answers = vec![CheckAnswer::Full; 2];
    for (node, id) in ['a', 'b'].into_iter().enumerate() {
        let mut config = testing::config("ab", &id.to_string());
        checked(&mut config);
        cluster.adopt(node, config);
    }
    cluster.run(MS(10_000));
    let held = |cluster: &TestCluster, node: usize| {
        let at = |item| ItemRef { system: 0, item };
        (0..2).filter(|item| cluster[node].item_state(at(*item)) == ItemState::Active).count()
    };
    assert_eq!((held(&cluster, 0), held(&cluster, 1)), (1, 1), "each stays where it is");
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.run(MS(2000));
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(10_000));
    assert_eq!((held(&cluster, 0), held(&cluster, 1)), (0, 2));
}

#[test]
fn a_check_of_the_items_own_address_waits_for_the_item() {
    let mut cluster = TestCluster::fixed_config("abc", |config| {
        let kind = CheckKind::Tcp(CheckEndpoint { host: "10.0.0.9".into(), port: 80 });
        let item = &mut *config.systems[0].items.edit(0);
        item.checks = vec![testing::check(kind)];
        item.ip = Some(IpItem::parse("10.0.0.9", &Interface::Auto).expect("an address"));
    });
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [0]);
    assert!(
        cluster.effects.check_times[1].is_empty() && !cluster.effects.check_times[0].is_empty(),
        "only the holder is asked"
    );
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(20_000));
    assert_eq!(cluster.holders(), [1], "and it does not return to where it failed");
    // The service is down everywhere: each server tries in turn, and the first that is well keeps
    // it.
    cluster.effects.check_answers = vec![CheckAnswer::Sick; 3];
    cluster.run(MS(20_000));
    cluster.effects.check_answers[2] = CheckAnswer::Well;
    cluster.run(MS(20_000));
    assert_eq!(cluster.holders(), [2]);
}

#[test]
fn a_flapping_service_keeps_its_item_away() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(3000));
    let arrivals = |cluster: &TestCluster| {
        let came = |(node, event): &&(usize, Event)| {
            *node == 0 && matches!(event, Event::Item { to: ItemState::Active, .. })
        };
        cluster.events.iter().filter(came).count()
    };
    for _ in 0..7 {
        cluster.effects.check_answers[0] = CheckAnswer::Sick;
        cluster.run(MS(4500));
        cluster.effects.check_answers[0] = CheckAnswer::Well;
        cluster.run(MS(5000));
    }
    assert_eq!((arrivals(&cluster), cluster.holders()), (2, vec![1]), "at the start, and once more");
    let own = &cluster[0].status(cluster.now).items[0].checks[0];
    assert!(own.error.as_ref().is_some_and(|why| why.contains("passing again")), "{own:?}");

    // It comes back at once if no other server is fit.
    cluster.effects.check_answers = vec![CheckAnswer::Well, CheckAnswer::Sick, CheckAnswer::Sick];
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [0]);
}

#[test]
fn where_all_fail_nobody_holds_it_unless_the_config_says_keep() {
    for keeps in [false, true] {
        let mut cluster = TestCluster::new("abc", |config| {
            if keeps {
                keep(config);
            }
        });
        cluster.run(MS(3000));
        cluster.effects.check_answers[0] = CheckAnswer::Sick;
        cluster.run(MS(4000));
        assert_eq!(cluster.holders(), [1]);
        cluster.effects.check_answers[2] = CheckAnswer::Sick;
        cluster.run(MS(4000));
        cluster.effects.check_answers[1] = CheckAnswer::Sick;
        cluster.run(MS(5000));
        let kept: &[usize] = if keeps { &[1] } else { &[] };
        assert_eq!(cluster.holders(), kept, "the last holder, not the home");
        let status = cluster[2].status(cluster.now);
        assert_eq!(status.items[0].unhealthy_on, ["a", "b", "c"]);
        let problem = if keeps {
            "0 is active but unhealthy on b: no server is healthier (c: exec /x: no answer)"
        } else {
            "0 is active nowhere: unhealthy on a, b and c (c: exec /x: no answer)"
        };
        assert_eq!(Vec::from_iter(status.problems()), [problem]);
        // The first server that is healthy gets it.
        cluster.effects.check_answers[2] = CheckAnswer::Well;
        cluster.run(MS(3000));
        assert_eq!(cluster.holders(), [2]);
        assert_eq!(cluster.state(1), ItemState::Failing);
    }
}

/// An address that all servers have, and a check that asks the world outside.
#[test]
fn where_all_fail_all_keep_what_all_have() {
    let mut cluster = TestCluster::new("abc", |config| {
        keep(config);
        config.systems[0].kind = SystemKind::Replicate;
    });
    cluster.run(MS(3000));
    for server in 0..3 {
        cluster.effects.check_answers[server] = CheckAnswer::Sick;
        cluster.run(MS(700));
    }
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [0, 1, 2]);
}

#[test]
fn at_least_one_has_it_when_the_last_holder_dies_too() {
    let mut cluster = TestCluster::new("abc", keep);
    cluster.run(MS(3000));
    cluster.effects.check_answers = vec![CheckAnswer::Well, CheckAnswer::Sick, CheckAnswer::Sick];
    cluster.run(MS(5000));
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [0]);
    cluster.cut_off(&[0]);
    cluster.run(MS(10_000));
    assert_eq!(cluster.holders(), [0, 1], "the old one is cut off and keeps it, as without checks");
    cluster.reconnect(0);
    cluster.run(MS(10_000));
    assert_eq!(cluster.holders().len(), 1, "{:?}", cluster.states());
}

#[test]
fn a_check_of_the_system_is_run_once_for_all_its_items() {
    let mut cluster = TestCluster::new("ab", |config| {
        config.systems[0].items = testing::items(4);
        config.systems[0].checks = vec![testing::program_check("/y")];
        config.systems[0].items.edit(3).checks = vec![testing::program_check("/z")];
    });
    cluster.run(MS(5500));
    let runs = cluster.effects.check_times[0].len();
    assert!((10..=14).contains(&runs), "{runs} runs of two checks in five seconds");
    assert_eq!(cluster[0].status(cluster.now).items[3].checks.len(), 2);
    assert_eq!(cluster[0].status(cluster.now).items[0].checks.len(), 1);
    let held = |node: &Node| {
        (0..4)
            .filter(|item| {
                node.parts.items.table.local_state(ItemRef { system: 0, item: *item }) == ItemState::Active
            })
            .count()
    };
    assert_eq!(held(&cluster[0]), 2);
    cluster.effects.check_answers[0] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    assert_eq!((held(&cluster[0]), held(&cluster[1])), (0, 4));

    cluster.effects.check_answers[1] = CheckAnswer::Sick;
    cluster.run(MS(5000));
    let first = cluster[1].status(cluster.now).problems().next();
    assert_eq!(first.unwrap(), "0, 1 and 2 are active nowhere: unhealthy on a and b (b: exec /y: no answer)");
}

#[test]
fn a_check_that_ran_through_a_stall_is_ignored() {
    let mut cluster = TestCluster::new("abc", |config| config.systems[0].items.edit(0).checks[0].fall = 1);
    cluster.run(MS(3000));
    cluster.effects.check_answers[0] = CheckAnswer::Slow(400);
    let runs = cluster.effects.check_times[0].len();
    cluster.run_until(|cluster| cluster.effects.check_times[0].len() > runs);

    // The node was stopped for four seconds: the result that waits in its socket is old and does
    // not count.
    cluster.cut_off(&[0]);
    cluster.now += MS(4000);
    cluster.settle();
    cluster.reconnect(0);
    assert_eq!(cluster.health_events(0), [true], "it is run again instead");
    cluster.run(MS(2000));
    assert_eq!(cluster.health_events(0), [true]);
}

#[test]
fn so_many_checks_at_once_are_run_a_few_at_a_time() {
    let mut cluster = TestCluster::new("a", |config| {
        config.systems[0].items = testing::items(200);
        config.systems[0].items.update_all(|item| {
            item.checks = vec![testing::program_check("/x")];
        });
    });
    cluster.effects.check_answers[0] = CheckAnswer::Never;
    cluster.run(MS(1100));
    let most = cluster[0].parts.items.fitness.checks.running.len();
    assert_eq!(most, crate::base::limits::MAX_CONCURRENT_CHECKS);
    cluster.effects.check_answers[0] = CheckAnswer::Well;
    cluster.run(MS(4000));
    assert!(cluster[0].parts.items.fitness.checks.waiting.is_empty());
    assert_eq!(
        cluster[0].status(cluster.now).items.iter().filter(|item| item.holders.len() == 1).count(),
        200
    );
}

/// LINK dropped its addresses at each restart before it had a state BOOTING (its issue 51).
#[test]
fn a_restart_moves_nothing_that_is_still_there() {
    let mut cluster = TestCluster::new("abc", |_| {});
    cluster.run(MS(3000));
    assert_eq!(cluster.holders(), [0]);
    cluster.effects.check_answers[0] = CheckAnswer::Slow(300);
    cluster.events.clear();
    cluster.restore(0);
    cluster.feed(0, Input::Observed { item: ITEM, present: true });
    cluster.feed(0, Input::Timeout);
    cluster.run(MS(200));
    assert_eq!(cluster.holders(), [0], "though nothing is proven yet");
    cluster.run(MS(5000));
    assert_eq!(cluster.holders(), [0]);
    let moved = |(_, event): &(usize, Event)| matches!(event, Event::Item { to: ItemState::Releasing, .. });
    assert!(!cluster.events.iter().any(moved), "{:?}", cluster.events);
}

/// Returns whether all nodes call the cluster healthy. They have to agree.
fn is_healthy(cluster: &TestCluster) -> bool {
    let all: Vec<_> = cluster.nodes().map(|node| node.status(cluster.now).healthy()).collect();
    assert!(all.iter().all(|one| *one == all[0]), "{all:?}");
    all[0]
}

#[test]
fn a_server_that_fails_a_check_for_all_is_a_problem() {
    use CheckAnswer::{Sick, Well};
    for steps in [
        &[[Well, Well, Sick], [Well, Sick, Sick]][..],
        &[[Well, Sick, Sick], [Well, Well, Sick], [Well, Sick, Sick]],
    ] {
        let mut cluster = TestCluster::new("abc", |_| {});
        for answers in steps {
            cluster.effects.check_answers = answers.to_vec();
            cluster.run(MS(10_000));
        }
        assert!(!is_healthy(&cluster));
    }
    let mut cluster = TestCluster::new("abc", |config| {
        config.systems[0].items.edit(0).checks[0].passes_on = Some(PassesOn::All)
    });
    cluster.effects.check_answers = vec![Well, Sick, Sick];
    cluster.run(MS(10_000));
    assert!(!is_healthy(&cluster), "the config says so");
}

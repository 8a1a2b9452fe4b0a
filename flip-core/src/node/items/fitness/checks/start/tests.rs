use serde_json::json;

use crate::base::event::ItemState;
use crate::base::id::ItemId;
use crate::interface::{Input, ServiceSight};
use crate::testing::cluster::{CheckAnswer, MS, SECOND, TestCluster};

/// Returns a cluster in which a has just started shop, which does not listen yet.
fn starting(start_period: Option<&str>) -> TestCluster {
    let mut check = json!({"type": "tcp", "port": 80, "interval": "1s"});
    if let Some(period) = start_period {
        check["start_period"] = period.into();
    }

    let shop = json!({"name": "shop", "prefer": "a", "group": [{"unit": "shop"}], "checks": [check]});
    let mut cluster = TestCluster::with_services(json!([shop]));
    set_listening(&mut cluster, false);
    cluster.run_until(|cluster| cluster.state(0) == ItemState::Active);
    cluster.effects.hooks.clear();
    cluster
}

fn set_listening(cluster: &mut TestCluster, is_listening: bool) {
    cluster.effects.check_answers[0] = if is_listening { CheckAnswer::Well } else { CheckAnswer::Sick };
}

/// Lets the driver of a report the same sight twice a second.
fn see_for(cluster: &mut TestCluster, sight: ServiceSight, seconds: u32) {
    for _ in 0..2 * seconds {
        cluster.feed(0, Input::ServiceSeen { item: ItemId::of("services", "shop"), sight });
        cluster.run(MS(500));
    }
}

#[test]
fn the_start_period_ends_by_its_time_or_by_the_first_pass() {
    for passes in [false, true] {
        let mut cluster = starting(Some("1m"));
        cluster.run(50 * SECOND);
        assert_eq!(cluster.effects.hooks, []);
        assert!(!cluster[1].status(cluster.now).healthy());

        set_listening(&mut cluster, passes);
        cluster.run(2 * SECOND);
        set_listening(&mut cluster, false);
        cluster.run(5 * SECOND);
        assert_eq!(cluster.holders_of("shop") == [0], !passes);

        cluster.run(10 * SECOND);
        assert_ne!(cluster.holders_of("shop"), [0]);
    }
}

#[test]
fn a_check_that_has_never_passed_names_the_key() {
    let mut cluster = starting(None);
    cluster.run(2 * SECOND);
    let error = cluster[0].status(cluster.now).items[0].checks[0].error.clone();
    assert!(error.as_ref().is_some_and(|it| it.contains("`start_period`")), "{error:?}");
}

#[test]
fn a_restart_by_somebody_else_is_not_judged_but_a_crash_loop_is() {
    for (sight, stays) in [(ServiceSight::Pending, true), (ServiceSight::Restarting, false)] {
        let mut cluster = starting(None);
        set_listening(&mut cluster, true);
        cluster.run(5 * SECOND);

        set_listening(&mut cluster, false);
        see_for(&mut cluster, sight, 30);
        assert_eq!(cluster.holders_of("shop") == [0], stays, "{sight:?}");
    }
}

#[test]
fn a_crash_is_repaired_at_once_but_moves_the_service_no_sooner() {
    let time_to_move = |is_watched: bool, lifetime: u32| {
        let mut cluster = starting(None);
        set_listening(&mut cluster, true);
        let began = cluster.now;

        while cluster.holders_of("shop") == [0] {
            cluster.run(lifetime * SECOND);
            cluster.machines[0].services.crashed.insert("shop".to_owned());
            let (crashed_at, hooks) = (cluster.now, cluster.effects.hooks.len());
            if is_watched {
                let item = ItemId::of("services", "shop");
                cluster.feed(0, Input::ServiceSeen { item, sight: ServiceSight::Crashed });
            }

            cluster.run_until(|cluster| cluster.effects.hooks.len() > hooks);
            assert!(!is_watched || cluster.now.since(crashed_at) < MS(100));
            cluster.run(MS(100));
        }
        cluster.now.since(began)
    };

    for lifetime in [3, 11, 25] {
        let (watched, polled) = (time_to_move(true, lifetime), time_to_move(false, lifetime));
        assert!((polled..2 * polled).contains(&watched), "{lifetime} s: {watched:?}, not {polled:?}");
    }
}

//! A late answer is an answer: a slow path costs no verdict, no item and little traffic.

use std::time::Duration;

use flip_core::config::Profile;
use flip_core::internal::sim::{Congestion, Orchestrator, OrchestratorPlan, Workload};

const LIBRARY: Workload = Workload::ListedSeeds { has_state_dir: true };
const SPAN: Duration = Duration::from_secs(20);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn at_rest(seed: u64, workload: Workload, replicas: usize) -> Orchestrator {
    let plan = OrchestratorPlan {
        seed,
        workload,
        replicas,
        shards: 4,
        has_colliding_ids: false,
        lists_voters: false,
        has_workers: true,
    };
    let mut cluster = Orchestrator::new(&plan, true);
    cluster.deploy();
    cluster.rest();
    cluster.run_for(SPAN);
    cluster
}

fn slow_down(cluster: &mut Orchestrator, sender: Option<usize>, round_trip: Duration) {
    let fleet = &mut cluster.fleet;
    fleet.congestion = Some(Congestion { sender, round_trip, since: fleet.now, ramp: Duration::ZERO });
}

/// Lets time pass, and returns the datagrams of each machine.
fn count_datagrams(cluster: &mut Orchestrator) -> Vec<u64> {
    cluster.fleet.machines.iter_mut().for_each(|machine| machine.sent_datagrams = 0);
    cluster.run_for(SPAN);
    cluster.fleet.machines.iter().map(|machine| machine.sent_datagrams).collect()
}

/// Returns what a verdict or a lost lease would change.
fn generations_and_tokens(cluster: &Orchestrator) -> impl PartialEq + std::fmt::Debug + use<> {
    let nodes = cluster.fleet.machines.iter().filter_map(|machine| machine.node.as_ref());
    let held = cluster.fleet.machines.iter().flat_map(|machine| &machine.held);
    let tokens: Vec<_> = held.map(|item| cluster.fleet.referee.highest_token(item)).collect();
    (nodes.map(flip_core::Node::generation).collect::<Vec<_>>(), tokens)
}

#[test]
fn a_round_trip_below_the_ping_timeout_costs_no_verdict_and_little_traffic() {
    let ping_timeout = Profile::Balanced.timing(3).ping_timeout;
    for (workload, replicas) in
        [Workload::Daemons, LIBRARY].into_iter().flat_map(|it| [(it, 3), (it, 5), (it, 12)])
    {
        for sender in [None, Some(0), Some(replicas - 1)] {
            let mut cluster = at_rest(1, workload, replicas);
            let before = generations_and_tokens(&cluster);
            let at_rest = count_datagrams(&mut cluster);

            for round_trip in [ms(200), Duration::ZERO, ping_timeout * 95 / 100] {
                slow_down(&mut cluster, sender, round_trip);
                // The first late answers open some cases.
                cluster.run_for(SPAN / 5);
                let slow = count_datagrams(&mut cluster);

                let case = format!("{replicas} of {workload:?}, {round_trip:?} behind {sender:?}");
                assert_eq!(generations_and_tokens(&cluster), before, "{case}");
                let is_calm = slow.iter().zip(&at_rest).all(|(slow, at_rest)| *slow <= 3 * at_rest);
                assert!(is_calm, "{case}: {slow:?} datagrams, and {at_rest:?} at rest");
            }
        }
    }
}

#[test]
fn loss_that_begins_on_a_clean_link_moves_nothing() {
    for round_trip in [Duration::ZERO, ms(200)] {
        let mut cluster = at_rest(2, Workload::Daemons, 3);
        slow_down(&mut cluster, None, round_trip);
        let before = generations_and_tokens(&cluster);

        for onset in 0..300 {
            // The estimates have forgotten the last loss by then.
            cluster.run_for(2 * SPAN);
            cluster.fleet.network.loss_percent = 40;
            cluster.run_for(SPAN / 4);
            cluster.fleet.network.loss_percent = 0;
            assert_eq!(generations_and_tokens(&cluster), before, "onset {onset} at {round_trip:?}");
        }
    }
}

#[test]
fn a_death_is_noticed_on_a_slow_network() {
    let mut cluster = at_rest(3, Workload::Daemons, 3);
    slow_down(&mut cluster, None, ms(400));
    cluster.run_for(SPAN);

    cluster.fleet.power_off(2);
    cluster.run_for(ms(2500));

    let survivor = cluster.fleet.machines[0].node.as_ref().expect("it runs");
    assert!(!survivor.view().is_up(2));
}

#[test]
fn the_status_names_a_profile_and_a_lease_that_fit_the_round_trip() {
    let mut cluster = at_rest(4, Workload::Daemons, 3);
    for (round_trip, advice) in [
        (400, &[][..]),
        (600, &[r#""profile": "lan""#]),
        (1400, &[r#""profile": "wan""#, r#""lease": "6s""#]),
        (0, &[]),
    ] {
        slow_down(&mut cluster, None, ms(round_trip));
        cluster.run_for(SPAN);

        let hints = cluster.fleet.machines[0].hints(cluster.fleet.now);
        let mut hints = Vec::from_iter(hints.iter().map(ToString::to_string));
        hints.retain(|hint| hint.contains("round trip"));
        assert_eq!(hints.len(), advice.len(), "{round_trip:?}: {hints:?}");
        assert!(hints.iter().zip(advice).all(|(hint, advice)| hint.contains(advice)), "{hints:?}");
    }
}

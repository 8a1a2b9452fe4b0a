//! The cost of events, in counts that repeat by seed. A term that grows with the square of the
//! members, or with the shards that do not move, fails one of these.

mod allocations;
mod heartbeat;

use flip_meter::{EventReport, Report, RestReport, Scenario};

/// Takes steps, and returns the report of the last one. No step may lose a lease or give a shard
/// two owners.
async fn take(scenario: &mut Scenario, steps: &str) -> Report {
    let mut last = None;
    for step in steps.split(' ') {
        last = scenario.take(step.parse().unwrap()).await.unwrap();
        if let Some(Report::Event(event)) = &last {
            assert!(event.known_s.is_some() && event.errors.is_empty(), "{step}: {event:?}");
            assert_eq!((event.lost, event.violations, event.declared_down), (0, 0, 0), "{step}: {event:?}");
        }
    }
    last.expect("the last step is an event")
}

async fn event(scenario: &mut Scenario, steps: &str) -> EventReport {
    match take(scenario, steps).await {
        Report::Event(event) => event,
        Report::Rest(_) => panic!("{steps} ends at rest"),
    }
}

/// Returns a cluster that has come to rest, and what it costs then.
async fn cluster(members: usize, shards: u32) -> (Scenario, RestReport) {
    let mut scenario = Scenario::new(shards, 1);
    match take(&mut scenario, &format!("join:{members} wait:5 rest:10")).await {
        Report::Rest(rest) => (scenario, rest),
        Report::Event(_) => unreachable!("the last step is a rest"),
    }
}

fn assert_few_moves(event: &EventReport) {
    assert!(event.moved * 10 <= event.minimum * 11 + 20, "{event:?}");
    assert!(event.load[1] - event.load[0] <= 1, "{event:?}");
}

#[tokio::test(start_paused = true)]
async fn a_join_costs_each_member_no_more_in_a_larger_cluster() {
    let mut messages = Vec::new();
    for members in [24, 72] {
        let (mut scenario, _) = cluster(members, 144).await;
        messages.push(event(&mut scenario, "join").await.cost.messages / members as f64);
    }
    assert!(messages[0] <= 110.0 && messages[1] <= messages[0], "{messages:?}");
}

#[tokio::test(start_paused = true)]
async fn members_that_start_at_once_get_each_shard_and_its_home_once() {
    let empty = event(&mut Scenario::new(1, 1), "join:24").await;
    let start = event(&mut Scenario::new(1_200, 1), "join:24").await;

    // The catalog has an entry for the shard and one for its home. The rest is its claim and its
    // facts.
    let bytes_per_shard = (start.cost.kb - empty.cost.kb) * 1e3 / 24.0 / 1_200.0;
    assert!(bytes_per_shard <= 160.0, "{bytes_per_shard}: {start:?}");
    assert_eq!(start.moved, start.minimum);
}

#[tokio::test(start_paused = true)]
async fn shards_cost_no_messages_at_rest() {
    let (_, few) = cluster(8, 16).await;
    let (_, many) = cluster(8, 2_048).await;

    for (few, many) in [(few.voter, many.voter), (few.plain, many.plain)] {
        assert!(many.messages <= few.messages * 1.1 && many.kb <= few.kb * 1.1, "{few:?}, {many:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_event_moves_the_fewest_shards_and_all_members_know_it_soon() {
    let (mut scenario, _) = cluster(12, 1_024).await;

    // The joins come last: a join, a stop and a join are taken for a rolling update.
    for steps in ["leave", "kill", "kill-voter", "leave:3", "join", "join:2", "join:6"] {
        let event = event(&mut scenario, steps).await;
        assert_few_moves(&event);
        assert!(event.known_s.unwrap() <= event.served_s.unwrap() + 0.5, "{steps}: {event:?}");
    }

    assert_eq!(event(&mut scenario, "wait:40").await.moved, 0, "the dead are forgotten meanwhile");
}

#[tokio::test(start_paused = true)]
async fn the_shards_of_a_dead_member_are_served_half_a_second_after_its_lease() {
    for members in [8, 40] {
        let (mut scenario, _) = cluster(members, 256).await;
        let event = event(&mut scenario, "kill").await;
        assert!(event.served_s.unwrap() <= 2.5, "{event:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_returns_under_its_id_has_its_shards_as_soon_as_a_new_one() {
    let (mut scenario, _) = cluster(6, 256).await;
    let new = event(&mut scenario, "join").await;
    let back = event(&mut scenario, "leave return").await;

    assert_few_moves(&back);
    assert!(back.served_s.unwrap() <= new.served_s.unwrap() + 0.1, "{new:?}, {back:?}");
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_lost_many_leases_releases_them_and_gets_its_share_again() {
    let (mut scenario, _) = cluster(4, 2_048).await;
    let Some(Report::Event(cut)) = scenario.take("cut:3".parse().unwrap()).await.unwrap() else {
        unreachable!("a cut is an event");
    };

    assert_eq!((cut.lost, cut.violations), (512, 0), "{cut:?}");
    assert_eq!(event(&mut scenario, "wait:10").await.load, [512, 512]);
}

#[tokio::test(start_paused = true)]
async fn late_answers_do_not_raise_the_load() {
    let (mut scenario, prompt) = cluster(24, 256).await;
    let Report::Rest(late) = take(&mut scenario, "delay:50 wait:5 rest:10").await else {
        unreachable!("the last step is a rest");
    };

    assert_eq!((late.lost, late.moved), (0, 0));
    assert!(late.voter.messages <= prompt.voter.messages * 1.2, "{prompt:?}, {late:?}");
}

/// All members begin new sessions at the same moment, so their challenges cross.
#[tokio::test(start_paused = true)]
async fn all_owners_are_known_soon_after_a_long_stall_of_all_members() {
    let mut scenario = Scenario::new(128, 1);
    take(&mut scenario, "join:24").await;
    for step in ["share:0.0001", "for:14", "wait:14"] {
        scenario.take(step.parse().unwrap()).await.unwrap();
    }

    // The stall is measured processor time, slowed down. So on a slow machine, one poll of a member
    // may last through all of it, and that member notices only now that its leases are lost.
    let Some(Report::Event(after)) = scenario.take("wait:10".parse().unwrap()).await.unwrap() else {
        unreachable!("a wait is an event");
    };
    assert_eq!((after.violations, after.declared_down), (0, 0), "{after:?}");
    assert!(after.known_s.unwrap() <= 2.0, "{after:?}");
}

//! Members whose renewals are their heartbeat: what that saves, and what it must not cost.

use flip_meter::Scenario;

use super::{cluster, event};

#[tokio::test(start_paused = true)]
async fn each_of_five_members_sends_at_most_twelve_datagrams_a_second() {
    let (_, rest) = cluster(5, 64).await;
    assert!(rest.voter.messages <= 12.0, "{rest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_cut_that_the_profile_tolerates_moves_nothing_at_any_phase() {
    const PHASES: u32 = 12;

    // Each profile with the silence that it tolerates, and its lease, in seconds.
    for (profile, silence, lease) in
        [("profile:fast ", 0.2, 1.0), ("", 0.8, 2.0), ("profile:lan ", 1.0, 4.0), ("profile:wan ", 6.0, 12.0)]
    {
        // A full mesh of voters, one with members that do not vote, and a large cluster.
        for members in [3, 7, 18] {
            let mut scenario = Scenario::new(36, 1);
            event(&mut scenario, &format!("{profile}join:{members} wait:{}", 4.0 * lease)).await;

            for phase in 0..PHASES {
                let wait = lease * f64::from(phase + 1) / f64::from(PHASES + 1);
                let cut = event(&mut scenario, &format!("wait:{wait} cut:{silence}")).await;
                assert_eq!(cut.moved, 0, "{profile}{members} members, phase {phase}: {cut:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_death_is_known_within_one_lease() {
    for members in [5, 12] {
        for wait in [0.1, 0.3, 0.5] {
            let (mut scenario, _) = cluster(members, 36).await;
            let death = event(&mut scenario, &format!("wait:{wait} kill")).await;
            // That includes the new owners of its shards.
            assert!(death.known_s.unwrap() <= 2.2, "{members} members: {death:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_death_of_a_member_without_leases_is_known_after_its_probe() {
    // The sixth member does not vote, so it is the one that is killed. It has no shard.
    let (mut scenario, _) = cluster(5, 1).await;
    let death = event(&mut scenario, "join wait:3 kill").await;
    assert!(death.moved == 0 && death.known_s.unwrap() <= 0.9, "{death:?}");
}

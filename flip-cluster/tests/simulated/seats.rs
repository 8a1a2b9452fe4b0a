//! The members that serve and stay are the voters.

use tokio::time::sleep;

use crate::support::{Judge, SEEDS, join_all, member, network, secs, until};

#[tokio::test(start_paused = true)]
async fn observers_give_their_votes_to_workers_and_take_no_items_with_them() {
    let (net, judge) = (network(1), Judge::default());
    let gateways = join_all((1..=4).map(|n| member(&net, n))).await;
    for gateway in &gateways {
        gateway.system("carts").shards(12).observe().await.unwrap();
    }
    let workers = join_all((5..=7).map(|n| member(&net, n))).await;
    let _systems = judge.shards_on_all(&workers, 12).await;
    judge.until_even(12, 3).await;
    sleep(secs(20)).await;

    let starts = judge.starts();
    drop(gateways);
    sleep(secs(20)).await;
    assert_eq!((judge.served(), judge.starts()), (12, starts));
    assert_eq!(workers[0].health().voters_up, 3);
}

#[tokio::test(start_paused = true)]
async fn five_vote_while_nobody_serves_so_the_list_survives_two_deaths() {
    let (net, judge) = (network(1), Judge::default());
    let mut members = join_all((1..=8).map(|n| member(&net, n))).await;
    until(secs(30), "five voters", || members.iter().all(|it| it.health().voters == 5)).await;
    sleep(secs(5)).await;

    members.drain(..2);
    members.extend(join_all([member(&net, 9)]).await);
    until(secs(20), "the list is true", || members.iter().all(|it| it.members().len() == 7)).await;
    until(secs(60), "five voters are up", || members[0].health().voters_up == 5).await;

    let _system = judge.shards(&members[6], 4).await;
    until(secs(30), "the observers yield", || members[6].health().voters == 3).await;
    judge.until_even(4, 1).await;
}

#[tokio::test(start_paused = true)]
async fn seeds_that_each_list_themselves_first_form_one_cluster() {
    let net = network(1);
    let rotated = |n: usize| member(&net, n).seeds(SEEDS.iter().cycle().skip(n - 1).take(3));
    let members = join_all((1..=3).map(rotated)).await;
    until(secs(10), "three voters", || members.iter().all(|it| it.health().voters_up == 3)).await;
}

#[tokio::test(start_paused = true)]
async fn members_that_refuse_to_vote_give_up_the_votes_of_the_bootstrap() {
    let (net, judge) = (network(1), Judge::default());
    let mut clusters = join_all((1..=5).map(|n| member(&net, n).votes(n == 1))).await;
    let _system = judge.shards(&clusters[0], 4).await;
    until(secs(30), "one voter", || clusters[0].health().voters == 1).await;
    sleep(secs(10)).await;

    clusters.truncate(1);
    sleep(secs(20)).await;
    assert_eq!(judge.served(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_member_without_a_state_dir_takes_its_seat_with_it() {
    let (net, judge) = (network(1), Judge::default());
    let mut clusters = join_all((1..=3).map(|n| member(&net, n))).await;
    let _systems = judge.shards_on_all(&clusters, 6).await;
    judge.until_even(6, 3).await;

    clusters.pop().unwrap().leave().await.unwrap();
    until(secs(1), "two voters", || clusters[0].health().voters == 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_restart_is_survived_long_after_one_of_three_hosts_has_died() {
    let (net, judge) = (network(1), Judge::default());
    let mut clusters = join_all((1..=3).map(|n| member(&net, n))).await;
    judge.shards_on_all(&clusters, 6).await;
    judge.until_even(6, 3).await;

    net.isolate(clusters.pop().unwrap().me().addr());
    until(secs(60), "two voters", || clusters[0].health().voters == 2).await;
    sleep(secs(10)).await;

    clusters.pop();
    sleep(secs(1)).await;
    let restarted = member(&net, 2).join().await.unwrap();
    judge.shards(&restarted, 6).await;
    judge.until_even(6, 2).await;
}

#[tokio::test(start_paused = true)]
async fn a_host_with_a_state_dir_that_has_long_been_dead_counts_when_it_returns() {
    let (net, judge, dir) = (network(1), Judge::default(), tempfile::tempdir().unwrap());
    let with_disk = |n| member(&net, n).state_dir(dir.path());
    let mut clusters = join_all((1..=3).map(with_disk)).await;
    judge.shards_on_all(&clusters, 6).await;
    judge.until_even(6, 3).await;

    clusters.pop();
    sleep(secs(120)).await;
    assert_eq!(clusters[0].health().voters, 3);

    clusters.pop();
    sleep(secs(10)).await;
    assert_eq!(judge.served(), 0);

    let returned = with_disk(3).join().await.unwrap();
    judge.shards(&returned, 6).await;
    judge.until_even(6, 2).await;
}

//! Large clusters under virtual time.

use tokio::time::{Instant, sleep};

use crate::support::{join_all, leave_all, member, network, secs, until};

/// All join, one dies, and the older half leaves. Prints the virtual time of each.
async fn join_die_and_leave(count: usize) {
    let (net, start, wall) = (network(1), Instant::now(), std::time::Instant::now());
    let mut all = join_all((1..=count).map(|n| member(&net, n))).await;
    let agree = |all: &[flip::Cluster]| all.iter().all(|it| it.members().len() == all.len());
    until(secs(20), "all see all", || agree(&all)).await;
    println!("{count} have joined after {:.2?} ({:.0?} of real time)", start.elapsed(), wall.elapsed());
    let generations = all[0].members();
    sleep(secs(10)).await;
    assert_eq!(all[0].members(), generations, "no live member was declared down");

    net.isolate(all.pop().unwrap().me().addr());
    println!("a death is known to all after {:.2?}", until(secs(10), "a death", || agree(&all)).await);

    let start = Instant::now();
    leave_all(all.drain(..count / 2)).await;
    until(secs(60), "half have left", || agree(&all)).await;
    println!("the older half has left after {:.2?}", start.elapsed());

    net.isolate(all.remove(0).me().addr());
    println!("the next death is known after {:.2?}", until(secs(10), "a death", || agree(&all)).await);
    println!("{:.0?} of real time", wall.elapsed());
}

#[tokio::test(start_paused = true)]
async fn seventy_members() {
    // More than one digest can list.
    join_die_and_leave(70).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "takes minutes with a release build; scripts/dev/check --long=library runs it"]
async fn a_thousand_members() {
    join_die_and_leave(std::env::var("FLIP_MEMBERS").map_or(1000, |count| count.parse().unwrap())).await;
}

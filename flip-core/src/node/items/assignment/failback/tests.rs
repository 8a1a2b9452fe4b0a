//! Three servers with disks that die and come back: `failback` decides where an item is then.

use std::time::Duration;

use crate::base::event::{Event, ItemState, Reason};
use crate::base::id::ItemRef;
use crate::io::Command;
use crate::testing::cluster::{SECOND, TestCluster, daemon_files};

/// Longer than a server has to be up after a failure before it gets items again.
const LONG: Duration = Duration::from_secs(25);

/// Item x, whose home is server 0.
const X: ItemRef = ItemRef { system: 0, item: 0 };

/// Returns a cluster in which the entry of the system begins with these settings.
fn with(seed: u64, settings: &str) -> TestCluster {
    let change = |file: &String| file.replace("{\"alive\"", &format!("{{{settings}\"alive\""));
    TestCluster::from_files(seed, daemon_files("abc", r#""x", "y""#).iter().map(change).collect())
}

fn holders(cluster: &TestCluster, up: &[usize]) -> Vec<usize> {
    let has = |at: &usize| cluster[*at].parts.item_state(X).0 == ItemState::Active;
    up.iter().copied().filter(has).collect()
}

/// Kills the home of x and starts it again. Returns the holders of x while its home is down, and
/// those a long while after its return.
fn home_is_away(cluster: &mut TestCluster) -> (Vec<usize>, Vec<usize>) {
    cluster.run(SECOND * 2);
    assert_eq!(holders(cluster, &[0, 1, 2]), [0]);
    cluster.power_off(0);
    cluster.run(SECOND * 4);
    let taken = holders(cluster, &[1, 2]);
    cluster.start(0);
    cluster.run(LONG);
    (taken, holders(cluster, &[0, 1, 2]))
}

#[test]
fn by_default_it_goes_home() {
    let mut cluster = with(1, "");
    let (taken, after) = home_is_away(&mut cluster);
    assert_eq!((taken.len(), after), (1, vec![0]));
}

#[test]
fn it_stays_until_its_holder_fails() {
    let mut cluster = with(2, "\"failback\": \"never\", ");
    let (taken, after) = home_is_away(&mut cluster);
    assert_eq!((taken.len(), &after), (1, &taken));
    // Only the disks remember where it stays.
    (0..3).for_each(|at| cluster.power_off(at));
    (0..3).for_each(|at| cluster.start(at));
    cluster.run(SECOND * 5);
    assert_eq!(holders(&cluster, &[0, 1, 2]), taken);
    // Its holder fails: it returns to its home, and stays there.
    cluster.power_off(taken[0]);
    cluster.run(SECOND * 4);
    let others: Vec<_> = (0..3).filter(|at| *at != taken[0]).collect();
    assert_eq!(holders(&cluster, &others), [0]);
    let reason = cluster.events.iter().rev().find_map(|(at, event)| match event {
        Event::Item { item: X, to: ItemState::Acquiring, reason, .. } if *at == 0 => Some(*reason),
        _ => None,
    });
    assert_eq!(reason, Some(Reason::Failover), "it goes home, but not by a planned move");
    cluster.start(taken[0]);
    cluster.run(LONG);
    assert_eq!(holders(&cluster, &[0, 1, 2]), [0]);
}

#[test]
fn somebody_sends_it_home() {
    let mut cluster = with(3, "\"failback\": \"manual\", ");
    let (taken, after) = home_is_away(&mut cluster);
    assert_eq!(after, taken);
    let hints = |cluster: &TestCluster| {
        let status = cluster[1].status(cluster[1].parts.base.cx.now);
        status.hints.iter().filter(|hint| hint.contains("`flip move job/x home`")).count()
    };
    assert_eq!(hints(&cluster), 1);
    let why = cluster[taken[0]].explain("x", cluster[taken[0]].parts.base.cx.now).expect("an item");
    assert_eq!(why.stay.map(|stay| stay.failback), Some("\"manual\"".to_owned()));
    let home = r#"[{"move_item": {"system": "job", "item": "x", "to": "home"}}]"#;
    cluster.answer(2, home).expect("it has one");
    cluster.run(SECOND * 3);
    assert_eq!((holders(&cluster, &[0, 1, 2]), hints(&cluster)), (vec![0], 0));
    // A move to another server is always for good.
    let away = r#"[{"move_item": {"system": "job", "item": "x", "to": "c"}}]"#;
    cluster.answer(2, away).expect("a server");
    cluster.run(SECOND * 3);
    assert_eq!((holders(&cluster, &[0, 1, 2]), hints(&cluster)), (vec![2], 0));
}

#[test]
fn it_goes_home_after_a_time() {
    let mut cluster = with(4, "\"failback\": 60000, ");
    let (taken, after) = home_is_away(&mut cluster);
    assert_eq!(after, taken);
    let holder = &cluster[taken[0]];
    let why = holder.explain("x", holder.parts.base.cx.now).expect("an item");
    let left = why.stay.and_then(|stay| stay.home_in_ms).expect("its home is well");
    assert!((1..60_000).contains(&left), "{left}");
    cluster.run(Duration::from_millis(left - 1000));
    assert_eq!(holders(&cluster, &[0, 1, 2]), taken);
    cluster.run(SECOND * 5);
    assert_eq!(holders(&cluster, &[0, 1, 2]), [0]);
}

#[test]
fn it_stays_where_a_planned_move_took_it() {
    let mut cluster = with(5, "\"failback\": \"never\", ");
    cluster.run(SECOND * 2);
    cluster.ask(1, Command::Drain { server: "a".into() });
    cluster.run(SECOND * 2);
    let taken = holders(&cluster, &[0, 1, 2]);
    assert!(taken.len() == 1 && taken != [0], "{taken:?}");
    cluster.ask(1, Command::Undrain { server: "a".into() });
    cluster.run(SECOND * 3);
    assert_eq!(holders(&cluster, &[0, 1, 2]), taken);
}

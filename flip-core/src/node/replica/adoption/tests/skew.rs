//! Nodes whose configs differ.

use super::*;
use crate::sim::SimProtocol;

/// Returns a config with three servers and their items in another order, so that each item belongs
/// elsewhere.
fn turned(me: char, change: fn(&mut Config)) -> Config {
    let mut config = config("abc", me, &["y", "z", "x"]);
    change(&mut config);
    config
}

/// Returns nodes of which only the first has changed to another config, as happens if a script is
/// missing on the others.
fn one_apart(change: fn(&mut Config)) -> TestCluster {
    let mut net = start("abc", &["x", "y", "z"], change);
    net.run(8 * SECOND);
    net.ran();
    net.adopt(0, turned('a', change));
    net
}

/// A holder with another config keeps its items, because it would not release them.
#[test]
fn nothing_is_taken_from_who_works_with_another_config() {
    for change in [|_: &mut Config| {}, dropped] {
        let mut net = one_apart(change);
        net.run(60 * SECOND);
        assert_eq!(net.ran(), [], "everything stays where it is");
        for (node, me) in [(1, 'b'), (2, 'c')] {
            net.adopt(node, turned(me, change));
        }
        net.run(20 * SECOND);
        assert_eq!(
            (net.holders_of("x"), net.holders_of("y"), net.holders_of("z")),
            (vec![2], vec![0], vec![1])
        );
    }
}

/// A difference between configs is reported once if it stays, but not while a change spreads.
#[test]
fn a_lasting_difference_is_reported() {
    let mut net = TestCluster::empty(1, SimProtocol::FixedConfig);
    for me in ['a', 'b', 'c'] {
        net.add_node(config("abc", me, &["x", "y", "z"]));
    }
    net.run(8 * SECOND);
    let reported = |net: &TestCluster| -> Vec<_> {
        let differs = |(node, event): &(usize, Event)| match event {
            Event::ConfigDiffers { server } => Some((*node, *server)),
            _ => None,
        };
        net.events.iter().filter_map(differs).collect()
    };
    for (node, me) in [(0, 'a'), (1, 'b'), (2, 'c')] {
        net.adopt(node, turned(me, |_| {}));
        net.run(MS(300));
    }
    net.run(20 * SECOND);
    assert_eq!(reported(&net), []);
    net.adopt(0, config("abc", 'a', &["x", "y", "z"]));
    net.run(60 * SECOND);
    let mut all = reported(&net);
    all.sort_unstable();
    assert_eq!(all, [(0, 1), (0, 2), (1, 0), (2, 0)]);
}

/// A server that has just started with another config takes nothing either.
#[test]
fn who_starts_with_another_config_takes_nothing_from_the_others() {
    let mut net = TestCluster::from_configs([]);
    net.add_node(config("abc", 'a', &["x", "y", "z"]));
    net.add_node(config("abc", 'b', &["x", "y", "z"]));
    net.run(20 * SECOND);
    assert_eq!(net.ran().len(), 3);
    net.add_node(turned('c', |_| {}));
    net.run(60 * SECOND);
    assert_eq!(net.effects.overlaps, BTreeMap::new());
    assert!(["x", "y", "z"].iter().all(|item| net.holders_of(item).len() == 1), "{:?}", net.effects.hooks);
}

/// A drained server releases its items, whatever configs the others work with.
#[test]
#[ignore = "sim"]
fn a_drain_ends_also_where_configs_differ() {
    for change in [|_: &mut Config| {}, dropped] {
        for drained in ['a', 'b', 'c'] {
            let mut net = one_apart(change);
            net.run(20 * SECOND);
            let command = Command::Drain { server: drained.into() };
            net.ask(0, command);
            net.run(60 * SECOND);
            for item in ["x", "y", "z"] {
                let holders = net.holders_of(item);
                let on_drained = holders.contains(&usize::from(drained as u8 - b'a'));
                assert!(holders.len() == 1 && !on_drained, "{drained}: {item} is on {holders:?}");
            }
            let longest = net.effects.overlaps.values().max().copied().unwrap_or_default();
            assert!(longest < 5 * SECOND, "{drained}: {:?}", net.effects.overlaps);
        }
    }
}

/// Two servers with different configs may both take over an item of a dead one. Each hears of the
/// other, and one releases the item.
#[test]
fn of_two_that_took_an_item_by_different_configs_one_lets_go() {
    let mut overlapped = false;
    for items in [["y", "z", "x"], ["z", "y", "x"], ["x", "z", "y"]] {
        for dead in 1..3 {
            let mut net = start("abcd", &["x", "y", "z"], |_| {});
            net.run(8 * SECOND);
            net.adopt(0, config("abcd", 'a', &items));
            net.run(20 * SECOND);
            net.power_off(dead);
            net.run(60 * SECOND);
            let one = |item: &&str| net.holders_of(item).len() == 1;
            assert!(["x", "y", "z"].iter().all(one), "{items:?} without {dead}: {:?}", net.effects.hooks);
            let longest = net.effects.overlaps.values().max().copied().unwrap_or_default();
            overlapped |= longest > Duration::ZERO;
            assert!(longest < 5 * SECOND, "{items:?} without {dead}: {:?}", net.effects.overlaps);
        }
    }
    assert!(overlapped, "no case has what this is about");
}

/// An item of a server that goes may belong to the second server by the config of the first one,
/// and the other way round.
#[test]
#[ignore = "sim"]
fn what_belongs_to_nobody_who_knows_of_it_goes_to_one_of_them() {
    for change in [|_: &mut Config| {}, dropped] {
        for how in ["drain", "death", "leave"] {
            let items = ["p", "q", "r", "s"];
            let mut net = start("abc", &items, change);
            net.run(8 * SECOND);
            let mut other = config("abc", 'b', &["r", "q", "p", "s"]);
            change(&mut other);
            net.adopt(1, other);
            net.run(20 * SECOND);
            match how {
                "drain" => {
                    let command = Command::Drain { server: "c".into() };
                    net.ask(0, command);
                }
                "death" => {
                    net.power_off(2);
                }
                _ => net.feed(2, Input::Leave),
            }
            net.run(20 * SECOND);
            for item in items {
                let holders = net.holders_of(item);
                assert!(holders.len() == 1 && holders != [2], "{how}: {item} is on {holders:?}");
            }
            let longest = net.effects.overlaps.values().max().copied().unwrap_or_default();
            assert!(longest < 5 * SECOND, "{how}: {:?}", net.effects.overlaps);
            // Once all servers work with the same config, every item is where it belongs.
            let mut same = config("abc", 'b', &items);
            change(&mut same);
            net.adopt(1, same);
            net.run(20 * SECOND);
            let (home, holders) = (net.holders_of("p"), net.holders_of("q"));
            assert_eq!((home, holders), (vec![0], vec![1]), "{how}");
        }
    }
}

/// After a cut in which both servers took everything, one of them keeps each item, even if both
/// place it on the other one.
#[test]
fn of_two_that_leave_an_item_to_each_other_one_keeps_it() {
    let items = ["p", "q", "r", "s"];
    let take = |config: &mut Config| {
        config.systems[0].items.update_all(|item| item.policy.isolated = IsolationPolicy::Take);
    };
    for dead in 0..3 {
        let mut net = start("abc", &items, take);
        net.run(8 * SECOND);
        let mut other = config("abc", 'b', &["r", "q", "p", "s"]);
        take(&mut other);
        net.adopt(1, other);
        net.run(20 * SECOND);
        net.power_off(dead);
        net.effects.emptied.clear();
        net.isolate_all();
        net.run(20 * SECOND);
        assert!(items.iter().all(|item| net.holders_of(item).len() == 2), "{:?}", net.effects.hooks);
        net.heal();
        net.run(60 * SECOND);
        assert!(items.iter().all(|item| net.holders_of(item).len() == 1), "{:?}", net.effects.hooks);
        assert_eq!(net.effects.emptied, BTreeSet::new(), "without {dead}");
    }
}

/// A server that was removed while it was cut off releases its items when it is back.
#[test]
#[ignore = "sim"]
fn who_was_removed_while_it_was_away_lets_go_when_it_is_back() {
    for isolated in [IsolationPolicy::Keep, IsolationPolicy::Take] {
        let items = &["x", "y", "z"];
        let policy = |mut config: Config| {
            config.systems[0].items.update_all(|item| {
                item.policy.isolated = isolated;
            });
            config
        };
        let mut net = start("abc", items, |given| *given = policy(given.clone()));
        net.run(SECOND);
        net.suspend(2);
        net.run(5 * SECOND);
        for (node, me) in [(0, 'a'), (1, 'b')] {
            net.adopt(node, policy(config("ab", me, items)));
        }
        net.run(5 * SECOND);
        assert_eq!(net.holders_of("z").len(), 2, "it does not know yet");
        net.ran();
        net.resume(2);
        net.run(10 * SECOND);
        for item in items {
            assert_eq!(net.holders_of(item).iter().filter(|holder| **holder == 2).count(), 0, "{item}");
        }
        assert!(net.events.contains(&(2, Event::Outside)));
        let ran = std::mem::take(&mut net.effects.hooks);
        let taken = ran.iter().filter(|(node, action, ..)| *node == 2 && *action == HookAction::Alive);
        assert_eq!(taken.count(), 0, "it takes nothing on the way: {ran:?}");
        let gone = ran.iter().rposition(|(node, action, ..)| *node == 2 && *action == HookAction::Down);
        let reported = ran.iter().rposition(|(node, action, name, _)| {
            *node != 2 && *action == HookAction::Announce && name == "z"
        });
        assert!(gone.expect("it let go") < reported.expect("its successor announces after that"), "{ran:?}");
        assert!(net.hints(2).iter().any(|hint| hint.contains("flip server add")));
        assert_eq!(net.stops, [], "it may be named again");
        for (node, me) in [(0, 'a'), (1, 'b')] {
            net.adopt(node, policy(config("abc", me, items)));
        }
        net.run(30 * SECOND);
        assert_eq!(net.holders_of("z"), [2]);
        assert!(net.hints(2).is_empty());
    }
}

#[test]
fn servers_know_who_has_an_older_release() {
    let mut net = start("abc", &["x"], |_| {});
    net.run(SECOND);
    let older = |net: &TestCluster| -> Vec<_> {
        let members = net[0].status(net.now).members;
        members.iter().filter(|member| member.older_release).map(|member| member.id.clone()).collect()
    };
    assert_eq!(older(&net), [""; 0]);
    let base = &mut net[0].parts.base;
    let level =
        crate::wire::message::FeatureVersion { level: crate::catalog::FEATURE_VERSION - 1, want: false };
    base.members.on_feature_version(&mut base.cx, 1, level);
    assert_eq!(older(&net), ["b"]);
}

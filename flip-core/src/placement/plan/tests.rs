use std::collections::BTreeMap;

use super::*;
use crate::base::fitness::Fitness;
use crate::base::id::ItemId;
use crate::base::time::Time;
use crate::config::Check;
use crate::config::{CheckKind, PlacementConstraints};
use crate::testing;
use crate::testing::cluster::{MS, TestCluster};

fn five() -> Config {
    let mut config = testing::config("abcde", "a");
    config.systems[0].items = testing::items(10);
    config
}

fn well(config: &Config) -> ClusterState {
    ClusterState {
        servers: vec![ServerCondition::WELL; config.servers.len()],
        items: BTreeMap::new(),
        now: Time::ZERO,
    }
}

fn down(id: &str) -> WhatIf {
    WhatIf::Down(id.to_owned())
}

/// Returns each move as `item: from > to`.
fn moves(plan: &Plan) -> Vec<String> {
    let line = |m: &PlannedMove| format!("{}: {} > {}", m.item.item, m.from.join(","), m.to.join(","));
    plan.moves.iter().map(line).collect()
}

#[test]
fn one_server_dies_and_only_its_items_move() {
    let config = five();
    let answer = plan(&config, &well(&config), vec![down("b")]).unwrap();
    assert!(answer.quorum.seen && answer.unheld.is_empty());
    assert_eq!(answer.moves.len(), 2, "{:?}", moves(&answer));
    assert!(answer.moves.iter().all(|m| m.from == ["b"] && m.to != ["b"] && m.to.len() == 1));
    let loads: Vec<_> = answer.loads.iter().map(|load| (load.before, load.after)).collect();
    assert_eq!(loads[1], (2, 0));
    assert_eq!(loads.iter().map(|(_, after)| after).sum::<usize>(), 10);
    assert!(loads.iter().all(|(_, after)| *after <= 3), "{loads:?}");
}

#[test]
fn a_table_of_what_ifs() {
    let all = "down a; down b|drain c|up a|undrain c|add x";
    let config = five();
    let ask = |text: &str, present: &ClusterState| {
        let one = |word: &str| {
            let (what, id) = word.trim().split_once(' ').expect("what and whom");
            let id = id.to_owned();
            match what {
                "down" => WhatIf::Down(id),
                "up" => WhatIf::Up(id),
                "drain" => WhatIf::Drain(id),
                "undrain" => WhatIf::Undrain(id),
                _ => WhatIf::AddItem { system: "test".into(), name: id },
            }
        };
        plan(&config, present, text.split(';').map(one).collect())
    };
    assert!(all.split('|').all(|text| ask(text, &well(&config)).is_ok()));
    let mut present = well(&config);
    present.servers[0].live = false;
    present.servers[2].drained = true;
    // Items 0 and 5 are at home on a, 2 and 7 on c.
    let back = ask("up a", &present).unwrap();
    let home: Vec<_> = back.moves.iter().filter(|m| m.to == ["a"]).map(|m| m.item.item.as_str()).collect();
    assert!(home.starts_with(&["0", "5"]), "{:?}", moves(&back));
    // The items of c are reassigned to the other servers, which have two each.
    let mut loads: Vec<_> = back.loads.iter().map(|load| load.after).collect();
    loads.sort_unstable();
    assert_eq!(loads, [0, 2, 2, 3, 3], "{:?}", moves(&back));
    let both = ask("up a; undrain c", &present).unwrap();
    assert_eq!(both.loads.iter().map(|load| load.after).collect::<Vec<_>>(), [2; 5]);
    let add = ask("add x", &well(&config)).unwrap();
    assert_eq!(moves(&add), ["x:  > a"], "the eleventh item of five servers is assigned to the first");
    let gone = ask("down a", &present).unwrap();
    assert!(gone.moves.is_empty() && gone.notes == ["a is already down"], "{gone:?}");
    for (text, names) in [
        ("down z", vec!["there is no server z", "a, b, c, d, e"]),
        ("add 3", vec!["item 3 already exists in system test"]),
    ] {
        let why = ask(text, &well(&config)).unwrap_err();
        assert!(names.iter().all(|name| why.contains(name)), "{why}");
    }
    let nowhere = WhatIf::AddItem { system: "nope".into(), name: "x".into() };
    assert!(plan(&config, &well(&config), vec![nowhere]).unwrap_err().contains("known systems: test"));
}

#[test]
fn without_a_quorum_items_go_by_their_policy() {
    let mut config = five();
    config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
    config.systems[0].items.edit(1).policy.isolated = IsolationPolicy::Take;
    // Three of the five servers are gone, so d and e have no quorum.
    let answer = plan(&config, &well(&config), vec![down("a"), down("b"), down("c")]).unwrap();
    assert!(!answer.quorum.seen && answer.quorum.live_voters == 2 && answer.notes.len() == 1);
    let unheld: Vec<_> = answer.unheld.iter().map(|item| item.item.as_str()).collect();
    assert_eq!(
        unheld,
        ["0", "2", "5", "6", "7"],
        "drop and keep of the dead are nobody's, take is somebody's"
    );
    let taken: Vec<_> = answer.moves.iter().filter(|m| !m.to.is_empty()).collect();
    assert_eq!((taken.len(), taken[0].item.item.as_str()), (1, "1"), "{:?}", moves(&answer));
}

#[test]
fn what_is_unclean_or_unfit_is_seen() {
    let mut config = five();
    config.systems[0].items.edit(0).checks = vec![testing::program_check("/x")];
    let id = |item: usize| config.systems[0].items[item].id;
    let mut present = well(&config);
    let unfit = (1..4).map(|server| (server, Fitness::Unhealthy)).collect();
    present.items.insert(id(0), ItemCondition { unfit, ..ItemCondition::default() });
    present.items.insert(id(5), ItemCondition { unclean: true, ..ItemCondition::default() });
    let answer = plan(&config, &present, vec![down("a")]).unwrap();
    let to = |name: &str| answer.moves.iter().find(|m| m.item.item == name).map(|m| m.to.clone());
    assert_eq!(to("0"), Some(vec!["e".to_owned()]), "the only other one that is well");
    assert_eq!((to("5"), answer.unheld.len()), (None, 1), "unclean before as after");
    let nobody = plan(&config, &present, vec![down("a"), down("e")]).unwrap();
    assert!(nobody.unheld.iter().any(|item| item.item == "0"), "{nobody:?}");
}

#[test]
fn a_server_in_hold_down_gets_an_item_that_fails_on_all_others() {
    let mut config = five();
    config.systems[0].items.edit(0).checks.clear();
    let mut present = well(&config);
    present.servers[4].mature = Time::from_millis(1000);

    for (failing, expected) in [(0..3, 3), (0..4, 4)] {
        let condition = ItemCondition { failing: failing.collect(), ..ItemCondition::default() };
        present.items.insert(config.systems[0].items[0].id, condition);
        assert_eq!(place_all(&config, &present)[0][0][..], [expected]);
    }
}

/// If any of five servers dies, exactly the items move that the plan named.
#[test]
#[ignore = "sim"]
fn the_plan_of_a_death_is_what_then_happens() {
    for dead in 0..5 {
        let mut cluster = TestCluster::new("abcde", |config| config.systems[0].items = testing::items(7));
        cluster.run(MS(3000));
        let asked = (dead + 1) % 5;
        let id = cluster[dead].config().my().id.clone();
        let before = cluster.placed(asked);
        let answer = cluster[asked].plan(&[down(&id)], cluster.now).unwrap();
        assert!(answer.quorum.seen && !answer.moves.is_empty(), "{answer:?}");
        cluster.freeze(dead);
        cluster.run(MS(5000));
        for node in (0..5).filter(|node| *node != dead) {
            let mut expected = before.clone();
            for m in &answer.moves {
                let item = m.item.item.parse::<usize>().unwrap();
                expected[item] = m.to.clone();
            }
            assert_eq!(cluster.placed(node), expected, "{id} died; {} sees", cluster[node].config().my().id);
        }
        // The items are not only placed there, but active.
        for m in &answer.moves {
            let status = cluster[asked].status(cluster.now);
            let item = status.items.iter().find(|item| item.item == m.item.item).unwrap();
            let active =
                |h: &&crate::report::status::HolderStatus| h.state == crate::base::event::ItemState::Active;
            let holders: Vec<_> = item.holders.iter().filter(active).map(|h| h.server.clone()).collect();
            assert_eq!(holders, m.to);
        }
        // The same is true when the server comes back.
        let back = cluster[asked].plan(&[WhatIf::Up(id.clone())], cluster.now).unwrap();
        assert_eq!(back.moves.len(), answer.moves.len());
        cluster.thaw(dead);
        cluster.run(MS(20_000));
        assert_eq!(cluster.placed(asked), before);
    }
}

/// Servers a, b and c. The item is on a, and all three may have it.
#[test]
fn who_could_take_an_item_if_its_holder_died() {
    type Change = fn(&mut Config, &mut ClusterState);
    let table: Vec<(&str, Option<TakeoverBlocker>, Change)> = vec![
        ("nobody has it", None, |_, now| now.items.clear()),
        ("it was on b, which is dead", Some(TakeoverBlocker::Quorum), |config, now| {
            now.servers[1].live = false;
            now.items.get_mut(&config.systems[0].items[0].id).expect("it is held").holds = [1, 2].into();
        }),
        ("all are well", None, |_, _| {}),
        ("b is drained", None, |_, now| now.servers[1].drained = true),
        ("b is drained, and c reports that it is not fit", None, |_, now| {
            (now.servers[1].drained, now.servers[2].inactive) = (true, true);
        }),
        ("the same without a last resort", Some(TakeoverBlocker::Servers), |config, now| {
            config.rules.drained_as_last_resort = false;
            (now.servers[1].drained, now.servers[2].inactive) = (true, true);
        }),
        ("no link on b and c", Some(TakeoverBlocker::Servers), |config, now| {
            let known = now.items.get_mut(&config.systems[0].items[0].id).expect("it is held");
            known.unfit = [(1, Fitness::Unhealthy), (2, Fitness::Unhealthy)].into();
        }),
        ("b and c are standbys of a database", None, |config, now| {
            let item = &mut *config.systems[0].items.edit(0);
            let check = testing::check(CheckKind::Lua { script: "is_leader".into() });
            item.checks = vec![Check { passes_on: Some(crate::config::checks::PassesOn::One), ..check }];
            let known = now.items.get_mut(&item.id).expect("it is held");
            known.unfit = [(1, Fitness::Unhealthy), (2, Fitness::Unhealthy)].into();
        }),
        ("one voter is dead", Some(TakeoverBlocker::Quorum), |_, now| now.servers[2].live = false),
        ("one voter is dead, and the item is `take`", None, |config, now| {
            now.servers[2].live = false;
            config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Take;
        }),
        ("the config gives it to a alone", Some(TakeoverBlocker::Config), |config, _| {
            let placing = PlacementConstraints { servers: Some(vec![0]), ..PlacementConstraints::default() };
            config.systems[0].items.edit(0).placing = Some(placing.into());
        }),
        ("all voters are needed", Some(TakeoverBlocker::Config), |config, _| config.quorum = 3),
    ];
    for (situation, expected, change) in table {
        let mut config = testing::config("abc", "a");
        config.systems[0].items = testing::items(1);
        let mut present = well(&config);
        let known = ItemCondition { holds: [0].into(), ..ItemCondition::default() };
        present.items.insert(config.systems[0].items[0].id, known);
        change(&mut config, &mut present);
        let follows_role = |at, _| config.item_checks(at).any(Check::tests_a_role);
        let faults = KnownFaults { is_harmless: &follows_role, withholds_vote: &|_| false };
        let found: Vec<_> =
            unprotected_items(&config, &present, &Vec::from_iter(config.item_refs()), &faults)
                .iter()
                .map(|one| one.because)
                .collect();
        assert_eq!(found, Vec::from_iter(expected), "{situation}");
    }
}

/// Servers a, b and c. The item is on a, which is asked whether it may stop.
#[test]
fn a_server_may_stop_if_others_have_its_items_then() {
    type Change = fn(&mut Config, &mut ClusterState);
    fn drop(config: &mut Config) {
        config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Drop;
    }
    let table: Vec<(&str, bool, Change)> = vec![
        ("all are well", true, |_, _| {}),
        ("c is off, and b keeps what a hands over", true, |_, now| now.servers[2].live = false),
        ("c is off, and b needs a lease", false, |config, now| {
            drop(config);
            now.servers[2].live = false;
        }),
        ("c is empty, so it may stop at any time", false, |config, now| {
            drop(config);
            now.servers[2].drained = true;
        }),
        ("c is drained, but has an item, so it has to stay", true, |config, now| {
            drop(config);
            now.servers[2].drained = true;
            now.items.insert(ItemId(7), ItemCondition { holds: [2].into(), ..ItemCondition::default() });
        }),
        ("b and c are drained, and a has what they may not have", false, |_, now| {
            (now.servers[1].drained, now.servers[2].drained) = (true, true);
        }),
        ("no link on b and c", false, |config, now| {
            let known = now.items.get_mut(&config.systems[0].items[0].id).expect("it is held");
            known.unfit = [(1, Fitness::Unhealthy), (2, Fitness::Unhealthy)].into();
        }),
        ("it is nowhere, whoever stops", true, |config, now| {
            let unfit = (0..3).map(|server| (server, Fitness::Unhealthy)).collect();
            now.items
                .insert(config.systems[0].items[0].id, ItemCondition { unfit, ..ItemCondition::default() });
        }),
        ("a has stopped already", true, |config, now| {
            drop(config);
            (now.servers[0].live, now.servers[1].live) = (false, false);
        }),
    ];
    for (situation, may_stop, change) in table {
        let mut config = testing::config("abc", "a");
        config.systems[0].items = testing::items(1);
        let mut present = well(&config);
        let known = ItemCondition { holds: [0].into(), ..ItemCondition::default() };
        present.items.insert(config.systems[0].items[0].id, known);
        change(&mut config, &mut present);
        let lost = stop::impact_of_stop(&config, &present, 0);
        assert_eq!(lost.lost_items.is_empty(), may_stop, "{situation}: {lost:?}");
    }
}

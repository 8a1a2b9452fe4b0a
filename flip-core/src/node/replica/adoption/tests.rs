//! Tests with nodes whose configs change while they run.

mod skew;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::base::event::{Event, ItemState, Reason};
use crate::config::{
    Check, CheckKind, Config, Interface, IpItem, IsolationPolicy, Item, ReleaseMechanism, System,
};
use crate::interface::{Input, StopReason};
use crate::io::{Command, HookAction, Lifetime};
use crate::rules::view::Liveness;
use crate::testing;
use crate::testing::cluster::{CheckAnswer, HookRun, MS, SECOND, TestCluster};

/// Returns a config with these servers and items. The address of a server does not depend on its
/// place in `ids`.
fn config(ids: &str, me: char, items: &[&str]) -> Config {
    let ids = if ids.contains(me) { ids.to_owned() } else { format!("{ids}{me}") };
    let mut config = testing::config(&ids, &me.to_string());
    for server in config.servers.iter_mut() {
        let letter = server.id.bytes().next().expect("a letter");
        server.addr.set_port(2200 + u16::from(letter - b'a'));
    }
    config.systems[0].items = items.iter().map(|name| Item::plain("test", name)).collect();
    config
}

/// Returns such a config for the server `me`, which it does not name.
fn without(ids: &str, me: char, items: &[&str]) -> Config {
    let first = ids.chars().next().expect("a server");
    let config = config(ids, first, items);
    assert!(!ids.contains(me));
    Config { me: config.servers.len(), ..config }
}

/// Starts a node for each server of `ids`. `change` adjusts their configs.
fn start(ids: &str, items: &[&str], change: impl Fn(&mut Config)) -> TestCluster {
    TestCluster::from_configs(ids.chars().map(|me| {
        let mut config = config(ids, me, items);
        change(&mut config);
        config
    }))
}

impl TestCluster {
    /// Returns the hooks since the last call, without announcements, because every new member
    /// causes some.
    fn ran(&mut self) -> Vec<HookRun> {
        let all = std::mem::take(&mut self.effects.hooks);
        all.into_iter().filter(|(_, action, ..)| *action != HookAction::Announce).collect()
    }

    /// Returns the servers and items in the config that a node works with. Retired ones have a
    /// cross.
    fn names(&self, node: usize) -> (String, Vec<String>) {
        let config = self[node].config();
        let cross = |retired: bool| if retired { "+" } else { "" };
        let servers = config.servers.iter().map(|server| format!("{}{}", server.id, cross(server.retired)));
        let items = config.systems.iter().flat_map(|system| &system.items);
        let items = items.map(|item| format!("{}{}", item.name, cross(item.retired)));
        (servers.collect(), items.collect())
    }

    fn lives(&self, node: usize) -> Vec<Liveness> {
        self[node].view().iter().map(|record| record.life).collect()
    }

    /// Returns the states of the items on this node, by name.
    fn states_by_name(&self, node: usize) -> BTreeMap<String, ItemState> {
        let status = self[node].status(self.now);
        let own = |item: &crate::report::status::ItemStatus| {
            let here = item.holders.iter().find(|holder| holder.server == self[node].config().my().id);
            here.map(|holder| (item.item.clone(), holder.state))
        };
        status.items.iter().filter_map(own).collect()
    }
}

fn alive(node: usize, item: &str, reason: Reason) -> HookRun {
    (node, HookAction::Alive, item.to_owned(), reason)
}

fn down(node: usize, item: &str, reason: Reason) -> HookRun {
    (node, HookAction::Down, item.to_owned(), reason)
}

#[test]
fn an_item_comes_and_the_others_are_not_touched() {
    let mut net = start("ab", &["x", "y"], |_| {});
    net.run(SECOND);
    net.ran();
    net.events.clear();
    net.adopt(0, config("ab", 'a', &["x", "y", "z"]));
    net.run(MS(300));
    net.adopt(1, config("ab", 'b', &["x", "y", "z"]));
    net.run(SECOND);
    assert_eq!(net.ran(), [alive(0, "z", Reason::Home)]);
    let what = "item test/z added".to_owned();
    let reported: Vec<_> =
        net.events.iter().filter(|(_, event)| matches!(event, Event::ConfigChanged { .. })).collect();
    assert_eq!(
        reported,
        [&(0, Event::ConfigChanged { what: what.clone() }), &(1, Event::ConfigChanged { what })]
    );
    assert_eq!((net.holders_of("x"), net.holders_of("y"), net.holders_of("z")), (vec![0], vec![1], vec![0]));
    assert!(net.nodes().all(|node| node.status(net.now).healthy()));
}

#[test]
fn an_item_that_is_held_goes_once_and_is_forgotten() {
    let mut net = start("abc", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ran();
    // The first change is on another server. It keeps the item, because the holder reports it.
    net.adopt(0, config("abc", 'a', &["x", "z"]));
    assert_eq!(net.names(0).1, ["x", "z", "y+"]);
    net.block_hooks();
    net.adopt(1, config("abc", 'b', &["x", "z"]));
    net.adopt(2, config("abc", 'c', &["x", "z"]));
    net.run(MS(200));
    assert_eq!(net.names(2).1, ["x", "z", "y+"]);
    assert!(net.ran().contains(&down(1, "y", Reason::Removed)));
    net.release_hooks();
    net.run(12 * SECOND);
    for node in 0..3 {
        assert_eq!(net.names(node).1, ["x", "z"], "{node}");
        assert!(net[node].status(net.now).healthy());
    }

    // The list is shorter, so the third item is the second one.
    assert_eq!((net.holders_of("x"), net.holders_of("y"), net.holders_of("z")), (vec![0], vec![], vec![1]));
    assert!(!net.ran().iter().any(|(.., name, _)| name == "y"), "it went once");
}

#[test]
fn what_is_taken_out_and_put_back_at_once_stays() {
    let mut net = start("ab", &["x"], |_| {});
    net.run(SECOND);
    net.ran();
    net.block_hooks();
    net.adopt(0, config("ab", 'a', &["y"]));
    // The item is wanted again while its down hook runs.
    assert!(net.ran().contains(&down(0, "x", Reason::Removed)));
    net.adopt(0, config("ab", 'a', &["y", "x"]));
    net.adopt(1, config("ab", 'b', &["y", "x"]));
    net.release_hooks();
    net.run(12 * SECOND);
    assert_eq!((net.holders_of("x"), net.holders_of("y")), (vec![1], vec![0]));
    assert_eq!(net.names(0).1, ["y", "x"]);
    // One item leaves in the same change in which another one comes.
    net.ran();
    for (node, me) in ['a', 'b'].into_iter().enumerate() {
        net.adopt(node, config("ab", me, &["z", "x"]));
    }
    net.run(SECOND);
    let ran = net.ran();
    assert_eq!(ran, [alive(0, "z", Reason::Home), down(0, "y", Reason::Removed)]);
}

/// Another order of systems, servers and items changes nothing.
#[test]
fn another_order_touches_nothing() {
    let prefer = |config: &mut Config| {
        config.systems.push(System { name: "second".into(), ..config.systems[0].clone() });
        config.systems[1].items =
            [Item::plain("second", "s"), Item::plain("second", "t")].into_iter().collect();
        for server in config.servers.iter_mut() {
            server.systems = vec![0, 1];
        }
        let mut homes = (0..3).cycle();
        for system in &mut config.systems {
            system.items.update_all(|item| item.prefer = homes.next());
        }
    };
    let mut net = start("abc", &["x", "y", "z"], prefer);
    net.run(2 * SECOND);
    net.ran();
    net.events.clear();
    let before: Vec<_> = (0..3).map(|node| sorted(&net, node)).collect();
    let mut random = StdRng::seed_from_u64(5);
    for _ in 0..20 {
        let seed = random.random();
        for node in 0..3 {
            let mut config = Config::clone(net[node].config());
            shuffle(&mut config, seed);
            net.adopt(node, config);
            net.run(MS(random.random_range(0..400)));
        }
    }
    net.run(5 * SECOND);
    assert_eq!(net.effects.hooks, [], "not even announced");
    let quiet = |event: &Event| matches!(event, Event::ConfigChanged { .. } | Event::ConfigDiffers { .. });
    assert_eq!(net.events.iter().find(|(_, event)| !quiet(event)), None);
    let after: Vec<_> = (0..3).map(|node| sorted(&net, node)).collect();
    assert_eq!(before, after);
}

/// Puts everything into another order, which depends only on the seed.
fn shuffle(config: &mut Config, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let me = config.my().id.clone();
    let mut ids: Vec<_> = config.servers.iter().map(|server| server.id.clone()).collect();
    ids.sort();
    ids.shuffle(&mut random);
    let place = |id: &String| ids.iter().position(|known| known == id).expect("known");
    let before: Vec<_> = config.servers.iter().map(|server| server.id.clone()).collect();
    let moved = |at: usize| place(&before[at]);
    config.servers.sort_by_key(|server| place(&server.id));
    config.me = place(&me);
    config.voters = config.voters.iter().map(|voter| moved(*voter)).collect();
    config.voters.sort_unstable();
    for system in &mut config.systems {
        system.items.update_all(|item| item.prefer = item.prefer.map(moved));
    }
    let mut names: Vec<_> = config.systems.iter().map(|system| system.name.clone()).collect();
    names.sort();
    names.shuffle(&mut random);
    let system = |name: &String| names.iter().position(|known| known == name).expect("known");
    let before: Vec<_> = config.systems.iter().map(|system| system.name.clone()).collect();
    config.systems.sort_by_key(|spec| system(&spec.name));
    for server in config.servers.iter_mut() {
        server.systems = server.systems.iter().map(|at| system(&before[*at])).collect();
        server.systems.sort_unstable();
    }
    for spec in &mut config.systems {
        spec.items.rewrite(|items| items.sort_by(|a, b| a.name.cmp(&b.name)));
        spec.items.rewrite(|items| items.shuffle(&mut random));
    }
}

/// Returns the status in a fixed order, without the parts that change with time.
fn sorted(net: &TestCluster, node: usize) -> (Vec<String>, Vec<String>) {
    let status = net[node].status(net.now);
    let mut members: Vec<_> = status
        .members
        .iter()
        .map(|member| format!("{} {} {:?} {}", member.id, member.address, member.state, member.generation))
        .collect();
    let mut items: Vec<_> = status
        .items
        .iter()
        .map(|item| {
            let held = item.holders.iter().map(|holder| (&holder.server, holder.state));
            format!("{} {} {:?} {:?}", item.system, item.item, item.wanted, held.collect::<Vec<_>>())
        })
        .collect();
    members.sort();
    items.sort();
    (members, items)
}

#[test]
fn a_changed_item_is_released_in_its_old_form_and_acquired_in_the_new() {
    let mut net = start("ab", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ran();
    let own = || Some(serde_json::Map::from_iter([("port".to_owned(), 7.into())]));
    let changed = |me| {
        let mut config = config("ab", me, &["x", "y", "z"]);
        config.systems[0].items.edit(0).own = own();
        config
    };
    net.block_hooks();
    net.adopt(0, changed('a'));
    net.adopt(1, changed('b'));
    assert_eq!(net.ran(), [down(0, "x", Reason::Redefined)]);
    assert_eq!(net[0].config().systems[0].items[0].own, None, "its down hook sees what it was");
    assert_eq!(net[1].config().systems[0].items[0].own, own(), "nothing is here that could be otherwise");
    net.release_hooks();
    net.run(SECOND);
    assert_eq!(net.ran(), [alive(0, "x", Reason::Home)]);
    assert_eq!(net[0].config().systems[0].items[0].own, own());
    assert_eq!(net.holders_of("x"), [0]);

    // A setting of the whole system changes all items that are here. New items wait until those are
    // released.
    let with = |me, items: &[&str]| {
        let mut config = config("ab", me, items);
        config.systems[0].items.edit(0).own = own();
        config.systems[0].config.insert("dir".into(), "/srv".into());
        config
    };
    net.block_hooks();
    net.adopt(0, with('a', &["x", "y", "z", "q", "r"]));
    let mut ran = net.ran();
    ran.sort_by(|a, b| a.2.cmp(&b.2));
    assert_eq!(ran, [down(0, "x", Reason::Redefined), down(0, "z", Reason::Redefined)]);
    assert!(net[0].config().systems[0].config.is_empty());
    net.adopt(1, with('b', &["x", "y", "z", "q", "r"]));
    net.release_hooks();
    net.run(12 * SECOND);
    assert!(net.nodes().all(|node| node.config().systems[0].config.contains_key("dir")));
    let mut ran: Vec<_> = net.ran().into_iter().map(|(node, action, name, _)| (node, action, name)).collect();
    ran.sort_by(|a, b| (a.0, &a.2).cmp(&(b.0, &b.2)));
    let came = |node, name: &str| (node, HookAction::Alive, name.to_owned());
    let went = |node, name: &str| (node, HookAction::Down, name.to_owned());
    assert_eq!(ran, [came(0, "r"), came(0, "x"), came(0, "z"), came(1, "q"), went(1, "y"), came(1, "y")]);
    assert!(net.nodes().all(|node| node.status(net.now).healthy()));
}

/// A new `on_daemon_death` applies to addresses that are up, with and without a limit.
#[test]
fn active_addresses_get_the_new_lifetime() {
    let with = |orphan| {
        move |config: &mut Config| {
            (config.systems[0].release, config.systems[0].orphan) = (ReleaseMechanism::Kernel, orphan);
        }
    };
    let mut net = start("abc", &["x"], with(None));
    net.run(3 * SECOND);
    assert_eq!((net.holders_of("x"), &net.effects.lifetimes[..]), (vec![0], &[][..]));
    for (orphan, seconds) in [(Some(60 * SECOND), 60), (None, Lifetime::FOREVER)] {
        let mut changed = config("abc", 'a', &["x"]);
        with(orphan)(&mut changed);
        net.adopt(0, changed);
        net.run(SECOND);
        assert_eq!(net.effects.lifetimes.last(), Some(&seconds));
    }
}

/// Two hosts with one MAC address answer alike, so a dead daemon must not leave one behind.
#[test]
fn an_address_with_its_own_mac_outlives_its_daemon_only_briefly() {
    let with = |mac| {
        move |config: &mut Config| {
            let mut ip = IpItem::parse("10.0.0.9", &Interface::Auto).expect("an address");
            ip.parts[0].mac = mac;
            let system = &mut config.systems[0];
            (system.release, system.orphan) = (ReleaseMechanism::Kernel, Some(60 * SECOND));
            system.items.edit(0).ip = Some(ip);
            config.lease = MS(1600);
        }
    };
    for (mac, seconds) in [(None, 60), (Some([0, 0, 0x5e, 0, 1, 7]), 2)] {
        let mut net = start("abc", &["x"], with(mac));
        net.run(30 * SECOND);
        assert_eq!((net.holders_of("x"), net.effects.lifetimes.last()), (vec![0], Some(&seconds)));
        assert!(net.effects.lifetimes.iter().all(|given| *given == seconds), "{:?}", net.effects.lifetimes);
    }
}

#[test]
fn a_server_comes_and_gets_its_share() {
    let mut net = start("ab", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ran();
    net.adopt(0, config("abc", 'a', &["x", "y", "z"]));
    net.run(MS(100));
    net.adopt(1, config("abc", 'b', &["x", "y", "z"]));
    net.add_node(config("abc", 'c', &["x", "y", "z"]));
    net.run(12 * SECOND);
    assert_eq!(net.holders_of("z"), [2]);
    let ran: Vec<_> = net.ran().into_iter().map(|(node, action, name, _)| (node, action, name)).collect();
    assert_eq!(ran, [(2, HookAction::Alive, "z".to_owned()), (0, HookAction::Down, "z".to_owned())]);
    for node in 0..3 {
        assert_eq!(net.lives(node), [Liveness::Up; 3]);
        assert!(net[node].status(net.now).healthy());
    }
}

#[test]
fn a_server_goes_with_its_items_handed_over() {
    let mut net = start("abc", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ran();
    let items = &["x", "y", "z"];
    net.adopt(0, config("ab", 'a', items));
    assert_eq!(net.names(0).0, "abc+");
    net.run(3 * SECOND);
    // The third server does not know of its removal yet, so it keeps its items.
    net.adopt(1, config("ab", 'b', items));
    net.run(3 * SECOND);
    assert_eq!(net.ran(), []);
    assert_eq!(net.names(1).0, "abc+");
    net.adopt(2, without("ab", 'c', items));
    assert!(net.events.contains(&(2, Event::Outcast)));
    net.run(3 * SECOND);
    assert_eq!(net.stops, [(2, StopReason::Removed)]);
    assert_eq!(net.holders_of("z"), [0]);
    let ran: Vec<_> = net.ran().into_iter().map(|(node, action, name, _)| (node, action, name)).collect();
    assert_eq!(
        ran,
        [(0, HookAction::Alive, "z".to_owned()), (2, HookAction::Down, "z".to_owned())],
        "the successor comes before it goes"
    );
    for node in 0..2 {
        assert_eq!(net.names(node).0, "ab");
        assert_eq!(net.lives(node), [Liveness::Up; 2]);
        assert!(net[node].status(net.now).healthy());
    }
}

#[test]
fn a_server_that_goes_and_is_silent_is_given_up() {
    let mut net = start("abc", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ran();
    net.suspend(2);
    for (node, me) in ['a', 'b'].into_iter().enumerate() {
        net.adopt(node, config("ab", me, &["x", "y", "z"]));
    }
    assert!(net.names(0).0 == "abc+" && net.ran().is_empty(), "what it has counts as held");
    let patience = net[0].parts.base.cx.startup_grace() + net[0].config().timing.ping_timeout;
    net.run(patience + SECOND);
    assert_eq!((net.names(0).0.as_str(), net.names(1).0.as_str()), ("ab", "ab"));
    assert_eq!(net.ran(), [alive(0, "z", Reason::Failover)]);
}

#[test]
fn a_change_during_a_case_does_not_stop_it() {
    let mut net = start("abcd", &["x", "y", "z", "w"], |_| {});
    net.run(SECOND);
    net.power_off(3);
    while net[0].parts.base.members.cases.is_empty() {
        net.run(MS(5));
    }
    net.ran();
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        // The accused server has another position in this config.
        net.adopt(node, config("dabc", me, &["v", "x", "y", "z", "w"]));
    }
    assert_eq!(net[0].parts.base.members.cases.keys().copied().collect::<Vec<_>>(), [0]);
    net.run(SECOND);
    for node in 0..3 {
        assert_eq!(net.lives(node), [Liveness::Down, Liveness::Up, Liveness::Up, Liveness::Up]);
    }

    // Its items are taken over, and every item has one holder in the end.
    net.run(12 * SECOND);
    for item in ["v", "x", "y", "z", "w"] {
        assert_eq!(net.holders_of(item).len(), 1, "{item}");
    }
}

#[test]
fn a_hook_that_runs_ends_and_then_the_item_goes() {
    let mut net = start("ab", &[], |_| {});
    net.run(SECOND);
    net.block_hooks();
    net.adopt(0, config("ab", 'a', &["x"]));
    net.adopt(1, config("ab", 'b', &["x"]));
    assert_eq!(net.ran(), [alive(0, "x", Reason::Home)]);
    net.adopt(0, config("ab", 'a', &[]));
    net.adopt(1, config("ab", 'b', &[]));
    net.run(MS(100));
    assert_eq!(net.names(0).1, ["x+"]);
    assert_eq!(net.ran(), []);
    net.release_hooks();
    assert_eq!(net.ran(), [down(0, "x", Reason::Removed)]);
    net.run(MS(500));
    assert!(net.names(0).1.is_empty() && net.names(1).1.is_empty());
}

#[test]
fn a_drain_and_a_departure_outlive_a_change() {
    let mut net = start("abc", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    net.ask(0, Command::Drain { server: "b".into() });
    net.run(SECOND);
    assert!(net.holders_of("y") != [1]);
    net.ran();
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        let mut config = config("cba", me, &["x", "y", "z", "w"]);
        for (at, home) in [2, 1, 0, 1].into_iter().enumerate() {
            config.systems[0].items.edit(at).prefer = Some(home);
        }
        net.adopt(node, config);
    }
    net.run(2 * SECOND);
    assert!(
        net.nodes().all(|node| node.parts.base.gossip.is_drained(&node.parts.base.cx, 1)),
        "b stands where it stood"
    );
    assert!(net.holders_of("w") != [1] && net.holders_of("w").len() == 1);
    net.block_hooks();
    net.feed(0, Input::Leave);
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        net.adopt(node, config("abc", me, &["x", "y", "z", "w", "v"]));
    }
    net.release_hooks();
    net.run(5 * SECOND);
    assert_eq!(net.stops, [(0, StopReason::Left)]);
    for item in ["x", "y", "z", "w", "v"] {
        assert_eq!(net.holders_of(item), [2], "{item}");
    }
}

fn dropped(config: &mut Config) {
    config.systems[0].items.update_all(|item| item.policy.isolated = IsolationPolicy::Drop);
}

/// R9: after a change of the voters, no server gets a new lease for a while, and every holder keeps
/// its own.
#[test]
fn with_other_voters_leases_continue_and_new_ones_wait() {
    let mut net = start("abc", &["x", "y"], dropped);
    net.run(8 * SECOND);
    assert_eq!((net.holders_of("x"), net.holders_of("y")), (vec![0], vec![1]));
    net.ran();
    let with = |me| {
        let mut config = config("abcd", me, &["x", "y", "z"]);
        dropped(&mut config);
        config.systems[0].items.edit(2).prefer = Some(2);
        config
    };
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        net.adopt(node, with(me));
        net.run(MS(50));
    }
    net.add_node(with('d'));
    let began = net.now;
    while net.holders_of("z").is_empty() {
        net.run(MS(50));
        assert!(net.now.since(began) < 10 * SECOND);
    }
    let waited = net.now.since(began);
    let quarantine = crate::rules::lease::quarantine_duration(net[0].config().lease);
    assert!(waited > quarantine - MS(300) && waited < quarantine + SECOND, "{waited:?} {quarantine:?}");
    assert_eq!(net.ran(), [alive(2, "z", Reason::Home)], "nothing else moved");
    assert_eq!((net.holders_of("x"), net.holders_of("y")), (vec![0], vec![1]));
}

/// A planned move waits until the next holder can get its lease.
#[test]
fn no_leased_item_is_released_while_other_voters_grant_nothing() {
    let mut net = start("abc", &["x", "y"], dropped);
    net.run(8 * SECOND);
    assert_eq!((net.holders_of("x"), net.holders_of("y")), (vec![0], vec![1]));
    // Without b, x belongs on c. The last server changes a moment later.
    for (node, me) in [(0, 'a'), (2, 'c')] {
        let mut config = config("ac", me, &["x", "y"]);
        dropped(&mut config);
        config.systems[0].items.edit(0).prefer = Some(1);
        net.adopt(node, config);
        net.run(MS(300));
    }
    let began = net.now;
    let mut missed = Duration::ZERO;
    while net.holders_of("x") != [2] {
        missed += if net.holders_of("x").is_empty() { MS(10) } else { Duration::ZERO };
        net.run(MS(10));
        assert!(net.now.since(began) < 15 * SECOND);
    }
    assert!(missed < MS(200), "{missed:?}");
}

/// A server gets another name: the new one is in the config, at the same address, before any daemon
/// runs under it.
#[test]
fn a_server_with_a_new_name_keeps_its_items_until_others_have_them() {
    let mut net = start("abc", &["x", "y", "z"], |_| {});
    net.run(SECOND);
    assert_eq!(net.holders_of("x"), [0]);
    let renamed = |mut config: Config| {
        let new = config.servers.iter().position(|server| server.id == "d").expect("it is named");
        config.servers[new].addr.set_port(2200);
        config
    };
    net.effects.emptied.clear();
    for (node, me) in [(1, 'b'), (2, 'c')] {
        net.adopt(node, renamed(config("dbc", me, &["x", "y", "z"])));
    }
    net.adopt(0, renamed(without("dbc", 'a', &["x", "y", "z"])));
    net.run(10 * SECOND);
    assert_eq!(net.stops, [(0, StopReason::Removed)]);
    assert!(net.holders_of("x") == [1] || net.holders_of("x") == [2], "{:?}", net.holders_of("x"));
    assert!(net.effects.emptied.is_empty(), "{:?}", net.effects.emptied);
    assert!(!net.events.iter().any(|(_, event)| matches!(event, Event::DuplicateId { .. })));
}

/// A cloud routes an address to the host that asked last.
#[test]
fn after_two_had_an_item_the_script_of_the_one_that_keeps_it_runs_again() {
    let ran = |alive: &str| {
        let mut net = start("ab", &["x"], |config| {
            config.systems[0].alive = alive.to_owned();
            config.systems[0].items.edit(0).policy.isolated = IsolationPolicy::Take;
        });
        net.run(SECOND);
        net.ran();
        net.isolate_all();
        net.run(5 * SECOND);
        net.heal();
        net.run(5 * SECOND);
        assert_eq!(net.holders_of("x"), [0]);
        let split: Vec<_> = net.ran().into_iter().map(|(node, action, ..)| (node, action)).collect();
        let kept = |net: &mut TestCluster| {
            let events = std::mem::take(&mut net.events).into_iter();
            let kept = events.filter(|(_, event)| matches!(event, Event::Kept { .. }));
            kept.map(|(node, _)| node).collect::<Vec<_>>()
        };
        assert_eq!(kept(&mut net), [0]);
        // A planned move runs each hook once.
        net.ask(0, Command::Drain { server: "a".to_owned() });
        net.run(5 * SECOND);
        let moved: Vec<_> = net.ran().into_iter().map(|(node, action, ..)| (node, action)).collect();
        assert_eq!(moved, [(1, HookAction::Alive), (0, HookAction::Down)]);
        assert_eq!(kept(&mut net), [] as [usize; 0]);
        split
    };
    let taken = [(1, HookAction::Alive), (1, HookAction::Down)];
    assert_eq!(ran("memory_up"), taken);
    assert_eq!(ran("elastic_ip"), [taken[0], taken[1], (0, HookAction::Alive)]);
}

/// Leases are renewed in time, even if the next ones are much longer or shorter.
#[test]
fn other_lengths_of_leases_move_nothing() {
    let mut net = start("abc", &["x", "y"], dropped);
    net.run(8 * SECOND);
    net.ran();
    for seconds in [60, 3, 30, 4] {
        for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
            let mut config = config("abc", me, &["x", "y"]);
            dropped(&mut config);
            config.lease = seconds * SECOND;
            net.adopt(node, config);
            net.run(MS(50));
        }
        net.run(10 * SECOND);
        assert_eq!(net.ran(), [], "{seconds} s");
    }
}

/// A leased item that leaves the config is released first, so that it can come back at once.
#[test]
fn a_leased_item_is_released_before_it_is_forgotten() {
    let mut net = start("abc", &["x", "y"], dropped);
    net.run(8 * SECOND);
    net.ran();
    let with = |me, items: &[&str]| {
        let mut config = config("abc", me, items);
        dropped(&mut config);
        config
    };
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        net.adopt(node, with(me, &["x"]));
    }
    net.run(SECOND);
    assert_eq!(net.ran(), [down(1, "y", Reason::Removed)]);
    for node in 0..3 {
        assert_eq!(net.names(node).1, ["x"]);
    }
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        net.adopt(node, with(me, &["x", "y"]));
    }
    net.run(SECOND);
    assert_eq!(net.ran(), [alive(1, "y", Reason::Home)], "no promise of it is left");
}

/// If the policy for isolation changes, items stay, and only their leases begin or end.
#[test]
fn another_isolation_policy_moves_nothing() {
    for release in [ReleaseMechanism::Hook, ReleaseMechanism::Kernel] {
        let with = |me, isolated| {
            let mut config = config("abc", me, &["x", "y"]);
            config.systems[0].release = release;
            config.systems[0].items.update_all(|item| item.policy.isolated = isolated);
            config
        };
        let mut net = start("abc", &["x", "y"], |config| config.systems[0].release = release);
        // One second after the start, voters promise nothing yet.
        for (wait, isolated) in [
            (SECOND, IsolationPolicy::Drop),
            (10 * SECOND, IsolationPolicy::Keep),
            (10 * SECOND, IsolationPolicy::Drop),
            (10 * SECOND, IsolationPolicy::Take),
        ] {
            net.run(wait);
            net.ran();
            for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
                net.adopt(node, with(me, isolated));
                net.run(MS(300));
            }
            net.run(10 * SECOND);
            assert_eq!(net.ran(), [], "{release:?} {isolated:?}");
            assert_eq!((net.holders_of("x"), net.holders_of("y")), (vec![0], vec![1]));
            let lease = net[0].status(net.now).items[0].lease_ms;
            assert_eq!(lease.is_some_and(|left| left > 0), isolated == IsolationPolicy::Drop, "{lease:?}");
        }
    }
}

/// The voters grant nothing at first. After that, a grant still has to reach their disks and the
/// holder.
#[test]
fn what_becomes_drop_just_after_the_start_stays_although_the_first_grants_are_late() {
    let slow = |config: &mut Config| config.timing = crate::config::Profile::Lan.timing(3);
    let mut net = start("abc", &["x"], slow);
    let started = net.now;
    net.run_until(|net| net.holders() == [0]);
    net.ran();
    for (node, me) in ['a', 'b', 'c'].into_iter().enumerate() {
        let mut changed = config("abc", me, &["x"]);
        slow(&mut changed);
        dropped(&mut changed);
        net.adopt(node, changed);
    }

    let quarantine = crate::rules::lease::quarantine_duration(net[0].config().lease);
    net.run((started + quarantine - MS(10)).since(net.now));
    [1, 2].into_iter().for_each(|voter| net.freeze(voter));
    net.run(MS(400));
    [1, 2].into_iter().for_each(|voter| net.thaw(voter));

    net.run(5 * SECOND);
    assert_eq!(net.ran(), []);
    assert!(net[0].status(net.now).items[0].lease_ms > Some(0));
}

/// An item that has just become "drop" is released if no majority grants a lease.
#[test]
fn what_becomes_drop_where_nobody_grants_a_lease_goes() {
    let mut net = start("abc", &["x", "y"], |_| {});
    net.run(8 * SECOND);
    net.ran();
    net.isolate_all();
    let mut changed = config("abc", 'a', &["x", "y"]);
    dropped(&mut changed);
    net.adopt(0, changed);
    net.run(2 * SECOND);
    assert_eq!(net.ran(), [down(0, "x", Reason::LeaseLost)], "as soon as it sees no quorum");
}

#[test]
fn unchanged_checks_continue_and_new_ones_start() {
    let check = |name: &str| -> Check { testing::check(CheckKind::Lua { script: name.into() }) };
    let mut net = start("ab", &["x", "y"], |config| {
        config.systems[0].items.edit(0).checks = vec![check("one")];
    });
    net.effects.check_answers.fill(CheckAnswer::Never);
    net.run(SECOND);
    let probes = |net: &TestCluster| -> Vec<_> { net[0].status(net.now).items };
    for (node, me) in ['a', 'b'].into_iter().enumerate() {
        let mut config = config("ab", me, &["y", "x"]);
        config.systems[0].items.edit(1).checks = vec![check("two"), check("one")];
        config.systems[0].items.edit(0).prefer = Some(1);
        config.systems[0].items.edit(1).prefer = Some(0);
        net.adopt(node, config);
    }
    let items = probes(&net);
    let since: Vec<_> = items[1].checks.iter().map(|check| check.since_ms).collect();
    assert!(since[0] == 0 && since[1] >= 1000, "{since:?}");
    net.run(SECOND);
    assert_eq!(
        net[0]
            .parts
            .items
            .fitness
            .check_status(crate::base::id::ItemRef { system: 0, item: 1 }, net.now)
            .len(),
        2
    );
}

/// A whole system is added, and then removed with its items.
#[test]
fn a_system_comes_and_goes() {
    let mut net = start("ab", &["x"], |_| {});
    net.run(SECOND);
    net.ran();
    let with = |me, second: bool| {
        let mut config = config("ab", me, &["x"]);
        if second {
            let items = vec![Item::plain("second", "s"), Item::plain("second", "t")];
            config.systems.insert(
                0,
                System {
                    name: "second".into(),
                    items: items.into_iter().collect(),
                    ..config.systems[0].clone()
                },
            );
            config.servers.iter_mut().for_each(|server| server.systems = vec![0, 1]);
        }
        config
    };
    for (node, me) in ['a', 'b'].into_iter().enumerate() {
        net.adopt(node, with(me, true));
    }
    net.run(SECOND);
    assert_eq!(net.ran(), [alive(0, "s", Reason::Home), alive(1, "t", Reason::Home)]);
    net.block_hooks();
    for (node, me) in ['a', 'b'].into_iter().enumerate() {
        net.adopt(node, with(me, false));
    }
    assert_eq!(net.ran(), [down(0, "s", Reason::Removed), down(1, "t", Reason::Removed)]);
    let names: Vec<_> = net[0].config().systems.iter().map(|system| system.name.as_str()).collect();
    assert_eq!(names, ["test", "second"]);
    assert!(net[0].config().my().systems == [0, 1], "whoever has something of it takes part in it");
    net.release_hooks();
    net.run(SECOND);
    assert!(net.nodes().all(|node| node.config().systems.len() == 1 && node.config().my().systems == [0]));
    assert_eq!(net.states_by_name(0), BTreeMap::from([("x".to_owned(), ItemState::Active)]));
    assert_eq!(net.effects.overlaps, BTreeMap::new());
}

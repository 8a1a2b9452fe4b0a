//! Servers that leave, return without their state dir, or are replaced.

use std::net::SocketAddr;

use super::*;
use crate::base::limits;
use crate::interface::{Effect, Input, Output};
use crate::wire::join::FIRST_PAGE_REQUEST_LEN;
use crate::wire::message::Ping;

impl TestCluster {
    /// Returns a cluster that the `founders` began and the `others` joined. Item `x` needs a lease.
    fn grown(seed: u64, founders: &str, others: &str) -> Self {
        let items = r#"{"name": "x", "isolated": "drop"}, "y""#;
        let mut cluster = Self::from_files(seed, daemon_files(founders, items));
        cluster.run(SECOND);
        for id in others.chars() {
            cluster.add_joiner(0);
            // Servers that join at the same time may all get a vote.
            cluster.run(if id <= 'c' { SECOND * 8 } else { MS(100) });
        }
        cluster.run(SECOND * 11);
        cluster
    }

    fn shut_down(&mut self, at: usize) {
        self.stop(at);
        self.power_off(at);
    }

    fn start_without_disk(&mut self, at: usize) {
        self.machines[at].disk = Disk::EMPTY;
        self.start(at);
    }

    /// Lets time pass, in which `x` is never on two servers.
    fn run_with_one_holder(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run(MS(20));
            let holds = |at: &usize| self.held(*at).contains(&"x".to_owned());
            let holders: Vec<_> = self.running().filter(holds).collect();
            assert!(holders.len() < 2, "{holders:?} at {:?}", self.now);
        }
    }

    /// Lets the server `id` join at the address of host `at`, and starts it there.
    fn replace(&mut self, via: usize, at: usize, id: &str) -> Result<(), (String, bool)> {
        let (file, text) = joining(id, &host_ip(at).to_string(), r#", "systems": ["job"]"#);
        let attempt = self.rng.random();
        let catalog = self.join(via, &mut attempt_of(&file, attempt))?;
        self.machines[at].file = text;
        self.machines[at].disk = Disk::EMPTY;
        self.machines[at].disk.set_catalog(&catalog);
        self.start(at);
        Ok(())
    }
}

#[test]
#[ignore = "sim"]
fn a_founder_without_its_disk_finds_its_cluster() {
    for seed in 0..12 {
        let mut cluster = TestCluster::grown(seed, "a", if seed % 3 == 0 { "bcdef" } else { "bc" });
        cluster.answer(1, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        if seed % 2 == 0 {
            cluster.shut_down(0)
        } else {
            cluster.power_off(0)
        }
        cluster.run(SECOND * 12);
        cluster.network.loss_percent = 10;
        cluster.start_without_disk(0);
        if seed % 4 == 1 {
            // An edit makes a server that is alone take its catalog for complete.
            cluster.edit(0, r#"[{"set_item": {"system": "job", "value": "own"}}]"#);
        }
        cluster.edit(2, r#"[{"remove_item": {"system": "job", "item": "z"}}]"#);
        cluster.run_with_one_holder(SECOND * 5);
        assert_eq!(cluster.voters(0), "abc", "seed {seed}");
        cluster.network.loss_percent = 0;
        cluster.run_with_one_holder(SECOND * 10);
        assert!(cluster.is_one() && !cluster.items(0).contains(&"z".to_owned()), "seed {seed}");
    }
}

#[test]
fn a_founder_without_its_disk_gets_a_later_file() {
    let mut cluster = TestCluster::grown(1, "a", "bc");
    cluster.ask(0, Command::File { text: daemon_file("abc", "a", 2, "\"w\""), scripts: Vec::new() });
    cluster.run(SECOND * 5);
    cluster.power_off(0);
    cluster.start_without_disk(0);
    cluster.run(SECOND * 10);
    assert!(cluster.is_one() && cluster.items(0) == ["w"]);
}

#[test]
fn a_join_at_a_founder_without_its_disk_changes_no_voters() {
    for seed in 0..4 {
        let mut cluster = TestCluster::grown(seed, "a", "bc");
        cluster.power_off(0);
        cluster.run(SECOND * 12);
        cluster.start_without_disk(0);
        let (file, _) = joining("d", "10.0.0.4", "");
        for attempt in 0..5 {
            if cluster.join(0, &mut attempt_of(&file, [attempt; 16])).is_ok() {
                break;
            }
            cluster.run(SECOND);
        }
        cluster.run_with_one_holder(SECOND * 10);
        assert!(cluster.is_one(), "seed {seed}");
        assert_eq!((cluster.voters(1), cluster.servers(1).len()), ("abc".into(), 4), "seed {seed}");
    }
}

/// The removed server still runs, with a catalog that has a removed item.
#[test]
fn the_greetings_of_a_removed_server_bring_nothing_back() {
    for lost in [false, true] {
        let mut cluster = TestCluster::grown(2, "a", "bcd");
        cluster.answer(1, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        cluster.cut_off(&[3]);
        cluster.run(SECOND * 3);
        let edits = r#"[{"remove_server": {"id": "d"}}, {"remove_item": {"system": "job", "item": "z"}}]"#;
        cluster.answer(1, edits).expect("acknowledged");
        cluster.run(SECOND * 10);
        cluster.heal();
        if lost {
            cluster.power_off(0);
            cluster.cut_off(&[1]);
            cluster.cut_off(&[2]);
            cluster.start_without_disk(0);
            cluster.run(SECOND * 4);
            assert_eq!(cluster.servers(0), ["a", "b", "c", "d"]);
            cluster.heal();
        }
        cluster.run(SECOND * 20);
        assert!(cluster.is_one(), "{lost}");
        assert_eq!((cluster.servers(0).len(), cluster.items(0).len()), (3, 2), "{lost}");
    }
}

#[test]
fn replayed_greetings_change_nothing_and_draw_no_more_than_they_have() {
    let mut cluster = TestCluster::grown(3, "a", "bc");
    // This is how release a547dcd greets.
    let mut body = Vec::new();
    Message::Ping(Ping { nonce: 1 << 30, generation: 1 << 40, facts: 1, config: 1 << 30 }).encode(&mut body);
    let greeting = cluster[1].parts.seal_for(0, body);
    cluster.power_off(0);
    cluster.cut_off(&[0]);
    cluster.start_without_disk(0);
    cluster.run(SECOND / 10);
    let now = cluster.now;
    let node = &mut cluster[0];
    let (before, mut drawn) = (node.parts.fingerprint(), Vec::new());
    for n in 1..=200 {
        let from = SocketAddr::from(([10, 9, 9, n], 2200));
        node.handle(Input::Datagram { from, data: &greeting }, now);
        while let Some(output) = node.poll_output() {
            match output {
                Output::Stream { data, .. } => drawn.push(data.len()),
                Output::Effect(Effect::Event(Event::Refused { .. })) => {}
                other => panic!("{other:?}"),
            }
        }
        assert!(drawn.iter().sum::<usize>() <= usize::from(n) * greeting.len());
    }
    // Eight addresses are asked at once, and a real member may be one of them. The discovery
    // greets one of them.
    let fetches = drawn.iter().filter(|len| **len == FIRST_PAGE_REQUEST_LEN).count();
    assert!([7, 8].contains(&fetches) && drawn.len() <= fetches + 1, "{drawn:?}");
    assert_eq!(node.parts.fingerprint(), before);
    cluster.run(SECOND);
    // Two of these greetings are enough to find the cluster.
    cluster.heal();
    for at in [1, 2] {
        cluster.feed(0, Input::Datagram { from: cluster.addr(at), data: &greeting });
    }
    cluster.run(SECOND / 10);
    assert_eq!(cluster.voters(0), "abc");
}

#[test]
fn finished_joins_do_not_count_against_the_limit() {
    let mut cluster = TestCluster::daemons(4, "abc");
    cluster.run(SECOND * 2);
    for n in 0..limits::MAX_CONCURRENT_JOINS + 6 {
        let (file, _) = joining(&format!("n{n}"), &host_ip(10 + n).to_string(), "");
        let attempt = cluster.rng.random();
        cluster.join(0, &mut attempt_of(&file, attempt)).expect("it is admitted");
    }
}

#[test]
#[ignore = "sim"]
fn a_joining_server_replaces_one_that_is_gone_at_its_address() {
    for (founders, others, at, voters) in [
        ("a", "bcd", 3, "abc"),
        ("a", "bc", 2, "abnew"),
        ("abc", "", 2, "abnew"),
        ("abcde", "", 2, "abdenew"),
    ] {
        for leaves in [true, false] {
            let mut cluster = TestCluster::grown(5, founders, others);
            let count = cluster.servers(0).len();
            cluster.replace(1, at, "new").expect_err("the address is in use");
            if leaves {
                cluster.shut_down(at)
            } else {
                cluster.power_off(at)
            }
            cluster.run(SECOND * 2);
            cluster.replace(1, at, "new").expect("it is admitted");
            cluster.run_with_one_holder(SECOND * 25);
            let found = (cluster.voters(0), cluster.servers(at).len());
            assert_eq!(found, (voters.to_owned(), count), "{founders} {others} {leaves}");
            assert!(cluster.is_one() && cluster[0].view().all_up(), "{founders} {others} {leaves}");
        }
    }
}

#[test]
fn no_server_is_replaced_without_a_quorum_or_by_a_replay() {
    let mut cluster = TestCluster::grown(6, "a", "bc");
    let (file, _) = joining("new", &host_ip(2).to_string(), "");
    let mut joiner = attempt_of(&file, [9; 16]);
    cluster.join(0, &mut joiner).expect_err("the address is in use");
    cluster.shut_down(2);
    cluster.join(0, &mut joiner).expect_err("it is the same attempt");
    cluster.cut_off(&[0]);
    cluster.run(SECOND * 3);
    let (why, again) = cluster.replace(0, 2, "new").expect_err("there is no quorum");
    assert!(again, "{why}");
    assert_eq!(cluster.servers(0), ["a", "b", "c"]);
}

#[test]
#[ignore = "sim"]
fn servers_that_left_are_seldom_called_and_found_at_once() {
    // In the second cluster, all of them vote.
    for (founders, others) in [("a", "bcdefghijklm"), ("abcdefghijklm", "")] {
        let mut cluster = TestCluster::grown(7, founders, others);
        // The holder of a lease sends its renewals to all voters that granted it.
        cluster.answer(0, r#"[{"remove_item": {"system": "job", "item": "x"}}]"#).expect("acknowledged");
        (7..13).for_each(|at| cluster.shut_down(at));
        cluster.run(SECOND * 5);
        cluster.tap.record.clear();
        cluster.run(SECOND * 60);
        let gone: Vec<_> = (7..13).map(|at| cluster.addr(at)).collect();
        let sent = cluster.tap.record.iter().filter(|packet| gone.contains(&packet.to)).count();
        assert!(sent < 80, "{founders}: seven servers sent {sent} packets in a minute");
        cluster.start(12);
        cluster.run(SECOND / 2);
        assert!((0..7).all(|at| cluster[at].view().is_up(12)), "{founders}");
    }
}

/// A server that joins through a removed one starts with such a catalog: it lacks edits from before
/// the floor, and has others that the cluster never saw.
#[test]
fn a_stale_catalog_converges_whatever_its_counter() {
    let item = |name: &str| CatalogKey::Item("job".into(), name.into());
    let record = |count, value: Option<&str>| {
        let stamp = LamportStamp { count, writer: 1 };
        CatalogRecord { value: value.map(Into::into), stamp, born: stamp, bound: None }
    };
    for complete in [true, false] {
        let mut cluster = TestCluster::grown(8, "abc", "");
        let mut edit = |verb: &str, field: &str, name: &str| {
            let edit = format!(r#"[{{"{verb}_item": {{"system": "job", "{field}": "{name}"}}}}]"#);
            cluster.answer(0, &edit).expect("acknowledged");
            cluster[2].catalog().expect("it has one").clone()
        };
        edit("set", "value", "removed-there");
        let mut stale = edit("set", "value", "removed-here");
        edit("set", "value", "added-there");
        edit("remove", "item", "x");
        edit("remove", "item", "removed-there");
        cluster.run(SECOND * 10);
        let floor = cluster[0].catalog().expect("it has one").floor();
        assert!(floor > stale.count());
        stale.merge(item("removed-here"), record(stale.count() + 1, None));
        stale.merge(item("added-here"), record(floor + 5, Some("\"added-here\"")));
        stale.set_complete(complete);
        cluster.power_off(2);
        cluster.machines[2].disk.set_catalog(&stale);
        cluster.start(2);
        cluster.run(SECOND * 15);
        for at in 0..3 {
            assert_eq!(cluster.items(at), ["y", "added-there", "added-here"], "n{at}, {complete}");
        }
        assert!(cluster.is_one(), "{complete}");
    }
}

/// The removed server cannot store its removal at first.
#[test]
fn a_tombstone_waits_for_the_removed_server_while_it_is_up() {
    let mut cluster = TestCluster::grown(9, "abc", "d");
    cluster.set_disk_full(3, true);
    cluster.answer(0, r#"[{"remove_server": {"id": "d"}}]"#).expect("acknowledged");
    let key = CatalogKey::Server("d".into());
    assert!(cluster[0].catalog().is_some_and(|catalog| catalog.get(&key).is_some()), "d is still up");
    cluster.set_disk_full(3, false);
    cluster.run(SECOND * 10);
    assert!(cluster.events.contains(&(3, Event::Outcast)));
    cluster.power_off(3);
    cluster.run(SECOND * 10);
    assert_eq!(cluster[0].catalog().map(Catalog::tombstones), Some(0));
}

/// Too few complete voters are left, and the two are no majority of the servers.
#[test]
fn a_majority_of_voters_without_disks_becomes_complete() {
    let mut cluster = TestCluster::grown(10, "abc", "d");
    (1..3).for_each(|at| cluster.power_off(at));
    cluster.start_without_disk(1);
    cluster.run(SECOND * 5);
    cluster.start_without_disk(2);
    cluster.run(SECOND * 15);
    assert!(cluster.is_one());
    cluster.answer(1, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
}

#[test]
fn a_reload_that_waits_during_a_rejoin_is_answered() {
    let text = |id: &str, items: &str| file(id, 1, items).replace(r#""version": 1"#, r#""reload": "merge""#);
    let mut cluster = TestCluster::from_files(1, ["a", "b", "c"].map(|id| text(id, r#""x""#)).into());
    cluster.run(SECOND * 11);
    cluster.power_off(1);
    cluster.power_off(2);
    let asker = cluster.ask(0, Command::File { text: text("a", r#""x", "y""#), scripts: Vec::new() });
    cluster.run(SECOND);
    assert!(!cluster.responses.contains_key(&asker), "it waits for the other voters");

    let catalog = cluster[0].catalog().expect("it has one").clone();
    let parts = &mut cluster[0].parts;
    parts.replica.switch_catalog(&mut parts.base, catalog);
    cluster.run(SECOND * 60);

    let why = cluster.responses[&asker].clone().expect_err("the other voters are still away");
    assert!(why.contains("cannot reach enough voters"), "{why}");
}

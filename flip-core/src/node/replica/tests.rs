//! Tests of the catalog on servers whose network loses messages, whose disks are slow, full or
//! torn, and whose daemons die. Everything that was acknowledged is there in the end (P9).

mod concurrent;
mod joins;
mod leases;
mod names;
mod pairs;
mod places;
mod reloads;
mod restarts;
mod returns;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;

use crate::base::event::{Event, ItemState};
use crate::base::id::ItemRef;
use crate::catalog::{self, Catalog, CatalogKey, CatalogRecord, Edit, LamportStamp, ResolvedScript};
use crate::config::{self, ConfigOverrides, ConfigSource, JoinConfig};
use crate::io::Command;
use crate::rules::join::{JoinStep, Joiner};
use crate::sim::SimProtocol;
use crate::testing;
use crate::testing::cluster::{Disk, KEY, MS, SECOND, TestCluster, daemon_file, daemon_files, host_ip};
use crate::wire::message::{CatalogExchange, Message, decode_all};

/// Returns the config file of one of three servers, with this version and these items.
fn file(id: &str, version: u64, items: &str) -> String {
    daemon_file("abc", id, version, items)
}

impl TestCluster {
    fn items(&self, at: usize) -> Vec<String> {
        let items = self[at].config().systems[0].items.iter().filter(|item| !item.retired);
        items.map(|item| item.name.clone()).collect()
    }

    fn is_one(&self) -> bool {
        let digest = |at| self[at].catalog().expect("it has one").digest();
        let content = |at: usize| self[at].config().content_hash();
        digest(0) == digest(1)
            && digest(1) == digest(2)
            && content(0) == content(1)
            && content(1) == content(2)
    }

    /// Repeats the requests of an attempt until it ends. Returns the catalog, or the reason for the
    /// refusal and whether a later attempt may succeed.
    fn join(&mut self, at: usize, joiner: &mut Joiner) -> Result<Catalog, (String, bool)> {
        for _ in 0..1_000 {
            let frame = joiner.question(self.rng.random());
            let answer = self.request(at, &frame).expect("an answer");
            match joiner.answer(&answer).expect("one to the question") {
                JoinStep::Ask => {}
                JoinStep::Wait => self.run(MS(20)),
                JoinStep::Refused { why, again } => return Err((why, again)),
                JoinStep::Joined(catalog) => return Ok(*catalog),
            }
        }
        panic!("it has no end");
    }

    /// Returns the items that a server holds.
    fn held(&self, at: usize) -> Vec<String> {
        let node = &self[at];
        let items = node.config().systems[0].items.iter().enumerate();
        let is_here = |item: usize| node.item_state(ItemRef { system: 0, item }) == ItemState::Active;
        items.filter(|(item, _)| is_here(*item)).map(|(_, spec)| spec.name.clone()).collect()
    }

    /// Removes servers in the name of an operator who knows that they are gone.
    fn remove_by_force(&mut self, at: usize, ids: &[&str]) -> Result<String, String> {
        let edits = ids.iter().map(|id| Edit::RemoveServer { id: (*id).to_owned() }).collect();
        let timeout = Duration::from_secs(3);
        let asker = self.ask(at, Command::Edit { edits, local: false, force: true, timeout });
        self.run(SECOND * 4);
        self.responses[&asker].clone()
    }
}

#[test]
fn an_edit_is_everywhere_and_survives_the_power_cut_of_all() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.run(SECOND);
    let message =
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
    assert_eq!(message, "item job/z set");
    for at in 0..3 {
        assert_eq!(cluster.items(at), ["x", "y", "z"], "n{at}");
    }
    let refused =
        cluster.answer(1, r#"[{"set_item": {"system": "job", "value": {"name": "q", "prefer": "w"}}}]"#);
    assert!(refused.as_ref().is_err_and(|why| why.contains("item job/q")), "{refused:?}");
    // In one batch, only the invalid edits are refused.
    let wrong =
        cluster.edit(2, r#"[{"set_item": {"system": "job", "value": {"name": "q", "prefer": "w"}}}]"#);
    let first = cluster.edit(2, r#"[{"remove_item": {"system": "job", "item": "x"}}]"#);
    let second =
        cluster.edit(2, r#"[{"set_item": {"system": "job", "value": {"name": "p", "prefer": "w"}}}]"#);
    let third = cluster.edit(2, r#"[{"set_item": {"system": "job", "value": "r"}}]"#);
    cluster.run(SECOND);
    assert!(cluster.responses[&wrong].is_err() && cluster.responses[&second].is_err());
    assert!(
        cluster.responses[&first].is_ok() && cluster.responses[&third].is_ok(),
        "{:?}",
        cluster.responses
    );
    (0..3).for_each(|at| cluster.power_off(at));
    (0..3).for_each(|at| cluster.start(at));
    cluster.run(SECOND * 3);
    for at in 0..3 {
        assert_eq!(cluster.items(at), ["y", "z", "r"], "n{at}");
    }
    assert!(cluster.is_one());
    // Removals are forgotten once all servers know them.
    cluster.run(SECOND * 8);
    assert_eq!(cluster[0].catalog().map(catalog::Catalog::tombstones), Some(0));
    for at in 0..3 {
        assert_eq!(cluster.items(at), ["y", "z", "r"], "n{at}: what hides an item of the file is not");
    }
    assert!(cluster.is_one());
}

#[test]
fn without_a_majority_the_progress_is_reported() {
    let mut cluster = TestCluster::daemons(2, "abc");
    cluster.run(SECOND);
    cluster.power_off(1);
    cluster.power_off(2);
    let asker = cluster.edit(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#);
    let local = cluster.ask(
        0,
        Command::Edit {
            edits: serde_json::from_str(r#"[{"set_item": {"system": "job", "value": "l"}}]"#).expect("edits"),
            local: true,
            force: false,
            timeout: SECOND,
        },
    );
    cluster.run(SECOND * 4);
    let why = cluster.responses[&asker].clone().expect_err("there is no majority");
    assert!(why.contains("1 of 3"), "{why}");
    assert!(cluster.responses[&local].is_ok());
    cluster.start(1);
    cluster.start(2);
    cluster.run(SECOND * 4);
    assert_eq!(cluster.items(2), ["x", "y", "z", "l"], "it spreads on");
}

#[test]
fn an_edit_is_confirmed_by_a_voter_that_returns_before_the_timeout() {
    let mut cluster = TestCluster::daemons(2, "abc");
    cluster.run(SECOND);
    cluster.power_off(1);
    cluster.power_off(2);
    let edits = serde_json::from_str(r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("edits");
    let asker = cluster.ask(0, Command::Edit { edits, local: false, force: false, timeout: SECOND * 60 });
    cluster.run(SECOND * 20);

    cluster.start(1);
    cluster.run(SECOND * 5);

    let answer = cluster.responses.get(&asker);
    assert!(answer.is_some_and(Result::is_ok), "{answer:?}");
}

/// Nobody ever changed these clusters, so their disks had nothing to remember but that they count.
#[test]
fn the_last_server_continues_alone_after_a_power_cut() {
    for servers in ["ab", "abc"] {
        let (mut cluster, last) = (TestCluster::daemons(1, servers), servers.len() - 1);
        cluster.run(SECOND * 5);
        (0..=last).for_each(|at| cluster.power_off(at));
        cluster.start(last);
        cluster.run(SECOND * 5);
        assert!(cluster.held(last).is_empty(), "it may be cut off");
        let others: Vec<_> = servers[..last].split("").filter(|id| !id.is_empty()).collect();
        cluster.remove_by_force(last, &others).expect("the operator answers for them");
        assert_eq!(cluster.servers(last), [&servers[last..]]);
        assert_eq!(cluster.held(last), ["x", "y"]);
    }
}

/// The two are a quorum of the config that they still have.
#[test]
fn servers_that_were_given_up_together_hold_nothing_when_they_are_back() {
    for disks in ["old", "new"] {
        let mut cluster = TestCluster::daemons(21, "abc");
        cluster.run(SECOND * 11);
        cluster.power_off(1);
        cluster.power_off(2);
        cluster.run(SECOND * 2);
        cluster.remove_by_force(0, &["b", "c"]).expect("the operator knows");
        assert_eq!(cluster.held(0), ["x", "y"]);
        for at in [1, 2] {
            if disks == "new" {
                cluster.machines[at].disk = Disk::EMPTY;
            }
            cluster.start(at);
        }
        let mut two = Duration::ZERO;
        for _ in 0..400 {
            cluster.run(SECOND / 20);
            two += if cluster.held(1).is_empty() && cluster.held(2).is_empty() {
                Duration::ZERO
            } else {
                SECOND / 20
            };
        }
        assert_eq!(cluster.held(0), ["x", "y"], "{disks} disks");
        assert!(two < SECOND / 2, "{disks} disks: {two:?}");
        // The operator takes one of them back.
        cluster
            .answer(0, r#"[{"set_server": {"id": "b", "value": {"ip": "10.0.0.2", "systems": ["job"]}}}]"#)
            .expect("acknowledged");
        cluster.run(SECOND * 20);
        assert!(!cluster[1].parts.base.members.is_removed(), "{disks} disks");
        assert_eq!(cluster.servers(0), ["a", "b"], "{disks} disks");
        assert_eq!(cluster.servers(1), ["a", "b"], "{disks} disks");
    }
}

#[test]
fn a_server_that_lost_its_disk_accepts_forced_edits() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.run(SECOND * 3);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
    (0..3).for_each(|at| cluster.power_off(at));
    cluster.machines[2].disk = Disk::EMPTY;
    cluster.start(2);
    cluster.run(SECOND * 5);
    let set = r#"[{"set_item": {"system": "job", "value": "w"}}]"#;
    let why = cluster.answer(2, set).expect_err("its next stamp may be old for the others");
    assert!(why.contains("waits for the cluster's config") && why.contains("--force"), "{why}");
    let text = daemon_file("c", "c", 2, "\"x\"");
    let asker = cluster.ask(2, Command::File { text: text.clone(), scripts: Vec::new() });
    cluster.run(SECOND * 30);
    assert!(cluster.responses[&asker].is_err());
    let by_force = Command::ByForce(Box::new(Command::File { text, scripts: Vec::new() }));
    let asker = cluster.ask(2, by_force);
    cluster.run(SECOND * 2);
    assert!(cluster.responses[&asker].is_ok(), "{:?}", cluster.responses[&asker]);
    assert_eq!(cluster.held(2), ["x"]);
    cluster.answer(2, set).expect("it is alone, so nobody knows more");
}

#[test]
fn a_full_disk_refuses_edits_and_changes_nothing() {
    let mut cluster = TestCluster::daemons(3, "abc");
    cluster.run(SECOND);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("room");
    cluster.set_disk_full(0, true);
    let why = cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "q"}}]"#).expect_err("no room");
    assert!(why.contains("no space left"), "{why}");
    assert_eq!(cluster.items(0), ["x", "y", "z"]);
    let hints = cluster.hints(0);
    assert!(hints.iter().any(|hint| hint.contains("no space left")), "{hints:?}");
    cluster.answer(1, r#"[{"set_item": {"system": "job", "value": "p"}}]"#).expect("two of three have room");
    cluster.set_disk_full(0, false);
    cluster.run(SECOND * 6);
    assert_eq!(cluster.items(0), ["x", "y", "z", "p"]);
    assert!(cluster.is_one());
}

/// Otherwise the wait to inherit its items would begin anew with each change.
#[test]
fn a_large_cluster_remembers_through_changes_that_a_full_disk_cannot_follow() {
    let mut cluster = TestCluster::daemons(3, "abcd");
    (0..4).for_each(|node| cluster[node].parts.base.cx.scale.small_cluster = 2);
    cluster.run(SECOND * 5);
    // Voters tell each other of each change.
    cluster
        .answer(0, r#"[{"change_server": {"id": "d", "change": {"votes": false}}}]"#)
        .expect("three remain");
    cluster.run(SECOND * 20);
    let full = 3;
    let is_skewed = |cluster: &TestCluster| cluster[0].parts.base.members.has_other_config(full);

    cluster.set_disk_full(full, true);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "p"}}]"#).expect("the voters have room");
    cluster.run(SECOND * 10);
    assert!(is_skewed(&cluster));

    cluster.edit(0, r#"[{"set_item": {"system": "job", "value": "q"}}]"#);
    cluster.run_until(|cluster| cluster.items(0) == ["x", "y", "p", "q"]);
    assert!(is_skewed(&cluster));

    cluster.set_disk_full(full, false);
    cluster.run(SECOND * 10);
    assert!(!is_skewed(&cluster));
}

#[test]
fn the_status_recovers_from_a_full_disk_without_another_edit() {
    let mut cluster = TestCluster::daemons(3, "abc");
    cluster.run(SECOND);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("room");
    let refuses_edits = |cluster: &TestCluster| {
        let status = cluster[0].status(cluster.now);
        status.catalog.expect("it has a catalog").refuses.is_some()
    };

    cluster.set_disk_full(0, true);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "q"}}]"#).expect_err("no room");
    cluster.run(SECOND * 3);
    assert!(refuses_edits(&cluster));

    cluster.set_disk_full(0, false);
    cluster.run(SECOND * 2);
    assert!(!refuses_edits(&cluster));
    assert_eq!(cluster.items(0), ["x", "y", "z"]);
}

/// A script that only one server has blocks nothing but its system on the others, until they have
/// read it. It does not matter that their config files are old.
#[test]
fn a_script_that_comes_late_is_read_though_the_file_is_old() {
    let mut cluster = TestCluster::daemons(5, "abc");
    cluster.run(SECOND);
    let functions = ["alive".to_owned(), "down".to_owned()];
    let found = crate::config::ScriptFileStatus::Functions(&functions);
    let scripts = vec![ResolvedScript::of(&crate::config::NamedScript { name: "late", found })];
    let reload = |cluster: &mut TestCluster, at: usize, version: u64, scripts: &[ResolvedScript]| {
        let text = file(["a", "b", "c"][at], version, "\"x\"");
        let asker = cluster.ask(at, Command::File { text, scripts: scripts.to_vec() });
        cluster.run(SECOND * 3);
        cluster.responses[&asker].clone()
    };
    reload(&mut cluster, 0, 1, &scripts).expect("the script is new");
    let system = r#"{"alive": "late", "down": "late"}"#;
    let message =
        cluster.answer(0, &format!(r#"[{{"set_system": {{"name": "later", "value": {system}}}}}]"#));
    let message = message.expect("acknowledged");
    assert!(!message.contains("previous config"), "{message}");
    cluster.run(SECOND * 3);
    let stuck = |cluster: &TestCluster, at: usize| {
        cluster.hints(at).iter().any(|hint| hint.contains("found \"late\""))
    };
    assert_eq!([0, 1, 2].map(|at| stuck(&cluster, at)), [false, true, true]);
    cluster
        .answer(1, r#"[{"set_item": {"system": "job", "value": "z"}}]"#)
        .expect("it has nothing to do with it");
    for at in [1, 2] {
        let message = reload(&mut cluster, at, 1, &scripts);
        assert!(message.is_ok(), "{message:?}");
        assert!(!stuck(&cluster, at));
    }
    assert!(cluster.is_one());
}

/// Every acknowledged edit is in every catalog in the end, whatever the network, the disks and the
/// daemons did.
#[test]
#[ignore = "sim"]
fn what_was_acknowledged_is_never_lost() {
    let mut acknowledged = 0;
    let seeds = testing::seeds(25);
    for seed in 0..seeds {
        let mut cluster = TestCluster::daemons(100 + seed, "abc");
        cluster.network.loss_percent = *[0, 10, 30].choose(&mut cluster.rng).expect("one");
        cluster.run(SECOND);
        // For each item, the last requester and whether the item must exist. An item is changed
        // again only after the answer to its last change.
        let mut wanted: BTreeMap<String, (u64, bool)> = BTreeMap::new();
        for step in 0..60 {
            let at = cluster.rng.random_range(0..3);
            match cluster.rng.random_range(0..12) {
                0 => cluster.power_off(at),
                1 | 2 => cluster.start(at),
                3 => cluster.set_disk_full(at, !cluster.machines[at].is_disk_full()),
                4 if cluster.rng.random_bool(0.1) => {
                    (0..3).for_each(|at| cluster.power_off(at));
                    (0..3).for_each(|at| cluster.start(at));
                }
                5 => {
                    let known: Vec<_> = wanted
                        .iter()
                        .filter(|(_, (asker, set))| {
                            *set && cluster.responses.get(asker).is_some_and(Result::is_ok)
                        })
                        .map(|(name, _)| name.clone())
                        .collect();
                    // Its disk is replaced while the others have everything that it had.
                    if cluster.rng.random_bool(0.3) && cluster.running().count() == 3 && cluster.is_one() {
                        cluster.power_off(at);
                        cluster.machines[at].disk = Disk::EMPTY;
                        cluster.start(at);
                    }
                    if let Some(name) = known.choose(&mut cluster.rng)
                        && cluster.is_running(at)
                    {
                        let text = format!(r#"[{{"remove_item": {{"system": "job", "item": "{name}"}}}}]"#);
                        let asker = cluster.edit(at, &text);
                        wanted.insert(name.clone(), (asker, false));
                    }
                }
                _ => {
                    let name = format!("i{seed}-{step}");
                    if cluster.is_running(at) {
                        let text = format!(r#"[{{"set_item": {{"system": "job", "value": "{name}"}}}}]"#);
                        let asker = cluster.edit(at, &text);
                        wanted.insert(name, (asker, true));
                    }
                }
            }
            let pause = Duration::from_millis(cluster.rng.random_range(0..300));
            cluster.run(pause);
        }
        cluster.network.loss_percent = 0;
        (0..cluster.hosts.len()).for_each(|at| cluster.set_disk_full(at, false));
        (0..3).for_each(|at| cluster.start(at));
        cluster.run(SECOND * 8);
        if seed % 2 == 0 {
            (0..3).for_each(|at| cluster.power_off(at));
            (0..3).for_each(|at| cluster.start(at));
            cluster.run(SECOND * 6);
        }
        for (name, (asker, set)) in &wanted {
            if cluster.responses.get(asker).is_some_and(Result::is_ok) {
                acknowledged += 1;
                for at in 0..3 {
                    let key = CatalogKey::Item("job".into(), name.clone());
                    let there = cluster[at].catalog().and_then(|catalog| catalog.value(&key)).is_some();
                    assert_eq!(there, *set, "seed {seed}: {name} at n{at}: {:?}", cluster.responses[asker]);
                    assert_eq!(cluster.items(at).contains(name), *set, "seed {seed}: {name} runs at n{at}");
                }
            }
        }
        assert!(cluster.is_one(), "seed {seed}");
    }
    assert!(acknowledged > 200, "{acknowledged}");
}

/// Returns the settings of a server that joins, and the text of its file.
fn joining(id: &str, bind: &str, rest: &str) -> (JoinConfig, String) {
    let text = format!(r#"{{"id": "{id}", "bind": "{bind}"{rest}}}"#);
    let joining = config::load_join_config_with_key(
        &ConfigSource { file: "join", text: &text },
        &ConfigOverrides::default(),
        &KEY,
    );
    (joining.expect("no errors"), text)
}

fn attempt_of(file: &JoinConfig, attempt: [u8; 16]) -> Joiner {
    Joiner::new(&file.config, &file.entry, attempt)
}

/// No entry that names a dead server keeps the operator from removing it.
#[test]
fn a_dangling_reference_blocks_no_removal() {
    for edit in [
        r#"{"change_item": {"system": "job", "item": "x", "change": {"prefer": ["b", "c"]}}}"#,
        r#"{"change_server": {"id": "c", "change": {"votes": false}}}"#,
        r#"{"move_item": {"system": "job", "item": "x", "to": "b"}}"#,
    ] {
        let mut cluster = TestCluster::daemons(19, "abc");
        cluster.run(SECOND * 11);
        cluster.answer(0, &format!("[{edit}]")).expect("acknowledged");
        (1..3).for_each(|at| cluster.power_off(at));
        cluster.run(SECOND * 2);
        let message = cluster.remove_by_force(0, &["b", "c"]);
        assert!(message.is_ok(), "{edit}: {message:?}");
        assert_eq!(cluster.held(0), ["x", "y"], "{edit}");
    }
    let mut cluster = TestCluster::daemons(19, "abc");
    cluster.run(SECOND);
    let typo = r#"[{"change_item": {"system": "job", "item": "x", "change": {"failbak": "never"}}}]"#;
    let message = cluster.answer(0, typo).expect("it may be a setting of hooks");
    assert!(
        message.contains("warning: item job/x: `failbak`") && message.contains("did you mean `failback`?"),
        "{message}"
    );
    let text = file("a", 2, r#"{"name": "x", "prefer": "web9"}, "y""#);
    let asker = cluster.ask(0, Command::File { text, scripts: Vec::new() });
    cluster.run(SECOND * 3);
    let message = cluster.responses[&asker].clone().expect("the rest of the file counts");
    assert!(message.contains("warning: item job/x: found \"web9\""), "{message}");
    assert!(cluster.is_one());
}

/// A machine goes back to a snapshot. What was removed since then stays away, and what an operator
/// typed there before the others were back counts.
#[test]
fn an_old_disk_brings_back_nothing() {
    for alone in [false, true] {
        let mut cluster = TestCluster::daemons(18, "abc");
        cluster.run(SECOND * 11);
        for edit in [
            r#"[{"set_item": {"system": "job", "value": "z"}}]"#,
            r#"[{"set_server": {"id": "d", "value": {"ip": "10.0.0.4", "systems": ["job"], "votes": false}}}]"#,
        ] {
            cluster.answer(0, edit).expect("acknowledged");
        }
        cluster.run(SECOND * 3);
        let old = cluster.machines[2].disk.clone();
        for edit in [
            r#"[{"remove_item": {"system": "job", "item": "z"}}, {"remove_item": {"system": "job", "item": "x"}}]"#,
            r#"[{"remove_server": {"id": "d"}}]"#,
            r#"[{"set_item": {"system": "job", "value": "w"}}]"#,
        ] {
            cluster.answer(0, edit).expect("acknowledged");
        }
        // All of them know the removals, and forget them.
        cluster.run(SECOND * 10);
        cluster.power_off(2);
        cluster.machines[2].disk = old;
        if alone {
            (0..2).for_each(|at| cluster.power_off(at));
        }
        cluster.start(2);
        if alone {
            cluster.run(SECOND * 2);
            let edits = serde_json::from_str(r#"[{"set_item": {"system": "job", "value": "q"}}]"#);
            let edits = edits.expect("an edit");
            cluster.ask(2, Command::Edit { edits, local: true, force: true, timeout: SECOND });
            cluster.run(SECOND * 2);
            (0..2).for_each(|at| cluster.start(at));
        }
        let typed = ["y", "w", "q"];
        let expected = if alone { &typed[..] } else { &typed[..2] };
        for second in 0..10 {
            cluster.run(SECOND);
            assert!(!cluster.items(0).contains(&"z".to_owned()), "after {second} s");
        }
        for at in 0..3 {
            assert_eq!(cluster.items(at), expected, "n{at}");
            assert_eq!(cluster.servers(at), ["a", "b", "c"], "n{at}");
        }
        assert!(cluster.is_one());
    }
}

/// The last but one server leaves, and its vote counted before.
#[test]
fn the_removal_of_the_last_other_server_is_answered() {
    let mut cluster = TestCluster::daemons(15, "abc");
    cluster.run(SECOND * 10);
    for server in ["c", "b"] {
        let remove = cluster.edit(0, &format!(r#"[{{"remove_server": {{"id": "{server}"}}}}]"#));
        cluster.run(SECOND * 4);
        let message = cluster.responses.get(&remove);
        assert!(message.is_some_and(|message| message.is_ok()), "{server}: {message:?}");
    }
    assert_eq!(cluster.servers(0), ["a"]);
}

/// A playbook runs on all servers at once.
#[test]
fn two_servers_may_make_the_same_edit_concurrently() {
    for (second, succeed) in [("b", 2), ("c", 1)] {
        let mut cluster = TestCluster::daemons(19, "abc");
        cluster.pace = Some(MS(1)..=MS(1));
        cluster.run(SECOND * 11);
        let edit = |prefer: &str| {
            format!(
                r#"[{{"change_item": {{"system": "job", "item": "z", "change": {{"prefer": "{prefer}"}}}}}}]"#
            )
        };
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        let asked = [cluster.edit(0, &edit("b")), cluster.edit(1, &edit(second))];
        cluster.run(SECOND * 4);
        let answers = asked.map(|asker| cluster.responses[&asker].clone());
        assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), succeed, "{answers:?}");
    }
}

/// Pages of many short entries use the permitted length, and can be decoded.
#[test]
fn every_page_of_a_large_catalog_can_be_read() {
    let mut cluster = TestCluster::daemons(14, "abc");
    let replica = &mut cluster[0].parts.replica.replica;
    for n in 0..60_000_u64 {
        let stamp = LamportStamp { count: n + 1, writer: 1 };
        let record =
            CatalogRecord { value: Some(format!("\"{n}\"").into()), stamp, born: stamp, bound: None };
        replica.catalog.merge(CatalogKey::Item("job".into(), n.to_string()), record);
    }
    let (mut got, mut pages) = (0, 0);
    let mut question = CatalogExchange::question(&Catalog::default(), None);
    loop {
        let mut body = Vec::new();
        Message::Exchange(replica.build_page(&question, 0)).encode(&mut body);
        let read = decode_all(&body).expect("it can be read").pop();
        let Some(Message::Exchange(page)) = read else { panic!("{read:?}") };
        (got, pages) = (got + page.entries.len(), pages + 1);
        question.after = page.after;
        if question.after.is_none() {
            break;
        }
    }
    assert_eq!(got, 60_000);
    assert!((2..8).contains(&pages), "{pages} pages");
}

#[test]
fn edits_in_a_row_do_not_look_like_a_stall() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.run(SECOND);
    let many: Vec<_> =
        (0..100).map(|n| format!(r#"{{"set_item": {{"system": "job", "value": "i{n}"}}}}"#)).collect();
    cluster.answer(0, &format!("[{}]", many.join(", "))).expect("acknowledged");
    cluster.run(SECOND * 2);
    cluster.events.clear();
    cluster.power_off(2);
    for n in 0..12 {
        cluster.edit(0, &format!(r#"[{{"set_item": {{"system": "job", "value": "j{n}"}}}}]"#));
        cluster.run(SECOND / 4);
    }
    let count = |wanted: fn(&Event) -> bool| cluster.events.iter().filter(|(_, event)| wanted(event)).count();
    assert_eq!(count(|event| matches!(event, Event::Stalled { .. })), 0);
    assert_eq!(count(|event| matches!(event, Event::MemberDown { server: 2, .. })), 2);
}

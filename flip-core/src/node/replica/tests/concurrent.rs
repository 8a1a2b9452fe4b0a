//! Concurrent changes of one entry's keys, and of a system's members.

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::*;
use crate::catalog::CatalogTransaction;
use crate::placement;

fn change(item: &str, patch: &Value) -> String {
    json!([{"change_item": {"system": "job", "item": item, "change": patch}}]).to_string()
}

fn item(name: &str) -> CatalogKey {
    CatalogKey::Item("job".into(), name.into())
}

impl TestCluster {
    fn catalog(&self, at: usize) -> &Catalog {
        self[at].catalog().expect("it has one")
    }

    /// Returns an entry, after checking that all servers agree and have stopped writing.
    fn settled(&mut self, key: &CatalogKey) -> Value {
        self.network.loss_percent = 0;
        self.heal();
        self.run(SECOND * 10);
        let digest = self.catalog(0).digest();
        self.run(SECOND * 3);
        assert!(self.is_one() && self.catalog(0).digest() == digest);
        self.catalog(0).value(key).map_or(Value::Null, |text| serde_json::from_str(&text).expect("JSON"))
    }

    fn homes(&self) -> Vec<usize> {
        placement::homes(self[0].config(), 0)
    }
}

#[test]
fn keys_that_are_set_at_once_all_stay() {
    let mut cluster = TestCluster::daemons(1, "abc");
    cluster.run(SECOND);
    for (key, kind, mut edit) in [
        (item("x"), "change_item", json!({"system": "job", "item": "x"})),
        (CatalogKey::Server("b".into()), "change_server", json!({"id": "b"})),
        (CatalogKey::System("job".into()), "change_system", json!({"name": "job"})),
    ] {
        for round in 0..10 {
            let asked = [0, 1, 2].map(|at| {
                edit["change"] = json!({"config": {format!("k{at}"): round}});
                cluster.edit(at, &json!([{kind: edit}]).to_string())
            });
            cluster.run(SECOND / 3);
            assert!(asked.iter().all(|asker| cluster.responses[asker].is_ok()), "{:?}", cluster.responses);
            for at in 0..3 {
                let text = cluster.catalog(at).value(&key).expect("it is there");
                let value: Value = serde_json::from_str(&text).expect("JSON");
                assert_eq!(value["config"], json!({"k0": round, "k1": round, "k2": round}), "{key}");
            }
        }
    }
}

#[test]
#[ignore = "sim"]
fn no_acknowledged_key_is_lost_in_partitions_and_restarts() {
    let mut acknowledged = 0;
    for seed in 0..testing::seeds(20) {
        let mut cluster = TestCluster::daemons(seed, "abc");
        cluster.run(SECOND);
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        let name = if seed % 2 == 0 { "x" } else { "z" };
        cluster.network.loss_percent = [0, 10, 30][seed as usize % 3];
        let mut asked = Vec::new();
        for step in 0..50 {
            let at = cluster.rng.random_range(0..3);
            match cluster.rng.random_range(0..10) {
                0 => {
                    cluster.heal();
                    cluster.cut_off(&[at]);
                }
                1 => cluster.heal(),
                2 => {
                    cluster.power_off(at);
                    cluster.start(at);
                }
                _ => asked.push((step, cluster.edit(at, &change(name, &json!({format!("k{step}"): step}))))),
            }
            let pause = *[0, 2, 10, 400].choose(&mut cluster.rng).expect("one");
            cluster.run(Duration::from_millis(pause));
        }
        let value = cluster.settled(&item(name));
        for (step, _) in
            asked.iter().filter(|(_, asker)| cluster.responses.get(asker).is_some_and(Result::is_ok))
        {
            acknowledged += 1;
            assert_eq!(value[format!("k{step}")], *step, "seed {seed}: {value}");
        }
    }
    assert!(acknowledged > 200, "{acknowledged}");
}

/// Servers a and c set different keys while c is cut off. Then a makes another edit.
#[test]
fn a_merge_undoes_no_later_edit() {
    let replace = r#"[{"set_item": {"system": "job", "value": {"name": "z", "new": 1}}}]"#;
    let remove = r#"[{"remove_item": {"system": "job", "item": "z"}}]"#;
    for (later, expected) in [
        (change("z", &json!({"c": null})), json!({"name": "z", "a": 1})),
        (replace.to_owned(), json!({"name": "z", "new": 1})),
        (remove.to_owned(), Value::Null),
    ] {
        let mut cluster = TestCluster::daemons(2, "abc");
        cluster.run(SECOND);
        cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
        cluster.cut_off(&[2]);
        cluster.edit(2, &change("z", &json!({"c": 1})));
        // The edit is made when its precheck has given up on the others.
        cluster.run(MS(300));
        cluster.answer(0, &change("z", &json!({"a": 1}))).expect("acknowledged");
        cluster.answer(0, &later).expect("acknowledged");
        assert_eq!(cluster.settled(&item("z")), expected);
        // One log is that of the cluster's settings, from the migration.
        let logs = cluster.catalog(0).records().filter(|(key, _)| key.is_patch_log()).count();
        assert_eq!(logs, 1 + usize::from(later.contains("change_item")));
    }
}

/// Returns a catalog with the item z, and the records of two concurrent changes of it.
fn two_patches() -> (Catalog, [Vec<catalog::CatalogEntry>; 2]) {
    let mut cluster = TestCluster::daemons(3, "abc");
    cluster.run(SECOND);
    cluster.answer(0, r#"[{"set_item": {"system": "job", "value": "z"}}]"#).expect("acknowledged");
    let patches = [(100, json!({"a": 1})), (200, json!({"b": 1}))].map(|(writer, patch)| {
        let (mut catalog, mut changes) = (cluster.catalog(0).clone(), CatalogTransaction::default());
        let edits: Vec<Edit> = serde_json::from_str(&change("z", &patch)).expect("edits");
        changes.apply(&mut catalog, &edits[0], LamportStamp { count: 1 << 60, writer }).expect("valid");
        changes.entries(&catalog)
    });
    (cluster.catalog(0).clone(), patches)
}

/// The pages of a pull may separate an entry from its log.
#[test]
fn records_merge_in_any_order_and_yield_to_an_older_release() {
    let (start, patches) = two_patches();
    let stamp = LamportStamp { count: 1 << 60, writer: 300 };
    let older =
        |value: Option<&str>| CatalogRecord { value: value.map(Into::into), stamp, born: stamp, bound: None };
    let merged = Some(r#"{"a":1,"b":1,"name":"z"}"#);
    for (other, expected) in
        [(None, merged), (Some(older(Some("\"z\""))), Some("\"z\"")), (Some(older(None)), None)]
    {
        for seed in 0..200 {
            let (mut catalog, mut entries) = (start.clone(), patches.concat());
            entries.extend(other.clone().map(|record| (item("z"), record)));
            rand::seq::SliceRandom::shuffle(&mut entries[..], &mut StdRng::seed_from_u64(seed));
            for page in entries.chunks(1 + seed as usize % 3) {
                CatalogTransaction::default().merge_all(&mut catalog, page, |_, _| true);
            }
            assert_eq!(catalog.value(&item("z")).as_deref(), expected, "seed {seed}");
            let log = catalog.value(&item("z").patch_log().expect("it is an item"));
            assert!(expected.is_some() || log.is_none(), "seed {seed}");
        }
    }
}

#[test]
fn keys_that_are_invalid_together_are_not_merged() {
    let (mut catalog, patches) = two_patches();
    CatalogTransaction::default().merge_all(&mut catalog, &patches.concat(), |catalog, _| {
        catalog.value(&item("z")).is_some_and(|text| !text.contains(r#""a":1,"b":1"#))
    });
    assert_eq!(catalog.value(&item("z")).as_deref(), Some(r#"{"b":1,"name":"z"}"#));
}

fn add_server(id: char) -> String {
    let value = json!({"ip": host_ip(('a'..id).count()), "systems": ["job"], "votes": false});
    json!([{"set_server": {"id": id, "value": value, "new": true}}]).to_string()
}

/// Returns three servers with 64 shards. The last shard was moved to a, the one before prefers b.
fn sharded(seed: u64) -> TestCluster {
    let shards: Vec<_> = (0..64).map(|n| format!("\"s{n}\"")).collect();
    let files = ["a", "b", "c"].map(|id| file(id, 1, &shards.join(",")));
    let mut cluster = TestCluster::from_files(seed, files.to_vec());
    cluster.run(SECOND);
    cluster.answer(0, r#"[{"move_item": {"system": "job", "item": "s63", "to": "a"}}]"#).expect("moved");
    cluster.answer(0, &change("s62", &json!({"prefer": "b"}))).expect("acknowledged");
    cluster
}

fn loads(homes: &[usize]) -> Vec<usize> {
    (0..6).map(|server| homes.iter().filter(|home| **home == server).count()).collect()
}

#[test]
#[ignore = "sim"]
fn servers_that_are_added_at_once_get_even_shares() {
    for seed in 0..testing::seeds(18) {
        let mut cluster = sharded(seed);
        let before = cluster.homes();
        cluster.network.loss_percent = [0, 20][seed as usize % 2];
        if seed % 3 == 0 {
            cluster.cut_off(&[2]);
        }
        for (at, id) in ['d', 'e', 'f'].into_iter().enumerate() {
            cluster.edit(at, &add_server(id));
            let pause = *[0, 0, 4, 1200].choose(&mut cluster.rng).expect("one");
            cluster.run(Duration::from_millis(pause));
        }
        cluster.run(SECOND / 2);
        for at in (0..3).filter(|_| seed % 4 == 1) {
            cluster.power_off(at);
            cluster.start(at);
        }
        cluster.settled(&CatalogKey::Cluster);
        let homes = cluster.homes();
        assert!(
            loads(&homes).iter().all(|load| (10..=11).contains(load)),
            "seed {seed}: {:?}",
            loads(&homes)
        );
        assert_eq!(homes[62..], [1, 0], "seed {seed}");
        let moved = before.iter().zip(&homes).filter(|(before, after)| before != after).count();
        assert!(moved <= 40, "seed {seed}: {moved} moves, 31 are needed");
    }
}

#[test]
fn only_concurrent_changes_are_rebalanced_and_not_during_a_freeze() {
    let mut cluster = sharded(1);
    cluster.answer(0, &add_server('d')).expect("acknowledged");
    for n in 0..12 {
        let edit = json!([{"move_item": {"system": "job", "item": format!("s{n}"), "to": "c"}}]);
        cluster.answer(1, &edit.to_string()).expect("moved");
    }
    let uneven = cluster.homes();
    cluster.settled(&CatalogKey::Cluster);
    assert_eq!(cluster.homes(), uneven);

    cluster.edit(0, &add_server('e'));
    cluster.answer(1, &add_server('f')).expect("acknowledged");
    cluster.answer(0, r#"[{"freeze": {"by": "test", "since_ms": 1}}]"#).expect("frozen");
    let frozen = cluster.homes();
    cluster.settled(&CatalogKey::Cluster);
    assert_eq!(cluster.homes(), frozen);
    cluster.answer(0, r#"[{"unfreeze": {}}]"#).expect("unfrozen");
    cluster.settled(&CatalogKey::Cluster);
    let homes = cluster.homes();
    assert!(homes[..12] == [2; 12] && loads(&homes).iter().all(|load| *load >= 10), "{homes:?}");
}

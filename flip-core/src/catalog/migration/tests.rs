use super::*;
use crate::catalog::{FileLayer, config};
use crate::config::checks::PassesOn;
use crate::config::{CheckKind, ClusterKey, Config};

fn catalog(top: &Value, is_inherited: bool) -> Catalog {
    let check = json!({"type": "http", "url": "http://127.0.0.1/primary", "interval": 1000});
    let mut root = json!({
        "servers": {"a": {"ip": "10.0.0.1", "systems": ["job", "m"]}},
        "cluster": {"system": {
            "job": {"alive": "job", "down": "job", "data": [{"name": "x", "checks": [check]}]},
            "m": {"alive": "memory_up", "down": "memory_down", "checks": [{"type": "tcp", "port": 1}], "data": ["y"]},
        }},
    });
    root.as_object_mut().unwrap().extend(top.as_object().unwrap().clone());

    let mut catalog = Catalog::new(FileLayer::new(0, &root).expect("a file"));
    catalog.is_inherited = is_inherited;
    catalog
}

fn local(has_file: bool) -> LocalSettings {
    let script = crate::config::NamedScript { name: "job", found: crate::config::ScriptFileStatus::Body };
    let mut local = LocalSettings::alone("a", ClusterKey([1; 32]));
    local.lists_servers = has_file;
    local.with_scripts(vec![crate::catalog::ResolvedScript::of(&script)])
}

/// Returns the configs before and after the edit.
fn migrated(mut catalog: Catalog, local: &LocalSettings) -> [Config; 2] {
    let before = config(&catalog, local).expect("a config");
    let stamp = catalog.next_stamp(1);
    CatalogTransaction::default().migrate(&mut catalog, local, stamp).expect("the entries are short");

    assert!(!catalog.needs_migration());
    // The result must not depend on what this server knows about earlier releases.
    catalog.is_inherited = false;
    [before, config(&catalog, local).expect("a config")]
}

fn has_pins(config: &Config) -> bool {
    let check = &config.systems[0].items[0].checks[0];
    let CheckKind::Http(http) = &check.kind else { panic!("{check:?}") };
    match (check.timeout.as_millis(), &http.status[..], check.expected_passes()) {
        (5000, [(200, 299)], PassesOn::One) => true,
        (1000, [(200, 399)], PassesOn::All) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_an_inherited_catalog_keeps_what_its_checks_and_scripts_meant() {
    for (top, is_inherited, is_pinned) in
        [(json!({}), true, true), (json!({"edition": 2027}), true, false), (json!({}), false, false)]
    {
        for config in migrated(catalog(&top, is_inherited), &local(true)) {
            assert_eq!(has_pins(&config), is_pinned, "{top} {is_inherited}");
            assert_eq!([0, 1].map(|at| config.systems[at].hooks.nil_means_no), [!is_inherited, true]);
            assert!(config.rules.drained_as_last_resort);
        }
    }
}

#[test]
fn a_catalog_with_the_edition_needs_no_edit() {
    let catalog = catalog(&json!({"edition": 2028}), true);
    assert!(!catalog.needs_migration());
    assert!(!has_pins(&config(&catalog, &local(true)).expect("a config")));
}

#[test]
fn a_cluster_without_a_file_keeps_its_placement() {
    for config in migrated(catalog(&json!({}), false), &local(false)) {
        assert!(!config.rules.spread_systems && !config.rules.drained_as_last_resort);
    }
}

#[test]
fn only_a_query_for_a_role_is_taken_for_one() {
    let mentions = |text: &str| match text.strip_prefix("GET ") {
        Some(path) => {
            role_words::mention_a_role(&json!({"type": "http", "url": format!("http://127.0.0.1{path}")}))
        }
        None => {
            role_words::mention_a_role(&json!({"type": "exec", "command": Vec::from_iter(text.split(','))}))
        }
    };
    for text in [
        "/usr/bin/pgrep,-x,master",
        "/usr/bin/pgrep,-f,nginx: master",
        "/bin/sh,-c,systemctl is-active salt-master",
        "/usr/lib/postfix/sbin/master,-t",
        "/home/master/check.sh",
        "/usr/bin/curl,-sf,http://master.example.org/health",
        "GET /webmaster",
        "GET /leaderboard",
    ] {
        assert!(!mentions(text), "{text}");
    }
    for text in [
        "GET /primary",
        "GET /master",
        "GET /read-write",
        "GET /v1/sys/health?leader",
        "GET /api/isLeader",
        "/usr/local/bin/check_master.sh",
        "/usr/bin/curl,-sf,http://127.0.0.1:8008/master",
        "/bin/sh,-c,redis-cli role | grep -q master",
        "/usr/bin/mongosh,--eval,db.isMaster()",
    ] {
        assert!(mentions(text), "{text}");
    }
}

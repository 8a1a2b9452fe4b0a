use serde_json::{Map, Value, json};

use super::*;
use crate::catalog::{Edit, LocalSettings, load_at_start, open};
use crate::config::{self, ConfigOverrides, ConfigSource};

/// Returns a file with the servers a to c, after a change.
fn file(change: impl FnOnce(&mut Value)) -> Value {
    let server = |n: u8| json!({"ip": format!("10.0.0.{n}"), "systems": ["ip"]});
    let mut file = json!({
        "edition": 2028,
        "servers": {"a": server(1), "b": server(2), "c": server(3)},
        "cluster": {"system": {"ip": {"config": {"interface": "eth0"}, "data": ["10.0.1.1", "10.0.1.2"]}}},
    });
    change(&mut file);
    file
}

fn with_setting(name: &str, value: Value) -> Value {
    file(|file| file["cluster"]["system"]["ip"][name] = value)
}

fn read(file: &Value, id: &str) -> (FileLayer, LocalSettings) {
    let text = file.to_string();
    let overrides = ConfigOverrides { id: Some(id), ..ConfigOverrides::default() };
    let loaded = config::load(&ConfigSource { file: "test", text: &text }, &overrides).expect("a valid file");
    open(&text, &loaded.config, &[])
}

/// Three servers that share one catalog.
struct Cluster {
    catalog: Catalog,
    loaded: SortedMap<&'static str, LoadedFile>,
}

impl Cluster {
    fn new(first: &Value) -> Self {
        let (layer, local) = read(first, "a");
        let catalog = load_at_start(&layer, &local, None).unwrap().catalog;
        let loaded = ["a", "b", "c"].map(|id| (id, LoadedFile::new(layer.clone(), &catalog, 1)));
        Self { catalog, loaded: loaded.into() }
    }

    fn store(&mut self, changes: &CatalogTransaction) {
        for (key, record) in changes.entries(&self.catalog) {
            self.catalog.merge(key, record);
        }
    }

    fn load_as(&mut self, id: &'static str, file: &Value, scope: MergeScope) -> Result<String, FileRefusal> {
        let (layer, local) = read(file, id);
        self.catalog.own_files.loaded = self.loaded.get(id).cloned();
        MergePreview::new(&layer, &local, &self.catalog, scope)?;

        let (mut changes, stamp) = (CatalogTransaction::default(), self.catalog.next_stamp(1));
        let made = MergePlan::new(&self.catalog, &layer, id, scope)?.apply(
            &mut self.catalog,
            &mut changes,
            stamp,
        )?;
        self.store(&changes);
        self.loaded.insert(id, LoadedFile::new(layer, &self.catalog, 1));
        Ok(made.to_string())
    }

    fn load(&mut self, id: &'static str, file: &Value) -> String {
        self.load_as(id, file, MergeScope::Changes).unwrap()
    }

    /// Returns whether a start of the server would merge the file.
    fn check_start(&mut self, id: &'static str, file: &Value) -> Result<(), FileRefusal> {
        let layer = read(file, id).0;
        self.catalog.own_files.loaded = self.loaded.get(id).cloned();
        MergePlan::new(&self.catalog, &layer, id, MergeScope::Changes)?.check_order_at_start(&self.catalog)
    }

    fn command(&mut self, edit: Value) {
        let edit: Edit = serde_json::from_value(edit).unwrap();
        let (mut changes, stamp) = (CatalogTransaction::default(), self.catalog.next_stamp(2));
        changes.apply(&mut self.catalog, &edit, stamp).unwrap();
        self.store(&changes);
    }

    fn set(&mut self, name: &str, value: Value) {
        self.command(json!({"change_system": {"name": "ip", "change": {name: value}}}));
    }

    fn running(&self) -> Value {
        self.catalog.list().to_file(Map::new())
    }

    fn system(&self) -> Value {
        self.running()["cluster"]["system"]["ip"].clone()
    }

    fn differences(&self, file: &Value) -> Vec<String> {
        self.catalog.differences_from(&read(file, "a").0, "a")
    }
}

#[test]
fn a_file_and_a_command_change_different_keys_of_one_system() {
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.set("failback", json!("never"));

    let edited = with_setting("when_all_fail", json!("release"));
    assert_eq!(cluster.load("a", &edited), "change system ip (when_all_fail)");
    assert_eq!([&cluster.system()["failback"], &cluster.system()["when_all_fail"]], ["never", "release"]);
    assert_eq!(cluster.differences(&edited), ["system ip (failback) was changed by a command"]);
}

#[test]
fn the_rest_of_a_rollout_does_not_undo_a_later_command() {
    let mut cluster = Cluster::new(&file(|_| ()));
    let edited = with_setting("failback", json!("never"));
    cluster.load("a", &edited);
    cluster.set("failback", json!("auto"));

    assert_eq!(cluster.load("b", &edited), "");
    assert_eq!(cluster.system()["failback"], "auto");
}

#[test]
fn an_edit_of_an_older_file_keeps_the_changes_of_another_one() {
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.load("a", &with_setting("failback", json!("never")));

    let other = with_setting("when_all_fail", json!("release"));
    assert_eq!(cluster.load("b", &other), "change system ip (when_all_fail)");
    assert_eq!(cluster.differences(&other), ["system ip (failback) was changed by another server's file"]);
}

#[test]
fn a_change_that_comes_again_after_a_late_file_does_not_undo_a_command() {
    let with_priority = |priority: u64, failback: &str| {
        let mut file = with_setting("failback", json!(failback));
        file["servers"]["a"]["priority"] = json!(priority);
        file
    };

    for (command, priority) in [(None, 7), (Some(10), 10)] {
        let mut cluster = Cluster::new(&file(|_| ()));
        cluster.load("a", &with_priority(7, "auto"));
        cluster.load("b", &with_priority(5, "auto"));
        if let Some(priority) = command {
            cluster.command(json!({"change_server": {"id": "a", "change": {"priority": priority}}}));
        }

        cluster.load("c", &with_priority(7, "never"));
        assert_eq!(cluster.running()["servers"]["a"]["priority"], priority);
        assert_eq!(cluster.system()["failback"], "never");
    }
}

#[test]
fn a_server_that_catches_up_after_its_late_file_keeps_a_command_but_a_revert_undoes_it() {
    let with_priority = |priority: u64| file(|file| file["servers"]["a"]["priority"] = json!(priority));

    // Only a has loaded 7, so only there 5 is known to be the later value.
    for (server, priority) in [("b", 10), ("a", 7)] {
        let mut cluster = Cluster::new(&file(|_| ()));
        cluster.load("a", &with_priority(7));
        cluster.load(server, &with_priority(5));
        cluster.command(json!({"change_server": {"id": "a", "change": {"priority": 10}}}));

        cluster.load(server, &with_priority(7));
        assert_eq!(cluster.running()["servers"]["a"]["priority"], priority, "on {server}");
    }
}

/// a has set the key and removed it again, so b's late file finds the value that b has loaded.
#[test]
fn a_server_that_has_missed_two_changes_catches_up_without_undoing_a_command() {
    let release = |number: u64, timeout: Option<&str>| {
        file(|file| {
            file["servers"]["a"]["priority"] = json!(number);
            if let Some(timeout) = timeout {
                file["cluster"]["system"]["ip"]["timeout"] = json!(timeout);
            }
        })
    };
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.load("a", &release(1, Some("7s")));
    cluster.load("a", &release(3, None));
    cluster.load("b", &release(2, Some("7s")));
    cluster.set("timeout", json!("20s"));

    cluster.load("b", &release(4, None));
    assert_eq!(cluster.system()["timeout"], "20s");
}

#[test]
fn a_start_leaves_it_to_a_reload_whether_its_file_is_later_than_a_command() {
    let with_failback = |failback: &str| with_setting("failback", json!(failback));
    let late = with_failback("7s");

    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.load("a", &with_failback("10s"));
    cluster.load("a", &with_failback("12s"));
    assert_eq!(cluster.check_start("b", &late), Ok(()), "there is no command to undo");

    cluster.set("failback", json!("17s"));
    let refusal = cluster.check_start("b", &late).unwrap_err().to_string();
    assert!(refusal.contains("it changes system ip (failback), but may be outdated"), "{refusal}");

    assert_eq!(cluster.check_start("a", &late), Ok(()), "a has loaded the latest value");
    assert_eq!(cluster.check_start("b", &with_failback("12s")), Ok(()), "the current file");
    assert_eq!(cluster.check_start("b", &with_failback("17s")), Ok(()), "the value of the command");
    assert_eq!(cluster.check_start("b", &with_setting("when_all_fail", json!("release"))), Ok(()));

    cluster.load("b", &late);
    assert_eq!(cluster.system()["failback"], "7s");
}

#[test]
fn a_backup_changes_nothing_but_a_revert_does() {
    let first = file(|_| ());
    let mut cluster = Cluster::new(&first);
    cluster.load("a", &with_setting("failback", json!("never")));

    cluster.loaded.remove("b");
    let refusal = cluster.load_as("b", &first, MergeScope::Changes).unwrap_err();
    assert!(refusal.to_string().contains("an old copy, and would change system ip (failback)"), "{refusal}");

    assert_eq!(cluster.load("a", &first), "change system ip (failback)");
    assert_eq!(cluster.system().get("failback"), None);
}

#[test]
fn a_corrected_template_counts_whichever_server_gets_it_first() {
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.load("a", &with_setting("failback", json!("never")));

    let corrected = with_setting("when_all_fail", json!("release"));
    cluster.load("b", &corrected);
    assert_eq!(cluster.load("a", &corrected), "change system ip (failback)");
    assert_eq!(cluster.differences(&corrected), [""; 0]);
}

#[test]
fn an_item_of_a_command_goes_once_a_file_has_had_it_and_lost_it() {
    let first = file(|_| ());
    let mut cluster = Cluster::new(&first);
    cluster.command(json!({"set_item": {"system": "ip", "value": "10.0.1.3"}}));

    assert_eq!(cluster.load("a", &with_setting("data", json!(["10.0.1.1", "10.0.1.2", "10.0.1.3"]))), "");
    assert_eq!(cluster.load("a", &first), "remove item ip/10.0.1.3");

    let notes = cluster.catalog.records().filter(|(key, record)| key.is_note() && record.value.is_some());
    assert_eq!(notes.count(), 3, "only the two seen files and the latest one are left");
}

#[test]
fn a_server_that_a_command_has_removed_stays_removed() {
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.command(json!({"remove_server": {"id": "c"}}));

    let edited = file(|file| {
        file["servers"]["c"]["priority"] = json!(1);
        file["profile"] = json!("fast");
    });
    assert_eq!(cluster.load("a", &edited), "change cluster (profile)");
    assert_eq!(cluster.differences(&edited), ["server c was removed by a command"]);
}

#[test]
fn neither_order_nor_spelling_nor_an_interface_makes_another_file() {
    let mut cluster = Cluster::new(&file(|_| ()));
    let sorted = with_setting("data", json!([{"ip": "10.0.1.2"}, "10.0.1.1"]));
    assert_eq!(cluster.load("a", &sorted), "");
    assert!(cluster.catalog.is_empty());

    let interfaces = file(|file| {
        file["servers"]["a"]["config"] = json!({"interface": "eth1"});
        file["servers"]["b"]["config"] = json!({"interface": "eth2"});
    });
    assert_eq!(cluster.load("b", &interfaces), "change server b (config.interface)");
}

#[test]
fn an_object_goes_with_its_last_key() {
    let mut cluster = Cluster::new(&with_setting("pool", json!({"etcd": ["http://10.0.0.5:2379"]})));
    cluster.load("a", &file(|_| ()));
    assert_eq!(cluster.system().get("pool"), None);
}

#[test]
fn a_group_of_addresses_is_one_key() {
    let mut cluster = Cluster::new(&file(|_| ()));
    let group = json!([["10.0.1.1", "10.0.1.9"], "10.0.1.2"]);
    assert_eq!(cluster.load("a", &with_setting("data", group.clone())), "change item ip/10.0.1.1");
    assert_eq!(cluster.system()["data"], group);
}

#[test]
fn a_file_that_conflicts_with_a_command_is_refused() {
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.command(json!({"set_item": {"system": "ip", "value": "10.0.1.3"}}));

    let edited = with_setting("data", json!(["10.0.1.1", {"name": "shop", "ip": "10.0.1.3"}]));
    let refusal = cluster.load_as("a", &edited, MergeScope::Changes).unwrap_err();
    assert!(matches!(refusal, FileRefusal::Conflict(_)), "{refusal}");
}

#[test]
fn a_version_is_optional_but_must_not_fall() {
    let versioned = |version: u64, priority: u64| {
        file(|file| {
            file["version"] = json!(version);
            file["servers"]["a"]["priority"] = json!(priority);
        })
    };
    let mut cluster = Cluster::new(&versioned(3, 1));
    cluster.load("a", &versioned(5, 2));

    let refusal = cluster.load_as("b", &versioned(4, 3), MergeScope::Changes);
    assert_eq!(refusal, Err(FileRefusal::OlderVersion { file: 4, cluster: 5 }));
    assert_eq!(cluster.load("b", &versioned(0, 3)), "change server a (priority)");
}

#[test]
fn replace_undoes_commands_but_leaves_the_items_of_a_pool() {
    let first = with_setting("pool", json!({"etcd": ["http://10.0.0.5:2379"]}));
    let mut cluster = Cluster::new(&first);
    cluster.set("failback", json!("never"));
    cluster.command(json!({"remove_item": {"system": "ip", "item": "10.0.1.2"}}));
    cluster.command(json!({"set_item": {"system": "ip", "value": "10.0.1.3"}}));
    cluster.command(json!({"set_item": {"system": "ip", "value": {"ip": "10.0.1.4", "pool": true}}}));

    let made = cluster.load_as("a", &first, MergeScope::Everything).unwrap();
    assert_eq!(made, "add item ip/10.0.1.2; remove item ip/10.0.1.3; change system ip (failback)");
    assert_eq!(cluster.differences(&first), [""; 0]);
}

#[test]
fn a_new_server_votes_once_it_runs_unless_the_file_lists_the_voters() {
    let with_fourth = |voters: Value| {
        file(|file| {
            file["servers"]["d"] = json!({"ip": "10.0.0.4"});
            file["voters"] = voters;
        })
    };
    let mut cluster = Cluster::new(&file(|_| ()));
    let mut unlisted = with_fourth(Value::Null);
    unlisted.as_object_mut().unwrap().remove("voters");
    cluster.load("a", &unlisted);
    assert_eq!(cluster.running().get("voters"), None);
    assert!(cluster.catalog.promises_vote("d") && cluster.catalog.file_lists_server("d"));
    assert_eq!(cluster.differences(&unlisted), [""; 0]);

    cluster.load("a", &with_fourth(json!(["a", "b", "c"])));
    assert!(!cluster.catalog.promises_vote("d") && cluster.catalog.file_lists_voters());
}

#[test]
fn an_export_asks_for_the_votes_that_somebody_has_asked_for() {
    let add = |id: &str, value: Value| json!({"set_server": {"id": id, "value": value, "new": true}});
    let mut cluster = Cluster::new(&file(|_| ()));
    cluster.command(add("d", json!({"ip": "10.0.0.4"})));
    assert_eq!(cluster.running().get("voters"), None);

    cluster.load("d", &cluster.running());
    assert!(cluster.catalog.promises_vote("d") && !cluster.catalog.file_lists_voters());

    cluster.command(json!({"change_server": {"id": "a", "change": {"votes": false}}}));
    assert_eq!(cluster.running()["voters"], json!(["b", "c", "d"]));
}

#[test]
fn global_items_follow_the_file() {
    let mut cluster = Cluster::new(&file(|_| ()));
    let global = json!({"ip": "10.0.1.9", "global": true});
    assert_eq!(cluster.load("a", &with_setting("data", json!(["10.0.1.1", "10.0.1.2", global]))), "");
    assert_eq!(cluster.catalog.global_items(), [("ip".to_owned(), global)]);
}

#[test]
fn the_loaded_file_survives_a_restart_and_a_damaged_one_counts_as_none() {
    let (layer, local) = read(&file(|_| ()), "a");
    let mut catalog = Catalog::new(layer.clone());
    let bytes = LoadedFile::new(layer.clone(), &catalog, 7).encode();

    catalog.restore_loaded_file(&bytes, &local);
    assert!(catalog.has_loaded(&layer));
    for length in 0..bytes.len() {
        catalog.restore_loaded_file(&bytes[..length], &local);
        assert!(catalog.loaded_file().is_none(), "{length} bytes");
    }
}

/// The rule of vippy. b has never seen version 6 of a, and its own file has not changed the item 2.
#[test]
fn the_file_with_the_highest_version_wins_whole() {
    let version = |version: u64, hosts: &[u8]| {
        file(|file| {
            file["version"] = version.into();
            file["cluster"]["system"]["ip"]["data"] = hosts.iter().map(|n| format!("10.0.1.{n}")).collect();
        })
    };
    let mut cluster = Cluster::new(&version(5, &[1, 2]));
    cluster.load("a", &version(6, &[1, 3]));
    cluster.set("failback", json!("never"));

    let highest = version(7, &[1, 2, 4]);
    cluster.load("b", &highest);
    assert_eq!(cluster.differences(&highest), ["system ip (failback) was changed by a command"]);
}

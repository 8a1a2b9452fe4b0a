//! The cost of a reload for the node.

use std::sync::Arc;

use serde_json::json;

use crate::io::Command;
use crate::testing::cluster::{SECOND, TestCluster, host_ip};

fn file(items: &[&str], log_level: &str) -> String {
    let servers = json!({"a": {"ip": host_ip(0), "systems": ["jobs"]}});
    let jobs = json!({"alive": "memory_up", "down": "memory_down", "data": items});
    let cluster = json!({"system": {"jobs": jobs}});
    json!({"id": "a", "log_level": log_level, "servers": servers, "cluster": cluster}).to_string()
}

/// A config that was composed from scratch shares nothing with the one before.
#[test]
fn a_reload_reads_only_the_changed_items_unless_a_local_key_changes() {
    let mut cluster = TestCluster::from_files(1, vec![file(&["x"], "info")]);
    cluster.run(10 * SECOND);
    let reload = |cluster: &mut TestCluster, text: String| {
        cluster.command(0, Command::File { text, scripts: Vec::new() }).unwrap();
        cluster.run(SECOND);
    };
    reload(&mut cluster, file(&["x"], "info"));
    let settings_of_x = |cluster: &TestCluster| {
        Arc::clone(&cluster[0].parts.replica.adoption.wanted.systems[0].items[0].spec)
    };
    let before = settings_of_x(&cluster);

    for (items, log_level, is_patched) in
        [(&["x", "y"][..], "info", true), (&["x", "y", "z"], "debug", false)]
    {
        reload(&mut cluster, file(items, log_level));
        assert_eq!(cluster[0].config().systems[0].items.len(), items.len());
        assert_eq!(Arc::ptr_eq(&before, &settings_of_x(&cluster)), is_patched, "{items:?}");
    }
}

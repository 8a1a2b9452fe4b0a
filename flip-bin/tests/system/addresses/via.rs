//! Addresses with a script under `via`.

use std::fs;

use flip_tests::cluster::{Cluster, ClusterSpec};
use flip_tests::until::until;
use serde_json::json;

use crate::support::{TIMEOUT, flip};

/// A server is a primary while a file has its name.
const ROLE_SCRIPT: &str = r#"
return {
  alive = function(_, config) flip.exec("touch", { `{config.dir}/{flip.node}` }) end,
  down = function(_, config) flip.exec("rm", { "-f", `{config.dir}/{flip.node}` }) end,
  observe = function(_, config) return (pcall(flip.read, `{config.dir}/{flip.node}`)) end,
}"#;

#[test]
#[ignore = "system"]
fn a_primary_without_its_address_is_demoted_at_the_start() {
    for isolated in ["keep", "drop"] {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("role.lua"), ROLE_SCRIPT).unwrap();
        let former_primary = dir.path().join("h1");
        fs::write(&former_primary, "").unwrap();

        let spec = ClusterSpec::new(3, 1, "balanced");
        let mut config = spec.config();
        config["scripts_dir"] = json!(dir.path());
        let system = &mut config["cluster"]["system"]["ip"];
        system["via"] = json!("role");
        system["isolated"] = json!(isolated);
        system["config"]["dir"] = json!(dir.path());
        let mut cluster = Cluster::prepare(spec, flip()).unwrap();
        cluster.set_config(&config).unwrap();
        (0..3).for_each(|n| cluster.restart(n).unwrap());

        until("the demotion", TIMEOUT, || cluster.log(1), || !former_primary.exists());
        cluster.wait_healthy(TIMEOUT).unwrap();
        assert!(dir.path().join("h0").exists());
        assert!(!cluster.log(1).contains("adopted"), "{}", cluster.log(1));
    }
}

/// Each address of a group needs two calls, and the second one needs three. It logs all calls.
const SLOW_SCRIPT: &str = r#"
return {
  alive = function(_, config)
    local calls = flip.item_state.incr("calls", 1)
    print(`call {calls} for {config.ip} on {config.interface}`)
    if calls < (if config.ip == "192.0.2.2" then 3 else 2) then flip.later(10) end
  end,
  items = function() return false, "the API is gone" end,
}"#;

#[test]
#[ignore = "system"]
fn the_addresses_of_a_group_move_side_by_side_and_a_failing_pool_is_degraded() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("slow.lua"), SLOW_SCRIPT).unwrap();

    let spec = ClusterSpec::new(3, 1, "balanced");
    let mut config = spec.config();
    config["scripts_dir"] = json!(dir.path());
    let system = &mut config["cluster"]["system"]["ip"];
    system["via"] = json!("slow");
    system["pool"] = json!({"script": "slow"});
    system["data"] = json!([{"name": "web", "ip": ["192.0.2.1", "192.0.2.2"], "servers": ["h0"]}]);
    let mut cluster = Cluster::prepare(spec, flip()).unwrap();
    cluster.set_config(&config).unwrap();
    (0..3).for_each(|n| cluster.restart(n).unwrap());

    // Another server than the one that calls the script.
    let summary = || cluster.status(2).map(|status| status.summary).unwrap_or_default();
    until("the report", TIMEOUT, summary, || summary() == "degraded: the pool of system ip fails on h0");

    let log = cluster.log(0);
    let position = |call: u8, address: u8| log.find(&format!("call {call} for 192.0.2.{address} on eth0"));
    assert!(position(1, 2).is_some() && position(1, 2) < position(2, 1), "{log}");
    assert!(position(3, 2).is_some() && position(3, 1).is_none(), "{log}");
}

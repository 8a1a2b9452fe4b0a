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
